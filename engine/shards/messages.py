"""Messages of a sharded store: between its groups, between a group and the shard controller, and
from operators to a group.

Replicas of different groups connect to each other at their peer endpoints.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from engine.kernels.checksum import crc32c
from engine.kv.format_level import EFFECTS_LEVEL, EXPIRY_LEVEL, QUEUES_LEVEL, SCANS_LEVEL
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.record import Record
from engine.shards.group.log_commands import ShardItem
from engine.shards.registry import Registry
from engine.wire.codec import AnyMessage, register_message

PART, WAIT, NOT_LEADER, ELSEWHERE, SUPERSEDED = range(5)
"""Values of `ShardPart.status`:

* `PART`: the response contains data.
* `WAIT`: ask again later, for example because the group has not adopted the configuration yet.
* `NOT_LEADER`: another replica leads the group.
* `ELSEWHERE`: the group does not hold the shard.
* `SUPERSEDED`: a later configuration has assigned the shard anew.
"""
TAKEN_OVER, PENDING, ABANDONED = range(3)
"""States of a shard move in `TakeoverStates`. The new owner has stored the shard (`TAKEN_OVER`),
may still do so (`PENDING`), or never will (`ABANDONED`)."""
EMPTY, CONVERTING, MEMBER = range(3)
"""Values of `GetAdmission.stage`, which describe the group that asks:

* `EMPTY`: it has neither a configuration nor shards.
* `CONVERTING`: it is an unsharded store that is about to become the group with all shards.
* `MEMBER`: it has a configuration or shards.
"""
WITHOUT_ADMISSION = 1
"""Special request number for `GetConfiguration`. A controller answers such a request only while it
does not check the identities of groups, because it has the data of release 0.2."""


@register_message(220)
class GetAdmission(Record):
    """Request in which a group identifies itself to the shard controller and asks for its next
    configuration.

    `adopted` is the number of the group's current configuration, and `checksum` its
    `configuration_checksum`. `identity` and `store` are the identities of the group and of its
    store; each is "" until the group has it.
    """

    group: int
    identity: str
    store: str
    stage: int
    shard_count: int
    adopted: int
    checksum: int


@register_message(221)
class Admission(Record):
    """The shard controller's response to `GetAdmission`, for the group with the given `identity`.

    It contains either a `refusal`, or the `registry` of the identities of the store and its groups,
    and the group's next configuration, if one exists. A group that has been replaced gets both a
    refusal and the registry.
    """

    identity: str
    refusal: str = ""
    registry: Registry | None = None
    configuration: ShardConfiguration | None = None


@register_message(222)
class Addressed(Record):
    """Wrapper that adds the identities of the sending and the receiving group to a `FetchShard` or
    `GetTakeovers` request. Only the group whose identity is `receiver` answers it.

    `group` is the sender's number. If the receiver's identity is unknown, the request is sent
    without this wrapper.
    """

    receiver: str
    group: int  # not `sender`: between hosts, that field must be the member ID of the key
    sender_identity: str
    request: AnyMessage


TAKES_EFFECTS, TAKES_QUEUES, TAKES_EXPIRY, TAKES_SCANS = 1 << 61, 1 << 59, 1 << 58, 1 << 57
LEVEL_FLAGS = {
    EFFECTS_LEVEL: TAKES_EFFECTS,
    QUEUES_LEVEL: TAKES_QUEUES,
    EXPIRY_LEVEL: TAKES_EXPIRY,
    SCANS_LEVEL: TAKES_SCANS,
}
"""Flag for each format level, which a group sets in `FetchShard.number` once it has reached that
level. A shard is sent only to a group that sets the flags for the shard's level, since any other
could not load it."""
TAKES_LARGE_PARTS = 1 << 60
"""Flag in `FetchShard.number` that asks for the shard in large parts. A group sets it while it has
room for them, a fast connection, and no client requests, which large parts would delay."""
PARTS_AHEAD_MAX, AHEAD_UNIT = 31, 1 << 48
"""`FetchShard.number` contains, as a multiple of `AHEAD_UNIT`, the number of parts after `position`
that are already requested. The request is for the part after these."""
SENDS_AHEAD = 1 << 31
"""Flag in `ShardPart.copy` by which the sender says that it answers requests for parts ahead."""
PROBE, PROBE_SINCE = 1 << 53, 1 << 62
"""Flag in `FetchShard.number`, and the value of `since`, in a probe (see `engine.transfer`). No
group has adopted that configuration, so a leader answers with `WAIT`."""


def level_flags(level: int) -> int:
    """Return the bit mask with one flag for each format level (version of the data format) up to
    `level`. A group at that level sets these bits when it requests a shard, and a shard at that
    level is sent only if they are set."""
    return sum([flag for first, flag in LEVEL_FLAGS.items() if first <= level])


@register_message(184)
class FetchShard(Record):
    """Request from a shard's new owner, `group`, for the next part of the shard. It is answered
    with `ShardPart`.

    `since` is the number of the configuration that assigned the shard to `group`. `copy` identifies
    the transfer, and `position` is the index of the first item wanted. `digest` is the checksum of
    the shard as loaded so far; None until its snapshot is complete.
    """

    number: int
    group: int
    shard: int
    since: int
    copy: int
    position: int
    digest: int | None


def parts_ahead(request: FetchShard) -> int:
    """Return how many parts lie between a request's position and the part that it asks for."""
    return request.number // AHEAD_UNIT & PARTS_AHEAD_MAX


