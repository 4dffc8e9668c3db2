"""ZeroMQ sockets with the options that every endpoint needs, and with connection events."""

from __future__ import annotations

import errno
import os
import struct
import weakref
from collections.abc import Callable, Sequence
from functools import partial

import zmq

from engine.kernels.zmq_frames import FrameSocket
from engine.wire import envelope

KEEPALIVE_SECONDS, HOST_TIMEOUT_MS = 2, 15_000
"""Interval between TCP keepalive probes, and the time after which connections to a silent host are
closed.

ZeroMQ's own heartbeats must stay off: libzmq 4.3.5 aborts the process if it sends or answers one on
a connection that was closed while its receive queue was full. Answering a peer's heartbeats cannot
be turned off, so receive queues must not fill either: see `RECEIVE_MESSAGES`.
"""

MONITOR_EVENTS_MAX = 1 << 16
STATUS_FULL = 500
"""ZAP status (ZeroMQ RFC 27) that a listener sends if it has too many connections."""
FULL = 3
"""Event number with which `MonitoredSocket.events` reports that the server has too many
connections. ZeroMQ's own event numbers are powers of two, so 3 is free."""
_FULL_EVENTS = {
    (zmq.EVENT_HANDSHAKE_FAILED_AUTH, STATUS_FULL),
    # With CURVE, if it arrives before the dialer has sent its key.
    (zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_UNEXPECTED_COMMAND),
}
QUEUE_MESSAGES = 4096
"""High-water mark of the send queue of each connection."""
RECEIVE_MESSAGES = {zmq.DEALER: 0, zmq.ROUTER: 1 << 17}
"""High-water mark of each connection's receive queue, by socket type.

A client (DEALER) has no limit, since it receives only what it has requested or allowed by flow
control. A listener (ROUTER) has a limit against floods, which is larger than the number of watches
that a client may start at once.
"""


def retry_interrupted[*Args, T](call: Callable[[*Args], T], *arguments: *Args) -> T:
    """Call a function of pyzmq and retry it after a signal, which pyzmq does not always do."""
    while True:
        try:
            return call(*arguments)
        except zmq.ZMQError as error:
            if error.errno != errno.EINTR:
                raise


def count_refused(counts: dict[str, int], why: str, connections: int = 1) -> None:
    """Add refused connections to two of a listener's counters: `refused`, and `refused_WHY` for
    this reason."""
    counts["refused"] += connections
    counts[f"refused_{why}"] = counts.get(f"refused_{why}", 0) + connections


class MonitoredSocket:
    """A ZeroMQ socket with its monitor, in its own context unless one is given."""

    def __init__(
        self,
        kind: zmq.SocketType,
        options: Sequence[tuple[int, int]],
        context: zmq.Context[zmq.Socket[bytes]] | None = None,
        *,
        events: int = 0,
        named: bool = False,
    ) -> None:
        """Create the socket. `events` are monitored in addition to connects and disconnects. With
        `named`, each received message comes with the key and the descriptor of its sender."""
        # A blocking close is fine: it waits for LINGER at most.
        self.context = context or zmq.Context()
        self.socket = self.context.socket(kind)
        common = (
            (zmq.LINGER, 0),
            (zmq.SNDHWM, QUEUE_MESSAGES),
            (zmq.RCVHWM, RECEIVE_MESSAGES[kind]),
            (zmq.MAXMSGSIZE, envelope.FRAME_MAX),
            (zmq.TCP_KEEPALIVE, 1),
            (zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_SECONDS),
            (zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_SECONDS),
            (zmq.TCP_MAXRT, HOST_TIMEOUT_MS),
        )
        for option, value in (*common, *options):
            self.socket.setsockopt(option, value)
        self.frames = FrameSocket(self.socket, routed=kind == zmq.ROUTER, identify_peers=named)
        """Fast access to the socket, without the overhead of pyzmq."""
        self.monitor = retry_interrupted(
            self.socket.get_monitor_socket,
            zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | events,
        )
        self.on_event: Callable[[int, int, str], None] | None = None
        """Optional callback for each event of the socket's monitor. It receives the event number,
        its value and the address."""
        self._monitor_frames = FrameSocket(self.monitor, routed=True)  # events also have two parts
        self.pollables = self.frames, self._monitor_frames
        """Sources to poll for input."""
        self._close = partial(_close, self.socket, self.monitor, self._monitor_frames, not context)
        # A context knows its sockets only by weak references, which the garbage collector clears
        # first. In a cycle, the context would then wait for ever for its open sockets.
        finalizer = weakref.finalize(self, _close_dropped, self.socket, self._close, os.getpid())
        finalizer.atexit = False

    def events(self) -> list[int]:
        """Return the numbers of the connection events since the last call. A refusal by a server
        that has too many connections is reported as `FULL`."""
        if self._monitor_frames.idle:
            self._monitor_frames.idle = False  # valid only for this call
            return []
        _, events = self._monitor_frames.receive(MONITOR_EVENTS_MAX, 1 << 20)
        numbers = [struct.unpack_from("=HI", event) for event, _ in events]
        if self.on_event is not None:
            for (number, value), (_, address) in zip(numbers, events, strict=True):
                self.on_event(number, value, address.decode())
        return [FULL if event in _FULL_EVENTS else event[0] for event in numbers]

    def close(self, linger_ms: int = 0) -> None:
        """Close the socket; messages already sent get `linger_ms` to leave."""
        if not self.socket.closed:
            self.socket.setsockopt(zmq.LINGER, linger_ms)
            self._close()


def _close(
    socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes], events: FrameSocket, owns_context: bool
) -> None:
    # If connections opened and closed while the monitor was not read, the library waits until the
    # events are read, and does not close the monitor before.
    while events.receive(MONITOR_EVENTS_MAX, 1 << 20)[1]:
        pass
    socket.disable_monitor()
    if owns_context:
        socket.context.destroy()
    else:
        monitor.close()
        socket.close()


def _close_dropped(socket: zmq.Socket[bytes], close: Callable[[], None], process: int) -> None:
    if os.getpid() == process and not socket.closed:
        socket.setsockopt(zmq.LINGER, 0)
        close()
