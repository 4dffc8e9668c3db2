"""Messages between clients and servers of the primary/backup store."""

# No postponed annotations here: the codec reads the types, and would have to compile text.
from engine.record import Record
from engine.wire.codec import register_message

GET, PUT, APPEND = "get", "put", "append"

OK = "ok"
NO_KEY = "no key"
TOO_LARGE = "too large"
"""Status of an `Answer`: the key or the value (after an append) exceeds its limit, and nothing was
changed."""
WRONG_SERVER = "wrong server"
"""Status of an `Answer`: as far as the server knows, it is not the primary. This attempt was not
executed."""
FORGOTTEN = "forgotten"
"""Status of an `Answer`: the server has evicted the client's session. This attempt was not
executed, but an earlier attempt may have been."""

KEY_CHARACTERS_MAX = 512
VALUE_CHARACTERS_MAX = 1 << 20


@register_message(112)
class Operation(Record):
    """A client's request to the store. The client numbers its requests from 1 in `sequence`, and a
    retry keeps its number."""

    client: int
    sequence: int
    verb: str
    key: str
    value: str


@register_message(113)
class Answer(Record):
    """A store server's response to a client. `status` is `OK`, `NO_KEY`, `TOO_LARGE`,
    `WRONG_SERVER` or `FORGOTTEN`. `value` is the result of a get."""

    client: int
    sequence: int
    status: str
    value: str


@register_message(114)
class Forward(Record):
    """Operations that the primary of `view` forwards to its backup. They are numbered consecutively
    from `first`, and must be applied in that order."""

    view: int
    first: int
    operations: tuple[Operation, ...]


@register_message(115)
class ForwardAck(Record):
    """Message from the backup of `view` to the primary: the backup has applied the first
    `applied_count` operations."""

    view: int
    applied_count: int


class SessionRow(Record):
    """The last response to a client, as it is sent to a new backup."""

    client: int
    sequence: int
    status: str
    value: str


@register_message(116)
class CopyChunk(Record):
    """Snapshot chunk from the primary of `view`: a part of all its data after operation
    `applied_count`.

    The chunks are numbered from 0; the `last` one completes the copy.
    """

    view: int
    chunk: int
    last: bool
    applied_count: int
    rows: tuple[tuple[str, str], ...]
    sessions: tuple[SessionRow, ...]


@register_message(117)
class CopyAck(Record):
    """Acknowledgement of the backup of `view`: it has this chunk and all before it."""

    view: int
    chunk: int
