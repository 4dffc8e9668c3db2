"""Copies of single files and of their metadata, and how they are written back. All functions raise
OSError."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Sequence
from contextlib import suppress

from engine.record import Record
from engine.storage.files import read_at, sync_file, write_at
from engine.testing.crash.contents import data_chunks


class Metadata(Record):
    mode: int
    user: int
    group: int
    times: tuple[int, int]
    """Times of access and of modification, in nanoseconds."""
    extended: Sequence[tuple[str, bytes]]

    @classmethod
    def of(cls, path: str) -> Metadata:
        stats = os.lstat(path)
        times = stats.st_atime_ns, stats.st_mtime_ns
        return cls(stats.st_mode, stats.st_uid, stats.st_gid, times, [*_extended(path).items()])

    def apply(self, path: str) -> None:
        """Give a file this metadata. The times of another user's file cannot be set."""
        now = Metadata.of(path)
        if (now.user, now.group) != (self.user, self.group):
            os.lchown(path, self.user, self.group)
        if dict(now.extended) != dict(self.extended):
            _set_extended(path, dict(self.extended))
        if os.lstat(path).st_mode != self.mode:
            os.chmod(path, stat.S_IMODE(self.mode))
        if now.times[1] != self.times[1]:
            with suppress(PermissionError):
                os.utime(path, ns=self.times, follow_symlinks=False)


def _extended(path: str) -> dict[str, bytes]:
    if hasattr(os, "listxattr") and hasattr(os, "getxattr"):
        with suppress(OSError):
            names = os.listxattr(path, follow_symlinks=False)
            return {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
    return {}


def _set_extended(path: str, wanted: dict[str, bytes]) -> None:
    if hasattr(os, "setxattr") and hasattr(os, "removexattr"):
        for name in _extended(path) | wanted:
            with suppress(OSError):  # the file system of a copy may lack them
                if name in wanted:
                    os.setxattr(path, name, wanted[name], follow_symlinks=False)
                else:
                    os.removexattr(path, name, follow_symlinks=False)


def copy_file(path: str, copy: str) -> None:
    """Create a copy of anything but a folder, without its metadata. Holes stay holes."""
    stats = os.lstat(path)
    if stat.S_ISLNK(stats.st_mode):
        os.symlink(os.readlink(path), copy)
        return
    os.mknod(copy, stat.S_IFMT(stats.st_mode) | 0o600, stats.st_rdev)
    if stat.S_ISREG(stats.st_mode):
        with open(path, "rb", buffering=0) as source, open(copy, "r+b", buffering=0) as target:
            for offset, chunk in data_chunks(source.fileno(), 0, stats.st_size):
                write_at(target.fileno(), chunk, offset)
            target.truncate(stats.st_size)


def back_up(path: str, copy: str) -> None:
    """Copy a file, unless it would take over half of the free space."""
    if 2 * 512 * os.lstat(path).st_blocks > shutil.disk_usage(os.path.dirname(copy)).free:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    copy_file(path, copy)


def write_back(copy: str, size: int, path: str) -> None:
    """Cut a file to `size` and give it the data of `copy`, if that is not "". Only the parts that
    differ are written. The file is synced, since the backup is removed next."""
    if not os.access(path, os.W_OK):
        os.chmod(path, 0o600)
    with open(path, "r+b" if copy else "ab", buffering=0) as file:
        file.truncate(size)
        if copy:
            with open(copy, "rb", buffering=0) as backup:
                old, new = backup.fileno(), file.fileno()
                for offset, chunk in data_chunks(old, 0, size):
                    if read_at(new, len(chunk), offset) != chunk:
                        write_at(new, chunk, offset)
                for offset, chunk in data_chunks(new, 0, size):  # the holes of the backup
                    if (data := read_at(old, len(chunk), offset)) != chunk:
                        write_at(new, data, offset)
            sync_file(file.fileno())
