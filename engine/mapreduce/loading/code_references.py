"""Reads from the bytecode of a function which variables and modules it uses."""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType

from engine.record import Record

_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_IN_QUERY = r"(?i)(?:@|\b(?:from|join)\s+)(\w+)"
"""Queries of pandas, DuckDB and Polars find the variables of their caller by name."""


class References(Record):
    """The names in a function and in those that it defines."""

    chains: list[tuple[str, ...]]
    """Each global that it reads, with the attributes that follow: `("os", "path", "join")`."""
    names: list[str]
    """Names of all its globals and attributes."""
    imports: list[str]
    """Modules that it imports; relative ones begin with dots."""
    in_queries: list[str]
    """Words in its string constants that may name a global, such as `sales` in `from sales`."""
    lazily_set: list[str]
    """Names that it reads and then sets, or whose items it sets, like those of a cache."""

    @property
    def may_use_any_global(self) -> bool:
        """Return whether it finds globals by names that it computes."""
        return any(
            chain[0] in ("globals", "eval", "exec") or chain[:2] == ("sys", "modules")
            for chain in self.chains
        )


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield the code, and that of all functions and classes in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


@lru_cache(4096)
def references_of(outer: CodeType) -> References:
    """Return the references of a function's code."""
    references = References([], [], [], [], [])
    for code in nested_code(outer):
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        texts = [text for text in code.co_consts if isinstance(text, str)]
        references.chains.extend(_chains(steps))
        references.names.extend(code.co_names)
        references.lazily_set.extend(_lazily_set(steps))
        references.imports.extend(_imports(steps))
        if not {"import_module", "__import__"}.isdisjoint(code.co_names):
            dotted_names = (text for text in texts if text.replace(".", "_").isidentifier())
            references.imports.extend(dotted_names)
        if not {"query", "eval", "sql", "execute"}.isdisjoint(code.co_names):
            references.in_queries.extend(re.findall(_IN_QUERY, " ".join(texts)))
    return references


def _imports(steps: list[dis.Instruction]) -> Iterator[str]:
    """Yield the modules of `import` statements. Their number of dots is loaded two steps before."""
    for level, step in zip(steps, steps[2:], strict=False):
        if step.opname == "IMPORT_NAME":
            yield "." * level.argval + step.argval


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
    """Yield names such as `_base` in `if _base is None: _base = connect()`."""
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
            container = ""  # the next item is not set in it
