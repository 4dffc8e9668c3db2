"""engine and etcd, with one replica on each host of a `Network`, and their clients."""

from __future__ import annotations

import json
import os
import re
import select
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any, ClassVar, NamedTuple

from engine.bench.stopwatch import last_lines
from engine.waiting import wait_until
from store.links.network import Network, kill
from store.servers.base import PEERS

SETUP_SECONDS = 300.0
MEBIBYTE = 1 << 20


class Outcomes(NamedTuple):
    """Numbers of a client's requests, of those that failed, and of writes among them whose outcome
    is unknown."""

    requests: int = 0
    failed: int = 0
    unknown: int = 0


class Client:
    """A process of `peers/links_client.py` or `peers/links.go`."""

    def __init__(self, store: LinkedStore, host: int) -> None:
        self._log = store.folder / "client.log"
        with open(self._log, "ab") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            command = store.client_command()
            self._process = store.network.start(host, command, cwd=store.folder, bufsize=0, **pipes)

    def send(self, name: str, count: int = 1, size: int = 0) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{name} {count} {size}\n".encode())

    def outcomes(self, deadline: float) -> Outcomes | None:
        """Wait for the end of the last command. Returns None at the deadline."""
        assert self._process.stdout is not None
        if not select.select([self._process.stdout], [], [], max(0, deadline - monotonic()))[0]:
            return None
        line = self._process.stdout.readline()
        assert line, f"the client has ended: {last_lines(self._log)}"
        return Outcomes(*map(int, line.split()))

    def prepare(self, name: str, count: int = 1, size: int = 0) -> None:
        """Run a command that is not measured."""
        self.send(name, count, size)
        assert self.outcomes(monotonic() + SETUP_SECONDS), f"{name}: {last_lines(self._log)}"


class LinkedStore(ABC):
    """A store on all hosts but the last, which is for clients. `program` is engine's interpreter,
    or etcd's client."""

    INSTALLED: ClassVar[str]
    """Text in the log of a replica that has installed a snapshot."""

    def __init__(self, network: Network, folder: Path, program: str, row: str) -> None:
        self.network, self.folder, self.program, self.row = network, folder, program, row
        *self.hosts, self.client_host = network.hosts
        self._processes: dict[int, subprocess.Popen[Any]] = {}

    @abstractmethod
    def server_command(self, host: int) -> Sequence[object]: ...

    @abstractmethod
    def client_command(self) -> Sequence[object]: ...

    @abstractmethod
    def drop_log(self, client: Client) -> None:
        """Write until a stopped replica needs a snapshot."""

    @abstractmethod
    def snapshot_bytes(self, leader: int) -> int:
        """Return the size of the snapshot that the leader sends."""

    @abstractmethod
    def start_backup(self, client: Client) -> Client | Command:
        """Start writing the file `backup` in the store's folder, on the client's host."""

    def start(self, *hosts: int) -> None:
        for host in hosts:
            with open(self.folder / f"{host}.log", "ab") as log:
                command = self.server_command(host)
                self._processes[host] = self.network.start(host, command, stdout=log, stderr=log)

    def stop(self, host: int) -> None:
        kill(self._processes.pop(host))

    def log(self, host: int) -> str:
        text = (self.folder / f"{host}.log").read_text(errors="replace")
        process = self._processes.get(host)
        assert not process or process.poll() is None, f"a replica has ended: {text[-2000:]}"
        return text

    def elections(self) -> set[tuple[int, int]]:
        """Return the term and the host of each leader so far."""
        pattern = re.compile(r"became leader (?:in|at) term (\d+)")
        return {(int(n), host) for host in self.hosts for n in pattern.findall(self.log(host))}

    def leader(self) -> int:
        assert wait_until(self.elections, SETUP_SECONDS), "no leader"
        return max(self.elections())[1]

    def follower(self) -> int:
        return self.leader() % len(self.hosts) + 1


class Command:
    """A command of engine that runs on the client's host."""

    def __init__(self, store: Engine, *words: object) -> None:
        command = [*store.engine, *words, "--cluster", store.cluster]
        self._process = store.network.start(store.client_host, command, stdout=subprocess.DEVNULL)

    def outcomes(self, deadline: float) -> Outcomes | None:
        if not wait_until(lambda: self._process.poll() is not None, deadline - monotonic(), 0.005):
            return None
        return Outcomes(1, int(self._process.returncode != 0))


