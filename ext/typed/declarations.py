"""Static types for the Python modules that `setup.py` compiles, derived from their annotations.

Cython gains nothing from plain Python, whose classes and calls stay dynamic. With a `.pxd` file
beside a module, its classes become extension types: attributes are fields of a struct, and methods
are C functions. These files are generated, so the module is the only source, and its types are
those that the type checker has checked.

* A class is compiled if it has no base, or one that is compiled. It then has only the attributes
  that it annotates or that its methods assign, and cannot be patched (see `engine.interpreted`).
  It is final if it has no base, and no subclass in engine.
* `Nanos` and `Int64` are C integers, which raise OverflowError beyond 64 bits: never use them for
  an unchecked number from outside. `bool` is a C flag. `list`, `dict`, `set`, compiled classes and
  the records of modules that are not compiled are checked when they are assigned. Everything else,
  also `int`, stays a Python object.
* An attribute without an annotation has the type of a literal, constructor or parameter that is
  assigned to it. Cython infers local variables; annotate those that come out of a container.
* A private method or attribute exists only in C, unless other code names it. Properties,
  generators, callbacks, and methods with closures, `*` or `**` stay Python methods.
* A C method calls its base as `Base.method(self)`, since it has no `super()`.
* Define no function inside a generator: it can form a cycle that no collection frees.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
MODULES = [
    path.removesuffix(".py").replace("/", ".")
    for path in Path(__file__).with_name("modules.txt").read_text().split()
]
OBJECT, INTEGER = "object", "long long"
SCALARS = {"Nanos": INTEGER, "Int64": INTEGER, "bool": "bint"}
CONTAINERS = ("list", "dict", "set")
LITERALS = {
    **dict.fromkeys((ast.List, ast.ListComp), "list"),
    **dict.fromkeys((ast.Dict, ast.DictComp), "dict"),
    **dict.fromkeys((ast.Set, ast.SetComp), "set"),
}
DYNAMIC_NODES = ast.Lambda, ast.GeneratorExp, ast.Yield, ast.YieldFrom, ast.FunctionDef


def source_of(module: str) -> str:
    return f"{module.replace('.', '/')}.py"


# --- the source ----------------------------------------------------------------------------------


@cache
def _definitions(module: str) -> dict[str, ast.stmt]:
    """Return the classes, functions and annotated constants of a module by name."""
    if not (file := ROOT / source_of(module)).is_file():
        return {}
    return {
        ast.unparse(node.target) if isinstance(node, ast.AnnAssign) else node.name: node
        for node in ast.parse(file.read_text("utf-8")).body
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AnnAssign)
    }


@cache
def _homes(module: str) -> dict[str, str]:
    """Map each name to the module that defines it, for the names that `module` defines itself or
    imports directly from their defining module."""
    tree = ast.parse(text := (ROOT / source_of(module)).read_text("utf-8"))
    # A name that is declared with a C type is no longer an attribute of the module. So the names
    # that the module exports are left out here.
    exported = re.findall(r"\w+", text.partition("__all__ = [")[2].partition("]")[0])
    imported = {
        alias.name: node.module
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.module
        for alias in node.names
        if not alias.asname and alias.name not in exported
        if alias.name in _definitions(node.module)
    }
    return imported | dict.fromkeys(_definitions(module), module)


@cache
def _usage() -> tuple[set[str], set[str]]:
    """Return two sets: the names of the classes that have subclasses, and the private names that
    must stay visible to Python, because something other than `self` in compiled code uses them."""
    bases, names, classes = set(), set(), {cls.name for cls in _all_classes()}
    sources = set(map(source_of, MODULES))
    for file in (ROOT / "engine").rglob("*.py"):
        path, text = file.relative_to(ROOT).as_posix(), file.read_text("utf-8")
        bases.update(re.findall(r"class \w+\((\w+)", text))
        runs_source = "/simulations/" in path and file.name == "mutants.py"
        if path in sources:
            names.update(re.findall(r"(?<!self)\.(_\w+)\b(?!\(self\b)", text))
        elif not runs_source and classes & set(re.findall(r"[A-Z]\w+", text)):
            names.update(re.findall(r"(?:\.|def )(_\w+)", text))
    return bases, names


def _is_only_in_c(name: str) -> bool:
    return name.startswith("_") and name not in _usage()[1]


def _own_attribute(target: ast.expr) -> str:
    """Return the name in `self.NAME`, or ""."""
    is_own = isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self"
    return target.attr if is_own else ""


def _assignments(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr | None]]:
    """Yield (target, value) for each target of an assignment. The value is None for a target that
    is unpacked from something other than a tuple literal."""
    if isinstance(node, ast.AnnAssign) and node.value is not None:
        yield node.target, node.value
    for target in node.targets if isinstance(node, ast.Assign) else ():
        if not isinstance(target, ast.Tuple):
            yield target, node.value
        elif isinstance(node.value, ast.Tuple):
            yield from zip(target.elts, node.value.elts, strict=True)
        else:
            yield from [(part, None) for part in target.elts]


# --- types ---------------------------------------------------------------------------------------


def _is_record(module: str, name: str) -> bool:
    """Return whether a name in `module` is a `Record` class from a module that is not compiled."""
    home = _homes(module).get(name, module)
    node = _definitions(home).get(name)
    is_class = home not in MODULES and isinstance(node, ast.ClassDef)
    return is_class and [ast.unparse(base) for base in node.bases] == ["Record"]


def _type(module: str, annotation: ast.expr | None) -> str:
    match annotation:
        case ast.Name(name) if _find_class(module, name) or _is_record(module, name):
            return name
        case ast.Name(name):
            return SCALARS.get(name, OBJECT)
        case ast.Subscript(ast.Name(name)) if name in CONTAINERS:
            return name
        case ast.BinOp(left, ast.BitOr(), ast.Constant(None)):
            return OBJECT if (found := _type(module, left)) in SCALARS.values() else found
    return OBJECT


def _type_of_value(module: str, value: ast.expr | None, method: ast.FunctionDef) -> str:
    match value:
        case ast.Constant(bool()):
            return SCALARS["bool"]
        case ast.Call(ast.Name(name) as constructor):
            return name if name in CONTAINERS else _type(module, constructor)
        case ast.Name(name):
            parameters = [*method.args.args, *method.args.kwonlyargs]
            return _type(module, next((p.annotation for p in parameters if p.arg == name), None))
    return LITERALS.get(type(value), OBJECT)


@cache
def _signature(module: str, function: ast.FunctionDef) -> str:
    """Return the declaration of a function, or "" if it has to stay a Python function."""
    arguments, name = function.args, function.name
    if (
        function.decorator_list
        or name.startswith("__")
        or any((arguments.vararg, arguments.kwarg, arguments.kwonlyargs))
        or any(isinstance(one, DYNAMIC_NODES) for one in ast.walk(function) if one is not function)
    ):
        return ""
    assert "super()" not in ast.unparse(function), f"{module}: {name} must name its base class"
    parameters = [f"{_type(module, one.annotation)} {one.arg}" for one in arguments.args]
    for position in range(len(parameters) - len(arguments.defaults), len(parameters)):
        parameters[position] += "=*"
    kind = "cdef" if _is_only_in_c(name) else "cpdef"
    result = _type(module, function.returns)
    # Without `except? -1`, each caller would have to check for an exception after every call.
    error = " except? -1" if result == SCALARS["bool"] else ""
    return f"{kind} {result} {name}({', '.join(parameters).replace('object self', 'self')}){error}"


def _function_lines(module: str, function: ast.FunctionDef, signature: str) -> Iterator[str]:
    types = {
        node.target.id: _type(module, node.annotation)
        for node in ast.walk(function)
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
    }
    if typed := [f'{name}="{found}"' for name, found in types.items() if found != OBJECT]:
        yield f"@cython.locals({', '.join(typed)})"
    yield signature


# --- classes -------------------------------------------------------------------------------------


class Class:
    """A compiled class. `lineage` lists its base classes, root first, and then the class itself."""

    def __init__(self, module: str, node: ast.ClassDef, base: Class | None) -> None:
        self.module, self.node, self.name, self.base = module, node, node.name, base
        self.lineage: list[Class] = [*(base.lineage if base else ()), self]
        self.methods = {one.name: one for one in node.body if isinstance(one, ast.FunctionDef)}
        self.read_names = set(re.findall(r"self\.(\w+)\b(?!\()", ast.unparse(node)))
        """Names that are used without a call, as a callback is."""

    def attributes(self) -> dict[str, str]:
        """Return the types of the attributes, with the inherited ones."""
        annotated: dict[str, str] = {}
        assigned: dict[str, str] = {}
        for node in self.node.body:
            if isinstance(node, ast.AnnAssign) and node.value is None:
                annotated[ast.unparse(node.target)] = _type(self.module, node.annotation)
        for method in self.methods.values():
            for node in ast.walk(method):
                if isinstance(node, ast.AnnAssign) and (name := _own_attribute(node.target)):
                    annotated[name] = _type(self.module, node.annotation)
                for target, value in _assignments(node):
                    if name := _own_attribute(target):
                        assigned.setdefault(name, _type_of_value(self.module, value, method))
        return assigned | annotated | (self.base.attributes() if self.base else {})

    def signature(self, name: str) -> str:
        """Return the C declaration of a method, or "" if it has to stay a Python method: because it
        is used as a callback, or because classes of the hierarchy declare it differently."""
        family = [one for one in _all_classes() if one.lineage[0] is self.lineage[0]]
        if any(name in one.read_names for one in family):
            return ""
        found = {_signature(one.module, one.methods[name]) for one in family if name in one.methods}
        return found.pop() if len(found) == 1 else ""

    def lines(self) -> Iterator[str]:
        if self.base is None and self.name not in _usage()[0]:
            yield "@cython.final"
        yield f"cdef class {self.name}({self.base.name if self.base else OBJECT}):"
        if not self.methods:
            yield "    pass"
        inherited = self.base.attributes() if self.base else {}
        statements = [node for one in self.lineage for node in one.node.body]
        constants = {ast.unparse(name) for node in statements for name, _ in _assignments(node)}
        for name, found in self.attributes().items():
            assert name not in constants, f"{self.name}.{name} is also a class attribute"
            if name not in inherited:
                yield f"    cdef {'' if _is_only_in_c(name) else 'public '}{found} {name}"
        for name, method in self.methods.items():
            if signature := self.signature(name):
                yield from [f"    {one}" for one in _function_lines(self.module, method, signature)]


@cache
def _find_class(module: str, name: str) -> Class | None:
    """Return the compiled class that has this name in a module, if there is one."""
    if (home := _homes(module).get(name)) != module:
        return _find_class(home, name) if home in MODULES else None
    node = _definitions(module)[name]
    if not isinstance(node, ast.ClassDef) or len(node.bases) > 1:
        return None
    base = _find_class(module, ast.unparse(node.bases[0])) if node.bases else None
    return Class(module, node, base) if base or not node.bases else None


@cache
def _all_classes() -> list[Class]:
    found = [_find_class(module, name) for module in MODULES for name in _definitions(module)]
    return [cls for cls in found if cls is not None]


# --- files ---------------------------------------------------------------------------------------


def _module_lines(module: str) -> Iterator[str]:
    lines: list[str] = []
    for name, home in _homes(module).items():
        node = _definitions(home)[name]
        if home != module:
            if isinstance(node, ast.AnnAssign) and SCALARS.get(ast.unparse(node.annotation)):
                lines.insert(0, f"cdef {_type(module, node.annotation)} {name}")
        elif cls := _find_class(module, name):
            lines += cls.lines()
        elif isinstance(node, ast.FunctionDef) and (signature := _signature(module, node)):
            lines += _function_lines(module, node, signature)
    yield "import cython"
    words = set(re.findall(r"\w+", "\n".join(lines)))
    for name, home in _homes(module).items():
        if name in words and home != module and _type(module, ast.Name(name)) == name:
            yield f"from {home} cimport {name}"
    yield from lines


def _record_lines(module: str, names: list[str]) -> Iterator[str]:
    """Declare records as what they are in C: tuples, with one item for each field."""
    yield "cdef extern from *:"
    for name in names:
        yield f"    ctypedef class {module}.{name} [object PyTupleObject, check_size ignore]:"
        fields = [one for one in _definitions(module)[name].body if isinstance(one, ast.AnnAssign)]
        for position, field in enumerate(fields):
            yield f'        cdef object {ast.unparse(field.target)} "ob_item[{position}]"'
        yield "        pass"


def write_declarations() -> None:
    """Write the `.pxd` files that have changed. Delete the `.pxd` and `.so` files of a module that
    is no longer in `modules.txt`, since Python would import the `.so` instead of the source."""
    texts = {module: "\n".join(_module_lines(module)) for module in MODULES}
    imports = sorted(set(re.findall(r"from (\S+) cimport (\w+)", "\n".join(texts.values()))))
    for module in {module for module, _ in imports} - set(MODULES):
        names = [name for home, name in imports if home == module]
        texts[module] = "\n".join(_record_lines(module, names))
    files = {(ROOT / source_of(module)).with_suffix(".pxd"): module for module in texts}
    for file in (ROOT / "engine").rglob("*.pxd"):
        if files.get(file) not in MODULES:
            for compiled in file.parent.glob(f"{file.stem}.*.so"):
                compiled.unlink()
        if file not in files:
            file.unlink()
    for file, module in files.items():
        text = f"# Generated from {source_of(module)} by setup.py.\n{texts[module]}\n"
        if not file.exists() or file.read_text("utf-8") != text:
            file.write_text(text, "utf-8")
