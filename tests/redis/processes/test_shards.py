"""Redis clients of a sharded store with two groups, while shards move between them."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from raw_redis_client import RawRedisClient, encode_command
from redis_packages import interpreter
from shards.running_store import move_shard, sharded_store
from store_checks import (
    statuses_of,
    stores_checked,  # noqa: F401
)
from support import WATCHDOG, engine, eventually, import_or_skip, run
from test_redis import redis_cli

from engine.kernels.request_frames import slot_of
from engine.kv.sharding import shard_of, slots_of
from engine.shards.deployments.local_store import group_folder

pytestmark = pytest.mark.processes

SHARDS = 8
GROUPS = (1, 2)
Addresses = dict[int, tuple[str, int]]


class RedisStore:
    """Sharded store with one replica in each group; `addresses` are those for Redis clients, by
    group."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.addresses: Addresses = {}
        for group in GROUPS:
            (status,) = statuses_of(group_folder(folder, group)).values()
            host, port = status.redis.split(":")
            self.addresses[group] = host, int(port)

    def move_until(self, is_done: Callable[[], bool]) -> None:
        """Move every shard from one group to the other and back until `is_done`."""
        moves = 0
        while not is_done() or moves < 2 * SHARDS:
            move_shard(self.folder, moves % SHARDS, GROUPS[(moves // SHARDS + moves) % 2])
            moves += 1


def started(tmp_path_factory: pytest.TempPathFactory, *flags: str) -> Iterator[RedisStore]:
    folder = tmp_path_factory.mktemp("s") / "store"
    options = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS), "--redis", "0"
    with sharded_store(folder, *options, *flags) as path:
        yield RedisStore(path)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisStore]:
    """A store whose Redis ports forward all commands."""
    yield from started(tmp_path_factory)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisStore]:
    """A store whose Redis ports are the nodes of a Redis Cluster and know each other."""
    for made in started(tmp_path_factory, "--redis-cluster"):
        for address in made.addresses.values():
            with RawRedisClient(address) as client:
                eventually(
                    lambda client=client: b"cluster_size:2" in client.call("cluster", "info"),
                    description="both nodes to know each other",
                )
        yield made


def plain_client(store: RedisStore, group: int) -> Any:
    redis = import_or_skip("redis", "test")
    host, port = store.addresses[group]
    return redis.Redis(host, port, decode_responses=True, socket_timeout=WATCHDOG)


def cluster_client(store: RedisStore, group: int) -> Any:
    import_or_skip("redis", "test")
    from redis.cluster import RedisCluster

    host, port = store.addresses[group]
    return RedisCluster(host, port, decode_responses=True, socket_timeout=WATCHDOG)


# --- all clients ----------------------------------------------------------------------------------


class Worker:
    """Thread that counts, writes and reads, with a client of its own, until it is stopped."""

    def __init__(self, number: int, client: Any) -> None:
        self.number, self.client = number, client
        self.count = 0
        self.error = ""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        try:
            while not self._stop.is_set():
                self._work()
        except Exception as error:  # reported by `stop`
            self.error = f"client {self.number} after {self.count} rounds: {error!r}"

    def _work(self) -> None:
        self.count += 1
        key, text = f"{self.number}:{self.count % 50}", str(self.count)
        assert self.client.incr(f"count:{self.number}") == self.count
        assert self.client.set(key, text)
        assert self.client.get(key) == text
        assert self.client.append(key, "+") == len(text) + 1
        with self.client.pipeline() as pipe:
            pipe.set(f"{{{key}}}a", text).get(f"{{{key}}}a").get(key)
            assert pipe.execute() == [True, text, f"{text}+"]

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()
        assert not self.error, self.error
        assert self.client.get(f"count:{self.number}") == str(self.count)
        self.client.close()


@pytest.mark.parametrize("kind", ["plain", "cluster"])
def test_commands_take_effect_once_while_shards_move(
    kind: str, request: pytest.FixtureRequest
) -> None:
    if kind == "plain":
        store, connect = request.getfixturevalue("store"), plain_client
    else:
        store, connect = request.getfixturevalue("cluster"), cluster_client
    workers = [Worker(number, connect(store, GROUPS[number % 2])) for number in range(4)]
    try:
        store.move_until(lambda: all(one.count > 30 or one.error for one in workers))
    finally:
        for worker in workers:
            worker.stop()


# --- clients that know no shards ------------------------------------------------------------------


