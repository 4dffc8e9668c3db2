"""Reads the source of the user's modules to predict what would happen if a worker imported them.

The top level of a file consists of *definitions* (`def`, `class`), *guards* (an `if` that tests
`__name__`) and other *statements*. An *effect* is a statement that may configure a library, such as
`pandas.set_option(...)`. Its result is in none of the user's variables and cannot be sent, so a
worker gets it only by importing the file.
"""

from __future__ import annotations

import ast
import os
import re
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
"""Modules whose calls at the top level of a script are no reason for workers to import the script.
These calls act outside the process, or change settings that are sent to workers anyway."""


def is_importable(module: ModuleType) -> bool:
    """Return whether importing a module by its name would give a worker the same code as this
    process has loaded."""
    name, spec = module.__name__, getattr(module, "__spec__", None)
    if spec is None or spec.name != name or getattr(spec, "_initializing", False):
        return False  # a script, or a module that starts its job while it is imported
    if not (spec.origin or "").endswith(".py") or hasattr(module, "__path__"):
        return True
    if type(spec.loader).__module__.startswith("_pytest"):
        return False  # the import of a test would take far longer than its job
    path = getattr(sys.modules.get(spec.parent), "__path__", None)
    for finder in sys.meta_path:
        if new_spec := finder.find_spec(name, path):
            return new_spec.origin == spec.origin and not _is_edited(module)
    return False


def _is_edited(module: ModuleType) -> bool:
    """Return whether the source of one of a module's functions was edited after this process
    imported the module."""
    if type(module.__loader__) is not SourceFileLoader:
        return False
    values = list(vars(module).values())
    members = [member for cls in values if type(cls) is type for member in vars(cls).values()]
    codes = [value.__code__ for value in values + members if type(value) is FunctionType]
    loaded = [code for code in codes if code.co_filename == module.__file__]
    return not _compiled(read_source(module)).issuperset(loaded)


@lru_cache(256)
def _compiled(source: bytes) -> frozenset[CodeType]:
    with suppress(SyntaxError, ValueError):
        return frozenset(nested_code(compile(source, "", "exec", dont_inherit=True)))
    return frozenset()


