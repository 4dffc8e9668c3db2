"""Log lines on stderr, for processes that must continue even if stderr cannot be written."""

from __future__ import annotations

import os
from datetime import UTC, datetime

STDERR = 2


def log_line(text: str) -> None:
    """Write `engine: TEXT` as one line on stderr, in one system call. Never raises.

    stderr is often a file on the disk that the process itself writes to, and that may be full.
    """
    line = f"engine: {text}\n".encode("utf-8", "backslashreplace")
    try:
        os.write(STDERR, line)
    except OSError:
        pass


def log_event(text: str) -> None:
    """Write a line with a timestamp to stderr; errors are ignored, for example on a full disk."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    log_line(f"{now} {text}")
