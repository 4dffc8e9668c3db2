"""Ranges of rows and keys in the effects of Redis commands, compared with effects that name each
row."""

from __future__ import annotations

import random
from unittest.mock import patch

import msgpack
import pytest
from in_process_gateway import InProcessGateway
from kv.effects import effects
from kv.machine_requests import apply
from raw_redis_client import RawRedisClient
from simulated_store import SimulatedStore
from support import import_or_skip

from engine.kv import commands
from engine.kv.containers import ID_MIN, SORTED_SET
from engine.kv.format_level import CURRENT_LEVEL, EFFECTS_LEVEL
from engine.kv.state import row_table
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.commands.command_table import BY_WORD
from engine.redis.datatypes import keyspace, lists
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.executor import tasks
from engine.redis.lua import process as lua_process
from engine.redis.replies import TASK_REPLY_TOO_LONG, CommandError
from engine.sansio import SECOND

SIZE = 200
FILL = [
    "rpush l " + " ".join(f"v{number % 3}" for number in range(SIZE)),
    "zadd z " + " ".join(f"{number * 7 % SIZE} m{number:03}" for number in range(SIZE)),
    *[f"xadd s {number} f v" for number in range(1, SIZE + 1)],
]
READ = ["lrange l 0 -1", "zrange z 0 -1 withscores", "zrange z - + bylex", "xrange s - +"]


class Store:
    """State machine with a list, a sorted set and a stream."""

    def __init__(self):
        self.machine, self.next_id = KvStateMachine(), ID_MIN
        self.machine.format_level = CURRENT_LEVEL
        self.run(*FILL)

    def begin(self):
        self.next_id += 1000
        return Keyspace(self.machine, 0, 0, self.next_id)

    def commit(self, space):
        guards = tuple(space.guards), tuple(space.guards.values())
        self.effects = commands.EFFECTS, guards, space.counts, space.writes(), (), (), 0
        code = apply(self.machine, self.effects)[0][0]
        self.machine.check()
        return code

    def run(self, *lines):
        space = self.begin()
        replies = [call(space, line) for line in lines]
        assert self.commit(space) == commands.OK
        return replies


def call(space, line):
    words = line.encode().split()
    try:
        return BY_WORD[words[0]].run(space, words)
    except CommandError as error:
        return str(error)
    finally:
        space.end_command()


def random_line(rng):
    low, count, member = rng.randrange(SIZE), rng.randrange(30), rng.randrange(SIZE)
    stored_score = member * 7 % SIZE
    return rng.choice(
        (
            f"zremrangebyscore z {low} {low + count}",
            f"zremrangebyrank z {low // 2} {low // 2 + count}",
            f"zremrangebylex z [m{low:03} (m{low + count:03}",
            f"zpop{rng.choice(('min', 'max'))} z {count}",
            *[f"zadd z {score} m{member:03}" for score in (low, stored_score, stored_score)],
            f"zrem z m{member:03}",
            f"ltrim l {count} {-1 - low // 20}",
            f"{rng.choice('lr')}pop l {count}",
            f"{rng.choice('lr')}push l v0 v1 v2",
            f"lrem l {count - 15} v{low % 3}",
            f"lset l {count} v{low % 3}",
            f"linsert l after v{low % 3} v0",
            f"xtrim s minid {low}",
            f"xadd s maxlen {low + 50} {SIZE}-* f v",
            "rename z other" if count == 0 else "renamenx other z",
        )
    )


def call_without_ranges(space, line):
    with patch.object(Container, "remove_as_range", lambda *_: False):
        return call(space, line)


def compare_with_single_rows(seed):
    rng, plain, ranged = random.Random(seed), Store(), Store()
    snapshot, content = ranged.machine.export_chunks(), ranged.run(*READ)
    for _ in range(3):
        spaces, savepoints = (plain.begin(), ranged.begin()), None
        for _ in range(25):
            line, event = random_line(rng), rng.randrange(12)
            assert call_without_ranges(spaces[0], line) == call(spaces[1], line), line
            if event == 0:
                savepoints = [space.savepoint() for space in spaces]
            elif event == 1 and savepoints:
                for space, savepoint in zip(spaces, savepoints, strict=True):
                    space.roll_back(savepoint)
            elif event in (2, 3):
                spaces[1].suspend()
                ranged.machine.check()
                spaces[1].resume()
        assert plain.commit(spaces[0]) == ranged.commit(spaces[1]) == commands.OK
        assert plain.run(*READ) == ranged.run(*READ)
    ranged.machine = KvStateMachine()
    ranged.machine.restore(filter(None, snapshot))
    assert ranged.run(*READ) == content


@pytest.fixture
def _short_ranges(monkeypatch):
    monkeypatch.setattr(keyspace, "RANGE_ROWS_MIN", 2)
    monkeypatch.setattr(lists, "RANGE_ROWS_MIN", 2)
    monkeypatch.setattr(row_table, "_PAGE_ROWS", 7)


@pytest.mark.usefixtures("_short_ranges")
@pytest.mark.parametrize("seed", range(15))
def test_ranges_have_the_effect_of_their_rows(seed):
    compare_with_single_rows(seed)


