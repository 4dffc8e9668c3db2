"""Asks the kernel which files a process has mapped or open, and whether others write to them."""

from __future__ import annotations

import fcntl
import mmap
import os
import signal
import stat
import struct
from collections.abc import Iterator
from contextlib import suppress

from engine.testing.crash.folders import inode_of
from engine.testing.crash.system_calls import call_libc
from engine.testing.crash.tracer import StoppedCall

MAP_FIXED, IN_MODIFY, INOTIFY_EVENT = 0x10, 2, struct.Struct("iI8x")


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


def make_mappings_private() -> None:
    """Replace each writable, shared mapping of a named file in this process by a private one. A
    forked function can then store into it without changing the file."""
    with open("/proc/self/maps", "rb") as file:
        rows = [line[:-1].split(maxsplit=5) for line in file]
    for addresses, permissions, offset, *_, path in rows:
        if permissions == b"rw-s" and os.path.isfile(path):
            start, end = (int(one, 16) for one in addresses.split(b"-"))
            with open(path, "rb") as file:
                modes = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | MAP_FIXED
                call_libc("mmap", start, end - start, *modes, file.fileno(), int(offset, 16))


def files_open_for_writing() -> dict[int, tuple[int, int]]:
    """Return the inode of each named file that this process can write to, by descriptor."""
    found = {}
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            is_named = stat.S_ISREG((stats := os.fstat(fd)).st_mode) and stats.st_nlink
            if is_named and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE:
                found[fd] = inode_of(stats)
    return found


def has_writers(fd: int) -> bool:
    """Return whether some process may have a file open or mapped for writing."""
    try:
        _take_lease(fd)
    except OSError:
        return True
    return False


def is_surely_written(path: str) -> bool:
    """Return whether the kernel confirms that a process has a file open or mapped for writing. It
    does so only for the user's own files."""
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        try:
            _take_lease(file.fileno())
        except BlockingIOError:
            return True
    return False


def _take_lease(fd: int) -> None:
    """Take and release a read lease, which the kernel refuses while the file has writers."""
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # unlike SIGIO, it is ignored by default
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)


class WriteWatch:
    """Notices the system calls of any process that write to chosen files. Unlike a file's time of
    modification, it ignores stores into mappings."""

    def __init__(self) -> None:
        self._fd = -1
        self._inodes: dict[int, tuple[int, int]] = {}

    def add(self, path: str, inode: tuple[int, int]) -> None:
        if self._fd < 0:
            self._fd = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
        self._inodes[call_libc("inotify_add_watch", self._fd, os.fsencode(path), IN_MODIFY)] = inode

    def written(self) -> set[tuple[int, int]]:
        """Return the inodes of the files that were written to since the last call."""
        watches = set[int]()
        with suppress(BlockingIOError):
            while self._inodes:
                events = INOTIFY_EVENT.iter_unpack(os.read(self._fd, 1 << 12))
                watches.update(watch for watch, mask in events if mask & IN_MODIFY)
        return {self._inodes[watch] for watch in watches}
