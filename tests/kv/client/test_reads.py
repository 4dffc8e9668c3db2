"""Reads of several requests against state machines, some of which answer as an older release."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
from kv.machine_requests import read, run_request

from engine.kv import commands as c
from engine.kv.client import operations, reads
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.shard_operations import (
    divide,
    find_shard,
    merge,
)
from engine.kv.format_level import EXPIRY_LEVEL
from engine.kv.state import old_revisions
from engine.kv.state.event_history import Compacted
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import ReadClock
from engine.shards.group.group_state import split_store
from engine.shards.group.log_commands import EnableSharding

SECOND = 1_000_000_000


def write(machine: KvStateMachine, *commands: c.Command) -> None:
    frames = [(0, c.pack_frame(1, c.request(b"", 1, command))) for command in commands]
    for frame in machine.apply(c.pack_entry(1, 5, frames)):
        assert c.unpack_answers(frame)[1][0][0] == c.OK


class OlderRelease(KvStateMachine):
    """Replica that ignores the second forms of RANGE and LEASES."""

    def read(self, frame: bytes) -> bytes:
        command = c.unpack_answers(frame)[1][0]
        if command[0] == c.RANGE:
            command = (*command[:4], command[4] & ~c.AT_REVISION)
        elif command[0] == c.LEASES:
            command = c.leases(min(command[1], c.ROWS_MAX))
        return super().read(c.pack_frame(1, command))


def run(request: PreparedRequest, *shards: KvStateMachine) -> Any:
    shard = find_shard(request.command, len(shards))
    if shard is not None:
        return run_request(shards[shard], request)
    parts = divide(request.command, len(shards), random.Random(1))
    answers = [read(*pair)[0] for pair in zip(shards, parts, strict=True)]
    return request.decode(merge(request.command, answers), 1)


def all_leases(*shards: KvStateMachine) -> list[Any]:
    leases, after = [], 0
    while after is not None:
        found, after = run(operations.leases_after(after), *shards)
        leases += found
    return leases


def get_many(machine: KvStateMachine, keys: list[bytes], between: Callable[[], None]) -> list[Any]:
    """Read keys, and call `between` after each response."""
    steps = reads.get_many(keys, None, lambda: 1, local=False)
    try:
        requests = next(steps)
        while True:
            requests = steps.send([(run(one, machine), between())[0] for one in requests])
    except StopIteration as stop:
        return list(stop.value)


# --- leases ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("shard_count", [1, 3])
def test_pages_of_leases_have_each_lease_once(
    shard_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(c, "ROWS_MAX", 4)
    rng, shards = random.Random(1), [KvStateMachine() for _ in range(shard_count)]
    own, shared = rng.sample(range(1, 99), 40), [ALL_SHARDS_LEASE + n for n in range(9, 0, -1)]
    for lease in (*shared, *own):
        for machine in shards if lease in shared else [rng.choice(shards)]:
            write(machine, c.lease_grant(9000, lease), c.put(b"%d" % lease, b"", lease))
    expected = [(lease, 9, 9, shard_count if lease in shared else 1) for lease in own + shared]
    assert all_leases(*shards) == sorted(expected)


def test_remaining_time_of_lease_shrinks_without_entries() -> None:
    machine = KvStateMachine()
    write(machine, c.lease_grant(9000))
    machine.read_clock = ReadClock(4 * SECOND)
    assert all_leases(machine) == [(1, 9, 5, 0)]
    machine.read_clock = ReadClock(10 * SECOND)
    assert all_leases(machine) == [(1, 9, 0.001, 0)]


# --- older releases -------------------------------------------------------------------------------


# --- revisions ------------------------------------------------------------------------------------


def test_get_many_reads_one_moment_while_keys_change() -> None:
    machine, keys = KvStateMachine(), [b"%d" % number for number in range(20)]
    write(machine, *[c.put(key, b"first") for key in keys[::2]])
    expected, rng = [run(operations.get(key), machine) for key in keys], random.Random(1)

    def change() -> None:
        key = rng.choice(keys)
        write(machine, rng.choice([c.put(key, b"later"), c.delete(key)]))

    assert get_many(machine, keys, change) == expected


def test_get_many_leaves_out_expired_keys_that_any_pass_has_missed() -> None:
    """The revision rises after the second key in the first pass, and after the first key later."""
    machine, keys = KvStateMachine(), [b"x", b"y", b"z"]
    machine.format_level = EXPIRY_LEVEL
    earlier = [b"%d" % number for number in range(3000)]  # these are deleted first
    write(machine, c.lease_grant(9000, 7), *[c.put(key, b"", 7) for key in earlier + keys])
    write(machine, c.lease_revoke(7))
    responses = count(1)

    def change() -> None:
        if next(responses) in (2, 5):
            write(machine, c.put(b"other", b""))

    assert get_many(machine, keys, change) == [None] * 3


def test_value_older_than_history_is_readable_until_a_snapshot_is_loaded() -> None:
    machine, restored = KvStateMachine(), KvStateMachine()
    write(machine, c.put(b"old", b"1"), c.compact(1), c.put(b"new", b"2"))
    write(machine, c.delete(b"old"), c.delete(b"new"))
    assert run(reads.get_at("old", 2), machine).value == b"1"
    restored.restore(filter(None, machine.snapshot_chunks()))
    machine.replace_state(restored)
    assert run(reads.get_at("new", 2), machine).value == b"2"
    with pytest.raises(Compacted, match="the oldest one available is 3"):
        run(reads.get_at("old", 2), machine)


def test_replaced_records_survive_sharding() -> None:
    machine, keys = KvStateMachine(), [b"%d" % number for number in range(9)]
    write(machine, *[c.put(key, key) for key in keys], c.compact(9), c.delete_all())
    group = split_store(machine, EnableSharding(5, 1, 3, (), True))
    assert group is not None
    shards = [served.machine for served in group.serving.values()]
    assert [run(reads.get_at(key, 9), *shards).value for key in keys] == keys


def test_read_looks_back_a_limited_number_of_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_revisions, "EVENTS_MAX", 3)
    machine = KvStateMachine()
    write(machine, *[c.put(b"k", b"%d" % number) for number in range(1, 10)])
    assert run(reads.get_at("k", 6), machine).value == b"6"
    with pytest.raises(Compacted, match="the oldest one available is 6"):
        run(reads.get_at("k", 5), machine)


def test_replaced_records_are_dropped_with_the_history() -> None:
    machine = KvStateMachine()
    machine.limits = machine.limits._replace(history_events=10, history_bytes=100_000)
    for _ in range(1000):
        write(machine, c.put(b"k", b"v"))
    assert len(machine.replaced) <= 10
    write(machine, c.put(b"a", bytes(60_000)), c.put(b"b", bytes(60_000)), c.compact(1002))
    assert not machine.replaced
    write(machine, c.delete(b"a"), c.delete(b"b"))
    with pytest.raises(Compacted, match="the oldest one available is 1003"):
        run(reads.get_at("a", 1002), machine)