@pytest.mark.usefixtures("_short_ranges")
def test_comparison_finds_effects_without_rows_that_are_back_at_their_value(monkeypatch):
    undo = Keyspace._undo_in_order

    def planted(space, changed):
        undo(space, changed)
        for key in [key for key, value in changed.items() if space._table.get(key) == value]:
            del changed[key]

    monkeypatch.setattr(Keyspace, "_undo_in_order", planted)
    with pytest.raises(AssertionError):
        list(map(compare_with_single_rows, range(15)))


@pytest.mark.parametrize(
    "line",
    [
        "ltrim l 70 -70",
        "lrem l 0 v1",
        "rpop l 150",
        "zremrangebyscore z 5 150",
        "zremrangebylex z - [m150",
        "zpopmin z 150",
        "xtrim s maxlen 5",
    ],
)
def test_large_removal_is_logged_as_a_range_which_level_3_ignores(line):
    store, at_level_3 = Store(), Store().machine
    store.run(line)
    assert len(msgpack.packb(store.effects)) < 200
    at_level_3.format_level = EFFECTS_LEVEL
    frame = commands.pack_frame(1, commands.request(b"", 1, store.effects))
    assert at_level_3.apply(commands.pack_entry(1, 0, [(1, frame)])) == [b""]


@pytest.mark.parametrize(
    ("writes", "holds"),
    [
        ([commands.put(b"k1", b"changed"), commands.put(b"other", b"")], True),
        ([commands.put(b"k3", b"")], False),
        ([commands.delete(b"k1"), commands.put(b"k3", b"")], False),
    ],
)
def test_listed_keys_are_guarded_as_a_range(writes, holds):
    store = Store()
    store.run("mset k1 v k2 v")
    space = store.begin()
    call(space, "rename k2 k0")
    assert space.keys(b"k?") == [b"k0", b"k1"]
    assert b"k1" not in space.guards
    apply(store.machine, *writes)
    assert space.is_current() == holds
    assert store.commit(space) == (commands.OK if holds else commands.COMPARE_FAILED)


@pytest.mark.parametrize("line", ["lrange l 0 -1", "hgetall h", "lpop l 10"])
def test_long_reply_is_refused_before_it_is_encoded(monkeypatch, line):
    store = SimulatedStore()
    for number in range(10):
        store.run(["rpush", "l", bytes(1 << 20)], ["hset", "h", str(number), bytes(1 << 20)])
    monkeypatch.delattr(Keyspace, "end_command")
    assert store.run(line) == b"-%b\r\n" % TASK_REPLY_TOO_LONG.encode()


def test_last_removal_of_a_batch_leaves_the_rows_to_its_entry():
    store = Store()
    space, size = store.begin(), store.machine.size
    assert call(space, "zremrangebyrank z 0 149") == 150
    assert (call(space, "llen l"), store.machine.size) == (SIZE, size)
    assert call(space, "zcard z") == 50
    assert store.machine.size < size


def test_script_goes_on_after_a_large_removal_without_a_pause_for_each_call(monkeypatch):
    import_or_skip("lupa", "lua")
    monkeypatch.setattr(tasks, "NANOS_PER_REMOVED_ROW", 3600 * SECOND)
    monkeypatch.setattr(lua_process, "PATIENCE_MS", 0)
    runs, run = [], keyspace._Removal.run
    monkeypatch.setattr(keyspace._Removal, "run", lambda *args: runs.append(1) or run(*args))
    script = (
        "redis.call('zremrangebyrank', 'z', 0, 149) local left = 0 "
        "for n = 1, 50 do left = left + redis.call('zcard', 'z') end "
        "return {left, redis.call('keys', '*')}"
    )
    with InProcessGateway() as gateway, RawRedisClient(gateway.address) as client:
        client.call(*FILL[1].split())
        assert client.call("eval", script, "0") == b"*2\r\n:2500\r\n*1\r\n$1\r\nz\r\n"
        assert client.call("zcard", "z") == b":50\r\n"
    assert len(runs) == 1


def test_repetitions_of_a_slow_read_do_not_run(monkeypatch):
    store, runs, container = SimulatedStore(), [], Keyspace.container
    store.run("rpush l a")

    def slow(*args):
        runs.append(args)
        store.now += 2 * SECOND
        return container(*args)

    monkeypatch.setattr(Keyspace, "container", slow)
    store.client.send("lrange l 0 -1")
    (request,) = store.step(SECOND // 100)
    store.serve(request, is_lost=True)
    store.serve(request, request, is_lost=True)
    assert store.run() == b"*1\r\n$1\r\na\r\n"
    assert len(runs) == 1


@pytest.mark.parametrize(
    ("ranges", "is_valid"),
    [
        ([(b"", b"s\xc0\x40", None)], True),  # across both orders
        ([(b"z", b"a", None), (b"", b"z", b"no score")], True),
        ([(b"", b"z")], False),
        ([(b"", 1, None)], False),
        (None, False),
    ],
)
def test_range_that_no_command_writes_is_applied_or_dropped(ranges, is_valid):
    machine = Store().machine
    write = b"z", SORTED_SET, machine.key_table.value(b"z"), 0, 0, (), (), ranges
    frame = commands.pack_frame(1, commands.request(b"", 1, effects(write)))
    assert any(machine.apply(commands.pack_entry(1, 0, [(1, frame)]))) == is_valid
