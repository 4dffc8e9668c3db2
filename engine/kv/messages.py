"""Messages between a replica of the store and its clients. `engine.kv.commands` has the format of
the frames in them.

`number` is chosen by the sender of a request and returned in the response. A request that was not
carried out is answered with `engine.replica.client_messages.Rejected`. Operators also use the admin
messages of that module.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from engine.kv.sharding import ShardConfiguration
from engine.record import Record
from engine.wire.codec import register_message

CLIENT_REQUEST, CLIENT_RESPONSE, CLIENT_REQUESTS = 160, 161, 179

FRAME_BYTES_MAX = 12 << 20
"""Limit of a frame. It is forwarded to other replicas whole, together with other data. The limit of
the store for a request is usually much lower."""
WRITE, READ, LOCAL, EXECUTE = range(4)
"""Modes of a request frame: appended to the log; answered after a linearizable read; answered from
the state of this replica, which may lag behind; Redis commands for the leader to run, from format
level 3 on (`engine.redis.executor.requests`)."""


@register_message(CLIENT_REQUEST)
class ClientRequest(Record):
    """Frame of independent requests; `mode` is `WRITE`, `READ`, `LOCAL` or `EXECUTE`."""

    mode: int
    frame: bytes


@register_message(CLIENT_RESPONSE)
class ClientResponse(Record):
    """Answer frames of `sender`, one for each request frame."""

    sender: int
    frames: tuple[bytes, ...]


@register_message(162)
class GetTime(Record):
    """Request for the replicated time, answered with `Time`."""

    number: int


@register_message(163)
class Time(Record):
    """Replicated time in ns, with which a session id begins."""

    sender: int
    number: int
    time: int


@register_message(164)
class Watch(Record):
    """Start a watch for keys from `start` to before `end` (b"": no end; None: only `start`), after
    a revision.

    The server sends `WatchEvents` whenever there are events, at most `credit` times. A `Watch` with
    the same number renews the credit; with a credit of 0 it cancels the watch.
    """

    number: int
    start: bytes
    end: bytes | None
    after: int
    credit: int


@register_message(165)
class WatchEvents(Record):
    """Events of a watch after revision `since`, where the previous message ended; a client that
    missed that one restarts the watch.

    An event is (revision, key, deleted, value, create revision, version). Revisions are complete,
    in order, and sent once. The next message continues after `after`. If `compacted` is not 0,
    events up to that revision are lost and the watch is cancelled.
    """

    sender: int
    number: int
    since: int
    after: int
    compacted: int
    events: tuple[tuple[int, bytes, bool, bytes, int, int], ...]


WATCHES_MAX = 100_000
"""Maximum number of watches of one client on a replica, or in a shard."""
WANTS_PROGRESS = 1 << 61
"""Flag in the number of a `GetWatchStatus`; releases before 0.3 ignore it."""


@register_message(173)
class GetWatchStatus(Record):
    """Request for the `WatchStatus` of this connection. With `WANTS_PROGRESS` it also starts a new
    series of `WatchProgress` reports, which have its number."""

    number: int


@register_message(174)
class WatchStatus(Record):
    """Number of watches that `sender` holds for this connection, and the sum of their
    `watch_checksum`. A client with other figures has lost a message."""

    sender: int
    number: int
    watch_count: int
    checksum: int


@register_message(183)
class WatchProgress(Record):
    """Report that the *covered* watches of this connection have no further events up to `revision`.

    `changed` has (number, since) for each watch that has changed since the previous report of the
    series: it is covered, after the revision `since` of its last message or request, unless that is
    -1. `sequence` counts from 0; a client that has missed a report requests a new series.
    """

    sender: int
    number: int
    sequence: int
    revision: int
    changed: tuple[tuple[int, int], ...]


def watch_checksum(number: int, after: int, credit: int) -> int:
    """Return the checksum of a watch from its position and its credit. Checksums are added, so
    updating one watch costs the same however many there are."""
    return (number * 0x9E3779B1 ^ after * 0x85EBCA77 ^ credit * 0xC2B2AE3D) & 0xFFFFFFFF


# --- shards ---------------------------------------------------------------------------------------

SHARDED_STORE = "the store is sharded, and requests must name their shard: use a newer client"
"""Reason for which a sharded store rejects requests that do not name a shard."""
FOREIGN_STORE = "a group of another store, or of a restored one, answers at this address"
"""Reason for which a group rejects the requests of a client that expects another store."""


@register_message(176)
class WrongShard(Record):
    """Response to request frames and watches of a shard that `sender` does not serve: nothing was
    carried out. `holder` is the group to try next, 0 if unknown, and `configuration` the number of
    the newest configuration that `sender` follows. If `holder` has left, it is not in that
    configuration, and `endpoints` are those of its replicas for clients."""

    sender: int
    numbers: tuple[int, ...]
    holder: int
    configuration: int
    endpoints: tuple[str, ...] = ()


@register_message(177)
class GetConfiguration(Record):
    """Request for the shard configuration `wanted`, or for the newest one that the replica knows if
    that is -1."""

    number: int
    wanted: int


@register_message(178)
class Configuration(Record):
    """Response with a configuration, None if the replica does not know it."""

    sender: int
    number: int
    configuration: ShardConfiguration | None


@register_message(CLIENT_REQUESTS)
class ClientRequests(Record):
    """Frames for several shards of one group, each as in a `ClientRequest`. They arrive together,
    so the group appends them to its log as one entry."""

    mode: int
    frames: tuple[bytes, ...]


@register_message(201)
class GetGroups(Record):
    """Request for the groups of a sharded store, answered with `Groups`. It is also the first
    message of each connection: a group of another store than `store` rejects all requests that
    follow. `store` is "" if the client does not know the identity."""

    store: str


@register_message(202)
class Groups(Record):
    """Response with the identity of the store, "" if it has none yet, and the client endpoints of
    all groups that it ever had: one that has left serves its shards until it has handed them
    over."""

    store: str
    endpoints: dict[int, tuple[str, ...]]


# --- operators ------------------------------------------------------------------------------------


@register_message(166)
class TakeSnapshot(Record):
    """Request for a snapshot of the current state, answered with `SnapshotTaken` once it is
    complete."""

    number: int


@register_message(167)
class SnapshotTaken(Record):
    """Snapshot of the log up to entry `last` of `term`, with `size` bytes.

    The size is 0 if the replica has no space for the file. Its data is then encoded while this
    client fetches it, in order and to its end.
    """

    number: int
    last: int
    term: int
    size: int
    revision: int


@register_message(168)
class FetchSnapshot(Record):
    """Request for the data of the snapshot up to entry `last` from `offset` on, answered with
    `SnapshotChunk`."""

    number: int
    last: int
    offset: int


@register_message(169)
class SnapshotChunk(Record):
    """Data of a snapshot; empty at its end, or if the snapshot no longer exists."""

    number: int
    data: bytes


@register_message(170)
class GetHash(Record):
    """Request for a checksum over all keys, answered with `Hash`."""

    number: int


@register_message(171)
class Hash(Record):
    """Checksum over all keys at a revision; equal on all replicas."""

    number: int
    revision: int
    crc: int


# The fields of a `Status` are fixed for all releases, but its figures can have any name.
VERSION_PREFIX = "version="
"""Beginning of the name of a figure with the value 1; the rest is the version of the replica."""
STARTED_MS = "started_ms"
"""Figure of a replica that can restart itself: the Unix time at which it has loaded its code."""
RESTART_PENDING = "restart_pending"
"""Figure that is 1 while an operator has reserved the restart of the replica."""


@register_message(199)
class GetRedisAddress(Record):
    """Request for the address of a replica for Redis clients, answered with `RedisAddress`."""


@register_message(200)
class RedisAddress(Record):
    """Response with the address at which replica `member` serves Redis clients, "" if it does not,
    and whether it leads its group."""

    member: int
    leads: bool
    address: str


# --- replicas -------------------------------------------------------------------------------------


@register_message(172)
class StateDigest(Record):
    """State digest of `sender` after the log entry `index`: see
    `engine.kv.server.corruption_check`."""

    sender: int
    entry_index: int
    digest: int
