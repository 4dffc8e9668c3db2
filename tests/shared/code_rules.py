"""Source files of the project, and their imports, for the tests of its rules."""

from __future__ import annotations

import ast
import gc
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("engine", "ext", "cmd", "tests", "benchmarks", "docs", "datasets")
TEXTS = (".py", ".pyi", ".pyx", ".pxd", ".h", ".html", ".css", ".js", ".md", ".toml", ".in", "")


def include_flags(subject: str) -> list[str]:
    """Return the compiler flags for C code that includes the headers of a folder in ext/."""
    return [f"-I{ROOT / 'ext' / folder}" for folder in (subject, "common")]


def kernel_sources(root: Path = ROOT) -> list[Path]:
    """Return the source file of every kernel, in the order of the build."""
    found = sorted(root.glob("ext/*/*.pyx"))
    assert found, f"{root} has no kernels"
    return found


@cache
def _parsed(text: str) -> ast.Module:
    return ast.parse(text)


@cache
def _nodes_by_type(text: str) -> defaultdict[type, list[Any]]:
    """Walk a syntax tree once for all rules; `ast.walk` takes three times as long."""
    found, nodes = defaultdict(list), [_parsed(text)]
    for node in nodes:
        if isinstance(node, ast.AST):
            found[type(node)].append(node)
            for name in node._fields:
                child = getattr(node, name)
                if type(child) is list:
                    nodes += child
                elif name != "ctx" and isinstance(child, ast.AST):
                    nodes.append(child)
    return found


class Source(NamedTuple):
    """A file of the project: its path from the root, with slashes, and its text."""

    path: str
    text: str

    def tree(self) -> ast.Module:
        return _parsed(self.text)

    def nodes(self, *types: type[ast.AST]) -> list[Any]:
        """Return the nodes of the syntax tree that have one of these types."""
        by_type = _nodes_by_type(self.text)
        return [node for one in types for node in by_type[one]]

    @property
    def module(self) -> str:
        """Return the name by which the module is imported."""
        name = self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        return re.sub(r"^cmd\b", "engine_cmd", name)


Found = Iterator[tuple[int, str]]


class Rule(NamedTuple):
    """A pattern that must not occur in the files that `where` selects."""

    name: str
    where: Callable[[str], bool]
    find: Callable[[Source], Found]
    offending_sample: Source


@cache
def sources(root: Path = ROOT) -> list[Source]:
    """Return all text files of the project."""
    paths = [path for path in root.iterdir() if path.is_file()]
    for folder in FOLDERS:
        paths += (path for path in (root / folder).rglob("*") if path.is_file())
    return [
        Source(path.relative_to(root).as_posix(), path.read_text("utf-8"))
        for path in sorted(paths)
        if path.suffix in TEXTS
        and not path.name.startswith(".")
        and not {"__pycache__", ".hypothesis", "out"} & set(path.parts)
    ]


@cache
def parsed_sources(*folders: str) -> list[Source]:
    """Return `sources`, with the Python files of `folders` parsed. Their trees are excluded from
    garbage collections, each of which would visit millions of nodes, also in later tests."""
    gc.collect()
    gc.disable()
    try:
        for source in sources():
            if python_files(*folders)(source.path):
                source.nodes()
        gc.freeze()
    finally:
        gc.enable()
    return sources()


def python_files(*folders: str) -> Callable[[str], bool]:
    """Return a filter for Python files, optionally within these folders."""
    return lambda path: path.endswith(".py") and path.startswith(tuple(f"{f}/" for f in folders))


def outside_rule_tests(path: str) -> bool:
    return path != "tests/project/test_code_rules.py"  # it must contain what it forbids


@cache
def imports(source: Source, typing_too: bool = True) -> list[tuple[int, str, tuple[str, ...]]]:
    """Return (line, module, names) of every import, including those in functions."""
    return list(_find_imports(source, typing_too))


def _find_imports(source: Source, typing_too: bool) -> Iterator[tuple[int, str, tuple[str, ...]]]:
    skipped = set() if typing_too else {node.lineno for node in typing_only(source)}
    for node in source.nodes(ast.Import, ast.ImportFrom, ast.Call):
        if node.lineno in skipped:
            continue
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name, ()
        elif isinstance(node, ast.ImportFrom):
            yield node.lineno, "." * node.level + (node.module or ""), names_of(node)
        elif isinstance(node, ast.Call) and called(node).endswith(("import_module", "__import__")):
            first = node.args[0] if node.args else None
            if isinstance(first, ast.Constant) and isinstance(first.value, str):
                yield node.lineno, first.value, ()


def names_of(node: ast.ImportFrom) -> tuple[str, ...]:
    return tuple(alias.name for alias in node.names)


def called(node: ast.Call) -> str:
    """Return the function of a call as written: `os.fsync`, `open`."""
    return _dotted_name(node.func)


def _dotted_name(node: ast.expr) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_dotted_name(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else "(...)"


def typing_only(source: Source) -> tuple[ast.stmt, ...]:
    """Return the imports under `if TYPE_CHECKING:`."""
    return tuple(
        statement
        for node in source.nodes(ast.If)
        if isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"
        for statement in node.body
    )
