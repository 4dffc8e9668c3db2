"""Fingerprint of the code on which the commands of a class depend, and the rule for changing it.

A replica replays its log, so a command must do tomorrow what it did today. The fingerprint has a
checksum for each *part* that the commands and the special methods can reach by name: methods, class
attributes, and the functions, classes, constants and imports of the user's own modules. It is taken
from the syntax tree, without comments, docstrings, annotations and layout.

Where names do not show what is reached, the fingerprint errs on the side of including too much:

* every class whose objects may arrive as arguments;
* the whole of a module that a function imports, and of the modules that this one imports;
* for a variable, every statement that may fill it at import, as a decorator fills a registry.

Changes that it still misses are left to `engine.replicated.last_digest` to detect.

New code may take over the data of old code if it has all the old parts unchanged. So queries may
change, and commands may be added.
"""

from __future__ import annotations

import ast
import json
import os
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from hashlib import blake2b
from importlib.util import resolve_name
from numbers import Number
from types import FunctionType, ModuleType, NoneType
from typing import Any

from engine.errors import UsageError
from engine.python_source import read_python
from engine.record import Record
from engine.replicated.definition import COMMAND, ReplicatedClass, marked_methods
from engine.replicated.values import is_own_file, is_own_module

VERSION = 2
"""Highest format version of the log entry that records the fingerprint (checksums) of a replicated
class's code. A group switches to version 2 when it first gets arguments in the `EXTENDED`
encoding, or resumes after a halt. At version 1, as in the logs of release 0.3, neither has an
effect."""
SHOWN_MAX = 5
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_IGNORED_FIELDS = ("annotation", "returns", "type_comment", "kind", "ctx")
_FOR_PEOPLE = ("__repr__", "__str__")
_CONSTANTS = (NoneType, Number, str, bytes, tuple, frozenset, type, FunctionType, ModuleType)
_WHOLE = "*"
"""Placeholder for the name in a pair (module, name) that refers to the whole module, instead of one
definition in it."""

Place = tuple[str, str]
"""Location of a definition: (module, name). The name is a global such as `LIMIT`, or a member such
as `Counter.add` of the replicated class or one of its bases."""


class Fingerprint(Record):
    """Fingerprint of a replicated class: its name, the names of its commands, and a checksum for
    each piece of code that they depend on (`parts`). `name` is "" for data that is not bound to a
    class yet."""

    name: str = ""
    commands: tuple[str, ...] = ()
    parts: dict[str, str] = {}  # noqa: RUF012
    version: int = 1

    def encode(self) -> bytes:
        return json.dumps(self._asdict(), sort_keys=True).encode()

    def changes_since(self, earlier: Fingerprint) -> str:
        """Return the reason why this code cannot take over data written by the code with the
        fingerprint `earlier`; "" if it can."""
        if earlier.name not in ("", self.name):
            return f"it was created by the class {earlier.name}"
        changed = {name for name, part in earlier.parts.items() if self.parts.get(name) != part}
        changed |= {f"{self.name}.{name}" for name in {*earlier.commands} - {*self.commands}}
        names = sorted(changed)[:SHOWN_MAX]
        if len(changed) > SHOWN_MAX:
            names.append("more")
        return f"the code of {', '.join(names)} is not the one that wrote it" if names else ""


def decode_fingerprint(data: bytes) -> Fingerprint | None:
    """Decode the result of `Fingerprint.encode`. Return None if the data is not a fingerprint, or
    has an unknown version."""
    try:
        read = json.loads(data)
        found = Fingerprint(str(read["name"]), tuple(read["commands"]), dict(read["parts"]))
        return found._replace(version=read["version"]) if read["version"] in (1, VERSION) else None
    except ValueError, KeyError, TypeError:
        return None


