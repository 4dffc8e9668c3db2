"""A proxied connection: its two sockets, and the data buffered between them.

The near endpoint is connected to the source, the far one to the destination. Data from the near
endpoint travels in the direction `REQUEST`, data from the far one in the direction `REPLY`. This
module decides which events each socket waits for; the loop in `engine.testing.chaos.proxy.server`
waits for them.
"""

from __future__ import annotations

import enum
import select
import socket
import struct
from collections import deque
from contextlib import suppress
from itertools import islice

from engine.runtime.system import PEER_CLOSED
from engine.testing.chaos.proxy.links import DIRECTIONS, REDIS_CLIENTS, REPLY, REQUEST, Link
from engine.testing.chaos.proxy.resp import RespSplitter
from engine.testing.chaos.proxy.zmtp import Splitter

READ_BYTES = 1 << 18
"""Maximum number of bytes read at a time."""
BUFFERED_BYTES_MAX = 32 << 20
"""Maximum number of buffered bytes per direction, including delayed ones. At this limit the proxy
stops reading from the sender."""
BUFFERS_PER_WRITE_MAX = 64

_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a time of 0: closing the socket resets the connection."""


class ConnectionState(enum.Enum):
    """State of a proxied connection.

    In WAITING, the proxy waits for a cut to heal, or lets a moment pass before it closes a
    connection that the destination refused. In DIALING, it waits for the destination to accept.
    """

    WAITING = 0
    DIALING = 1
    OPEN = 2
    CLOSED = 3


class Endpoint:
    """A socket, and the data that waits to be written to it."""

    def __init__(self, sock: socket.socket, link: Link) -> None:
        self.sock = sock
        self.splitter = RespSplitter() if link.source == REDIS_CLIENTS else Splitter()
        self.out_buffers: deque[bytes | memoryview] = deque()
        self.queued_bytes = 0
        self.epoll_events = 0
        """The events for which epoll currently watches the socket."""
        self.closed = False

    def flush(self) -> None:
        """Write as much as the socket accepts."""
        out = self.out_buffers
        while out:
            try:
                sent = self.sock.sendmsg([*islice(out, BUFFERS_PER_WRITE_MAX)])
            except BlockingIOError:
                return
            except OSError:
                self.discard()  # the next read reports the end
                return
            self.queued_bytes -= sent
            while sent:
                if sent < len(out[0]):
                    out[0] = memoryview(out[0])[sent:]
                    break
                sent -= len(out.popleft())

    def write(self, limit: int) -> int:
        """Write at most `limit` bytes, and return their number."""
        out, before = self.out_buffers, self.queued_bytes
        self.out_buffers = part = deque[bytes | memoryview]()
        while out and limit:
            data = memoryview(out.popleft())
            if len(data) > limit:
                out.appendleft(data[limit:])
            part.append(data[:limit])
            limit -= len(part[-1])
        self.flush()
        if self.queued_bytes:  # otherwise all is written or discarded
            out.extendleft(reversed(part))
            self.out_buffers = out
        return before - self.queued_bytes

    def discard(self) -> None:
        self.out_buffers.clear()
        self.queued_bytes = 0


class ProxiedConnection:
    """One relayed connection: the socket to the source and, once connected, that to the
    destination."""

    def __init__(self, number: int, link: Link, near: socket.socket) -> None:
        self.number, self.link = number, link
        self.endpoints = [Endpoint(near, link)]
        self.state = ConnectionState.WAITING
        self.held_setup: tuple[list[bytes], list[bytes]] = ([], [])
        """Connection setup data that arrived while its direction was blocked, by direction."""
        self.was_cut = [False, False]
        """For each direction, whether the partly received message began to arrive during a cut."""
        self.handshake_lost = False
        """True if a message of the endpoints' handshake was dropped."""
        self._delayed = [0, 0]
        self._delayed_bytes = [0, 0]

    def connect(self) -> bool:
        """Start connecting to the destination; False if it refuses."""
        target = self.link.target
        if target.startswith("ipc://"):
            destination = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            address: str | tuple[str, int] = target.removeprefix("ipc://")
        else:
            host, _, port = target.removeprefix("tcp://").rpartition(":")
            destination = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            address = host, int(port)
        destination.setblocking(False)
        try:
            destination.connect(address)
            self.state = ConnectionState.OPEN
        except BlockingIOError:
            # The backlog of the Unix socket is full, and no event reports when it has space again.
            if destination.family == socket.AF_UNIX:
                destination.close()
                return False
            self.state = ConnectionState.DIALING
        except OSError:
            destination.close()
            return False
        self.endpoints.append(Endpoint(destination, self.link))
        return True

    def finish_connect(self) -> bool:
        """Return whether the destination accepted the connection. If it refused, go back to
        WAITING."""
        destination = self.endpoints[REPLY].sock
        if destination.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            destination.close()
            self.endpoints.pop()
            self.state = ConnectionState.WAITING
            return False
        self.state = ConnectionState.OPEN
        return True

    def enqueue(self, direction: int, raw: bytes) -> bool:
        """Queue bytes for the receiver in this direction; False if its connection is closed."""
        if self.state is not ConnectionState.OPEN or self.endpoints[1 - direction].closed:
            return False
        endpoint = self.endpoints[1 - direction]
        endpoint.out_buffers.append(raw)
        endpoint.queued_bytes += len(raw)
        return True

    def deliver(self, direction: int, raw: bytes, size: int) -> None:
        """Queue a copy of a message, and count it."""
        state = self.link.directions[direction]
        if self.enqueue(direction, raw):
            state.record_delivered(size)
        else:
            state.record_lost(size)

    def add_delayed(self, direction: int, size: int) -> None:
        """Count a message of `size` bytes as being delayed in this direction. When its delay is
        over, call this method again with `-size`."""
        self._delayed[direction] += 1 if size > 0 else -1
        self._delayed_bytes[direction] += size

    def on_endpoint_closed(self, direction: int) -> None:
        """Handle that the sender of this direction has closed its connection."""
        self.endpoints[direction].closed = True
        self.endpoints[direction].discard()

    def release_setup(self) -> None:
        """Send the connection setup data that was held back, in all directions that are not
        blocked."""
        for direction in DIRECTIONS["both"]:
            if not self.link.is_blocked(direction):
                for raw in self.held_setup[direction]:
                    self.enqueue(direction, raw)
                self.held_setup[direction].clear()

    def flush(self) -> None:
        """Write the queued data, except in directions whose bandwidth is limited."""
        for direction, endpoint in enumerate(self.endpoints):
            if not self.link.directions[1 - direction].bandwidth:
                endpoint.flush()

    def backlog(self, direction: int) -> int:
        """Return the number of bytes that wait for the receiver in this direction."""
        is_open = self.state is ConnectionState.OPEN
        return self.endpoints[1 - direction].queued_bytes if is_open else 0

    def can_close(self) -> bool:
        """Return whether the proxy should close both sockets now: an end has closed and its
        remaining data is delivered, both have closed, or a lost handshake message requires a new
        connection."""
        if len(self.endpoints) < 2:
            return False
        if self.handshake_lost and not self.link.any_direction_blocked:
            # Neither end would repeat its part of the handshake; over a new connection both
            # start again.
            return True
        near, destination = self.endpoints
        if near.closed and destination.closed:
            return True
        if near.closed and not self.link.is_blocked(REQUEST):
            return not (destination.out_buffers or self._delayed[REQUEST])
        return destination.closed and not self.link.is_blocked(REPLY) and not near.out_buffers

    def wanted_events(self) -> list[int]:
        """Return the epoll events to wait for, for each endpoint."""
        if self.state is not ConnectionState.OPEN:
            # The source's greeting stays in the kernel's buffer until it can be delivered.
            return [PEER_CLOSED, select.POLLOUT]
        events_by_endpoint = []
        for direction, endpoint in enumerate(self.endpoints):
            waiting = self._delayed_bytes[direction] + self.endpoints[1 - direction].queued_bytes
            events = select.POLLIN if waiting < BUFFERED_BYTES_MAX else 0
            if endpoint.out_buffers and not self.link.directions[1 - direction].bandwidth:
                events |= select.POLLOUT
            events_by_endpoint.append(0 if endpoint.closed else events)
        return events_by_endpoint

    def close(self, *, reset: bool) -> None:
        """Close both sockets, which also removes them from epoll."""
        self.state = ConnectionState.CLOSED
        for endpoint in self.endpoints:
            if reset:
                with suppress(OSError):  # macOS refuses options once the peer has gone
                    endpoint.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            endpoint.sock.close()
            endpoint.discard()
