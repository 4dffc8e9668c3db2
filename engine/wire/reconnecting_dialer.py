"""Non-blocking client endpoint that reconnects by itself, for event loops.

The handshake and its rules are described in `engine.wire.endpoint`.
"""

from __future__ import annotations

from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import zmq

from engine.errors import ConnectionFailed, EngineError
from engine.sansio import POLL_FRAMES_MAX, Event, LinkChanged, Nanos, Received, earliest, peer
from engine.wire.addresses import host_name_in, with_host
from engine.wire.connection import Connection, too_many_connections
from engine.wire.frames import encode_frame
from engine.wire.handshake import Welcome
from engine.wire.monitored_socket import FULL

if TYPE_CHECKING:
    from engine.kernels.zmq_frames import HeartbeatThread
    from engine.wire.curve_client import CurveClient
    from engine.wire.host_names import HostName
    from engine.wire.outages import OutageWatch

HELLO_RETRY: Nanos = 250_000_000
"""Interval at which the handshake's `Hello` is repeated until the listener accepts it. A hello may
be lost, and a listener that has refused may accept later."""
RECONNECT_DELAY: Nanos = 250_000_000
"""Delay before reconnecting to a listener that had too many connections. ZeroMQ does not reconnect
by itself after that refusal."""
NAME_CHECK_MIN, NAME_CHECK_MAX = 1_000_000, 250_000_000
"""Shortest and longest interval, in nanoseconds, between checks of a host name's addresses. The
interval doubles after each check while the host is unreachable."""
NEXT_ADDRESS_DELAY: Nanos = 2_500_000_000
"""Time without a connection after which the next address of a host name is tried."""


