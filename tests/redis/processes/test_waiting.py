"""Blocking commands and published messages, across replicas, groups, elections and moves."""

from __future__ import annotations

import json
import socket
import threading
from contextlib import ExitStack, suppress

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, ReconnectingClient, encode_command, gateway_addresses
from shards.running_store import move_shard, sharded_store
from store_checks import stopped_and_checked
from support import engine, eventually
from test_shards import SHARDS, RedisStore

from engine.kv.sharding import shard_of
from engine.redis.commands.pubsub import UNREAD_BYTES_MAX

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("w"), "--redis", "0", *FIXED_TIMING) as made:
        yield made


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    options = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS), "--redis", "0"
    with sharded_store(tmp_path_factory.mktemp("s") / "store", *options) as path:
        yield RedisStore(path)


@pytest.fixture
def connect(group):
    """Return a function that connects to a replica of the group, or to an address."""
    addresses = gateway_addresses(group.supervisor.json())
    with ExitStack() as stack:
        yield lambda where, kind=RawRedisClient: stack.enter_context(
            kind(addresses.get(where, where))
        )


def block(client, other, *words):
    """Send a blocking command, and return once the leader has it. `other` is connected to the same
    replica, which sends its write behind that command."""
    client.send(encode_command(*words))
    listed = b"flags=b"
    before = getattr(other, "blocked", 0)
    eventually(lambda: other.call("client", "list").count(listed) > before)
    other.blocked = before + 1
    assert other.call("incr", "barrier").startswith(b":")


def pair(key, element):
    return encode_command(key, element)


def test_waiters_at_all_replicas_are_served_in_their_order(connect):
    others = {number: connect(number) for number in (1, 2, 3)}
    waiters = []
    for number in (2, 1, 3, 1, 2, 3):
        waiters.append(connect(number))
        block(waiters[-1], others[number], "blpop", "unused", "line", "0")
    assert others[1].call("rpush", "line", "0", "1", "2", "3") == b":4\r\n"
    assert others[2].call("rpush", "line", "4") == others[3].call("rpush", "line", "5") == b":1\r\n"
    assert [one.reply() for one in waiters] == [pair("line", str(n)) for n in range(6)]


def test_one_push_serves_a_chain_of_waiters(connect):
    other, mover, taker = connect(1), connect(1), connect(1)
    block(taker, other, "brpop", "second", "0")
    block(mover, other, "blmove", "first", "second", "left", "left", "0")
    other.call("lpush", "first", "x")
    assert (mover.reply(), taker.reply()) == (b"$1\r\nx\r\n", pair("second", "x"))
    assert other.call("exists", "first", "second") == b":0\r\n"


def test_waiter_sees_only_the_end_of_a_transaction(connect):
    other, waiter = connect(2), connect(2)
    block(waiter, other, "bzpopmin", "scores", "0")
    for words in (["multi"], ["zadd", "scores", "1", "a"], ["del", "scores"], ["exec"]):
        other.call(*words)
    other.call("zadd", "scores", "2", "b")
    assert waiter.reply() == encode_command("scores", "b", "2")


@pytest.mark.parametrize("protocol", ["2", "3"])
def test_client_that_was_served_waits_again_once_there_is_nothing(connect, protocol):
    other, worker = connect(2), connect(2)
    worker.call("hello", protocol)
    other.call("rpush", "work", "0", "1", "2")
    for element in "01":
        assert worker.call("blpop", "work", "0") == pair("work", element)
    assert worker.call("blmove", "work", "done", "left", "left", "0") == b"$1\r\n2\r\n"
    block(worker, other, "blmove", "work", "done", "left", "left", "0")
    other.call("rpush", "work", "3")
    assert worker.reply() == b"$1\r\n3\r\n"
    block(worker, connect(2), "blpop", "work", "0")
    other.call("rpush", "work", "4")
    assert worker.reply() == pair("work", "4")
    assert worker.call("blpop", "work", "0.01") in (b"*-1\r\n", b"_\r\n")


