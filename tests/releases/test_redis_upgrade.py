"""Rolling upgrades from the previous release, under the load of Redis clients at all gateways."""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

from kv.running_cluster import cluster, make_leader
from raw_redis_client import RawRedisClient
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from service_manager import free_ports
from shards.running_store import move_shard, sharded_store
from support import WATCHDOG, ci_or_full, engine, eventually, import_or_skip

from engine import __version__
from engine.kv.sharding import shard_of

HOST = "127.0.0.1"
OLD, NEW = f"{PREVIOUS}.0", __version__
SHARDS = 4
TAGS = [
    next(f"{{{n}}}" for n in count() if shard_of(b"%d" % n, SHARDS) == shard)
    for shard in range(SHARDS)
]
"""A hash tag of each shard."""
DAY = 86_400
SCRIPT = "return redis.call('hincrby', KEYS[1], 'n', 1)"
ADDITIONS = {
    "hash": ("hset {key} {name} v", "hkeys {key}"),
    "set": ("sadd {key} {name}", "smembers {key}"),
    "zset": ("zadd {key} 1 {name}", "zrange {key} 0 -1"),
    "stream": ("xadd {key} * f {name}", "xrange {key} - +"),
    "text": ("append {key} {name},", "get {key}"),
}
"""For each kind of key, the command that adds a name to it, and the one that lists its names."""


def call(port, *words):
    """Return the reply to a command on a new connection, or b"" if that is refused or closed."""
    with suppress(ConnectionError, AssertionError), RawRedisClient((HOST, port)) as client:
        return client.call(*words)
    return b""


def info_at(port, field):
    return call(port, "info", "server").decode().partition(f"{field}:")[2].partition("\r")[0]


def names_in(reply):
    return [word for word in reply.decode().replace(",", " ").split() if word.startswith("name-")]


def succeed(*words):
    ran = engine(*map(str, words))
    assert ran.code == 0, ran


class Traffic:
    """A client at each port. It connects again when its gateway restarts, but never repeats a
    command."""

    def __init__(self, ports):
        self.ports, self.done, self._numbers = ports, threading.Event(), count()
        self.rounds = Counter()
        self.errors, self.received, self.in_doubt = [], [], []
        self.added, self.counts = defaultdict(list), defaultdict(list)

    def run(self, port):
        while not self.done.wait(0.05):
            with suppress(ConnectionError, AssertionError), RawRedisClient((HOST, port)) as client:
                while not self.done.wait(ci_or_full(0.03, 0.005)):
                    self._round(client, TAGS[self.rounds[port] % SHARDS])
                    self.rounds[port] += 1

    def _call(self, client, *words):
        reply = client.call(*words)
        if reply.startswith(b"-LOADING"):  # a restarted group has not replayed its sharding yet
            raise ConnectionRefusedError
        if reply.startswith(b"-"):
            self.errors.append((words, reply))
        return reply

    def _round(self, client, tag):
        name = f"name-{next(self._numbers)}"
        for kind, (add, _) in ADDITIONS.items():
            self._call(client, *add.format(key=tag + kind, name=name).split())
            self.added[tag + kind].append(name)
        self._call(client, "set", tag + name, "v", "ex", str(DAY))
        self.added["expiring"].append(tag + name)
        self._call(client, "rpush", tag + "queue", name)
        self.added["queues"].append(name)
        self.received += names_in(self._call(client, "blpop", tag + "queue", "0.01"))
        self._count(client, tag + "script", "eval", SCRIPT, "1", tag + "script")
        for words in (["multi"], ["incr", tag + "copy"], ["hincrby", tag + "multi", "n", "1"]):
            self._call(client, *words)
        self._count(client, tag + "multi", "exec")

    def _count(self, client, key, *words):
        self.in_doubt.append(key)
        self.counts[key].append(self._call(client, *words).split()[-1])
        self.in_doubt.remove(key)

    def wait_until_served(self):
        """Return once each client has used all shards again."""
        wanted = Counter({port: self.rounds[port] + SHARDS + 1 for port in self.ports})
        eventually(lambda: self.rounds >= wanted, "commands at all gateways")

    def check(self, client):
        """Check that each acknowledged command has taken effect once."""
        assert self.errors == []
        for tag in TAGS:
            for kind, (_, read) in ADDITIONS.items():
                stored = names_in(client.call(*read.format(key=tag + kind).split()))
                assert Counter(self.added[tag + kind]) <= Counter(stored) == Counter(set(stored))
            assert client.call("get", tag + "copy") == client.call("hget", tag + "multi", "n")
        for key, replies in self.counts.items():
            total = int(client.call("hget", key, "n").split()[1])
            assert Counter(replies) <= Counter(b":%d" % n for n in range(1, total + 1))
            assert total <= len(replies) + self.in_doubt.count(key)
        for key in self.added["expiring"]:
            assert DAY - 10 * WATCHDOG < int(client.call("ttl", key)[1:]) <= DAY

        def all_elements():
            left = b"".join([client.call("lrange", tag + "queue", "0", "-1") for tag in TAGS])
            found = self.received + names_in(left)
            return set(found) >= set(self.added["queues"]) and found

        elements = eventually(all_elements, "undelivered elements to return to their queues")
        assert len(elements) == len(set(elements))


