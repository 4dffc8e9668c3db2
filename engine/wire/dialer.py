"""Blocking client endpoint, for workers; `engine.wire.endpoint` describes the handshake."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic, monotonic_ns
from typing import TYPE_CHECKING, Any

import zmq

from engine.closeable import Closeable
from engine.errors import ConnectionFailed
from engine.sansio import Link
from engine.wire.connection import Connection, too_many_connections
from engine.wire.frames import encode_frame
from engine.wire.monitored_socket import FULL

if TYPE_CHECKING:
    from engine.wire.curve_client import CurveClient

RECONNECT_TIMEOUT = 3.0
"""Seconds after which a dialer without a connection gives up."""
REVOCATION_CHECK_MS = 250
"""With keys, interval between checks whether the server's key is still allowed."""


class Dialer(Connection, Closeable):
    """Blocking client for a process that has one connection and handles one message at a time.

    `watched_fds` are descriptors, such as the read end of a pipe, that become readable when the
    server's process has ended. The other arguments are those of `Connection`.
    """

    immediate = False
    """ZMQ_IMMEDIATE is off, so that ZeroMQ keeps received messages when the connection ends, and
    `receive` can still return a server's last messages."""

    def __init__(
        self,
        address: str,
        *,
        watched_fds: Sequence[int] = (),
        reconnect_timeout: float = RECONNECT_TIMEOUT,
        **identity: Any,
    ) -> None:
        super().__init__(address, **identity)
        self._watched_fds = tuple(watched_fds)
        self._reconnect_timeout = reconnect_timeout
        self._down_since: float | None = monotonic()

    def connect(self, seconds: float | None) -> Link:
        """Connect and authenticate. Return the identity under which the server knows this client:
        its role, node number and incarnation.

        It waits for a server that has not started yet. Raises ConnectionFailed after `seconds`
        (None: never), if the server's process ends, or if the server cannot authenticate itself.
        Raises RefusedError if the server refuses this client.
        """
        deadline = None if seconds is None else monotonic() + seconds
        self._dial()
        while self.link is None:
            if self._receive_nowait() is not None:
                raise ConnectionFailed(
                    f"{self.address} sent a message before the handshake: is it an engine server?"
                )
            if self.link is None and not self._wait(zmq.POLLIN, deadline):
                raise ConnectionFailed(self._connect_timeout_text(seconds or 0))
        return self.link

    def send(self, value: object) -> None:
        """Hand a message to ZeroMQ; wait for a connection and for space in its queue.

        Raises ConnectionFailed if the server is gone. Messages that it sent before can still be
        received.
        """
        frame = encode_frame(value, self.cluster, self._link_number)
        while True:
            if self._down_since is not None:
                self._wait(0, None)
                continue
            try:
                self._socket.send(frame, zmq.NOBLOCK)
                return
            except zmq.Again:
                self._wait(zmq.POLLOUT, None)

    def receive(self, seconds: float | None = None) -> object:
        """Return the next message, or None if none arrives within `seconds`.

        Raises ConnectionFailed if the server is gone for longer than the reconnect timeout or sends
        malformed data, RefusedError if it refuses us.
        """
        deadline = None if seconds is None else monotonic() + seconds
        while True:
            value = self._receive_nowait()
            if value is not None:
                return value
            if not self._wait(zmq.POLLIN, deadline):
                return self._receive_nowait()

    def close(self, linger_ms: int = 500) -> None:
        """Close the connection; messages already sent get `linger_ms` to leave."""
        super().close(linger_ms)

    # --- waiting ---------------------------------------------------------------------------------

    def _wait(self, event: int, deadline: float | None) -> bool:
        """Wait until the socket is ready for `event` (`zmq.POLLIN` or `zmq.POLLOUT`), or its
        connection changes. It may return earlier, so the caller must check again. Returns False if
        `deadline` has passed.

        Raises ConnectionFailed if the server's process has ended, its key was revoked, or the
        connection has been lost for longer than the reconnect timeout.
        """
        if self._curve is not None:
            self._disconnect_if_revoked(self._curve)
        now = monotonic()
        wait_until = deadline
        if self.link is not None and self._down_since is not None:
            give_up = self._down_since + self._reconnect_timeout
            if now >= give_up:
                raise ConnectionFailed(f"Lost the connection to the server at {self.address}.")
            wait_until = give_up if deadline is None else min(deadline, give_up)
        timeout = -1 if wait_until is None else max(0, int((wait_until - now) * 1000) + 1)
        if deadline is not None and now >= deadline:
            timeout = 0  # still poll once, or a caller with timeout 0 would never see socket events
        if self._curve is not None and not 0 <= timeout < REVOCATION_CHECK_MS:
            timeout = REVOCATION_CHECK_MS
        readable: tuple[Any, ...] = (self._monitored.monitor, *self._watched_fds)
        polled = [(self._socket, event), *((source, zmq.POLLIN) for source in readable)]
        sources = [source for source, _ in zmq.zmq_poll(polled, timeout)]
        if self._monitored.monitor in sources:
            self._handle_socket_events()
        # Read the server's last messages before reporting its end.
        if self._socket not in sources and any(fd in sources for fd in self._watched_fds):
            raise ConnectionFailed(f"The server process at {self.address} has exited.")
        return deadline is None or monotonic() < deadline

    def _handle_socket_events(self) -> None:
        for event in self._monitored.events():
            if event == FULL:
                raise too_many_connections(self.address)
            if self._curve is not None:
                self._handle_curve_event(self._curve, event)
            if event == zmq.EVENT_DISCONNECTED:
                # A listener that accepts and closes connections causes this event repeatedly.
                self._down_since = self._down_since or monotonic()
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._down_since = None
                self._send_hello()

    def _disconnect_if_revoked(self, curve_client: CurveClient) -> None:
        """Raise ConnectionFailed if the server's key is no longer allowed."""
        if (why := curve_client.revocation_reason(monotonic_ns())) is not None:
            self._disconnect()
            raise why

    def _handle_curve_event(self, curve_client: CurveClient, event: int) -> None:
        """Pass a socket event to `curve_client`, and reconnect if it wants another attempt. Raises
        RefusedError or ConnectionFailed if authentication has failed."""
        if (error := curve_client.on_socket_event(event)) is not None:
            raise error
        if curve_client.reconnect_at is not None:
            self._disconnect()
            self._dial()

    def _connect_timeout_text(self, seconds: float) -> str:
        if self._down_since is None:
            return f"{self.address} accepted the connection but sent no welcome in {seconds:g} s."
        return f"No server at {self.address} (waited {seconds:g} s): is the job running there?"
