"""Consumer groups, in what a comparison with Redis cannot show: their cost, how consumers wait, and
where they meet other features."""

from __future__ import annotations

import re
from unittest.mock import Mock

import pytest
from simulated_store import SHARDS, TICK, SimulatedStore

from engine.kv.containers import ID_MIN
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.sharding import shard_of
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.commands.command_table import find_command
from engine.redis.datatypes import keyspace, stream_consumers, streams
from engine.redis.datatypes.keyspace import ANY_SLOT, Keyspace
from engine.redis.replies import NULL_ARRAY, CommandError
from engine.sansio import SECOND

NOW, SIZE = 1_800_000_000_000, 300
OK = b"+OK\r\n"
KEY_GONE = b"-UNBLOCKED the stream key no longer exists\r\n"
GROUP_GONE = b"-NOGROUP the consumer group this client was blocked on no longer exists\r\n"


def run(space, line):
    words = line.encode().split()
    space.begin(0, ANY_SLOT)
    reply = find_command(words).run(space, words)
    space.end_command()
    return reply


@pytest.fixture
def space():
    """A keyspace with the stream `s` from 1 to 2 * `SIZE`. The first half is pending in the group
    `g`, at the consumer `a`."""
    state = KvStateMachine()
    state.format_level = CURRENT_LEVEL
    space = Keyspace(state, NOW, 0, ID_MIN)
    run(space, "xgroup create s g 0 mkstream")
    for number in range(1, 2 * SIZE + 1):
        run(space, f"xadd s {number} field value")
    run(space, f"xreadgroup group g a count {SIZE} streams s >")
    return space


@pytest.mark.parametrize(
    "line",
    [
        "xreadgroup group g a count 1 streams s >",
        "xreadgroup group g a count 1 streams s 200",
        "xreadgroup group g b streams s 0",
        "xack s g 200",
        "xpending s g",
        "xpending s g 200 + 2",
        "xpending s g - + 1000 b",
        "xclaim s g b 0 200",
        "xautoclaim s g b 0 200 count 1",
        "xgroup delconsumer s g b",
        "xinfo groups s",
        "xinfo consumers s g",
        "xinfo stream s",
    ],
)
def test_command_reads_few_rows_of_a_long_pending_list(space, monkeypatch, line):
    monkeypatch.setattr(keyspace, "ROWS_READ_MAX", 8)
    run(space, line)


@pytest.mark.parametrize(
    "line",
    [
        "xack s g 400",
        "xclaim s g b 1000 1",
        "xautoclaim s g b 1000 0",
        "xgroup createconsumer s g a",
        "xgroup destroy s other",
    ],
)
def test_command_that_changes_nothing_writes_nothing(space, line):
    savepoint = space.savepoint()
    run(space, line)
    assert space.written_since(savepoint) == []


@pytest.mark.parametrize(
    "line", ["xreadgroup group g a streams s missing > >", "xack s g 1 x", "xclaim s g b 0 1 x"]
)
def test_command_that_fails_writes_nothing(space, line):
    savepoint = space.savepoint()
    with pytest.raises(CommandError):
        run(space, line)
    assert space.written_since(savepoint) == []


def test_large_backlog_is_delivered_and_claimed_in_parts(space, monkeypatch):
    monkeypatch.setattr(stream_consumers, "DELIVERY_BYTES", 10_000)
    parts, cursor = [], b""
    while (reply := run(space, "xreadgroup group g a streams s >")) is not NULL_ARRAY:
        parts.append(dict(reply)[b"s"])
    while cursor != b"0-0":
        cursor, claimed, _ = run(space, f"xautoclaim s g b 0 {cursor.decode() or 0} count 1000")
        parts.append(claimed)
    assert max(map(len, parts)) < SIZE // 2
    numbers = [*range(SIZE + 1, 2 * SIZE + 1), *range(1, 2 * SIZE + 1)]
    assert [entry_id for part in parts for entry_id, _ in part] == [b"%d-0" % n for n in numbers]


