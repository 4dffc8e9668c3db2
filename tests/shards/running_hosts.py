"""Sharded store of a cluster file for tests: its hosts are folders and ports of this machine."""

from __future__ import annotations

import json
import random
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
from network_namespaces import PROGRAM
from service_manager import free_ports
from store_checks import check_digests, check_exit
from support import WATCHDOG, CommandResult, engine, eventually, is_running

from engine.kv.client import Store
from engine.kv.cluster_file import ClusterFile, read_cluster_file
from engine.kv.hosts.folders import host_folders
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.lookup import open_deployment

SHARDS = 4
HOST_PORTS = 20
CANDIDATE_PORTS = iter(random.SystemRandom().sample(range(2000, 10_000, HOST_PORTS), 400))
"""First ports of hosts, below those of other tests and those that the system assigns."""


def free_host() -> str:
    """Return localhost with free ports for several replicas."""
    return f"localhost:{free_ports(HOST_PORTS, CANDIDATE_PORTS)}"


class ShardedHosts:
    """An operator's folder, and hosts that serve copies of the folders in it. A host has the number
    of its first replica."""

    def __init__(self, root: Path, *serve_flags: str) -> None:
        self.root, self.folder, self.serve_flags = root, str(root / "cluster"), serve_flags
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._checks = ExitStack()

    def init(self, host_count: int, *flags: str) -> None:
        hosts = ",".join(free_host() for _ in range(host_count))
        flags = ("--hosts", hosts, "--shards", str(SHARDS), *flags)
        ran = engine("shards", "init", self.folder, *flags)
        assert ran.code == 0, ran

    @property
    def file(self) -> ClusterFile:
        return read_cluster_file(self.folder)

    @property
    def deployment(self) -> Deployment:
        return open_deployment(self.folder)

    def client(self, folder: str = "client", timeout: float = WATCHDOG) -> Store:
        return Store(f"{self.folder}/{folder}", timeout=timeout)

    def run(self, *words: str) -> CommandResult:
        """Run a command of the operator."""
        return engine(*words, "--cluster", self.folder)

    def json(self, *words: str) -> dict[str, Any]:
        ran = self.run(*words, "--json")
        assert ran.code == 0, ran
        result: dict[str, Any] = json.loads(ran.out)
        return result

    def report(self, *words: str) -> dict[str, Any]:
        """Return the JSON of a command that only reads, once no part lacks a leader."""
        ran = eventually(lambda: (one := self.run(*words, "--json")).code != 4 and one)
        assert ran.code == 0, ran
        result: dict[str, Any] = json.loads(ran.out)
        return result

    def host(self, number: int) -> Path:
        return self.root / f"host{number}"

    def copy(self, number: int) -> None:
        """Give a host an empty disk with its folder."""
        shutil.rmtree(self.host(number), ignore_errors=True)
        shutil.copytree(host_folders(self.file)[number], self.host(number))

    def merge(self, replica: int, host: int) -> None:
        """Copy the files of a new replica into the folder of a host."""

        def copy_if_missing(source: str, target: str) -> None:
            if not Path(target).exists():
                shutil.copy2(source, target)

        source, target = host_folders(self.file)[replica], self.host(host)
        shutil.copytree(source, target, copy_function=copy_if_missing, dirs_exist_ok=True)

    def copy_cluster_file(self) -> None:
        for folder in self.root.glob("host*/"):
            shutil.copy(self.file.path, folder)

    def start(self, *numbers: int, **options: Any) -> None:
        for number in numbers:
            command = [*PROGRAM, "shards", "serve", "--dir", str(self.host(number)), "--json"]
            command += ["--segment-bytes", "65536", *self.serve_flags]
            with (
                open(self.root / f"{number}.out", "wb") as out,
                open(self.root / f"{number}.log", "wb") as log,
            ):
                self.processes[number] = subprocess.Popen(
                    command, stdout=out, stderr=log, **options
                )

    def start_copies(self, *numbers: int) -> None:
        for number in numbers:
            self.copy(number)
            self.start(number)

    def announced(self, number: int) -> dict[str, Any]:
        """Return what `serve` has printed on a host."""
        path = self.root / f"{number}.out"
        eventually(lambda: path.read_text().endswith("\n"), description=f"host {number}")
        result: dict[str, Any] = json.loads(path.read_text())
        return result

    def log(self, number: int) -> str:
        return (self.root / f"{number}.log").read_text()

    def wait_for_log(self, number: int, text: str) -> None:
        try:
            eventually(lambda: text in self.log(number), description=text)
        except AssertionError as error:
            error.add_note(self.log(number))
            raise

    def wait_until_complete(self) -> None:
        """Wait until all replicas of each part answer, and follow the same leader."""

        def is_complete(part: int) -> bool:
            admin = store.admin(part)
            leaders = [(one.term, one.leader) for one in admin.statuses().values() if one.leader]
            return len(leaders) == len(admin.replicas) and len(set(leaders)) == 1

        store = self.deployment
        for part in (0, *store.group_numbers()):
            eventually(partial(is_complete, part), f"the replicas of part {part}")

    def stop(self, *numbers: int) -> None:
        """Kill the supervisors and the replicas of these hosts."""
        for number in numbers:
            process, replicas = self.processes.pop(number), []
            with suppress(psutil.NoSuchProcess):
                (supervisor := psutil.Process(process.pid)).suspend()
                replicas = supervisor.children(recursive=True)
            for replica in replicas:
                with suppress(psutil.NoSuchProcess):
                    replica.kill()
            process.kill()
            self._checks.callback(check_exit, process.wait(), self.log(number))
            eventually(lambda replicas=replicas: not any(map(is_running, replicas)))

    def close(self) -> None:
        """Stop all hosts. Check that no process has crashed, and that the replicas of a part have
        equal digests where they have applied the same entries."""
        with self._checks:
            try:
                for part in (0, *self.file.groups) if self.processes else ():
                    check_digests(self.deployment.admin(part).statuses().values())
            finally:
                self.stop(*self.processes)


@contextmanager
def sharded_hosts(
    root: Path, host_count: int, *flags: str, serve_flags: tuple[str, ...] = ()
) -> Iterator[ShardedHosts]:
    """Run a new store during the block; `flags` are those of `engine shards init`."""
    with closing(ShardedHosts(root, *serve_flags)) as hosts:
        hosts.init(host_count, *flags)
        hosts.start_copies(*range(1, host_count + 1))
        hosts.wait_until_complete()
        yield hosts