@contextmanager
def traffic(*ports):
    """Run and check `Traffic` around the block. Yields its `wait_until_served`."""
    import_or_skip("lupa", "test")
    clients = Traffic(ports)
    with ThreadPoolExecutor(len(ports)) as pool:
        running = [pool.submit(clients.run, port) for port in ports]
        try:
            clients.wait_until_served()
            yield clients.wait_until_served
            clients.wait_until_served()
        finally:
            clients.done.set()
    for finished in running:
        finished.result()
    with RawRedisClient((HOST, ports[0])) as client:
        clients.check(client)


def restart(port):
    """Stop the replica at a port, and wait until its supervisor has started the installed code."""
    pid = info_at(port, "process_id")
    os.kill(int(pid), signal.SIGTERM)
    eventually(lambda: info_at(port, "process_id") not in ("", pid), "the replica to restart")
    assert info_at(port, "engine_version") == NEW


def assert_messages_pass(old_port, new_port):
    """Check pub/sub between the gateways of both releases, in both directions and all shards."""
    assert [info_at(port, "engine_version") for port in (old_port, new_port)] == [OLD, NEW]
    for source, target in ((old_port, new_port), (new_port, old_port)):
        with RawRedisClient((HOST, target)) as subscriber:
            for tag in TAGS:
                assert b"subscribe" in subscriber.call("subscribe", tag)
                assert call(source, "publish", tag, "news").startswith(b":")
                assert subscriber.reply().endswith(b"news\r\n")


def test_plain_store_with_a_leader_of_each_release(installation, tmp_path):
    """Replica 3 first leads after the installation, and so starts the new Lua process."""
    port = free_ports(3)
    with cluster(tmp_path, "--redis", str(port)) as group:
        make_leader(group.dir, 1)
        with traffic(port, port + 1, port + 2) as wait_until_served:
            installation.install(CURRENT)
            restart(port + 1)
            for leader in (3, 2):
                make_leader(group.dir, leader)
                wait_until_served()
                assert_messages_pass(port, port + 1)
            succeed("kv", "upgrade", "--cluster", group.dir)
            wait_until_served()
            assert {info_at(port + offset, "engine_version") for offset in range(3)} == {NEW}


def test_sharded_store_with_a_group_of_each_release(installation, tmp_path):
    port = free_ports(101)
    flags = "--groups=2", "--replicas=1", f"--shards={SHARDS}", f"--redis={port}"
    with (
        sharded_store(tmp_path / "store", *flags) as folder,
        traffic(port, port + 100) as wait_until_served,
    ):
        move_shard(folder, 0, 1)
        installation.install(CURRENT)
        restart(port + 100)
        wait_until_served()
        assert_messages_pass(port, port + 100)
        move_shard(folder, 0, 2)
        wait_until_served()
        succeed("kv", "upgrade", "--cluster", folder)
        move_shard(folder, 0, 1)  # only now has this group reached the shard's format level
        wait_until_served()
        assert info_at(port, "engine_version") == NEW


def test_replaced_replica_keeps_only_the_inherited_port(installation, tmp_path):
    """The previous release also serves at the port of the new ID. The flag for that reaches the new
    code twice: from the replica in `upgrade`, and from the supervisor after a stop."""
    port = free_ports(2)
    with cluster(tmp_path, "--replicas", "1", "--redis", str(port)) as group:
        succeed("kv", "member", "replace", 1, "--cluster", group.dir)
        with traffic(port) as wait_until_served:
            assert info_at(port + 1, "engine_version") == OLD
            installation.install(CURRENT)
            succeed("kv", "upgrade", "--cluster", group.dir)
            wait_until_served()
            assert [info_at(one, "engine_version") for one in (port, port + 1)] == [NEW, ""]
            restart(port)


def test_import_from_a_store_of_either_release(installation, tmp_path):
    """The INFO of the previous release lists database 0 even if it is empty."""
    import_or_skip("redis", "test")
    port = free_ports(3)

    def store(number):
        (tmp_path / str(number)).mkdir()
        return cluster(tmp_path / str(number), "--replicas", "1", "--redis", str(port + number))

    with store(0):
        with RawRedisClient((HOST, port)) as client:
            client.call("select", "3")
            assert client.call("rpush", "list", "name-1") == b":1\r\n"
        installation.install(CURRENT)
        with store(1) as first, store(2) as second:
            for source, target in enumerate((first, second)):
                succeed("kv", "import", f"redis://{HOST}:{port + source}", "--cluster", target.dir)
            with RawRedisClient((HOST, port + 2)) as client:
                client.call("select", "3")
                assert names_in(client.call("lrange", "list", "0", "-1")) == ["name-1"]
