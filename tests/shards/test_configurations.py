"""Shard configurations: each change gives the next one, and names the shards that move."""

from __future__ import annotations

import random

import pytest
from shards.memory_groups import endpoints, first_configurations
from support import ci_or_full

from engine.errors import NotFoundError, UsageError
from engine.kernels.request_frames import slot_of
from engine.kv.commands import SLOTS
from engine.kv.sharding import (
    NO_GROUP,
    SHARDS_MAX,
    UNSHARDED,
    GroupEndpoints,
    ShardConfiguration,
    decode_sharding,
    encode_sharding,
    initial_sharding,
    number_for,
    shard_in,
    shard_of,
    slots_of,
)
from engine.shards.configurations import (
    GROUP_MAX,
    assign_shard,
    join_groups,
    leave_groups,
    rebalance_shards,
)


def joined(shard_count: int, *groups: int) -> ShardConfiguration:
    """Return configuration 1, in which these groups have joined."""
    return first_configurations(shard_count, *groups)[1]


# --- changes --------------------------------------------------------------------------------------


def test_first_configurations() -> None:
    start = initial_sharding(4, ("c",))
    assert start == ShardConfiguration(0, (NO_GROUP,) * 4, (0,) * 4, {}, ("c",))
    following = join_groups(start, {2: endpoints(2), 1: endpoints(1)})
    assert (following.number, following.since) == (1, (1,) * 4)
    assert [following.owners.count(group) for group in (1, 2)] == [2, 2]
    assert list(following.groups) == [1, 2]
    grown = initial_sharding(4, ("c",), {1: endpoints(1)})
    assert (grown.owners, grown.since) == ((1,) * 4, (0,) * 4)


def test_change_without_effect_returns_the_same_configuration() -> None:
    now = joined(4, 1, 2)
    assert join_groups(now, {1: endpoints(1)}) is now
    assert leave_groups(now, []) is now
    assert assign_shard(now, 0, now.owners[0]) is now
    assert rebalance_shards(now) is now


def test_group_with_new_endpoints_keeps_its_shards() -> None:
    now = assign_shard(joined(4, 1, 2), 0, 2)
    moved = GroupEndpoints(("tcp://new:1",), ("tcp://new:2",))
    following = join_groups(now, {1: moved})
    assert following == now._replace(number=now.number + 1, groups={1: moved, 2: endpoints(2)})


def test_invalid_changes_are_refused() -> None:
    now = joined(4, 1, 2)
    for group in (0, -1, GROUP_MAX + 1):
        with pytest.raises(UsageError, match=r"The number of a group is 1 to 2,147,483,647, not"):
            join_groups(now, {group: endpoints(1)})
    for change in (lambda: leave_groups(now, [1, 3]), lambda: assign_shard(now, 0, 3)):
        with pytest.raises(NotFoundError, match="Group 3 does not exist; the groups are 1, 2"):
            change()
    with pytest.raises(NotFoundError, match="the groups are none"):
        assign_shard(initial_sharding(4), 0, 1)
    for shard in (-1, 4):
        with pytest.raises(UsageError, match="The shards are 0 to 3, not"):
            assign_shard(now, shard, 1)


@pytest.mark.parametrize("seed", range(ci_or_full(100, 10_000)))
def test_configurations_name_the_last_move_of_each_shard(seed: int) -> None:
    rng = random.Random(seed)
    now = initial_sharding(rng.randrange(1, 20))
    for _ in range(20):
        kind, group = rng.randrange(4), rng.randrange(1, 6)
        if kind == 0 or group not in now.groups:
            following = join_groups(now, {group: endpoints(rng.randrange(1, 6))})
        elif kind == 1:
            following = leave_groups(now, [group])
        elif kind == 2:
            following = assign_shard(now, rng.randrange(len(now.owners)), group)
        else:
            following = rebalance_shards(now)
        if following is not now:
            assert following.number == now.number + 1
            expected = tuple(
                since if owner == new_owner else following.number
                for since, owner, new_owner in zip(
                    now.since, now.owners, following.owners, strict=True
                )
            )
            assert following.since == expected
            assert set(following.owners) <= set(following.groups) | {NO_GROUP}
            assert decode_sharding(encode_sharding(following)) == following
        now = following


# --- slots and numbers ----------------------------------------------------------------------------


@pytest.mark.parametrize("shard_count", [1, 2, 3, 64, 1000, SHARDS_MAX - 1, SHARDS_MAX])
def test_each_slot_belongs_to_one_shard(shard_count: int) -> None:
    slots = [slot for shard in range(shard_count) for slot in slots_of(shard, shard_count)]
    assert slots == list(range(SLOTS))
    for key in (b"", b"k", b"{tag}.1", b"{tag}.2", b"123456789"):
        assert slot_of(key) in slots_of(shard_of(key, shard_count), shard_count)
    assert shard_of(b"{tag}.1", shard_count) == shard_of(b"{tag}.2", shard_count)


def test_numbers_contain_a_shard() -> None:
    numbers = {number_for(counter, shard) for counter in (0, 1, 1 << 40) for shard in (0, 1, 16383)}
    assert len(numbers) == 9
    assert {shard_in(number) for number in numbers} == {0, 1, 16383}
    assert max(numbers) < 1 << 63
    assert {shard_in(number) for number in (0, 1, (1 << 62) - 1)} == {UNSHARDED}
