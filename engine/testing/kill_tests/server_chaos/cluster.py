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
from engine.testing.kill_tests.server_chaos.cluster_file import WORKER, Outline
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
    and files are removed by `close`, or when this process ends. If they are `traced`, their
    file operations are recorded, which is needed to simulate power losses."""

    outline = Outline()
    is_from_file = False

    def __init__(self, cleanup: ExitStack) -> None:
        self.servers: dict[str, UserServer] = {}
        self.folders: dict[str, str] = {}
        self.roles: dict[str, list[str]] = {}
        """The nodes of each role; empty unless this is a system of workers."""
        self.logs: list[Log] = []
        self.network: Network | None = None
        self.network_problem = ""
        """Reason why the nodes have no network that can be partitioned, with advice on how to fix
        that; empty if they have one."""
        self._cleanup = cleanup
        self.port = self._claim_port()
        self._keeper = cleanup.enter_context(Keeper(()))
        self.folder = os.path.realpath(self._keeper.folder)

    def close(self) -> None:
        self._cleanup.close()

    @property
    def workers(self) -> list[str]:
        return self.roles.get(WORKER, [])

    def client_nodes(self) -> list[str]:
        """Return the nodes that have clients: all, or those of the first role besides workers."""
        others = (nodes for role, nodes in self.roles.items() if role != WORKER)
        return next(others, [*self.servers])

    def connect(self, node: str, hook: str = "") -> Connection | None:
        """Begin to connect a client to a node, or return None if it is known not to listen.

        With `hook`, call that function of the user's file in the node's network instead. The
        connection is ready once the function has returned.
        """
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

    def _add_server(
        self, node: str, command: Sequence[str], log: str, namespace: str, *, traced: bool
    ) -> None:
        folder = self.folders[node]
        variables = {"ENGINE_SERVER_PORT": str(self.port), "ENGINE_SERVER_DIR": folder}
        if self.is_from_file:
            variables |= NO_PROXY
        recorded = folder if traced else ""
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
            super().__init__(cleanup)
            folder = self.folders[self.NODE] = self._new_folder("data")
            port = str(self.port)
            words = [one.replace("{port}", port).replace("{dir}", folder) for one in command]
            self._add_server(self.NODE, words, "server", "", traced=traced)
            self._cleanup = cleanup.pop_all()

    def connect(self, node: str, hook: str = "") -> Connection | None:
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
    """The nodes that a user's cluster file describes. The constructor loads the file, and
    `add_nodes` must follow. Both raise EngineError for a mistake in the file.

    Each node gets its own network namespace if the system allows that, and otherwise its own
    loopback address.
    """

    is_from_file = True

    def __init__(self, path: str, timeout: float) -> None:
        with ExitStack() as cleanup:
            super().__init__(cleanup)
            self._log = self._new_log("clients")
            self._clients = FileClients(self._keeper, path, self._log, timeout)
            self.outline = cleanup.enter_context(self._clients).outline
            self._cleanup = cleanup.pop_all()

    def add_nodes(self, count: int, *, traced: bool) -> None:
        """Prepare `count` nodes. If the file has roles, `count` must be the sum of their nodes."""
        for role, size in self.outline.roles.items():
            self.roles[role] = [f"{role}{n + 1}" for n in range(size)] if size > 1 else [role]
        role_of = {node: role for role, nodes in self.roles.items() for node in nodes}
        role_of = role_of or {f"n{number + 1}": "" for number in range(count)}
        try:
            self.network = self._cleanup.enter_context(Network(self._keeper, count, self._log))
            hosts, namespaces = self.network.hosts, self.network.namespaces
        except NamespacesForbidden as error:
            self.network_problem = str(error)
            hosts, namespaces = _loopback_hosts(self.port, count), [""] * count
        ports, shared, nodes = (self.port, self._claim_port()), self._new_folder("shared"), []
        for number, (node, host) in enumerate(zip(role_of, hosts, strict=True), 1):
            folder = self.folders[node] = self._new_folder(node)
            nodes.append((number, node, role_of[node], host, ports, folder, shared))
        self._namespaces = dict(zip(role_of, namespaces, strict=True))
        for node, command in zip(role_of, self._clients.commands(nodes), strict=True):
            if not shutil.which(command[0]):
                raise NotFoundError(
                    f"{command[0]!r}, the program of {node} in {self._clients.path}, is not an "
                    "executable file, nor a program in PATH: install it, or give its path."
                )
            self._add_server(node, command, node, self._namespaces[node], traced=traced)

    def connect(self, node: str, hook: str = "") -> Connection:
        return self._clients.connect(list(self.servers).index(node), self._namespaces[node], hook)

    def cas_problem(self) -> str:
        if not self.outline.has_cas or CAS in self._clients.working_calls:
            return ""
        return self._clients.last_errors.get(CAS, "it hangs")


def _loopback_hosts(port: int, count: int) -> list[str]:
    """Return a loopback address for each node. The addresses are derived from the run's reserved
    port, so parallel runs do not collide even if their servers use fixed ports."""
    return [f"127.{port >> 8}.{port & 255}.{number}" for number in range(1, count + 1)]
