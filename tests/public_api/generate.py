"""Write the list of the public Python names of a release: `generate.py COMMIT VERSION`.

The release is read from git and parsed, not imported, so its kernels are not needed. Public are:

1. The modules that README.md and docs/ import in an example or name in a paragraph with the word
   "Python", and those of `ALWAYS`. A module that the text names only to explain how engine works is
   not public.
2. Of such a module, the names in `__all__`. Without `__all__`, the classes, functions and constants
   that it defines. Where the text names one object of a module, only that object.
3. The classes that a public callable returns or a public field holds, and the records that a public
   callable takes, and so on from there. Programs do not construct the former.
4. Of a public class, the methods, properties, fields and instance attributes, also inherited ones;
   of each callable, the names and the order of its parameters.

Names that begin with an underscore are never public.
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
ALWAYS = (
    *("engine.backup.client", "engine.errors", "engine.faults.cluster", "engine.faults.control"),
    *("engine.kv.aio", "engine.kv.calls", "engine.kv.client", "engine.locks.client"),
    *("engine.locks.fenced", "engine.mapreduce", "engine.verify.history", "engine.views.client"),
    "engine.verify.linearizable",
    *("engine.kv.commands", "engine.faults.power", "engine.sim.cluster", "engine.sim.weather"),
    *("engine.kv.locks.fenced", "engine.kv.locks.fenced_aio"),
    "engine.kv.client.operations.configure",
)
"""Modules that release 0.2 declared public; those that are offered by the docstring of `Store.txn`,
the changelog, CONTRIBUTING.md and the arguments of `Proxy.weather`; and in the last two lines those
whose names the manual of 0.3 uses without their module."""
Definition = tuple[str, ast.AST]
"""Name of a module, and a statement in it."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Release:
    """The texts and the parsed modules of a release. `files` has the text of each path."""

    def __init__(self, files: dict[str, str]) -> None:
        self.files = files
        self.modules = {
            re.sub(r"(/__init__)?\.pyi?$", "", path).replace("/", "."): ast.parse(text)
            for path, text in files.items()
            if re.fullmatch(r"engine/.*\.pyi?", path)
        }

    def definition(self, module: str, name: str) -> Definition | None:
        """Return the module and the statement that define a name, following imports."""
        for node in statements(self.modules[module].body if module in self.modules else []):
            if name in defined_names(node):
                return module, node
            for alias in node.names if isinstance(node, ast.ImportFrom) else ():
                if (alias.asname or alias.name) == name:
                    return self.definition(node.module, alias.name)
        return None

    def _imported(self, module: str, name: str) -> str:
        """Return the full name of a module that `module` imports from a package."""
        imports = [node for node in self.modules[module].body if isinstance(node, ast.ImportFrom)]
        found = [f"{node.module}.{name}" for node in imports if name in ast.unparse(node).split()]
        return found[0] if found else name

    def classes_in(self, module: str, annotation: ast.AST | None) -> Iterator[Definition]:
        """Yield each class of engine in an annotation or type alias."""
        for node in ast.walk(annotation) if annotation else ():
            found = self.definition(module, node.id) if isinstance(node, ast.Name) else None
            if found and isinstance(found[1], ast.ClassDef):
                yield found
            elif found and isinstance(found[1], ast.Assign):
                yield from self.classes_in(found[0], found[1].value)

    def offered(self) -> Iterator[tuple[str, str]]:
        """Yield the module and name of all that rules 1 and 2 make public."""
        paths = list(ALWAYS)
        for path, text in self.files.items():
            if re.fullmatch(r"README\.md|docs/.*\.md", path):
                paths += self._paths_in(text)
        for path in paths:
            module, _, name = path.rpartition(".")
            if path in self.modules:
                yield from ((path, name) for name in self._exported(path))
            elif self.definition(module, name):
                yield module, name

    def _paths_in(self, text: str) -> Iterator[str]:
        for module, names in re.findall(r"from (engine[\w.]*) import (\w+(?:, \w+)*)", text):
            yield from (f"{module}.{name}" for name in names.split(", "))
        for paragraph in re.split(r"\n\n|\n(?=[*|] )", text):
            package, is_for_programs = "", re.search(r"\bPython\b(?!'s)", paragraph)
            for name in re.findall(r"`([\w.]+)[`(]", paragraph) if is_for_programs else ():
                if name.startswith("engine."):
                    package = name.rpartition(".")[0]
                    yield name
                elif f"{package}.{name}" in self.modules:  # "`engine.a.b` and `c`"
                    yield f"{package}.{name}"

    def _exported(self, module: str) -> Iterator[str]:
        body = self.modules[module].body
        for node in body:
            if "__all__" in defined_names(node):
                yield from ast.literal_eval(node.value)
                return
        for node in body:
            yield from (name for name in defined_names(node) if not name.startswith("_"))

    def members(self, module: str, cls: ast.ClassDef) -> dict[str, Definition]:
        """Return the module and the definition of each member of a class, by name."""
        found: dict[str, Definition] = {}
        for base in reversed(cls.bases):
            prefix, _, name = ast.unparse(base).partition("[")[0].rpartition(".")
            parent = self.definition(self._imported(module, prefix) if prefix else module, name)
            if name != "Record" and parent and isinstance(parent[1], ast.ClassDef):
                found |= self.members(*parent)
        found |= {node.attr: (module, node) for node in instance_attributes(cls)}
        for node in cls.body:
            found |= dict.fromkeys(defined_names(node), (module, node))
        return found

    def entries(self) -> list[str]:
        """Return a line for each public name, with the parameters of a callable."""
        lines: set[str] = set()
        offered = {name: self.definition(*name) for name in self.offered()}
        waiting = [(*name, *(found or (name[0], ast.Pass()))) for name, found in offered.items()]
        seen = set(offered.values())
        while waiting:
            module, name, home, node = waiting.pop()
            described = {name: (home, node)}
            if isinstance(node, ast.ClassDef):
                members = self.members(home, node)
                if (module, name) in offered:
                    described[name] = members.get("__init__", (home, node))
                described |= {f"{name}.{key}": one for key, one in members.items() if key[0] != "_"}
            for path, (place, definition) in described.items():
                lines.add(f"{module}:{path}{parameter_list(definition)}")
                for found in set(self._leads_to(place, definition)) - seen:
                    seen.add(found)
                    waiting += [(found[0], found[1].name, *found)] * (found[1].name[0] != "_")
        return sorted(lines)

    def _leads_to(self, module: str, node: ast.AST) -> Iterator[Definition]:
        """Yield the classes that rule 3 makes public for a function or field."""
        if isinstance(node, ast.AnnAssign):
            yield from self.classes_in(module, node.annotation)
        elif isinstance(node, Function):
            yield from self.classes_in(module, node.returns)
            yield from (one for one in self.classes_in(module, node.args) if is_record(one[1]))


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