class ReachedCode:
    """The user's code on which the commands of a class depend, found by following names through the
    source. `statements` has the statements of each definition that was reached. Raises UsageError
    if the source cannot be read."""

    def __init__(self, definition: ReplicatedClass) -> None:
        self._definition, self._home = definition, definition.cls.__module__
        self._modules: dict[str, dict[str, list[ast.AST]]] = {}
        self._paths: dict[str, str] = {}
        self._members: dict[str, list[Place]] = {}
        """For each method or attribute name, where it is defined in the class and its bases, as
        (module, `Class.name`)."""
        self._commands = sorted(n for n, kind in definition.methods.items() if kind == COMMAND)
        for base in definition.cls.__mro__:
            if is_own_module(base.__module__, self._home):
                self._split_class(base)
        special = [n for n in self._members if n.endswith("__") and n not in _FOR_PEOPLE]
        self._roots = sorted(special)
        pending = [
            one for name in (*self._commands, *special) for one in self._members.get(name, ())
        ]
        self._fillers: dict[Place, list[tuple[str, ast.AST]]] = {}
        """For each global variable, the top-level statements that may change it at import, each
        with the name of its module."""
        self._fillers = self._find_fillers()
        self.statements = self._reach([*pending, *self._value_classes()])

    def _reach(self, places: Iterable[Place]) -> dict[Place, list[ast.AST]]:
        """Find all definitions that `places` refer to, directly or indirectly. Return the
        statements that define or fill each one, by (module, name). `places` themselves are
        included."""
        reached, pending = {}, list(places)
        for place in pending:
            if place not in reached and (found := self._names(place[0]).get(place[1])):
                fillers = self._fillers.get(place, [])
                reached[place] = found + [statement for _, statement in fillers]
                if place[1] == _WHOLE:
                    pending += self._imported_places(place[0], _walk(found))
                else:
                    pending += self._references(place[0], found)
                for module, statement in fillers:
                    pending += self._references(module, [statement])
        return reached

    def _value_classes(self) -> Iterator[Place]:
        """Yield (module, name) of the user's classes whose objects may be passed as arguments, such
        as dataclasses and enums. They are searched for in the replicated class's module, and in the
        user's modules that it imports or imports a class from."""
        modules = [self._home]
        for module in modules:
            for value in [*vars(sys.modules[module]).values()]:
                is_class = isinstance(value, type)
                if not is_class and not isinstance(value, ModuleType):
                    continue
                source = value.__module__ if is_class else value.__name__
                if source not in sys.modules or not is_own_module(source, self._home):
                    continue
                if source not in modules:
                    modules.append(source)
                is_value = is_class and (
                    issubclass(value, Enum) or self._definition.codec.is_object_type(value)
                )
                if is_value and not marked_methods(value):
                    yield source, value.__qualname__.partition(".")[0]

    def _find_fillers(self) -> dict[Place, list[tuple[str, ast.AST]]]:
        """Return for each global variable the top-level statements that may change it at import.

        For example, `@register` above a function fills the dict `HANDLERS` if the code of
        `register` uses that name.
        """
        fillers: dict[Place, list[tuple[str, ast.AST]]] = {}
        for module, statement, calls in self._calls_at_import():
            reached = self._reach(self._references(module, calls))
            for place in _mutable_variables(reached):
                if statement not in reached[place]:  # otherwise it defines the variable
                    fillers.setdefault(place, []).append((module, statement))
        return fillers

    def _calls_at_import(self) -> Iterator[tuple[str, ast.AST, list[ast.AST]]]:
        """Yield (module, statement, its calls or decorators) for the top-level statements of the
        class's module, and of the user's modules that are imported with it."""
        modules = [self._home]
        for module in modules:  # the list grows as imports are found
            for statement in filter(_runs_at_import, self._names(module)[_WHOLE]):
                if not isinstance(statement, _DEFINITIONS):
                    nodes = [*_walk(statement)]
                    imported = dict.fromkeys(self._imports(module, nodes))
                    modules += [n for n in imported if n in sys.modules and n not in modules]
                    yield module, statement, [one for one in nodes if isinstance(one, ast.Call)]
                elif statement.name in self._names(module):  # not removed by `_split_class`
                    yield module, statement, [*statement.decorator_list]

    def _package(self, module: str) -> str:
        return module if self._paths[module].endswith("/__init__.py") else module.rpartition(".")[0]

    def _imports(self, module: str, nodes: Iterable[ast.AST]) -> Iterator[str]:
        """Yield the names of the user's own modules that are imported by the syntax nodes `nodes`
        of `module`."""
        for node in nodes:
            for name, path in own_imports(node, self._package(module), self._home):
                self._paths.setdefault(name, path)
                yield name

    def _imported_places(self, module: str, nodes: Iterable[ast.AST]) -> Iterator[Place]:
        """Yield (module, name) for the user's code that the import statements among `nodes` bring
        in. For the module that defines the replicated class, yield only the imported names. For any
        other module of the user, the name is `_WHOLE`, which stands for all of it."""
        for node in nodes:
            for name in self._imports(module, [node]):
                if name != self._home:
                    yield name, _WHOLE
                elif isinstance(node, ast.ImportFrom):
                    yield from [(name, alias.name) for alias in node.names if alias.name != "*"]

    def fingerprint(self) -> Fingerprint:
        parts: dict[str, str] = {}
        for (module, name), statements in self.statements.items():
            parts[name if module == self._home else f"{module}.{name}"] = _checksum(statements)
        parts["its special methods"] = _checksum(self._roots)
        for name, places in self._members.items():  # an override changes what a name means
            if places[0] in self.statements:
                parts.setdefault(f"{self._definition.name}.{name}", _checksum(places[0][1]))
        return Fingerprint(self._definition.name, tuple(self._commands), parts)

    def _names(self, module: str) -> dict[str, list[ast.AST]]:
        """Parse a module, once, and return a map from each global name to the top-level statements
        that set it."""
        if module not in self._modules:
            path = getattr(sys.modules.get(module), "__file__", None) or module
            path = self._paths.setdefault(module, path)
            try:
                tree = ast.parse(read_python(path))
            except (OSError, SyntaxError, ValueError) as error:
                raise UsageError(f"The source of {path} cannot be read: {error}.") from None
            body = tree.body[1:] if ast.get_docstring(tree) else tree.body
            self._modules[module] = {**_by_name(body), _WHOLE: [*body]}
        return self._modules[module]

    def _split_class(self, cls: type) -> None:
        """Index each member of a class as a definition of its own. The fingerprint can then include
        the commands without including the queries."""
        names = self._names(cls.__module__)
        found = [
            node
            for root in names.get(cls.__qualname__.partition(".")[0], ())
            for node in ast.walk(root)
        ]
        for node in found:
            if isinstance(node, ast.ClassDef) and node.name == cls.__name__:
                members = _by_name(node.body)
                if "__dataclass_fields__" in vars(cls):
                    members["__fields__"] = [
                        one for one in node.body if isinstance(one, ast.AnnAssign)
                    ]
                for member, statements in members.items():
                    names[f"{cls.__qualname__}.{member}"] = statements
                    place = cls.__module__, f"{cls.__qualname__}.{member}"
                    self._members.setdefault(member, []).append(place)
        names.pop(cls.__qualname__, None)

    def _references(self, module: str, statements: list[ast.AST]) -> Iterator[Place]:
        """Yield (module, name) of each definition that these statements may refer to."""
        nodes = [node for statement in statements for node in _walk(statement)]
        names = {node.id for node in nodes if isinstance(node, ast.Name)}
        attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        # `self.items.get` is no call of a query `get`, and `getattr` may find any helper.
        own = {one.attr for one in nodes if isinstance(one, ast.Attribute) and _is_self(one.value)}
        helpers = self._members.keys() - self._definition.methods.keys() - {*_FOR_PEOPLE}
        for name in own | (helpers if "getattr" in names else helpers & attributes):
            yield from self._members.get(name, ())
        variables = vars(sys.modules[module])
        reached = [variables.get(name) for name in names]
        yield from [(module, name) for name in names]
        for node in nodes:
            if isinstance(node, _DEFINITIONS):
                yield from self._imported_places(module, _walk(node))
            elif isinstance(node, ast.ImportFrom):
                source = imported_module(node, self._package(module))
                if source in self._imports(module, [node]) and source in sys.modules:
                    yield from [(source, one.name) for one in node.names if one.name != "*"]
        for value in reached:
            if isinstance(value, ModuleType) and is_own_module(value.__name__, self._home):
                inner = [vars(value).get(name) for name in attributes]
                reached += [
                    one for one in inner if isinstance(one, ModuleType) and one not in reached
                ]
                if getattr(value, "__file__", None):
                    yield from [(value.__name__, name) for name in attributes]
            elif isinstance(value, type | FunctionType) and is_own_module(
                value.__module__, self._home
            ):
                yield value.__module__, value.__name__  # also after `import *`


