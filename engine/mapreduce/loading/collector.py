"""Walks through the functions and classes of a job, and encodes the variables that they use."""

from __future__ import annotations

import builtins
import sys
from abc import ABC, ABCMeta
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import resolve_name
from types import FunctionType, MethodType, ModuleType
from typing import Any

from engine.mapreduce.loading.code_references import references_of
from engine.mapreduce.loading.definition_encoder import CannotSend, DefinitionEncoder
from engine.mapreduce.loading.hidden_state import hidden_state, virtual_subclasses
from engine.mapreduce.loading.introspection import (
    DEFAULTS,
    closure_cells,
    find_by_name,
    global_name,
    has_sendable_attributes,
    has_unknown_state,
    instance_attributes,
    is_namespace,
    is_user_module,
    module_of,
    wrapped_functions,
)
from engine.mapreduce.loading.object_codec import Encoder, Purpose
from engine.mapreduce.loading.program_state import SHARING, Variable, encode_variable, variable_key
from engine.mapreduce.loading.recipes import Recipe
from engine.mapreduce.loading.shared_objects import ObjectList, find_sharing

ATTRIBUTES_DEPTH_MAX = 5
"""Maximum depth of nested attributes that are sent one by one, if their object cannot be sent."""
_DATA_PACKAGES = ("builtins", "collections", "numpy")
"""Packages whose equal objects have equal bytes, unlike many models."""


