"""Log lines on stderr, for processes that must continue even if stderr cannot be written.

An event is one line, `engine: TIME LEVEL TEXT`, with the time in UTC. docs/store/monitoring.md
explains the main texts.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from time import monotonic

from engine.terminal import Verbatim, message_text

STDERR = 2
REPEAT_SECONDS = 0.0 if os.environ.get("ENGINE_LOG_ALL") == "1" else 10.0
"""Shortest time between two lines of a `ThrottledLog`."""

_name = ""


def set_log_name(name: str) -> None:
    """Begin the text of all further events with `[NAME]`, for processes that share one stderr."""
    global _name
    _name = f"[{name}] "


def log_line(text: str) -> None:
    """Write `engine: TEXT` on stderr, in one system call. Never raises.

    stderr is often a file on the disk that the process itself writes to, and that may be full.
    """
    _write(f"engine: {text}")


def _write(line: str) -> None:
    if sys.__stderr__ is None:  # it was closed, and a file of the program may have its descriptor
        return
    try:
        os.write(STDERR, message_text([line], sys.__stderr__).encode())
    except OSError:
        pass


def log_info(text: str) -> None:
    """Log an event of normal operation."""
    _log_event("INFO", text)


def log_warning(text: str) -> None:
    """Log a problem that the service tolerates."""
    _log_event("WARNING", text)


def log_error(text: str) -> None:
    """Log a failure that needs an operator."""
    _log_event("ERROR", text)


def _log_event(level: str, text: str) -> None:
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    _write(Verbatim(f"engine: {now} {level} {_name}{' '.join(text.splitlines())}"))


class ThrottledLog:
    """Log of one kind of event that may repeat often: at most one line in `REPEAT_SECONDS`."""

    def __init__(self, log: Callable[[str], None] = log_warning) -> None:
        self._log = log
        self._next_line_at = 0.0
        self._count = 0
        self._worst = (0, "")

    def log(self, text: str, size: int = 0) -> None:
        """Log an event, or only count it if a line was written less than `REPEAT_SECONDS` ago.

        The next line then gives the count, and the text of the counted event with the greatest
        `size` (the latest, if sizes are equal).
        """
        self._count += 1
        if size >= self._worst[0]:
            self._worst = (size, text)
        self.flush()

    def flush(self, *, force: bool = False) -> None:
        """Write one line for the events that were counted but not logged. Unless `force` is true,
        do so only if `REPEAT_SECONDS` have passed since the last line."""
        if self._count and ((now := monotonic()) >= self._next_line_at or force):
            others = self._count - 1
            self._log(self._worst[1] + (f" (and {others} more like it)" if others else ""))
            self._next_line_at, self._count, self._worst = now + REPEAT_SECONDS, 0, (0, "")