def _by_name(body: list[ast.stmt]) -> dict[str, list[ast.AST]]:
    """Return the statements of a module or class by the names that they set. An import counts for
    each of its names separately, so adding a name to it changes nothing for the others."""
    found: dict[str, list[ast.AST]] = {}
    for statement in body:
        if isinstance(statement, ast.Import | ast.ImportFrom):
            for alias in statement.names:
                single = type(statement)(**{**dict(ast.iter_fields(statement)), "names": [alias]})
                found.setdefault(alias.asname or alias.name.partition(".")[0], []).append(single)
        elif isinstance(statement, _DEFINITIONS):
            found.setdefault(statement.name, []).append(statement)
            for decorator in statement.decorator_list:  # such as `@show.register`
                owner = getattr(getattr(decorator, "func", decorator), "value", None)
                earlier = found.get(getattr(owner, "id", ""), [statement])
                if statement not in earlier and isinstance(earlier[0], _DEFINITIONS):
                    earlier.append(statement)
        elif _runs_at_import(statement):
            for name in {name for node in ast.walk(statement) if (name := _name_set_by(node))}:
                found.setdefault(name, []).append(statement)
    return found


def _mutable_variables(reached: dict[Place, list[ast.AST]]) -> Iterator[Place]:
    """Yield the global variables among the `reached` definitions that can change: they hold a
    mutable object, or some reached function declares them `global`."""
    nodes = _walk([*reached.values()])
    rebound = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    for (module, name), statements in reached.items():
        value = getattr(sys.modules.get(module), name, None)
        is_variable = isinstance(statements[0], ast.Assign | ast.AnnAssign)
        if name in rebound or (is_variable and not isinstance(value, _CONSTANTS)):
            yield module, name


