"""Messages with which the replicas of a class compare their digests (running checksums), and repair
a replica that differs.

They also use the store's `StateDigest`, whose index field then holds a revision.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from engine.record import Record
from engine.wire.codec import register_message


@register_message(229)
class CommandTrail(Record):
    """Checksums of a replica's latest commands, up to command number `last` (see
    `engine.replicated.trail`). A follower sends them when the running checksum that the leader has
    sent in a `StateDigest` differs from its own."""

    last: int
    rows: tuple[tuple[int, str, int, int, int], ...]


@register_message(76)
class GetClassDigest(Record):
    """Request of the leader for a follower's digest, answered with `ClassDigest`. `needs_repair`
    orders the follower to fetch the leader's state, because it differs from the majority."""

    needs_repair: bool


@register_message(77)
class ClassDigest(Record):
    """A follower's digest (running checksum) after command number `revision`.

    `needs_entry` asks the leader to append an empty log entry. A follower that has just been
    repaired needs one, since it can save its new state only in a snapshot of a later entry.
    """

    revision: int
    digest: int
    needs_entry: bool


@register_message(78)
class GetClassState(Record):
    """Request of a follower under repair for the leader's encoded state, from byte `offset` on.
    With offset 0, the leader captures its current state anew."""

    offset: int


@register_message(79)
class ClassState(Record):
    """Reply to `GetClassState`: the bytes from `offset` on of the leader's state after log entry
    `last`. The whole state is a msgpack list of snapshot chunks, and has `size` bytes."""

    last: int
    size: int
    offset: int
    data: bytes
