"""Finds the objects that a job can reach and that need care when its program is forked: open files,
connections, locks, random generators, and the variables that it could change.

The search follows the variables that the user's code names, and the contents of every object. It
does not follow the code of libraries.
"""

from __future__ import annotations

import gc
import io
import re
import sys
from _queue import SimpleQueue
from _thread import LockType, RLock
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.util import resolve_name
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from engine.mapreduce.loading.code_references import references_of
from engine.mapreduce.loading.introspection import closure_cells, is_namespace, is_user_module
from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file
from engine.mapreduce.random_states import generator_types
from engine.runtime.workers.threads import frames_of

_LEAVES = (type(None), bool, int, float, str, bytes, CodeType, FrameType)
_SKIPPED_PACKAGES = ("logging", "loguru", "IPython", "ipykernel", "_pytest")
"""Packages whose objects the search does not enter, because they refer to almost everything in the
process. Skipping loggers is safe: they write whole lines, so forks can share their files."""
_FILES = (io.FileIO, io.TextIOWrapper, io.BufferedWriter)
LARGE_LEVEL = 1000
"""If the search meets at least this many objects at one depth, it saves time by skipping those that
the garbage collector does not track. These contain only numbers and strings."""
_IMMUTABLE_TYPE = 1 << 8
_LOCKS = (LockType, RLock, SimpleQueue)
"""What threads wait for, also inside of events, other queues, futures and pools."""

Named = tuple[str, Any]
"""An object, with the name of the variable through which it is reached."""


