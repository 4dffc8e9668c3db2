"""Shard mover: groups copy shards under a clock, and with messages and elections, that the test
controls. `MemoryNetwork` checks in each iteration that no two groups serve a shard, and that no
mover wants to run again without anything to do."""

from __future__ import annotations

import random
from collections import deque
from itertools import pairwise
from typing import Any

import pytest
from shards.memory_groups import CONTROLLER, MemoryNetwork, Message, endpoints
from support import ci_or_full

from engine.kv.messages import Configuration
from engine.kv.sharding import shard_of
from engine.kv.state import snapshot_codec
from engine.sansio import SECOND, Nanos, peer
from engine.shards.configurations import assign_shard, join_groups, leave_groups
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, FreezeShard, LoadShard, item_bytes
from engine.shards.group.mover import (
    COPY_TIMEOUT,
    DOUBLINGS_MAX,
    FETCHES_MAX,
    LARGE_PART_FACTOR,
    LOADS_MAX,
    OVERRUNS_MAX,
    RESPONSE_TIMEOUT,
    RETRY_INTERVAL,
    ShardMover,
)
from engine.shards.messages import (
    ABANDONED,
    NOT_LEADER,
    PART,
    PARTS_AHEAD_MAX,
    TAKEN_OVER,
    FetchShard,
    GetTakeovers,
    ShardPart,
    TakeoverStates,
    items_checksum,
)
from engine.testing.simulations.shards.mutants import MUTANTS
from engine.testing.simulator.mutation import apply_patches


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copy snapshots in many chunks."""
    monkeypatch.setattr(snapshot_codec, "CHUNK_BYTES", 100)


def store_of_one_group(shard_count: int, group_count: int, key_count: int = 20) -> MemoryNetwork:
    """Return groups of which the first serves all shards, with some keys."""
    network = MemoryNetwork(shard_count, group_count)
    for number, group in network.groups.items():
        group.clock_offset = 100 * number * SECOND
    network.join(1)
    network.settle()
    for number in range(key_count):
        network.write(b"key %d" % number, b"value %d" % number)
    return network


def store_before_move() -> MemoryNetwork:
    """Return a store whose only shard is about to move from group 1 to group 2."""
    network = store_of_one_group(1, 2)
    network.join(2)
    network.change(assign_shard, 0, 2)
    return network


def contents(network: MemoryNetwork, kind: type) -> list[Any]:
    """Return the delivered messages of a class."""
    return [message.content for _, message in network.delivered if type(message.content) is kind]


def is_last_part(message: Message) -> bool:
    return isinstance(message.content, ShardPart) and message.content.digest is not None


# --- copies ---------------------------------------------------------------------------------------


def test_shard_moves_with_the_writes_that_follow_its_snapshot() -> None:
    network = store_of_one_group(1, 2)
    written = dict(network.values())

    def write(message: Message) -> None:
        if isinstance(message.content, FetchShard) and len(written) < 30:
            key = b"new %d" % len(written)
            written[key] = b"v"
            network.write(key, b"v")

    network.join(2)
    network.change(assign_shard, 0, 2)
    network.on_delivery = write
    network.settle()
    assert network.values() == written
    assert len(written) == 30
    parts = contents(network, ShardPart)
    items = [item for part in parts for item in part.items]
    assert len([part for part in parts if part.items]) > 10
    assert {item[0] == SNAPSHOT_CHUNK for item in items} == {True, False}
    assert [part.digest is not None for part in parts] == [False] * (len(parts) - 1) + [True]


def test_next_parts_are_fetched_while_earlier_ones_are_not_applied() -> None:
    network = store_before_move()
    network.run_until(lambda: 0 in network.groups[2].state.arriving)
    holder, owner = [network.groups[number].state for number in (1, 2)]
    sent: list[Any] = []
    movers = [
        ShardMover(state, 9, lambda _, one: sent.append(one), 100) for state in (holder, owner)
    ]
    loads: list[Any] = []

    def exchange() -> None:
        for _ in range(20):
            loads.extend([one for one in movers[1].step(SECOND) if type(one) is LoadShard])
            while sent:
                message = getattr(sent[0], "request", sent[0])
                del sent[0]
                if type(message) in (FetchShard, ShardPart):
                    movers[type(message) is ShardPart].on_message(SECOND, peer("x"), message)

    holder.configuration = owner.configuration
    exchange()
    assert len(loads) == LOADS_MAX
    owner.apply_command(loads[0])
    movers[1].on_applied(loads[0])
    exchange()
    assert len(loads) == LOADS_MAX + 1
    assert all(a.position + len(a.items) == b.position for a, b in pairwise(loads))
    movers[1].on_refused(loads[1])
    exchange()
    assert len(loads) == LOADS_MAX + 1, "the parts after a refused one are useless"


def test_shards_of_all_groups_move_at_once() -> None:
    """Each group sends its shards while it receives those of the other."""
    network = store_of_one_group(6, 2)
    network.join(2)
    network.settle()
    written, owners = network.values(), network.configurations[-1].owners
    for shard, owner in enumerate(owners):
        network.change(assign_shard, shard, 3 - owner)
    network.settle()
    assert network.holders() == {shard: 3 - owner for shard, owner in enumerate(owners)}
    assert network.values() == written


@pytest.mark.parametrize("away", range(0, 40, 3))
def test_shard_comes_back_before_it_has_left(away: int) -> None:
    """It is assigned to its holder again after some messages about the move."""
    network = store_of_one_group(1, 2)
    written = network.values()
    network.join(2)
    network.change(assign_shard, 0, 2)
    end = len(network.delivered) + away
    network.run_until(lambda: len(network.delivered) >= end)
    network.change(assign_shard, 0, 1)
    network.settle()
    assert network.holders() == {0: 1}
    assert network.values() == written


def test_shard_is_served_again_if_its_next_owner_loses_it() -> None:
    network = store_of_one_group(1, 3)
    written = network.values()
    network.join(2, 3)
    network.change(assign_shard, 0, 2)
    network.is_lost = is_last_part
    network.run_until(lambda: 0 in network.groups[1].state.frozen)
    network.change(assign_shard, 0, 3)
    network.run_until(lambda: network.holders() == {0: 1})
    network.is_lost = lambda message: False
    network.settle()
    assert network.holders() == {0: 3}
    assert network.values() == written


# --- faults ---------------------------------------------------------------------------------------


def move_with_fault(at: int, fault: str, group: int) -> bool:
    """Move a shard, with a fault at the message with this number; return whether there was such a
    message."""
    network = store_of_one_group(1, 2, key_count=9)
    written, start = network.values(), len(network.delivered)
    network.join(2)
    network.change(assign_shard, 0, 2)
    remaining = at

    def is_affected(message: Message) -> bool:
        nonlocal remaining
        remaining -= 1
        if remaining == -1 and fault != "lost":
            chosen = network.groups[group]
            chosen.elect(chosen.leader + 1, commits=fault == "elected after the entry")
        return remaining == -1 and fault == "lost"

    network.is_lost = is_affected
    network.settle()
    assert network.values() == written
    assert len(network.delivered) > start
    return remaining < 0


@pytest.mark.parametrize(
    ("fault", "group"),
    [
        ("lost", 0),
        ("elected", 1),
        ("elected", 2),
        ("elected after the entry", 1),
        ("elected after the entry", 2),
    ],
)
def test_fault_at_any_message_of_a_move(fault: str, group: int) -> None:
    at = 0
    while move_with_fault(at, fault, group):
        at += 1
    assert at > 25


def run_random_changes(rng: random.Random) -> None:
    """Change the configuration, elect leaders, lose messages and refuse commands while clients
    write; then check that nothing is lost."""
    shard_count = rng.choice((1, 2, 5, 9))
    network = store_of_one_group(shard_count, rng.choice((2, 3)), key_count=0)
    loss, written = rng.choice((0, 0.1, 0.4)), {}
    network.is_lost = lambda message: rng.random() < loss
    network.is_refused = lambda command: rng.random() < loss / 2
    for _ in range(rng.randrange(5, 40)):
        newest = network.configurations[-1]
        match rng.randrange(8):
            case 0:
                network.join(*network.groups)
            case 1 if len(newest.groups) > 1:
                network.change(leave_groups, [rng.choice(sorted(newest.groups))])
            case 1 | 2:
                network.change(
                    assign_shard, rng.randrange(shard_count), rng.choice(sorted(newest.groups))
                )
            case 3:
                group = network.groups[rng.choice(sorted(network.groups))]
                group.elect(rng.randrange(3), commits=rng.random() < 0.5)
            case 4 | 5:
                key, value = b"%d" % rng.randrange(50), rng.randbytes(rng.randrange(60))
                if shard_of(key, shard_count) in network.holders():
                    network.write(key, value)
                    written[key] = value
            case _:
                for _ in range(rng.randrange(12)):
                    if not network.step():
                        network.advance()
                    network.holders()
    network.is_lost = network.is_refused = lambda _: False
    network.settle()
    assert network.values() == written


@pytest.mark.parametrize("seed", range(ci_or_full(40, 20_000)))
def test_random_changes_lose_nothing(seed: int) -> None:
    run_random_changes(random.Random(seed))


def test_frozen_shard_is_copied_in_parts() -> None:
    """The last part is lost, and the next leader of the holder has to begin again."""
    network = store_before_move()
    network.is_lost = is_last_part
    network.run_until(lambda: 0 in network.groups[1].state.frozen)
    network.groups[1].elect(1)
    network.is_lost = lambda message: False
    start = len(contents(network, ShardPart))
    network.settle()
    parts = contents(network, ShardPart)[start:]
    sizes = [sum(len(data) for _, group in part.items for data in group) for part in parts]
    assert len(parts) > 5
    assert max(sizes) < 3 * network.part_bytes


@pytest.mark.parametrize("obstacle", ["none", "busy holder", "busy owner", "slow", "full"])
def test_parts_are_large_only_for_quiet_groups_with_room_and_speed(obstacle: str) -> None:
    network = store_of_one_group(1, 2, key_count=100)
    values, busy = network.values(), {"busy holder": 1, "busy owner": 2}.get(obstacle)
    for number, group in network.groups.items():
        group.count_requests = (lambda: network.now) if number == busy else (lambda: 7)
        group.elect(0)

    def delay(message: Message) -> None:
        if isinstance(message.content, ShardPart):
            network.now += RESPONSE_TIMEOUT // (2 if obstacle == "slow" else 16)

    network.step()
    assert network.groups[2].mover is not None
    network.groups[2].mover.has_room = lambda size: obstacle != "full"
    network.on_delivery = delay
    network.join(2)
    network.change(assign_shard, 0, 2)
    network.settle()
    sizes = [sum(map(item_bytes, part.items)) for part in contents(network, ShardPart)]
    assert (max(sizes) >= LARGE_PART_FACTOR * network.part_bytes) == (obstacle == "none")
    assert (network.holders(), network.values()) == ({0: 2}, values)


@pytest.mark.parametrize("mutant", ["resumed_while_copied", "shard_served_before_it_arrives"])
def test_random_changes_find_planted_bugs(mutant: str) -> None:
    with apply_patches(MUTANTS[mutant]), pytest.raises(AssertionError, match="both serve"):
        deque(map(run_random_changes, map(random.Random, range(1000))), 0)


def test_refused_command_is_proposed_again() -> None:
    """The log refuses commands while the disk is full, for example."""
    network = store_of_one_group(2, 2)
    written, refused = network.values(), set()

    def refuse_first(command: Any) -> bool:
        is_first = type(command) not in refused
        refused.add(type(command))
        return is_first

    network.is_refused = refuse_first
    network.join(2)
    network.settle()
    assert {LoadShard, FreezeShard} < refused
    assert network.values() == written


# --- waiting --------------------------------------------------------------------------------------


def lose_requests(network: MemoryNetwork) -> list[tuple[Nanos, Message]]:
    """Lose all requests for parts of shards from now on. Returns a list that receives them, each
    with its time."""
    requests: list[tuple[Nanos, Message]] = []

    def is_lost(message: Message) -> bool:
        if isinstance(message.content, FetchShard):
            requests.append((network.now, message))
        return isinstance(message.content, FetchShard)

    network.is_lost = is_lost
    return requests


def test_unresponsive_group_is_asked_less_often() -> None:
    """Each replica is asked in turn, after a timeout that doubles a few times."""
    network = store_before_move()
    requests = lose_requests(network)
    network.run_until(lambda: len(requests) == DOUBLINGS_MAX + 4)
    times = [time for time, _ in requests]
    timeouts = [after - before for before, after in pairwise(times)]
    expected = [RESPONSE_TIMEOUT << min(n, DOUBLINGS_MAX) for n in range(DOUBLINGS_MAX + 3)]
    assert timeouts == expected
    assert {message.target for _, message in requests} == set(endpoints(1).peers)


def test_shards_of_an_unresponsive_group_do_not_delay_others() -> None:
    """More shards wait for that group than are copied at the same time."""
    network = store_of_one_group(6 * FETCHES_MAX, 3)
    network.join(2)
    network.settle()
    held = {shard for shard, group in network.holders().items() if group == 2}
    network.groups[1].is_down = True
    network.join(3)
    for shard in range(6 * FETCHES_MAX):
        network.change(assign_shard, shard, 3)
    state = network.groups[3].state
    network.run_until(lambda: len(state.serving) + len(state.arriving) == 6 * FETCHES_MAX)
    network.run_until(lambda: state.serving.keys() == held)
    assert len(state.arriving) == 3 * FETCHES_MAX
    network.groups[1].is_down = False
    network.settle()


def test_copy_without_receiver_is_dropped() -> None:
    """Otherwise the entries for it would fill the memory of the holder."""
    network = store_before_move()
    served = network.groups[1].state.serving[0]
    network.run_until(lambda: served.tap is not None)
    network.groups[2].is_down = True
    started_at = network.now
    network.run_until(lambda: served.tap is None)
    assert COPY_TIMEOUT < network.now - started_at < 2 * COPY_TIMEOUT
    network.groups[2].is_down = False
    network.settle()


def test_former_leader_collects_no_entries() -> None:
    network = store_before_move()
    served = network.groups[1].state.serving[0]
    network.run_until(lambda: served.tap is not None)
    network.groups[1].elect(1)
    assert served.tap is None


def test_groups_follow_configurations_without_controllers_for_a_while() -> None:
    network = store_of_one_group(2, 2)
    network.is_lost = lambda message: CONTROLLER in (message.source, message.target)
    network.join(2)
    start = network.now
    network.run_until(lambda: network.now > start + 10 * SECOND)
    assert network.holders() == {0: 1, 1: 1}
    network.is_lost = lambda message: False
    network.settle(1)


# --- single messages ------------------------------------------------------------------------------


def receiving_mover() -> tuple[MemoryNetwork, ShardMover, FetchShard]:
    """Return a network in which group 2 has asked for a part of a shard, the mover of that group,
    and the request, which was lost."""
    network = store_before_move()
    requests = lose_requests(network)
    network.run_until(lambda: bool(requests))
    mover = network.groups[2].mover
    assert mover is not None
    return network, mover, requests[0][1].content


def test_part_for_an_earlier_request_is_ignored() -> None:
    network, mover, request = receiving_mover()
    late = ShardPart(request.number - 1, 0, PART, 1, 0, ((SNAPSHOT_CHUNK, (b"x",)),))
    late = late._replace(checksum=items_checksum(late.items))
    for part in (late, late._replace(shard=5), late._replace(number=request.number, shard=5)):
        mover.on_message(network.now, peer("1.0"), part)
        assert mover.step(network.now) == []
    mover.on_message(network.now, peer("1.0"), late._replace(number=request.number))
    (command,) = mover.step(network.now)
    assert command == LoadShard(0, 0, request.since, 1, 0, late.items, None)
    mover.on_message(network.now, peer("1.0"), late._replace(number=request.number))
    assert mover.step(network.now) == [], "the response arrived twice"


def test_redirect_to_the_leader_is_followed_at_once() -> None:
    network, mover, request = receiving_mover()
    network.messages.clear()
    redirect = ShardPart(request.number, 0, NOT_LEADER, leader="1.2")
    mover.on_message(network.now, peer("1.1"), redirect)
    mover.step(network.now)
    (message,) = network.messages
    assert (message.target, message.content.position) == ("1.2", request.position)


def test_replica_without_a_leader_is_asked_again_later() -> None:
    network, mover, request = receiving_mover()
    network.messages.clear()
    mover.on_message(network.now, peer("1.1"), ShardPart(request.number, 0, NOT_LEADER))
    mover.step(network.now)
    assert not network.messages
    mover.step(network.now + RETRY_INTERVAL)
    assert [type(message.content) for message in network.messages] == [FetchShard]


def test_only_the_next_configuration_is_adopted() -> None:
    network = store_of_one_group(2, 2)
    mover, now = network.groups[1].mover, network.configurations[-1]
    assert mover is not None
    following = join_groups(now, {2: endpoints(2)})
    after_next = assign_shard(following, 1, 2)
    for answer in (None, now, network.configurations[0], after_next):
        mover.on_message(network.now, peer(CONTROLLER), Configuration(1, 0, answer))
        assert mover.step(network.now) == []
    for _ in range(2):
        mover.on_message(network.now, peer(CONTROLLER), Configuration(1, 0, following))
    assert [command.configuration for command in mover.step(network.now)] == [following]


def test_takeover_of_another_move_is_ignored() -> None:
    network = store_before_move()
    network.is_lost = lambda message: (
        is_last_part(message) or isinstance(message.content, GetTakeovers)
    )
    state, mover = network.groups[1].state, network.groups[1].mover
    assert mover is not None
    network.run_until(lambda: 0 in state.frozen)
    since = state.frozen[0].since
    for takeover in (TAKEN_OVER, ABANDONED):
        moves = ((0, since - 1, takeover), (0, since + 1, takeover), (7, since, takeover))
        mover.on_message(network.now, peer("2.0"), TakeoverStates(moves))
        assert mover.step(network.now) == []
    network.is_lost = lambda message: False
    network.settle()


def test_request_for_an_unknown_shard_is_ignored() -> None:
    network = store_of_one_group(1, 2)
    mover = network.groups[1].mover
    assert mover is not None
    for shard in (-1, 1, 1 << 40):
        mover.on_message(network.now, peer("2.0"), FetchShard(1, 2, shard, 1, 0, 0, None))
    assert not network.messages


def test_damaged_part_is_requested_again() -> None:
    """The changed value is well-formed, so only the checksum reveals it."""
    network = store_of_one_group(2, 2)
    expected, damaged = network.values(), set()

    def damage_once(message: Message) -> bool:
        part = message.content
        if not isinstance(part, ShardPart) or not part.items or part.position in damaged:
            return False
        damaged.add(part.position)
        items = tuple(
            (time, tuple(chunk.replace(b"value", b"valve") for chunk in chunks))
            for time, chunks in part.items
        )
        network.messages.append(message._replace(content=part._replace(items=items)))
        return True

    network.is_lost = damage_once
    network.join(2)
    network.settle()
    assert len(damaged) > 1
    assert network.values() == expected


@pytest.mark.parametrize(("catch_up_bytes", "freezes_early"), [(1 << 20, False), (200, True)])
def test_move_ends_although_more_than_a_part_is_written_for_each(
    monkeypatch: pytest.MonkeyPatch, catch_up_bytes: int, freezes_early: bool
) -> None:
    """Larger parts catch up with the writes. Beyond their limit, the shard is frozen."""
    monkeypatch.setattr("engine.shards.group.shard_copy.CATCH_UP_BYTES_MAX", catch_up_bytes)
    network = store_of_one_group(1, 2)
    expected, frozen_parts = dict(network.values()), []

    def write_more(message: Message) -> None:
        if not isinstance(message.content, ShardPart):
            return
        if not network.holders():
            frozen_parts.append(message)
            return
        for _ in range(10):
            key = b"new %d" % len(expected)
            expected[key] = bytes(100)
            network.write(key, expected[key])
        assert len(expected) < 10 * PARTS_AHEAD_MAX * 2 * OVERRUNS_MAX, "the copy does not catch up"

    network.on_delivery = write_more
    network.join(2)
    network.change(assign_shard, 0, 2)
    network.settle()
    assert network.values() == expected
    assert (len(frozen_parts) > 1) == freezes_early
