"""Finds the files of the user's own modules that an import statement names, without running it."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator
from importlib.util import resolve_name

from engine.replicated.values import is_own_file


def imported_module(node: ast.ImportFrom, package: str) -> str:
    """Return the full name after `from`, or "" if it leads out of the package."""
    try:
        return resolve_name("." * node.level + (node.module or ""), package)
    except ImportError:
        return ""


def own_imports(node: ast.AST, package: str, home: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each own module that a node of a package imports."""
    if not isinstance(node, ast.Import | ast.ImportFrom):
        return
    prefix = f"{imported_module(node, package)}." if isinstance(node, ast.ImportFrom) else ""
    for alias in node.names:
        parts = (prefix + alias.name).split(".")
        folders = sys.path
        for count, part in enumerate(parts, 1):
            name, stems = ".".join(parts[:count]), [os.path.join(one, part) for one in folders]
            files = [stem + ending for stem in stems for ending in ("/__init__.py", ".py")]
            path = getattr(sys.modules.get(name), "__file__", None) or next(
                filter(os.path.isfile, files), ""
            )
            if path.endswith(".py") and is_own_file(name, path, home):
                yield name, path
            folders = [os.path.dirname(path)] if path.endswith("/__init__.py") else stems
