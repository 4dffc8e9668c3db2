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
"""Maximum size of a frame, the batch of requests in one message. A frame must fit whole, together
with other data, into a message to another replica. The store's own limit for a request is usually
much lower."""
WRITE, READ, LOCAL, EXECUTE = range(4)
"""Modes of a request frame, which say how the replica handles it:

* `WRITE`: append it to the log.
* `READ`: answer it with a linearizable read.
* `LOCAL`: answer it from the state of this replica, which may lag behind.
* `EXECUTE`: run its Redis commands on the leader (`engine.redis.executor.requests`); from format
  level 3 on.
"""


@register_message(CLIENT_REQUEST)
class ClientRequest(Record):
    """Message with one frame, an encoded batch of independent requests. `mode` is `WRITE`, `READ`,
    `LOCAL` or `EXECUTE`."""

    mode: int
    frame: bytes


@register_message(CLIENT_RESPONSE)
class ClientResponse(Record):
    """Response of replica `sender` to a client, with one encoded batch of answers for each batch
    (frame) of requests."""

    sender: int
    frames: tuple[bytes, ...]


@register_message(162)
class GetTime(Record):
    """Request for the store's replicated time (the timestamp of its last applied log entry),
    answered with `Time`."""

    number: int


@register_message(163)
class Time(Record):
    """Response to `GetTime`: the store's replicated time in nanoseconds. The client puts it at the
    start of a new session id."""

    sender: int
    number: int
    time: int


@register_message(164)
class Watch(Record):
    """Request to watch the keys from `start` to before `end` for events after the revision `after`.
    An `end` of b"" means no upper bound, and None means only the key `start`.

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
    """Message with the events of a watch after revision `since` and up to revision `after`. `since`
    is where the previous message ended, so a client can detect a missed message and restart the
    watch.

    An event is (revision, key, deleted, value, create revision, version). The events of one
    revision are never split between messages; they arrive in order, and once. If `compacted` is not
    0, events up to that revision are lost and the watch is cancelled.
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
"""Flag in the `number` of a `GetWatchStatus` with which the client requests `WatchProgress`
reports."""


@register_message(173)
class GetWatchStatus(Record):
    """Request for the `WatchStatus` of this connection. If `number` has the flag `WANTS_PROGRESS`,
    the replica also starts a new series of `WatchProgress` reports, which carry the same number."""

    number: int


@register_message(174)
class WatchStatus(Record):
    """Number of watches that `sender` holds for this connection, and the sum of their
    `watch_checksum`. If the client's own count or sum differs, a message was lost."""

    sender: int
    number: int
    watch_count: int
    checksum: int


@register_message(183)
class WatchProgress(Record):
    """Report that the watches of this connection have no further events up to `revision`. It
    applies only to *covered* watches: those that are up to date on the replica.

    `changed` has a pair (number, since) for each watch that has changed since the previous report.
    `since` is -1 if the watch is not covered; otherwise it is the revision of the watch's last
    message or request. `sequence` numbers the reports from 0, and a client that has missed one
    requests a new series.
    """

    sender: int
    number: int
    sequence: int
    revision: int
    changed: tuple[tuple[int, int], ...]


def watch_checksum(number: int, after: int, credit: int) -> int:
    """Return the checksum of one watch from its number, the revision `after` that it has reached,
    and the `credit` of messages that the server may still send it. The checksums of a connection's
    watches are summed, so updating one watch takes constant time."""
    return (number * 0x9E3779B1 ^ after * 0x85EBCA77 ^ credit * 0xC2B2AE3D) & 0xFFFFFFFF


# --- shards ---------------------------------------------------------------------------------------

SHARDED_STORE = "the store is sharded, and requests must name their shard: use a newer client"
"""Reason for which a sharded store rejects requests that do not name a shard."""
FOREIGN_STORE = "a group of another store, or of a restored one, answers at this address"
"""Reason with which a group rejects the requests of a client that expects a store with another
identity."""


@register_message(176)
class WrongShard(Record):
    """Response that `sender` does not serve the shard of the requests or watches with these
    `numbers`; nothing was carried out.

    `holder` is the group to try next, 0 if unknown. `configuration` is the number of the newest
    shard configuration that `sender` follows. If `holder` has left the store and is missing from
    that configuration, `endpoints` has its client endpoints.
    """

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
    """Response to `GetConfiguration`: the requested shard configuration, or None if the replica
    does not know it."""

    sender: int
    number: int
    configuration: ShardConfiguration | None


@register_message(CLIENT_REQUESTS)
class ClientRequests(Record):
    """Message with request frames for several shards of one group.

    Each frame has the format of a `ClientRequest`. The group appends them to its log as one entry.
    """

    mode: int
    frames: tuple[bytes, ...]


@register_message(201)
class GetGroups(Record):
    """Request for the groups of a sharded store, answered with `Groups`.

    A client also sends it first on each connection, with the identity of the store that it expects
    in `store` ("" if it knows none). A group of a different store then rejects all further
    requests.
    """

    store: str


@register_message(202)
class Groups(Record):
    """Response to `GetGroups`: the identity of the store ("" if it has none yet), and the client
    endpoints of every group that it ever had. Former groups are included, since a group that has
    left serves its shards until it has handed them over."""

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
    """Response to `TakeSnapshot`: a snapshot of `size` bytes is ready, and ends with entry `last`
    of `term`.

    `size` is 0 if the replica has no disk space for the file. The replica then encodes the snapshot
    while this client fetches it, so the client must fetch it in order and to the end, and request
    at most `engine.transfer.WINDOW_BYTES` ahead.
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
"""Prefix with which a replica reports its release in `Status.figures`. The values there are
integers, so the release is part of the name: ("version=1.2.3", 1)."""
STARTED_MS = "started_ms"
"""Name of the status value with the Unix time, in milliseconds, at which the replica loaded its
code. Only a replica that can restart itself reports it."""
RESTART_PENDING = "restart_pending"
"""Name of the status value that is 1 while an operator has reserved the replica for a restart."""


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
    """Checksum of the state of replica `sender` after the log entry `entry_index`. Replicas compare
    these to detect corruption: see `engine.kv.server.corruption_check`."""

    sender: int
    entry_index: int
    digest: int
