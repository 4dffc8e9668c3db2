"""Shows on stderr what a crash test is doing: as one line on a terminal, or as lines of a log."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from engine.terminal import can_redraw, print_notice, print_progress, redraw_line

TERMINAL_SECONDS, LOG_SECONDS = 0.25, 5.0


class Progress:
    """The `status` of a test, which is printed at intervals during a `shown` block."""

    def __init__(self) -> None:
        self.status = ""
        self._is_drawn = False

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Print the status from a timer, so that a slow program or check does not delay it. A
        thread would not be safe, since the test forks."""
        began, is_terminal = time.monotonic(), can_redraw()

        def show(*_: object) -> None:
            # RuntimeError means that the timer has interrupted another write to stderr.
            with suppress(OSError, RuntimeError):
                if self.status and is_terminal:
                    self._is_drawn = True
                    redraw_line(self.status)
                elif self.status:
                    print_progress(f"{time.monotonic() - began:.0f} s: {self.status}")

        interval = TERMINAL_SECONDS if is_terminal else LOG_SECONDS
        handler = signal.signal(signal.SIGALRM, show)
        signal.setitimer(signal.ITIMER_REAL, interval, interval)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, handler)
            self.clear()

    def clear(self) -> None:
        """Remove the status, so that other messages begin on an empty line."""
        self.status = ""
        if self._is_drawn:
            self._is_drawn = False
            redraw_line("")

    def notice(self, text: str) -> None:
        self.clear()
        print_notice(text)
