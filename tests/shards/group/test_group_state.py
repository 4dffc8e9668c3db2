"""State of a group: which commands have an effect, and what a shard keeps when it moves."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from typing import Any

import pytest
from kv.machine_requests import apply, read
from shards.memory_groups import (
    RAFT_GROUP,
    MemoryNetwork,
    adopt,
    apply_command,
    endpoints,
    first_configurations,
    keys_of,
    read_values,
    run_reads,
    run_writes,
)
from support import ci_or_full

from engine.kv import commands as c
from engine.kv.sharding import (
    NO_GROUP,
    initial_sharding,
    number_for,
    shard_of,
)
from engine.kv.state.event_history import Compacted
from engine.kv.state.leases import MILLISECOND
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND, Nanos
from engine.shards.configurations import assign_shard, join_groups, leave_groups
from engine.shards.group.group_state import REFUSED, GroupState, split_store
from engine.shards.group.log_commands import (
    SNAPSHOT_CHUNK,
    DeleteShard,
    EnableSharding,
    FreezeShard,
    LoadShard,
    LogCommand,
    ResumeShard,
    ShardItem,
)
from engine.shards.messages import ABANDONED, PENDING, TAKEN_OVER
from engine.testing.simulations.shards.mutants import MUTANTS
from engine.testing.simulator.mutation import apply_patches

SHARDS = 2
SESSION = c.new_session(0, b"a client")


def fingerprint(state: GroupState) -> Any:
    """Return what commands can change, without the digest and the time."""
    return (
        state.configuration.number,
        {shard: (one.machine.digest, one.offset) for shard, one in state.serving.items()},
        {shard: (one.machine.digest, one.group, one.since) for shard, one in state.frozen.items()},
        {shard: (one.since, one.copy, one.position) for shard, one in state.arriving.items()},
        dict(state.received),
        list(state.owner_history),
    )


class Move:
    """Move of shard 0 from group 1 to group 2, whose clock shows another time, step by step."""

    copy = 1 << 32 | 1

    def __init__(self) -> None:
        self.source = GroupState(RAFT_GROUP, 1, SHARDS)
        self.target = GroupState(RAFT_GROUP, 2, SHARDS)
        self.configurations = first_configurations(SHARDS, 1)
        adopt(self.source, self.configurations)
        adopt(self.target, self.configurations)
        self.configurations.append(join_groups(self.configurations[-1], {2: endpoints(2)}))
        assert self.configurations[-1].owners == (2, 1)
        self.since = self.configurations[-1].since[0]
        self.tap: list[ShardItem] = []

    def start(self) -> list[ShardItem]:
        """Adopt the configuration that moves the shard, and return its snapshot."""
        for state in (self.source, self.target):
            adopt(state, self.configurations[2:])
        served = self.source.serving[0]
        served.tap = self.tap
        return [(SNAPSHOT_CHUNK, (chunk,)) for chunk in served.machine.export_chunks() if chunk]

    def load(self, position: int, items: Sequence[ShardItem], digest: int | None = None) -> None:
        command = LoadShard(0, 0, self.since, self.copy, position, tuple(items), digest)
        apply_command(self.target, command)

    def freeze(self) -> int:
        """Freeze the shard and return its digest."""
        apply_command(self.source, FreezeShard(0, 0, self.since, 2))
        return self.source.frozen[0].machine.digest

    def complete(self) -> None:
        """Move the shard without any write in between."""
        items = self.start()
        digest = self.freeze()
        self.load(0, items + self.tap, digest)
        assert 0 in self.target.serving


@pytest.fixture
def move() -> Move:
    return Move()


# --- configurations -------------------------------------------------------------------------------


def test_first_owner_of_a_shard_serves_it_at_once() -> None:
    states = [GroupState(RAFT_GROUP, group, 4) for group in (1, 2, 3)]
    for state in states:
        adopt(state, first_configurations(4, 1, 2))
    served = [set(state.serving) for state in states]
    assert [len(shards) for shards in served] == [2, 2, 0]
    assert served[0] | served[1] == {0, 1, 2, 3}


def test_only_the_next_configuration_is_adopted(move: Move) -> None:
    state, now = move.source, fingerprint(move.source)
    for configuration in (
        move.configurations[0],
        move.configurations[1],
        assign_shard(move.configurations[2], 1, 2),
        first_configurations(SHARDS + 1, 1)[1]._replace(number=2),
    ):
        adopt(state, [configuration])
        assert fingerprint(state) == now
    adopt(state, move.configurations)
    assert state.configuration == move.configurations[-1]


def test_shards_without_a_group_stay_where_they_are(move: Move) -> None:
    """All groups can leave; a group that joins later gets the shards with their keys."""
    (key,) = keys_of(0, SHARDS, 1)
    run_writes(move.source, 0, c.put(key, b"v"))
    configurations = move.configurations[:2]
    configurations.append(leave_groups(configurations[-1], [1]))
    adopt(move.source, configurations)
    assert set(configurations[-1].owners) == {NO_GROUP}
    assert read_values(move.source, 0) == {key: b"v"}
    configurations.append(join_groups(configurations[-1], {2: endpoints(2)}))
    adopt(move.target, configurations)
    assert set(move.target.arriving) == {0, 1}
    assert move.target.likely_holder(0) == 1


# --- moves ----------------------------------------------------------------------------------------


def test_shard_moves_in_parts_with_entries_in_between(move: Move) -> None:
    keys = keys_of(0, SHARDS, 30)
    for key in keys[:10]:
        run_writes(move.source, 0, c.put(key, b"before"), time=5)
    items = move.start()
    sent = 0
    for key in keys[10:]:
        run_writes(move.source, 0, c.put(key, b"meanwhile"), c.delete(keys[0]), time=6)
        items += move.tap
        move.tap.clear()
        move.load(sent, items[sent : sent + 1])
        sent += 1
        assert move.target.arriving[0].position == sent
        assert run_reads(move.target, 0, c.get(key)) is None, "only the holder may answer"
    digest = move.freeze()
    assert run_reads(move.source, 0, c.get(keys[1])) is None
    assert run_writes(move.source, 0, c.put(keys[1], b"late")) is None
    move.load(sent, items[sent:] + move.tap, digest)
    expected = dict.fromkeys(keys[1:10], b"before") | dict.fromkeys(keys[10:], b"meanwhile")
    assert read_values(move.target, 0) == expected
    assert move.target.takeover_state(0, move.since) == TAKEN_OVER
    apply_command(move.source, DeleteShard(0, 0, move.since))
    assert (set(move.source.serving), move.source.frozen) == ({1}, {})


def test_parts_that_do_not_follow_the_last_are_ignored(move: Move) -> None:
    run_writes(move.source, 0, *[c.put(key, b"v") for key in keys_of(0, SHARDS, 3)])
    items = move.start()
    assert len(items) > 2
    move.load(0, items[:2])
    now = fingerprint(move.target)
    part = LoadShard(0, 0, move.since, move.copy, 2, tuple(items[2:]), None)
    for late in (
        part._replace(position=0),
        part._replace(position=1),
        part._replace(position=3),
        part._replace(copy=move.copy + 1),
        part._replace(since=move.since - 1),
        part._replace(since=move.since + 1),
        part._replace(shard=1),
        part._replace(shard=SHARDS),
        part._replace(shard=-1),
    ):
        apply_command(move.target, late)
        assert fingerprint(move.target) == now, late
    apply_command(move.target, part)
    assert move.target.arriving[0].position == len(items)
    assert move.target.arriving[0].loader.complete


def test_new_copy_replaces_a_part_of_the_last_one(move: Move) -> None:
    """The holder has a new leader, which starts again."""
    key, other = keys_of(0, SHARDS, 2)
    run_writes(move.source, 0, c.put(key, b"v"))
    move.load(0, move.start())
    run_writes(move.source, 0, c.delete(key), c.put(other, b"w"))
    move.copy += 1
    items = [(SNAPSHOT_CHUNK, (chunk,)) for chunk in move.source.serving[0].machine.export_chunks()]
    move.tap.clear()
    digest = move.freeze()
    move.load(0, [item for item in items if item[1] != (b"",)] + move.tap, digest)
    assert read_values(move.target, 0) == {other: b"w"}


@pytest.mark.parametrize("damage", ["chunk", "entry before the end", "digest", "incomplete"])
def test_damaged_copy_starts_again(move: Move, damage: str) -> None:
    (key,) = keys_of(0, SHARDS, 1)
    run_writes(move.source, 0, c.put(key, b"v"))
    items = move.start()
    digest = move.freeze()
    items += move.tap
    if damage == "chunk":
        move.load(0, [items[0], (SNAPSHOT_CHUNK, (b"\x05\xc1",)), *items[1:]], digest)
    elif damage == "entry before the end":
        move.load(0, [items[0], *move.tap], None)
    elif damage == "digest":
        move.load(0, items, digest ^ 1)
    else:
        move.load(0, items[:1], digest)
    arriving = move.target.arriving[0]
    assert (arriving.copy, arriving.position, arriving.machine.revision) == (0, 0, 0)
    assert move.target.takeover_state(0, move.since) == PENDING
    move.load(0, items, digest)
    assert read_values(move.target, 0) == {key: b"v"}


def test_last_part_has_no_effect_twice(move: Move) -> None:
    (key,) = keys_of(0, SHARDS, 1)
    items = move.start()
    digest = move.freeze()
    move.load(0, items + move.tap, digest)
    run_writes(move.target, 0, c.put(key, b"v"))
    now = fingerprint(move.target)
    move.load(0, items + move.tap, digest)
    move.load(len(items) + 1, (), digest)
    assert fingerprint(move.target) == now


@pytest.mark.parametrize(
    ("shard", "since", "group"), [(0, 0, 1), (0, 0, 3), (0, 1, 2), (0, -1, 2), (1, 0, 2), (9, 0, 2)]
)
def test_shard_is_frozen_for_its_current_owner_only(
    move: Move, shard: int, since: int, group: int
) -> None:
    move.start()
    now = fingerprint(move.source)
    apply_command(move.source, FreezeShard(0, shard, move.since + since, group))
    assert fingerprint(move.source) == now


def test_late_commands_for_frozen_shards_have_no_effect(move: Move) -> None:
    move.start()
    now = fingerprint(move.source)
    late: list[LogCommand] = [
        kind(0, shard, move.since + since)
        for kind in (DeleteShard, ResumeShard)
        for shard, since in ((0, 1), (0, -1), (1, 0), (SHARDS, 0))
    ]
    for command in (*late, DeleteShard(0, 0, move.since), ResumeShard(0, 0, move.since)):
        apply_command(move.source, command)
        assert fingerprint(move.source) == now
    move.freeze()
    now = fingerprint(move.source)
    for command in (*late, FreezeShard(0, 0, move.since, 2)):
        apply_command(move.source, command)
        assert fingerprint(move.source) == now


def test_abandoned_move_can_be_repeated(move: Move) -> None:
    """Group 2 loses the shard before it has stored it, and gets it again later."""
    (key,) = keys_of(0, SHARDS, 1)
    run_writes(move.source, 0, c.put(key, b"v"))
    first_items, first_since = move.start(), move.since
    first_digest = move.freeze()
    first_items += move.tap
    assert move.target.takeover_state(0, first_since) == PENDING
    move.configurations.append(assign_shard(move.configurations[-1], 0, 1))
    move.configurations.append(assign_shard(move.configurations[-1], 0, 2))
    assert move.target.takeover_state(0, first_since + 1) == PENDING, "it may not know yet"
    adopt(move.target, move.configurations)
    assert move.target.takeover_state(0, first_since) == ABANDONED
    move.load(0, first_items, first_digest)
    assert 0 not in move.target.serving, "the last part arrives too late"
    apply_command(move.source, ResumeShard(0, 0, first_since))
    assert read_values(move.source, 0) == {key: b"v"}
    run_writes(move.source, 0, c.put(key, b"w"))
    move.since, move.tap = move.configurations[-1].since[0], []
    move.complete()
    assert read_values(move.target, 0) == {key: b"w"}
    assert move.target.takeover_state(0, first_since) == TAKEN_OVER


def test_copy_before_the_shard_came_back_is_dropped(move: Move) -> None:
    """Group 1 gets the shard back before it has deleted its frozen copy."""
    (key,) = keys_of(0, SHARDS, 1)
    move.complete()
    run_writes(move.target, 0, c.put(key, b"new"))
    configuration = assign_shard(move.configurations[-1], 0, 1)
    adopt(move.source, [configuration])
    adopt(move.target, [configuration])
    assert set(move.source.frozen) == set(move.source.arriving) == {0}
    served = move.target.serving[0]
    served.tap = tap = []
    chunks = [(SNAPSHOT_CHUNK, (chunk,)) for chunk in served.machine.export_chunks() if chunk]
    apply_command(move.target, FreezeShard(0, 0, configuration.number, 1))
    digest = served.machine.digest
    last = LoadShard(0, 0, configuration.number, 9, 0, (*chunks, *tap), digest)
    apply_command(move.source, last)
    assert read_values(move.source, 0) == {key: b"new"}
    assert not move.source.frozen
    apply_command(move.source, DeleteShard(0, 0, move.since))
    apply_command(move.source, ResumeShard(0, 0, move.since))
    assert read_values(move.source, 0) == {key: b"new"}


# --- requests -------------------------------------------------------------------------------------


def test_retried_request_gets_the_same_answer_after_a_move(move: Move) -> None:
    (key,) = keys_of(0, SHARDS, 1)
    request: dict[str, Any] = {"session": SESSION, "sequence": 3}
    answers = run_writes(move.source, 0, c.append(key, b"x"), **request)
    move.complete()
    assert run_writes(move.target, 0, c.append(key, b"x"), **request) == answers
    assert run_writes(move.target, 0, c.append(key, b"x"), session=SESSION) == [(c.STALE,)]
    assert read_values(move.target, 0) == {key: b"x"}


def test_revisions_and_events_continue_after_a_move(move: Move) -> None:
    key, other = keys_of(0, SHARDS, 2)
    run_writes(move.source, 0, c.put(key, b"v"), c.put(other, b"v"), c.delete(other))
    expected = move.source.serving[0].machine.events(1, b"", b"", 10, 100)
    move.complete()
    assert move.target.serving[0].machine.events(1, b"", b"", 10, 100) == expected
    assert run_writes(move.target, 0, c.put(key, b"w")) == [(c.OK, 4, 2)]


def test_refused_request_has_no_effect(move: Move) -> None:
    (key,) = keys_of(0, SHARDS, 1)
    move.start()
    move.freeze()
    now = fingerprint(move.source)
    assert run_writes(move.source, 0, c.append(key, b"x"), session=SESSION) is None
    assert fingerprint(move.source) == now
    apply_command(move.source, ResumeShard(0, 0, move.since))
    assert run_writes(move.source, 0, c.append(key, b"x"), session=SESSION) == [(c.OK, 1, 1, 1)]


def test_frames_are_answered_in_their_order(move: Move) -> None:
    """An entry has frames for served and other shards, without a shard, and malformed ones."""
    state = move.source
    adopt(state, move.configurations[2:])
    move.freeze()
    request = c.request(b"", 1, c.put(b"k", b"v"))
    numbers = (number_for(1, 1), number_for(2, 0), 3, number_for(4, 1), number_for(5, SHARDS))
    frames = [c.pack_frame(number, request) for number in numbers]
    frames += [b"", b"\xc1", c.pack_frame(number_for(6, 1), (1, 2))]
    answers = state.apply(c.pack_entry(RAFT_GROUP, 1, [(0, frame) for frame in frames]))
    served = [c.unpack_answers(answers[position]) for position in (0, 3)]
    assert served == [(numbers[0], [(c.OK, 1, 1)]), (numbers[3], [(c.OK, 2, 2)])]
    others = [answer for position, answer in enumerate(answers) if position not in (0, 3)]
    assert others == [REFUSED] * 5 + [b""]
    assert state.read(c.pack_frame(3, c.get(b"k"))) == REFUSED


def test_entries_of_another_group_have_no_effect(move: Move) -> None:
    now, time = fingerprint(move.source), move.source.time
    frame = c.pack_frame(number_for(1, 0), c.request(b"", 1, c.put(b"k", b"v")))
    for entry in (c.pack_entry(RAFT_GROUP + 1, 99, [(0, frame)]), b"", b"\x01", b"\x02", b"\xff"):
        assert move.source.apply(entry) == []
    assert (fingerprint(move.source), move.source.time) == (now, time)


# --- time and leases ------------------------------------------------------------------------------


@pytest.mark.parametrize(("source_time", "target_time"), [(1000, 5), (5, 1000)])
def test_lease_lasts_as_long_in_another_group(
    move: Move, source_time: int, target_time: int
) -> None:
    """The clocks of the groups differ, and time stands still while the shard is frozen."""
    (key,) = keys_of(0, SHARDS, 1)

    def tick(state: GroupState, seconds: int) -> None:
        state.apply(c.pack_entry(RAFT_GROUP, seconds * SECOND, []))

    tick(move.source, source_time)
    tick(move.target, target_time)
    answers = run_writes(move.source, 0, c.lease_grant(10_000))
    assert answers is not None
    lease = answers[0][2]
    run_writes(move.source, 0, c.put(key, b"v", lease))
    tick(move.source, source_time + 3)
    items = move.start()
    digest = move.freeze()
    assert move.source.next_deadline() is None
    tick(move.source, source_time + 500)
    tick(move.target, target_time + 700)
    move.load(0, items + move.tap, digest)
    assert run_reads(move.target, 0, c.lease_get(lease)) == [(c.OK, 1, 10_000, 7000, 1)]
    assert move.target.next_deadline() == (target_time + 707) * SECOND
    tick(move.target, target_time + 706)
    assert read_values(move.target, 0) == {key: b"v"}
    tick(move.target, target_time + 707)
    assert read_values(move.target, 0) == {}
    assert move.target.next_deadline() is None


def test_leases_end_in_shards_without_requests(move: Move) -> None:
    state, (key,) = move.source, keys_of(1, SHARDS, 1)
    run_writes(state, 1, c.lease_grant(1000, 5), c.put(key, b"v", 5))
    run_writes(state, 0, c.lease_grant(2000, 5))
    assert state.next_deadline() == SECOND
    run_writes(state, 0, c.put(b"k", b"v"), time=SECOND)
    assert (read_values(state, 1), state.next_deadline()) == ({}, 2 * SECOND)


def test_shards_choose_different_lease_ids(move: Move) -> None:
    adopt(move.target, move.configurations[2:])
    found = []
    for _ in range(3):
        for shard in range(SHARDS):
            answers = run_writes(move.source, shard, c.lease_grant(1000))
            assert answers is not None
            found.append(answers[0][2])
    move.complete()
    answers = run_writes(move.target, 0, c.lease_grant(1000))
    assert answers is not None
    found.append(answers[0][2])
    assert len(set(found)) == len(found)


def test_time_of_a_shard_never_runs_backwards_or_faster() -> None:
    """A shard moves between groups with different clocks, which advance by the same steps."""
    network = MemoryNetwork(1, 3)
    for number, group in network.groups.items():
        group.clock_offset = (7 * number % 5) * 1000 * SECOND
    network.join(1, 2, 3)
    network.settle()
    last: tuple[Nanos, Nanos] | None = None
    for turn in range(12):
        (holder,) = network.holders().values()
        group = network.groups[holder]
        group.state.apply(c.pack_entry(RAFT_GROUP, network.now + group.clock_offset, []))
        time = group.state.time_of(0)
        assert time is not None
        if last is not None:
            assert 0 <= time - last[0] <= network.now - last[1]
        last = time, network.now
        network.change(assign_shard, 0, turn % 3 + 1)
        network.settle()
        network.now += SECOND


# --- figures --------------------------------------------------------------------------------------


def test_figures_are_sums_over_served_shards(move: Move) -> None:
    state = move.source
    for shard in range(SHARDS):
        for sequence, key in enumerate(keys_of(shard, SHARDS, 3 + shard), 1):
            run_writes(state, shard, c.put(key, b"v"), session=SESSION, sequence=sequence, time=9)
    info = state.info()
    assert (info.revision, info.keys, info.sessions, info.time) == (7, 7, 2, 9)
    assert (state.revision, state.size > 0) == (7, True)
    move.start()
    move.freeze()
    assert (state.info().keys, state.revision) == (4, 4)
    assert GroupState(RAFT_GROUP, 1, SHARDS).info() == (0,) * 7


def test_hash_covers_all_shards_as_they_were(move: Move) -> None:
    state, other = move.source, Move().source
    found = set()
    for shard in range(SHARDS):
        (key,) = keys_of(shard, SHARDS, 1)
        steps = state.state_hash()
        run_writes(state, shard, c.put(key, b"v"))
        found.add(list(steps)[-1])
        run_writes(other, shard, c.put(key, b"v"))
    assert list(state.state_hash())[-1] == list(other.state_hash())[-1]
    assert len({*found, list(state.state_hash())[-1]}) == SHARDS + 1


# --- growth ---------------------------------------------------------------------------------------


def store_with_data() -> KvStateMachine:
    """Return an unsharded store with keys, leases, sessions and a history."""
    store = KvStateMachine(RAFT_GROUP)
    requests = [c.request(b"", 1, c.lease_grant(5000, 7))]
    for number in range(200):
        put = c.put(b"key %d" % number, b"v" * (number % 50), 7 * (number % 3 == 0))
        requests.append(c.request(SESSION, number + 1, put))
    frame = c.pack_frame(1, *requests)
    store.apply(c.pack_entry(RAFT_GROUP, 3 * SECOND, [(0, frame)]))
    apply(store, c.compact(20), c.delete(b"key 5"), time=4 * SECOND)
    return store


@pytest.mark.parametrize("shard_count", [1, 3, 64])
def test_growing_store_keeps_everything(shard_count: int) -> None:
    store, expected = store_with_data(), store_with_data()
    state = split_store(store, EnableSharding(9 * SECOND, 1, shard_count, ("c",), True))
    assert state is not None
    assert set(state.serving) == set(range(shard_count))
    assert state.configuration.controllers == ("c",)
    rows: dict[bytes, bytes] = {}
    events = []
    for shard, served in state.serving.items():
        machine = served.machine
        table = dict(machine.key_table.records)
        assert {shard_of(key, shard_count) for key in table} <= {shard}
        rows |= table
        assert machine.revision == expected.revision
        assert state.time_of(shard) == 4 * SECOND, "leases must not end earlier"
        events += machine.events(30, b"", b"", 1000, 1 << 30)[0]
        with pytest.raises(Compacted):
            machine.events(19, b"", b"", 1, 1)
        limits, old = machine.limits, expected.limits
        assert limits._replace(history_events=0, history_bytes=0) == old._replace(
            history_events=0, history_bytes=0
        )
        retried = run_writes(
            state,
            shard,
            c.put(b"key 199", b"again"),
            session=SESSION,
            sequence=200,
            time=9 * SECOND,
        )
        assert retried == [(c.OK, 200, 1)]
    assert rows == dict(expected.key_table.records)
    assert sorted(events) == expected.events(30, b"", b"", 1000, 1 << 30)[0]
    lease_rows = [run_reads(state, shard, c.lease_get(7)) for shard in range(shard_count)]
    assert all(row is not None and row[0][2:4] == (5000, 4000) for row in lease_rows)
    assert sum(row[0][4] for row in lease_rows if row) == expected.leases.key_count(7)


def test_store_with_keys_can_only_be_the_first_group() -> None:
    store = store_with_data()
    assert split_store(store, EnableSharding(0, 2, 4, (), False)) is None
    assert split_store(store, EnableSharding(0, 1, 0, (), True)) is None
    empty = split_store(KvStateMachine(RAFT_GROUP), EnableSharding(5, 2, 4, (), False))
    assert empty is not None
    assert (empty.serving, empty.time, empty.shard_count) == ({}, 5, 4)


def test_snapshot_in_progress_survives_growth() -> None:
    """It covers the log up to an entry before the change."""
    store, expected = store_with_data(), list(store_with_data().snapshot_chunks())
    chunks = store.snapshot_chunks()
    taken = [next(chunks)]
    state = split_store(store, EnableSharding(0, 1, 4, (), True))
    assert state is not None
    for shard in range(4):
        run_writes(state, shard, c.delete_all())
    assert [*taken, *chunks] == expected


# --- comparison with a store that is not sharded --------------------------------------------------


class Comparison:
    """Sharded store, whose shards move, and an unsharded one that gets the same requests."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.shard_count = rng.choice((1, 2, 5))
        self.network = MemoryNetwork(self.shard_count, 3)
        for group in self.network.groups.values():
            group.clock_offset = rng.randrange(1000) * SECOND
        self.store = KvStateMachine(RAFT_GROUP)
        self.keys = [b"%d" % number for number in range(12)]
        self.sessions = [c.new_session(0, rng.randbytes(8)) for _ in range(3)]
        self.sequences = dict.fromkeys(self.sessions, 0)
        self.last_requests: dict[bytes, tuple[int, bytes, c.Command, Any]] = {}
        self.leases: list[int] = []

    def grow(self) -> None:
        """Turn a copy of the unsharded store into group 1."""
        copy = KvStateMachine(RAFT_GROUP)
        copy.restore(filter(None, self.store.export_chunks()))
        first = self.network.groups[1]
        time = self.network.now + first.clock_offset
        state = split_store(copy, EnableSharding(time, 1, self.shard_count, ("controller",), True))
        assert state is not None
        first.state = state
        groups = {1: endpoints(1)}
        self.network.configurations = [initial_sharding(self.shard_count, ("controller",), groups)]
        self.network.settle()

    def run_store(self, command: c.Command, session: bytes = b"", sequence: int = 1) -> Any:
        time = self.network.now
        return apply(self.store, command, time=time, session=session, sequence=sequence)[0]

    def run_shard(
        self, shard: int, command: c.Command, session: bytes = b"", sequence: int = 1
    ) -> Any:
        """Carry out a command in the group that serves a shard, which may have to be awaited."""
        self.network.run_until(lambda: shard in self.network.holders())
        group = self.network.groups[self.network.holders()[shard]]
        answers = run_writes(
            group.state,
            shard,
            command,
            time=self.network.now + group.clock_offset,
            session=session,
            sequence=sequence,
        )
        assert answers is not None
        return answers[0]

    def advance(self) -> None:
        """Let time pass while all shards are served: it stands still for frozen ones."""
        self.network.run_until(lambda: len(self.network.holders()) == self.shard_count)
        self.network.now += self.rng.choice((0, 1, 50, 400)) * MILLISECOND
        self.end_leases()

    def end_leases(self) -> None:
        """Let the leases end that have expired by now, in all groups and in the store."""
        self.store.apply(c.pack_entry(RAFT_GROUP, self.network.now, []))
        for group in self.network.groups.values():
            time = self.network.now + group.clock_offset
            group.state.apply(c.pack_entry(RAFT_GROUP, time, []))

    def write(self) -> None:
        """Carry out a random write of one key, or the last one of a session again."""
        rng, session = self.rng, self.rng.choice(self.sessions)
        if session in self.last_requests and rng.random() < 0.2:
            sequence, key, command, expected = self.last_requests[session]
            answer = self.run_shard(self.shard_of(key), command, session, sequence)
            assert answer == expected, "a retried request must get the same answer"
            return
        key, value = rng.choice(self.keys), rng.randbytes(rng.randrange(4))
        lease = rng.choice([0, c.KEEP_LEASE, *self.leases])
        command = rng.choice(
            (
                c.put(key, value, lease),
                c.put(key, value, lease),
                c.append(key, value),
                c.delete(key),
                c.cas_value(key, rng.choice((None, b"", value)), value, lease),
                c.put_version(key, value, rng.randrange(3)),
            )
        )
        sequence = self.sequences[session] = self.sequences[session] + 1
        expected = self.run_store(command, session, sequence)
        answer = self.run_shard(self.shard_of(key), command, session, sequence)
        assert without_revisions(command, answer) == without_revisions(command, expected)
        self.last_requests[session] = sequence, key, command, answer

    def change_leases(self) -> None:
        """Grant, renew or revoke a lease in the store and in all shards."""
        rng = self.rng
        lease = rng.choice((1, 2, 3))
        command = rng.choice(
            (c.lease_grant(rng.choice((100, 1000)), lease), c.lease_keep_alive(lease),
             c.lease_revoke(lease))
        )  # fmt: skip
        expected = self.run_store(command)
        answers = [self.run_shard(shard, command) for shard in range(self.shard_count)]
        assert {answer[0] for answer in answers} == {expected[0]}
        if command[0] == c.LEASE_REVOKE and expected[0] == c.OK:
            assert sum(answer[2] for answer in answers) == expected[2]
        self.leases = list(self.store.leases.rows)

    def shard_of(self, key: bytes) -> int:
        return shard_of(key, self.shard_count)

    def move_shards(self) -> None:
        """Complete earlier moves, which could stop the time of a shard for a while; then change the
        configuration, and let the groups do a part of the moves."""
        network, rng = self.network, self.rng
        network.settle()
        if rng.random() < 0.3:
            network.join(*network.groups)
        else:
            shard = rng.randrange(self.shard_count)
            network.change(
                assign_shard, shard, rng.choice(sorted(network.configurations[-1].groups))
            )
        for _ in range(rng.randrange(12)):
            network.step()

    def check_contents(self) -> None:
        """Compare values, versions and leases of all keys, and the remaining time of leases."""
        self.network.run_until(lambda: len(self.network.holders()) == self.shard_count)
        self.end_leases()
        found: list[Any] = []
        for shard, group in self.network.holders().items():
            answers = run_reads(self.network.groups[group].state, shard, c.key_range(b"", b""))
            assert answers is not None
            found += answers[0][4]
        expected = read(self.store, c.key_range(b"", b""))[0][4]
        rows = [(row[0], row[1], *row[4:]) for row in sorted(found)]
        assert rows == [(row[0], row[1], *row[4:]) for row in expected]
        for lease in self.store.leases.rows:
            (expected_row,) = read(self.store, c.lease_get(lease))
            for shard, group in self.network.holders().items():
                row = run_reads(self.network.groups[group].state, shard, c.lease_get(lease))
                assert row is not None
                assert row[0][2:4] == expected_row[2:4]


