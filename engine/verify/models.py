"""Sequential models: what one copy of one key, used by one client at a time, would answer.

=========  ==================================================================================
register   `read` (or `get`) → value; `write` (or `put`) VALUE; `cas` OLD NEW → true or false.
           null at first
append     `get` → text; `put` TEXT; `append` TEXT. A missing text is the empty one
versioned  `get` → [value, version], or null if there is no key; `put` VALUE VERSION → "ok",
           "version" (the key has another one), "nokey" (only version 0 creates a key), or "maybe"
lock       `acquire` [HOLDER] → true or false; `release` [HOLDER] → true or false. The holder is
           the client unless it is named; only the holder can release
=========  ==================================================================================

The results of `write`, `put` and `append` are ignored, except for `put` with a version. Each model
is implemented twice: as `step` in Python, for one operation at a time, and as `table` for the
kernel (`ext/checker/histories.pyx`). The tests compare the two.

"maybe" is the labs' ErrMaybe: the client repeated its request and the version did not match. Either
the first request was applied, or the version had never matched.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, ClassVar, Protocol

from engine.kernels import histories
from engine.kernels.histories import NO_ARGUMENT, VERSION_MAX
from engine.kernels.linearizability import PrefixTree
from engine.record import Record
from engine.verify.history import Operation, OperationCheck, is_int, operation_args

TransitionTable = tuple[bytes, int, PrefixTree | None, list[bytes] | None]
"""A model and its operations, encoded for the compiled search: the arguments `steps`, `initial`,
`tree` and `texts` of `engine.kernels.linearizability.search`."""


# --- valid arguments and results -----------------------------------------------------------------


class ValueType(Record):
    """Values that an argument or a result may have, and their description."""

    contains: Callable[[Any], bool]
    description: str


def _is_value(value: Any) -> bool:
    return value is None or isinstance(value, str) or is_int(value)


def _is_version(value: Any) -> bool:
    return is_int(value) and 0 <= value <= VERSION_MAX


def _is_versioned(value: Any) -> bool:
    if value is None:
        return True
    is_pair = isinstance(value, tuple) and len(value) == 2
    return is_pair and _is_value(value[0]) and _is_version(value[1]) and value[1] > 0


ARGUMENT = ValueType(_is_value, "a text or whole number")
VALUE = ValueType(_is_value, "a value")
TEXT = ValueType(lambda value: value is None or isinstance(value, str), "a text")
FLAG = ValueType(lambda value: isinstance(value, bool), "true or false")
VERSIONED = ValueType(_is_versioned, "[value, version], or null")
PUT_RESULT = ValueType(
    lambda value: value in ("ok", "version", "nokey", "maybe"), "ok, version, nokey or maybe"
)
IGNORED = ValueType(lambda value: True, "")


class Signature(Record):
    """Number and types of an operation's arguments, and the type of its result. With `optional`,
    the arguments may be left out."""

    argument_count: int
    result: ValueType = IGNORED
    argument: ValueType = ARGUMENT
    optional: bool = False


class TableModel(Protocol):
    """A model whose operations can be encoded as a table, so that the compiled search needs no
    calls into Python."""

    initial: Hashable
    signatures: ClassVar[dict[str, Signature]]

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]: ...
    def table(self, operations: tuple[Operation, ...]) -> TransitionTable: ...

    def validator(self) -> OperationCheck:
        """Return a function that checks an operation as `problem` does, but is faster for many
        operations."""
        return histories.TypeCache(self.problem).problem

    def problem(self, operation: Operation) -> str:
        """Return why an operation is invalid, or ""."""
        kind, result = operation.kind, operation.result
        signature = self.signatures.get(kind)
        if signature is None:
            return f"this model has no {kind!r}; it has {', '.join(self.signatures)}"
        count = signature.argument_count
        may_be_empty = signature.optional or not count
        if not (may_be_empty and operation.argument in NO_ARGUMENT):
            arguments = operation_args(operation)
            if len(arguments) != count:
                return f"{kind} takes {count} arguments, not {len(arguments)}"
            for value in arguments:
                if not signature.argument.contains(value):
                    return f"{kind} of {value!r}, which is not {signature.argument.description}"
        if operation.completed and not signature.result.contains(result):
            return f"the result of {kind} is {result!r}, not {signature.result.description}"
        return ""


# --- models --------------------------------------------------------------------------------------


class Register(TableModel):
    """A value with read, write, and compare-and-set."""

    initial: Hashable = None
    signatures: ClassVar = {
        "read": Signature(0, VALUE),
        "get": Signature(0, VALUE),
        "write": Signature(1),
        "put": Signature(1),
        "cas": Signature(2, FLAG),
    }

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        argument, result = operation.argument, operation.result
        match operation.kind:
            case "write" | "put":
                return True, argument
            case "cas":
                matches = state == argument[0]
                is_legal = not operation.completed or result == matches
                return is_legal, argument[1] if matches else state
        return not operation.completed or result == state, state

    def table(self, operations: tuple[Operation, ...]) -> TransitionTable:
        return histories.register_steps(operations), 0, None, None


class Append(TableModel):
    """A text with get, put and append."""

    initial: Hashable = ""
    signatures: ClassVar = {
        "get": Signature(0, TEXT),
        "put": Signature(1, argument=TEXT),
        "append": Signature(1, argument=TEXT),
    }

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        match operation.kind:
            case "put":
                return True, operation.argument or ""
            case "append":
                return True, state + (operation.argument or "")
        return not operation.completed or (operation.result or "") == state, state

    def table(self, operations: tuple[Operation, ...]) -> TransitionTable:
        tree = PrefixTree()
        steps, texts = histories.append_steps(operations, tree)
        return steps, 0, tree, texts


class Versioned(TableModel):
    """A value with a version; a put must name the current version. The state None means that there
    is no key."""

    initial: Hashable = None
    signatures: ClassVar = {"get": Signature(0, VERSIONED), "put": Signature(2, PUT_RESULT)}

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        completed, result = operation.completed, operation.result
        if operation.kind != "put":
            return not completed or result == state, state
        value, expected = operation.argument
        if expected == (0 if state is None else state[1]):
            return not completed or result in ("ok", "maybe"), (value, expected + 1)
        return not completed or result in ("maybe", "nokey" if state is None else "version"), state

    def table(self, operations: tuple[Operation, ...]) -> TransitionTable:
        return histories.versioned_steps(operations), 0, None, None

    def validator(self) -> OperationCheck:
        return self.problem  # it depends on values, not only on their types

    def problem(self, operation: Operation) -> str:
        match operation.kind, operation.argument:
            case "put", (value, version) if _is_value(value) and not _is_version(version):
                return "a put names a version ≥ 0"
        return super().problem(operation)


class Lock(TableModel):
    """A lock that only its holder can release. The state None means that it is free."""

    initial: Hashable = None
    signatures: ClassVar = dict.fromkeys(("acquire", "release"), Signature(1, FLAG, optional=True))

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        holder, result = _holder(operation), operation.result
        before, after = (None, holder) if operation.kind == "acquire" else (holder, None)
        changes = state == before
        return not operation.completed or result == changes, after if changes else state

    def table(self, operations: tuple[Operation, ...]) -> TransitionTable:
        return histories.lock_steps(operations), 0, None, None


MODELS: dict[str, TableModel] = {
    "register": Register(),
    "append": Append(),
    "versioned": Versioned(),
    "lock": Lock(),
}


def _holder(operation: Operation) -> Any:
    named = operation.argument not in NO_ARGUMENT
    return operation.argument if named else ("client", operation.client)
