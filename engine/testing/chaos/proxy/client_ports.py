"""Passes the proxy's connections from a user's program to the `Injector`, which injects their
faults."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from time import monotonic
from typing import Any

from engine.runtime.system import peer_pid
from engine.testing.chaos.client_faults.injector import Injector
from engine.testing.chaos.client_faults.program import Program
from engine.testing.chaos.client_faults.requests import Client
from engine.testing.chaos.proxy.connection import ProxiedConnection
from engine.testing.chaos.proxy.links import NATIVE_CLIENTS, REDIS_CLIENTS, REQUEST
from engine.testing.chaos.proxy.zmtp import Message


class ClientPorts:
    """Adapter between the proxy's client connections and the fault injector.

    Replicas connect to the same sockets as clients, to forward Redis commands to each other.
    Connections from the processes in `replica_pids` therefore get no faults.
    """

    def __init__(self, seed: int) -> None:
        self.replica_pids: dict[str, int] = {}
        self.injector = Injector(seed, Program())
        self._clients: dict[ProxiedConnection, Client] = {}
        self._connections: dict[Client, ProxiedConnection] = {}

    def execute(self, name: str, *arguments: Any) -> Any:
        """Run a command of the injector."""
        self.injector.advance(monotonic())
        return getattr(self.injector, name)(*arguments)

    def on_accepted(self, connection: ProxiedConnection) -> None:
        near, source, peer = connection.endpoints[REQUEST].sock, connection.link.source, 0
        if source == NATIVE_CLIENTS:
            peer = peer_pid(near)
        elif source == REDIS_CLIENTS:
            with suppress(OSError):  # the client has reset it already
                near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                peer = near.getpeername()[1]
        else:
            return
        client = self.injector.connect(peer, is_redis=source == REDIS_CLIENTS)
        self._clients[connection], self._connections[client] = client, connection

    def take(self, connection: ProxiedConnection, direction: int, message: Message) -> bool:
        """Pass a message to the injector if it is on a client's connection, and return whether it
        was passed."""
        client = self._clients.get(connection)
        if client is None or (not client.is_redis and client.peer in self.replica_pids.values()):
            return False
        self.injector.advance(monotonic())
        self.injector.on_message(client, direction, message)
        return True

    def on_closed(self, connection: ProxiedConnection) -> None:
        if client := self._clients.pop(connection, None):
            del self._connections[client]
            self.injector.advance(monotonic())
            self.injector.on_closed(client, by_client=connection.endpoints[REQUEST].closed)

    def output(self) -> Iterator[tuple[ProxiedConnection, int, bytes | None]]:
        """Empty the injector's outbox, and yield (connection, direction, bytes) for the connections
        that are still open. None in place of the bytes asks for a reset."""
        self.injector.advance(monotonic())
        while self.injector.outbox:
            client, direction, raw = self.injector.outbox.popleft()
            if connection := self._connections.get(client):
                yield connection, direction, raw
