"""Sockets of the load generator, and the base of the servers that it loads."""

from __future__ import annotations

import select
import socket
import ssl
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from selectors import EVENT_READ, EVENT_WRITE, BaseSelector, DefaultSelector
from time import monotonic_ns

from engine.closeable import Closeable
from engine.errors import EngineError
from engine.kernels.load import Clients
from engine.sansio import SECOND, Nanos

WAIT_MAX = 0.05
"""Longest wait in seconds, which bounds the delay of timeouts and signals."""
RECEIVE_BYTES = 1 << 16
"""More than a record of TLS, so that no input stays hidden from the selector."""
WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Target(Closeable, ABC):
    """A server under load; `name` is for messages, and has no secret."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.error: EngineError | None = None
        """First failure of a request since `connected`; other requests may be outstanding."""
        self.retried = 0
        self.selector = DefaultSelector()
        """The data of a source is the function that handles it."""

    @abstractmethod
    def connected(self, connections: int, value: bytes) -> AbstractContextManager[None]:
        """Return a context with these connections, in which writes have this value."""

    @abstractmethod
    def exchange(
        self, clients: Clients, due: list[int], now: Nanos, wake_at: Nanos | None
    ) -> list[int]:
        """Send the requests of the clients that are due, wait for input until `wake_at` at most,
        and return the clients whose requests have ended."""

    @abstractmethod
    def remove(self, prefix: str, count: int) -> None:
        """Delete the first keys of a load."""

    def close(self) -> None:
        self.selector.close()

    def _handle_input(self, wake_at: Nanos | None) -> None:
        """Wait for sources that are ready, and call their functions."""
        timeout = WAIT_MAX
        if wake_at is not None:
            timeout = min((wake_at - monotonic_ns()) / SECOND, WAIT_MAX)
            if timeout > 0:  # the selector itself would round up to a millisecond
                select.select([self.selector], [], [], timeout)
                timeout = 0
        for source, events in self.selector.select(timeout):
            source.data(events)


class Stream(ABC):
    """A connected socket that never blocks. Its methods raise OSError when it breaks."""

    def __init__(self, connected: socket.socket, selector: BaseSelector) -> None:
        self._socket, self._selector = connected, selector
        self._unsent, self._unparsed = bytearray(), bytearray()
        connected.setblocking(False)
        selector.register(connected, EVENT_READ, self._on_ready)

    @abstractmethod
    def parse(self, data: bytes | bytearray) -> int:
        """Handle the complete messages in the input, and return their size."""

    def write(self, data: bytes) -> None:
        if self._unsent:
            self._unsent += data
        elif (sent := self._send(data)) < len(data):
            self._unsent += data[sent:]
            self._selector.modify(self._socket, EVENT_READ | EVENT_WRITE, self._on_ready)

    def _send(self, data: bytes | bytearray) -> int:
        try:
            return self._socket.send(data)
        except WOULD_BLOCK:
            return 0

    def _on_ready(self, events: int) -> None:
        if events & EVENT_WRITE:
            del self._unsent[: self._send(self._unsent)]
            if not self._unsent:
                self._selector.modify(self._socket, EVENT_READ, self._on_ready)
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except WOULD_BLOCK:
            return
        if not data:
            raise ConnectionError("it has closed the connection")
        if self._unparsed:
            self._unparsed += data
            del self._unparsed[: self.parse(self._unparsed)]
        elif (parsed := self.parse(data)) < len(data):
            self._unparsed += data[parsed:]

    def close(self) -> None:
        self._selector.unregister(self._socket)
        self._socket.close()
