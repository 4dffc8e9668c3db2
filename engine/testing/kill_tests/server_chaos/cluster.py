"""The nodes under test: their ports, their temporary folders, and how clients connect to them."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from random import SystemRandom

from engine.closeable import Closeable
from engine.errors import NotFoundError, RefusedError, UsageError
from engine.runtime.tcp_ports import bind_socket
from engine.testing.chaos.keeper import Keeper
from engine.testing.kill_tests.server_chaos.clients import Connection
from engine.testing.kill_tests.server_chaos.file_clients import NO_PROXY, FileClients
from engine.testing.kill_tests.server_chaos.helper import Log
from engine.testing.kill_tests.server_chaos.network import NamespacesForbidden, Network
from engine.testing.kill_tests.server_chaos.processes import (
    LOOPBACK_OF,
    WILDCARDS,
    listeners,
    own_hosts,
)
from engine.testing.kill_tests.server_chaos.redis_connection import RedisConnection
from engine.testing.kill_tests.server_chaos.server import UserServer
from engine.testing.kill_tests.server_chaos.workload import CAS

PORTS = range(12_000, 22_000)
"""Range from which the servers' ports are chosen. It is below the kernel's ephemeral ports, so no
outgoing connection can take a server's port while the server restarts."""


class Cluster(Closeable):
    """Base class for the set of servers (nodes) under test. The caller starts them. Their processes
    and files are removed by `close`, or when this process ends. With `traced`, their file
    operations are recorded, which is needed to simulate power losses."""

    has_cas = False
    is_from_file = False

    def __init__(self, cleanup: ExitStack, *, traced: bool) -> None:
        self.servers: dict[str, UserServer] = {}
        self.folders: dict[str, str] = {}
        self.logs: list[Log] = []
        self.network: Network | None = None
        self.network_problem = ""
        """Reason why the nodes have no network that can be partitioned, with advice on how to fix
        that; empty if they have one."""
        self._cleanup, self._is_traced = cleanup, traced
        self.port = self._claim_port()
        self._keeper = cleanup.enter_context(Keeper(()))
        self.folder = os.path.realpath(self._keeper.folder)

    def close(self) -> None:
        self._cleanup.close()

    def connect(self, node: str) -> Connection | None:
        """Begin to connect a client to a node, or return None if it is known not to listen."""
        raise NotImplementedError

    def cas_problem(self) -> str:
        """Return the reason why no compare-and-set has ever completed. Return "" if one has, or if
        the client has no `cas` method."""
        return ""

    def is_exposed(self) -> bool:
        """Return whether a node was seen to listen on a wildcard address such as 0.0.0.0, where
        other machines could reach it."""
        return False

    def cut_off(self, nodes: Collection[str]) -> None:
        """Partition these nodes from the others, and end any earlier partition."""
        assert self.network
        hosts = dict(zip(self.servers, self.network.hosts, strict=True))
        self.network.cut_off([hosts[node] for node in nodes])

    def _new_folder(self, name: str) -> str:
        os.mkdir(path := os.path.join(self.folder, name))
        return path

    def _new_log(self, name: str) -> Log:
        self.logs.append(self._cleanup.enter_context(Log(f"{self.folder}/{name}.log")))
        return self.logs[-1]

    def _add_server(self, node: str, command: Sequence[str], log: str, namespace: str) -> None:
        folder = self.folders[node]
        variables = {"ENGINE_SERVER_PORT": str(self.port), "ENGINE_SERVER_DIR": folder}
        if self.is_from_file:
            variables |= NO_PROXY
        recorded = folder if self._is_traced else ""
        server = UserServer(
            self._keeper, command, variables, self._new_log(log), recorded, namespace
        )
        self.servers[node] = self._cleanup.enter_context(server)

    def _claim_port(self) -> int:
        """Return a free port, and reserve it against other test runs until `close`."""
        claim = self._cleanup.enter_context(socket.socket(socket.AF_UNIX))
        for port in SystemRandom().sample(PORTS, 100):
            with suppress(RefusedError, OSError), bind_socket(("127.0.0.1", port), "clients"):
                claim.bind(f"\0engine-server-{port}")
                return port
        raise UsageError(f"No port from {PORTS[0]} to {PORTS[-1]} is free at 127.0.0.1.")


