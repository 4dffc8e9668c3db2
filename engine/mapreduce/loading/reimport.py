"""Decides whether a worker can import one of the user's modules, and whether it has to."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import SourceFileLoader
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from engine.mapreduce.loading.code_references import nested_code, references_of
from engine.mapreduce.loading.introspection import is_user_module, wrapped_functions
from engine.mapreduce.loading.job_sources import is_user_file, read_source

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_WITHOUT_EFFECTS = ("engine", "logging", "os", "pathlib", "shutil", "subprocess", "sys", "warnings")
"""Modules that work outside of the process, or whose settings workers get anyway."""


def is_importable(module: ModuleType) -> bool:
    """Return whether `import` would give a worker the code that this process has."""
    name, spec = module.__name__, getattr(module, "__spec__", None)
    if spec is None or spec.name != name or getattr(spec, "_initializing", False):
        return False  # a script, or a module that starts its job while it is imported
    if not (spec.origin or "").endswith(".py") or hasattr(module, "__path__"):
        return True
    if type(spec.loader).__module__.startswith("_pytest"):
        return False  # the import of a test would take far longer than its job
    path = getattr(sys.modules.get(spec.parent), "__path__", None)
    found = next(filter(None, (finder.find_spec(name, path) for finder in sys.meta_path)), None)
    return found is not None and found.origin == spec.origin and not _is_edited(module)


def _is_edited(module: ModuleType) -> bool:
    """Return whether the file has other code than when it was imported, as beside a notebook."""
    if type(module.__loader__) is not SourceFileLoader:
        return False
    values = list(vars(module).values())
    values += [one for cls in values if type(cls) is type for one in vars(cls).values()]
    loaded = [one.__code__ for one in values if type(one) is FunctionType]
    loaded = [code for code in loaded if code.co_filename == module.__file__]
    return not _compiled(read_source(module)).issuperset(loaded)


@lru_cache(256)
def _compiled(source: bytes) -> frozenset[CodeType]:
    with suppress(SyntaxError, ValueError):
        return frozenset(nested_code(compile(source, "", "exec", dont_inherit=True)))
    return frozenset()


class Script:
    """The top level of the file of a module, which an import runs."""

    def __init__(self, module: ModuleType) -> None:
        self._module, self._body = module, _parsed(read_source(module))
        self._guards = [one for one in self._body if _is_guard(one)]
        self.statements = [
            one for one in self._body if one not in self._guards and type(one) not in _DEFINITIONS
        ]
        """The file's statements, without definitions and `if __name__ == "__main__"`."""

    @property
    def can_run_in_worker(self) -> bool:
        """Return whether there is a file, whose import would not use Spark."""
        names, space = _names(self.statements), vars(self._module)
        kinds = (type(space.get(name)).__module__ for name in names)
        return (
            bool(self._body)
            and os.path.isfile(self._module.__file__ or "")
            and names.isdisjoint(("SparkSession", "SparkContext"))
            and not any(kind.startswith(("pyspark", "py4j")) for kind in kinds)
        )

    @property
    def is_guarded(self) -> bool:
        """Return whether a `__main__` guard, or the like, keeps an import from starting the job."""
        lines = [
            frame.f_lineno
            for frame in _all_frames()
            if frame.f_globals is vars(self._module) and frame.f_code.co_name == "<module>"
        ]
        if not lines:
            return self._module.__name__ != "__main__" or bool(self._guards)
        spans = [range(one.lineno, (one.end_lineno or 0) + 1) for one in self._guards]
        return any(line in span for span in spans for line in lines)

    @property
    def effects(self) -> list[ast.stmt]:
        """Return the statements that may configure a library, which no variable would show."""
        return [one for one in self.statements if any(map(self._has_effect, ast.walk(one)))]

    def _has_effect(self, node: ast.AST) -> bool:
        is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
        is_store = isinstance(node, ast.Attribute | ast.Subscript) and type(node.ctx) is ast.Store
        if not is_call and not is_store:
            return False
        while isinstance(node, ast.Expr | ast.Call | ast.Attribute | ast.Subscript):
            node = node.func if isinstance(node, ast.Call) else node.value
        root = vars(self._module).get(getattr(node, "id", ""))
        if isinstance(root, ModuleType):
            return root.__name__.partition(".")[0] not in _WITHOUT_EFFECTS
        module = str(getattr(root, "__module__", ""))
        return callable(root) and module.partition(".")[0] not in _WITHOUT_EFFECTS

    def origins_of(self, variables: Iterable[str]) -> list[ast.stmt]:
        """Return the statements that make these variables, and all that those use."""
        wanted, found = set(variables), list[ast.stmt]()
        while more := [one for one in self._body if one not in found and _bound(one) & wanted]:
            found += more
            wanted |= _names(more)
        return found

    def defines(self, path: str) -> bool:
        """Return whether an import would define the class with this qualified name."""
        nodes = (node for one in self.statements for node in ast.walk(one))
        classes = {one.name for one in (*self._body, *nodes) if isinstance(one, ast.ClassDef)}
        return path.partition(".")[0] in classes | _names(self.statements) and "<" not in path

    def names_outside_import(self, *, is_imported: bool) -> set[str]:
        """Return the variables and attributes in those statements that no worker runs."""
        own = self._guards + ([] if is_imported else self.statements)
        nodes = [node for one in own for node in ast.walk(one)]
        renamed = {node.name for node in nodes if isinstance(node, ast.alias) and node.asname}
        return _names(own) | renamed | {one.attr for one in nodes if isinstance(one, ast.Attribute)}


