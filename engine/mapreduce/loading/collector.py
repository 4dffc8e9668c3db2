"""Walks through the functions and classes of a job, and encodes the variables that they use."""

from __future__ import annotations

import builtins
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import resolve_name
from types import FunctionType, MethodType, ModuleType
from typing import Any

from engine.mapreduce.loading.code_references import references_of
from engine.mapreduce.loading.definition_encoder import CannotSend, DefinitionEncoder
from engine.mapreduce.loading.hidden_state import hidden_state
from engine.mapreduce.loading.introspection import (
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
from engine.mapreduce.loading.object_codec import Purpose
from engine.mapreduce.loading.program_state import Variable, encode_variable
from engine.mapreduce.loading.recipes import Recipe

ATTRIBUTES_DEPTH_MAX = 5
"""Maximum depth of nested attributes that are sent one by one, if their object cannot be sent."""
_DATA_PACKAGES = ("builtins", "collections", "numpy")
"""Packages whose equal objects have equal bytes, unlike many models."""


class Collector:
    """Collects the fields of a `ProgramState`. `is_rebuilt` takes the name of any module."""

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
        self.assignments: list[tuple[str, list[bytes]]] = []
        self.modules: dict[str, None] = {own_module: None}
        """Names of the modules that the job refers to, or that its functions import."""
        self.failures: list[tuple[str, type]] = []
        """The variables of rebuilt modules that cannot be sent, with the type that is the cause."""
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
        self._seen: dict[Any, Any] = {}
        self._unsent: list[tuple[dict[str, Variable], str]] = []
        self.lazy_names: set[str] = set()

    def add_class(self, cls: type, *, by_name: bool) -> None:
        """Add the job's class, and everything that it uses. `by_name`: workers import it."""
        if by_name:
            self._pending.append(cls)
        else:
            self._assign(None, cls.__name__, cls)
        self._visit_pending()
        while "__subclasses__" in self.names and (subclasses := self._unseen_subclasses()):
            for subclass in subclasses:
                self._pending.append(subclass)
                self._assign({}, subclass.__name__, subclass)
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

    def uses(self, value: Any) -> bool:
        """Return whether the job uses this function or class."""
        return (id(value),) in self._seen

    def _visit_pending(self) -> None:
        while self._pending:
            self._visit(self._pending.popleft())

    def _unseen_subclasses(self) -> list[type]:
        classes = [one for one in self._seen.values() if issubclass(type(one), type)]
        own = [
            one
            for one in classes
            if self._is_users(one.__module__) or self.encoder.is_defined_here(one)
        ]
        return [one for cls in own for one in type.__subclasses__(cls) if not self.uses(one)]

    def _is_new(self, value: Any, *key: Any) -> bool:
        is_new = (id(value), *key) not in self._seen
        self._seen[id(value), *key] = value
        return is_new

    def _is_users(self, module: str) -> bool:
        return is_user_module(module) or self.is_rebuilt(module)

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
            self._pending += value.__bases__
            self.modules[module := value.__module__] = None
            is_imported = is_user_module(module) and not self.is_rebuilt(module)
            if is_imported and find_by_name(module, value.__qualname__) is value:
                for name, attribute in _class_attributes(value).items():
                    self._add(sys.modules[module], f"{value.__qualname__}.{name}", attribute)
        elif kind is FunctionType:
            self._pending += [cell.cell_contents for cell in closure_cells(value).values()]
            if (home := module_of(value)) and self._is_users(home.__name__):
                self._add_globals(value, home)
            elif home is None and self.encoder.has_sent(value):
                self._add_globals(value, self.encoder.space_of(value))
        else:
            self._pending += [kind, *wrapped_functions(value)]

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
        is_dynamic = references.may_use_any_global
        for name in _public(space) if is_dynamic else references.in_queries:
            if name in space:
                self._add(home, name, space[name], is_optional=True)
        modules = [cell.cell_contents for cell in closure_cells(function).values()]
        for name in references.imports:
            with suppress(ImportError):  # a relative one outside of a package
                absolute = resolve_name(name, space.get("__package__"))
                self.modules[absolute] = None
                modules += [sys.modules.get(absolute)] if self._is_users(absolute) else []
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
        if (id(home), path) not in self._seen and self._is_new(home, path, *[0] * is_optional):
            self._set(home, path, value, is_optional)

    def _set(self, home: Any, path: str, value: Any, is_optional: bool = False) -> None:
        if isinstance(home, dict) or self.is_rebuilt(home.__name__):
            self._assign(home, path, value, is_optional=is_optional)
            return
        referred = [home, value]
        variable, local_objects = encode_variable(value, self._own_module, referred.append)
        if any(self.is_rebuilt(_module_name(one)) for one in referred[2:]):
            self._assign(home, path, value, is_optional=is_optional)
            return
        self._pending += referred
        key = "" if home.__name__ == self._own_module else home.__name__
        values = self.values.setdefault(key, {})
        values[path] = variable._replace(is_lazy=is_optional)
        objects = [one for same in local_objects.values() for one in same]
        if variable.digest and type(value).__module__.partition(".")[0] not in _DATA_PACKAGES:
            values[path], objects = values[path]._replace(digest=b""), [value]
        if any(map(has_unknown_state, objects)) and not is_optional:
            self.remade[home.__name__, path] = None
        is_sent = bool(variable.data) and not local_objects
        self._unsent += [] if is_sent else [(values, path)]
        if path.count(".") < ATTRIBUTES_DEPTH_MAX and self._is_new(value, "expanded", None):
            for name, part in _settable_attributes(value, is_sent).items():
                self._add(home, f"{path}.{name}", part, is_optional=is_optional)

    def _assign(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Add a variable with the definitions in its value."""
        try:
            self.assignments.append((path, self.encoder.encode((home, path, self._alias(value)))))
        except CannotSend as error:
            if alias := self._imported_as(value, [*filter(is_user_module, sorted(sys.modules))]):
                self.assignments.append((path, self.encoder.encode((home, path, alias))))
            elif not is_optional:
                self.failures.append((error.label or path, error.kind))
        self.generators += [label or path for label in self.encoder.generators]
        self.encoder.generators.clear()
        self.described += [path.partition(".")[0]] if self.encoder.local_objects else []
        self.encoder.local_objects.clear()

    def _alias(self, value: Any) -> Any:
        """Return a reference to an object such as `settings.SETTINGS`, or else the value."""
        module = type(value).__module__
        return (is_user_module(module) and self._imported_as(value, [module])) or value

    def _imported_as(self, value: Any, modules: list[str]) -> Recipe | None:
        for module in modules:
            found = global_name(value, [module])
            if found and sys.modules[module].__name__ == module and not self.is_rebuilt(module):
                self._add(sys.modules[module], found[1], value)
                if found[1] in self.values.get("" if module == self._own_module else module, ()):
                    return Recipe(getattr, (sys.modules[module], found[1]))
        return None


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
