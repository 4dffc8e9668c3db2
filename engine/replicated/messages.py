"""Messages by which the replicas of a class compare their digests, and repair one that differs.

Release 0.3 knows only `CommandTrail`, and `StateDigest` of the store, with a revision as its index.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from engine.record import Record
from engine.wire.codec import register_message


@register_message(229)
class CommandTrail(Record):
    """Rows of `engine.replicated.trail` up to command `last`: the reply to a `StateDigest` from a
    replica that differs from it."""

    last: int
    rows: tuple[tuple[int, str, int, int, int], ...]


@register_message(76)
class GetClassDigest(Record):
    """Request of the leader. `needs_repair` is set if a majority agrees with the leader, and the
    last report of the receiver does not."""

    needs_repair: bool


@register_message(77)
class ClassDigest(Record):
    """Digest of a follower after command `revision`. `needs_entry` is set if it was repaired, and
    can save that only in a snapshot of a later entry."""

    revision: int
    digest: int
    needs_entry: bool


@register_message(78)
class GetClassState(Record):
    """Request for the leader's state from `offset` on; 0 asks for its current one."""

    offset: int


@register_message(79)
class ClassState(Record):
    """Part of the leader's state after entry `last`, which is `size` bytes of msgpack: the chunks
    of a snapshot."""

    last: int
    size: int
    offset: int
    data: bytes
