"""Finds the definitions of names, and the members of classes, by parsing the source.

An import would not show instance attributes, the docstrings of variables, or the stubs of kernels.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

Definition = tuple[str, ast.AST]
"""Name of a module, and a statement in it."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Source:
    """The modules of the package `engine` in the folder `root`."""

    def __init__(self, root: Path) -> None:
        self.modules = {
            re.sub(r"(/__init__)?\.pyi?$", "", str(path.relative_to(root))).replace("/", "."): path
            for pattern in ("engine/**/*.py", "engine/**/*.pyi")
            for path in root.glob(pattern)
        }
        self._trees: dict[str, ast.Module] = {}

    def tree(self, module: str) -> ast.Module:
        """Return the syntax tree of a module. Few are needed, so each is parsed at first use."""
        if module not in self._trees:
            self._trees[module] = ast.parse(self.modules[module].read_bytes())
        return self._trees[module]

    def definition(self, module: str, name: str) -> Definition | None:
        """Return the module and the statement that define a name, following imports."""
        for node in statements(self.tree(module).body if module in self.modules else []):
            if name in defined_names(node):
                return module, node
            for alias in node.names if isinstance(node, ast.ImportFrom) else ():
                if (alias.asname or alias.name) == name:
                    return self.definition(node.module, alias.name)
        return None

    def _imported(self, module: str, name: str) -> str:
        """Return the full name of a module that `module` imports from a package."""
        imports = [node for node in self.tree(module).body if isinstance(node, ast.ImportFrom)]
        found = [f"{node.module}.{name}" for node in imports if name in ast.unparse(node).split()]
        return found[0] if found else name

    def lineage(self, module: str, cls: ast.ClassDef) -> list[ast.ClassDef]:
        """Return the bases of a class and the class itself; later ones override earlier ones."""
        found = []
        for base in reversed(cls.bases):
            prefix, _, name = ast.unparse(base).partition("[")[0].rpartition(".")
            parent = self.definition(self._imported(module, prefix) if prefix else module, name)
            if name != "Record" and parent and isinstance(parent[1], ast.ClassDef):
                found += self.lineage(*parent)
        return [*dict.fromkeys(found), cls]


def members(lineage: list[ast.ClassDef]) -> dict[str, ast.AST]:
    """Return the definition of each member of a class, by name; of a property, its getter."""
    found: dict[str, ast.AST] = {}
    for cls in lineage:
        own: dict[str, ast.AST] = {}
        for node in cls.body:
            own |= {name: node for name in defined_names(node) if name not in own}
        for target in instance_attributes(cls):
            own.setdefault(target.attr, target)
        found |= own
    return found


def statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a module, including those under `if TYPE_CHECKING`."""
    for node in body:
        yield from statements(node.body) if isinstance(node, ast.If) else [node]


def defined_names(node: ast.AST) -> list[str]:
    if isinstance(node, Function | ast.ClassDef):
        return [node.name]
    targets = [node.target] if isinstance(node, ast.AnnAssign) else getattr(node, "targets", [])
    return [one.id for target in targets for one in ast.walk(target) if isinstance(one, ast.Name)]


def instance_attributes(cls: ast.AST) -> Iterator[ast.Attribute]:
    """Yield the targets of all assignments to `self.NAME` in a class."""
    for node in ast.walk(cls):
        is_target = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_target and getattr(node.value, "id", "") == "self":
            yield node


def is_record(node: ast.AST) -> bool:
    return isinstance(node, ast.ClassDef) and "Record" in map(ast.unparse, node.bases)


def is_property(node: Function) -> bool:
    return any("property" in ast.unparse(one) for one in node.decorator_list)
