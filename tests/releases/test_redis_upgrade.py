"""Redis clients at gateways of earlier releases and of this one, during a rolling upgrade."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, gateway_addresses
from releases.installation import CURRENT
from shards.running_store import sharded_store
from store_checks import statuses_of
from support import ci_or_full, engine, eventually, import_or_skip

from engine.redis.replies import NEEDS_UPGRADE

TAGS = ["{a}", "{b}", "{c}", "{d}"]
"""Hash tags, of which both groups of the sharded store have some."""
SCRIPT = "return redis.call('incr', KEYS[1] .. 'script')"
NO_EFFECT = (b"-CLUSTERDOWN", b"-TRYAGAIN")


class Traffic:
    """Clients that write until `done` is set, and connect again when their gateway restarts."""

    def __init__(self):
        self.done, self.rounds = threading.Event(), Counter()
        self.counts, self.in_doubt, self.expiring = defaultdict(list), [], []

    def run(self, address):
        numbers = count()
        while not self.done.wait(0.05):
            with suppress(OSError, AssertionError), RawRedisClient(address) as client:
                while not self.done.wait(ci_or_full(0.03, 0.01)):
                    number = next(numbers)
                    self._write(client, TAGS[number % len(TAGS)], f"{address[1]}.{number}")
                    self.rounds[address] += 1

    def _write(self, client, tag, name):
        if client.call("set", tag + name, "v", "ex", "5000") == b"+OK\r\n":
            self.expiring.append(tag + name)
        self._count(client, tag + "incr", "incr", tag + "incr")
        self._count(client, tag + "script", "eval", SCRIPT, "1", tag)
        client.call("multi")
        client.call("incr", tag + "copy")
        client.call("incr", tag + "multi")
        self._count(client, tag + "multi", "exec")

    def _count(self, client, key, *words):
        self.in_doubt.append(key)
        reply = client.call(*words)
        if not reply.startswith(b"-UNKNOWN"):
            self.in_doubt.remove(key)
            if not reply.startswith(NO_EFFECT):
                self.counts[key].append(reply.splitlines()[-1])

    def check(self, client):
        assert len(self.counts) == 3 * len(TAGS)
        for key, replies in self.counts.items():
            total = int(client.call("get", key).split()[1])
            assert len(set(replies)) == len(replies) <= total
            assert set(replies) <= {b":%d" % number for number in range(1, total + 1)}
            assert total <= len(replies) + self.in_doubt.count(key)
        for tag in TAGS:
            assert client.call("get", tag + "copy") == client.call("get", tag + "multi")
        for key in self.expiring:
            assert 4000 < int(client.call("ttl", key)[1:]) <= 5000


@contextmanager
def traffic(addresses):
    """Write at all gateways during the block. Yields a function that waits for further writes."""
    import_or_skip("lupa", "test")
    clients = Traffic()

    def wait_for_writes():
        wanted = {address: clients.rounds[address] + 2 * len(TAGS) for address in addresses}
        eventually(lambda: clients.rounds >= Counter(wanted), description="writes at all gateways")

    with RawRedisClient(addresses[0]) as client, ThreadPoolExecutor(len(addresses)) as pool:
        ends_at = int(time.time()) + 5000
        assert client.call("set", "absolute", "v", "exat", str(ends_at)) == b"+OK\r\n"
        running = [pool.submit(clients.run, address) for address in addresses]
        try:
            wait_for_writes()
            yield wait_for_writes
            wait_for_writes()
        finally:
            clients.done.set()
    for finished in running:
        finished.result()
    with RawRedisClient(addresses[0]) as client:
        clients.check(client)
        assert -2 <= int(client.call("expiretime", "absolute")[1:]) - ends_at < 1000


def push_to_all(client):
    return {client.call("rpush", tag + "list", "job") for tag in TAGS}


def assert_newer_commands_work(client, publisher_address):
    eventually(lambda: NEEDS_UPGRADE not in push_to_all(client), description="the level to rise")
    assert client.call("blpop", "{a}list", "1").endswith(b"job\r\n")
    assert client.call("subscribe", "news").endswith(b":1\r\n")
    with RawRedisClient(publisher_address) as publisher:
        assert publisher.call("publish", "news", "upgraded").startswith(b":")
    assert client.reply().endswith(b"upgraded\r\n")


def test_plain_store(installation, tmp_path):
    with cluster(tmp_path, "--redis", "0") as group:
        addresses = gateway_addresses(group.supervisor.json())
        with traffic(list(addresses.values())) as wait_for_writes:
            installation.install(CURRENT)
            for upgraded, leader in ((1, 3), (2, 1)):
                group.wait_until_restarted(upgraded, group.kill(upgraded))
                lead = "kv", "member", "lead", str(leader), "--cluster", group.dir
                eventually(lambda lead=lead: engine(*lead).code == 0)
                wait_for_writes()
            with RawRedisClient(addresses[2]) as client:
                assert client.call("hset", "hash", "field", "v") == NEEDS_UPGRADE
                assert client.call("subscribe", "news") == NEEDS_UPGRADE
                group.wait_until_restarted(3, group.kill(3))
                assert_newer_commands_work(client, addresses[3])


def test_sharded_store(installation, tmp_path):
    """Each gateway also serves the keys of the other group, whose level differs."""
    with sharded_store(tmp_path / "store", "--groups=2", "--replicas=1", "--redis=0") as folder:
        groups = folder, f"{folder}/shards/2"
        statuses = [statuses_of(group)[1] for group in groups]
        addresses = [("127.0.0.1", int(one.redis.rpartition(":")[2])) for one in statuses]

        def upgrade(index):
            pid = statuses[index].pid
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: any(one.pid != pid for one in statuses_of(groups[index]).values()))
            wait_for_writes()

        with traffic(addresses) as wait_for_writes:
            installation.install(CURRENT)
            upgrade(1)
            with RawRedisClient(addresses[1]) as client:
                assert push_to_all(client) == {b":1\r\n", NEEDS_UPGRADE}
                assert client.call("subscribe", "news") == NEEDS_UPGRADE
                upgrade(0)
                assert_newer_commands_work(client, addresses[0])


# --- queues ---------------------------------------------------------------------------------------


class QueueTraffic:
    """A producer and a worker with acknowledgements at each gateway, and one with a plain BRPOP,
    which holds that gateway's lock in `pauses`: 0.3 loses a pop whose gateway ends."""

    def __init__(self, addresses):
        self.done, self.rounds = threading.Event(), Counter()
        self.pauses = {address: threading.Lock() for address in addresses}
        self.pushed, self.received = set(), set()

    def run(self, address):
        numbers = count()
        while not self.done.wait(0.05):
            with suppress(OSError, AssertionError), RawRedisClient(address) as client:
                while not self.done.wait(ci_or_full(0.02, 0.002)):
                    self._round(client, address, next(numbers))
                    self.rounds[address] += 1

    def _round(self, client, address, number):
        for queue in "plain", "reliable":
            job = f"{queue}.{address[1]}.{number}"
            if client.call("lpush", queue, job).startswith(b":"):
                self.pushed.add(job.encode())
        if (reply := client.call("brpoplpush", "reliable", "taken", "0.01"))[:1] == b"$":
            self.received.add(job := reply.split()[-1])
            client.call("lrem", "taken", "1", job)
        with self.pauses[address]:
            self.received.add(client.call("brpop", "plain", "0.01").split()[-1])

    def wait_for_jobs(self):
        more = ci_or_full(7, 20)
        wanted = Counter({address: self.rounds[address] + more for address in self.pauses})
        eventually(lambda: self.rounds >= wanted, description="jobs at all gateways")


