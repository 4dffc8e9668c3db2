"""Shards of a store that is larger than one group of replicas.

A key belongs to one of 16,384 slots, as in Redis Cluster, and a shard is a range of slots. Each
shard is a state machine of its own, and one group of replicas holds it at a time. A *configuration*
assigns the shards to groups. Configurations are numbered from 0 and never change.

In a sharded store, the number of each frame, watch and time request contains its shard::

    number = 1 << 62 | counter << 14 | shard
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Mapping, Sequence

from engine.kernels.request_frames import slot_of
from engine.kv.commands import SLOTS
from engine.record import Record
from engine.wire.codec import decode_as, encode, register_message

SHARD_BITS = 14
SHARDED = 1 << 62
"""Bit that is set in the number of a request if its lowest `SHARD_BITS` bits name a shard."""
UNSHARDED = -1
"""Placeholder for the shard number in a store without shards, and for a request number that names
no shard."""
NO_GROUP = 0
"""Owner of a shard that is assigned to no group."""
SHARDS_MAX = SLOTS
NEWEST_CONFIGURATION = b"shards/newest"
"""Key of the newest configuration in the controller's store."""
_KIND = 175


class GroupEndpoints(Record):
    """Endpoints of a group's replicas: for clients, and for replicas of other groups."""

    clients: tuple[str, ...]
    peers: tuple[str, ...]


class StoreEndpoints(list[str]):
    """List of client endpoints that stands for a whole store. Even if it has only one endpoint, the
    client treats it as the store, and not as one particular replica."""


class ShardedEndpoints(StoreEndpoints):
    """Client endpoints of a store that is known to be sharded. With this knowledge, a client does
    not mistake a replica that has lost its data for an empty, unsharded store."""


@register_message(_KIND)
class ShardConfiguration(Record):
    """Assignment of shards to groups.

    `owners[shard]` is the group of a shard, and `since[shard]` the number of the configuration that
    assigned it to that group. `controllers` are the peer endpoints of the shard controller, from
    which replicas fetch later configurations.
    """

    number: int
    owners: tuple[int, ...]
    since: tuple[int, ...]
    groups: dict[int, GroupEndpoints]
    controllers: tuple[str, ...]


def initial_sharding(
    shard_count: int,
    controllers: Sequence[str] = (),
    groups: Mapping[int, GroupEndpoints] | None = None,
) -> ShardConfiguration:
    """Return shard configuration number 0. Without `groups`, no shard has an owner. When an
    existing store becomes sharded, `groups` has its single group, which then owns all shards."""
    owners = tuple(groups or (NO_GROUP,)) * shard_count
    return ShardConfiguration(0, owners, (0,) * shard_count, dict(groups or {}), tuple(controllers))


def configuration_key(number: int) -> bytes:
    """Return the key of a configuration in the controller's store."""
    return b"shards/%016x" % number


def encode_sharding(configuration: ShardConfiguration) -> bytes:
    """Encode a shard configuration for storing, in the same format as the body of its message."""
    return encode(configuration)[1]


def decode_sharding(body: bytes) -> ShardConfiguration:
    """Decode a stored configuration. Raises DecodeError."""
    return decode_as(ShardConfiguration, body)


def shard_of(key: bytes, shard_count: int) -> int:
    """Return the shard of a key."""
    return slot_of(key) * shard_count // SLOTS


def slots_of(shard: int, shard_count: int) -> range:
    """Return the slots of a shard."""
    return range(-(-shard * SLOTS // shard_count), -(-(shard + 1) * SLOTS // shard_count))


def number_for(counter: int, shard: int) -> int:
    """Combine a client's request `counter` and a `shard` into the number of a request to a sharded
    store."""
    return SHARDED | counter << SHARD_BITS | shard


def shard_in(number: int) -> int:
    """Extract the shard from the number of a request; return `UNSHARDED` if the number names
    none."""
    return number & ((1 << SHARD_BITS) - 1) if number >= SHARDED else UNSHARDED
