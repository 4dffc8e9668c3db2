"""Messages between the groups of a sharded store, and of operators who turn a store into one.

Replicas of different groups talk to each other at their endpoints for replicas.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from engine.kernels.checksum import crc32c
from engine.kv.format_level import EFFECTS_LEVEL, EXPIRY_LEVEL, QUEUES_LEVEL
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.record import Record
from engine.shards.group.log_commands import ShardItem
from engine.shards.registry import Registry
from engine.wire.codec import AnyMessage, register_message

PART, WAIT, NOT_LEADER, ELSEWHERE, SUPERSEDED = range(5)
"""Status of a `ShardPart`: it has data; the group has not adopted the configuration yet; another
replica leads the group; the group does not hold the shard; a later configuration moves the
shard."""
TAKEN_OVER, PENDING, ABANDONED = range(3)
"""States of a move in `TakeoverStates`: the new owner has stored the shard; it may still do so; it
never will."""
EMPTY, CONVERTING, MEMBER = range(3)
"""Stage of a group in `GetAdmission`: it has neither a configuration nor shards; it is an unsharded
store that is to become the group with all shards; it has a configuration or shards."""
WITHOUT_ADMISSION = 1
"""Number of a `GetConfiguration` that a controller answers only if it admits no groups."""


@register_message(220)
class GetAdmission(Record):
    """Request of a group to the controller for the configuration after `adopted`, of which it has
    the `configuration_checksum`. `identity` and `store` are "" until the group has them."""

    group: int
    identity: str
    store: str
    stage: int
    shard_count: int
    adopted: int
    checksum: int


@register_message(221)
class Admission(Record):
    """Response to the group with this identity: the reason why it is refused, or the registry and
    the next configuration if there is one. A retired group gets the registry with its refusal."""

    identity: str
    refusal: str = ""
    registry: Registry | None = None
    configuration: ShardConfiguration | None = None


@register_message(222)
class Addressed(Record):
    """`FetchShard` or `GetTakeovers` of group `group`, which only the group with the identity
    `receiver` answers. Requests to a group whose identity is unknown are sent without it."""

    receiver: str
    group: int  # not `sender`: between hosts, that field must be the member ID of the key
    sender_identity: str
    request: AnyMessage


TAKES_EFFECTS, TAKES_QUEUES, TAKES_EXPIRY = 1 << 61, 1 << 59, 1 << 58
LEVEL_FLAGS = {EFFECTS_LEVEL: TAKES_EFFECTS, QUEUES_LEVEL: TAKES_QUEUES, EXPIRY_LEVEL: TAKES_EXPIRY}
"""Flags in the number of a `FetchShard` of a group that has reached these format levels. A shard of
such a level is not handed to any other, which could not load it; earlier releases ignore a flag."""
TAKES_LARGE_PARTS = 1 << 60
"""Flag in that number while the group has no requests of clients, which large parts would delay,
but room for them and a fast connection. Releases before 0.4 ignore it."""


def level_flags(level: int) -> int:
    """Return the `LEVEL_FLAGS` that a group of this format level sets, and a shard needs."""
    return sum([flag for first, flag in LEVEL_FLAGS.items() if first <= level])


@register_message(184)
class FetchShard(Record):
    """Request of `group`, which owns a shard since configuration `since`, for the items of the
    shard from `position` of copy `copy` on, answered with `ShardPart`. `digest` is that of the part
    that was copied, if its snapshot is complete."""

    number: int
    group: int
    shard: int
    since: int
    copy: int
    position: int
    digest: int | None


@register_message(185)
class ShardPart(Record):
    """Response to `FetchShard`: the next items of a copy, for `LoadShard`, and their
    `items_checksum`. With `NOT_LEADER`, `leader` is the endpoint of the leader, "" if it is
    unknown."""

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
    """Return the CRC32C of the items of a copy."""
    checksum = 0
    for time, parts in items:
        checksum = crc32c(time.to_bytes(9, "little", signed=True), checksum)
        for part in parts:
            checksum = crc32c(part, checksum)
    return checksum


@register_message(186)
class GetTakeovers(Record):
    """Request for the states of moves to this group: (shard, configuration), answered with
    `TakeoverStates`."""

    moves: tuple[tuple[int, int], ...]


@register_message(187)
class TakeoverStates(Record):
    """Response with (shard, configuration, state)."""

    moves: tuple[tuple[int, int, int], ...]


@register_message(188)
class RequestSharding(Record):
    """Request of an operator to turn the store of this group into group `group` of a sharded one,
    see `EnableSharding`. The response is `AdminReply` once that is done."""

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
    """Shard that a group has stored. `state` is "serving", "frozen" or "arriving", and `group` the
    other group of a move, 0 if there is none."""

    shard: int
    state: str
    group: int
    keys: int
    size: int
    revision: int


@register_message(198)
class GroupShards(Record):
    """Response with the shards of group `group` as replica `member` knows them. The group is 0 if
    the store is not sharded; `configuration` is the last one that it has adopted."""

    number: int
    member: int
    leads: bool
    term: int
    group: int
    configuration: int
    shards: tuple[ShardFigures, ...]


@register_message(223)
class GetGroupDetails(Record):
    """Request for what a replica knows about its group's place in the store, answered with
    `GroupDetails` if the store is sharded."""

    number: int


@register_message(225)
class GroupDetails(Record):
    """Response with fields of `GroupState`. `refusal` is the reason why the group does not follow
    the controller, or ""; in most cases only the leader knows it."""

    number: int
    identity: str
    registry: Registry | None
    endpoints: dict[int, GroupEndpoints]
    owner_history: tuple[tuple[int, ...], ...]
    refusal: str


@register_message(206)
class OldLocks(Record):
    """Keys of locks from before the store `store` was sharded, for each shard of which the sender
    knows them: see `engine.shards.group.old_locks`. A request is answered with the same message."""

    store: str
    keys: dict[int, tuple[bytes, ...]]
    is_request: bool
