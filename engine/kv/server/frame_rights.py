"""Checks the requests in a client's frame against the table of rights (`engine.replica.rights`),
and builds the answers that refuse them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeGuard

from engine.kv import commands
from engine.kv.format_level import FIRST_LEVEL, refusal
from engine.kv.messages import EXECUTE, LOCAL, READ, WRITE
from engine.kv.validation import unpack_frame, well_formed_write
from engine.record import Record
from engine.replica import rights
from engine.wire.key_roles import CLIENT, READ_ONLY_KEY, READER

OPERATION_NAMES = {code: row.name for code, row in commands.OPERATIONS.items()} | {31: "call"}
"""Names of the op codes in the table of rights; 31 is `engine.replicated.calls.CALL`."""
CONTROLLER_NEEDS_ADMIN = (
    "this key has the role client, but only the admin's key may change the shard controller"
)
_SEND_ALONE = commands.TOO_LARGE, "answer"
"""Answer that makes a client resend the request alone, not batched with others."""


def _mask(role: str) -> int:
    return sum(1 << op for op, name in OPERATION_NAMES.items() if not rights.refusal(role, name))


CLIENT_OPERATIONS = _mask(CLIENT)
"""Bit mask of the op codes that every client and admin may send, so that frames with only these
skip the check of rights."""
CONTROLLER_OPERATIONS = _mask(READER) & ~(1 << commands.TXN | 1 << commands.SCAN)
"""Bit mask of the op codes that skip the check of rights at the shard controller: only reads. TXN
and SCAN are left out, because they are sent as writes. Even if they only read, they must have their
session removed, so that they add nothing to the session table."""


class Verdict(Record):
    """Result of checking the rights for a request frame: either the `frame` to carry out, or the
    `answer` that refuses it. Both are None if the frame is malformed."""

    frame: bytes | None
    answer: bytes | None = None


def check_frame(role: str, mode: object, frame: bytes, *, is_controller: bool) -> Verdict:
    """Check whether `role` may send every operation in a request frame. If one is refused, none is
    carried out, and the answer makes the client resend the allowed ones."""
    if is_controller and role == CLIENT:
        return _check_frame(READER, mode, frame, CONTROLLER_NEEDS_ADMIN)
    return _check_frame(role, mode, frame, READ_ONLY_KEY if role == READER else "")


def _check_frame(role: str, mode: object, frame: bytes, read_only_reason: str) -> Verdict:
    if mode not in (WRITE, READ, LOCAL):
        reason = rights.refusal(role, "execute" if mode == EXECUTE else "frame of this mode")
        if not reason:
            return Verdict(frame)
        return Verdict(None, refusal_frame(frame, read_only_reason or reason))
    message = unpack_frame(frame)
    if not _is_frame(message):
        return Verdict(None if role == READER else frame)  # the state machine drops it
    number, *requests = message
    if mode == WRITE:
        requests = [request[2:] if type(request) is tuple else None for request in requests]
    reasons = [_refusal(role, request, is_write=mode == WRITE) for request in requests]
    if any(reasons):
        answers = [
            (commands.REFUSED, read_only_reason or reason) if reason else _SEND_ALONE
            for reason in reasons
        ]
        return Verdict(None, commands.pack_frame(number, *answers))
    if role != READER or mode != WRITE:
        return Verdict(frame)
    if not well_formed_write(message):
        return Verdict(None, refusal_frame(frame, read_only_reason))
    # A reader's transactions and scans only read. Remove their sessions, which the store would
    # otherwise record.
    return Verdict(commands.pack_frame(number, *[commands.request(b"", 1, r) for r in requests]))


def _refusal(role: str, command: object, *, is_write: bool) -> str:
    """Return why `role` may not send `command` in a frame of writes (`is_write`) or of reads; "" if
    it may."""
    ops = list(_op_codes(command))
    for op in ops:
        if op not in OPERATION_NAMES:
            return refusal(f"operation {op}")
        if reason := rights.refusal(role, OPERATION_NAMES[op]):
            return reason
    if ops and (ops[0] < commands.GET) != is_write:
        return f"{OPERATION_NAMES[ops[0]]} is not a {'write' if is_write else 'read'}"
    return ""


def _is_frame(message: object) -> TypeGuard[tuple[Any, ...]]:
    """Return whether a decoded message has the shape of a request frame: an integer followed by a
    permitted number of requests."""
    if type(message) is not tuple or not 2 <= len(message) <= commands.FRAME_REQUESTS_MAX + 1:
        return False
    return type(message[0]) is int


def refusal_frame(frame: bytes, reason: str) -> bytes | None:
    """Return the answer frame that refuses all requests of a frame, or None if it is malformed."""
    message = unpack_frame(frame)
    if not _is_frame(message):
        return None
    return commands.pack_frame(message[0], *[(commands.REFUSED, reason)] * (len(message) - 1))


def newer_operation_refusal(frame: bytes) -> bytes | None:
    """Build the answer to `frame`, a batch of writes that the state machine has dropped because one
    operation is too new for the group's format level. Return None if the frame is malformed, or has
    only operations of level 1.

    The answer refuses the new operations, even those that this release does not know. It makes the
    client resend the other requests instead of refusing them, since an earlier attempt may have
    carried them out.
    """
    message = unpack_frame(frame)
    if not _is_frame(message):
        return None
    answers = [_newer_operation_answer(request) for request in message[1:]]
    if all(answer is _SEND_ALONE for answer in answers):
        return None
    return commands.pack_frame(message[0], *answers)


def _newer_operation_answer(request: object) -> commands.Answer:
    for op in _op_codes(request[2:] if type(request) is tuple else None):
        row = commands.OPERATIONS.get(op)
        if op >= commands.PUT and (row is None or row.level > FIRST_LEVEL):
            return commands.REFUSED, refusal(f"operation {op}")
    return _SEND_ALONE


def _op_codes(command: object, *, is_in_txn: bool = False) -> Iterator[int]:
    """Yield the op code of a command and, for a transaction, the op codes in both branches.
    Malformed parts are skipped."""
    if type(command) is not tuple or not command or type(command[0]) is not int:
        return
    yield command[0]
    if command[0] == commands.TXN and not is_in_txn:
        for branch in command[2:4]:
            if type(branch) is tuple:
                for operation in branch:
                    yield from _op_codes(operation, is_in_txn=True)
