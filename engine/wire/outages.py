"""Ends an outage of a TCP connection when the link returns, and not when the kernel's timers do.

The kernel doubles its wait after each unanswered packet, so it would notice a repaired link up to
several seconds late. A connection in that state is replaced. While there is no connection, short
trial connections find the moment at which the host answers again.
"""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import suppress
from time import monotonic_ns

import zmq

from engine.runtime.system import TCP_INFO
from engine.sansio import SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND // 5
STALLED_RETRANSMITS, STALLED_MS = 2, 1000
"""A connection is stalled after this many retransmission timeouts in a row, once nothing has been
acknowledged for this long. The kernel adapts its timeout to the link, so a slow link is no stall.
"""
TRIAL_INTERVAL: Nanos = SECOND // 10
TRIALS_MAX = 4
"""Number of trials that wait at the same time, since a round trip may exceed their interval."""
TRIAL_PAUSE: Nanos = SECOND
"""Pause after a trial that the host has answered. ZeroMQ's own attempts then get answers too."""
_FIELDS = struct.Struct("=2xBB20xI28xI84xI")
"""Fields of Linux's `tcp_info`: `retransmits`, `probes`, `unacked`, `last_ack_recv` and
`notsent_bytes`. Probes take the place of retransmissions while there is no route."""


def send_state(descriptor: int) -> tuple[bool, bool]:
    """Return whether a TCP connection has unacknowledged data, and whether it is stalled. Both are
    False except on Linux, and for a descriptor that ZeroMQ has closed meanwhile."""
    info = b""
    if TCP_INFO:
        with suppress(OSError):
            view = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, descriptor)
            try:
                info = view.getsockopt(socket.IPPROTO_TCP, TCP_INFO, _FIELDS.size)
            finally:
                view.detach()
    retransmits, probes, unacked, silent_ms, unsent = _FIELDS.unpack(
        info.ljust(_FIELDS.size, b"\0")
    )
    is_stalled = max(retransmits, probes) >= STALLED_RETRANSMITS and silent_ms >= STALLED_MS
    return unacked + unsent > 0, is_stalled


class OutageWatch:
    """Tells a dialer when to drop its connection, or its attempt at one, and to dial again."""

    def __init__(self) -> None:
        self.check_at: Nanos | None = None
        """Time at which to call `must_redial`."""
        self._descriptor: int | None = None
        self._trials: list[socket.socket] = []
        self._next_trial_at: Nanos = 0
        self._was_connected = False
        """True once there has been a connection. No trials are made before."""

    def on_socket_event(self, event: int, value: int, _: str) -> None:
        if event == zmq.EVENT_CONNECTED:
            self.stop()
            self._descriptor, self._was_connected = value, True
            self.on_send()
        elif event == zmq.EVENT_DISCONNECTED:
            self.on_dial()

    def on_dial(self) -> None:
        self._descriptor = None
        if self._was_connected:
            self.on_send()

    def on_send(self) -> Nanos:
        """Schedule a check, and return its time."""
        self.check_at = monotonic_ns() + CHECK_INTERVAL
        return self.check_at

    def stop(self) -> None:
        """Stop watching, until the next connection or attempt."""
        self._close_trials()
        self._descriptor = self.check_at = None

    def must_redial(self, address: str, now: Nanos) -> bool:
        """Return whether the connection is stalled or, if there is none, whether `address`
        (tcp://IP:PORT) accepts connections again."""
        if self.check_at is None or now < self.check_at:
            return False
        if self._descriptor is None:
            return self._host_answers(address, now)
        has_unacked, is_stalled = send_state(self._descriptor)
        self.check_at = now + CHECK_INTERVAL if has_unacked else None
        return is_stalled

    def _host_answers(self, address: str, now: Nanos) -> bool:
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        try:
            if now >= self._next_trial_at:
                self._close_trials(keep=TRIALS_MAX - 1)
                self._next_trial_at = now + TRIAL_INTERVAL
                trial = socket.socket(socket.AF_INET6 if "[" in host else socket.AF_INET)
                trial.setblocking(False)
                self._trials.append(trial)
            errors = {trial.connect_ex((host.strip("[]"), int(port))) for trial in self._trials}
        except OSError:  # no descriptor is free, for example
            errors = {errno.ECONNREFUSED}
        if errors <= {errno.EINPROGRESS, errno.EALREADY}:
            self.check_at = now + TRIAL_INTERVAL // 4
            return False
        self._close_trials()
        is_open = bool(errors & {0, errno.EISCONN})
        if is_open or errno.ECONNREFUSED in errors:
            self._next_trial_at = now + TRIAL_PAUSE
        self.check_at = self._next_trial_at
        return is_open

    def _close_trials(self, keep: int = 0) -> None:
        while len(self._trials) > keep:
            self._trials.pop(0).close()