class Collector:
    """Collects the fields of a `ProgramState`. `is_rebuilt` takes the name of any module.

    With `on_other_hosts`, workers get read-only copies of mapped arrays instead of their files.
    """

    def __init__(
        self,
        own_module: str,
        is_rebuilt: Callable[[str], bool],
        *,
        for_digest: bool = False,
        on_other_hosts: bool = False,
    ) -> None:
        self._purpose = Purpose.OTHER_HOSTS if on_other_hosts else Purpose.THIS_HOST
        if for_digest:
            self._purpose = Purpose.DIGEST
        self.values: dict[str, dict[str, Variable]] = {}
        self._assignments: list[tuple[str, list[bytes]]] = []
        self.modules: dict[str, None] = {own_module: None}
        """Names of the modules that the job refers to, or that its functions import."""
        self.failures: list[tuple[str, type]] = []
        """The variables that cannot be sent, with the type that is the cause."""
        self.generators: list[str] = []
        """The variables whose generators of random numbers are copied."""
        self.remade: dict[tuple[str, str], None] = {}
        """Module and path of the variables whose objects workers make again and cannot compare."""
        self.names: set[str] = set()
        """The names of the globals and attributes in the job's code."""
        self.described: list[str] = []
        """The variables whose objects a digest can only describe, since they cannot be encoded."""
        self.is_rebuilt, self._own_module = cache(is_rebuilt), own_module
        self._pending: deque[Any] = deque()
        self.encoder = DefinitionEncoder(
            own_module, self._pending.append, self.is_rebuilt, self._purpose
        )
        self.lazy_names: set[str] = set()
        """The variables that the job's code creates when it needs them."""
        self._seen: dict[Any, Any] = {}
        """The visited objects, by their `id` and the kind of visit."""
        self._unsent: list[tuple[dict[str, Variable], str]] = []
        self._objects = {SHARING: self.encoder.objects}
        """The objects of each encoder, by their key in `Sharing.links`."""

    @cached_property
    def assignments(self) -> list[tuple[str, list[bytes]]]:
        """Return `ProgramState.assignments` in chunks."""
        if self._purpose is Purpose.DIGEST:
            return self._assignments
        header = Encoder("").encode((self._purpose, find_sharing(self._objects)))
        return [(SHARING, header), *self._assignments]

    def add_class(self, cls: type, *, by_name: bool) -> None:
        """Add the job's class, and everything that it uses. `by_name`: workers import it."""
        if by_name:
            self._pending.append(cls)
        else:
            self._assign(None, cls.__name__, cls)
        self._visit_pending()
        while self._add_subclasses() or self._add_registrations():
            self._visit_pending()
        for values, path in self._unsent:
            if path.rpartition(".")[2] in self.lazy_names:
                values[path] = values[path]._replace(is_lazy=True)

    def add_if_possible(self, home: Any, name: str, value: Any) -> None:
        """Add a definition that only the job's data may name, after `add_class`."""
        before = self.failures.copy(), self.remade.copy(), self.generators.copy()
        self._assign(home, name, value)
        self._visit_pending()
        self.failures, self.remade, self.generators = before
        vars(self).pop("assignments", None)  # the cached ones are incomplete now

    def uses(self, value: Any) -> bool:
        """Return whether the job uses this function or class."""
        return (id(value),) in self._seen

    def _visit_pending(self) -> None:
        while self._pending:
            self._visit(self._pending.popleft())

    def _is_new(self, value: Any, *key: Any) -> bool:
        """Record a visit of an object; return whether it is the first with this key."""
        is_new = (id(value), *key) not in self._seen
        self._seen[id(value), *key] = value
        return is_new

    def _is_users(self, module: str) -> bool:
        return is_user_module(module) or self.is_rebuilt(module)

    # --- classes that no variable leads to ---

    def _is_own_class(self, cls: type) -> bool:
        return self._is_users(cls.__module__) or self.encoder.is_defined_here(cls)

    def _add_subclasses(self) -> bool:
        """Add the classes that `__subclasses__` may return; return whether there were new ones."""
        if "__subclasses__" not in self.names:
            return False
        classes = [one for one in self._seen.values() if issubclass(type(one), type)]
        own = filter(self._is_own_class, classes)
        unseen: list[type] = [
            one for cls in own for one in type.__subclasses__(cls) if not self.uses(one)
        ]
        for subclass in unseen:
            self._pending.append(subclass)
            self._assign({}, subclass.__name__, subclass)
        return bool(unseen)

    def _add_registrations(self) -> bool:
        """Add the calls of `ABC.register` that matter; return whether there were new ones."""
        pairs = [pair for pair in virtual_subclasses() if self._needs_registration(*pair)]
        unseen = [(base, cls) for base, cls in pairs if self._is_new(base, id(cls))]
        for base, cls in sorted(unseen, key=repr):
            call = Recipe(ABCMeta.register, (base, cls))
            self._assign({}, base.__name__, call, is_optional=True)
        return bool(unseen)

    def _needs_registration(self, base: type, cls: type) -> bool:
        """Return whether the job may test if a class is a virtual subclass of this base."""
        if self._purpose is Purpose.DIGEST:
            return False  # stored digests do not have them
        if self._is_own_registration(base, cls):
            return True
        # The program may have joined two libraries. Workers must not import others because of it.
        is_tested = any(self.uses(one) or one.__name__ in self.names for one in _abstract(base))
        return is_tested and self._uses_package(base) and self._uses_package(cls)

    def _is_own_registration(self, base: type, cls: type) -> bool:
        """Return whether a registration involves one of the user's classes that the job uses."""
        return any(self.uses(one) and self._is_own_class(one) for one in (cls, *_abstract(base)))

    def _uses_package(self, cls: type) -> bool:
        packages = {name.partition(".")[0] for name in ("builtins", *self.modules)}
        return cls.__module__.partition(".")[0] in packages

    # --- code ---

    def _visit(self, value: Any) -> None:
        if not self._is_new(value):
            return
        for recipe in hidden_state(value):
            self._assign({}, value.__name__, recipe, is_optional=True)
        kind = type(value)
        if issubclass(kind, ModuleType):
            self.modules[value.__name__] = None
        elif issubclass(kind, type):
            self._visit_class(value)
        elif kind is FunctionType:
            self._visit_function(value)
        else:
            self._pending += [kind, *wrapped_functions(value)]

    def _visit_class(self, cls: type) -> None:
        module = cls.__module__
        self._pending += cls.__bases__
        self.modules[module] = None
        is_imported = is_user_module(module) and not self.is_rebuilt(module)
        if is_imported and find_by_name(module, cls.__qualname__) is cls:
            for name, attribute in _class_attributes(cls).items():
                self._add(sys.modules[module], f"{cls.__qualname__}.{name}", attribute)

    def _visit_function(self, function: FunctionType) -> None:
        self._pending += [cell.cell_contents for cell in closure_cells(function).values()]
        home = module_of(function)
        if home is None:
            if self.encoder.has_sent(function):
                self._add_globals(function, self.encoder.space_of(function))
        elif self._is_users(home.__name__):
            self._add_globals(function, home)
            self._add_defaults(function, home)

    def _add_defaults(self, function: FunctionType, home: ModuleType) -> None:
        """Add the defaults of an imported function, which may be objects of other variables."""
        if self._purpose is Purpose.DIGEST or self.is_rebuilt(home.__name__):
            return
        path = function.__qualname__
        if find_by_name(home.__name__, path) is not function:
            return
        values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        if all(map(_is_data, values)):  # the worker's own model is better than a copy
            for name in DEFAULTS:
                if defaults := getattr(function, name):
                    self._add(home, f"{path}.{name}", defaults, is_optional=True)

    def _add_globals(self, function: FunctionType, home: Any) -> None:
        space, references = function.__globals__, references_of(function.__code__)
        self._pending.append(home)
        self.names.update(references.names)
        self.lazy_names.update(references.lazily_set)
        for name, *attributes in references.chains:
            if name in space and name != "__file__":  # or it is a builtin, or set later
                self._add_chain(home, name, space[name], attributes)
            elif isinstance(added := vars(builtins).get(name), FunctionType | MethodType):
                self._add(home, name, added, is_optional=True)  # as by IPython or `gettext.install`
        possible = _public(space) if references.may_use_any_global else references.in_queries
        for name in possible:
            if name in space:
                self._add(home, name, space[name], is_optional=True)
        self._add_local_modules(function)

    def _add_local_modules(self, function: FunctionType) -> None:
        """Add the modules that a function imports itself, or has in its closure."""
        references = references_of(function.__code__)
        modules = [cell.cell_contents for cell in closure_cells(function).values()]
        for name in references.imports:
            with suppress(ImportError):  # a relative one outside of a package
                absolute = resolve_name(name, function.__globals__.get("__package__"))
                self.modules[absolute] = None
                if self._is_users(absolute):
                    modules.append(sys.modules.get(absolute))
        for module in modules:
            self._add_names(module, references.names)

    def _add_names(self, module: Any, names: list[str]) -> None:
        """Add the attributes that a function may use of a module in a local variable."""
        if issubclass(type(module), ModuleType):
            for name in names:
                if name in vars(module) and not name.startswith("__"):
                    if inner := sys.modules.get(f"{module.__name__}.{name}"):
                        self._add_names(inner, names)
                    self._add_attribute(module, name)

    def _add_chain(self, home: Any, path: str, value: Any, attributes: list[str]) -> None:
        """Add a variable; of a module or of parsed arguments, only the attribute that is used."""
        is_module = issubclass(type(value), ModuleType)
        has_next = (
            attributes and (is_module or is_namespace(value)) and attributes[0] in vars(value)
        )
        if not has_next:
            self._add(home, path, value)
            if not attributes:
                self._add_whole_module(value)
        elif is_module:
            self._add(home, path, value)
            self._add_attribute(value, *attributes)
        else:
            if (id(home), path) not in self._seen and self._is_new(home, path, "empty"):
                self._set(home, path, type(value)())
            name, *rest = attributes
            self._add_chain(home, f"{path}.{name}", vars(value)[name], rest)

    def _add_attribute(self, module: ModuleType, name: str, *rest: str) -> None:
        value = vars(module)[name]
        if self._is_users(module.__name__):
            if not name.startswith("__") or name == "__version__":
                self._add_chain(module, name, value, list(rest))
        elif issubclass(type(value), ModuleType):
            if self._is_new(module, name) and value.__name__ == f"{module.__name__}.{name}":
                self._assign(module, name, value)  # as `import xml.dom` does
            if rest and rest[0] in vars(value):
                self._add_attribute(value, *rest)
        elif self._is_patch(value) and self._is_new(module, name):
            self._assign(module, name, value)

    def _is_patch(self, value: Any) -> bool:
        """Return whether the program has put this into a library, as tests do."""
        if type(value) is FunctionType:
            return self.is_rebuilt(value.__globals__.get("__name__", ""))
        return type(value).__module__ == "unittest.mock"

    def _add_whole_module(self, value: Any) -> None:
        """Add the variables of a module that the job passes on, as in `getattr(config, name)`."""
        if type(value) is ModuleType and self._is_users(value.__name__):
            for name in _public(vars(value)):
                self._add(value, name, vars(value)[name], is_optional=True)

    # --- variables ---

    def _add(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Add a variable once. An optional one is added again if the job turns out to need it."""
        if (id(home), path) in self._seen:
            return
        key = (path, "optional") if is_optional else (path,)
        if self._is_new(home, *key):
            self._set(home, path, value, is_optional)

    def _set(self, home: Any, path: str, value: Any, is_optional: bool = False) -> None:
        is_imported = not isinstance(home, dict) and not self.is_rebuilt(home.__name__)
        if not is_imported or not self._set_imported(home, path, value, is_optional):
            self._assign(home, path, value, is_optional=is_optional)

    def _set_imported(self, home: ModuleType, path: str, value: Any, is_optional: bool) -> bool:
        """Add a variable of an imported module; return False if it refers to a rebuilt one."""
        referred: list[Any] = []
        variable, encoder = encode_variable(value, self._own_module, referred.append, self._purpose)
        if any(self.is_rebuilt(_module_name(one)) for one in referred):
            return False
        self._pending += [home, value, *referred]
        self.failures += [(path, kind) for kind in encoder.unshared_memory]
        shared = encoder.objects if variable.has_content else ObjectList(value)
        remade = [one for same in encoder.local_objects.values() for one in same]
        if variable.digest and not _is_data(value):
            variable, shared, remade = variable._replace(digest=b""), ObjectList(), [value]
        if any(map(has_unknown_state, remade)) and not is_optional:
            self.remade[home.__name__, path] = None

        module = self._module_key(home.__name__)
        values = self.values.setdefault(module, {})
        values[path] = variable._replace(is_lazy=is_optional)
        self._objects[variable_key(module, path)] = shared
        is_sent = bool(variable.data) and not encoder.local_objects
        if not is_sent:
            self._unsent.append((values, path))
        if path.count(".") < ATTRIBUTES_DEPTH_MAX and self._is_new(value, "expanded", None):
            for name, part in _settable_attributes(value, is_sent).items():
                self._add(home, f"{path}.{name}", part, is_optional=is_optional)
        return True

    def _module_key(self, module: str) -> str:
        return "" if module == self._own_module else module

    def _assign(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Add a variable with the definitions in its value."""
        try:
            alias = self._imported_as(value, [type(value).__module__])
            self._assignments.append((path, self.encoder.encode((home, path, alias or value))))
        except CannotSend as error:
            if alias := self._imported_as(value, sorted(sys.modules)):
                self._assignments.append((path, self.encoder.encode((home, path, alias))))
            elif not is_optional:
                self.failures.append((error.label or path, error.kind))
        self.generators += [label or path for label in self.encoder.generators]
        self.encoder.generators.clear()
        if self.encoder.local_objects:
            self.described.append(path.partition(".")[0])
            self.encoder.local_objects.clear()

    def _imported_as(self, value: Any, modules: list[str]) -> Recipe | None:
        """Return a reference to an object if it is a global of one of these modules of the user."""
        for module in filter(is_user_module, modules):
            home, found = sys.modules[module], global_name(value, [module])
            if found and home.__name__ == module and not self.is_rebuilt(module):
                _, name = found
                self._add(home, name, value)
                if name in self.values.get(self._module_key(module), ()):
                    return Recipe(getattr, (home, name))
        return None


def _is_data(value: Any) -> bool:
    return type(value).__module__.partition(".")[0] in _DATA_PACKAGES


def _abstract(cls: type) -> list[type]:
    """Return an abstract class and its abstract bases, which all accept its virtual subclasses."""
    return [one for one in cls.__mro__ if isinstance(one, ABCMeta) and one is not ABC]


def _module_name(value: Any) -> str:
    name = "__name__" if isinstance(value, ModuleType) else "__module__"
    return getattr(value, name, None) or ""


def _public(space: dict[str, Any]) -> list[str]:
    """Return the names of a module, without those that Python and IPython have added."""
    hidden = space["get_ipython"]().user_ns_hidden if "get_ipython" in space else ()
    return [name for name in space if not name.startswith(("__", "@")) and name not in hidden]


def _class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes of a class that a program may set."""
    return {
        name: value
        for name, value in vars(cls).items()
        if name != "_abc_impl" and (not name.startswith("__") or isinstance(value, FunctionType))
    }


def _settable_attributes(value: Any, is_sent: bool) -> dict[str, Any]:
    """Return the attributes that can be set in the object that a worker has created itself."""
    if isinstance(value, (staticmethod, classmethod)):
        value = value.__func__
    if isinstance(value, FunctionType):
        if not is_user_module(value.__module__):
            return {}
        parts = {name: cell.cell_contents for name, cell in closure_cells(value).items()}
        attributes = instance_attributes(value).items()
        return {name: part for name, part in attributes if name != "__wrapped__"} | parts
    if is_sent:
        return {}
    if isinstance(value, type):
        return _class_attributes(value) if is_user_module(value.__module__) else {}
    if not has_sendable_attributes(value):
        return {}
    return {
        name: part
        for name, part in instance_attributes(value).items()
        if not isinstance(getattr(type(value), name, None), cached_property)
    }
