"""Watches of a group: each shard has its own events, and its watches end when it moves."""

from __future__ import annotations

import pytest
from shards.memory_groups import (
    RAFT_GROUP,
    adopt,
    first_configurations,
    keys_of,
    run_writes,
)

from engine.kv import commands as c
from engine.kv.messages import Watch, WatchEvents, watch_checksum
from engine.kv.sharding import number_for, shard_in
from engine.sansio import Link
from engine.shards.group.group_state import GroupState
from engine.shards.group.shard_watchers import ShardWatchers

SHARDS = 3
ONE, OTHER = Link("client", 1), Link("client", 2)
NUMBERS = [number_for(1, shard) for shard in range(SHARDS)]


class WatchedGroup:
    """Group that serves all shards, with its watches."""

    def __init__(self) -> None:
        self.state = GroupState(RAFT_GROUP, 1, SHARDS)
        adopt(self.state, first_configurations(SHARDS, 1))
        self.watchers = ShardWatchers(self.state)

    def put(self, *shards: int) -> None:
        """Write a key in each of these shards."""
        for shard in shards:
            run_writes(self.state, shard, c.put(keys_of(shard, SHARDS, 1)[0], b"v"))

    def events(self) -> dict[tuple[Link, int], WatchEvents]:
        """Send all notifications, and return them by client and shard."""
        self.watchers.on_changed(self.state.changed_shards)
        self.state.changed_shards.clear()
        found: dict[tuple[Link, int], WatchEvents] = {}
        while self.watchers.busy:
            for link, message in self.watchers.notifications():
                found[link, shard_in(message.number)] = message
        return found


@pytest.fixture
def group() -> WatchedGroup:
    """Return a group in which one client watches all shards, and another one shard 0."""
    group = WatchedGroup()
    for number in NUMBERS:
        group.watchers.handle_request(ONE, Watch(number, b"", b"", 0, 16))
    group.watchers.handle_request(OTHER, Watch(NUMBERS[0], b"", b"", 0, 16))
    assert group.events() == {}
    return group


def test_events_are_sent_to_the_watches_of_their_shard(group: WatchedGroup) -> None:
    group.put(0, 2)
    assert set(group.events()) == {(ONE, 0), (OTHER, 0), (ONE, 2)}
    group.put(1)
    assert set(group.events()) == {(ONE, 1)}
    assert not group.watchers.busy


def test_status_covers_one_shard(group: WatchedGroup) -> None:
    group.put(0)
    group.events()
    status = group.watchers.get_status
    assert status(ONE, number_for(9, 0)) == (1, watch_checksum(NUMBERS[0], 1, 15))
    assert status(ONE, number_for(9, 1)) == (1, watch_checksum(NUMBERS[1], 0, 16))
    assert status(OTHER, number_for(9, 1)) == status(ONE, number_for(9, SHARDS)) == (0, 0)
    assert group.watchers.watch_count == 4


def test_watches_of_a_moved_shard_are_cancelled(group: WatchedGroup) -> None:
    cancelled = group.watchers.cancel_shard(0)
    assert sorted(cancelled) == [(ONE, [NUMBERS[0]]), (OTHER, [NUMBERS[0]])]
    assert group.watchers.cancel_shard(0) == []
    group.put(0, 1)
    assert set(group.events()) == {(ONE, 1)}
    assert sorted(group.watchers.cancel_all()) == [(ONE, [NUMBERS[1]]), (ONE, [NUMBERS[2]])]
    assert (group.watchers.watch_count, group.watchers.busy) == (0, False)


def test_watches_of_a_disconnected_client_are_removed(group: WatchedGroup) -> None:
    group.watchers.on_disconnect(ONE)
    group.put(0, 1, 2)
    assert set(group.events()) == {(OTHER, 0)}
    assert group.watchers.watch_count == 1