class Engine(LinkedStore):
    """With six hosts for replicas, the store has two groups and two shards."""

    INSTALLED = "snapshot installed"

    def __init__(self, network: Network, folder: Path, program: str, row: str) -> None:
        super().__init__(network, folder, program, row)
        self.engine = program, "-P", "-m", "engine_cmd.main"
        self.cluster = folder / "cluster"
        init = ["shards", "init", "--shards", "2"] if len(self.hosts) > 3 else ["kv", "init"]
        hosts = ",".join(map(network.address, self.hosts))
        self.run(*init, self.cluster, "--hosts", hosts)

    def run(self, *words: object) -> str:
        return subprocess.check_output([*self.engine, *map(str, words)], text=True)

    def server_command(self, host: int) -> Sequence[object]:
        folder = self.cluster / self.network.address(host)
        flags = ("--redis", "6379") if self.row.startswith("redis") else ()
        return *self.engine, "kv", "serve", "--dir", folder, *flags

    def client_command(self) -> Sequence[object]:
        return self.program, "-P", PEERS / "links_client.py", self.cluster / "client"

    def drop_log(self, client: Client) -> None:
        for _ in range(2):  # the log is kept up to the older of two snapshots
            client.prepare("write")
            self.run("kv", "backup", self.folder / "backup", "--force", "--cluster", self.cluster)

    def snapshot_bytes(self, leader: int) -> int:
        logs = "".join(map(self.log, self.hosts))
        sizes = re.findall(r"snapshot installed: up to entry \d+, (\d+) bytes", logs)
        files = (self.cluster / self.network.address(leader)).rglob("snapshot-*")
        return int(sizes[0]) if sizes else max(file.stat().st_size for file in files)

    def start_backup(self, client: Client) -> Command:
        return Command(self, "kv", "backup", self.folder / "backup")

    def shard_bytes(self) -> int:
        """Return the size of a backup, since shard 0 is the only one with data."""
        self.run("shards", "backup", self.folder / "backup", "--cluster", self.cluster)
        return (self.folder / "backup").stat().st_size

    def other_group(self) -> int:
        """Return the number of the group that does not own shard 0."""
        answer = json.loads(self.run("shards", "query", "--json", "--cluster", self.cluster))
        return 3 - int(answer["shards"][0])


class Etcd(LinkedStore):
    """etcd has its default settings, but takes snapshots early where the row needs one."""

    INSTALLED = "finished applying incoming snapshot"
    KEPT_ENTRIES = 5000
    """Number of entries that etcd keeps for followers after a snapshot."""

    @staticmethod
    def build(work: Path) -> str:
        """Build the client with Debian's Go packages, and return its path."""
        go = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
        command = ["go", "build", "-o", str(work / "etcd-client"), "links.go"]
        subprocess.run(command, cwd=PEERS, env={**os.environ, **go}, check=True)
        return command[3]

    def _url(self, host: int, port: int) -> str:
        return f"http://{self.network.address(host)}:{port}"

    def server_command(self, host: int) -> Sequence[object]:
        client, peer = self._url(host, 2379), self._url(host, 2380)
        initial = ",".join(f"n{number}={self._url(number, 2380)}" for number in self.hosts)
        command = ["etcd", "--name", f"n{host}", "--data-dir", self.folder / f"n{host}"]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--snapshot-count", "100"] if self.row == "snapshot" else []
        return [*command, "--initial-cluster", initial]

    def client_command(self) -> Sequence[object]:
        hosts = self.hosts
        if self.row in ("put", "get", "scan", "watch", "backup"):
            hosts = [self.leader()]  # as engine's client does; etcd's would use all in turn
        return self.program, ",".join(self._url(host, 2379) for host in hosts)

    def drop_log(self, client: Client) -> None:
        client.prepare("write", self.KEPT_ENTRIES + 200)

    def snapshot_bytes(self, leader: int) -> int:
        logs = "".join(map(self.log, self.hosts))
        sizes = re.findall(r"saved database snapshot to disk \[total bytes: (\d+)", logs)
        database = self.folder / f"n{leader}/member/snap/db"
        return int(sizes[0]) if sizes else database.stat().st_size

    def start_backup(self, client: Client) -> Client:
        client.send("backup")
        return client
