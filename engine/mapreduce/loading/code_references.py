"""Reads from the bytecode of a function which variables and modules it uses."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType

from engine.record import Record

_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_IN_QUERY = r"(?i)(?:@|\b(?:from|join)\s+)(\w+)"
"""Pattern for a variable's name inside a query string, as in `@limit` or `from sales`. pandas,
DuckDB and Polars look such names up among the variables of their caller."""


class References(Record):
    """The globals, attributes and modules that a function's bytecode refers to, including those of
    its nested functions and classes."""

    chains: list[tuple[str, ...]]
    """Each global that the function reads, followed by the attributes that it reads from that
    global. `os.path.join` gives `("os", "path", "join")`."""
    names: list[str]
    """The names of all globals and attributes that the function uses."""
    imports: list[str]
    """The modules that the function imports in its body. The names of relative imports begin with
    dots."""
    in_queries: list[str]
    """Words in the function's query strings that may name a global, such as `sales` in `select *
    from sales`."""
    lazily_set: list[str]
    """The globals and attributes that the function seems to initialize on first use: it reads and
    then assigns them, or it assigns their items, as in `cache[key] = value`."""
    untested: list[str]
    """The globals, attributes and closure variables that the function loads for more than a test
    with `in`. A display or comprehension of a set counts as "set"."""

    @property
    def may_use_any_global(self) -> bool:
        """Return whether the function may look up globals by computed names, through `globals()`,
        `eval`, `exec` or `sys.modules`."""
        return any(
            chain[0] in ("globals", "eval", "exec") or chain[:2] == ("sys", "modules")
            for chain in self.chains
        )


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of all functions and classes that are defined inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


@lru_cache(4096)
def references_of(outer: CodeType) -> References:
    """Return the globals, attributes and modules that a function's code refers to."""
    references = References([], [], [], [], [], [])
    for code in nested_code(outer):
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        texts = [text for text in code.co_consts if isinstance(text, str)]
        references.chains.extend(_chains(steps))
        references.names.extend(code.co_names)
        references.lazily_set.extend(_lazily_set(steps))
        references.untested.extend(_untested(steps))
        references.imports.extend(_imports(steps))
        if not {"import_module", "__import__"}.isdisjoint(code.co_names):
            dotted_names = (text for text in texts if text.replace(".", "_").isidentifier())
            references.imports.extend(dotted_names)
        if not {"query", "eval", "sql", "execute"}.isdisjoint(code.co_names):
            references.in_queries.extend(re.findall(_IN_QUERY, " ".join(texts)))
    return references


def _imports(steps: list[dis.Instruction]) -> Iterator[str]:
    """Yield the module name of each `import` statement in a list of bytecode instructions.

    The number of leading dots of a relative import is loaded two instructions before `IMPORT_NAME`.
    """
    for level, step in zip(steps, steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            yield "." * level.argval + step.argval


def _untested(steps: list[dis.Instruction]) -> Iterator[str]:
    for step, following in pairwise(steps):
        if following.opname == "CONTAINS_OP":
            continue
        if step.opname == "BUILD_SET" or type(step.argval) is frozenset:
            yield "set"
        elif step.opname in (*_GLOBAL_LOADS, "LOAD_ATTR", "LOAD_DEREF"):
            yield step.argval


def _chains(steps: list[dis.Instruction]) -> Iterator[tuple[str, ...]]:
    chain: tuple[str, ...] = ()
    for step in steps:
        if chain and step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            chain += (step.argval,)
            continue
        if chain:
            yield chain
        chain = (step.argval,) if step.opname in _GLOBAL_LOADS else ()


def _lazily_set(steps: list[dis.Instruction]) -> Iterator[str]:
    """Yield the names that the bytecode seems to initialize on first use, such as `_base` in `if
    _base is None: _base = connect()`, or `cache` in `cache[key] = value`."""
    read, container = set(), ""
    for step in steps:
        if step.opname in ("LOAD_GLOBAL", "LOAD_ATTR"):
            container = step.argval
            read.add(container)
        elif step.opname in ("STORE_GLOBAL", "STORE_ATTR") and step.argval in read:
            yield step.argval
        elif step.opname == "STORE_SUBSCR":
            yield container
        elif not step.opname.startswith(("LOAD_CONST", "LOAD_FAST", "BUILD_TUPLE")):
            container = ""  # a following `x[key] = value` is not about that name