@register_message(185)
class ShardPart(Record):
    """Response to `FetchShard`: the next snapshot chunks and log entries of the shard (`items`),
    with their `items_checksum`. The receiver appends them to its log as `LoadShard`.

    If `status` is `NOT_LEADER`, `leader` is the leader's endpoint, or "" if it is unknown.
    """

    number: int
    shard: int
    status: int
    copy: int = 0
    position: int = 0
    items: tuple[ShardItem, ...] = ()
    digest: int | None = None
    leader: str = ""
    checksum: int = 0


def items_checksum(items: tuple[ShardItem, ...]) -> int:
    """Return the CRC32C of the snapshot chunks and log entries in one part of a shard transfer."""
    checksum = 0
    for time, parts in items:
        checksum = crc32c(time.to_bytes(9, "little", signed=True), checksum)
        for part in parts:
            checksum = crc32c(part, checksum)
    return checksum


@register_message(186)
class GetTakeovers(Record):
    """Request in which a group that is handing shards over asks their new owner whether it has
    stored them. Each move is given as (shard, number of the configuration that caused it). It is
    answered with `TakeoverStates`."""

    moves: tuple[tuple[int, int], ...]


@register_message(187)
class TakeoverStates(Record):
    """Response to `GetTakeovers`: (shard, configuration number, state) for each move. The state is
    `TAKEN_OVER`, `PENDING` or `ABANDONED`."""

    moves: tuple[tuple[int, int, int], ...]


@register_message(188)
class RequestSharding(Record):
    """Request of an operator to convert an unsharded store into group number `group` of a sharded
    store; see `EnableSharding`. It is answered with `AdminReply` once the conversion is done."""

    number: int
    group: int
    shard_count: int
    controllers: tuple[str, ...]
    holds_all: bool


@register_message(189)
class GetShards(Record):
    """Request for the shards of a replica's group, answered with `GroupShards`."""

    number: int


class ShardFigures(Record):
    """Shard that a group has stored. `state` is "serving", "frozen" (kept for handover to another
    group) or "arriving" (being copied from one). `group` is the other group of a move, 0 if there
    is none."""

    shard: int
    state: str
    group: int
    keys: int
    size: int
    revision: int


@register_message(198)
class GroupShards(Record):
    """Response to `GetShards`: the shards of group `group`, as its replica `member` knows them.
    `group` is 0 if the store is not sharded. `configuration` is the number of the last
    configuration that the group has adopted."""

    number: int
    member: int
    leads: bool
    term: int
    group: int
    configuration: int
    shards: tuple[ShardFigures, ...]


@register_message(223)
class GetGroupDetails(Record):
    """Request for a group's identity and for what it knows about the other groups. A replica
    answers with `GroupDetails`, but only if its store is sharded."""

    number: int


@register_message(225)
class GroupDetails(Record):
    """Response to `GetGroupDetails`, with the `GroupState` fields of the same names. `refusal` is
    the reason why the group does not follow the shard controller, or "". In most cases only the
    leader knows that reason."""

    number: int
    identity: str
    registry: Registry | None
    endpoints: dict[int, GroupEndpoints]
    owner_history: tuple[tuple[int, ...], ...]
    refusal: str


@register_message(206)
class OldLocks(Record):
    """Message in which groups exchange the keys of locks that were taken before the store was
    sharded; see `engine.shards.group.old_locks`.

    `store` is the identity of the store, and `keys` has an entry for each shard whose keys the
    sender knows. If `is_request` is set, the receiver replies with its own `OldLocks`.
    """

    store: str
    keys: dict[int, tuple[bytes, ...]]
    is_request: bool
