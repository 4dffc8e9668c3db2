"""Collector that walks the functions and classes of a job, and encodes the variables they use.

A variable has a *home*, the module or dict of globals that holds it, and a dotted *path* there,
such as `LIMIT` or `Count.least`. It reaches a worker in one of two forms (see `program_state`):

* as one of the `values`, which the worker compares with its own, if its home is an imported module;
* as one of the `assignments`, which the worker always performs, if its home is a rebuilt module, a
  dict or a library, or if its value refers to a definition of a rebuilt module.

A variable that cannot be sent is an error, unless it is one of these:

* *optional*: the job may not use it at all, such as any global if the job calls `globals()`;
* *lazy*: it is in an imported module, and the job sets it as in `if db is None: db = connect()`;
* *remade*: the worker's import makes an object in its place, such as an open file. The worker
  cannot check that the program's object has the same state.
"""

from __future__ import annotations

import builtins
import sys
from abc import ABC, ABCMeta
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import resolve_name
from itertools import chain
from types import FunctionType, MethodType, ModuleType
from typing import Any, Literal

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
from engine.mapreduce.loading.program_state import (
    ASSIGNMENTS_KEY,
    HEADER_NAME,
    Variable,
    encode_variable,
    variable_key,
)
from engine.mapreduce.loading.recipes import Recipe
from engine.mapreduce.loading.shared_objects import ObjectList, find_sharing

ATTRIBUTES_DEPTH_MAX = 5
"""Maximum depth of nested attributes that are sent one by one, if their object cannot be sent."""
_DATA_PACKAGES = ("builtins", "collections", "numpy")
"""Packages whose equal objects have equal bytes, unlike many models."""
_Action = Literal["visit", "variable", "optional", "namespace", "attributes", "registration"]
"""The things that the collector does only once for an object."""