@pytest.fixture(params=GROUPS)
def client(store: RedisStore, request: pytest.FixtureRequest) -> Iterator[Any]:
    """An empty store, and a client at one of its groups."""
    with plain_client(store, request.param) as made:
        assert made.flushall()
        yield made


def test_commands_reach_the_keys_of_all_shards(client: Any) -> None:
    keys = [f"key{number}" for number in range(100)]
    assert {shard_of(key.encode(), SHARDS) for key in keys} == set(range(SHARDS))
    with client.pipeline(transaction=False) as pipe:
        for key in keys:
            pipe.set(key, f"value of {key}")
        pipe.get("missing").incr("number").strlen("key1").expire("key2", 5000).ttl("key2")
        *replies, ttl = pipe.execute()
        assert (replies, 4000 < ttl <= 5000) == ([True] * 100 + [None, 1, 13, True], True)
    assert client.mget(*keys, "missing") == [f"value of {key}" for key in keys] + [None]
    assert client.exists(*keys, "missing", "key1") == 101
    assert client.touch(*keys) == 100
    assert client.dbsize() == 101
    assert sorted(client.keys("key*")) == sorted(keys)
    assert sorted(client.scan_iter("key*", count=7)) == sorted(keys)
    assert client.randomkey() in {*keys, "number"}
    assert client.unlink(*keys[:50]) == 50
    assert client.delete(*keys) == 50
    assert client.keys() == ["number"]
    assert client.flushdb()
    assert client.dbsize() == 0
    assert client.randomkey() is None


def test_commands_for_several_slots_are_refused(client: Any) -> None:
    redis = import_or_skip("redis", "test")
    crossslot = "Keys in request don't hash to the same slot"
    with pytest.raises(redis.ResponseError, match=crossslot):
        client.mset({"a": 1, "b": 2})
    with client.pipeline() as pipe, pytest.raises(redis.ResponseError, match=crossslot):
        pipe.set("a", 1).set("b", 2).execute()
    with client.pipeline() as pipe, pytest.raises(redis.ResponseError, match=crossslot):
        pipe.watch("a", "b")
    assert client.dbsize() == 0
    assert client.mset({"{user}a": 1, "{user}b": 2})
    with client.pipeline() as pipe:
        pipe.watch("{user}a")
        client.set("{user}a", 3)
        pipe.multi()
        pipe.incr("{user}b")
        with pytest.raises(redis.WatchError):
            pipe.execute()
    assert client.mget("{user}a", "{user}b") == ["3", "2"]


def test_locks(client: Any) -> None:
    with client.lock("lock", timeout=3000) as lock:
        assert not client.lock("lock", timeout=3000).acquire(blocking=False)
        assert lock.extend(10)
    assert client.get("lock") is None


def test_scan_returns_each_key_once_while_shards_move(store: RedisStore) -> None:
    with plain_client(store, 1) as client:
        client.flushall()
        keys = [f"key{number}" for number in range(200)]
        for key in keys:
            client.set(key, "")
        cursor, found = client.scan(0, count=10)
        moves = 0
        while cursor:
            move_shard(store.folder, moves % SHARDS, GROUPS[moves % 2])
            moves += 1
            cursor, page = client.scan(cursor, count=10)
            found += page
        assert sorted(found) == sorted(keys)


def test_redis_cli(store: RedisStore) -> None:
    address = store.addresses[1]
    many = b"".join([encode_command("set", f"pipe{number}", "x") for number in range(2000)])
    assert "errors: 0, replies: 2000" in redis_cli(address, "--pipe", command_args=many)
    assert len(redis_cli(store.addresses[2], "--scan", "--pattern", "pipe*").split()) == 2000


# --- clients of a cluster -------------------------------------------------------------------------


def test_nodes_send_clients_to_each_other(cluster: RedisStore) -> None:
    for shard in range(SHARDS):
        move_shard(cluster.folder, shard, GROUPS[shard % 2])
    with RawRedisClient(cluster.addresses[1]) as one, RawRedisClient(cluster.addresses[2]) as two:
        for number in range(50):
            key = b"key%d" % number
            slot, owner = slot_of(key), GROUPS[shard_of(key, SHARDS) % 2]
            client, other = (one, two) if owner == 1 else (two, one)
            moved = b"-MOVED %d %s:%d\r\n" % (
                slot,
                cluster.addresses[owner][0].encode(),
                cluster.addresses[owner][1],
            )
            assert client.call("set", key, "v") == b"+OK\r\n"
            assert client.call("cluster", "keyslot", key) == b":%d\r\n" % slot
            assert int(client.call("cluster", "countkeysinslot", str(slot))[1:]) > 0
            assert other.call("set", key, "v") == moved
            assert other.call("incr", key) == moved
            assert other.call("multi") == b"+OK\r\n"
            assert other.call("get", key) == moved
            assert other.call("exec")[:10] == b"-EXECABORT"
        assert one.call("asking") == one.call("readonly") == b"+OK\r\n"


