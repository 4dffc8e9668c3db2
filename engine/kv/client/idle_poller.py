"""Background thread that polls the connection of an idle `Store`, so that the client learns of
membership changes even while it makes no requests."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from engine.kv.client.connection import signals_blocked
from engine.runtime.forks import process_identity

PAUSE_MIN, PAUSE_MAX = 0.01, 0.5
"""Shortest and longest pause between two polls, in seconds. The pause is short after any activity,
since a handshake takes several polls."""


class IdlePoller:
    """Thread that calls the bound method `poll` repeatedly, until `close` is called or the method's
    object is garbage-collected. `poll` returns whether there was any input, which shortens the next
    pause."""

    def __init__(self, poll: Callable[[], bool]) -> None:
        self._poll, self._process = weakref.WeakMethod(poll), process_identity()
        self._is_open = threading.Lock()
        self._is_open.acquire()
        self._thread = threading.Thread(target=self._run, name="store members", daemon=True)

    def start(self) -> None:
        """Start the thread. If the process cannot create another thread, go without: the client
        then learns of new members only during requests."""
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
