"""A sharded store on three hosts with a replica of each part: clients, operators, lost data.

Replicas 1 to 3 are group 1, 4 to 6 group 2, and 7 to 9 the controller; host N has N, N + 3, N + 6.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from raw_redis_client import encode_command
from service_manager import NotifySocket, wait_for_probe
from shards.memory_groups import keys_of
from shards.running_hosts import SHARDS, ShardedHosts, sharded_hosts
from support import WATCHDOG, ci_or_full, engine, eventually, is_running

from engine.errors import RefusedError
from engine.kv.admin.upgrade import GroupUpgrade, has_restarted
from engine.kv.aio import AsyncStore
from engine.kv.hosts.folders import DATA
from engine.kv.server.disk_watch import measure_share
from engine.shards.deployments.host_replica import host_neighbours
from engine.storage.filesystem import LocalDirectory

pytestmark = pytest.mark.processes

KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]
APPEND_PAUSE = ci_or_full(0.1, 0.02)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShardedHosts]:
    flags = ("--redis", "0", "--health", "0", *FIXED_TIMING)
    with sharded_hosts(tmp_path_factory.mktemp("hosts"), 3, serve_flags=flags) as hosts:
        with hosts.client() as store:
            for key in KEYS:
                store.put(key, "first")
        yield hosts


def values(hosts: ShardedHosts) -> list[bytes]:
    with hosts.client("reader") as store:
        return [row.value for row in store.prefix("key ")]


def statuses(hosts: ShardedHosts) -> dict[int, Any]:
    store = hosts.deployment
    return {n: one for part in (0, 1, 2) for n, one in store.admin(part).statuses(WATCHDOG).items()}


@contextmanager
def appending(hosts: ShardedHosts, name: str) -> Iterator[None]:
    """Append to a key of each shard during the block, and check that nothing is lost."""
    done, keys = threading.Event(), [b"{%s}%s" % (key, name.encode()) for key in KEYS]

    def append() -> int:
        count = 0
        with hosts.client() as store:
            while not count or not done.wait(APPEND_PAUSE):
                for key in keys:
                    store.append(key, ".")
                count += 1
        return count

    with ThreadPoolExecutor(1) as threads:
        rounds = threads.submit(append)
        try:
            yield
        finally:
            done.set()
            count = rounds.result()
            with hosts.client() as store:
                assert [len(store.get(key).value) for key in keys] == [count] * SHARDS


def test_clients_use_their_folders(hosts: ShardedHosts) -> None:
    async def read() -> list[bytes]:
        async with AsyncStore(f"{hosts.folder}/client/cluster.toml", timeout=WATCHDOG) as store:
            return [(await store.get(key)).value for key in KEYS]

    assert asyncio.run(read()) == values(hosts) == [b"first"] * SHARDS
    with hosts.client("reader") as store, pytest.raises(RefusedError):
        store.put(KEYS[0], "reader")
    shards = hosts.report("shards", "status")["shards"]
    assert Counter(row["holder"] for row in shards if row["state"] == "serving") == {1: 2, 2: 2}
    for words in (("kv", "status"), ("shards", "join", "--hosts", "db1")):
        ran = engine(*words, "--cluster", f"{hosts.folder}/client")
        assert (ran.code, "needs the folder with the admin key" in ran.err) == (6, True), ran


def test_each_group_serves_redis_clients_and_each_replica_probes(hosts: ShardedHosts) -> None:
    for number in (1, 2, 3):
        for replica in hosts.announced(number)["replicas"]:
            wait_for_probe(replica["health"], "/ready", 200)
            assert ("redis" in replica) == (replica["group"] != "controller")
            if "redis" in replica:
                host, _, port = replica["redis"].rpartition(":")
                with socket.create_connection((host, int(port)), WATCHDOG) as connection:
                    for key in (KEYS[0], KEYS[-1]):
                        connection.sendall(encode_command("STRLEN", key.decode()))
                        assert connection.recv(100) == b":5\r\n"


def test_replicas_of_both_groups_share_the_disk_of_their_host(hosts: ShardedHosts) -> None:
    for replica in 2, 5:
        folder = str(hosts.host(2) / DATA / str(replica))
        neighbours = host_neighbours(lambda: hosts.file, folder)
        with patch.object(LocalDirectory, "free_bytes", return_value=1 << 40):
            share = measure_share(folder, neighbours)
        assert (share.replicas, share.space >> 30) == (2, 512)


def test_operator_sees_all_parts(hosts: ShardedHosts) -> None:
    for verb in ("status", "hash"):
        groups = hosts.report("kv", verb)["groups"]
        ids = {
            one["group"]: [row["id"] for row in one["replicas"] if row["reachable"]]
            for one in groups
        }
        assert ids == {1: [1, 2, 3], 2: [4, 5, 6], "controller": [7, 8, 9]}
    assert hosts.run("kv", "member", "lead", "6").code == 0
    assert hosts.json("kv", "status", "--group", "2")["leader"] == 6
    listed = hosts.run("kv", "member", "list", "--group", "controller").out.splitlines()
    assert [line.split("\t")[::2] for line in listed] == [[n, "controller"] for n in "789"]
    replicas = ("1", 1), ("2", 5), ("controller", 9)
    up = {f'engine_kv_up{{group="{group}",replica="{one}"}} 1' for group, one in replicas}
    eventually(lambda: up <= set(hosts.run("kv", "metrics").out.splitlines()))
    for words, code, text in (
        (("member", "add", "db4"), 2, "--group N"),
        (("member", "remove", "4", "--group", "1"), 2, "Group 1 does not have replica 4 of"),
        (("status", "--group", "3"), 3, "the groups are 1, 2"),
        (("down",), 6, "stop `serve` on each host"),
    ):
        ran = hosts.run("kv", *words)
        assert (ran.code, text in ran.err) == (code, True), ran
    assert hosts.run("kv", "backup", str(hosts.root / "file")).out.startswith("4 shards, ")


@pytest.mark.skipif(ci_or_full(True, False), reason="nine restarts; ENGINE_DOSE=full runs them")
def test_upgrade_restarts_all_parts_under_load(hosts: ShardedHosts) -> None:
    before = statuses(hosts)
    with appending(hosts, "upgrade"):
        ran = engine("shards", "upgrade", "--cluster", hosts.folder, "--json")
    assert ran.code == 0, ran
    groups = [one["group"] for one in json.loads(ran.out)["replicas"]]
    assert groups == ["controller"] * 3 + ["group 1"] * 3 + ["group 2"] * 3
    for number, after in statuses(hosts).items():
        assert has_restarted(before[number], after)
        assert after.pid == before[number].pid


RESTART_HOST = """
import os, psutil
for replica in psutil.Process(int(os.environ["ENGINE_REPLICA_PID"])).parent().children():
    replica.kill()
