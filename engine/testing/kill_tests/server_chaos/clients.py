"""Clients of the nodes under test. Each has one connection and one open request, and none retries.

A write that gets an error, loses its connection or hangs has an unknown outcome.
"""

from __future__ import annotations

import selectors
import socket
from collections.abc import Callable, Sequence
from math import inf
from random import random
from time import monotonic, monotonic_ns
from typing import Protocol

from engine.closeable import Closeable
from engine.verify.history import Operation

POLL_SECONDS = 0.01
REST_SECONDS = 0.02
"""Time for which a client sends nothing after an error."""


class InvalidReply(Exception):
    """The server has sent bytes that are no reply to the request."""


class RequestFailed(Exception):
    """The server has replied with an error, or the user's client class has raised one. The test's
    `Connection` object stays open after this exception, whereas after an OSError it is replaced."""


class Connection(Protocol):
    """Interface of a client's non-blocking connection to its node. After an OSError, the client
    closes it and opens a new one."""

    socket: socket.socket
    event: int
    """Selector event (readable or writable) on `socket` after which `advance` must be called."""
    is_ready: bool

    def send(self, request: Operation) -> None: ...

    def advance(self, request: Operation | None) -> Operation | None:
        """Handle an event on the socket. Return the pending request with its result, or None if the
        reply has not arrived yet. Raises RequestFailed or InvalidReply."""

    def close(self) -> None: ...


class LoadClient:
    """State of one client.

    It waits `pause` seconds on average before a request. It gives up a request after
    `request_timeout()` seconds, and an attempt to connect after `connect_timeout`.
    """

    def __init__(self, name: int | str, node: str, pause: float = 0.0) -> None:
        self.name, self.node, self.pause = name, node, pause
        self.request_timeout: Callable[[], float] = lambda: inf
        self.connect_timeout = inf
        self.only_reads = self.is_idle = False
        self.connection: Connection | None = None
        self.request: Operation | None = None
        self.rests_until, self.deadline = 0.0, inf


type RequestSource = Callable[[LoadClient, int], Operation | None]
"""Function that is called with a client and the time, and returns the client's next request, or
None if it has none at the moment."""


class LoadClients(Closeable):
    """Drives a set of clients from one thread, and passes each finished operation to `record`.

    `connect(node)` must return a new connection, or None if that node is not listening.
    """

    def __init__(
        self,
        clients: Sequence[LoadClient],
        connect: Callable[[str], Connection | None],
        record: Callable[[LoadClient, Operation], None],
    ) -> None:
        self.clients, self._connect, self._record = clients, connect, record
        self._selector = selectors.DefaultSelector()
        self.last_errors: dict[str, Exception] = {}
        """The last error of each node's clients."""

    def send(self, source: RequestSource) -> None:
        """Let each idle client connect, or send its next request."""
        for client in self.clients:
            if client.request or client.is_idle or client.rests_until > monotonic():
                continue
            try:
                if not client.connection:
                    self._open(client)
                elif client.connection.is_ready and (request := source(client, monotonic_ns())):
                    client.request = request
                    client.deadline = monotonic() + client.request_timeout()
                    client.connection.send(request)
            except OSError as error:
                self._fail(client, error)

    def receive(self, seconds: float = POLL_SECONDS) -> None:
        """Wait at most `seconds` for replies and new connections. Raises InvalidReply."""
        for key, _ in self._selector.select(seconds):
            try:
                self._advance(key.data)
            except (OSError, RequestFailed) as error:
                self._fail(key.data, error)
        for client in self.clients:
            if client.deadline < monotonic():
                self._fail(client, TimeoutError("the call did not return"))

    def count_open(self) -> int:
        """Return the number of requests without a reply."""
        return sum(client.request is not None for client in self.clients)

    def close(self) -> None:
        """Close all connections; open requests get an unknown outcome."""
        for client in self.clients:
            self._disconnect(client)
        self._selector.close()

    def _open(self, client: LoadClient) -> None:
        client.connection = self._connect(client.node)
        if client.connection:
            client.deadline = monotonic() + client.connect_timeout
            self._selector.register(client.connection.socket, client.connection.event, client)

    def _advance(self, client: LoadClient) -> None:
        connection = client.connection
        assert connection
        answered = connection.advance(client.request)
        self._selector.modify(connection.socket, connection.event, client)
        if answered:
            client.request = answered
            client.rests_until = monotonic() + 2 * client.pause * random()
            self._end_request(client)
        if not client.request:
            client.deadline = inf

    def _fail(self, client: LoadClient, error: Exception) -> None:
        self.last_errors[client.node] = error
        client.rests_until = monotonic() + REST_SECONDS
        self._end_request(client)
        if isinstance(error, OSError):
            self._disconnect(client)
        else:
            client.deadline = monotonic() + client.connect_timeout

    def _end_request(self, client: LoadClient) -> None:
        if client.request:
            self._record(client, client.request)
        client.request = None

    def _disconnect(self, client: LoadClient) -> None:
        self._end_request(client)
        if client.connection:
            self._selector.unregister(client.connection.socket)
            client.connection.close()
        client.connection, client.deadline = None, inf
