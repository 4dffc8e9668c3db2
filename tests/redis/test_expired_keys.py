"""Keys past their deadline are missing for every command, with simulated clocks."""

from __future__ import annotations

import pytest
from simulated_store import SimulatedStore
from support import import_or_skip

from engine.kv.server import request_handler
from engine.kv.state import store_state
from engine.kv.state.leases import MILLISECOND
from engine.sansio import SECOND

UNIX_MS = 1_800_000_000_000
TTL_MS = 100_000
NOTHING, ZERO, EMPTY = b"$-1\r\n", b":0\r\n", b"*0\r\n"
REPLIES = {
    "get {k}string": NOTHING,
    "mget {k}string {k}0": b"*2\r\n" + 2 * NOTHING,
    "exists {k}string {k}list": ZERO,
    "pttl {k}string": b":-2\r\n",
    "type {k}list": b"+none\r\n",
    "lrange {k}list 0 -1": EMPTY,
    "lpop {k}list": NOTHING,
    "dbsize": ZERO,
    "keys *": EMPTY,
    "randomkey": NOTHING,
    "del {k}string": ZERO,
    "persist {k}string": ZERO,
    "setnx {k}string new": b":1\r\n",
    "append {k}string x": b":1\r\n",
    "hset {k}list field value": b":1\r\n",
    "eval return(redis.call('get',KEYS[1])) 1 {k}string": NOTHING,
    "eval_ro return(redis.call('llen',KEYS[1])) 1 {k}list": ZERO,
}


class ExpiringStore(SimulatedStore):
    """Store whose Unix time can jump, as it does in an outage."""

    unix_ms = UNIX_MS

    def fill(self, *expiry):
        for replica in self.replicas.values():
            replica.request_handler.deadlines.wall_clock_ms = lambda: self.unix_ms
        keys = [f"{{k}}{number}" for number in range(100)]
        self.run(*[("set", key, "v") for key in (*keys, "{k}string")], ("rpush", "{k}list", "v"))
        expire, time = expiry
        expiring = [(expire, key, time) for key in (*keys, "{k}string", "{k}list")]
        assert self.run(("multi",), *expiring, ("exec",)).count(b":1\r\n") == len(expiring)


@pytest.fixture(params=[False, True], ids=["plain", "sharded"])
def store(request, monkeypatch):
    """Return a store that deletes one key with each entry, and appends none by itself."""
    monkeypatch.setattr(store_state, "EXPIRE_KEYS_MAX", 1)
    monkeypatch.setattr(request_handler.KvRequestHandler, "_expiry_due", lambda *_: False)
    with ExpiringStore(sharded=request.param) as store:
        yield store


@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.parametrize("line", REPLIES)
def test_first_command_after_the_deadline_misses_the_key(store, line, is_absolute):
    if line.startswith("eval"):
        import_or_skip("lupa", "test")
    if is_absolute:
        store.fill("pexpireat", str(UNIX_MS + 50))
        assert store.run(("exists", "{k}string")) == b":1\r\n"
        store.now += SECOND // 50
        store.unix_ms += 50
        for replica in store.replicas.values():
            replica.request_handler.deadlines.passes_at = store.now
    else:
        store.fill("pexpire", str(TTL_MS))
        store.now += TTL_MS * MILLISECOND
    assert store.run(line.split()) == REPLIES[line]
    assert sum(len(machine.key_table.records) for machine in store.machines) > 50


def test_expired_key_stays_missing_at_a_leader_with_a_slow_clock(store):
    store.fill("pexpireat", str(UNIX_MS + TTL_MS))
    store.unix_ms += TTL_MS
    assert store.run(("get", "{k}string")) == NOTHING
    store.unix_ms = UNIX_MS
    for replica in store.replicas.values():
        replica.raft.term += 1
    assert store.run(("get", "{k}string"), ("llen", "{k}list")) == NOTHING + ZERO


def test_read_of_another_key_does_not_wait_for_an_entry(store):
    store.fill("pexpire", "1000")
    store.run(("set", "{k}other", "v"), ("get", "{k}other"))
    store.now += SECOND
    entries = [replica.applied_index for replica in store.replicas.values()]
    assert store.run(("get", "{k}other"), ("strlen", "{k}other")) == b"$1\r\nv\r\n:1\r\n"
    assert [replica.applied_index for replica in store.replicas.values()] == entries