def without_revisions(command: c.Command, answer: Any) -> Any:
    """Return an answer to a write of one key without its revisions, which each shard counts on its
    own."""
    if answer[0] == c.COMPARE_FAILED:
        return answer[0], answer[3]
    return answer[0], answer[2:]


def compare_with_unsharded_store(seed: int) -> None:
    rng = random.Random(seed)
    comparison = Comparison(rng)
    if rng.random() < 0.5:
        for _ in range(rng.randrange(20)):
            comparison.run_store(c.put(rng.choice(comparison.keys), b"old"))
        comparison.grow()
    else:
        comparison.network.join(1)
        comparison.network.settle()
    for _ in range(60):
        step = rng.choice(
            (
                *[comparison.write] * 6,
                comparison.change_leases,
                comparison.advance,
                comparison.move_shards,
                comparison.check_contents,
            )
        )
        step()
    comparison.network.settle()
    comparison.advance()
    comparison.check_contents()


@pytest.mark.parametrize("seed", range(ci_or_full(30, 10_000)))
def test_sharded_store_equals_an_unsharded_one(seed: int) -> None:
    compare_with_unsharded_store(seed)


@pytest.mark.parametrize(
    "mutant",
    [
        "duplicate_requests_lost_in_move",
        "last_entries_not_copied",
        "lease_time_of_other_group",
        "leases_of_idle_shards_stay",
    ],
)
def test_comparison_finds_planted_bugs(mutant: str) -> None:
    with apply_patches(MUTANTS[mutant]), pytest.raises(AssertionError):
        deque(map(compare_with_unsharded_store, range(50)), 0)
