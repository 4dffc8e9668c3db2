"""HTTP server for the liveness and readiness probes of one process: `/health` and `/ready`.

The port may be open to any host, so one thread serves all connections without blocking, with limits
on their number, size, duration and rate. When there are too many connections, the oldest is closed.
A real probe sends its request at once, so idle connections cannot lock it out.
"""

from __future__ import annotations

import select
import socket
from contextlib import suppress
from threading import Event
from time import monotonic

from engine.runtime.health import Health, start_thread
from engine.runtime.tcp_ports import bind_socket, format_address

USERS = "health probes"
CONNECTIONS_MAX = 16
REQUEST_BYTES_MAX = 8192
REQUEST_SECONDS = 5.0
PAUSE_SECONDS = 0.005
"""Pause of the probe thread after each batch of requests, so that a flood of requests cannot keep
the GIL from the event loop."""
ACCEPTS_PER_ROUND = 4
PHRASES = {
    200: "OK",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    503: "Service Unavailable",
}


def respond(request: bytes, health: Health) -> bytes:
    """Return the complete HTTP response to a probe's request, based on `health`."""
    words = request.partition(b"\n")[0].split()
    checks = {b"/health": health.liveness, b"/ready": health.readiness}
    if len(words) != 3 or not words[2].startswith(b"HTTP/1.") or len(request) > REQUEST_BYTES_MAX:
        code, text = 400, f"This is not an HTTP/1 request of at most {REQUEST_BYTES_MAX} bytes."
    elif words[0] not in (b"GET", b"HEAD"):
        code, text = 405, "Only GET and HEAD are allowed."
    elif (check := checks.get(words[1].partition(b"?")[0])) is None:
        code, text = 404, "Not found; available paths: /health and /ready."
    else:
        passed, text = check()
        code = 200 if passed else 503
    body = f"{text}\n".encode()
    head = (
        f"HTTP/1.1 {code} {PHRASES[code]}\r\n"
        "Content-Type: text/plain; charset=utf-8\r\n"
        f"Content-Length: {len(body)}\r\n"
        "Allow: GET, HEAD\r\n"
        "Cache-Control: no-store\r\n"
        "Connection: close\r\n\r\n"
    )
    return head.encode() + (b"" if words[:1] == [b"HEAD"] else body)


class _Connection:
    """A connection whose request is not complete yet."""

    def __init__(self, accepted: socket.socket) -> None:
        self.socket, self.request = accepted, b""
        self.deadline = monotonic() + REQUEST_SECONDS


class ProbeServer:
    """Serves the probes at `address` until it is closed."""

    def __init__(
        self, address: tuple[str, int], health: Health, *, reuse_port: bool = False
    ) -> None:
        """Start listening. Pass `reuse_port` if another process holds the port with `reserve_port`.
        Raises RefusedError if the port cannot be bound."""
        self._listener = bind_socket(address, USERS, reuse_port=reuse_port, listen=True)
        self._listener.setblocking(False)
        self.address = format_address(*self._listener.getsockname()[:2])
        self._health = health
        self._connections: dict[int, _Connection] = {}
        """Open connections by descriptor, oldest first."""
        self._closed = Event()
        self._wakeup, self._waker = socket.socketpair()
        self._poll = select.poll()
        for source in (self._listener, self._wakeup):
            self._poll.register(source, select.POLLIN)
        self._thread = start_thread("probes", self._run)

    def close(self) -> None:
        """End the thread and close all sockets."""
        self._closed.set()
        self._waker.send(b"!")
        self._thread.join()
        for fd in list(self._connections):
            self._drop(fd)
        for source in (self._listener, self._wakeup, self._waker):
            source.close()

    def _run(self) -> None:
        while not self._closed.wait(PAUSE_SECONDS):
            readable = [fd for fd, _ in self._poll.poll(250 if self._connections else None)]
            for fd, connection in list(self._connections.items()):
                if fd in readable:
                    self._read(fd)
                elif monotonic() > connection.deadline:
                    self._drop(fd)
            if self._listener.fileno() in readable:
                self._accept()

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_ROUND):
            try:
                accepted, _ = self._listener.accept()
            except OSError:
                return  # no more connections, or no free file descriptor
            if len(self._connections) >= CONNECTIONS_MAX:
                self._drop(next(iter(self._connections)))
            accepted.setblocking(False)
            self._connections[accepted.fileno()] = _Connection(accepted)
            self._poll.register(accepted, select.POLLIN)

    def _read(self, fd: int) -> None:
        """Read from a connection, and respond if its request is complete."""
        connection = self._connections[fd]
        try:
            data = connection.socket.recv(REQUEST_BYTES_MAX + 1)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        request = connection.request = connection.request + data
        if b"\n\r\n" in request or b"\n\n" in request or len(request) > REQUEST_BYTES_MAX:
            with suppress(OSError):  # the client has disconnected
                connection.socket.send(respond(request, self._health))
        elif data and monotonic() <= connection.deadline:
            return
        self._drop(fd)

    def _drop(self, fd: int) -> None:
        self._poll.unregister(fd)
        self._connections.pop(fd).socket.close()
