"""Recognition of variables outside of the replicated object that a snapshot may safely omit,
because losing them changes no result. Three patterns are recognized in the user's source:

* A *lazy constant* is built by one block under a guard such as `if words is None`. The block uses
  no argument and no attribute of `self`. Every other use follows the guard, and only reads.
* A *memo table* holds one lazy constant per key. Its guard is such as `if key not in table`, its
  block may use the key, and the table is read only at that key.
* A *statistic* is a number that is only incremented, printed and logged.

Uses are found by name, and a use of an unknown form counts as a change. So an unclear case prevents
snapshots, but never loses data.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile

from engine.record import Record

_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda
_EXITS = ast.Return, ast.Raise, ast.Yield, ast.YieldFrom
_LOG_CALLS = {"print", "debug", "info", "warning", "error", "exception", "critical", "log"}
_FORMAT_CALLS = {"str", "repr", "format", "round", "int", "float", "dict"}
_SCALAR_CALLS = {"len", "bool", "str", "repr", "any", "all", "join", "index", "count", "translate"}
"""Names of functions and methods that only read a container, and whose result contains none of its
items."""
_COPYING_CALLS = {
    *("sorted", "list", "tuple", "set", "frozenset", "dict", "min", "max", "sum", "enumerate"),
    *("zip", "reversed", "keys", "values", "items", "copy", "union", "intersection", "difference"),
    *("isdisjoint", "issubset", "issuperset"),
}
"""Names of functions and methods that only read a container, but whose result may contain its
items."""
_READS = _SCALAR_CALLS | _COPYING_CALLS


class _Build(Record):
    """Lazy initialization found in the user's code. `block` runs only while `variable`, or its item
    `key`, is missing. `guard` is the statement that checks this, and `test` its condition."""

    guard: ast.stmt
    test: ast.AST
    block: list[ast.stmt]
    variable: str
    key: ast.expr | None

    def contains(self, node: ast.AST) -> bool:
        return node in _nodes([self.test, *self.block])


class UserCode:
    """Analysis of the user's source code that decides whether a variable is only a cache or a
    statistic. `sources` has the text of each module by name; a module is parsed when it is first
    needed."""

    def __init__(self, sources: Mapping[str, str]) -> None:
        self._sources = sources
        self._trees: dict[str, ast.Module] = {}
        self._parents: dict[ast.AST, ast.AST] = {}

    def is_harmless(self, name: str, depth: int) -> bool:
        """Return whether losing the variable `name` cannot change any result. That holds for a
        lazily computed constant, a memoization table, and a counter that is only logged. `depth` is
        the number of mutable levels in its value: 0 for a number, 1 for a list of numbers."""
        uses = [use for use in self._mentions(name) if self._function_of(use)]
        if not uses:
            return False
        return (depth == 0 and all(map(self._is_count, uses))) or self._is_lazy(name, uses, depth)

    def only_seeds(self, name: str, is_attribute: bool, classes: set[str]) -> bool:
        """Return whether only the `__init__` of these classes uses the variable `name`. `self.name`
        is no use of a global variable, nor of an attribute that `__init__` hides by assigning."""
        uses = [(use, self._function_of(use)) for use in self._mentions(name)]
        early = [use for use, function in uses if self._is_constructor(function, classes)]
        is_hidden = not is_attribute or any(_is_of_self(use) and _is_written(use) for use in early)
        later = [use for use, function in uses if function and use not in early]
        return all(is_hidden and _is_of_self(use) for use in later)

    def constructs_once(self, classes: set[str]) -> bool:
        """Return whether no function can run the `__init__` of one of these classes again."""
        for name in (*classes, "__init__", "__class__", "cls", "type"):
            for use in self._mentions(name):
                function, call = self._function_of(use), self._call_of(use)
                if call and name == "type":
                    call = self._call_of(call)
                if call and function and not self._is_constructor(function, classes):
                    owners = {getattr(one, "name", "") for one in self._ancestors(use)}
                    if name in classes or owners & classes:
                        return False
        return True

    def _is_constructor(self, function: ast.AST | None, classes: set[str]) -> bool:
        if not isinstance(function, ast.FunctionDef) or function.name != "__init__":
            return False
        return getattr(self._parents[function], "name", "") in classes

    # --- syntax trees -----------------------------------------------------------------------------

    def _nodes_near(self, name: str) -> Iterator[ast.AST]:
        """Yield all syntax nodes of the modules whose source mentions `name`."""
        for module, text in self._sources.items():
            if not re.search(rf"\b{re.escape(name)}\b", text):
                continue
            if module not in self._trees:
                self._trees[module] = ast.parse(text)
                for node in ast.walk(self._trees[module]):
                    self._parents |= dict.fromkeys(ast.iter_child_nodes(node), node)
            yield from ast.walk(self._trees[module])

    def _mentions(self, name: str) -> list[ast.AST]:
        return [node for node in self._nodes_near(name) if _name_of(node) == name]

    def _ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield a syntax node and the nodes that enclose it, the innermost first."""
        while node in self._parents:
            yield node
            node = self._parents[node]

    def _function_of(self, node: ast.AST) -> ast.AST | None:
        return next((one for one in self._ancestors(node) if isinstance(one, _FUNCTIONS)), None)

    def _siblings(self, node: ast.AST) -> tuple[list[ast.stmt], list[ast.stmt]]:
        """Return the statements before and after a statement in its block."""
        for _, block in ast.iter_fields(self._parents[node]):
            if isinstance(node, ast.stmt) and isinstance(block, list) and node in block:
                return block[: block.index(node)], block[block.index(node) + 1 :]
        return [], []

    def _is_count(self, use: ast.AST) -> bool:
        """Return whether a use of a variable is only an augmented assignment such as `+=`, or part
        of a call that prints or logs."""
        around = [*takewhile(lambda one: not isinstance(one, ast.stmt), self._ancestors(use))]
        match self._parents[around[-1]]:
            case ast.AugAssign(target=target):
                return target is use
            case ast.Expr(ast.Call(func=function, keywords=keywords) as call):
                files = {_name_of(one.value) for one in keywords if one.arg in ("file", None)}
                inner = [one for one in around[:-1] if isinstance(one, ast.Call | ast.NamedExpr)]
                return (
                    self._is_library_call(call, _LOG_CALLS)
                    and "self" not in _variables([function])
                    and files <= {"stdout", "stderr"}
                    and all(self._is_library_call(one, _FORMAT_CALLS) for one in inner)
                )
        return False

    def _is_library_call(self, call: ast.AST, names: set[str]) -> bool:
        """Return whether a node calls one of `names`, and the user's code gives that name no
        meaning of its own."""
        if not isinstance(call, ast.Call) or (name := _name_of(call.func)) not in names:
            return False
        for node in self._nodes_near(name):
            if isinstance(node, ast.FunctionDef) and node.name == name:
                is_method = isinstance(self._parents[node], ast.ClassDef)
                if isinstance(call.func, ast.Attribute) or not is_method:
                    return False
            elif type(node) is type(call.func) and _name_of(node) == name and _is_written(node):
                return False
        return True

    # --- blocks that build a variable -------------------------------------------------------------

    def _is_lazy(self, name: str, uses: list[ast.AST], depth: int) -> bool:
        found = filter(None, map(self._build_at, self._nodes_near(name)))
        builds = [one for one in found if self._builds_alone(one, name)]
        # A guard is repeated under a lock.
        builds = [one for one in builds if not any(other.contains(one.guard) for other in builds)]
        if len({(one.variable, *map(ast.dump, one.block)) for one in builds}) != 1:
            return False
        key, guards = builds[0].key, [one.guard for one in builds]
        for use in uses:
            if key and not self._is_at_key(use, key):
                return False
            if any(one.contains(use) for one in builds):
                continue
            if not self._follows(use, guards, key) or not self._only_reads(use, depth):
                return False
        return True

    def _build_at(self, node: ast.AST) -> _Build | None:
        """Return the lazy initialization that starts at `node`; None if there is none. Three forms
        are recognized: `if missing: build`, `if present: return` followed by the build, and `try:
        return … except: build`."""
        after = self._siblings(node)[1] if isinstance(node, ast.If | ast.Try) else []
        match node:
            case ast.If(test, body, []):
                variable, key, is_missing = _condition(test)
                if is_missing:
                    return _Build(node, test, body, variable, key)
                if len(body) == 1 and after and _is_same_return(body[0], after[-1]):
                    return _Build(node, test, after[:-1], variable, key)
            case ast.Try([ast.Return(ast.expr() as value) as first], [handler], [], []):
                *block, last = handler.body + after
                if _is_same_return(first, last) and isinstance(value, ast.Subscript):
                    return _Build(node, first, block, _name_of(value.value), value.slice)
                if _is_same_return(first, last):
                    return _Build(node, first, block, _name_of(value), None)
        return None

    def _builds_alone(self, build: _Build, name: str) -> bool:
        """Return whether the lazy initialization `build` gives the variable `name` the same value
        whichever call triggers it. Its block must use no argument or local variable of the
        surrounding function, except the key of a memoization table, and must not be left early."""
        function, inside = self._function_of(build.guard), _nodes(build.block)
        if function is None or name not in map(_name_of, inside):
            return False
        if build.variable != name and not self._is_flag_of(build):
            return False
        loops = _nodes(one for one in inside if isinstance(one, ast.For | ast.While))
        shared = _local_variables(function, inside) - {name}
        for outer in self._ancestors(self._parents[function]):
            if isinstance(outer, _FUNCTIONS) and name not in _local_variables(outer):
                shared |= _local_variables(outer, inside)
        if build.key:
            if not self._is_fixed(build.key, build.guard):
                return False
            shared -= _variables([build.key]) - {"self"}
        shared -= _variables(one.target for one in inside if isinstance(one, ast.comprehension))
        for node in inside:
            is_jump = isinstance(node, ast.Break | ast.Continue) and node not in loops
            if is_jump or isinstance(node, _EXITS):
                return False
            if isinstance(node, ast.Name) and node.id in shared and not self._is_owner(node, name):
                return False
        return True

    def _is_fixed(self, key: ast.expr, guard: ast.stmt) -> bool:
        """Return whether the key of a memo table is a variable, or a tuple of variables, that is
        not reassigned in or after the `guard` statement."""
        parts = key.elts if isinstance(key, ast.Tuple) else [key]
        assigned = _assigned(_nodes([guard, *self._siblings(guard)[1]]))
        return all(isinstance(one, ast.Name) and one.id not in assigned for one in parts)

    def _is_flag_of(self, build: _Build) -> bool:
        """Return whether the variable that a lazy initialization tests is a flag such as
        `is_loaded`, which only that initialization sets."""
        uses = filter(self._function_of, self._mentions(build.variable) if build.variable else ())
        writes = [use for use in uses if _is_written(use)]
        return bool(writes) and all(map(build.contains, writes))

    def _is_owner(self, local: ast.Name, name: str) -> bool:
        """Return whether a use of `self` or `cls` serves only to reach a class attribute, as in
        `type(self).table`, rather than to read the object's state."""
        parent = self._parents[local]
        if isinstance(parent, ast.Call):
            return local.id == "self" and _name_of(parent.func) == "type"
        return local.id == "cls" or (local.id == "self" and _name_of(parent) in (name, "__class__"))

    def _is_at_key(self, use: ast.AST, key: ast.expr) -> bool:
        match self._parents[use]:
            case ast.Subscript(slice=found) | ast.Compare(found, [ast.In() | ast.NotIn()]):
                return ast.dump(found) == ast.dump(key)
        return False

    def _follows(self, use: ast.AST, guards: list[ast.stmt], key: ast.expr | None) -> bool:
        """Return whether one of the lazy initializations `guards` is certain to have run before
        `use`. It may be earlier in the same function, or in a function that is called earlier."""
        builders = {
            function.name
            for guard in guards
            if isinstance(function := self._parents[guard], ast.FunctionDef)
            and not any(isinstance(one, _EXITS) for one in _nodes(self._siblings(guard)[0]))
        }

        def builds(node: ast.AST) -> bool:
            match node:
                case ast.With(body=body):
                    return any(map(builds, body))
                case ast.Expr(ast.Call(func=callee)):
                    return key is None and _name_of(callee) in builders
            return node in guards

        around = takewhile(lambda one: not isinstance(one, _FUNCTIONS), self._ancestors(use))
        return any(one in guards or any(map(builds, self._siblings(one)[0])) for one in around)

    # --- uses that only read ----------------------------------------------------------------------

    def _only_reads(self, node: ast.AST, depth: int, path: tuple[ast.AST, ...] = ()) -> bool:
        """Return whether the value of the expression `node` is certain to be only read, never
        changed, in all the code to which it is passed."""
        if _is_written(node) or node in path:
            return False
        if depth <= 0:
            return True
        targets = self._next_uses(node, depth)
        return targets is not None and all(self._only_reads(*one, (*path, node)) for one in targets)

    def _next_uses(self, node: ast.AST, depth: int) -> list[tuple[ast.AST, int]] | None:
        """Return the expressions to which the value of `node`, or a part of it, flows next, each
        with its number of mutable levels. Return None if the value is used in a way that cannot be
        followed."""
        parent, function = self._parents[node], self._function_of(node)
        match parent:
            case ast.Compare() | ast.If() | ast.UnaryOp() | ast.FormattedValue() | ast.Expr():
                return []
            case ast.BoolOp() | ast.IfExp():
                return [(parent, depth)]
            case ast.BinOp():
                return _copy(parent, depth)
            case ast.Attribute(attr="get") if call := self._call_of(parent):
                return [(call, depth - 1)]
            case ast.Attribute() if call := self._call_of(parent):
                return _result_of(call, depth)
            case ast.Subscript():
                return [(parent, depth - 1)]
            case ast.Call() if node in parent.args and self._is_library_call(parent, _READS):
                return _result_of(parent, depth)
            case ast.For(target=target) | ast.comprehension(target=target) if function:
                return [(use, depth - 1) for use in self._loads(function, _variables([target]))]
            case ast.Assign([ast.Name(name)]) if function and name in _local_variables(function):
                return [(use, depth) for use in self._loads(function, {name})]
            case ast.Return() if isinstance(function, ast.FunctionDef):
                return [(self._call_of(use) or use, depth) for use in self._mentions(function.name)]
        return None

    def _call_of(self, node: ast.AST) -> ast.Call | None:
        parent = self._parents[node]
        return parent if isinstance(parent, ast.Call) and parent.func is node else None

    def _loads(self, function: ast.AST, names: set[str]) -> list[ast.Name]:
        """Return the syntax nodes in a function that read one of the local variables `names`. An
        augmented assignment such as `+=` counts as a read."""
        found = (one for one in ast.walk(function) if isinstance(one, ast.Name) and one.id in names)
        return [
            one
            for one in found
            if not _is_written(one) or isinstance(self._parents[one], ast.AugAssign)
        ]


