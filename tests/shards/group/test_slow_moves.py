"""Shard moves on slow links: what is sent, and how long it takes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest
from shards.memory_groups import CONTROLLER, MemoryGroup, MemoryNetwork, Message
from slow_link import SlowLink, on_slow_links

from engine.sansio import SECOND, Link, Nanos
from engine.shards.configurations import leave_groups
from engine.shards.group import mover
from engine.shards.group.log_commands import LogCommand, item_bytes
from engine.shards.group.mover import COPY_TIMEOUT, PART_BYTES, RESPONSE_TIMEOUT
from engine.shards.messages import PROBE, FetchShard, ShardPart

SIZE = 20_000_000
"""Bytes to move. Half of them are the values, and half their copies in the history."""


class SlowNetwork(MemoryNetwork):
    """Store whose shards are about to move from group 1 to group 2. Each pair of replicas has a
    link, and a command takes one round trip to be committed."""

    def __init__(self, mbit: int, round_trip: Nanos, shards: int, value_bytes: int) -> None:
        super().__init__(shards, 2, PART_BYTES)
        self.links: defaultdict[tuple[str, str], SlowLink] = defaultdict(
            lambda: SlowLink(mbit, round_trip)
        )
        self._commits = SlowLink(1 << 30, 2 * round_trip)
        self.part_bytes_sent = 0
        self.join(1)
        self.settle()
        for number in range(SIZE // 2 // value_bytes):
            self.write(b"key %d" % number, bytes(value_bytes))
        self.join(2)
        self.change(leave_groups, [1])
        self.run_until(lambda: bool(self.groups[2].state.arriving))

    def send_from(self, group: MemoryGroup) -> Callable[[Link, Any], None]:
        def send(link: Link, content: Any) -> None:
            size = sum(map(item_bytes, getattr(content, "items", ())))
            message = Message(group.leader_address, link.principal, content)
            self.part_bytes_sent += size
            if link.principal == CONTROLLER:
                self.messages.append(message)
            else:
                self.links[message[:2]].send(self.now, message, size)

        return send

    def _apply(self, group: MemoryGroup, command: LogCommand) -> None:
        self._commits.send(self.now, (group, group.term, command), 0)

    def step(self) -> bool:
        for link in self.links.values():
            self.messages += link.receive(self.now)
        for group, term, command in self._commits.receive(self.now):
            if term == group.term:
                super()._apply(group, command)
        return super().step()

    def advance(self) -> None:
        arrival = min(one.next_arrival for one in (self._commits, *self.links.values()))
        super().advance()
        self.now = min(self.now, arrival)

    def move(self) -> Nanos:
        """Return the time until group 2 serves all shards."""
        start = self.now
        self.run_until(lambda: len(self.groups[2].state.serving) == self.shard_count, 100)
        return self.now - start


@on_slow_links
@pytest.mark.parametrize(("shards", "value_bytes"), [(1, 10_000), (8, 10_000), (8, 1_000_000)])
def test_shards_are_sent_once_and_fill_the_link(mbit, round_trip, shards, value_bytes):
    network = SlowNetwork(mbit, round_trip, shards, value_bytes)
    took = network.move() - 5 * round_trip
    assert network.part_bytes_sent < 1.02 * SIZE
    assert took < 1.5 * SlowLink(mbit, 0).time_for(SIZE)


def test_shard_is_frozen_only_briefly_on_a_slow_link():
    network = SlowNetwork(10, SECOND // 12, 1, 10_000)
    network.run_until(lambda: not network.holders())
    assert network.move() < SECOND


def test_new_leader_of_the_holder_is_found_while_a_part_is_awaited():
    network = SlowNetwork(100, 0, 1, 10_000)
    network.run_until(lambda: network.part_bytes_sent > SIZE // 4)
    network.is_lost = lambda message: "1.0" in message[:2]
    network.groups[1].elect(2)
    sent, start = network.part_bytes_sent, network.now
    network.run_until(lambda: network.part_bytes_sent > sent)
    assert network.now - start < 1.1 * RESPONSE_TIMEOUT


def test_holder_of_the_previous_release_gets_one_request_at_a_time(monkeypatch):
    """It does not set the flag, and would start over at a request for a later part."""
    monkeypatch.setattr(mover, "SENDS_AHEAD", 0)
    network = SlowNetwork(10, SECOND // 12, 1, 10_000)
    network.move()
    positions = [
        message.content.position
        for _, message in network.delivered
        if type(message.content) is FetchShard
        and message.target == "1.0"
        and not message.content.number & PROBE
    ]
    assert positions == sorted(set(positions))


def test_no_part_is_repeated_while_the_quota_is_reached():
    network = SlowNetwork(100, 0, 1, 10_000)
    network.run_until(lambda: network.part_bytes_sent > SIZE // 4)
    receiver, start = network.groups[2].mover, network.now
    receiver.has_room = receiver.admits_part = lambda _: False
    network.run_until(lambda: network.now > start + 3 * COPY_TIMEOUT)
    assert network.part_bytes_sent < SIZE // 3
    assert network.holders() == {0: 1}
    receiver.has_room = receiver.admits_part = lambda _: True
    network.move()
    parts = [one.content for _, one in network.delivered if type(one.content) is ShardPart]
    assert len({part.copy for part in parts if part.items}) == 1


def test_shard_that_a_request_ahead_has_frozen_arrives_although_the_quota_is_reached():
    network = SlowNetwork(100, SECOND // 12, 1, 10_000)
    network.run_until(lambda: bool(network.groups[1].mover._copies))
    network.run_until(lambda: bool(network.groups[1].mover._copies[0].waiting))
    receiver = network.groups[2].mover
    receiver.has_room = receiver.admits_part = lambda _: False
    network.move()
