"""Containers when a store is split into shards, and when a shard moves."""

from __future__ import annotations

from collections import deque

import pytest
from kv.effects import effects, numbered_rows, write_rows
from kv.machine_requests import apply
from shards.memory_groups import RAFT_GROUP, MemoryNetwork, keys_of, run_reads, run_writes

from engine.errors import DamagedData
from engine.kv import commands as c
from engine.kv.containers import SET, pack_rows
from engine.kv.format_level import EFFECTS_LEVEL, EXPIRY_LEVEL, QUEUES_LEVEL, encode_level
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import EXPIRE_KEYS_MAX
from engine.sansio import SECOND
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import GroupState, split_store
from engine.shards.group.held_shards import ArrivingShard
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, EnableSharding, FreezeShard

KEYS = [keys_of(shard, 2, 2) for shard in range(2)]
ROWS = numbered_rows(5000)
HOUR_MS = 3_600_000


def members(state: GroupState, shard: int, key: bytes) -> tuple[int, dict[bytes, bytes]]:
    """Return the Unix time at which a container expires, and its rows."""
    ((*_, at, _, rows, values),) = run_reads(state, shard, (c.MEMBERS, key, b"", 0))
    state.serving[shard].machine.check()
    return at, dict(zip(rows, values, strict=True))


@pytest.mark.parametrize("level", [EFFECTS_LEVEL, QUEUES_LEVEL])
def test_split_gives_rows_and_leases_to_the_shard_of_their_key(level: int) -> None:
    store = KvStateMachine(RAFT_GROUP)
    store.apply(encode_level(level))
    writes = [
        write_rows(KEYS[0][0], 3, {b"a": b"1"}, ttl=HOUR_MS, at=77),
        (KEYS[0][1], SET, pack_rows({b"b": b""}), 0, 0, (), ()),
        write_rows(KEYS[1][0], 2, ROWS),
        write_rows(KEYS[1][1], 4, ROWS),
    ]
    apply(store, effects(*writes), c.delete(KEYS[1][1]))
    assert store.row_table.has_garbage
    split = split_store(store, EnableSharding(0, 1, 2, (), True))
    for state in split, read_snapshot(RAFT_GROUP, filter(None, encode_group(split))):
        assert members(state, 0, KEYS[0][0]) == (77, {b"a": b"1"})
        assert members(state, 0, KEYS[0][1]) == (0, {b"b": b""})
        assert members(state, 1, KEYS[1][0]) == (0, ROWS)
        assert {served.machine.format_level for served in state.serving.values()} == {level}
        assert len(state.serving[1].machine.row_table.records) == len(ROWS)
        assert deque(state.state_hash(), 1) == deque(split.state_hash(), 1)


def raise_level(state: GroupState, level: int = EFFECTS_LEVEL) -> None:
    state.apply(encode_level(level))
    state.identity = str(state.group)


@pytest.fixture
def network() -> MemoryNetwork:
    """Return a store whose first group has level 3, and both shards."""
    made = MemoryNetwork(2, 2)
    raise_level(made.groups[1].state)
    made.join(1)
    made.settle()
    write = write_rows(KEYS[0][0], 1, ROWS, ttl=HOUR_MS, at=77)
    assert run_writes(made.groups[1].state, 0, effects(write), time=made.now) == [(c.OK, 1)]
    return made


def test_only_a_shard_with_effects_has_their_level(network: MemoryNetwork) -> None:
    serving = network.groups[1].state.serving
    assert [serving[shard].machine.format_level for shard in range(2)] == [EFFECTS_LEVEL, 1]


def test_rows_that_change_during_a_move_arrive(network: MemoryNetwork) -> None:
    source, target = network.groups[1].state, network.groups[2]
    raise_level(target.state)
    expected = dict(ROWS)

    def change(_: object) -> None:
        old, new = next(iter(expected)), b"new %d" % len(network.delivered)
        write = write_rows(KEYS[0][0], 1, {old: None, new: b""}, ttl=c.KEEP_LEASE)
        if run_writes(source, 0, effects(write), time=network.now):
            del expected[old]
            expected[new] = b""

    network.on_delivery = change
    network.join(2)
    network.run_until(lambda: 0 in target.state.arriving and target.state.arriving[0].position > 0)
    target.elect(1)
    target.state = read_snapshot(RAFT_GROUP, filter(None, encode_group(target.state)))
    network.settle()
    assert expected != ROWS
    assert members(target.state, 0, KEYS[0][0]) == (77, expected)


