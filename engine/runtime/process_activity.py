"""Reads from /proc whether a process runs, waits for a core, sleeps or is stopped."""

from __future__ import annotations

import os

_READ_BYTES = 1024


def read_activity(pid: int) -> tuple[str, int, int] | None:
    """Return (state letter, ns on a core, ns waiting for one) of the process's main thread.

    Returns None if the process has ended or the system has no /proc. Both times are 0 if the kernel
    keeps no scheduler statistics.
    """
    try:
        # The name of the process comes before the state, and may contain parentheses.
        state = _read(f"/proc/{pid}/task/{pid}/stat").rpartition(b")")[2].split()[0].decode()
    except (OSError, IndexError):
        return None
    try:
        running, waiting = map(int, _read(f"/proc/{pid}/schedstat").split()[:2])
    except (OSError, ValueError):
        running = waiting = 0
    return state, running, waiting


def maps_file(pid: int, path: str) -> bool:
    """Return whether a process of this computer has this file mapped into its memory."""
    try:
        with open(f"/proc/{pid}/maps", "rb") as file:
            return os.fsencode(os.path.realpath(path)) in file.read()
    except OSError:
        return False


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, _READ_BYTES)
    finally:
        os.close(fd)
