"""Lua scripts at real replicas: a hot key while the leader is killed, and a sharded store."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, ReconnectingClient, encode_command, gateway_addresses
from support import eventually, import_or_skip, is_running
from test_shards import started

pytestmark = pytest.mark.processes

COUNT = """
    local count = (redis.call('get', KEYS[1]) or 0) + 1
    redis.call('set', KEYS[1], count, 'ex', 1000)
    return count"""


@pytest.fixture(autouse=True)
def lupa() -> None:
    import_or_skip("lupa", "test")


def test_scripts_count_once_while_the_leader_is_killed(tmp_path: Path) -> None:
    """The leader's Lua process is stopped, so it cannot notice that its socket is closed."""
    counts: list[int] = []
    errors: list[bytes] = []
    stop = threading.Event()

    def count(address: tuple[str, int]) -> None:
        with ReconnectingClient(address) as client:
            while not stop.is_set():
                reply = client.call("eval", COUNT, "1", "count")
                if reply.startswith(b":"):
                    counts.append(int(reply[1:]))
                else:
                    errors.append(reply.split()[0])

    def wait_for_counts() -> None:
        wanted = len(counts) + 200
        eventually(lambda: len(counts) >= wanted, description="more counts")

    with (
        cluster(tmp_path, "--redis", "0", *FIXED_TIMING) as group,
        ThreadPoolExecutor(8) as threads,
    ):
        addresses, leader = gateway_addresses(group.supervisor.json()), group.leader()
        with RawRedisClient(addresses.pop(leader)) as client:
            assert client.call("eval", "return 1", "0") == b":1\r\n"
        (child,) = psutil.Process(group.pids()[leader]).children()
        clients = [threads.submit(count, address) for address in 4 * list(addresses.values())]
        try:
            wait_for_counts()
            child.suspend()
            group.kill(leader)
            eventually(lambda: not is_running(child), description="the Lua process to end")
            wait_for_counts()
        finally:
            stop.set()
        for finished in clients:
            finished.result()
        with RawRedisClient(addresses.popitem()[1]) as client:
            total = int(client.call("get", "count").split()[1])
    assert set(errors) <= {b"-UNKNOWN"}
    assert len(set(counts)) == len(counts)
    assert len(counts) <= total <= len(counts) + errors.count(b"-UNKNOWN")


def test_scripts_stay_within_one_slot(tmp_path_factory: pytest.TempPathFactory) -> None:
    copy = "return redis.call('set', ARGV[2], redis.call('incr', ARGV[1]))"
    for store in started(tmp_path_factory, "--redis-cluster"):
        with RawRedisClient(store.addresses[1]) as one, RawRedisClient(store.addresses[2]) as two:
            for node in (one, two):
                eventually(lambda node=node: b"cluster_size:2" in node.call("cluster", "info"))
                assert node.call("eval", "return 1", "0") == b":1\r\n"
            is_moved = one.call("get", "{a}n").startswith(b"-MOVED")
            owner, other = (two, one) if is_moved else (one, two)
            assert other.call("eval", COUNT, "1", "{a}n").startswith(b"-MOVED")
            assert other.call("eval", copy, "0", "{a}n", "{a}m").startswith(b"-MOVED")
            assert owner.call("eval", COUNT, "2", "{a}n", "b").startswith(b"-CROSSSLOT")
            assert owner.call("eval", copy, "1", "{a}n", "{a}n", "b").startswith(b"-CROSSSLOT")
            owner.send(
                encode_command("eval", COUNT, "1", "{a}n")
                + encode_command("eval", copy, "0", "{a}n", "{a}m")
                + encode_command("get", "{a}m")
            )
            assert [owner.reply() for _ in range(3)] == [b":1\r\n", b"+OK\r\n", b"$1\r\n2\r\n"]