@pytest.mark.parametrize("release", ["0.3"])
def test_queues_lose_nothing_in_an_upgrade_from_0_3(installation, tmp_path):
    with cluster(tmp_path, "--redis", "0") as group, ThreadPoolExecutor(3) as pool:
        addresses = gateway_addresses(group.supervisor.json())
        queues = QueueTraffic(addresses.values())
        running = [pool.submit(queues.run, address) for address in addresses.values()]
        try:
            queues.wait_for_jobs()
            installation.install(CURRENT)
            for upgraded, leader in ((1, 3), (2, 1), (3, 3)):
                with queues.pauses[addresses[upgraded]]:
                    group.wait_until_restarted(upgraded, group.kill(upgraded))
                lead = "kv", "member", "lead", str(leader), "--cluster", group.dir
                eventually(lambda lead=lead: engine(*lead).code == 0)
                queues.wait_for_jobs()
                if upgraded < 3:
                    check_mixed_releases(addresses[upgraded])
        finally:
            queues.done.set()
        for finished in running:
            finished.result()
        with RawRedisClient(addresses[1]) as client:
            left = [client.call("lrange", one, "0", "-1") for one in ("plain", "reliable", "taken")]
            assert queues.pushed <= queues.received | set(b"".join(left).split())
            create = "xgroup", "create", "events", "workers", "$", "mkstream"
            eventually(lambda: client.call(*create) == b"+OK\r\n", description="the level to rise")


def check_mixed_releases(address):
    """Check the new commands at a gateway of this release, while a replica has 0.3."""
    with RawRedisClient(address) as client, RawRedisClient(address) as subscriber:
        channel = str(address[1])
        subscriber.call("subscribe", channel)
        assert client.call("publish", channel, "x") == b":1\r\n"
        assert client.call("pubsub", "numsub", channel).endswith(b":1\r\n")
        assert b"db0:keys=" in client.call("info")
        master = "sentinel", "get-master-addr-by-name", "mymaster"
        eventually(lambda: client.call(*master).startswith(b"*2"))
        assert b"upgrade" in client.call("xgroup", "create", "events", "workers", "$", "mkstream")