def names_of_program(
    modules: Iterable[str], is_of_job: Callable[[Any], bool], *, imports_script: bool
) -> set[str]:
    """Return the names in the code that only the program runs, and through which it may have
    changed an object: its script, the callers of the job, and the functions that these name."""
    names = Script(sys.modules["__main__"]).names_outside_import(is_imported=imports_script)
    for frame in _all_frames():
        module = frame.f_globals.get("__name__", "")
        is_own = is_user_module(module) and not module.startswith("engine_cmd")
        if is_own and frame.f_code.co_name != "<module>":
            names.update(frame.f_code.co_names)
    spaces = list(_user_namespaces(("__main__", *modules)))
    pending = list(names)
    while pending:
        for function in _functions_named(pending.pop(), spaces):
            if not is_of_job(function):
                new = set(references_of(function.__code__).names) - names
                names |= new
                pending += new
    return names


def _user_namespaces(modules: Iterable[str]) -> Iterator[Mapping[str, Any]]:
    """Yield the variables of the user's modules among these, and those of their classes."""
    for name in filter(is_user_module, modules):
        space = vars(sys.modules[name])
        yield space
        for value in space.values():
            if type(value) is type and is_user_module(value.__module__):
                yield vars(value)


def _functions_named(name: str, spaces: list[Mapping[str, Any]]) -> Iterator[FunctionType]:
    """Yield the user's functions that have this name, also those inside a decorator."""
    for value in (space[name] for space in spaces if name in space):
        for function in (value, *wrapped_functions(value)):
            if type(function) is FunctionType and is_user_file(function.__code__.co_filename):
                yield function


@lru_cache(16)
def _parsed(source: bytes) -> list[ast.stmt]:
    with suppress(SyntaxError, ValueError):  # edited after its start
        return ast.parse(source).body
    return []


def _names(statements: Iterable[ast.AST]) -> set[str]:
    return {node.id for one in statements for node in ast.walk(one) if isinstance(node, ast.Name)}


def _bound(statement: ast.stmt) -> set[str]:
    """Return the variables that a statement sets, or whose method it calls."""
    if isinstance(statement, _DEFINITIONS):
        return {statement.name}
    nodes = list(ast.walk(statement))
    stores = [one for one in nodes if isinstance(getattr(one, "ctx", None), ast.Store)]
    calls = (one.value for one in nodes if isinstance(one, ast.Expr))
    return _names([*stores, *(one.func for one in calls if isinstance(one, ast.Call))])


def _is_guard(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and "__name__" in _names([statement.test])


def _all_frames() -> Iterator[FrameType]:
    frame: FrameType | None
    for frame in sys._current_frames().values():
        while frame is not None:
            yield frame
            frame = frame.f_back