class Script:
    """Analysis of the top-level code in a module's file, which a worker would run by importing
    it."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._body = _parsed(read_source(module))
        self._guards = list(filter(_is_guard, self._body))
        self._statements = [
            node
            for node in self._body
            if node not in self._guards and type(node) not in _DEFINITIONS
        ]

    @property
    def can_run_in_worker(self) -> bool:
        """Return whether a worker can run the module's top level: the module must have a source
        file, and its top level must not use Spark."""
        if not self._body or not os.path.isfile(self._module.__file__ or ""):
            return False
        names = _names(self._statements)
        if "SparkSession" in names or "SparkContext" in names:
            return False
        values = map(vars(self._module).get, names)
        return not any(type(value).__module__.startswith(("pyspark", "py4j")) for value in values)

    @property
    def is_guarded(self) -> bool:
        """Return whether a worker can import the file without starting the job again, normally
        because the job is started under `if __name__ == "__main__"`."""
        running_lines = [
            frame.f_lineno
            for frame in _all_frames()
            if frame.f_globals is vars(self._module) and frame.f_code.co_name == "<module>"
        ]
        if not running_lines:  # the top level has finished
            return self._module.__name__ != "__main__" or bool(self._guards)
        spans = [range(guard.lineno, (guard.end_lineno or 0) + 1) for guard in self._guards]
        return any(line in span for span in spans for line in running_lines)

    @property
    def effects(self) -> list[ast.stmt]:
        """Return the top-level statements that may configure a library, such as
        `pandas.set_option(...)`."""
        return [node for node in self._statements if any(map(self._has_effect, ast.walk(node)))]

    def _has_effect(self, node: ast.AST) -> bool:
        """Return whether a syntax node may configure a library: it is a call like `a.b()` or an
        assignment like `a.b[c] = d`, where `a` is a module, function or class."""
        is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
        is_store = isinstance(node, ast.Attribute | ast.Subscript) and type(node.ctx) is ast.Store
        if not is_call and not is_store:
            return False
        root = vars(self._module).get(_root_name(node))
        if isinstance(root, ModuleType):
            return root.__name__.partition(".")[0] not in _WITHOUT_EFFECTS
        module = str(getattr(root, "__module__", ""))
        return callable(root) and module.partition(".")[0] not in _WITHOUT_EFFECTS

    def origins_of(self, variables: Iterable[str]) -> list[ast.stmt]:
        """Return the top-level statements that set or modify these variables and, recursively,
        those that set or modify the variables which these statements use."""
        wanted = set(variables)
        origins: list[ast.stmt] = []
        while True:
            more = [node for node in self._body if node not in origins and _changes(node) & wanted]
            if not more:
                return origins
            origins += more
            wanted |= _names(more)

    def defines(self, path: str) -> bool:
        """Return whether importing this script would define the class with the qualified name
        `path`."""
        if "<" in path:  # as in `main.<locals>.Count`
            return False
        nodes = (*self._body, *_walk(self._statements))
        classes = {node.name for node in nodes if isinstance(node, ast.ClassDef)}
        return path.partition(".")[0] in classes | _names(self._statements)

    def names_outside_import(self, *, is_imported: bool) -> set[str]:
        """Return the variable and attribute names in that part of the file's top-level code which
        the program runs, but workers do not.

        If workers import the file (`is_imported`), that part is the code under `if __name__ ==
        "__main__"`. Otherwise it is all top-level code except the definitions of functions and
        classes.
        """
        skipped = self._guards if is_imported else self._guards + self._statements
        nodes = list(_walk(skipped))
        renamed = {node.name for node in nodes if isinstance(node, ast.alias) and node.asname}
        attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        return _names(skipped) | renamed | attributes


def names_of_program(
    modules: Iterable[str], is_of_job: Callable[[Any], bool], *, imports_script: bool
) -> set[str]:
    """Return the names that occur in code which the program runs but workers do not. The program
    may have modified the objects with these names.

    That code consists of the script's top level, the user's functions that are running now, and the
    functions that these refer to. Functions for which `is_of_job` returns True are not followed.
    """
    names = Script(sys.modules["__main__"]).names_outside_import(is_imported=imports_script)
    main = vars(sys.modules["__main__"])
    names.update(re.findall(r"\w+", " ".join(main.get("_ih", ()))))  # the cells of a notebook
    for frame in _all_frames():
        module = frame.f_globals.get("__name__", "")
        is_user_code = is_user_module(module) and not module.startswith("engine_cmd")
        if is_user_code and (frame.f_code.co_name != "<module>" or "__file__" not in main):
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
    """Yield the globals of each of these modules that is the user's, and the `__dict__` of each of
    the user's classes in it."""
    for name in filter(is_user_module, modules):
        space = vars(sys.modules[name])
        yield space
        for value in space.values():
            if type(value) is type and is_user_module(value.__module__):
                yield vars(value)


def _functions_named(name: str, spaces: list[Mapping[str, Any]]) -> Iterator[FunctionType]:
    """Yield the user's functions that the namespaces in `spaces` hold under `name`, including
    functions that a decorator has wrapped."""
    for value in (space[name] for space in spaces if name in space):
        for function in (value, *wrapped_functions(value)):
            if type(function) is FunctionType and is_user_file(function.__code__.co_filename):
                yield function


@lru_cache(16)
def _parsed(source: bytes) -> list[ast.stmt]:
    with suppress(SyntaxError, ValueError):  # edited after its start
        return ast.parse(source).body
    return []


def _walk(trees: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return (node for tree in trees for node in ast.walk(tree))


def _names(trees: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in _walk(trees) if isinstance(node, ast.Name)}


def _root_name(node: ast.AST) -> str:
    """Return the variable with which an expression begins, such as "a" for `a.b[0].c()`, or "" if
    it does not begin with a variable."""
    while isinstance(node, ast.Expr | ast.Call | ast.Attribute | ast.Subscript):
        node = node.func if isinstance(node, ast.Call) else node.value
    return node.id if isinstance(node, ast.Name) else ""


def _changes(statement: ast.stmt) -> set[str]:
    """Return the names of the variables that a statement may change, by assigning to them or by
    calling one of their methods."""
    if isinstance(statement, _DEFINITIONS):
        return {statement.name}
    targets: list[ast.AST] = []
    for node in ast.walk(statement):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            targets.append(node)
        elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            targets.append(node.value.func)
    return _names(targets)


def _is_guard(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and "__name__" in _names([statement.test])


def _all_frames() -> Iterator[FrameType]:
    frame: FrameType | None
    for frame in sys._current_frames().values():
        while frame is not None:
            yield frame
            frame = frame.f_back
