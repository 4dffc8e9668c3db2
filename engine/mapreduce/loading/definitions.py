"""Makes a module of the definitions that a job needs, where its own module cannot be imported.

A notebook has no file, and a script that starts Spark at its top level cannot run on an executor.
So the statements that define the job, and the classes and functions that it uses, are taken from
the cells or from the file, with their line numbers. Values that these statements need are sent as
data, and all others follow in the `program_state`.
"""

from __future__ import annotations

import ast
import linecache
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from inspect import unwrap
from itertools import takewhile
from types import FunctionType, ModuleType
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.job import Job
from engine.mapreduce.loading.object_codec import (
    NOT_SENT,
    Decoder,
    Encoder,
    is_user_module,
    wrapped_functions,
)
from engine.mapreduce.loading.step_classes import STEP_MARK

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_SPARK_NAMES = {"SparkSession", "SparkContext"}
_VIEWS = {"print", "display", "len", "head", "tail", "sample", "describe", "info", "plot"}
"""Functions and methods with which people look at an object."""

Cell = tuple[str, str]
"""Name and text of a cell; the name is "" for the job's own file."""


def standalone_source(cls: type[Job]) -> str:
    """Return the source of a module with the job, or "" if its own module can be imported.

    Raises UsageError if a definition has no source.
    """
    module, name = sys.modules[cls.__module__], cls.__qualname__.partition(STEP_MARK)[0]
    if "<locals>" in name or not is_user_module(module.__name__):
        return ""
    if file := getattr(module, "__file__", None):
        cells = [("", "".join(linecache.getlines(file)))]
        if not _starts_spark(_parse(cells[0][1]), vars(module)):
            return ""
    else:
        history = vars(module).get("In")  # IPython's
        cells = [(f"<cell {n}>", text) for n, text in enumerate(history or ())][::-1]
        if not isinstance(history, list):
            return ""
    if STEP_MARK not in cls.__qualname__ and "." not in name:
        _check_current(module, cls)
    return _Extractor(module, cells).extract(name.partition(".")[0])


def _parse(text: str) -> list[ast.stmt]:
    with suppress(SyntaxError, ValueError):  # a cell that has never run
        return ast.parse(text).body
    return []


def _is_of_spark(value: Any) -> bool:
    return not isinstance(value, type) and type(value).__module__.startswith(("pyspark", "py4j"))


def _starts_spark(statements: Iterable[ast.stmt], space: dict[str, Any]) -> bool:
    """Return whether an import of a file would use Spark."""
    for statement in statements:
        is_guarded = isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test)
        if not is_guarded and not isinstance(statement, _DEFINITIONS):
            names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name)}
            if names & _SPARK_NAMES or any(_is_of_spark(space.get(name)) for name in names):
                return True
    return False


def _check_current(module: ModuleType, cls: type) -> None:
    for base in cls.__mro__:
        is_own = base.__module__ == module.__name__ and base.__qualname__.isidentifier()
        if is_own and vars(module).get(base.__name__) is not base:
            raise UsageError(
                f"{cls.__name__} uses an earlier definition of {base.__name__}, which executors "
                f"cannot get; run the cell that defines {cls.__name__} again, and use that class."
            )


