"""Interface of the compared stores: start, fill, find the leader, run a load."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import psutil

from engine.bench.stopwatch import last_lines, rotated
from engine.waiting import wait_until

WAIT_SECONDS = 60.0
SOCKETS_MAX = 100
KEYS, VALUE_BYTES = 10_000, 256
TRIES = 5
PEERS = Path(__file__).resolve().parents[1] / "peers"


class Requirements(NamedTuple):
    """Requirements of a peer, and the packages that provide them."""

    programs: tuple[str, ...]
    """Programs on PATH."""
    packages: str
    files: tuple[str, ...] = ()

    def missing(self) -> str:
        """Return a sentence that names the missing programs and files and says what to install, or
        "" if nothing is missing."""
        wanted = [name for name in self.programs if not shutil.which(name, path=search_path())]
        wanted += [name for name in self.files if not Path(name).exists()]
        return f"{', '.join(wanted)} not found; install {self.packages}" if wanted else ""


def search_path() -> str:
    """Return PATH with the directories of Debian's servers, which are not on every user's PATH."""
    return os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin"])


def cpu_of(pids: Sequence[int]) -> float:
    """Return the CPU seconds of processes, including ended children, which write snapshots."""
    return sum(sum(psutil.Process(pid).cpu_times()[:4]) for pid in pids)


def free_ports(count: int) -> list[int]:
    """Return free ports. Another process may take them before the peer starts; the run then ends
    with the peer's error."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]
    finally:
        for one in sockets:
            one.close()


class Store(ABC):
    """A store with three replicas on this computer."""

    name: ClassVar[str]
    guarantee: ClassVar[str]
    """Guarantees of acknowledged writes and of reads, and how they differ from those of engine."""
    version_command: ClassVar[tuple[str, ...]] = ()
    needs = Requirements((), "")
    busy_when_idle: ClassVar[bool] = False
    """True if it uses so much CPU when idle that it must be stopped while others are measured."""
    pids: list[int]

    @classmethod
    def unmet_requirements(cls) -> str:
        """Return why this store cannot run here and which packages to install, or "" if it can
        run."""
        return cls.needs.missing()

    def __init__(self, folder: Path, load: Path) -> None:
        """Start the store below `folder`. `load` is the program that `build` returned."""
        self.folder, self.load = folder, load
        try:
            self.start()
            self.find_leader()
        except BaseException:
            self.close()
            raise

    @classmethod
    def version(cls) -> str:
        """Return the first line that `version_command` prints, or "" if the store has no such
        command."""
        if not cls.version_command:
            return ""
        environment = {**os.environ, "PATH": search_path()}
        done = subprocess.run(cls.version_command, capture_output=True, text=True, env=environment)
        return (done.stdout.splitlines() or [""])[0].replace("\t", " ")

    @classmethod
    @abstractmethod
    def build(cls, work: Path) -> Path:
        """Build the load generator for this store in `work`, and return its path."""

    @abstractmethod
    def start(self) -> None:
        """Start all servers that are not running."""

    @abstractmethod
    def find_leader(self) -> None:
        """Wait for a leader and remember it."""

    @property
    @abstractmethod
    def leader_pid(self) -> int: ...

    @abstractmethod
    def close(self) -> None:
        """Stop all servers."""

    @property
    @abstractmethod
    def leader_address(self) -> str:
        """Address of the leader, for the load generator."""

    def run(self, protocol: str, clients: int, seconds: float) -> dict[str, Any]:
        """Run the load generator, and return its figures or {"failed": reason}."""
        sizes = [str(min(clients, SOCKETS_MAX)), str(clients), str(seconds), str(VALUE_BYTES)]
        command = [str(self.load), protocol, self.leader_address, *sizes]
        limit = seconds + WAIT_SECONDS
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=limit)
        except subprocess.TimeoutExpired:  # a client may wait indefinitely for a dead server
            return {"failed": f"the load did not end within {limit:g} s"}
        return {"failed": done.stderr} if done.returncode else dict(json.loads(done.stdout))

    def measure(self, protocol: str, clients: int, seconds: float) -> dict[str, float]:
        """Run the load and add `cpu_us`, the CPU time of all servers per operation. Retries if the
        leader changes."""
        for _ in range(TRIES):
            before = cpu_of(self.pids)
            result = self.run(protocol, clients, seconds)
            if "failed" not in result:
                result["cpu_us"] = (cpu_of(self.pids) - before) / result["done"] * 1e6
                return result
            self.find_leader()  # the leader has changed
        raise AssertionError(f"{self.name}, {protocol}, {clients} clients: {result['failed']}")

    def suspend(self) -> None:
        """Stop the processes while other stores are measured, if `busy_when_idle`."""
        if self.busy_when_idle:
            for pid in self.pids:
                os.kill(pid, signal.SIGSTOP)

    def resume(self) -> None:
        """Continue the processes before a measurement. This may cause a new election."""
        if self.busy_when_idle:
            for pid in self.pids:
                os.kill(pid, signal.SIGCONT)
            self.find_leader()

    def fill(self) -> None:
        """Write every key once, so that reads find something, then find the leader."""
        self.measure("fill", 64, 1.0)
        self.find_leader()


