"""Health of a server process, which its loop reports and other threads read.

Probes (`probe_server`) and systemd's watchdog (`systemd`) are served by threads, so that they also
work while the main thread loads its data, and can tell that the loop is stuck.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from threading import Thread
from time import monotonic

STUCK_SECONDS = 10.0
"""Time without a report after which the loop counts as stuck."""
STALE_SECONDS = 2.0
"""Time without a report from the event loop after which the process counts as not ready, because it
may have lost its leader meanwhile."""


class Health:
    """The latest health report of a server's event loop, for other threads to read.

    Before the first report and after `suspend`, the process counts as alive but not ready.
    """

    def __init__(self, status: str) -> None:
        # One tuple, so that other threads see a whole report.
        self._report: tuple[float | None, bool, str] = (None, False, status)

    def report(self, is_ready: bool, status: str) -> None:
        """Record that the event loop is running, and whether it can serve requests. `status` is one
        line that says what the process is doing, or why it is not ready."""
        self._report = (monotonic(), is_ready, status)

    def suspend(self, status: str) -> None:
        """Record that the event loop is stopped on purpose, so that missing reports do not count as
        a hang."""
        self._report = (None, False, status)

    def liveness(self) -> tuple[bool, str]:
        """Return (True, "ok"), or (False, the reason) if the event loop is stuck."""
        blocked = _blocked(self._report[0], STUCK_SECONDS)
        return not blocked, blocked or "ok"

    def readiness(self) -> tuple[bool, str]:
        """Return whether the process can serve, and its status."""
        reported_at, is_ready, status = self._report
        blocked = _blocked(reported_at, STALE_SECONDS)
        return is_ready and not blocked, blocked or status


def _blocked(reported_at: float | None, limit: float) -> str:
    seconds = 0.0 if reported_at is None else monotonic() - reported_at
    return f"event loop blocked for {seconds:.0f} s" if seconds > limit else ""


def start_thread(name: str, target: Callable[[], None]) -> Thread:
    """Start a thread that receives no signals, since they must wake up the main thread."""
    thread = Thread(target=target, name=name, daemon=True)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return thread