def _runs_at_import(statement: ast.AST) -> bool:
    return not (isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test))


def _is_self(node: ast.expr) -> bool:
    name = node.func if isinstance(node, ast.Call) else node
    return isinstance(name, ast.Name) and name.id in ("self", "super")


def _name_set_by(node: ast.AST) -> str:
    """Return the name that a syntax node defines, assigns or may change, such as `TABLE` for
    `TABLE.update(…)`. Return "" if there is none."""
    if isinstance(node, _DEFINITIONS):
        return node.name
    if isinstance(node, ast.alias):
        return node.asname or node.name.partition(".")[0]
    if isinstance(node, ast.Expr) and isinstance(getattr(node.value, "func", None), ast.Attribute):
        node = vars(node.value)["func"]
    elif not isinstance(getattr(node, "ctx", None), ast.Store):
        return ""
    while isinstance(node, ast.Subscript | ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _fields(node: ast.AST) -> Iterator[tuple[str, Any]]:
    """Yield the fields of a syntax node that affect behaviour, so no docstrings or annotations.
    Empty fields are left out too, since each Python version adds new ones, which would change the
    checksum."""
    for name, value in ast.iter_fields(node):
        if name == "body" and isinstance(node, _DEFINITIONS) and ast.get_docstring(node):
            value = value[1:]
        if isinstance(node, ast.JoinedStr):  # Python 3.12 adds empty parts
            value = [part for part in value if getattr(part, "value", None) != ""]
        if name not in _IGNORED_FIELDS and value is not None and value != []:
            yield name, value


def _walk(node: Any) -> Iterator[ast.AST]:
    if isinstance(node, ast.AST):
        yield node
        node = [value for _, value in _fields(node)]
    if isinstance(node, list):
        for child in node:
            yield from _walk(child)


def _checksum(tree: Any) -> str:
    def plain(node: Any) -> Any:
        if isinstance(node, ast.AST):
            return [type(node).__name__, *[(name, plain(value)) for name, value in _fields(node)]]
        return [*map(plain, node)] if isinstance(node, list) else node

    return blake2b(ascii(plain(tree)).encode(), digest_size=8).hexdigest()


# --- files of the user's own modules that an import statement names -------------------------------


def imported_module(node: ast.ImportFrom, package: str) -> str:
    """Return the absolute name of the module in a `from … import` statement in `package`; "" if a
    relative import leads beyond the top-level package."""
    try:
        return resolve_name("." * node.level + (node.module or ""), package)
    except ImportError:
        return ""


def own_imports(node: ast.AST, package: str, home: str) -> Iterator[tuple[str, str]]:
    """If `node` is an import statement in `package`, yield the name and the path of each module
    that it imports from the user's own code, as opposed to libraries."""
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
