"""Finds the objects that a job can reach and that need care when its program is forked: open files,
connections and random generators.

The search follows the variables that the user's code names, and the contents of every object. It
does not follow the code of libraries.
"""

from __future__ import annotations

import gc
import io
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib.util import resolve_name
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from engine.mapreduce.loading.code_references import nested_code, references_of
from engine.mapreduce.loading.introspection import closure_cells, is_namespace, is_user_module
from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file
from engine.mapreduce.loading.random_states import generator_types

_LEAVES = (type(None), bool, int, float, str, bytes, CodeType, FrameType)
_SKIPPED_PACKAGES = ("logging", "loguru", "IPython", "ipykernel", "_pytest")
"""Packages whose objects the search does not enter, because they refer to almost everything in the
process. Skipping loggers is safe: they write whole lines, so forks can share their files."""
_FILES = (io.FileIO, io.TextIOWrapper, io.BufferedWriter)
_LARGE_LEVEL = 1000
"""If the search meets at least this many objects at one depth, it saves time by skipping those that
the garbage collector does not track. These contain only numbers and strings."""
_IMMUTABLE_TYPE = 1 << 8

Named = tuple[str, Any]
"""An object, with the name of the variable through which it is reached."""


class Reachable:
    """The files, connections, random generators and names that can be reached from some
    `variables`.

    The constructor does the search. It follows the code of `packages` as well as the user's own
    code.
    """

    def __init__(self, variables: Iterable[Named], packages: Iterable[str] = ()) -> None:
        self.variables: list[Named] = []
        """The name and value of each variable that the search has reached. Objects nested inside
        the values are not listed."""
        self.handles: list[Named] = []
        """The reachable objects that may hold an open file or a connection, each with the name of
        its variable."""
        self.generators: list[Named] = []
        """The reachable random generators, each with the name of its variable."""
        self.names: set[str] = set()
        """The names of the globals and attributes in the user's code."""
        self.texts: set[str] = set()
        """The string constants in the user's code that the search has followed."""
        self.calls_hash = False
        """True if the user's reachable code calls the builtin `hash` anywhere but in a method
        `__hash__`."""
        self._packages = set(packages)
        self._pending = deque(variables)
        self._seen = {id(stream) for stream in (sys.stdout, sys.stderr)}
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
            if len(level) >= _LARGE_LEVEL:
                level = list(filter(gc.is_tracked, level))

    def _add_visitor(self, kind: type) -> Callable[[str, Any], bool]:
        visit: Callable[[str, Any], bool] = _visit_contents
        if kind in _LEAVES or str(kind.__module__).partition(".")[0] in _SKIPPED_PACKAGES:
            visit = _visit_nothing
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

    def _visit_generator(self, name: str, generator: Any) -> bool:
        if type(generator).__name__ != "SystemRandom":  # which has no state
            self.generators.append((name, generator))
        return False

    def _visit_handle(self, name: str, handle: Any) -> bool:
        self.handles.append((name, handle))
        return True

    # --- code ---

    def _is_own(self, module: object, path: str | None) -> bool:
        if str(module).partition(".")[0] in self._packages:
            return True
        return is_user_file(path) and not str(path).startswith(ENGINE_FOLDER)

    def _is_own_module(self, module: ModuleType) -> bool:
        space = vars(module)
        return self._is_own(space.get("__name__"), space.get("__file__"))

    def _add(self, variables: Iterable[Named], prefix: str = "") -> None:
        self._pending += [(f"{prefix}{name}", value) for name, value in variables]

    def _visit_module(self, name: str, module: ModuleType) -> bool:
        if self._is_own_module(module) or module is sys.modules.get("__main__"):
            self._add(_variables_of(vars(module)), f"{name}.")
        return False

    def _visit_class(self, name: str, cls: type) -> bool:
        path = getattr(sys.modules.get(cls.__module__), "__file__", None)
        if not cls.__flags__ & _IMMUTABLE_TYPE and (not path or self._is_own(cls.__module__, path)):
            own = [item for item in vars(cls).items() if not item[0].startswith("_engine_")]
            self._add(own, f"{cls.__name__}.")
            self._add((base.__name__, base) for base in cls.__bases__)
        return False

    def _visit_function(self, name: str, function: FunctionType) -> bool:
        parts = (function.__defaults__, function.__kwdefaults__, vars(function))
        self._add((name, part) for part in parts)
        closure = {key: cell.cell_contents for key, cell in closure_cells(function).items()}
        if self._is_own(function.__globals__.get("__name__"), function.__code__.co_filename):
            self._add(closure.items())
            self._add_globals(function)
        else:
            self._add((name, value) for value in closure.values())
        return False

    def _add_globals(self, function: FunctionType) -> None:
        space, references = function.__globals__, references_of(function.__code__)
        self.names.update(references.names)
        for code in nested_code(function.__code__):
            self.texts.update(one for one in code.co_consts if isinstance(one, str))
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
        for attribute in attributes:
            has_variables = issubclass(type(value), ModuleType) or is_namespace(value)
            if not has_variables or attribute not in vars(value):
                break
            name, value = f"{name}.{attribute}", vars(value)[attribute]
        self._pending.append((name, value))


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
