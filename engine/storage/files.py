"""Durable file operations, and locks on directories.

A rename is atomic, but it is durable only after an fsync of the directory, and the file's content
only after an fsync of the file. `write_atomically` does all three steps. Only this module and the
compiled fsync thread may call fsync, so that "durable" means the same everywhere in the engine.
"""

from __future__ import annotations

import errno
import fcntl
import os

from engine.closeable import Closeable
from engine.errors import RefusedError
from engine.static_typing import Callable, Iterator

_PRIVATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
_READ_BYTES = 1 << 20
_FREED_BYTES = 8 << 20
"""Bytes by which `remove_in_steps` truncates a large file in each step."""
_F_FULLFSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""The `fcntl` command with which macOS syncs a file and flushes the drive's cache, which its fsync
does not do. None on other systems."""
_NOT_SUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
"""Errors of file systems without F_FULLFSYNC, such as SMB, WebDAV and ZFS."""


def sync_file(fd: int) -> None:
    """Run fsync: return when the data and size of an open file survive power loss. Raises
    OSError."""
    if _F_FULLFSYNC is None:
        os.fdatasync(fd)
    else:
        _full_sync(fd, _F_FULLFSYNC)


def sync_directory(path: str) -> None:
    """Fsync a directory: return when the names in it survive power loss. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if _F_FULLFSYNC is None:
            os.fsync(fd)
        else:
            _full_sync(fd, _F_FULLFSYNC)
    finally:
        os.close(fd)


def make_directories(path: str, mode: int = 0o777) -> None:
    """Create a directory and its missing parents, and sync them so that they survive power loss.
    Raises OSError."""
    missing, parent = [], os.path.realpath(path)
    while not os.path.lexists(parent):
        missing.append(parent)
        parent = os.path.dirname(parent)
    os.makedirs(path, mode, exist_ok=True)
    for created in missing:
        if os.access(parent := os.path.dirname(created), os.R_OK):  # else it cannot be opened
            sync_directory(parent)


def _full_sync(fd: int, command: int) -> None:
    """Sync with F_FULLFSYNC, or with fsync on a file system that does not support it.

    Every other error is raised: after an I/O error, fsync could succeed although the data is lost.
    `ext/io/file_sync.h` has the same rule for the fsync thread.
    """
    try:
        fcntl.fcntl(fd, command)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        os.fsync(fd)


def remove_tree(path: str) -> None:
    """Remove a directory that engine owns, with its content. Missing files are ignored. Raises
    OSError.

    `shutil.rmtree` is not used because its import takes 3 ms, and its protection is needed only for
    trees that other users may change.
    """
    try:
        with os.scandir(path) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    remove_tree(entry.path)
                else:
                    unlink_if_exists(entry.path)
        os.rmdir(path)
    except FileNotFoundError:
        pass