def test_idle_time_is_not_negative_when_the_clock_goes_back(space):
    space.now -= 5
    assert run(space, "xpending s g - + 1") == [[b"1-0", b"a", 0, 1]]
    assert run(space, "xclaim s g b 0 1 justid") == [b"1-0"]


def test_destroyed_group_leaves_no_rows(space):
    run(space, "xgroup destroy s g")
    assert len(space.container(b"s", space.kind(b"s"))) == 1 + 2 * SIZE


# --- in a store -----------------------------------------------------------------------------------


@pytest.fixture(params=[False, True], ids=["plain", "sharded"])
def store(request):
    with SimulatedStore(sharded=request.param, gateways=2) as made:
        assert made.run("xgroup create s g $ mkstream") == OK
        yield made


def let_pass(store, duration):
    end = store.now + duration
    store.run_until(lambda: store.now >= end)


def block(store, group="g", consumer="a", gateway=1, keys="s >"):
    client = store.connect(gateway)
    client.send(f"xreadgroup group {group} {consumer} block 0 streams {keys}")
    let_pass(store, 10 * TICK)
    assert not client.is_done
    return client


def ids_in(reply):
    return [int(number) for number in re.findall(rb"(\d+)-0\r", reply)]


def test_entry_goes_to_the_first_waiting_consumer_of_every_group(store):
    store.run("xgroup create s other $")
    first, second, other = block(store), block(store, "g", "b", 0), block(store, "other")
    store.run("xadd s 1 a b", "xadd s 2 a b")
    assert [ids_in(one.run()) for one in (first, second, other)] == [[1], [2], [1]]


def test_write_runs_one_waiting_consumer_of_a_group_that_has_nothing(store, monkeypatch):
    waiters = [block(store, "g", f"c{number}") for number in range(5)]
    monkeypatch.setattr(stream_consumers, "parse_read", parse := Mock(wraps=streams.parse_read))
    store.run("xadd s 1 a b")
    assert (ids_in(waiters[0].run()), parse.call_count) == ([1], 2)


def test_waiting_consumer_writes_nothing(store):
    waiter, index = block(store), store.replica.applied_index
    let_pass(store, 4 * SECOND)
    assert (waiter.is_done, store.replica.applied_index) == (False, index)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("xgroup destroy s g", GROUP_GONE),
        ("del s", KEY_GONE),
        ("set s text", KEY_GONE),
        ("rename s {s}2", KEY_GONE),
        ("pexpire s 50", KEY_GONE),
        ("flushdb", KEY_GONE),
    ],
)
def test_waiting_consumer_fails_when_its_group_is_gone(store, command, error):
    waiter, reader = block(store), store.connect().send("xread block 0 streams s $")
    let_pass(store, 10 * TICK)
    store.run(command)
    assert waiter.run() == error
    store.run("del s", "xadd s 1 a b")
    assert ids_in(reader.run()) == [1]


def test_woken_consumer_gets_a_limited_part_of_one_stream(store, monkeypatch):
    monkeypatch.setattr(stream_consumers, "WOKEN_COUNT", 2)
    store.run("xgroup create {s}2 g $ mkstream")
    waiter = block(store, keys="s {s}2 > >")
    store.run("multi", "xadd s 1 a b", "xadd s 2 a b", "xadd s 3 a b", "xadd {s}2 4 a b", "exec")
    assert ids_in(waiter.run()) == [1, 2]


def test_group_and_its_waiting_consumer_follow_a_shard():
    with SimulatedStore(sharded=True, gateways=2) as store:
        store.run(
            "xgroup create s g $ mkstream", "xadd s 1 a b", "xreadgroup group g a streams s >"
        )
        waiter = block(store)
        store.move(shard_of(b"s", SHARDS))
        store.run("xadd s 2 a b")
        assert ids_in(waiter.run()) == [2]
        assert ids_in(store.run("xpending s g - + 10")) == [1, 2]
        assert store.run("xreadgroup group g a streams s b > >").startswith(b"-CROSSSLOT")