class _Extractor:
    """Collects the lines of the new module. `cells` has the newest first."""

    def __init__(self, module: ModuleType, cells: list[Cell]) -> None:
        self._module, self._space, self._cells = module, vars(module), cells
        self._lines = [f"import {__name__} as _engine_definitions"]
        self._defined: set[str] = set()
        self._later: deque[str] = deque()
        """Names that are only needed when a function runs."""

    def extract(self, name: str) -> str:
        self._define(name, is_needed_now=True)
        seen = set()
        while self._later:
            if (later := self._later.popleft()) not in seen:
                seen.add(later)
                self._define(later, is_needed_now=False)
        return "\n".join(self._lines) + "\n"

    def _define(self, name: str, *, is_needed_now: bool) -> None:
        if name in self._defined or name not in self._space or name.startswith("__"):
            return
        value = self._space[name]
        if _is_of_spark(value):
            raise UsageError(
                f"The job uses {name}, an object of Spark that exists only in this program; "
                "give the job plain data instead."
            )
        if isinstance(value, ModuleType):
            self._add_module(name, value)
        elif self._own_name(value) == name:
            self._add_statement(name, value)
        else:
            self._add_value(name, value, is_needed_now)

    def _own_name(self, value: Any) -> str:
        """Return the top-level name of a class or function of the job's module, or ""."""
        is_own = getattr(value, "__module__", None) == self._module.__name__
        return getattr(value, "__qualname__", "").partition(".")[0] if is_own else ""

    def _add_module(self, name: str, module: ModuleType) -> None:
        self._defined.add(name)
        self._lines.append(f"import {module.__name__} as {name}")
        for _, text in self._cells:  # `import a.b` is needed for `a.b.c`
            for node in _statements(_parse(text)):
                for alias in node.names if isinstance(node, ast.Import) else ():
                    if alias.name.startswith(f"{name}.") and alias.name in sys.modules:
                        self._lines.append(f"import {alias.name}")

    def _add_value(self, name: str, value: Any, is_needed_now: bool) -> None:
        referred: list[Any] = []
        data = Encoder(self._module.__name__, referred.append).encode(value)
        if data.startswith(NOT_SENT):  # executors make it as the program has
            self._add_statement(name, value)
            return
        for one in referred:
            if self._own_name(one):
                self._define(self._own_name(one), is_needed_now=True)
            elif is_user_module(module := getattr(one, "__module__", None)):
                self._lines.append(f"__import__({module!r})\nif False: import {module}")
        if is_needed_now:
            self._defined.add(name)
            self._lines.append(f"{name} = _engine_definitions.decode(__name__, {data!r})")

    def _add_statement(self, name: str, value: Any) -> None:
        self._defined.add(name)
        if isinstance(value, type):
            _check_current(self._module, value)
        (cell, text), statement = self._find(name, value)
        now = set(_names_outside_functions(statement))
        self._check_repeatable(name, (cell, text), statement, now)
        for node in ast.walk(statement):
            if isinstance(node, ast.Name) and node.id in now:
                self._define(node.id, is_needed_now=True)
            elif isinstance(node, ast.Name):
                self._later.append(node.id)
            elif isinstance(node, ast.Import | ast.ImportFrom):  # so that the module is sent
                self._lines.append(f"if False: {ast.unparse(node)}")
        first = _first_line(statement)
        source = "".join(_split_lines(text)[first - 1 : statement.end_lineno])
        place = (first, source, "annotations" in self._space)
        self._lines.append(f"_engine_definitions.define(globals(), {cell!r}, *{place!r})")

    def _check_repeatable(self, name: str, cell: Cell, statement: ast.stmt, now: set[str]) -> None:
        """Refuse a statement that would not give the value that the program has by now."""
        newer = takewhile(lambda other: other[1].strip() != cell[1].strip(), self._cells)
        later = [one for _, text in newer for one in _statements(_parse(text))]
        later += [one for one in _statements(_parse(cell[1])) if one.lineno > statement.lineno]
        later = [one for one in later if not isinstance(one, _DEFINITIONS)]
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            if any(_is_of_spark(self._space.get(one)) for one in now):
                raise UsageError(
                    f"The job uses {name}, which is made with Spark and is no plain data; convert "
                    "it to lists and dicts, as with [row.asDict() for row in rows]."
                )
            is_changed = name in now or any(_may_change(one, name) for one in later)
            if is_changed and type(self._space[name]).__module__ != "logging":
                raise UsageError(
                    f"The job uses {name}, which is no plain data and may have changed since it "
                    "was assigned; convert it to lists, dicts or NumPy arrays, or let a function "
                    f"make it, as in `{name} = load()`."
                )
        else:  # the attributes of a class are sent as data, but not the defaults of functions
            lists = [one for one in ast.walk(statement) if isinstance(one, ast.arguments)]
            defaults = [one for some in lists for one in (*some.defaults, *some.kw_defaults) if one]
            now = {one for default in defaults for one in _names_outside_functions(default)}
        assigned = (one for one in later if isinstance(one, ast.Assign | ast.AugAssign))
        if stale := now & {other for one in assigned for other in _bound_names(one)}:
            raise UsageError(
                f"The definition of {name} uses {min(stale)}, which was assigned again after it; "
                "run the definition again, or give the later value another name."
            )

    def _find(self, name: str, value: Any) -> tuple[Cell, ast.stmt]:
        """Return the statement that has bound a name: the one with its code, or else the last."""
        cells, line = self._cells, 0
        members = vars(value).values() if isinstance(value, type) else [value]
        for member in (one for outer in members for one in (*wrapped_functions(outer), outer)):
            if isinstance(member, FunctionType) and unwrap(member).__globals__ is self._space:
                code = unwrap(member).__code__
                if text := "".join(linecache.getlines(code.co_filename)):
                    own = (
                        "" if code.co_filename == self._space.get("__file__") else code.co_filename
                    )
                    cells, line = [(own, text), *cells], code.co_firstlineno
                    break
        for cell in cells:
            found = [one for one in _statements(_parse(cell[1])) if name in _bound_names(one)]
            around = [one for one in found if _first_line(one) <= line <= (one.end_lineno or 0)]
            if found:
                return cell, (around or found)[-1]
        raise UsageError(
            f"The job uses {name}, which is no plain data and has no definition that executors "
            "could repeat; define it at the top level of a cell without a %% magic, or in the "
            "job's __init__."
        )


