"""Reads from /proc what a process does and which resources it uses."""

from __future__ import annotations

import os
from time import process_time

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


def read_usage(pid: int) -> tuple[float, int, int] | None:
    """Return (processor seconds, resident bytes, their peak) of a process, or None if it has ended
    or the system has no /proc. The seconds include those of children that it has waited for."""
    try:
        ticks = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[11:15]
        with open(f"/proc/{pid}/status", "rb") as file:
            rows = {row[0]: row[1:] for row in map(bytes.split, file) if row}
        resident, peak = (int(rows[name][0]) * 1024 for name in (b"VmRSS:", b"VmHWM:"))
    except (OSError, KeyError):  # a zombie has no memory
        return None
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), resident, peak


def maps_file(pid: int, path: str) -> bool:
    """Return whether a process of this computer has this file mapped into its memory."""
    try:
        with open(f"/proc/{pid}/maps", "rb") as file:
            return os.fsencode(os.path.realpath(path)) in file.read()
    except OSError:
        return False


def own_usage() -> dict[str, int]:
    """Return the processor time, memory and file descriptors of this process, for a monitor on
    another host. The result is empty if the system has no /proc or no descriptor is left."""
    try:
        pages = int(_read("/proc/self/statm").split()[1])
        # Since Linux 6.2 the size is the number of entries, which saves listing thousands of them.
        descriptors = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd")) - 1
    except OSError:
        return {}
    return {
        "process_cpu_ms": int(process_time() * 1000),
        "process_resident_bytes": pages * os.sysconf("SC_PAGE_SIZE"),
        "process_open_fds": descriptors,
    }


def _read(path: str) -> bytes:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, _READ_BYTES)
    finally:
        os.close(fd)