def _result_of(call: ast.Call, depth: int) -> list[tuple[ast.AST, int]] | None:
    """Follow a container that is passed to a call. Return the expressions that still refer to its
    items afterwards, each with its number of mutable levels, or None if the call may change the
    container."""
    if _name_of(call.func) in _SCALAR_CALLS:
        return []
    return _copy(call, depth) if _name_of(call.func) in _COPYING_CALLS else None


def _copy(node: ast.AST, depth: int) -> list[tuple[ast.AST, int]]:
    """Follow a container with `depth` levels of mutable nesting into the shallow copy that `node`
    makes of it. Return the (expression, depth) pairs through which the original could still be
    changed.

    The list is empty if the container's items are immutable. Otherwise it holds `node`, with `depth
    + 1` because calls such as `zip` wrap the items in pairs.
    """
    return [(node, depth + 1)] if depth > 1 else []


def _condition(test: ast.expr) -> tuple[str, ast.expr | None, bool]:
    """Analyze a condition such as `words is None` or `key in table`. Return the variable that it
    tests, the key (or None), and whether it is true when the value is missing."""
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            variable, key, is_missing = _condition(operand)
            return variable, key, not is_missing
        case ast.Compare(left, [ast.Is() | ast.IsNot() as operator], [ast.Constant(None)]):
            return _name_of(left), None, isinstance(operator, ast.Is)
        case ast.Compare(left, [ast.In() | ast.NotIn() as operator], [table]):
            return _name_of(table), left, isinstance(operator, ast.NotIn)
    return _name_of(test), None, False


