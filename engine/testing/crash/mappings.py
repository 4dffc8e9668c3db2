"""Asks the kernel which files a process has mapped, and whether a file is still open for
writing."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator

from engine.testing.crash.tracer import StoppedCall


def mapped_files(call: StoppedCall) -> Iterator[tuple[str, int]]:
    """Yield (path, file offset) of each shared mapping in the address range that a system call
    refers to."""
    first = call.number("address")
    last = first + call.number("length")
    with open(f"{call.proc}/maps", "rb") as lines:
        for line in lines:
            addresses, permissions, offset, *_, path = line[:-1].split(maxsplit=5)
            start, end = (int(one, 16) for one in addresses.split(b"-"))
            if permissions.endswith(b"s") and start < last and first < end:
                yield os.fsdecode(path), int(offset, 16) + max(0, first - start)


def has_writers(fd: int) -> bool:
    """Return whether some process may have a file open or mapped for writing. The test is to take a
    read lease, which the kernel refuses in that case."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return True
    return False
