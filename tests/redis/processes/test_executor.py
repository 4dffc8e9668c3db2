"""Executor on real replicas: progress of scripts, few log entries, large transactions, absolute
expiry and databases."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, encode_command, gateway_addresses
from support import WATCHDOG, eventually, import_or_skip

from engine.kv.client.store import Store

pytestmark = pytest.mark.processes

TAKE_ID = (
    "local n = redis.call('incr', KEYS[1]) %s redis.call('hset', 'job:' .. n, 'n', n) return n"
)
SLOW = "local x = 0 for i = 1, 5e6 do x = x + 1 end"


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("e"), "--redis", "0", *FIXED_TIMING) as made:
        yield made


def connect(group, number=None):
    """Connect to a replica, by default to a follower."""
    addresses = gateway_addresses(group.supervisor.json())
    return RawRedisClient(addresses[number or min(addresses.keys() - {group.leader()})])


@pytest.fixture
def client(group):
    with connect(group) as made:
        eventually(lambda: made.call("flushall") == b"+OK\r\n")
        yield made


def pipeline(client, commands):
    client.send(b"".join([encode_command(*words) for words in commands]))
    return [client.reply() for _ in commands]


def count_entries(group, action):
    """Return the number of log entries that an action takes."""
    leader = group.leader()
    before = group.statuses()[leader].last
    action()
    return group.statuses()[leader].last - before


@pytest.mark.parametrize("pause", ["", SLOW], ids=["quick", "slow"])
@pytest.mark.parametrize("rival", [("incr", "ids"), ("set", "ids", "7")], ids=["incr", "set"])
def test_script_is_not_starved(group, client, pause, rival):
    import_or_skip("lupa", "lua")
    is_done, replies = threading.Event(), []

    def compete():
        with connect(group, group.leader()) as other:
            while not is_done.is_set():
                replies.append(other.call(*rival))

    thread = threading.Thread(target=compete)
    thread.start()
    try:
        eventually(lambda: replies)
        taken = [client.call("eval", TAKE_ID % pause, "1", "ids") for _ in range(3)]
    finally:
        is_done.set()
        thread.join()
    assert not [reply for reply in (*taken, *replies) if reply.startswith(b"-")]
    for number in [reply[1:-2] for reply in taken]:
        assert client.call("hget", b"job:" + number, "n").split()[1] == number
    if rival[0] == "incr":
        assert len({*taken, *replies}) == len(taken) + len(replies)


def test_pipeline_takes_one_or_two_entries(group, client):
    mixed = [("set", "plain", "1"), ("incr", "n"), ("get", "n"), ("lpush", "l", "x"), ("ping",)]
    for commands, entries in ([("incr", f"k{n}") for n in range(100)], 1), (mixed * 20, 2):
        assert count_entries(group, lambda commands=commands: pipeline(client, commands)) == entries
    replies = pipeline(client, mixed * 2)
    assert replies[5:] == [b"+OK\r\n", b":22\r\n", b"$2\r\n22\r\n", b":22\r\n", b"+PONG\r\n"]


def test_pops_of_a_busy_worker_share_the_session_of_its_gateway(group, client):
    def sessions():
        return dict(group.statuses()[group.leader()].figures)["sessions"]

    with ExitStack() as stack:
        workers = [stack.enter_context(connect(group)) for _ in range(20)]
        client.call("rpush", "jobs", *["job"] * 40)
        assert all(worker.call("blpop", "jobs", "0").startswith(b"*2") for worker in workers)
        before = sessions()
        for worker in workers:
            worker.send(encode_command("blpop", "jobs", "0"))
        assert all(worker.reply().startswith(b"*2") for worker in workers)
        assert sessions() <= before


def test_reads_write_nothing(group, client):
    client.call("hset", "h", "f", "v")
    reads = [
        ("ttl", "h"),
        ("hgetall", "h"),
        ("type", "h"),
        ("watch", "h"),
        ("multi",),
        ("hlen", "h"),
    ]
    assert count_entries(group, lambda: pipeline(client, [*reads, ("exec",)])) == 0


def test_transaction_with_thousands_of_keys_is_one_revision(group, client):
    writes = [("set", f"k{n}", "v" * 100, "ex", "1000") for n in range(5000)]
    assert (
        pipeline(client, [("multi",), *writes, ("exec",)])[-1] == b"*5000\r\n" + b"+OK\r\n" * 5000
    )
    with Store(group.dir, timeout=WATCHDOG) as store:
        assert len({row.modified for row in store.range()}) == 1
        assert client.call("del", *[words[1] for words in writes]) == b":5000\r\n"
        assert not list(store.leases())


def test_transaction_over_a_limit_has_no_effect(client):
    client.call("rpush", "list", "kept")
    writes = [("rpush", "list", "x"), ("set", "a", "1"), ("hset", "h", "f", "v" * 2_000_000)]
    assert b"longer than the store allows" in pipeline(client, [("multi",), *writes, ("exec",)])[-1]
    assert client.call("keys", "*") == encode_command("list")
    assert client.call("llen", "list") == b":1\r\n"


def test_largest_count_gets_the_error_of_the_limit(client):
    client.call("sadd", "s", "a")
    reads = [*[("smembers", "s")] * 3, ("srandmember", "s", str(1 - (1 << 63)))]
    assert b"may read at most" in pipeline(client, [("multi",), *reads, ("exec",)])[-1]


def test_databases_have_their_own_keys(client):
    for database in "012":
        pipeline(client, [("select", database), ("set", "k", database), ("sadd", database, "x")])
    assert client.call("select", "1") == client.call("flushdb") == b"+OK\r\n"
    listings = [("get", "k"), ("dbsize",), ("keys", "*"), ("scan", "0", "type", "set")]
    assert pipeline(client, listings)[:3] == [b"$-1\r\n", b":0\r\n", b"*0\r\n"]
    for database in "02":
        assert pipeline(client, [("select", database), *listings])[1:] == [
            b"$1\r\n%b\r\n" % database.encode(),
            b":2\r\n",
            encode_command(database, "k"),
            b"*2\r\n$1\r\n0\r\n" + encode_command(database),
        ]


def test_absolute_expiry_reads_back_and_holds_across_an_outage(group, client):
    soon = time.time_ns() // 1_000_000 + 3000
    late = soon + 10**9
    client.call("set", "relative", "v", "px", "3000000")
    client.call("set", "late", "v", "pxat", str(late))
    writes = [("set", f"soon{n}", "v", "pxat", str(soon)) for n in range(1500)]
    pipeline(client, [*writes, ("rpush", "list", "x"), ("pexpireat", "list", str(soon))])
    assert client.call("pexpireat", "late", str(late), "lt") == b":0\r\n"
    group.down()
    eventually(lambda: time.time() * 1000 > soon + 200)
    group.up()
    group.settle()
    with connect(group, 1) as again:
        assert again.call("dbsize") == b":2\r\n"
        assert again.call("pexpiretime", "late") == b":%d\r\n" % late
