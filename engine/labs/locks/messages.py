"""Messages between clients and servers of the lock service."""

# No postponed annotations here: the codec reads the types, and would have to compile text.
from engine.record import Record
from engine.wire.codec import register_message

ACQUIRE, RELEASE = "acquire", "release"

DONE = "done"
"""The operation was executed; `changed` is whether it had an effect."""
FORGOTTEN = "forgotten"
"""The server no longer knows the client; nothing was executed now, earlier attempts may have been.
"""
RETIRED = "retired"
"""The server does not serve (any more); nothing was executed."""

INVALID = "invalid"
"""The verb or the lock's name is invalid; nothing was executed."""
NAME_CHARACTERS_MAX = 512


@register_message(80)
class Operation(Record):
    """Request of a client: `sequence` counts its operations from 1; retries keep the number."""

    client: int
    sequence: int
    verb: str
    name: str


@register_message(81)
class Answer(Record):
    """Response to a client. `status` is one of the constants above."""

    client: int
    sequence: int
    status: str
    changed: bool


@register_message(82)
class Forward(Record):
    """Operations that the primary forwards: numbered from `first`, in the order of their effect."""

    first: int
    operations: tuple[Operation, ...]


@register_message(83)
class ForwardAck(Record):
    """Acknowledgement of the backup: every operation up to this number has taken effect."""

    applied_count: int


@register_message(84)
class ServingAlone(Record):
    """Notice of the primary that it serves without the backup, whose state is therefore out of
    date."""


@register_message(85)
class ForwardRefused(Record):
    """Rejection by a backup that serves clients itself, so the sender is no longer the primary."""
