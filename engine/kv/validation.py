"""Validation of decoded request frames, before any request of the frame is carried out.

Only types and shapes are checked. A well-formed request with invalid arguments is answered with
`INVALID`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands

Check = Callable[[Any], bool]
Operations = dict[int, tuple[Check, ...]]
"""Operations by op code, with a check for each argument."""

UNPACK_ERRORS = (ValueError, TypeError, RecursionError, OverflowError)
"""Errors that msgpack raises for data that does not follow the protocol."""


def _bytes(value: Any) -> bool:
    return type(value) is bytes


def _bytes_or_nil(value: Any) -> bool:
    return value is None or type(value) is bytes


def _non_negative(value: Any) -> bool:
    return type(value) is int and 0 <= value <= commands.INTEGER_MAX


def _lease(value: Any) -> bool:
    return type(value) is int and commands.KEEP_LEASE <= value <= commands.INTEGER_MAX


def _limits(value: Any) -> bool:
    return type(value) is tuple and all(item is None or _non_negative(item) for item in value)


def _compare(value: Any) -> bool:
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


def _compares(value: Any) -> bool:
    return type(value) is tuple and all(map(_compare, value))


def _branch(value: Any) -> bool:
    return type(value) is tuple and all(_command(item, TXN_OPERATIONS) for item in value)


_TXN_WRITES: Operations = {
    commands.PUT: (_bytes, _bytes, _lease),
    commands.APPEND: (_bytes, _bytes),
    commands.DELETE: (_bytes,),
    commands.DELETE_RANGE: (_bytes, _bytes_or_nil),
}
_TXN_READS: Operations = {
    commands.GET: (_bytes,),
    commands.RANGE: (_bytes, _bytes_or_nil, _non_negative, _non_negative),
}
TXN_OPERATIONS = _TXN_WRITES | _TXN_READS
"""Operations that a transaction may contain."""

WRITES: Operations = _TXN_WRITES | {
    commands.CAS_VALUE: (_bytes, _bytes_or_nil, _bytes, _lease),
    commands.CAS_REVISION: (_bytes, _non_negative, _bytes, _lease),
    commands.PUT_VERSION: (_bytes, _bytes, _non_negative),
    commands.TXN: (_compares, _branch, _branch),
    commands.LEASE_GRANT: (_non_negative, _non_negative),
    commands.LEASE_REVOKE: (_non_negative,),
    commands.LEASE_KEEP_ALIVE: (_non_negative,),
    commands.CONFIGURE: (_limits,),
    commands.COMPACT: (_non_negative,),
    commands.END_SESSION: (),
}

READS: Operations = _TXN_READS | {
    commands.LEASE_GET: (_non_negative,),
    commands.LEASES: (_non_negative,),
    commands.LIMITS: (),
    commands.INFO: (),
}

assert commands.LESS < commands.GREATER  # the greatest operator


def _command(value: Any, known: Operations) -> bool:
    if type(value) is not tuple or not value or type(value[0]) is not int:
        return False
    checks = known.get(value[0])
    if checks is None or len(checks) != len(value) - 1:
        return False
    return all(check(item) for check, item in zip(checks, value[1:], strict=True))


def _request(value: Any) -> bool:
    if type(value) is not tuple or len(value) < 3:
        return False
    session, sequence = value[:2]
    return (
        type(session) is bytes
        and len(session) in (0, commands.SESSION_BYTES)
        and _non_negative(sequence)
        and sequence > 0
        and _command(value[2:], WRITES)
    )


def _read(value: Any) -> bool:
    return _command(value, READS)


def _frame(message: Any, part: Check) -> bool:
    return (
        type(message) is tuple
        and 2 <= len(message) <= commands.FRAME_REQUESTS_MAX + 1
        and type(message[0]) is int
        and all(map(part, message[1:]))
    )


def well_formed_write(message: Any) -> bool:
    """Return whether a decoded message is [number, request, …]."""
    return _frame(message, _request)


def well_formed_read(message: Any) -> bool:
    """Return whether a decoded message is [number, read, …]."""
    return _frame(message, _read)


def unpack_frame(frame: bytes) -> Any:
    """Decode a frame. Returns None if it is not valid msgpack."""
    try:
        return msgpack.unpackb(frame, use_list=False, strict_map_key=True, max_ext_len=0)
    except UNPACK_ERRORS:
        return None


def write_requests(frame: bytes) -> tuple[Any, ...]:
    """Return the requests in a frame of writes; a malformed frame has none."""
    message = unpack_frame(frame)
    return tuple(message[1:]) if well_formed_write(message) else ()
