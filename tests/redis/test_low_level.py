"""Commands for a group that is below the current format level."""

from __future__ import annotations

import pytest
from simulated_store import KEYS, SimulatedStore
from support import import_or_skip

from engine.kv.format_level import FIRST_LEVEL
from engine.kv.upgrade_rule import PREVIOUS_LEVEL
from engine.redis.replies import LEVEL_TOO_LOW
from engine.redis.store.divided_command import PARTLY_DELETED
from engine.redis.store.forwarder import LEVEL_GRACE

OK = b"+OK\r\n"
REPLIES = {
    "get k": b"$-1\r\n",
    "set k v": OK,
    "incr k": b":1\r\n",
    "hlen k": b":0\r\n",
    f"del {KEYS[0]} {KEYS[1]}": b":0\r\n",
    "blpop k 0.01": b"*-1\r\n",
    "dbsize": b":0\r\n",
    "flushall": OK,
    "subscribe c": b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n",
}
"""A command for each way to the store, with its reply in an empty store."""


@pytest.fixture(params=[FIRST_LEVEL, PREVIOUS_LEVEL - 1])
def level(request):
    return request.param


@pytest.fixture(params=["plain", "sharded"])
def store(request, level):
    with SimulatedStore(sharded=request.param == "sharded", level=level) as made:
        yield made


def raise_levels(store):
    for replica in store.replicas.values():
        replica.raise_level()


@pytest.mark.parametrize("line", REPLIES)
def test_command_waits_for_a_level_that_rises_soon(store, line):
    until = store.now + LEVEL_GRACE // 2
    store.client.send(line)
    store.run_until(lambda: store.now > until)
    assert store.client.take_replies() == b""
    raise_levels(store)
    assert store.run() == REPLIES[line]


@pytest.mark.parametrize("line", REPLIES)
def test_command_is_refused_without_effect_while_the_level_stays_low(store, line):
    assert store.run(line) == LEVEL_TOO_LOW
    raise_levels(store)
    assert store.run("dbsize", line) == b":0\r\n" + REPLIES[line]


def test_commands_without_keys_need_no_level(store):
    import_or_skip("lupa", "test")
    assert store.run("ping") == b"+PONG\r\n"
    assert b"engine_version" in store.run("info")
    assert store.run(["script", "load", "return 1"]).startswith(b"$40\r\n")
    assert store.run(["script", "load", "return ("]).startswith(b"-ERR Error compiling")


def test_only_the_shards_of_the_low_group_are_refused(level):
    with SimulatedStore(sharded=True, level=level) as store:
        store.replica.raise_level()
        served, moved, *_ = KEYS
        assert store.run(f"incr {served}", f"hlen {moved}") == b":1\r\n:0\r\n"
        store.move(1)
        assert store.run(f"incr {moved}", f"incr {served}") == LEVEL_TOO_LOW + b":2\r\n"
        assert store.run(f"del {served} {moved}") == PARTLY_DELETED
        raise_levels(store)
        assert store.run(f"incr {moved}") == b":1\r\n"
