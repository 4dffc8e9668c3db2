"""Messages between clients and servers of the lock service."""

# No postponed annotations here: the codec reads the types, and would have to compile text.
from engine.record import Record
from engine.wire.codec import register_message

ACQUIRE, RELEASE = "acquire", "release"

DONE = "done"
"""Status of an `Answer`: the operation was executed, and `changed` says whether it had an
effect."""
FORGOTTEN = "forgotten"
"""Status of an `Answer`: the server has evicted the client's session. This attempt was not
executed, but an earlier attempt may have been."""
RETIRED = "retired"
"""Status of an `Answer`: the server has stopped serving for good, and did not execute the
operation."""

INVALID = "invalid"
"""Status of an `Answer`: the verb or the lock's name is invalid, and nothing was executed."""
NAME_CHARACTERS_MAX = 512


@register_message(80)
class Operation(Record):
    """A client's request to lock or unlock. The client numbers its requests from 1 in `sequence`,
    and a retry keeps its number."""

    client: int
    sequence: int
    verb: str
    name: str


@register_message(81)
class Answer(Record):
    """A lock server's response to a client. `status` is `DONE`, `FORGOTTEN`, `RETIRED` or
    `INVALID`."""

    client: int
    sequence: int
    status: str
    changed: bool


@register_message(82)
class Forward(Record):
    """Operations that the primary forwards to its backup. They are numbered consecutively from
    `first`, and must be applied in that order."""

    first: int
    operations: tuple[Operation, ...]


@register_message(83)
class ForwardAck(Record):
    """Message from the backup to the primary: it has applied the first `applied_count`
    operations."""

    applied_count: int


@register_message(84)
class ServingAlone(Record):
    """Message from the primary to the backup: the primary now serves without the backup, so the
    backup's state is out of date."""


@register_message(85)
class ForwardRefused(Record):
    """The backup's reply to a forwarded operation after it has taken over. It tells the receiver
    that it is no longer the primary."""
