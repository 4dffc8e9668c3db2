"""The built-in client: GET and SET in Redis' protocol, without retries."""

from __future__ import annotations

import re
import selectors
import socket
import struct
from collections.abc import Callable
from time import monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import InvalidReply, RequestFailed
from engine.testing.kill_tests.server_chaos.workload import READ, label_of, value_of
from engine.verify.history import Operation

LINE_BYTES_MAX = 1 << 16
RESET_AT_CLOSE = struct.pack("ii", 1, 0)
"""Value of SO_LINGER that makes `close` reset the connection. This avoids the TIME_WAIT state,
which would keep a server without SO_REUSEADDR from restarting."""


def parse_reply(request: Operation, data: bytes, now: int) -> Operation | None:
    """Return the request with its result, or None if the reply is incomplete. Raises RequestFailed
    for an error reply, and InvalidReply."""
    line, has_line, rest = data.partition(b"\r\n")
    if not has_line and b"\n" not in line and len(line) < LINE_BYTES_MAX:
        return None
    is_one_line = has_line and not rest
    if is_one_line and line.startswith(b"-"):
        raise RequestFailed(line[1:200].decode(errors="replace"))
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


class RedisConnection:
    """Non-blocking connection that sends GET and SET in Redis' protocol.

    Before the first request it calls `is_listening`, which must confirm that the server under test,
    and no other process, listens at the address.
    """

    def __init__(self, address: tuple[str, int], is_listening: Callable[[], object]) -> None:
        self.socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
        self.socket.connect_ex(address)
        self.event, self.is_ready = selectors.EVENT_WRITE, False
        self._is_listening, self._received = is_listening, b""

    def send(self, request: Operation) -> None:
        words = [b"GET", request.key.encode()]
        if request.kind != READ:
            words = [b"SET", request.key.encode(), value_of(request.argument)]
        strings = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        self._received = b""
        self.socket.sendall(b"*%d\r\n%b" % (len(words), strings))

    def advance(self, request: Operation | None) -> Operation | None:
        if not self.is_ready:
            self.socket.getpeername()  # raises if the connection has failed
            if not self._is_listening():
                raise ConnectionError("the server does not listen")
            self.event, self.is_ready = selectors.EVENT_READ, True
            return None
        if not (data := self.socket.recv(LINE_BYTES_MAX)):
            raise ConnectionError("the server closed the connection")
        if not request:
            raise InvalidReply(f"sent {data[:60]!r} without a request")
        self._received += data
        return parse_reply(request, self._received, monotonic_ns())

    def close(self) -> None:
        self.socket.close()
