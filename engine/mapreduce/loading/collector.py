"""Follows the functions and classes of a job, and encodes the variables that they use.

A variable is identified by its *home*, the module or dict of globals that holds it, and by its
dotted *path* there, such as `LIMIT` or `Count.least`. It ends up in one of two fields of the
`ProgramState`:

* `values` has the variables of modules that the worker imports. The worker compares each with its
  own value, and overwrites that only if they differ.
* `assignments` has the variables that the worker always sets: those whose home is a rebuilt module
  (one that the worker does not import), a dict or a library, and those whose value refers to a
  function or class of a rebuilt module.

A variable that cannot be sent is an error, unless it is one of these:

* *optional*: the job may not use it at all. If the job calls `globals()`, for example, the globals
  that it does not name are optional.
* *lazy*: it is in an imported module, and the job initializes it on first use, as in
  `if db is None: db = connect()`.
* *remade*: the worker's own import creates a replacement, such as another open file. The worker
  cannot check that the replacement is in the same state as the program's object.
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
from engine.mapreduce.loading.hidden_state import cached_results, hidden_state, virtual_subclasses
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
"""If an object cannot be sent as a whole, its attributes are sent one by one, and so on
recursively. This is the maximum depth of that recursion."""
_DATA_PACKAGES = ("builtins", "collections", "numpy")
"""Packages of plain data types, whose equal objects are encoded as equal bytes, and so can be
compared by a hash. That does not hold for many other objects, such as trained models."""
_Action = Literal["visit", "variable", "optional", "namespace", "attributes", "registration"]
"""The kinds of work that the collector does at most once for each object. They are part of the keys
of `Collector._done`."""


class Collector:
    """Finds the code and the variables that a job uses, and encodes them for a `ProgramState`.

    `own_module` is the name of the job's module. `is_rebuilt(name)` returns True for a module that
    workers do not import, so that its functions and classes must be sent. With `on_other_hosts`,
    workers get read-only copies of memory-mapped arrays instead of mapping their files. With
    `for_digest`, the bytes are only meant to be hashed.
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
        """The dotted name of each variable that cannot be sent, with the type of the object in it
        that could not be encoded."""
        self.remade: dict[tuple[str, str], None] = {}
        """Module and dotted name of each variable that cannot be sent, and for which a worker uses
        the object that its own import creates."""
        self.names: set[str] = set()
        """The names of the globals and attributes in the job's code."""
        self.lazy_names: set[str] = set()
        """Names of the globals and attributes that the job's code initializes on first use, such as
        `db` in `if db is None: db = connect()`."""
        self.described: list[str] = []
        """Names of the variables that hold an object which cannot be encoded. A digest covers only
        a description of such an object, such as its type, and not its content."""
        self._pending: deque[Any] = deque()
        """Objects still to visit. The encoder adds the modules and definitions that it meets."""
        self.encoder = DefinitionEncoder(
            own_module, self._pending.append, self.is_rebuilt, self._purpose
        )
        self._assignments: list[tuple[str, list[bytes]]] = []
        self._done: dict[tuple[_Action, int, str | int], Any] = {}
        """The work that is already done, as keys of the form (action, `id` of the object, detail).
        The value is the object itself, which keeps its `id` from being reused."""
        self._unsent: list[tuple[str, str]] = []
        """Module and dotted name of each variable of a module that workers import, if its value is
        too large to send or has parts that cannot be encoded."""
        self._objects = {ASSIGNMENTS_KEY: self.encoder.objects}
        """The objects inside the encoded variables, which are compared to find those that several
        variables share. Each variable in `values` has a list of its own, and all `assignments` have
        one list together. The keys are those of `Sharing.links`."""

    @cached_property
    def assignments(self) -> list[tuple[str, list[bytes]]]:
        """Return the variables that a worker sets without comparing them with its own values. Each
        is (its name, the encoded assignment as a list of byte chunks).

        Unless the bytes are only meant to be hashed, the first item is a header that says which
        objects the variables share.
        """
        if self._purpose is Purpose.DIGEST:
            return self._assignments
        header = Encoder("").encode((self._purpose, find_sharing(self._objects)))
        return [(HEADER_NAME, header), *self._assignments]

    def add_class(self, cls: type, *, by_name: bool) -> None:
        """Add the job's class, and all code and variables that it uses.

        With `by_name`, workers get the class by importing its module. Otherwise the class itself is
        encoded.
        """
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
        """Add a value that the job may need although its code does not name it, such as a class
        that occurs in its input. It is no error if the value cannot be sent.

        Call this after `add_class`.
        """
        before = self.failures.copy(), self.remade.copy()
        self._assign(home, name, value)
        self._visit_pending()
        self.failures, self.remade = before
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
        """Mark an action as done for an object, and return True unless it was already marked."""
        key = action, id(value), detail
        is_first = key not in self._done
        self._done[key] = value
        return is_first

    def _is_user_code(self, module: str) -> bool:
        """Return whether the functions of a module are searched for the variables that they use.
        That is so for the user's modules, and for all modules whose contents are sent because
        workers do not import them. Libraries are not searched."""
        return is_user_module(module) or self.is_rebuilt(module)

    # --- classes that no variable leads to ---

    def _is_user_class(self, cls: type) -> bool:
        return self._is_user_code(cls.__module__) or self.encoder.is_defined_here(cls)

    def _add_subclasses(self) -> bool:
        """If the job calls `__subclasses__`, collect the subclasses of the user's classes that it
        is so far known to use. Return whether any of these subclasses had not been collected
        before."""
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
        """Add the calls `base.register(cls)` on abstract base classes that workers must repeat for
        this job. Return whether any of them was new."""
        pairs = [pair for pair in virtual_subclasses() if self._needs_registration(*pair)]
        unseen = [
            (base, cls) for base, cls in pairs if self._first_time("registration", base, id(cls))
        ]
        for base, cls in sorted(unseen, key=repr):
            call = Recipe(ABCMeta.register, (base, cls))
            self._add_unbound(base.__name__, call, is_optional=True)
        return bool(unseen)

    def _needs_registration(self, base: type, cls: type) -> bool:
        """Return whether workers must repeat the call `base.register(cls)`, because an `isinstance`
        or `issubclass` test in the job may depend on it."""
        if self._purpose is Purpose.DIGEST:
            return False  # registrations would change the digests that pipelines have stored
        if self._is_user_registration(base, cls):
            return True
        # The program may have registered one library's class with another library's base. Send
        # that only if the job uses both libraries, since workers have to import them for it.
        is_tested = any(self.uses(abc) or abc.__name__ in self.names for abc in _abcs_of(base))
        return is_tested and self._uses_package(base) and self._uses_package(cls)

    def _is_user_registration(self, base: type, cls: type) -> bool:
        """Return whether the call `base.register(cls)` involves a class that the user has written
        and that the job uses."""
        return any(self.uses(kind) and self._is_user_class(kind) for kind in (cls, *_abcs_of(base)))

    def _uses_package(self, cls: type) -> bool:
        packages = {name.partition(".")[0] for name in ("builtins", *self.modules)}
        return cls.__module__.partition(".")[0] in packages

    # --- code ---

    def _visit(self, value: Any) -> None:
        """Collect what one module, class, function or other object of the job needs in a worker:
        add the variables that it uses, and queue the classes and functions that it refers to. Each
        object is visited only once."""
        if not self._first_time("visit", value):
            return
        for recipe in hidden_state(value):
            self._add_unbound(value.__name__, recipe, is_optional=True)
        results = cached_results(value) if self._purpose is Purpose.DIGEST else []
        if results and self._is_user_code(value.__module__):
            self._add_unbound(value.__name__, results)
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
        """Add the default arguments of a function that workers import. A default such as a list may
        be the same object as another variable, and must remain so in the worker."""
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
        """Add the globals that a function reads.

        Globals that it might look up by name, through `globals()` or in a query string, are added
        as optional: it is no error if they cannot be sent.
        """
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
        """Add the variables that a function uses from modules which it imports in its own body, or
        holds in its closure."""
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
        """Add to the variables that are sent to workers those attributes of a module, and of its
        submodules, whose names are in `names`."""
        if not issubclass(type(module), ModuleType):
            return
        for name in names:
            if name in vars(module) and not name.startswith("__"):
                if submodule := sys.modules.get(f"{module.__name__}.{name}"):
                    self._add_names(submodule, names)
                self._add_attribute(module, name)

    def _add_chain(self, home: Any, path: str, value: Any, attributes: list[str]) -> None:
        """Add a variable from which the job reads a chain of `attributes`, as in `config.db.name`.

        If the value is a module or a namespace (such as `argparse.Namespace`), only the attribute
        that the job reads is added, and its other attributes are not.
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
        """Add the global `name` of a module to the variables that are sent to workers. `rest` is
        the chain of attributes that the job reads from it, such as `b, c` for `module.name.b.c`.

        If the module is a library, the global is added only if it is a submodule, or if the program
        has monkey-patched it.
        """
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
        """Return whether an attribute of a library was monkey-patched by the program: its value is
        a mock, or a function from a module that workers do not import."""
        if type(value) is FunctionType:
            return self.is_rebuilt(value.__globals__.get("__name__", ""))
        return type(value).__module__ == "unittest.mock"

    def _add_whole_module(self, value: Any) -> None:
        """If `value` is one of the user's modules, send all its public variables to workers, as far
        as they can be sent. This is for a job that uses the module as a whole, as in
        `getattr(config, name)`, and so may read any of them."""
        if type(value) is ModuleType and self._is_user_code(value.__name__):
            for name in _public_names(vars(value)):
                self._add(value, name, vars(value)[name], is_optional=True)

    # --- variables ---

    def _add(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Encode the variable with the dotted name `path` in `home`, a module or a dict of globals,
        unless that was already done.

        With `is_optional`, it is no error if the variable cannot be sent. If the job later turns
        out to require it, it is encoded a second time.
        """
        if self._is_done("variable", home, path):
            return
        if self._first_time("optional" if is_optional else "variable", home, path):
            self._set(home, path, value, is_optional)

    def _set(self, home: Any, path: str, value: Any, is_optional: bool = False) -> None:
        """Encode the variable with the dotted name `path` in `home`, a module or a dict of globals.

        If workers import `home`, the variable goes into `self.values`, which workers compare with
        their own values. It goes into `self.assignments`, which workers always set, if they do not
        import `home`, or if the value refers to code that they do not import.
        """
        is_imported = not isinstance(home, dict) and not self.is_rebuilt(home.__name__)
        if is_imported and self._set_imported(home, path, value, is_optional):
            return
        self._assign(home, path, value, is_optional=is_optional)

    def _set_imported(self, home: ModuleType, path: str, value: Any, is_optional: bool) -> bool:
        """Encode a variable of `home`, a module that workers import, so that they can compare it
        with their own value. Store it in `self.values`, and return True.

        Returns False without storing it if the value refers to code that workers do not import. The
        caller must then send it with `_assign`.
        """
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
        """Add a class or a call that a worker decodes only for the side effect, without storing the
        result in a variable. `name` appears in error messages."""
        self._assign({}, name, value, is_optional=is_optional)

    def _assign(self, home: Any, path: str, value: Any, *, is_optional: bool = False) -> None:
        """Encode an assignment that makes a worker set the variable with the dotted name `path` to
        `value`.

        `home` is the module or dict that holds the variable, or None if the value is the job's
        class. The functions and classes in the value that workers cannot import are encoded with
        it. If the value cannot be sent, that is recorded in `failures`, unless `is_optional` is
        set.
        """
        try:
            alias = self._imported_as(value, [type(value).__module__])
            self._assignments.append((path, self.encoder.encode((home, path, alias or value))))
        except CannotSend as error:
            if alias := self._imported_as(value, sorted(sys.modules)):
                self._assignments.append((path, self.encoder.encode((home, path, alias))))
            elif not is_optional:
                self.failures.append((error.label or path, error.kind))
        if self.encoder.local_objects:
            self.described.append(path.partition(".")[0])
            self.encoder.local_objects.clear()

    def _imported_as(self, value: Any, modules: list[str]) -> Recipe | None:
        """Try to let workers get `value` from a module that they import, instead of sending a copy.

        If one of `modules` is the user's, is imported by workers, and has `value` as a global, add
        that global to the job's variables, and return the call that reads it in a worker. Otherwise
        return None.
        """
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
    """Return the abstract base classes in the MRO of `cls`. A class that is registered with `cls`
    also counts as a subclass of each of them."""
    return [base for base in cls.__mro__ if isinstance(base, ABCMeta) and base is not ABC]


def _module_name(value: Any) -> str:
    name = "__name__" if isinstance(value, ModuleType) else "__module__"
    return getattr(value, name, None) or ""


def _public_names(space: dict[str, Any]) -> list[str]:
    """Return the names of a module's globals, without those that Python and IPython have added."""
    hidden = space["get_ipython"]().user_ns_hidden if "get_ipython" in space else ()
    return [name for name in space if not name.startswith(("__", "@")) and name not in hidden]


def _class_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes that a class defines itself, without Python's internal ones such as
    `__dict__`. Special methods that are written in Python are included."""
    return {
        name: value
        for name, value in vars(cls).items()
        if name != "_abc_impl" and (not name.startswith("__") or isinstance(value, FunctionType))
    }


def _settable_attributes(value: Any, is_sent: bool) -> dict[str, Any]:
    """Return the attributes of an object that must be sent as variables of their own, by name. A
    worker sets them on its own instance of the object.

    * For a user's function, these are its attributes and closure variables, because the function
      itself is encoded by its name alone.
    * For a user's class, an instance of one or a namespace, they are its attributes, but only if it
      could not be encoded completely (`is_sent` is False).
    * For other objects, the result is empty.
    """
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
