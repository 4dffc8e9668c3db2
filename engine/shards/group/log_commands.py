"""Commands that a group of replicas appends to its own log to follow configurations and move
shards.

Grammar of an entry's body::

    entry = 2:u8 kind:u8 body        the message of this kind

All other entries of a sharded store are those of `engine.kv.commands`. `time` is the replicated
time of the leader, as in those. `since` is the number of the configuration that assigned the shard
to its next owner; it identifies a move, so a command that arrives too late has no effect.
"""

# No `from __future__ import annotations` here: the codec needs the types.

from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.shards.registry import Registry
from engine.wire.codec import DecodeError, decode, encode, register_message

COMMAND_VERSION = 2
"""First byte of a log entry that holds a sharding command. It tells such entries from ordinary
key/value entries."""
SNAPSHOT_CHUNK = -1

ShardItem = tuple[int, tuple[bytes, ...]]
"""Item in the transfer of a shard to another group. It is either a snapshot chunk, as
(`SNAPSHOT_CHUNK`, (chunk,)), or a log entry that followed the snapshot, as (time, request frames).
"""


def item_bytes(item: ShardItem) -> int:
    """Return the size in bytes of one item of a shard transfer: a snapshot chunk, or the frames of
    a log entry."""
    return sum(map(len, item[1]))


@register_message(190)
class EnableSharding(Record):
    """Log command that turns an unsharded store into group number `group` of a sharded store. With
    `holds_all` it keeps its keys and starts with all shards. Otherwise it must be empty, and
    receives shards from the other groups."""

    time: int
    group: int
    shard_count: int
    controllers: tuple[str, ...]
    holds_all: bool


@register_message(191)
class AdoptConfiguration(Record):
    """Log command that makes the group adopt the next shard configuration."""

    time: int
    configuration: ShardConfiguration


@register_message(192)
class LoadShard(Record):
    """Log command that loads the next items (snapshot chunks and log entries) of a shard that is
    being copied from another group. `copy` identifies the transfer, and `position` is the index of
    the first item in it.

    Only the last command of a transfer has a `digest`, the checksum of the shard. If the loaded
    shard matches it, this group starts to serve the shard.
    """

    time: int
    shard: int
    since: int
    copy: int
    position: int
    items: tuple[ShardItem, ...]
    digest: int | None


@register_message(193)
class FreezeShard(Record):
    """Log command that makes this group stop serving a shard, so that `group` can take it over."""

    time: int
    shard: int
    since: int
    group: int


@register_message(194)
class ResumeShard(Record):
    """Log command that makes this group serve a shard again after it had stopped doing so for a
    handover, because the intended new owner will never take it over."""

    time: int
    shard: int
    since: int


@register_message(195)
class DeleteShard(Record):
    """Log command that deletes this group's copy of a shard that it has handed over, once the new
    owner has stored the shard durably."""

    time: int
    shard: int
    since: int


@register_message(203)
class RecordIdentities(Record):
    """Log command that sets the group's random identity, unless it has one, and merges `registry`,
    the identities of the store and of all its groups, into those that the group knows. It needs
    format level 2."""

    time: int
    identity: str
    registry: Registry | None


@register_message(207)
class RecordOldLocks(Record):
    """Log command that records which keys, in all shards, may belong to locks taken before the
    store was sharded. It needs format level 2."""

    time: int
    keys: tuple[bytes, ...]


LogCommand = (
    EnableSharding
    | AdoptConfiguration
    | LoadShard
    | FreezeShard
    | ResumeShard
    | DeleteShard
    | RecordIdentities
    | RecordOldLocks
)
_KINDS = frozenset({*range(190, 196), 203, 207})


def encode_command(command: LogCommand) -> bytes:
    """Encode a command as the body of an entry."""
    kind, body = encode(command)
    return bytes((COMMAND_VERSION, kind)) + body


def decode_command(entry: bytes) -> LogCommand | None:
    """Decode the body of a log entry as a sharding command. Return None if it is another kind of
    entry, or is invalid."""
    if len(entry) < 2 or entry[0] != COMMAND_VERSION or entry[1] not in _KINDS:
        return None
    try:
        command = decode(entry[1], memoryview(entry)[2:])
    except DecodeError:
        return None
    return command if isinstance(command, LogCommand) else None
