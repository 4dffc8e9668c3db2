"""Notifications to systemd, for units of `Type=notify`: datagrams to `$NOTIFY_SOCKET`."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from threading import Event, Thread

from engine.runtime.health import Health, start_thread
from engine.runtime.stderr_log import log_warning

VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
INTERVAL_SECONDS = 1.0
"""Longest time between two looks at the health of the process."""
EXTENSION_USEC = 30_000_000
"""Extension of the unit's start timeout, in microseconds, that the process requests repeatedly
until it is ready."""
SEND_SECONDS = 1.0
"""Longest wait for space in the queue of the socket."""


def without_systemd(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables without systemd's notification variables, so that a child
    process cannot notify systemd in place of its parent."""
    return {name: value for name, value in variables.items() if name not in VARIABLES}


class SystemdNotifier:
    """Context manager whose thread keeps systemd informed. It does nothing without
    `$NOTIFY_SOCKET`.

    The thread sends the status line of `health`, extends the start timeout until `ready` is called,
    and feeds the watchdog unless the event loop is stuck.
    """

    def __init__(self, health: Health) -> None:
        self._health = health
        path = os.environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        self._watchdog_seconds = _watchdog_seconds()
        self._socket: socket.socket | None = None
        self._thread: Thread | None = None
        self._closed = Event()
        self._is_starting = True
        self._has_failed = False

    def __enter__(self) -> SystemdNotifier:
        if self._address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.settimeout(SEND_SECONDS)
            self._thread = start_thread("systemd", self._run)
        return self

    def __exit__(self, *error: object) -> None:
        self._closed.set()
        if self._thread is not None and self._socket is not None:
            self._thread.join()
            self._socket.close()

    def ready(self) -> None:
        """Report that the start is complete."""
        self._is_starting = False
        self._send("READY=1")

    def stopping(self) -> None:
        """Report that the process is about to exit."""
        self._is_starting = False
        self._health.suspend("stopping")
        self._send("STOPPING=1", "STATUS=stopping")

    def _run(self) -> None:
        interval = min(INTERVAL_SECONDS, self._watchdog_seconds / 4 or INTERVAL_SECONDS)
        last_status = ""
        while True:
            fields = []
            if (status := self._health.readiness()[1]) != last_status:
                fields.append(f"STATUS={status}")
                last_status = status
            if self._is_starting:
                fields.append(f"EXTEND_TIMEOUT_USEC={EXTENSION_USEC}")
            if self._watchdog_seconds and self._health.liveness()[0]:
                fields.append("WATCHDOG=1")
            if fields:
                self._send(*fields)
            if self._closed.wait(interval):
                return

    def _send(self, *fields: str) -> None:
        if self._socket is None:
            return
        try:
            self._socket.sendto("\n".join(fields).encode(), self._address)
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:
                log_warning(f"systemd cannot be notified at $NOTIFY_SOCKET: {error}")
            self._has_failed = True


def _watchdog_seconds() -> float:
    """Return the timeout of the watchdog, or 0 if this process has none."""
    microseconds, own_pid = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    if not microseconds.isdecimal() or os.environ.get("WATCHDOG_PID", own_pid) != own_pid:
        return 0.0
    return int(microseconds) / 1e6
