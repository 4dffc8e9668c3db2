"""Progress pages: shared memory in which workers publish their progress without any messages.

The coordinator and all workers map one file, which has a page for each worker. A page has 16
unsigned 64-bit counters in native byte order. A worker writes its own page directly, from Python or
from compiled code, and the coordinator reads it. There are no locks, so some of the counters that
it reads may be newer than others. `engine.mapreduce.progress` defines what they mean.
"""

from __future__ import annotations

import mmap
import os

from engine.runtime.system import allocate_file
from engine.storage.files import unlink_if_exists

WORDS = 16
PAGE_BYTES = WORDS * 8


class ProgressPages:
    """Memory-mapped file with one page of progress counters for each worker. A view from `slot`
    keeps the file mapped, even after `close`."""

    def __init__(self, fd: int, size: int) -> None:
        self._words = memoryview(mmap.mmap(fd, size)).cast("Q")
        self.slots = size // PAGE_BYTES

    @classmethod
    def create(cls, path: str, slots: int) -> ProgressPages:
        """Create the file with all counters at 0, replacing any older file at this path. Processes
        that have mapped the older file are not affected.

        Raises OSError, for example when the disk is full.
        """
        assert slots > 0, slots
        unlink_if_exists(path)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            _allocate(fd, path, slots * PAGE_BYTES)
            return cls(fd, slots * PAGE_BYTES)
        except BaseException:
            os.unlink(path)
            raise
        finally:
            os.close(fd)

    @classmethod
    def attach(cls, path: str) -> ProgressPages:
        """Map a file that another process created. Raises OSError."""
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            return cls(fd, os.fstat(fd).st_size)
        finally:
            os.close(fd)

    def slot(self, index: int) -> memoryview:
        """Return one worker's page as a writable view of 16 counters of 64 bits."""
        assert 0 <= index < self.slots, index
        return self._words[index * WORDS : (index + 1) * WORDS]

    def read(self, index: int) -> tuple[int, ...]:
        """Return the current counters of one worker's page."""
        return tuple(self.slot(index))

    def close(self) -> None:
        """Give up the mapping. The memory is released when the last view from `slot` is gone."""
        self._words = memoryview(b"").cast("Q")
        self.slots = 0


def _allocate(fd: int, path: str, size: int) -> None:
    """Allocate the disk space now: on a full disk, writing to a hole in a mapped file raises
    SIGBUS."""
    try:
        allocate_file(fd, size)
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