class Reachable:
    """The files, connections, random generators and names that can be reached from some
    `variables`.

    The constructor does the search. It follows the code of `packages` as well as the user's own
    code, and does not enter the objects in `skipped`. With `skips_tables`, it ends where it meets
    `LARGE_LEVEL` objects at once.
    """

    def __init__(
        self,
        variables: Iterable[Named],
        packages: Iterable[str] = (),
        skipped: Iterable[Any] = (),
        *,
        skips_tables: bool = False,
    ) -> None:
        self.variables: list[Named] = []
        """The name and value of each variable that the search has reached. Objects nested inside
        the values are not listed."""
        self.own_variables: list[Named] = []
        """Those of the `variables` that belong to the user's modules, classes and functions."""
        self.scopes: dict[int, tuple[str, Any]] = {}
        """The dicts and closure cells that hold these, each with the beginning of their names."""
        self.handles: list[Named] = []
        """The reachable objects that may hold an open file or a connection, each with the name of
        its variable."""
        self.generators: list[Named] = []
        """The reachable random generators, each with the name of its variable."""
        self.names: set[str] = set()
        """The names of the globals and attributes in the user's code."""
        self.locks: dict[int, str] = {}
        """The name of the variable that leads to each lock or queue, by the `id` of that."""
        self.used_packages: set[str] = set()
        """The top-level packages of all reachable modules, functions, classes and objects."""
        self.codes: list[CodeType] = []
        """The code of the user's functions."""
        self.calls_hash = False
        """True if the user's reachable code calls the builtin `hash` anywhere but in a method
        `__hash__`."""
        self.own_packages = set(packages)
        self._skips_tables = skips_tables
        self._pending = deque(variables)
        self._seen = {id(one) for one in (sys.stdout, sys.stderr, *skipped)}
        self._visitors: dict[int, Callable[[str, Any], bool]] = {}
        """The visitor function for each type, by the type's `id`. A visitor records an object, and
        returns whether the search must also look inside it."""
        while self._pending:
            self._search(*self._pending.popleft())

    @classmethod
    def from_job(cls, job: type) -> Reachable:
        """Return everything that a job's class can reach. The code of the job's own package is
        followed even if that package is installed."""
        packages = {job.__module__.partition(".")[0]} - {"engine", "builtins"}
        return cls([(job.__name__, job)], packages)

    @classmethod
    def from_thread(cls, thread: Any) -> Reachable:
        """Return everything that the functions which another thread is running can reach."""
        variables: list[Named] = [("", thread)]
        for frame in frames_of(thread):
            code, space = frame.f_code, frame.f_globals
            if code.co_name != "<module>":
                variables += frame.f_locals.items()
                names = code.co_names if is_user_file(code.co_filename) else ()
                variables += ((name, space.get(name)) for name in names)
        return cls(variables, skipped=[sys.modules["threading"].current_thread()])

    @classmethod
    def from_program(cls) -> Reachable:
        """Return everything that can be reached from the user's modules, and from the local
        variables of the user's functions on the current call stack."""
        variables: list[Named] = [
            (n, m) for n, m in sys.modules.copy().items() if is_user_module(n)
        ]
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            if is_user_file(frame.f_code.co_filename):
                variables += frame.f_locals.items()
            frame = frame.f_back
        return cls(variables)

    @property
    def uses_libraries(self) -> bool:
        """Return whether an installed package can be reached, other than engine and the job's."""
        names = self.used_packages - self.own_packages - {"engine"}
        return any(
            "-packages/" in str(getattr(sys.modules.get(one), "__file__", "")) for one in names
        )

    @property
    def may_order_sets(self) -> bool:
        """Return whether the code may depend on the order of a set, because it makes one or uses
        one for more than a test with `in`."""
        references = [references_of(code) for code in self.codes]
        used = {name for one in references for name in one.untested}
        sets = (name for name, value in self.variables if issubclass(type(value), set | frozenset))
        return not used.isdisjoint(("set", "frozenset", *(one.split(".")[-1] for one in sets)))

    def _search(self, name: str, value: Any) -> None:
        """Visit the value of a variable and all objects inside it, breadth first."""
        self.variables.append((name, value))
        level = [value]
        while level:
            parents = []
            for one in level:
                if id(one) not in self._seen:
                    self._seen.add(id(one))
                    visit = self._visitors.get(id(type(one))) or self._add_visitor(type(one))
                    if visit(name, one):
                        parents.append(one)
            level = gc.get_referents(*parents)
            if len(level) >= LARGE_LEVEL:
                level = [] if self._skips_tables else list(filter(gc.is_tracked, level))

    def _add_visitor(self, kind: type) -> Callable[[str, Any], bool]:
        visit: Callable[[str, Any], bool] = _visit_contents
        if self._add_package(kind.__module__) in _SKIPPED_PACKAGES or kind in _LEAVES:
            visit = _visit_nothing
        elif kind in _LOCKS:
            visit = self._visit_lock
        elif kind.__name__.endswith("function_or_method"):  # of C or Cython
            visit = self._visit_compiled
        elif kind is dict:
            visit = _visit_dict
        elif kind is FunctionType:
            visit = self._visit_function
        elif issubclass(kind, type):
            visit = self._visit_class
        elif issubclass(kind, ModuleType):
            visit = self._visit_module
        elif issubclass(kind, generator_types()):
            visit = self._visit_generator
        elif _is_handle(kind):
            visit = self._visit_handle
        self._visitors[id(kind)] = visit
        return visit

    def _add_package(self, module: object) -> str:
        self.used_packages.add(package := str(module).partition(".")[0])
        return package

    def _visit_lock(self, name: str, lock: Any) -> bool:
        self.locks[id(lock)] = name
        return False

    def _visit_compiled(self, name: str, function: Any) -> bool:
        self._add_package(function.__module__)
        return True

    def _visit_generator(self, name: str, generator: Any) -> bool:
        if type(generator).__name__ != "SystemRandom":  # which has no state
            self.generators.append((name, generator))
        return False

    def _visit_handle(self, name: str, handle: Any) -> bool:
        self.handles.append((name, handle))
        return True

    # --- code ---

    def _is_own(self, module: object, path: str | None) -> bool:
        if self._add_package(module) in self.own_packages:
            return True
        return is_user_file(path) and not str(path).startswith(ENGINE_FOLDER)

    def _is_own_module(self, module: ModuleType) -> bool:
        space = vars(module)
        is_own = self._is_own(space.get("__name__"), space.get("__file__"))
        return is_own or module is sys.modules.get("__main__")

    def is_own_class(self, cls: type) -> bool:
        """Return whether the user's code has defined a class."""
        path = getattr(sys.modules.get(cls.__module__), "__file__", None)
        is_compiled = cls.__module__ in sys.builtin_module_names and cls.__module__ != "builtins"
        is_own = self._is_own(cls.__module__, path) or not (path or is_compiled)
        return is_own and not cls.__flags__ & _IMMUTABLE_TYPE

    def _add(self, variables: Iterable[Named], prefix: str = "", *, is_own: bool = True) -> None:
        named = [(f"{prefix}{name}", value) for name, value in variables]
        self._pending += named
        if is_own:  # Python and libraries keep caches under names such as `__slotnames__`
            self.own_variables += (one for one in named if not re.search(r"\b_\w*_$", one[0]))

    def _visit_module(self, name: str, module: ModuleType) -> bool:
        if self._is_own_module(module):
            self.scopes.setdefault(id(vars(module)), (f"{name}.", vars(module)))
            self._add(_variables_of(vars(module)), f"{name}.")
        return False

    def _visit_class(self, name: str, cls: type) -> bool:
        if self.is_own_class(cls):
            own = [item for item in vars(cls).items() if not item[0].startswith("_engine_")]
            self.scopes[id(cls)] = f"{cls.__name__}.", vars(cls)
            self._add(own, f"{cls.__name__}.")
            self._add((base.__name__, base) for base in cls.__bases__)
        return False

    def _visit_function(self, name: str, function: FunctionType) -> bool:
        is_own = self._is_own(function.__globals__.get("__name__"), function.__code__.co_filename)
        parts = (function.__defaults__, function.__kwdefaults__, vars(function))
        self._add(((name, part) for part in parts), is_own=is_own)
        for key, cell in closure_cells(function).items():
            self._add([(key if is_own else name, cell.cell_contents)], is_own=is_own)
            if is_own:
                self.scopes[id(cell)] = key, cell
        if is_own:
            self._add_globals(function)
        return False

    def _add_globals(self, function: FunctionType) -> None:
        space, references = function.__globals__, references_of(function.__code__)
        self.names.update(references.names)
        self.codes.append(function.__code__)
        self.scopes[id(space)] = "", space
        for name, *attributes in references.chains:
            if name in space:
                self._add_chain(name, space[name], attributes)
            elif name == "hash" and function.__name__ != "__hash__":
                self.calls_hash = True
        if references.may_use_any_global:
            self._add(_variables_of(space))
        for imported in references.imports:
            with suppress(ImportError, KeyError):  # the program has not imported it
                module = sys.modules[resolve_name(imported, space.get("__package__"))]
                for name in references.names:
                    if name in vars(module):
                        self._add_chain(imported, module, [name])

    def _add_chain(self, name: str, value: Any, attributes: list[str]) -> None:
        """Queue a variable for the search. If it is a module or a namespace from which the code
        reads `attributes`, as in `config.db`, queue only that attribute."""
        is_own = True
        for attribute in attributes:
            is_module = issubclass(type(value), ModuleType)
            if not (is_module or is_namespace(value)) or attribute not in vars(value):
                break
            if is_own := self._is_own_module(value) if is_module else is_own:
                self.scopes.setdefault(id(vars(value)), (f"{name}.", vars(value)))
            name, value = f"{name}.{attribute}", vars(value)[attribute]
        self._add([(name, value)], is_own=is_own)


def _variables_of(space: dict[str, Any]) -> list[Named]:
    return [item for item in space.copy().items() if not item[0].startswith("__")]


def _visit_contents(name: str, value: Any) -> bool:
    return True


def _visit_nothing(name: str, value: Any) -> bool:
    return False


def _visit_dict(name: str, value: dict[Any, Any]) -> bool:
    return "__spec__" not in value  # the globals of a module, to which compiled functions refer


def _is_handle(kind: type) -> bool:
    """Return whether instances of a class may hold an open file or a connection: the class has a
    method `fileno`, or a method `close` in compiled code."""
    if issubclass(kind, io.IOBase):
        return issubclass(kind, _FILES)  # other streams contain one of these, or are in memory
    if kind.__module__ in ("builtins", "mmap") or kind.__name__ == "generator":
        return False
    closers = [vars(base)["close"] for base in kind.__mro__ if "close" in vars(base)]
    is_compiled = any(callable(close) and type(close) is not FunctionType for close in closers)
    return is_compiled or any("fileno" in vars(base) for base in kind.__mro__)