def test_shard_is_served_until_its_new_owner_has_the_level(network: MemoryNetwork) -> None:
    network.part_bytes, source, target = 1 << 20, network.groups[1], network.groups[2].state
    source.elect(1)
    network.join(2)
    later = network.now + 2 * SECOND
    network.run_until(lambda: network.now > later)
    assert 0 in target.arriving
    assert members(source.state, 0, KEYS[0][0]) == (77, ROWS)
    raise_level(target)
    network.settle()
    assert members(target, 0, KEYS[0][0]) == (77, ROWS)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_shard_that_gets_level_4_during_its_move_waits_for_its_new_owner(
    network: MemoryNetwork, is_frozen: bool
) -> None:
    source, target = network.groups[1].state, network.groups[2].state
    raise_level(target)
    network.join(2)
    network.run_until(lambda: 0 in target.arriving and target.arriving[0].position > 0)
    raise_level(source, QUEUES_LEVEL)
    write = write_rows(KEYS[0][0], 1, {b"new": b""}, ttl=c.KEEP_LEASE)
    assert run_writes(source, 0, effects(write), time=network.now) == [(c.OK, 2)]
    if is_frozen:
        source.apply_command(FreezeShard(0, 0, target.arriving[0].since, 2))
    later = network.now + 2 * SECOND
    network.run_until(lambda: network.now > later)
    assert 0 in target.arriving
    assert 0 in (source.frozen if is_frozen else source.serving)
    raise_level(target, QUEUES_LEVEL)
    network.settle()
    assert members(target, 0, KEYS[0][0]) == (77, ROWS | {b"new": b""})
    assert target.serving[0].machine.format_level == QUEUES_LEVEL


def test_group_of_a_lower_level_does_not_load_the_shard(network: MemoryNetwork) -> None:
    head = next(network.groups[1].state.serving[0].machine.export_chunks())
    arriving = ArrivingShard(network.groups[2].state.new_machine(0), 2)
    with pytest.raises(DamagedData, match="higher level"):
        arriving.load((SNAPSHOT_CHUNK, (head,)))


def test_shard_that_hides_expired_keys_waits_for_its_new_owner(network: MemoryNetwork) -> None:
    """A group of level 4 would show them again."""
    source, target = network.groups[1].state, network.groups[2].state
    raise_level(source, EXPIRY_LEVEL)
    raise_level(target, QUEUES_LEVEL)
    keys = keys_of(0, 2, 3 * EXPIRE_KEYS_MAX)
    puts = [c.put(key, b"", 99) for key in keys[1:]]
    run_writes(source, 0, c.lease_grant(HOUR_MS, 99), *puts, time=network.now)
    machine = source.serving[0].machine
    assert machine.format_level == EFFECTS_LEVEL
    run_writes(source, 0, c.lease_revoke(99), time=network.now)
    assert (machine.format_level, machine.leases.key_count(99) > 0) == (EXPIRY_LEVEL, True)
    assert run_reads(source, 0, c.get(max(keys[1:])))[0][0] == c.NOT_FOUND
    network.join(2)
    later = network.now + 2 * SECOND
    network.run_until(lambda: network.now > later)
    assert (0 in source.serving, 0 in target.arriving) == (True, True)
    raise_level(target, EXPIRY_LEVEL)
    network.settle()
    assert run_reads(target, 0, c.get(max(keys[1:])))[0][0] == c.NOT_FOUND


def test_split_store_keeps_expired_keys_missing() -> None:
    store, keys = KvStateMachine(RAFT_GROUP), keys_of(0, 2, 2 * EXPIRE_KEYS_MAX)
    store.apply(encode_level(EXPIRY_LEVEL))
    apply(store, effects(*[(key, 0, b"v", HOUR_MS, 77, (), ()) for key in keys]))
    apply(store, (c.EXPIRE, 77))
    state = split_store(store, EnableSharding(0, 1, 2, (), True))
    assert state.info().keys == EXPIRE_KEYS_MAX
    assert run_reads(state, 0, c.key_range(b"", b""))[0][3] == 0