class RedisServer(Cluster):
    """A single server that is started by a command line. The built-in client talks to it in Redis'
    protocol at a loopback address."""

    NODE = "the server"

    def __init__(self, command: Sequence[str], *, traced: bool) -> None:
        self._hosts: set[str] = set()
        """Hosts at which the server has listened."""
        with ExitStack() as cleanup:
            super().__init__(cleanup, traced=traced)
            folder = self.folders[self.NODE] = self._new_folder("data")
            port = str(self.port)
            words = [one.replace("{port}", port).replace("{dir}", folder) for one in command]
            self._add_server(self.NODE, words, "server", "")
            self._cleanup = cleanup.pop_all()

    def connect(self, node: str) -> Connection | None:
        address = self.address()
        return RedisConnection(address, self.address) if address else None

    def address(self) -> tuple[str, int] | None:
        """Return the loopback address and port at which clients reach the server. Return None if it
        does not listen there, or if another process also listens on that port."""
        hosts = own_hosts(self.servers[self.NODE].parent, self.port)
        self._hosts |= hosts
        return next(((way, self.port) for host, way in LOOPBACK_OF.items() if host in hosts), None)

    def is_exposed(self) -> bool:
        return bool(self._hosts & WILDCARDS)

    def is_port_in_use(self) -> bool:
        return bool(listeners(self.port))


class FileCluster(Cluster):
    """The nodes that a user's cluster file describes. Raises EngineError for a mistake in that
    file.

    Each node gets its own network namespace if the system allows that, and otherwise its own
    loopback address.
    """

    is_from_file = True

    def __init__(self, path: str, count: int, timeout: float, *, traced: bool) -> None:
        with ExitStack() as cleanup:
            super().__init__(cleanup, traced=traced)
            log = self._new_log("clients")
            try:
                self.network = cleanup.enter_context(Network(self._keeper, count, log))
                hosts, namespaces = self.network.hosts, self.network.namespaces
            except NamespacesForbidden as error:
                self.network_problem = str(error)
                hosts, namespaces = _loopback_hosts(self.port, count), [""] * count
            ports, shared, nodes = (self.port, self._claim_port()), self._new_folder("shared"), []
            for number, host in enumerate(hosts, 1):
                folder = self.folders[f"n{number}"] = self._new_folder(f"n{number}")
                nodes.append((number, host, *ports, folder, shared))
            self._clients = FileClients(self._keeper, path, nodes, log, timeout)
            cleanup.enter_context(self._clients)
            self.has_cas = self._clients.has_cas
            self._namespaces = dict(zip(self.folders, namespaces, strict=True))
            for node, command in zip(self.folders, self._clients.commands, strict=True):
                if not shutil.which(command[0]):
                    raise NotFoundError(
                        f"{command[0]!r}, the program of {node} in {path}, is not an executable "
                        "file, nor a program in PATH: install it, or give its path."
                    )
                self._add_server(node, command, node, self._namespaces[node])
            self._cleanup = cleanup.pop_all()

    def connect(self, node: str) -> Connection:
        return self._clients.connect(list(self.servers).index(node), self._namespaces[node])

    def cas_problem(self) -> str:
        if not self.has_cas or CAS in self._clients.working_calls:
            return ""
        return self._clients.last_errors.get(CAS, "it hangs")


def _loopback_hosts(port: int, count: int) -> list[str]:
    """Return a loopback address for each node. The addresses are derived from the run's reserved
    port, so parallel runs do not collide even if their servers use fixed ports."""
    return [f"127.{port >> 8}.{port & 255}.{number}" for number in range(1, count + 1)]