class Collector:
    """Collects the fields of a `ProgramState`.

    `own_module` is the name of the job's module, and `is_rebuilt` takes the name of any module.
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
        self._own_module = own_module
        self.is_rebuilt = cache(is_rebuilt)
        self.values: dict[str, dict[str, Variable]] = {}
        self.modules: dict[str, None] = {own_module: None}
        """Names of the modules that the job refers to, or that its functions import."""
        self.failures: list[tuple[str, type]] = []
        """Path of each variable that cannot be sent, and the type of the object at fault."""
        self.generators: list[str] = []
        """The variables whose generators of random numbers are copied."""
        self.remade: dict[tuple[str, str], None] = {}
        """Module and path of the remade variables."""
        self.names: set[str] = set()
        """The names of the globals and attributes in the job's code."""
        self.lazy_names: set[str] = set()
        """The last parts of the paths of lazy variables."""
        self.described: list[str] = []
        """The variables whose objects a digest can only describe, since they cannot be encoded."""
        self._pending: deque[Any] = deque()
        """Objects still to visit. The encoder adds the modules and definitions that it meets."""
        self.encoder = DefinitionEncoder(
            own_module, self._pending.append, self.is_rebuilt, self._purpose
        )
        self._assignments: list[tuple[str, list[bytes]]] = []
        self._done: dict[tuple[_Action, int, str | int], Any] = {}
        """The object of each finished action, by (action, `id` of the object, detail)."""
        self._unsent: list[tuple[str, str]] = []
        """Module and path of the `values` that are not sent completely."""
        self._objects = {ASSIGNMENTS_KEY: self.encoder.objects}
        """The objects of each encoder, by their key in `Sharing.links`."""

    @cached_property
    def assignments(self) -> list[tuple[str, list[bytes]]]:
        """Return `ProgramState.assignments` in chunks."""
        if self._purpose is Purpose.DIGEST:
            return self._assignments
        header = Encoder("").encode((self._purpose, find_sharing(self._objects)))
        return [(HEADER_NAME, header), *self._assignments]

    def add_class(self, cls: type, *, by_name: bool) -> None:
        """Add the job's class, and everything that it uses. `by_name`: workers import it."""
        if by_name:
            self._pending.append(cls)
        else:
            self._assign(None, cls.__name__, cls)
        self._visit_pending()
        while self._add_subclasses() or self._add_registrations():
            self._visit_pending()
        for module, path in self._unsent:
            if path.rpartition(".")[2] in self.lazy_names:
                self.values[module][path] = self.values[module][path]._replace(is_optional=True)

    def add_if_possible(self, home: Any, name: str, value: Any) -> None:
        """Add a definition that the job's input may refer to, and ignore any failure.

        Call it after `add_class`.
        """
        before = self.failures.copy(), self.remade.copy(), self.generators.copy()
        self._assign(home, name, value)
        self._visit_pending()
        self.failures, self.remade, self.generators = before
        vars(self).pop("assignments", None)  # the cached ones are incomplete now

    def uses(self, value: Any) -> bool:
        """Return whether the job uses this function or class."""
        return self._is_done("visit", value)

    def _visit_pending(self) -> None:
        while self._pending:
            self._visit(self._pending.popleft())

    def _is_done(self, action: _Action, value: Any, detail: str | int = "") -> bool:
        return (action, id(value), detail) in self._done

    def _first_time(self, action: _Action, value: Any, detail: str | int = "") -> bool:
        """Record an action for an object; return False if it was recorded before."""
        key = action, id(value), detail
        is_first = key not in self._done
        self._done[key] = value
        return is_first

    def _is_user_code(self, module: str) -> bool:
        """Return whether the collector follows the code of a module, unlike that of a library."""
        return is_user_module(module) or self.is_rebuilt(module)

    # --- classes that no variable leads to ---

    def _is_user_class(self, cls: type) -> bool:
        return self._is_user_code(cls.__module__) or self.encoder.is_defined_here(cls)

    def _add_subclasses(self) -> bool:
        """Add the classes that `__subclasses__` may return; return whether there were new ones."""
        if "__subclasses__" not in self.names:
            return False
        classes = [value for value in self._done.values() if issubclass(type(value), type)]
        unseen: list[type] = []
        for base in filter(self._is_user_class, classes):
            unseen += [cls for cls in type.__subclasses__(base) if not self.uses(cls)]
        for subclass in unseen:
            self._pending.append(subclass)
            self._add_unbound(subclass.__name__, subclass)
        return bool(unseen)

    def _add_registrations(self) -> bool:
        """Add the `ABC.register` calls that the job needs; return whether there were new ones."""
        pairs = [pair for pair in virtual_subclasses() if self._needs_registration(*pair)]
        unseen = [
            (base, cls) for base, cls in pairs if self._first_time("registration", base, id(cls))
        ]
        for base, cls in sorted(unseen, key=repr):
            call = Recipe(ABCMeta.register, (base, cls))
            self._add_unbound(base.__name__, call, is_optional=True)
        return bool(unseen)

    def _needs_registration(self, base: type, cls: type) -> bool:
        """Return whether the job may test if a class is a virtual subclass of this base."""
        if self._purpose is Purpose.DIGEST:
            return False  # they would change the digests that pipelines have stored
        if self._is_user_registration(base, cls):
            return True
        # The program may have registered one library's class with another library's base. Send
        # that only if the job uses both libraries, since workers have to import them for it.
        is_tested = any(self.uses(abc) or abc.__name__ in self.names for abc in _abcs_of(base))
        return is_tested and self._uses_package(base) and self._uses_package(cls)

    def _is_user_registration(self, base: type, cls: type) -> bool:
        """Return whether a registration involves one of the user's classes that the job uses."""
        return any(self.uses(kind) and self._is_user_class(kind) for kind in (cls, *_abcs_of(base)))

    def _uses_package(self, cls: type) -> bool:
        packages = {name.partition(".")[0] for name in ("builtins", *self.modules)}
        return cls.__module__.partition(".")[0] in packages

    # --- code ---

    def _visit(self, value: Any) -> None:
        """Add the variables that an object uses, and queue the objects that it leads to."""
        if not self._first_time("visit", value):
            return
        for recipe in hidden_state(value):
            self._add_unbound(value.__name__, recipe, is_optional=True)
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
        if home is None:  # made by `exec`
            if self.encoder.has_sent(function):
                self._add_globals(function, self.encoder.space_of(function))
        elif self._is_user_code(home.__name__):
            self._add_globals(function, home)
            self._add_defaults(function, home)

    def _add_defaults(self, function: FunctionType, home: ModuleType) -> None:
        """Add the defaults of an imported function, since other variables may share them."""
        if self._purpose is Purpose.DIGEST or self.is_rebuilt(home.__name__):
            return
        path = function.__qualname__
        if find_by_name(home.__name__, path) is not function:
            return
        values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        if all(map(_is_data, values)):  # workers keep their own instance of a model or the like
            for name in DEFAULTS:
                if defaults := getattr(function, name):
                    self._add(home, f"{path}.{name}", defaults, is_optional=True)

    def _add_globals(self, function: FunctionType, home: Any) -> None:
        """Add the globals that a function reads, and as optional those that it may look up."""
        space, references = function.__globals__, references_of(function.__code__)
        self._pending.append(home)
        self.names.update(references.names)
        self.lazy_names.update(references.lazily_set)
        for name, *attributes in references.chains:
            if name in space and name != "__file__":
                self._add_chain(home, name, space[name], attributes)
            elif isinstance(builtin := vars(builtins).get(name), FunctionType | MethodType):
                # A builtin written in Python was added, as by IPython or `gettext.install`.
                self._add(home, name, builtin, is_optional=True)
        possible = _public_names(space) if references.may_use_any_global else references.in_queries
        for name in possible:
            if name in space:
                self._add(home, name, space[name], is_optional=True)
        self._add_local_modules(function)

    def _add_local_modules(self, function: FunctionType) -> None:
        """Add the modules that a function imports itself, or has in its closure."""
        references = references_of(function.__code__)
        modules = [cell.cell_contents for cell in closure_cells(function).values()]
        for name in references.imports:
            with suppress(ImportError):  # a relative import outside of a package
                absolute = resolve_name(name, function.__globals__.get("__package__"))
                self.modules[absolute] = None
                if self._is_user_code(absolute):
                    modules.append(sys.modules.get(absolute))
        for module in modules:
            self._add_names(module, references.names)

    def _add_names(self, module: Any, names: list[str]) -> None:
        """Add the attributes with these names of a module and its submodules."""
        if not issubclass(type(module), ModuleType):
            return
        for name in names:
            if name in vars(module) and not name.startswith("__"):
                if submodule := sys.modules.get(f"{module.__name__}.{name}"):
                    self._add_names(submodule, names)
                self._add_attribute(module, name)

    def _add_chain(self, home: Any, path: str, value: Any, attributes: list[str]) -> None:
        """Add a variable whose `attributes` the job reads in a chain, as in `config.db.name`.

        Of a module or a namespace, such as parsed arguments, only that attribute is added.
        """
        if not attributes:
            self._add(home, path, value)
            self._add_whole_module(value)
        elif issubclass(type(value), ModuleType) and attributes[0] in vars(value):
            self._add(home, path, value)
            self._add_attribute(value, *attributes)
        elif is_namespace(value) and attributes[0] in vars(value):
            is_added_whole = self._is_done("variable", home, path)
            if not is_added_whole and self._first_time("namespace", home, path):
                self._set(home, path, type(value)())  # an empty one, to hold the attributes
            name, *rest = attributes
            self._add_chain(home, f"{path}.{name}", vars(value)[name], rest)
        else:
            self._add(home, path, value)

    def _add_attribute(self, module: ModuleType, name: str, *rest: str) -> None:
        """Add the chain `module.name.rest`; of a library, only submodules and patches."""
        value = vars(module)[name]
        if self._is_user_code(module.__name__):
            if not name.startswith("__") or name == "__version__":
                self._add_chain(module, name, value, list(rest))
        elif issubclass(type(value), ModuleType):
            is_first = self._first_time("variable", module, name)
            if is_first and value.__name__ == f"{module.__name__}.{name}":
                self._assign(module, name, value)  # as `import xml.dom` does
            if rest and rest[0] in vars(value):
                self._add_attribute(value, *rest)
        elif self._is_patch(value) and self._first_time("variable", module, name):
            self._assign(module, name, value)

    def _is_patch(self, value: Any) -> bool:
        """Return whether the program has set this attribute of a library, as tests do."""
        if type(value) is FunctionType:
            return self.is_rebuilt(value.__globals__.get("__name__", ""))
        return type(value).__module__ == "unittest.mock"

    def _add_whole_module(self, value: Any) -> None:
        """Add the variables of a module that the job passes on, as in `getattr(config, name)`."""
        if type(value) is ModuleType and self._is_user_code(value.__name__):
            for name in _public_names(vars(value)):
                self._add(value, name, vars(value)[name], is_optional=True)

    # --- variables ---

    def _add(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Add a variable once. An optional one is added again if the job turns out to need it."""
        if self._is_done("variable", home, path):
            return
        if self._first_time("optional" if is_optional else "variable", home, path):
            self._set(home, path, value, is_optional)

    def _set(self, home: Any, path: str, value: Any, is_optional: bool = False) -> None:
        """Encode a variable as one of the `values` if possible, or else as an assignment."""
        is_imported = not isinstance(home, dict) and not self.is_rebuilt(home.__name__)
        if is_imported and self._set_imported(home, path, value, is_optional):
            return
        self._assign(home, path, value, is_optional=is_optional)

    def _set_imported(self, home: ModuleType, path: str, value: Any, is_optional: bool) -> bool:
        """Add a variable to `values`; return False if its value refers to a rebuilt module."""
        referred: list[Any] = []
        variable, encoder = encode_variable(value, self._own_module, referred.append, self._purpose)
        if any(map(self.is_rebuilt, map(_module_name, referred))):
            return False
        self._pending += [home, value, *referred]
        self.failures += [(path, kind) for kind in encoder.unshared_memory]
        if variable.digest and not _is_data(value):
            # It is too large to send, and an equal object may have another digest.
            variable = variable._replace(digest=b"")
            shared, remade = ObjectList(), [value]
        else:
            shared = encoder.objects if variable.has_content else ObjectList(value)
            remade = list(chain.from_iterable(encoder.local_objects.values()))
        if any(map(has_unknown_state, remade)) and not is_optional:
            self.remade[home.__name__, path] = None

        module = self._module_key(home.__name__)
        self.values.setdefault(module, {})[path] = variable._replace(is_optional=is_optional)
        self._objects[variable_key(module, path)] = shared
        is_sent = bool(variable.data) and not encoder.local_objects
        if not is_sent:
            self._unsent.append((module, path))
        if path.count(".") < ATTRIBUTES_DEPTH_MAX and self._first_time("attributes", value):
            for name, part in _settable_attributes(value, is_sent).items():
                self._add(home, f"{path}.{name}", part, is_optional=is_optional)
        return True

    def _module_key(self, module: str) -> str:
        return "" if module == self._own_module else module

    def _add_unbound(self, name: str, value: Any, *, is_optional: bool = False) -> None:
        """Add a class or a call that workers decode only for its effect, and bind to no name."""
        self._assign({}, name, value, is_optional=is_optional)

    def _assign(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Add an assignment, with the definitions in its value. The job's class has no home."""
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
        """Return a recipe that reads an object from the globals of one of these modules, and add
        that global. Returns None if no imported module of the user has the object."""
        for module in filter(is_user_module, modules):
            home = sys.modules[module]
            location = global_name(value, [module])
            if location and home.__name__ == module and not self.is_rebuilt(module):
                _, name = location
                self._add(home, name, value)
                if name in self.values.get(self._module_key(module), ()):
                    return Recipe(getattr, (home, name))
        return None


def _is_data(value: Any) -> bool:
    return type(value).__module__.partition(".")[0] in _DATA_PACKAGES


def _abcs_of(cls: type) -> list[type]:
    """Return an abstract class and its abstract bases, which all accept its virtual subclasses."""
    return [base for base in cls.__mro__ if isinstance(base, ABCMeta) and base is not ABC]


def _module_name(value: Any) -> str:
    name = "__name__" if isinstance(value, ModuleType) else "__module__"
    return getattr(value, name, None) or ""


def _public_names(space: dict[str, Any]) -> list[str]:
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
    """Return the attributes and closure variables to send one by one, for a worker to set in its
    own instance of an object. `is_sent`: the object's bytes already have its attributes."""
    if isinstance(value, (staticmethod, classmethod)):
        value = value.__func__
    if isinstance(value, FunctionType):
        if not is_user_module(value.__module__):
            return {}
        attributes = instance_attributes(value)
        attributes.pop("__wrapped__", None)
        closure = {name: cell.cell_contents for name, cell in closure_cells(value).items()}
        return attributes | closure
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
