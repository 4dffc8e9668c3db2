"""Consumers of a stream's groups at several replicas, while the leader is killed."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count, cycle
from threading import Event

import pytest
from kv.running_cluster import cluster
from raw_redis_client import gateway_addresses
from support import WATCHDOG, eventually, import_or_skip

pytestmark = pytest.mark.processes
redis = import_or_skip("redis", "test")

STEP = 30
"""Entries that are added before the kill, and again after it."""
GROUPS = "workers", "audit"


class Traffic:
    """A producer and consumers, which go on after any error until `has_ended` is set."""

    def __init__(self):
        self.has_ended, self.added = Event(), []
        self.new = {name: [] for name in GROUPS}
        """IDs that each group has delivered for the first time."""
        self.done = {name: set() for name in GROUPS}

    def produce(self, client):
        for number in count():
            with suppress(redis.RedisError):
                self.added.append(client.xadd("s", {"number": number}))
            if self.has_ended.is_set():
                return

    def consume(self, client, name, consumer):
        """Read in turns the consumer's pending entries, whose reply was lost, and new ones."""
        for position in cycle("0>"):
            with suppress(redis.RedisError):
                reply = client.xreadgroup(name, consumer, {"s": position}, count=3, block=100)
                ids = [entry_id for _, entries in reply for entry_id, _ in entries]
                self.done[name].update(ids)
                if position == ">":
                    self.new[name] += ids
                if ids:
                    client.xack("s", name, *ids)
            if self.has_ended.is_set():
                return


def test_consumers_lose_nothing_while_the_leader_is_killed(tmp_path):
    traffic = Traffic()
    with cluster(tmp_path, "--redis", "0") as group, ExitStack() as stack:
        clients = {
            number: stack.enter_context(redis.Redis(*address, retry=None, socket_timeout=WATCHDOG))
            for number, address in gateway_addresses(group.supervisor.json()).items()
        }
        pool = stack.enter_context(ThreadPoolExecutor(2 * len(clients) + 1))
        stack.callback(traffic.has_ended.set)
        leader = group.leader()
        doomed, survivor = clients[leader], clients[leader % 3 + 1]
        for name in GROUPS:
            survivor.xgroup_create("s", name, mkstream=True)
        traffic.added.append(survivor.xadd("s", {"held": "by a consumer whose replica dies"}))
        assert doomed.xreadgroup("workers", "late", {"s": ">"})

        running = [pool.submit(traffic.produce, survivor)]
        for number, client in clients.items():
            running.append(pool.submit(traffic.consume, client, "workers", f"at {number}"))
        running.append(pool.submit(traffic.consume, doomed, "audit", "only"))
        eventually(lambda: len(traffic.done["workers"]) > STEP, "entries before the kill")
        group.wait_until_restarted(leader, group.kill(leader))
        running.append(pool.submit(traffic.consume, doomed, "workers", "late"))
        before = len(traffic.added)
        eventually(lambda: len(traffic.added) > before + STEP, "entries after the kill")
        added = set(traffic.added)
        eventually(lambda: all(added <= done for done in traffic.done.values()), "all entries")
        traffic.has_ended.set()
        for one in running:
            one.result()
    for ids in traffic.new.values():
        assert len(ids) == len(set(ids))