print("restarted a host")
"""


def test_upgrade_command_runs_once_for_each_host(hosts: ShardedHosts) -> None:
    """The supervisors start the killed replicas again, at the same ports for Redis clients."""
    before = statuses(hosts)
    with appending(hosts, "command"):
        words = ("--cluster", hosts.folder, "--json", "--", sys.executable, "-c", RESTART_HOST)
        ran = engine("kv", "upgrade", *words)
    assert (ran.code, ran.err.count("restarted a host")) == (0, 3), ran
    assert sorted(one["id"] for one in json.loads(ran.out)["replicas"]) == [*range(1, 10)]
    for number, after in statuses(hosts).items():
        assert after.pid != before[number].pid
        assert after.redis == before[number].redis


def test_host_is_not_restarted_while_another_group_lacks_a_replica(hosts: ShardedHosts) -> None:
    """The refusal names the first problem, which may be a controller that lags behind."""

    def refusal() -> str:
        upgrade = GroupUpgrade(store.admin(0), ["false"], 0.1, print, {"group 2": store.admin(2)})
        with pytest.raises(RefusedError) as caught:
            next(upgrade.run())
        return str(caught.value)

    pid, store = statuses(hosts)[5].pid, hosts.deployment
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: "in group 2, replica 5 does not answer" in refusal())
    finally:
        os.kill(pid, signal.SIGCONT)


def test_swapped_data_is_refused_until_it_is_put_back(hosts: ShardedHosts) -> None:
    def swap() -> None:
        data = hosts.host(1) / "data"
        for source, target in (("1", "x"), ("4", "1"), ("x", "4")):
            (data / source).rename(data / target)

    hosts.stop(1)
    swap()
    with NotifySocket() as systemd:
        hosts.start(1, env=os.environ | {"NOTIFY_SOCKET": systemd.name})
        systemd.wait_for("READY=1")
        systemd.wait_for("STATUS=1 of 3 replicas run; down: replica 1 of group 1, replica 4 of")
        assert "data/1 has the data of replica 4 of group 2, not of replica 1 of" in hosts.log(1)
        hosts.wait_for_log(1, "[controller] started")
        swap()
        hosts.wait_until_complete()
        assert engine("kv", "serve", "--dir", str(hosts.host(1))).code == 6
        replicas = psutil.Process(hosts.processes[1].pid).children()
        hosts.processes[1].terminate()
        assert hosts.processes[1].wait() == 0
        assert "STOPPING=1" in systemd.fields()
        assert not any(map(is_running, replicas))
        assert systemd.fields().count("READY=1") == 1
    hosts.stop(1)
    hosts.start(1)


def test_group_without_data_on_all_hosts_stops_only_itself(hosts: ShardedHosts) -> None:
    hosts.stop(1, 2, 3)
    lost = {number: hosts.host(number) / "data" / str(number + 3) for number in (1, 2, 3)}
    for number, path in lost.items():
        path.rename(hosts.root / f"data{number}")
    lost[2].mkdir()
    hosts.start(1, 2, 3)
    for number, path in lost.items():
        hosts.wait_for_log(number, f"Replica {number + 3} of group 2 has already run, but {path} ")
    assert not lost[1].exists()
    assert not list(lost[2].iterdir())
    with hosts.client() as store:
        assert store.get(KEYS[0]).value == b"first"
    ran = hosts.run("kv", "status")
    assert (ran.code, "Down with group 2: shards 2-3." in ran.err) == (4, True), ran
    lost[2].rmdir()
    for number, path in lost.items():
        (hosts.root / f"data{number}").rename(path)
    assert values(hosts) == [b"first"] * SHARDS
    hosts.wait_until_complete()


def test_replica_is_replaced_on_a_running_host(hosts: ShardedHosts) -> None:
    old, store = statuses(hosts)[6].pid, hosts.deployment
    address = hosts.file.replica(6).address
    ran = hosts.run("kv", "member", "replace", "6", f"localhost:{address.port + 6}")
    assert "Start replica 10 of group 2" in ran.out
    assert "move data/6 and keys/replica-6" in ran.out
    hosts.copy_cluster_file()
    hosts.merge(10, 3)
    eventually(lambda: not is_running(old))
    hosts.wait_until_complete()
    with store.connect_controller(WATCHDOG) as controller:
        eventually(lambda: controller.query().groups[2] == hosts.deployment.endpoints(2))
    eventually(lambda: hosts.run("kv", "member", "lead", "10").code == 0, "a new voter")
    assert values(hosts) == [b"first"] * SHARDS