def _name_of(node: ast.AST) -> str:
    """Return the variable or attribute that a node refers to, or ""."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.alias(name, str()):
            return name
        case ast.Call(ast.Name("hasattr" | "getattr" | "setattr"), [_, ast.Constant(text), *_]):
            return str(text)
        case ast.Subscript(ast.Call(ast.Name("globals" | "vars")), ast.Constant(text)):
            return str(text)
    return ""


def _is_of_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and _name_of(node.value) == "self"


def _is_written(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return _name_of(node.func) == "setattr"
    return isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)


def _is_same_return(first: ast.stmt, second: ast.stmt) -> bool:
    return isinstance(first, ast.Return) and ast.dump(first) == ast.dump(second)


def _nodes(roots: Iterable[ast.AST]) -> set[ast.AST]:
    return {node for root in roots for node in ast.walk(root)}


def _variables(roots: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in _nodes(roots) if isinstance(node, ast.Name)}


def _assigned(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name) and _is_written(node)}


def _local_variables(function: ast.AST, left_out: Iterable[ast.AST] = ()) -> set[str]:
    """Return the parameters of a function, and the local variables that it assigns outside of the
    nodes `left_out`."""
    nodes = _nodes([function])
    declarations = [one.names for one in nodes if isinstance(one, ast.Global | ast.Nonlocal)]
    nodes = nodes.difference(left_out)
    parameters = {one.arg for one in nodes if isinstance(one, ast.arg)}
    return (parameters | _assigned(nodes)).difference(*declarations)
