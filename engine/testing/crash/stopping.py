"""Stops a crash test at a signal, but never while it cleans up or saves its evidence."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class Stopper:
    """Turns a request to stop into a KeyboardInterrupt inside an `interruptible` block."""

    def __init__(self) -> None:
        self.is_requested = self._is_interruptible = False

    def request(self) -> None:
        """Interrupt the current block, or else the next one. Call it from a signal handler."""
        self.is_requested = True
        if self._is_interruptible:
            self._is_interruptible = False
            raise KeyboardInterrupt

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        self._is_interruptible = True
        try:
            if self.is_requested:
                self.request()
            yield
        finally:
            self._is_interruptible = False
