"""Write the list of the public Python names of a release: `generate.py COMMIT VERSION`.

The release is read from git and parsed, not imported, so its kernels are not needed. Public are:

1. The names in `__all__` of the modules that docs/reference.md lists under "Python modules",
   and those that a package among them exports by `import NAME as NAME`, outside of `import *`.
2. Of such a class, the methods, properties, fields and instance attributes, also inherited ones;
   of each callable, the names and the order of its parameters.

Names that begin with an underscore are never public. The lists of 0.1 to 0.3 were written by a
wider rule, which followed the text of the manual: do not write them again.
"""

from __future__ import annotations

import ast
import io
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
Definition = tuple[str, ast.AST]
"""Name of a module, and a statement in it."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Release:
    """The manual and the modules of a release. `files` has the text of each path."""

    def __init__(self, files: dict[str, str]) -> None:
        self.files = files
        self.modules = {
            re.sub(r"(/__init__)?\.pyi?$", "", path).replace("/", "."): text
            for path, text in files.items()
            if re.fullmatch(r"engine/.*\.pyi?", path)
        }
        self._trees: dict[str, ast.Module] = {}

    def tree(self, module: str) -> ast.Module:
        """Return the syntax tree of a module. Few are needed, so each is parsed at first use."""
        if module not in self._trees:
            self._trees[module] = ast.parse(self.modules[module])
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

    def declared(self) -> dict[str, list[str]]:
        """Return the public names of each documented module."""
        section = self.files["docs/reference.md"].split("\n## Python modules")[1].split("\n## ")[0]
        found = {}
        for module in re.findall(r"`(engine[\w.]*)`", section.partition("|")[2]):
            definition = self.definition(module, "__all__")
            assert definition, f"{module} has no __all__"
            aliases = (one for one in ast.walk(self.tree(module)) if isinstance(one, ast.alias))
            is_package = f"{module.replace('.', '/')}/__init__.py" in self.files
            exported = [one.name for one in aliases if is_package and one.asname == one.name]
            found[module] = list(dict.fromkeys([*ast.literal_eval(definition[1].value), *exported]))
        return found

    def lineage(self, module: str, cls: ast.ClassDef) -> list[ast.ClassDef]:
        """Return the bases of a class and the class itself; later ones override earlier ones."""
        found = []
        for base in reversed(cls.bases):
            prefix, _, name = ast.unparse(base).partition("[")[0].rpartition(".")
            parent = self.definition(self._imported(module, prefix) if prefix else module, name)
            if name != "Record" and parent and isinstance(parent[1], ast.ClassDef):
                found += self.lineage(*parent)
        return [*dict.fromkeys(found), cls]

    def entries(self) -> list[str]:
        """Return a line for each public name, with the parameters of a callable."""
        lines = []
        for module, names in self.declared().items():
            for name in names:
                home, node = self.definition(module, name) or (module, ast.Pass())
                found = members(self.lineage(home, node)) if isinstance(node, ast.ClassDef) else {}
                described = {name: found.get("__init__", node)}
                described |= {f"{name}.{key}": one for key, one in found.items() if key[0] != "_"}
                lines += [f"{module}:{key}{parameter_list(one)}" for key, one in described.items()]
        return sorted(lines)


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


def parameter_list(node: ast.AST) -> str:
    """Return `(a, b=, *, c=)` for a callable, where `=` marks a default, and "" for the rest."""

    def word(name: str, default: ast.expr | None) -> str:
        return f"{name}=" if default else name

    if is_record(node):
        fields = [one for one in node.body if isinstance(one, ast.AnnAssign)]
        return f"({', '.join(word(one.target.id, one.value) for one in fields)})"
    if not isinstance(node, Function) or is_property(node):
        return ""
    args = node.args
    positional = [one.arg for one in args.posonlyargs + args.args]
    defaults = [None] * (len(positional) - len(args.defaults)) + args.defaults
    words = list(map(word, positional, defaults))
    is_bound = node.col_offset and words[:1] in (["self"], ["cls"])
    if is_bound:
        del words[0]
    if args.kwonlyargs:
        words += ["*", *map(word, [one.arg for one in args.kwonlyargs], args.kw_defaults)]
    return f"({', '.join(words)})"


def read_working_tree() -> Release:
    """Return the sources and the manual as they are on disk."""
    root = FOLDER.parents[1]
    patterns = ("README.md", "docs/**/*.md", "engine/**/*.py", "engine/**/*.pyi")
    paths = [path for pattern in patterns for path in root.glob(pattern)]
    return Release({path.relative_to(root).as_posix(): path.read_text() for path in paths})


def read_release(commit: str) -> Release:
    archive = subprocess.check_output(
        ["git", "archive", commit, "README.md", "docs", "engine"], cwd=FOLDER.parents[1]
    )
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        texts = [one for one in files if one.name.endswith((".py", ".pyi", ".md"))]
        return Release({one.name: files.extractfile(one).read().decode() for one in texts})


if __name__ == "__main__":
    commit, version = sys.argv[1:]
    head = f"# Public names and parameters that release {version} has added."
    earlier = [path for path in FOLDER.glob("[0-9]*.txt") if path.stem != version]
    known = {line for path in earlier for line in path.read_text().splitlines()}
    new = [entry for entry in read_release(commit).entries() if entry not in known]
    (FOLDER / f"{version}.txt").write_text("\n".join([head, *new, ""]))
