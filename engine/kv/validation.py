"""Validation of decoded request frames, before any request of the frame is carried out.

Only types and shapes are checked. A well-formed request with invalid arguments is answered with
`INVALID`.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import call
from typing import Any, TypeGuard

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.containers import KIND_NAMES, PACKED, is_container_id, unpack_rows

Check = Callable[[object], bool]
Operations = dict[int, tuple[Check, ...]]
"""Operations by op code, with a check for each argument."""

UNPACK_ERRORS = (ValueError, TypeError, RecursionError, OverflowError)
"""Errors that msgpack raises for data that does not follow the protocol."""


def _bytes(value: object) -> bool:
    return type(value) is bytes


def _bytes_or_nil(value: object) -> bool:
    return value is None or type(value) is bytes


def _non_negative(value: object) -> bool:
    return type(value) is int and 0 <= value <= commands.INTEGER_MAX


def _lease(value: object) -> bool:
    return type(value) is int and commands.KEEP_LEASE <= value <= commands.INTEGER_MAX


def _limits(value: object) -> bool:
    return type(value) is tuple and all(item is None or _non_negative(item) for item in value)


def well_formed_compare(value: object) -> bool:
    if type(value) is not tuple or len(value) != 4:
        return False
    key, target, operator, operand = value
    if not (type(key) is bytes and _non_negative(target) and _non_negative(operator)):
        return False
    if target == commands.VALUE:
        is_equality = operator in (commands.EQUAL, commands.NOT_EQUAL)
        valid = _bytes(operand) or (operand is None and is_equality)
    else:
        valid = target <= commands.LEASE and _non_negative(operand)
    return valid and operator <= commands.GREATER


def _compares(value: object) -> bool:
    return type(value) is tuple and all(map(well_formed_compare, value))


def _branch(value: object) -> bool:
    return type(value) is tuple and all(well_formed_command(item, TXN_OPERATIONS) for item in value)


def _has_only(value: Any, *kinds: type) -> bool:
    return type(value) is tuple and set(map(type, value)).issubset(kinds)


def _rows_of(*shapes: tuple[type, ...]) -> Check:
    """Return a function that checks a list of rows: the field types of each row must match one of
    `shapes`."""
    return lambda value: (
        type(value) is tuple
        and all(type(row) is tuple and tuple(map(type, row)) in shapes for row in value)
    )


_ranges = _rows_of((bytes, bytes, bytes), (bytes, bytes, type(None)))


def _guards(value: object) -> bool:
    if type(value) is not tuple or len(value) != 2:
        return False
    return _has_only(value[0], bytes) and _has_only(value[1], int)


def _write(write: object) -> bool:
    if type(write) is not tuple or len(write) not in (7, 8):
        return False
    key, kind, value, ttl, at, rows, values = write[:7]
    if not (type(key) is bytes and type(kind) is int and _lease(ttl) and _non_negative(at)):
        return False
    if len(write) > 7 and not (kind > 0 and _bytes(value) and is_container_id(value)):
        return False
    if kind <= 0:
        return kind >= commands.KEEP_VALUE and _bytes_or_nil(value) and rows == values == ()
    if kind >= len(KIND_NAMES) or type(value) is not bytes:
        return False
    if value.startswith(PACKED):
        return rows == values == () and _has_packed_rows(value)
    has_rows = _has_only(rows, bytes) and _has_only(values, bytes, type(None))
    has_ranges = len(write) == 7 or _ranges(write[7])
    return is_container_id(value) and has_rows and len(rows) == len(values) and has_ranges


def _has_packed_rows(value: bytes) -> bool:
    try:
        rows = unpack_rows(value)
    except UNPACK_ERRORS:
        return False
    return type(rows) is dict and {*map(type, rows), *map(type, rows.values())} == {bytes}


def _writes(value: object) -> bool:
    if type(value) is not tuple or not all(map(_write, value)):
        return False
    return len({write[0] for write in value}) == len(value)


_answer_rows = _rows_of((bytes, int, bytes))


def _answers(value: Any) -> bool:
    return _answer_rows(value) and all(
        len(row[0]) == commands.SESSION_BYTES and 0 < row[1] < 1 << 63 for row in value
    )


_CHECKS: dict[str, Check] = {
    **dict.fromkeys(("key", "start", "value", "addition", "row"), _bytes),
    **dict.fromkeys(("end", "expected"), _bytes_or_nil),
    **dict.fromkeys(("then", "else"), _branch),
    "lease": _lease,
    "limits": _limits,
    "compares": _compares,
    "guards": _guards,
    "counts": _rows_of((bytes, bytes, int), (bytes, bytes, int, int)),
    "writes": _writes,
    "answers": _answers,
    "messages": _rows_of((bytes, bytes)),
}
"""Checks of the arguments that are not plain integers, by their names in `commands.OPERATIONS`."""


def _operations(is_included: Callable[[commands.Operation], bool]) -> Operations:
    return {
        row.code: tuple(_CHECKS.get(name, _non_negative) for name in row.arguments.split())
        for row in filter(is_included, commands.OPERATIONS.values())
    }


WRITES = _operations(lambda row: row.is_write)
READS = _operations(lambda row: not row.is_write)
TXN_OPERATIONS = _operations(lambda row: row.in_txn)

assert commands.LESS < commands.GREATER  # the greatest operator


def well_formed_command(value: object, known: Operations) -> bool:
    """Return whether a value is [op, argument, …] of one of these operations."""
    if type(value) is not tuple or not value or type(value[0]) is not int:
        return False
    checks = known.get(value[0])
    if checks is None or len(checks) != len(value) - 1:
        return False
    return all(map(call, checks, value[1:]))


def _request(value: object) -> bool:
    if type(value) is not tuple or len(value) < 3:
        return False
    session, sequence = value[:2]
    return (
        type(session) is bytes
        and len(session) in (0, commands.SESSION_BYTES)
        and _non_negative(sequence)
        and sequence > 0
        and well_formed_command(value[2:], WRITES)
    )


def _read(value: object) -> bool:
    return well_formed_command(value, READS)


def _frame(message: object, part: Check) -> bool:
    return (
        type(message) is tuple
        and 2 <= len(message) <= commands.FRAME_REQUESTS_MAX + 1
        and type(message[0]) is int
        and all(map(part, message[1:]))
    )


def well_formed_write(message: object) -> TypeGuard[tuple[Any, ...]]:
    """Return whether a decoded message is [number, request, …]."""
    return _frame(message, _request)


def well_formed_read(message: object) -> TypeGuard[tuple[Any, ...]]:
    """Return whether a decoded message is [number, read, …]."""
    return _frame(message, _read)


def unpack_frame(frame: bytes) -> object:
    """Decode a frame. Returns None if it is not valid msgpack."""
    try:
        return msgpack.unpackb(frame, use_list=False, strict_map_key=True, max_ext_len=0)
    except UNPACK_ERRORS:
        return None


def write_requests(frame: bytes) -> tuple[commands.Command, ...]:
    """Return the requests in a frame of writes; a malformed frame has none."""
    message = unpack_frame(frame)
    return tuple(message[1:]) if well_formed_write(message) else ()
