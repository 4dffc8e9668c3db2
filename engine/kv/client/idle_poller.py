"""Thread that lets an idle `Store` follow its members, since no caller steps its connection."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from engine.kv.client.connection import signals_blocked
from engine.runtime.forks import process_identity

PAUSE_MIN, PAUSE_MAX = 0.01, 0.5
"""Seconds between two polls. The pause is short during a handshake, which takes several."""


class IdlePoller:
    """Calls a method again and again, until `close` or the end of its object. The method returns
    whether anything has happened."""

    def __init__(self, poll: Callable[[], bool]) -> None:
        self._poll, self._process = weakref.WeakMethod(poll), process_identity()
        self._is_open = threading.Lock()
        self._is_open.acquire()
        self._thread = threading.Thread(target=self._run, name="store members", daemon=True)

    def start(self) -> None:
        """Start the thread. If the process can have no more, only requests follow the members."""
        with signals_blocked(), suppress(RuntimeError):
            self._thread.start()

    def close(self) -> None:
        """End the thread, and wait for it."""
        if self._process != process_identity():
            return
        with suppress(RuntimeError):  # it was closed before
            self._is_open.release()
        is_other = self._thread.is_alive() and threading.get_ident() != self._thread.ident
        if is_other and not sys.is_finalizing():
            self._thread.join()

    def _run(self) -> None:
        pause = PAUSE_MAX
        while not self._is_open.acquire(timeout=pause) and (poll := self._poll()) is not None:
            pause = PAUSE_MIN if poll() else min(2 * pause, PAUSE_MAX)
            del poll
