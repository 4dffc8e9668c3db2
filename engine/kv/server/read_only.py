"""Request frames that a replica refuses: writes of readers, and operations of a newer release."""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv import commands
from engine.kv.format_level import FIRST_LEVEL, refusal
from engine.kv.messages import WRITE
from engine.kv.validation import READS, unpack_frame, well_formed_read, well_formed_write
from engine.wire.read_only import READ_ONLY_KEY


def allowed_frame(mode: int, frame: bytes) -> bytes | None:
    """Return the frame to carry out for a reader, or None if it could change something.

    Transactions are sent as writes even if they only read. Those are carried out without their
    session, which the store would otherwise keep.
    """
    message = unpack_frame(frame)
    if mode != WRITE:
        return frame if well_formed_read(message) else None
    if not well_formed_write(message):
        return None
    requests = [request[2:] for request in message[1:]]
    if not all(map(_is_reading_txn, requests)):
        return None
    return commands.pack_frame(message[0], *[commands.request(b"", 1, one) for one in requests])


def refusal_frame(frame: bytes, reason: str = READ_ONLY_KEY) -> bytes | None:
    """Return the answer frame that refuses all requests of a frame, or None if it is malformed."""
    message = unpack_frame(frame)
    if type(message) is not tuple or not 2 <= len(message) <= commands.FRAME_REQUESTS_MAX + 1:
        return None
    if type(message[0]) is not int:
        return None
    return commands.pack_frame(message[0], *[(commands.REFUSED, reason)] * (len(message) - 1))


def newer_operation_refusal(frame: bytes) -> bytes | None:
    """Return the answer to a frame of writes that the state machine has dropped, if the reason is
    an operation above the first format level, known to this release or not."""
    message = unpack_frame(frame)
    for request in message[1:] if type(message) is tuple else ():
        for op in _op_codes(request[2:] if type(request) is tuple else None):
            row = commands.OPERATIONS.get(op)
            if op >= commands.PUT and (row is None or row.level > FIRST_LEVEL):
                return refusal_frame(frame, refusal(f"operation {op}"))
    return None


def _op_codes(command: object, *, is_in_txn: bool = False) -> Iterator[int]:
    """Yield the op code of a command that may be malformed, and those in its branches."""
    if type(command) is tuple and command and type(command[0]) is int:
        yield command[0]
        for branch in command[2:4] if command[0] == commands.TXN and not is_in_txn else ():
            for operation in branch if type(branch) is tuple else ():
                yield from _op_codes(operation, is_in_txn=True)


def _is_reading_txn(command: commands.Command) -> bool:
    operations = commands.operations_in(command)
    return command[0] == commands.TXN and all(operation[0] in READS for operation in operations)