def test_waiter_ignores_a_key_that_has_got_another_type(connect):
    other, waiter = connect(1), connect(1)
    block(waiter, other, "blpop", "changed", "queue", "0")
    other.call("sadd", "changed", "x")
    other.call("rpush", "queue", "job")
    assert waiter.reply() == pair("queue", "job")
    assert waiter.call("blpop", "changed", "queue", "0").startswith(b"-WRONGTYPE")


def test_wait_that_has_ended_takes_nothing(connect):
    other, late, gone = connect(3), connect(3), connect(3)
    assert late.call("brpoplpush", "ended", "taken", "0.01") == b"*-1\r\n"
    block(gone, other, "blpop", "ended", "0")
    gone.close()
    eventually(lambda: b"blocked_clients:0" in other.call("info", "clients"))
    other.call("rpush", "ended", "x")
    assert other.call("lrange", "ended", "0", "-1") == encode_command("x")


def test_waiters_and_subscribers_outlive_the_leader(group, connect):
    leader = group.leader()
    first, second = {1, 2, 3} - {leader}
    other, waiter, reader, subscriber = (connect(first) for _ in range(4))
    publisher = connect(second, ReconnectingClient)
    publisher.call("xadd", "events", "1-1", "old", "entry")
    block(waiter, other, "blpop", "survivor", "0")
    block(reader, other, "xread", "block", "0", "streams", "events", "$")
    subscriber.call("psubscribe", "news.*")
    published, has_failed_over = [], threading.Event()

    def publish():
        while not has_failed_over.is_set():
            text = str(len(published))
            published.append((text, publisher.call("publish", "news.1", text)))

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        eventually(lambda: len(published) > 20)
        group.wait_until_restarted(leader, group.kill(leader))
        count = len(published)
        eventually(lambda: len(published) > count + 20)
    finally:
        has_failed_over.set()
        thread.join()
    publisher.call("publish", "news.1", "end")
    received = []
    while (message := subscriber.reply().split()[-1].decode()) != "end":
        received.append(message)
    assert received == sorted(set(received), key=int)
    assert set(received) >= {text for text, reply in published if reply.startswith(b":")}
    publisher.call("rpush", "survivor", "x")
    publisher.call("xadd", "events", "2-1", "new", "entry")
    assert waiter.reply() == pair("survivor", "x")
    assert b"2-1" in (entries := reader.reply())
    assert b"1-1" not in entries


def test_jobs_of_a_silent_replica_return_in_their_order(group, connect):
    leader = group.leader()
    silent = min({1, 2, 3} - {leader})
    other, producer, jobs = connect(silent), connect(leader), [str(n) for n in range(6)]
    workers = [connect(silent) for _ in range(4)]
    for worker in workers:
        block(worker, other, "brpop", "silent", "0")
    with group.stopped(silent):
        producer.call("lpush", "silent", *jobs)
        eventually(lambda: producer.call("llen", "silent") == b":6\r\n")
        for worker in workers:
            worker.close()
    eventually(lambda: b"blocked_clients:0" in other.call("info", "clients"))
    eventually(lambda: producer.call("llen", "silent") == b":6\r\n")
    assert producer.call("rpop", "silent", "9") == encode_command(*jobs)


def test_client_that_closes_its_end_after_a_pop_gets_its_element(connect):
    other, client = connect(1), connect(1)
    other.call("rpush", "half", "x")
    client.send(encode_command("lpop", "half"))
    client.socket.shutdown(socket.SHUT_WR)
    if client.read_until_closed():  # not if the store was stalled for a second
        assert other.call("llen", "half") == b":0\r\n"
    else:
        eventually(lambda: other.call("llen", "half") == b":1\r\n")


