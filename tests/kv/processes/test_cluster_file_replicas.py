"""Replicas of a cluster file as processes on this machine: clients, members, lost data, backups."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import random
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from network_namespaces import PROGRAM
from raw_redis_client import encode_command
from service_manager import free_ports
from store_checks import check_digests, check_exit
from support import WATCHDOG, engine, eventually

from engine.closeable import Closeable
from engine.errors import RefusedError
from engine.kv.admin.backup import restore_for_hosts
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.cluster_file import PORTS, parse_hosts, read_cluster_file
from engine.kv.hosts.data import needs_first_start, run_first_start
from engine.kv.hosts.folders import host_folders
from engine.kv.hosts.replica import host_config, host_replica, read_host_folder
from engine.replica.config import ReplicaConfig
from engine.storage.segments import WalConfig

PATIENT = ("--timeout", str(WATCHDOG))

CANDIDATE_PORTS = iter(random.SystemRandom().sample(range(12_000, 32_000, 10), 2000))
"""First ports of replicas, each of which is tried once."""


def free_address(ports: int = PORTS) -> str:
    """Return localhost with free consecutive ports, below those that the system assigns."""
    return f"localhost:{free_ports(ports, CANDIDATE_PORTS)}"


class Cluster(Closeable):
    """An operator's folder, and replicas that run in copies of the hosts' folders. `close` compares
    them, and checks that none has failed by itself."""

    def __init__(self, root: Path, *flags: str) -> None:
        self.root, self.folder, self._flags = root, str(root / "cluster"), flags
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._exits: list[tuple[int, str]] = []

    def kv(self, *words: str) -> dict[str, Any]:
        ran = engine("kv", *words, "--cluster", self.folder, "--json", *PATIENT)
        assert ran.code == 0, ran
        result: dict[str, Any] = json.loads(ran.out)
        return result

    def start_from_new_copy(self, number: int) -> None:
        """Start a replica on an empty disk."""
        self.stop(number)
        host = self.root / f"host{number}"
        shutil.rmtree(host, ignore_errors=True)
        shutil.copytree(host_folders(read_cluster_file(self.folder))[number], host)
        self.start(number)

    def start(self, number: int) -> None:
        self.stop(number)
        host = self.root / f"host{number}"
        flags = ("--dir", str(host), "--redis", "0", "--segment-bytes", "65536")
        with open(host / "log", "wb") as log:
            command = [*PROGRAM, "kv", "serve", *flags, *self._flags]
            self.processes[number] = subprocess.Popen(command, stdout=log, stderr=log)

    def log(self, number: int) -> str:
        return (self.root / f"host{number}" / "log").read_text()

    def stop(self, number: int) -> None:
        if process := self.processes.pop(number, None):
            process.kill()
            self._exits.append((process.wait(), self.log(number)))

    def close(self) -> None:
        try:
            if self.processes:
                check_digests(resolve_cluster(self.folder).statuses().values())
        finally:
            for number in list(self.processes):
                self.stop(number)
            for code, log in self._exits:
                check_exit(code, log)

    def voters(self) -> int:
        statuses = resolve_cluster(self.folder).statuses().values()
        leaders = [status for status in statuses if status.role == "leader"]
        return sum(seat.role == "voter" for status in leaders for seat in status.seats)

    def assert_refused_as_lost(self, number: int, reason: str = "has already run") -> None:
        process = self.processes[number]
        eventually(lambda: process.poll() is not None or " serves " in self.log(number))
        assert process.poll() == 6
        assert reason in self.log(number)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        hosts = ",".join(free_address() for _ in range(3))
        assert engine("kv", "init", cluster.folder, "--hosts", hosts).code == 0
        for number in (1, 2, 3):
            cluster.start_from_new_copy(number)
        cluster.kv("put", "greeting", "hello")
        eventually(lambda: len(resolve_cluster(cluster.folder).statuses()) == 3)
        yield cluster


def test_folders_of_applications_have_only_their_role(cluster: Cluster) -> None:
    client = f"{cluster.folder}/client"

    async def read() -> Any:
        async with AsyncStore(f"{client}/cluster.toml", timeout=WATCHDOG) as store:
            return await store.get("by")

    with Store(client, timeout=WATCHDOG) as store:
        store.put("by", "client")
    assert asyncio.run(read()).value == b"client"
    with Store(f"{cluster.folder}/reader", timeout=WATCHDOG) as store:
        assert store.get("by") is not None
        with pytest.raises(RefusedError):
            store.put("by", "reader")
    with pytest.raises(RefusedError, match="needs the folder with the admin key") as refusal:
        resolve_cluster(client).statuses(WATCHDOG)
    assert "keys allow" not in str(refusal.value)
    assert [row["reachable"] for row in cluster.kv("hash")["replicas"]] == [True] * 3


def test_every_replica_forwards_redis_commands_to_the_leader(cluster: Cluster) -> None:
    for status in resolve_cluster(cluster.folder).statuses(WATCHDOG).values():
        host, _, port = status.redis.removeprefix("redis://").rpartition(":")
        with socket.create_connection((host, int(port)), WATCHDOG) as connection:
            connection.sendall(encode_command("SET", "through", "redis"))
            assert connection.recv(100) == b"+OK\r\n"


def test_backup_is_replaced_and_restored_on_hosts(cluster: Cluster, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    backup.write_text("an older backup")
    assert engine("kv", "backup", str(backup), "--cluster", cluster.folder).code == 6
    cluster.kv("backup", str(backup), "--force")
    assert list(tmp_path.iterdir()) == [backup]
    with Cluster(tmp_path) as restored:
        hosts = f"{free_address()},{free_address()}"
        ran = engine("kv", "restore", str(backup), "--dir", restored.folder, "--hosts", hosts)
        assert ran.code == 0, ran.err
        # The second host is exchanged while the first one waits for it.
        restored.start_from_new_copy(1)
        eventually(lambda: "first start: waiting" in restored.log(1))
        restored.kv("member", "move", "2", free_address())
        shutil.copy(f"{restored.folder}/cluster.toml", tmp_path / "host1")
        restored.start_from_new_copy(2)
        assert restored.kv("get", "greeting")["value"] == "hello"


def test_backup_is_restored_to_a_data_directory_on_another_disk(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.kv("backup", backup := str(tmp_path / "backup"))
    file = restore_for_hosts(backup, str(tmp_path / "cluster"), parse_hosts(free_address()))
    file = read_host_folder(folder := host_folders(file)[1])
    replica = host_replica(file)
    (snapshot,) = Path(folder, "restored").iterdir()
    content, rename = snapshot.read_bytes(), os.rename

    def rename_on_one_disk(source: str, target: str) -> None:
        if source == str(snapshot):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        rename(source, target)

    monkeypatch.setattr(os, "rename", rename_on_one_disk)
    config = host_config(file, replica, ReplicaConfig(folder, log=WalConfig(65536)))
    assert needs_first_start(config, replica)
    run_first_start(lambda: file, replica.member, config, print)
    assert Path(folder, "data/log", snapshot.name).read_bytes() == content
    assert not snapshot.parent.exists()


def test_folder_copied_again_is_refused_until_the_replica_is_replaced(cluster: Cluster) -> None:
    # Replica 3 misses a write that only 1 and 2 have. Then 2 loses its disk while 1 is down.
    cluster.stop(3)
    cluster.kv("put", "acknowledged", "yes")
    cluster.stop(1)
    cluster.stop(2)
    for segment in cluster.root.glob("host2/data/log/log-*"):
        segment.write_bytes(b"")
    cluster.start(2)
    cluster.assert_refused_as_lost(2, "were deleted or emptied")
    cluster.start_from_new_copy(2)
    cluster.start(3)
    cluster.assert_refused_as_lost(2)
    cluster.start(1)

    address = str(read_cluster_file(cluster.folder).replica(2).address)
    assert cluster.kv("member", "replace", "2", address)["id"] == 4
    for number in (1, 3):
        shutil.copy(f"{cluster.folder}/cluster.toml", cluster.root / f"host{number}")
    cluster.start_from_new_copy(4)
    eventually(lambda: cluster.voters() == 3)
    assert cluster.kv("get", "acknowledged")["value"] == "yes"

    cluster.stop(4)
    cluster.start_from_new_copy(4)
    cluster.assert_refused_as_lost(4)
    cluster.kv("member", "remove", "4")
    eventually(lambda: cluster.voters() == 2)
    assert cluster.kv("member", "add", address)["id"] == 5
    assert [one["id"] for one in cluster.kv("member", "list")["replicas"]] == [1, 3, 5]
