"""Snapshot format of a group in a sharded store: its own chunks around those of each shard.

Grammar, with the kinds of `engine.kv.state.snapshot_codec` for the chunks of a store::

    snapshot = group identities? old_locks? (shard store)* end
    group    = 16 body                       of a `GroupHead` message, compressed with zlib
    shard    = 17 body                       of a `ShardHead` message
    store    = head leases* … end            a complete snapshot of the shard
    end      = 18
    identities = 19 body                     of a `RecordIdentities` command, from format level 2 on
    old_locks = 20 body                      of a `RecordOldLocks` command, likewise

Shards are in the order of their state (serving, frozen, arriving) and their number. The snapshot of
an arriving shard contains the part that was copied.
"""

# No `from __future__ import annotations` here: the codec needs the types.
import zlib
from collections.abc import Iterator

from engine.errors import DamagedData
from engine.kv.class_data import BINDING_CHUNK, OBJECT_CHUNK, not_a_store
from engine.kv.format_level import FIRST_LEVEL, check_level
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.kv.state.limits import Limits
from engine.kv.state.snapshot_codec import END as STORE_END
from engine.kv.state.snapshot_codec import HEAD, restore_snapshot
from engine.kv.state.state_machine import KvStateMachine
from engine.record import Record
from engine.sansio import Nanos
from engine.shards.group.group_state import GroupState
from engine.shards.group.held_shards import ArrivingShard, FrozenShard
from engine.shards.group.log_commands import RecordIdentities, RecordOldLocks
from engine.wire.codec import DecodeError, decode_as, encode, register_message

VERSION = FIRST_LEVEL
"""Lowest valid version of a group's snapshot. A snapshot's version is the format level that the
group had when it was written."""
GROUP, SHARD, END, IDENTITIES, OLD_LOCKS = 16, 17, 18, 19, 20
_SERVING, _FROZEN, _ARRIVING = range(3)
_GROUP_KIND, _SHARD_KIND = 196, 197


@register_message(_GROUP_KIND)
class GroupHead(Record):
    """First chunk of a group's snapshot, with the fields of its `GroupState`. For each shard,
    `received` has the number of the configuration in which the group last took it over, or -1."""

    version: int
    raft_group: int
    group: int
    time: int
    digest: int
    configuration: ShardConfiguration
    received: tuple[int, ...]
    owner_history: tuple[tuple[int, ...], ...]
    endpoints: dict[int, GroupEndpoints]
    limits: tuple[int, ...]


@register_message(_SHARD_KIND)
class ShardHead(Record):
    """Chunk that precedes each shard in a group's snapshot. The fields that apply depend on
    `state`:

    * serving: `offset` is the shard's clock minus the group's clock.
    * frozen (no longer served, and kept for handover): `group` is the shard's new owner.
    * arriving (from another group): `copy`, `position` and `last_kind` record how far the shard has
      been copied.
    """

    shard: int
    state: int
    offset: int
    since: int
    group: int
    copy: int
    position: int
    last_kind: int

    @property
    def is_served(self) -> bool:
        return self.state == _SERVING

    @property
    def is_complete(self) -> bool:
        """Return whether this copy of a shard has all keys that the shard had at some moment. That
        is False only if the shard is being copied from another group, and its snapshot has not been
        received completely."""
        return self.state != _ARRIVING or self.last_kind == STORE_END


def served_shard_head(shard: int) -> bytes:
    """Return the `ShardHead` chunk for a shard that the group serves, and whose clock equals the
    group's clock."""
    return bytes((SHARD,)) + encode(ShardHead(shard, _SERVING, 0, 0, 0, 0, 0, 0))[1]


def encode_group(state: GroupState) -> Iterator[bytes]:
    """Return the chunks of a snapshot. Changes after this call do not affect them."""
    received = tuple([state.received.get(shard, -1) for shard in range(state.shard_count)])
    head = GroupHead(
        state.format_level,
        state.raft_group,
        state.group,
        state.time,
        state.digest,
        state.configuration,
        received,
        tuple(state.owner_history),
        dict(sorted(state.endpoints.items())),
        tuple(state.limits),
    )
    parts: list[tuple[ShardHead, Iterator[bytes]]] = []
    for shard, served in sorted(state.serving.items()):
        fields = ShardHead(shard, _SERVING, served.offset, 0, 0, 0, 0, 0)
        parts.append((fields, served.machine.snapshot_chunks()))
    for shard, frozen in sorted(state.frozen.items()):
        fields = ShardHead(shard, _FROZEN, 0, frozen.since, frozen.group, 0, 0, 0)
        parts.append((fields, frozen.machine.snapshot_chunks()))
    for shard, arriving in sorted(state.arriving.items()):
        copied = arriving.copy, arriving.position, arriving.loader.last_kind
        fields = ShardHead(shard, _ARRIVING, 0, arriving.since, 0, *copied)
        parts.append((fields, arriving.machine.snapshot_chunks()))
    heads = [bytes((GROUP,)) + zlib.compress(encode(head)[1], 1)]
    if state.identity:
        identities = RecordIdentities(0, state.identity, state.registry)
        heads.append(bytes((IDENTITIES,)) + encode(identities)[1])
    if state.old_lock_keys is not None:
        heads.append(bytes((OLD_LOCKS,)) + encode(RecordOldLocks(0, state.old_lock_keys))[1])
    return _join_chunks(heads, parts)


