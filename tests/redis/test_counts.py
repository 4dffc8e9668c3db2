"""Figures of the whole store: subscribers, keys and memory."""

from __future__ import annotations

import pytest
from simulated_store import KEYS, TICK, SimulatedStore

from engine.redis.store.subscriber_reports import NAMES_MAX
from engine.sansio import SECOND


@pytest.fixture(params=["plain", "sharded"])
def store(request):
    made = SimulatedStore(sharded=request.param == "sharded", gateways=2)
    if request.param == "sharded":
        made.move(1)
    return made


def counts(store, prefix=""):
    """Publish in each shard, and return the numbers of receivers."""
    return [int(store.run(f"publish {prefix}{key} x")[1:]) for key in KEYS]


def test_change_of_subscriptions_is_counted_before_it_is_confirmed(store):
    first, second = store.connect(1), store.connect(1)
    assert first.run(["subscribe", *KEYS]).count(b"subscribe") == 4
    assert counts(store) == [1, 1, 1, 1]
    second.send(f"psubscribe {KEYS[1]}*")
    store.step(TICK)
    assert second.take_replies() == b""
    assert b"psubscribe" in second.run()
    assert counts(store) == [1, 2, 1, 1]
    first.run(f"unsubscribe {KEYS[1]} {KEYS[2]}")
    assert counts(store) == [1, 1, 0, 1]
    assert store.run("pubsub numpat") == b":1\r\n"
    in_multi = store.run("multi", f"pubsub numsub {KEYS[0]}", f"publish {KEYS[0]} x", "exec")
    assert in_multi.endswith(b"%b\r\n:1\r\n:1\r\n" % KEYS[0].encode())


def test_new_leader_answers_pubsub_only_with_all_reports(store):
    names = [f"c{number}" for number in range(2 * NAMES_MAX + 1)]
    store.connect(1).run(["subscribe", *names])
    for replica in store.replicas.values():
        replica.raft.term += 1
    assert store.run("pubsub channels").startswith(b"*%d\r\n" % len(names))


def test_subscribers_of_a_silent_gateway_do_not_count_until_it_is_back(store):
    store.connect(1).run(["subscribe", *KEYS])
    for _ in range(50):
        store.serve(*[one for one in store.step(SECOND // 10) if one.gateway == 0])
    assert store.run(f"pubsub numsub {KEYS[0]}").endswith(b":0\r\n")
    store.run_until(lambda: counts(store) == [1, 1, 1, 1])


def test_info_lists_no_empty_database(store):
    store.run("select 3", "set a v")
    assert store.run("info keyspace").split()[1:] == [
        b"#", b"Keyspace", b"db3:keys=1,expires=0,avg_ttl=0"
    ]  # fmt: skip


def test_info_has_the_databases_of_all_groups(store):
    store.run(*[f"set {key} v" for key in KEYS], "select 3", "set a v ex 99", "rpush b v")
    lines = store.connect(1).run("info").decode().split("\r\n")
    assert [line for line in lines if line.startswith("db")] == [
        "db0:keys=4,expires=0,avg_ttl=0",
        "db3:keys=2,expires=1,avg_ttl=0",
    ]
    memory = dict(line.split(":") for line in lines if line.startswith("used_memory"))
    assert int(memory["used_memory"]) > 1 << 20 > int(memory["used_memory_dataset"]) > 0


def test_info_is_answered_without_a_leader(store):
    store.run(f"set {KEYS[0]} v")
    store.gateways[0].store.connections.connected.clear()
    started = store.now
    assert b"db0:keys=1," in store.run("info")
    assert store.now - started < SECOND