def _statements(body: Iterable[ast.AST]) -> Iterator[ast.stmt]:
    """Yield the statements that run at the top level, also within `if`, `try` and `with`."""
    for node in body:
        if isinstance(node, ast.stmt):
            yield node
        if not isinstance(node, (*_DEFINITIONS, ast.expr)):
            yield from _statements(ast.iter_child_nodes(node))


def _bound_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, _DEFINITIONS):
        return {statement.name}
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return {alias.asname or alias.name for alias in statement.names}
    if not isinstance(statement, ast.Assign | ast.AnnAssign | ast.AugAssign):
        return set()
    names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
    return {node.id for node in names if isinstance(node.ctx, ast.Store)}


def _may_change(statement: ast.stmt, name: str) -> bool:
    """Return whether a statement stores into an object, or is only a call that involves it."""
    if isinstance(statement, ast.Expr) and isinstance(call := statement.value, ast.Call):
        is_view = ast.unparse(call.func).rpartition(".")[2] in _VIEWS
        return not is_view and name in _names_outside_functions(call)
    if not isinstance(statement, ast.Assign | ast.AugAssign | ast.Delete):
        return False
    stores = (one for one in ast.walk(statement) if isinstance(one, ast.Subscript | ast.Attribute))
    stores = (one for one in stores if not isinstance(one.ctx, ast.Load))
    return any(name in _names_outside_functions(one.value) for one in stores)


def _names_outside_functions(node: ast.AST) -> Iterator[str]:
    """Yield the names that are read when a statement runs, and not when its functions do."""
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        yield node.id
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
    for field, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and not (is_function and field == "body"):
                yield from _names_outside_functions(child)


def _first_line(statement: ast.stmt) -> int:
    return min(node.lineno for node in [statement, *getattr(statement, "decorator_list", ())])


def _split_lines(text: str) -> list[str]:
    return [f"{line}\n" for line in text.split("\n")]


# --- in the new module ---------------------------------------------------------------------------


def define(space: dict[str, Any], cell: str, line: int, source: str, is_lazy: bool) -> None:
    """Run a statement as if it stood at this line of its cell. `is_lazy`: so are annotations."""
    import __future__

    cell = cell or space["__file__"]
    lines = linecache.cache.setdefault(cell, (0, None, [], cell))[2]  # type: ignore[misc]
    lines += ["\n"] * (line + source.count("\n") - len(lines))
    lines[line - 1 : line - 1 + source.count("\n")] = _split_lines(source)[:-1]
    head = "\n" * (line - 2) + "if True:\n" if source[0] in " \t" else "\n" * (line - 1)
    flags = __future__.annotations.compiler_flag if is_lazy else 0
    exec(compile(head + source, cell, "exec", flags, dont_inherit=True), space)


def decode(module: str, data: bytes) -> Any:
    """Return a value that the program has encoded."""
    return Decoder(sys.modules[module]).decode(data)
