"""File system interface of the write-ahead log and the snapshots, and its real implementation.

The interface offers one flat directory of files that are read and written at offsets. Written data
is visible to every later read at once, and survives power loss after `File.sync`; created, renamed
and removed names are durable only after `Directory.sync`. The simulator has its own implementation
(`engine.testing.simulator`).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from engine.storage import files

IOV_MAX = 1024
"""Maximum number of buffers in one system call."""
UNLIMITED = 1 << 62
"""Value that `free_bytes` returns for a disk whose size is unknown."""


class File(Protocol):
    """An open file."""

    def size(self) -> int:
        """Return the size in bytes."""

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, fewer only at the end of the file. Raises OSError."""

    def write(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write all buffers, one after another; the file grows as needed. Raises OSError."""

    def sync(self) -> None:
        """Return when written data survives power loss. After an OSError its state is unknown."""

    def close(self) -> None: ...


class Directory(Protocol):
    """One flat directory; names contain no slashes."""

    def names(self) -> list[str]:
        """Return all names, sorted."""

    def create(self, name: str) -> File:
        """Create a file and open it. Raises FileExistsError, OSError."""

    def open(self, name: str) -> File:
        """Open an existing file. Raises FileNotFoundError, OSError."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file; an existing file `new` is replaced."""

    def remove(self, name: str) -> None:
        """Remove a file, which no thread may be reading; slow for large ones. Raises
        FileNotFoundError, OSError."""

    def sync(self) -> None:
        """Return when changes of names survive power loss."""

    def free_bytes(self) -> int:
        """Return the free space of its disk, which other programs may share. Raises OSError."""


class LocalFile(files.OpenFile):
    """A `File` in the real file system, accessed through a descriptor."""

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def read(self, offset: int, size: int) -> bytes:
        return files.read_at(self._fd, size, offset)

    def write(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        if len(buffers) > IOV_MAX:
            for begin in range(0, len(buffers), IOV_MAX):
                batch = buffers[begin : begin + IOV_MAX]
                self.write(offset, batch)
                offset += sum(map(len, batch))
            return
        size = sum(map(len, buffers))
        written = os.pwritev(self._fd, buffers, offset)
        if written < size:
            files.write_at(self._fd, b"".join(buffers)[written:], offset + written)

    def sync(self) -> None:
        files.sync_file(self._fd)


class LocalDirectory(files.OpenFile):
    """A `Directory` in the real file system, which must exist."""

    def __init__(self, path: str) -> None:
        super().__init__(-1)
        self.path = path

    def names(self) -> list[str]:
        return sorted(os.listdir(self.path))

    def create(self, name: str) -> LocalFile:
        return self._open(name, os.O_CREAT | os.O_EXCL)

    def open(self, name: str) -> LocalFile:
        return self._open(name, 0)

    def _open(self, name: str, flags: int) -> LocalFile:
        path = os.path.join(self.path, name)
        return LocalFile(os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600))

    def rename(self, old: str, new: str) -> None:
        os.rename(os.path.join(self.path, old), os.path.join(self.path, new))

    def remove(self, name: str) -> None:
        files.remove_in_steps(os.path.join(self.path, name))

    def sync(self) -> None:
        files.sync_directory(self.path)

    def free_bytes(self) -> int:
        stats = os.statvfs(self.path)
        # Some network and FUSE file systems report no size at all.
        return stats.f_bavail * stats.f_frsize if stats.f_blocks else UNLIMITED

    def used_bytes(self) -> int:
        """Return the disk space that the files in the directory occupy. Raises OSError."""
        total = 0
        with os.scandir(self.path) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):  # deleted during the scan
                    total += entry.stat().st_blocks * 512
        return total

    def fileno(self) -> int:
        """Return a descriptor of the directory, so that other threads can sync it; open until
        `close`."""
        if self._fd < 0:
            self._fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        return self._fd