def test_subscribers_of_all_replicas_are_counted(group, connect):
    asker, subscribers = connect(1), [connect(number) for number in (1, 2, 3, 3)]
    for count, subscriber in enumerate(subscribers, 1):
        subscriber.call("subscribe", "counted")
        assert asker.call("publish", "counted", "x") == b":%d\r\n" % count
    connect(2).call("psubscribe", "coun*")
    assert asker.call("pubsub", "numsub", "counted") == b"*2\r\n$7\r\ncounted\r\n:4\r\n"
    assert connect(3).call("pubsub", "channels", "coun*") == encode_command("counted")
    subscribers[1].close()
    eventually(lambda: asker.call("publish", "counted", "x") == b":4\r\n")
    lead = "kv", "member", "lead", str(group.leader() % 3 + 1), "--cluster", group.dir
    assert engine(*lead).code == 0
    eventually(lambda: asker.call("publish", "counted", "x") == b":4\r\n")
    with group.stopped(silent := min({2, 3} - {group.leader()})):
        left = b":%d\r\n" % (3 if silent == 2 else 2)
        eventually(lambda: asker.call("publish", "counted", "x") == left)
    eventually(lambda: asker.call("publish", "counted", "x") == b":4\r\n")


def test_subscriber_that_does_not_read_is_disconnected(connect):
    slow, publisher = connect(1), connect(1)
    slow.call("subscribe", "flood")
    sent = 0
    while publisher.call("publish", "flood", b"x" * 1_000_000) != b":0\r\n":
        sent += 1_000_000
        assert sent < 2 * UNREAD_BYTES_MAX  # the limit of all connections
    assert sent > UNREAD_BYTES_MAX > len(slow.read_until_closed())


def test_subscriber_with_resp3_may_send_other_commands(connect):
    old, new = connect(1), connect(2)
    new.call("hello", "3")
    assert new.call("subscribe", "both") == b">3\r\n$9\r\nsubscribe\r\n$4\r\nboth\r\n:1\r\n"
    old.call("subscribe", "both")
    assert old.call("get", "k").startswith(b"-ERR Can't execute 'get'")
    assert old.call("ping") == encode_command("pong", "")
    new.send(encode_command("publish", "both", "x"))
    message = encode_command("message", "both", "x")
    assert {new.reply(), new.reply()} == {b":2\r\n", b">" + message[1:]}
    assert old.reply() == message


def test_subscriber_that_returns_as_the_store_is_sharded_gets_messages(tmp_path):
    folder = str(tmp_path / "store")
    up = engine(
        "kv", "up", "--dir", folder, "--replicas", "1", "--redis", "0", "--detach", "--json"
    )
    (address,) = gateway_addresses(json.loads(up.out)).values()
    received = []

    def listen():
        while not received or b"after" not in received[-1]:
            with RawRedisClient(address) as subscriber, suppress(AssertionError):  # it is closed
                received.append(subscriber.call("subscribe", "news"))
                received.append(subscriber.reply())

    thread = threading.Thread(target=listen, daemon=True)
    thread.start()
    with stopped_and_checked(tmp_path):
        eventually(lambda: received)
        flags = "--groups", "2", "--replicas", "1", "--detach", "--yes"
        assert engine("shards", "up", "--dir", folder, *flags).code == 0
        with RawRedisClient(address) as publisher:
            eventually(
                lambda: publisher.call("publish", "news", "after") and b"after" in received[-1]
            )


def test_waiters_and_messages_follow_a_shard(sharded, connect):
    other, waiter, subscriber = (connect(sharded.addresses[1]) for _ in range(3))
    publisher = connect(sharded.addresses[2])
    subscriber.call("subscribe", "{q}news")
    for turn, target in enumerate((1, 2, 1)):
        other.blocked = 0
        block(waiter, other, "brpop", "{q}a", "{q}b", "0")
        move_shard(sharded.folder, shard_of(b"{q}", SHARDS), target)
        for words in (["multi"], ["lpush", "{q}b", str(turn)], ["publish", "{q}news", "a"]):
            publisher.call(*words)
        assert publisher.call("exec") == b"*2\r\n:1\r\n:1\r\n"
        publisher.call("publish", "{q}news", "b")
        assert waiter.reply() == pair("{q}b", str(turn))
        assert [subscriber.reply()[-3:], subscriber.reply()[-3:]] == [b"a\r\n", b"b\r\n"]
    assert waiter.call("brpop", "a", "b", "0").startswith(b"-CROSSSLOT")