def test_cluster_commands_describe_the_same_slots(cluster: RedisStore) -> None:
    for shard in range(SHARDS):
        move_shard(cluster.folder, shard, 1 if shard < 3 else 2)
    ends = slots_of(2, SHARDS).stop - 1
    ranges = {1: f"0-{ends}", 2: f"{ends + 1}-16383"}
    for group, (host, port) in cluster.addresses.items():
        with plain_client(cluster, group) as client:
            names = client.execute_command("cluster nodes")
            for other, (other_host, other_port) in cluster.addresses.items():
                node = names[f"{other_host}:{other_port}"]
                assert node["slots"] == [ranges[other].split("-")]
                assert ("myself" in node["flags"]) == (other == group)
            myself = client.execute_command("cluster myid")
            assert names[f"{host}:{port}"]["node_id"] == myself
            assert [row[:2] + row[2][:2] for row in client.execute_command("cluster slots")] == [
                [0, ends, *cluster.addresses[1]],
                [ends + 1, 16383, *cluster.addresses[2]],
            ]
            (first, second) = client.execute_command("cluster shards")
            assert {first["nodes"][0]["port"], second["nodes"][0]["port"]} == {
                port for _, port in cluster.addresses.values()
            }
            assert client.info("cluster") == {"cluster_enabled": 1}


def test_cluster_client_covers_all_nodes(cluster: RedisStore) -> None:
    with cluster_client(cluster, 1) as client:
        client.flushall()
        keys = [f"key{number}" for number in range(100)]
        assert client.mset_nonatomic(dict.fromkeys(keys, "v"))
        assert client.mget_nonatomic(keys) == ["v"] * 100
        assert sum(client.dbsize(target_nodes=node) for node in client.get_primaries()) == 100
        assert sorted(client.scan_iter(count=10)) == sorted(keys)
        assert client.delete(*keys) == 100
    commands = b"set a 1\nset b 2\nget a\nget b\n"
    lines = redis_cli(cluster.addresses[1], "-c", command_args=commands).splitlines()
    assert [line for line in lines if "Redirected" not in line] == ["OK", "OK", "1", "2"]


IOREDIS_PROGRAM = """
const {Cluster} = require("ioredis");
const [host, port] = process.argv.slice(1);
const cluster = new Cluster([{host, port}]);
const keys = Array.from({length: 100}, (_, number) => `key${number}`);
(async () => {
    await Promise.all(keys.map(key => cluster.set(key, `value of ${key}`)));
    const values = await Promise.all(keys.map(key => cluster.get(key)));
    const pair = await cluster.multi().set("{user}a", 1).incr("{user}a").exec();
    console.log(JSON.stringify([values, pair, cluster.nodes("master").length]));
    cluster.disconnect();
})();
"""


def test_ioredis(cluster: RedisStore) -> None:
    node, environment = interpreter(".js")
    host, port = cluster.addresses[1]
    ran = run([*node, "-e", IOREDIS_PROGRAM, host, str(port)], env=environment)
    assert ran.code == 0, ran.err
    assert json.loads(ran.out) == [
        [f"value of key{n}" for n in range(100)],
        [[None, "OK"], [None, 2]],
        2,
    ]


# --- growth ---------------------------------------------------------------------------------------


def test_clients_reconnect_to_a_store_that_becomes_sharded(tmp_path: Path) -> None:
    folder = tmp_path / "store"
    up = engine("kv", "up", "--dir", str(folder), "--replicas", "1", "--redis", "0", "--detach")
    assert up.code == 0, up.err
    (status,) = statuses_of(str(folder)).values()
    host, port = status.redis.split(":")
    redis = import_or_skip("redis", "test")
    with redis.Redis(host, int(port), decode_responses=True, socket_timeout=WATCHDOG) as client:
        client.mset({f"key{number}": number for number in range(100)})
        options = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS), "--yes"
        with sharded_store(folder, *options):
            assert client.mget("key1", "key99", "missing") == ["1", "99", None]
            assert client.dbsize() == 100
            assert client.incr("key99") == 100