class ReconnectingDialer(Connection):
    """Non-blocking client that keeps one connection to a server, across restarts and failures of
    that server.

    It connects to `address`, but its messages and events identify the server as `name` (see
    `engine.sansio.peer`). If the listener has restarted or expired the link, the handshake is
    repeated. `last_error` says why the listener refuses this client, and is None otherwise. While
    there is no connection, a host name is resolved repeatedly.
    """

    more_events = zmq.EVENT_CONNECTED

    def __init__(self, address: str, *, name: str = "", **identity: Any) -> None:
        super().__init__(address, name=name, **identity)
        self.peer = peer(name or address)
        self._expected_cluster = self.cluster
        self.last_error: EngineError | None = None
        self._connected = False
        self._hello_sent_at: Nanos = 0
        self._reconnect_at: Nanos | None = None
        self._events: list[Event] = []
        self._heartbeat: tuple[HeartbeatThread, object] | None = None
        self._host: HostName | None = None
        self._name_check_at = self._next_address_at = 0
        self._name_check_interval = NAME_CHECK_MIN
        self._outages: OutageWatch | None = None
        if address.startswith("tcp://") and self._hello.role in ("replica", "client"):
            from engine.wire import outages  # only needed with TCP

            self._outages = outages.OutageWatch()
            self._monitored.on_event = self._outages.on_socket_event
        if name := host_name_in(address):
            from engine.wire.host_names import host_name  # only needed with names

            self._host, self._target = host_name(name), ""
            self._follow_host_name(self._host)
        else:
            self._dial()
        self.wake_at = self._next_wakeup()
        """Time at which to call `poll` even if nothing arrives."""

    def _next_wakeup(self) -> Nanos | None:
        if self._reconnect_at is not None:
            return self._reconnect_at
        waiting = self._connected and self.link is None
        wake_at = self._hello_sent_at + HELLO_RETRY if waiting else None
        if self._host is not None and not self._connected:
            wake_at = self._name_check_at
        if self._outages is not None:
            wake_at = earliest(wake_at, self._outages.check_at)
        return wake_at if self._curve is None else earliest(wake_at, self._curve.wake_at)

    def poll(self, frames: int = POLL_FRAMES_MAX) -> list[Event]:
        """Advance the connection and its handshake without blocking. Return the events: up to
        `frames` received messages, and a `LinkChanged` whenever the server has become reachable or
        unreachable."""
        for event in self._monitored.events():
            if event == zmq.EVENT_CONNECTED:
                continue
            self._drop_link()
            self._connected = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
            self._hello_sent_at = 0
            if self._connected:
                self._next_address_at = 0
            if event == FULL:
                self.last_error = too_many_connections(self.address)
                self._reconnect_at = monotonic_ns() + RECONNECT_DELAY
            elif self._curve is not None:
                self.last_error = self._curve.on_socket_event(event) or self.last_error
        if self._reconnect_at is not None and monotonic_ns() >= self._reconnect_at:
            self.last_error = None  # the next attempt will show whether the listener is still full
            self._disconnect()
            self._dial()
        if self._outages is not None and self._outages.must_redial(self._target, monotonic_ns()):
            self._disconnect()
            self._drop_link()
            self._connected = False
            self._dial()
        if self._curve is not None:
            self._check_server_key(self._curve)
        if self._host is not None and not self._connected:
            self._follow_host_name(self._host)
        while frames > 0 and (value := self._receive_nowait()) is not None:
            self._events.append(Received(self.peer, value))
            frames -= 1
        if self._connected and self.link is None:
            now = monotonic_ns()
            if now >= self._hello_sent_at + HELLO_RETRY:
                self._hello_sent_at = now
                self._send_hello()
        self.wake_at = self._next_wakeup()
        events, self._events = self._events, []
        return events

    def _check_server_key(self, curve_client: CurveClient) -> None:
        """Disconnect from the server if its key is no longer allowed. Reconnect if `curve_client`
        has scheduled an attempt, and its time has come."""
        now = monotonic_ns()
        if (why := curve_client.revocation_reason(now)) is not None:
            self._disconnect()
            self._drop_link()
            self._connected, self.last_error = False, why
        if curve_client.reconnect_at is not None and now >= curve_client.reconnect_at:
            self._disconnect()
            self._dial()

    def _follow_host_name(self, host: HostName) -> None:
        """Switch to another IP address of the host name if the name no longer resolves to the
        current one, or if the current one has not answered for `NEXT_ADDRESS_DELAY`."""
        now = monotonic_ns()
        if now < self._name_check_at:
            return
        self._name_check_at = now + self._name_check_interval
        self._name_check_interval = min(2 * self._name_check_interval, NAME_CHECK_MAX)
        self._next_address_at = self._next_address_at or now + NEXT_ADDRESS_DELAY
        host.refresh()
        targets = [with_host(self.address, ip) for ip in host.addresses]
        if not targets:
            self.last_error = ConnectionFailed(host.error) if host.error else None
            return
        if self._target not in targets:
            target, self.last_error = targets[0], None
        elif len(targets) > 1 and now >= self._next_address_at:
            target = targets[targets.index(self._target) - len(targets) + 1]
        else:
            return
        self._disconnect()
        self._target, self._next_address_at = target, 0
        self._dial()

    def _dial(self) -> None:
        self._reconnect_at = None
        super()._dial()
        if self._outages is not None:
            self._outages.on_dial()

    def _send_message(self, value: object) -> bool:
        if self._outages is not None and self._outages.check_at is None:
            self.wake_at = earliest(self.wake_at, self._outages.on_send())
        return super()._send_message(value)

    def send(self, value: object) -> bool:
        """Hand a message to ZeroMQ without blocking. Return False if the message is lost, because
        the handshake is not complete or the queue is full."""
        return self.link is not None and self._send_message(value)

    def set_heartbeat(self, thread: HeartbeatThread, message: object) -> None:
        """Set the message that the heartbeat `thread` sends to this server while the connection is
        up. None turns heartbeats off."""
        self._stop_heartbeat()
        self._heartbeat = None if message is None else (thread, message)
        if self._heartbeat is not None and self.link is not None:
            thread.set_frame(self._frames, encode_frame(message, self.cluster, self._link_number))

    def _stop_heartbeat(self) -> None:
        """Stop the heartbeat thread from using this socket, until the next handshake succeeds."""
        if self._heartbeat is not None:
            self._heartbeat[0].set_frame(self._frames, b"")

    def _disconnect(self) -> None:
        self._stop_heartbeat()
        if self._outages is not None:
            self._outages.stop()
        super()._disconnect()

    def close(self, linger_ms: int = 0) -> None:
        self._stop_heartbeat()
        if self._outages is not None:
            self._outages.stop()
        super().close(linger_ms)

    def _on_welcome(self, cluster: int, number: int, welcome: Welcome) -> None:
        super()._on_welcome(cluster, number, welcome)
        if self.link is not None:
            self.last_error = None
            self._events.append(LinkChanged(self.peer, True))
            if self._heartbeat is not None:
                self.set_heartbeat(*self._heartbeat)

    def _on_refused(self, error: EngineError, *, link_unknown: bool = False) -> None:
        self._drop_link()
        if link_unknown:
            # The server restarted, or expired the link: send a new hello at once.
            self._hello_sent_at = 0
        else:
            self.last_error = error

    def _drop_link(self) -> None:
        self._stop_heartbeat()
        if self.link is not None:
            self._events.append(LinkChanged(self.peer, False))
        self.link, self._link_number, self._trusted = None, 0, self._token is None
        self.cluster = self._expected_cluster  # a restarted server may have another cluster number


class ControlDialer(ReconnectingDialer):
    """Dialer of a control connection: see `engine.sansio.control`."""

    _unsent: object = None

    def send(self, value: object) -> bool:
        is_sent = super().send(value)
        self._unsent = None if is_sent else value
        return is_sent

    def poll(self, frames: int = POLL_FRAMES_MAX) -> list[Event]:
        events = super().poll(frames)
        if self._unsent is not None:
            self.send(self._unsent)
        return [event for event in events if type(event) is Received]
