"""Clients of a server under test. Each has one connection and one open request, and none retries.

A write that gets an error reply or loses its connection has an unknown outcome.
"""

from __future__ import annotations

import re
import selectors
import socket
import struct
from collections.abc import Callable
from time import monotonic_ns

from engine.closeable import Closeable
from engine.redis.replies import CommandError, encode_reply
from engine.testing.kill_tests.server_chaos.workload import READ, label_of, value_of
from engine.verify.history import Operation

POLL_SECONDS = 0.01
REST_NANOS = 20_000_000
"""Time for which a client sends nothing after an error."""
LINE_BYTES_MAX = 1 << 16
RESET_AT_CLOSE = struct.pack("ii", 1, 0)
"""SO_LINGER that leaves no TIME_WAIT, in which a server without SO_REUSEADDR cannot restart."""


class InvalidReply(Exception):
    """The server has sent bytes that are no reply to the request."""


def parse_reply(request: Operation, data: bytes, now: int) -> Operation | None:
    """Return the request with its result, or None if the reply is incomplete. Raises CommandError
    for an error reply, and InvalidReply."""
    line, has_line, rest = data.partition(b"\r\n")
    if not has_line and b"\n" not in line and len(line) < LINE_BYTES_MAX:
        return None
    is_one_line = has_line and not rest
    if is_one_line and line.startswith(b"-"):
        raise CommandError(line[1:200].decode(errors="replace"))
    value = line[1:] if is_one_line and line.startswith(b"+") else None
    if bulk := re.fullmatch(rb"\$(\d{1,7})", line):
        size = int(bulk[1])
        if len(rest) < size + 2:
            return None
        value = rest[:size] if rest[size:] == b"\r\n" else None
    if request.kind == READ and value is not None:
        return request._replace(returned=now, result=label_of(value))
    if data in (b"$-1\r\n", b"_\r\n") if request.kind == READ else value == b"OK":
        return request._replace(returned=now)
    name = "GET" if request.kind == READ else "SET"
    raise InvalidReply(f"answered {name} with {data[:60]!r}, which is no reply to it in RESP")


class LoadClient:
    """State of one client."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.connection: socket.socket | None = None
        self.is_connected = False
        self.request: Operation | None = None
        self.received = b""
        self.rests_until = 0


class LoadClients(Closeable):
    """Clients that pass each operation to `record` when it ends.

    `address` returns None unless the server listens. It is called before a client connects, and
    again before the first request of the connection.
    """

    def __init__(
        self,
        count: int,
        address: Callable[[], tuple[str, int] | None],
        record: Callable[[Operation], None],
    ) -> None:
        self._address, self._record = address, record
        self._clients = [LoadClient(number) for number in range(1, count + 1)]
        self._selector = selectors.DefaultSelector()
        self.last_error = ""

    def send(self, source: Callable[[int, int], Operation]) -> None:
        """Let each idle client connect, or send the request `source(client, now)`."""
        now = monotonic_ns()
        idle = [one for one in self._clients if not one.request and one.rests_until <= now]
        address = None if all(client.connection for client in idle) else self._address()
        for client in idle:
            try:
                if client.connection and client.is_connected:
                    client.request = request = source(client.number, monotonic_ns())
                    client.connection.sendall(_encode(request))
                elif address and not client.connection:
                    self._connect(client, address)
            except OSError as error:
                self._fail(client, error)

    def receive(self, seconds: float = POLL_SECONDS) -> None:
        """Wait at most `seconds` for replies and new connections. Raises InvalidReply."""
        ready = [key.data for key, _ in self._selector.select(seconds)]
        is_listening = all(client.is_connected for client in ready) or self._address()
        for client in ready:
            try:
                if client.is_connected:
                    self._read(client)
                elif is_listening:
                    client.connection.getpeername()  # raises if the connection has failed
                    client.is_connected = True
                    self._selector.modify(client.connection, selectors.EVENT_READ, client)
                else:
                    self._disconnect(client)
            except (OSError, CommandError) as error:
                self._fail(client, error)

    def close(self) -> None:
        """Close all connections; open requests get an unknown outcome."""
        for client in self._clients:
            self._disconnect(client)
        self._selector.close()

    def _connect(self, client: LoadClient, address: tuple[str, int]) -> None:
        connection = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
        connection.connect_ex(address)
        self._selector.register(connection, selectors.EVENT_WRITE, client)
        client.connection = connection

    def _read(self, client: LoadClient) -> None:
        assert client.connection
        if not (data := client.connection.recv(LINE_BYTES_MAX)):
            raise ConnectionError("the server closed the connection")
        if not client.request:
            raise InvalidReply(f"sent {data[:60]!r} without a request")
        client.received += data
        if answered := parse_reply(client.request, client.received, monotonic_ns()):
            client.request = answered
            self._end_request(client)

    def _fail(self, client: LoadClient, error: Exception) -> None:
        self.last_error, client.rests_until = str(error), monotonic_ns() + REST_NANOS
        self._end_request(client)
        if isinstance(error, OSError):
            self._disconnect(client)

    def _end_request(self, client: LoadClient) -> None:
        if client.request:
            self._record(client.request)
        client.request, client.received = None, b""

    def _disconnect(self, client: LoadClient) -> None:
        self._end_request(client)
        if client.connection:
            self._selector.unregister(client.connection)
            client.connection.close()
        client.connection, client.is_connected = None, False


def _encode(request: Operation) -> bytes:
    """Encode a request; a command has the form of an array reply."""
    if request.kind == READ:
        return encode_reply(["GET", request.key], resp3=False)
    return encode_reply(["SET", request.key, value_of(request.argument)], resp3=False)
