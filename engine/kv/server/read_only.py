"""Request frames that a replica refuses: writes of readers, and operations of a newer release."""

from __future__ import annotations

from engine.kv import commands
from engine.kv.format_level import FIRST_LEVEL, WRITE_LEVELS, refusal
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
        op = request[2] if type(request) is tuple and len(request) > 2 else None
        if type(op) is not int or op < commands.PUT or op in READS:
            continue
        if op not in WRITE_LEVELS or WRITE_LEVELS[op] > FIRST_LEVEL:
            return refusal_frame(frame, refusal(f"operation {op}"))
    return None


def _is_reading_txn(command: commands.Command) -> bool:
    if command[0] != commands.TXN:
        return False
    _, _, then, otherwise = command
    return all(operation[0] in READS for operation in (*then, *otherwise))