def unlink_if_exists(path: str) -> None:
    """Unlink a file unless it is missing. Raises OSError."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass


def remove_in_steps(path: str) -> None:
    """Unlink a file without delaying syncs of other files.

    Freeing hundreds of megabytes at once blocks the disk: syncs then take 40 ms for 320 MB instead
    of 0.1 ms. So a large file is truncated in steps, with a sync after each. Its name is removed
    first, durably, so that a power loss never leaves a partial file.

    Raises FileNotFoundError, OSError.
    """
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        size = os.fstat(fd).st_size
        os.unlink(path)
        if size > _FREED_BYTES:
            sync_directory(os.path.dirname(path) or ".")
        while size > _FREED_BYTES:
            size -= _FREED_BYTES
            os.ftruncate(fd, size)
            sync_file(fd)
    finally:
        os.close(fd)


def write_all(fd: int, data: bytes | bytearray | memoryview) -> None:
    """Write all of `data`, also if the system writes only a part at a time. Raises OSError."""
    with memoryview(data).cast("B") as remaining:
        while remaining:
            remaining = remaining[os.write(fd, remaining) :]


def write_at(fd: int, data: bytes | bytearray, offset: int) -> None:
    """Write all of `data` at this offset of a file. Raises OSError."""
    with memoryview(data) as remaining:
        written = 0
        while written < len(data):
            written += os.pwrite(fd, remaining[written:], offset + written)


def read_at(
    fd: int, size: int, offset: int, after_chunk: Callable[[int], None] | None = None
) -> bytes:
    """Read `size` bytes at this offset of a file, fewer only at its end. Raises OSError.

    `after_chunk` is called after every megabyte with the offset reached, to report progress.
    """
    chunks = []
    end = offset + size
    step = size if after_chunk is None else _READ_BYTES  # joining chunks takes twice the memory
    while offset < end and (chunk := os.pread(fd, min(end - offset, step), offset)):
        chunks.append(chunk)
        offset += len(chunk)
        if after_chunk is not None:
            after_chunk(offset)
    return chunks[0] if len(chunks) == 1 else b"".join(chunks)


def write_atomically(
    path: str,
    data: bytes | bytearray | memoryview | Iterator[bytes],
    *,
    sync: bool = True,
    mode: int = 0o666,
) -> None:
    """Replace the content of `path` atomically: readers see either the old content or all of
    `data`.

    `data` may be an iterator of chunks; if that raises an exception, the old content stays. With
    `sync` the new content is durable on return. `mode` is restricted by the umask.

    After an OSError `path` is unchanged, with one exception: if only the final fsync of the
    directory failed, `path` has the new content, but a power loss may undo that.
    """
    folder, name = os.path.split(path)
    temporary = os.path.join(folder, f".{name[:50]}.{os.getpid()}.{os.urandom(4).hex()}")
    fd = os.open(temporary, _PRIVATE, mode)
    try:
        try:
            for chunk in (data,) if isinstance(data, bytes | bytearray | memoryview) else data:
                write_all(fd, chunk)
            if sync:
                sync_file(fd)
        finally:
            os.close(fd)
        os.rename(temporary, path)
    except BaseException:
        unlink_if_exists(temporary)  # it was renamed if an interrupt arrived afterwards
        raise
    if sync:
        sync_directory(folder or ".")


def is_disk_full(error: OSError) -> bool:
    """Return whether an error means that the disk is full or the user's quota is used up."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


class OpenFile(Closeable):
    """Owner of a file descriptor, which is -1 while nothing is open."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        """Close the descriptor. A second call does nothing."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class DirectoryLock(Closeable):
    """Exclusive lock on a directory, held until `close` or until this process ends.

    It is an flock on the file `lock` in the directory, which also holds the owner's pid, for
    people. The file is never removed: otherwise two processes could lock two files of the same
    name. A forked child shares its parent's lock and would keep it, so it closes its copy at once.
    """

    def __init__(self, path: str) -> None:
        """Lock the directory. Raises RefusedError if another process holds the lock; OSError."""
        self.path = path
        self._fd = os.open(os.path.join(path, "lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._write_pid()
        except BlockingIOError:
            owner = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip()
            os.close(self._fd)
            raise RefusedError(
                f"{path} is in use by process {owner or '(not yet known)'}: "
                "wait until it has ended, or name another directory."
            ) from None
        except BaseException:
            os.close(self._fd)
            raise
        _held_locks.add(self)

    def _write_pid(self) -> None:
        """Write this process's pid into the lock file. Overwriting in place works even on a full
        disk. If the file is new and there is no space, the pid is left out, and the lock is still
        held."""
        text = b"%d\n" % os.getpid()
        try:
            os.pwrite(self._fd, text, 0)
            os.ftruncate(self._fd, len(text))
        except OSError as error:
            if not is_disk_full(error):
                raise

    def is_valid(self) -> bool:
        """Return whether the locked file is still the directory's file `lock`. The previous holder
        may have removed it."""
        try:
            return os.fstat(self._fd).st_ino == os.stat(os.path.join(self.path, "lock")).st_ino
        except FileNotFoundError:
            return False

    def close(self) -> None:
        """Release the lock; a second call does nothing."""
        if self in _held_locks:
            _held_locks.remove(self)
            # No LOCK_UN: that would also unlock it for a parent that shares the descriptor.
            os.close(self._fd)


_held_locks: set[DirectoryLock] = set()


def _close_inherited_locks() -> None:
    for lock in list(_held_locks):
        lock.close()


os.register_at_fork(after_in_child=_close_inherited_locks)