class Servers(Store):
    """A store whose three server processes are started directly, one command each."""

    fails_over: ClassVar[bool] = False
    """True if its load generator supports `failover`."""
    scheme: ClassVar[str] = ""
    """The prefix of this store's addresses, such as "http://"."""

    def __init__(self, folder: Path, load: Path) -> None:
        folder.mkdir()
        self.processes: dict[int, subprocess.Popen[Any]] = {}
        ports = free_ports(6)
        self.clients, self.peers = ports[:3], ports[3:]
        """Ports of the servers for clients and for each other."""
        self.addresses = [f"{self.scheme}127.0.0.1:{port}" for port in self.clients]
        super().__init__(folder, load)

    @classmethod
    def build(cls, work: Path) -> Path:
        """Build `peers/loop.go` with the client of this store, using Debian's Go packages."""
        program = work / f"{cls.name}load"
        go = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
        command = ["go", "build", "-o", str(program), "loop.go", f"{cls.name}.go"]
        subprocess.run(command, cwd=PEERS, env={**os.environ, **go}, check=True)
        return program

    @abstractmethod
    def server(self, number: int) -> list[str]:
        """Return the command of one server."""

    @abstractmethod
    def leader(self) -> int | None:
        """Return the number of the leader, or None."""

    def start(self) -> None:
        for number in range(3):
            if number not in self.processes:
                self.processes[number] = self.spawn(number)
        self.pids = [self.processes[number].pid for number in range(3)]

    def spawn(self, number: int) -> subprocess.Popen[Any]:
        environment = {**os.environ, "PATH": search_path()}
        with open(self.folder / f"{number}.log", "ab") as log:
            # Linux shares CPU time by session, and engine's store has its own too.
            return subprocess.Popen(
                self.server(number), stdout=log, stderr=log, env=environment, start_new_session=True
            )

    def find_leader(self) -> None:
        def found() -> bool:
            self.check_running()
            at = self.leader()
            self.at = -1 if at is None else at
            return self.at >= 0

        assert wait_until(found, WAIT_SECONDS, poll=0.01), f"{self.name} has no leader"

    def check_running(self) -> None:
        """Check that all three servers run: two alone might even be faster."""
        for number, process in self.processes.items():
            log = self.folder / f"{number}.log"
            assert process.poll() is None, f"{self.name}, a server ended: {last_lines(log)}"

    def measure(self, protocol: str, clients: int, seconds: float) -> dict[str, float]:
        result = super().measure(protocol, clients, seconds)
        self.check_running()
        return result

    @property
    def leader_pid(self) -> int:
        return self.processes[self.at].pid

    @property
    def leader_address(self) -> str:
        return self.addresses[self.at]

    def kill_leader(self) -> None:
        self.processes[self.at].send_signal(signal.SIGKILL)

    def restart_killed(self) -> None:
        """Restart the killed server and wait until it is a member again."""
        self.processes.pop(self.at).wait()
        self.start()
        self.find_leader()
        assert wait_until(self.all_members_ready, WAIT_SECONDS), f"{self.name} lacks a member"

    def all_addresses(self) -> str:
        """Return all addresses, the leader first, for a client that will lose the leader."""
        return ",".join(rotated(self.addresses, self.at))

    def request(self, number: int, command: bytes) -> str:
        """Send a command to a server. Returns the response, or "" if it does not answer."""
        response = b""
        try:
            with socket.create_connection(("127.0.0.1", self.clients[number]), timeout=2) as link:
                link.sendall(command)
                while more := link.recv(4096):
                    response += more
        except OSError:
            return ""
        return response.decode(errors="replace")

    def all_members_ready(self) -> bool:
        """Return whether all three servers are members."""
        raise NotImplementedError(self.name)

    def close(self) -> None:
        for process in self.processes.values():
            process.send_signal(signal.SIGKILL)
            process.wait()
        self.processes.clear()


def build_c(program: Path, source: Path) -> Path:
    subprocess.run(["cc", "-O2", "-o", str(program), str(source)], check=True)
    return program