def parameter_list(node: ast.AST) -> str:
    """Return `(a, b=, *, c=)` for a callable, where `=` marks a default, and "" for the rest."""
    if is_record(node):
        fields = [one for one in node.body if isinstance(one, ast.AnnAssign)]
        return f"({', '.join(one.target.id + '=' * bool(one.value) for one in fields)})"
    if not isinstance(node, Function) or re.search(
        r"property|setter", " ".join(map(ast.unparse, node.decorator_list))
    ):
        return ""
    args = node.args
    positional = args.posonlyargs + args.args
    required = len(positional) - len(args.defaults)
    words = [one.arg + "=" * (index >= required) for index, one in enumerate(positional)]
    words = words[1:] if words[:1] in (["self"], ["cls"]) else words
    keywords = zip(args.kwonlyargs, args.kw_defaults, strict=True)
    words += ["*"] * bool(args.kwonlyargs) + [
        one.arg + "=" * bool(given) for one, given in keywords
    ]
    return f"({', '.join(words)})"


def read_release(commit: str) -> Release:
    archive = subprocess.check_output(["git", "archive", commit], cwd=FOLDER.parents[1])
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        texts = [one for one in files if one.name.endswith((".py", ".pyi", ".md"))]
        return Release({one.name: files.extractfile(one).read().decode() for one in texts})


if __name__ == "__main__":
    commit, version = sys.argv[1:]
    head = f"# Public names of release {version}, written by: generate.py {commit} {version}"
    (FOLDER / f"{version}.txt").write_text("\n".join([head, *read_release(commit).entries(), ""]))