def _join_chunks(
    heads: list[bytes], parts: list[tuple[ShardHead, Iterator[bytes]]]
) -> Iterator[bytes]:
    yield from heads
    parts.reverse()
    while parts:  # drop each part when it is complete, with its copies
        fields, chunks = parts.pop()
        yield bytes((SHARD,)) + encode(fields)[1]
        yield from chunks
    yield bytes((END,))


def read_snapshot(raft_group: int, chunks: Iterator[bytes]) -> KvStateMachine | GroupState:
    """Return the state that a snapshot contains: of a whole store, or of a group. Raises
    DamagedData."""
    first = next(chunks, b"")
    if first[:1] == bytes((HEAD,)):
        store = KvStateMachine(raft_group)
        store.restore(_chain(first, chunks))
        return store
    if first.startswith((BINDING_CHUNK, OBJECT_CHUNK)):
        raise not_a_store()
    try:
        return _read_group(raft_group, first, chunks)
    except DecodeError as error:
        raise DamagedData("snapshot", 0, f"a chunk is invalid: {error}") from None


def _chain(first: bytes, rest: Iterator[bytes]) -> Iterator[bytes]:
    yield first
    yield from rest


def _read_head(chunk: bytes) -> GroupHead:
    """Decode the first chunk of a group's snapshot. Raises DamagedData, DecodeError or
    RefusedError."""
    if chunk[:1] != bytes((GROUP,)):
        raise DamagedData("snapshot", 0, "it begins with an unknown chunk")
    try:
        head = decode_as(GroupHead, zlib.decompress(chunk[1:]))
    except zlib.error as error:
        raise DecodeError(str(error)) from None
    check_level(head.version)
    return head


def _read_group(raft_group: int, first: bytes, chunks: Iterator[bytes]) -> GroupState:
    head = _read_head(first)
    if head.version < VERSION or head.raft_group != raft_group:
        version = f"version {head.version} of group {head.raft_group}"
        raise DamagedData("snapshot", 0, f"{version} is not supported")
    shard_count = len(head.configuration.owners)
    if len(head.limits) != len(Limits._fields):
        raise DamagedData("snapshot", 0, f"it has {len(head.limits)} limits")
    state = GroupState(raft_group, head.group, shard_count, limits=Limits(*head.limits))
    state.format_level = head.version
    state.time, state.digest, state.configuration = head.time, head.digest, head.configuration
    state.received = {shard: since for shard, since in enumerate(head.received) if since >= 0}
    state.owner_history = list(head.owner_history)
    state.endpoints = head.endpoints
    if not shard_count == len(head.received) == len(head.owner_history):
        raise DamagedData("snapshot", 0, "it has different numbers of shards")
    for chunk in chunks:
        if chunk[:1] == bytes((END,)):
            return state
        if chunk[:1] == bytes((IDENTITIES,)):
            _, state.identity, state.registry = decode_as(RecordIdentities, chunk[1:])
        elif chunk[:1] == bytes((OLD_LOCKS,)):
            _, state.old_lock_keys = decode_as(RecordOldLocks, chunk[1:])
        elif chunk[:1] == bytes((SHARD,)):
            _read_shard(state, decode_as(ShardHead, chunk[1:]), chunks)
        else:
            break
    raise DamagedData("snapshot", 0, "its end is missing")


def _read_shard(state: GroupState, fields: ShardHead, chunks: Iterator[bytes]) -> None:
    shard = fields.shard
    if not 0 <= shard < state.shard_count:
        raise DamagedData("snapshot", 0, f"there is no shard {shard}")
    machine = state.new_machine(shard)
    restore_snapshot(machine, chunks)
    if fields.state == _SERVING:
        state.add_served(shard, machine, fields.offset)
    elif fields.state == _FROZEN:
        state.frozen[shard] = FrozenShard(machine, fields.group, fields.since)
    else:
        arriving = ArrivingShard(machine, fields.since, fields.last_kind)
        arriving.copy, arriving.position = fields.copy, fields.position
        state.arriving[shard] = arriving


def read_served_shards(chunks: Iterator[bytes]) -> Iterator[tuple[int, Nanos, Iterator[bytes]]]:
    """Read a group's snapshot, and yield (shard number, the shard's clock, iterator over the
    shard's chunks) for each shard that the group was serving. Raises DamagedData."""
    for fields, time, store in read_stored_shards(chunks):
        if fields.is_served:
            yield fields.shard, time + fields.offset, store


def read_stored_shards(
    chunks: Iterator[bytes],
) -> Iterator[tuple[ShardHead, Nanos, Iterator[bytes]]]:
    """Read a group's snapshot, and yield (header, the group's clock, iterator over the shard's
    chunks) for each shard in it. That includes shards that the group is handing over or still
    copying. Raises DamagedData."""
    try:
        head = _read_head(next(chunks, b""))
        for chunk in chunks:
            if chunk[:1] == bytes((SHARD,)):
                fields = decode_as(ShardHead, chunk[1:])
                store = store_chunks(chunks)
                yield fields, head.time, store
                for _ in store:
                    pass  # the rest of a shard that the caller has left out
    except DecodeError as error:
        raise DamagedData("snapshot", 0, f"a chunk is invalid: {error}") from None


def store_chunks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks of one shard's snapshot, which must come next in the iterator `chunks`. Stop
    after the chunk that marks its end, and leave the later chunks unread."""
    for chunk in chunks:
        yield chunk
        if chunk[:1] == bytes((STORE_END,)):
            return
