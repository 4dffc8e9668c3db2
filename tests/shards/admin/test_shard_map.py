"""Shard map, from the answers of the groups at each stage of a move."""

from __future__ import annotations

import pytest
from shards.memory_groups import endpoints

from engine.kv.sharding import ShardConfiguration
from engine.shards.admin import operations
from engine.shards.admin.overview import Overview
from engine.shards.admin.shard_map import locate_shards
from engine.shards.messages import GroupShards, ShardFigures


def answer(group: int, state: str = "", size: int = 0) -> GroupShards:
    """Return the answer of a group that has stored shard 0 in this state, or not at all."""
    shards = (ShardFigures(0, state, 0, size // 10, size, 7),) if state else ()
    return GroupShards(1, 100 + group, True, 3, group, 5, shards)


@pytest.mark.parametrize(
    ("owner", "first", "second", "holder", "state", "size", "copied"),
    [
        (1, answer(1, "serving", 90), answer(2), 1, "serving", 90, None),
        (2, answer(1, "serving", 90), answer(2), 1, "moving", 90, 0),
        (2, answer(1, "serving", 90), answer(2, "arriving", 30), 1, "moving", 90, 30),
        (2, answer(1, "frozen", 90), answer(2, "arriving", 80), 1, "moving", 90, 80),
        (2, answer(1, "frozen", 90), answer(2, "serving", 95), 2, "serving", 95, None),
        (2, answer(1, "serving", 90), None, 1, "moving", 90, 0),
        (2, None, answer(2, "arriving", 30), 0, "unreachable", None, None),
        (2, answer(1), None, 0, "unreachable", None, None),
        (2, answer(1, "frozen", 90), None, 0, "unreachable", 90, None),
        (0, answer(1, "serving", 90), answer(2), 1, "serving", 90, None),
        (0, answer(1), answer(2), 0, "unassigned", None, None),
    ],
)
def test_place_of_a_shard(
    owner: int,
    first: GroupShards,
    second: GroupShards | None,
    holder: int,
    state: str,
    size: int | None,
    copied: int | None,
) -> None:
    groups = {1: endpoints(1), 2: endpoints(2)}
    configuration = ShardConfiguration(5, (owner, 1), (5, 0), groups, ())
    place, other = locate_shards(configuration, {1: first, 2: second})
    assert (place.shard, place.slots, place.owner) == (0, (0, 8191), owner)
    assert (place.holder, place.state, place.bytes, place.copied) == (holder, state, size, copied)
    assert (other.shard, other.slots, other.owner) == (1, (8192, 16383), 1)


def test_wait_goes_on_if_the_old_group_answered_before_a_move_and_the_new_one_after_it(monkeypatch):
    configuration = ShardConfiguration(5, (2,), (5,), {1: endpoints(1), 2: endpoints(2)}, ())
    stages = ["serving", "frozen", ""]

    def survey(store):
        groups = {1: answer(1, stages.pop(0)), 2: answer(2, "serving")}
        places = locate_shards(configuration, groups)
        return Overview(configuration, "", groups, {}, places, {}, set())

    monkeypatch.setattr(operations, "survey", survey)
    operations.follow_moves(None, {0: 2}, None, print)
    assert not stages
