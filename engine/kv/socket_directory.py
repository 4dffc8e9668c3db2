"""Folder for the sockets of a cluster on this machine, used by one cluster at a time.

It is in the folder for temporary files, since the path of a socket must be short. The supervisor
holds a lock (flock) on the folder itself, which also keeps systemd-tmpfiles from removing it
because of its age. Other cleaners may still remove it; then `SocketDirectory.ensure_exists` creates
it again.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from contextlib import suppress

from engine.errors import RefusedError, UsageError
from engine.runtime.stderr_log import log_warning
from engine.storage.files import is_disk_full
from engine.storage.filesystem import LocalDirectory
from engine.wire.addresses import private_address

FREE_BYTES_MIN = 16 << 20
SPARE = ".sockets"
"""Name of an empty folder that is kept inside a store's folder. If the disk is too full to create
the socket folder, this one is renamed to take its place."""


class SocketDirectory:
    """Socket folder at `path` that this process has locked. Use `create` or `acquire` to get
    one."""

    def __init__(self, path: str, descriptor: int) -> None:
        self.path, self._descriptor = path, descriptor

    @classmethod
    def create(cls) -> SocketDirectory:
        """Create a folder with a unique name. Raises UsageError if that is not possible."""
        path = create_socket_directory()
        descriptor = _create_and_lock(path)
        assert descriptor is not None, "the name is unique"
        return cls(path, descriptor)

    @classmethod
    def acquire(cls, path: str, spare: str = "") -> SocketDirectory | None:
        """Lock the socket folder at `path`, and create it first if it is missing. If the disk is
        full, the empty folder `spare` is renamed to `path` instead.

        Returns None if another cluster uses the folder, or if it cannot be created. Raises
        RefusedError if other users can access it.
        """
        try:
            if spare:
                _create_with_spare(path, spare)
            descriptor = _create_and_lock(path)
        except OSError:
            return None
        if descriptor is None:
            return None
        return cls(path, descriptor)

    def ensure_exists(self) -> None:
        """Create the folder again if it was removed. Raises OSError or RefusedError."""
        if _is_same_directory(self._descriptor, self.path):
            return
        descriptor = _create_and_lock(self.path)
        if descriptor is None:
            raise RefusedError(
                f"{self.path} was removed and is used by another store: stop this one and start "
                "it again."
            )
        os.close(self._descriptor)
        self._descriptor = descriptor

    def remove(self) -> None:
        """Remove the folder with its content, after all replicas have stopped, and release the
        lock. On a full disk it stays, since the next start could not create it."""
        if self._descriptor < 0:
            return
        try:
            self.ensure_exists()
            if LocalDirectory(self.path).free_bytes() >= FREE_BYTES_MIN:
                remove_socket_directory(self.path)
        except OSError, RefusedError:
            pass  # the folder is gone, or another cluster uses it
        os.close(self._descriptor)
        self._descriptor = -1


def create_socket_directory() -> str:
    """Create a private folder for sockets, with a short unique name. Raises UsageError."""
    try:
        return os.path.dirname(private_address().removeprefix("ipc://"))
    except OSError as error:
        raise UsageError(
            f"The folder for sockets, {error.filename}, cannot be created ({error.strerror}): free "
            "a few kilobytes on its disk."
        ) from None


def remove_socket_directory(path: str) -> None:
    """Remove a socket folder, if it exists. If that fails, the folder stays and a message is
    logged."""
    try:
        for name in os.listdir(path):
            os.unlink(os.path.join(path, name))
        os.rmdir(path)
    except FileNotFoundError:
        pass  # a cleaner has removed it
    except OSError as error:
        log_warning(f"{path} could not be removed: {error.strerror}")


def has_listener(address: str) -> bool:
    """Return whether a process listens at a socket on this machine. The socket of a dead process
    refuses connections at once."""
    import socket

    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        path = address.removeprefix("ipc://")
        return probe.connect_ex(path) not in (errno.ENOENT, errno.ECONNREFUSED)


def _create_with_spare(path: str, spare: str) -> None:
    """Create the folder `path`, or on a full disk rename the empty folder `spare` to it. Then try
    to create `spare` for the next start. Raises OSError."""
    try:
        os.mkdir(path, 0o700)
    except OSError as error:
        if is_disk_full(error):
            os.chmod(spare, 0o700)
            os.rename(spare, path)
    with suppress(OSError):
        os.mkdir(spare, 0o700)


def _create_and_lock(path: str) -> int | None:
    """Create a folder if it is missing and lock it. Returns its descriptor, or None if another
    process has locked it.

    Raises OSError if the folder cannot be created, and RefusedError if other users can access it.
    """
    while True:
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            pass
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            continue  # its previous owner has just removed it
        except OSError:
            raise _not_private(path) from None
        try:
            status = os.fstat(descriptor)
            if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise _not_private(path)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_same_directory(descriptor, path):
                return descriptor
        except BlockingIOError:
            os.close(descriptor)
            return None
        except BaseException:
            os.close(descriptor)
            raise
        os.close(descriptor)  # its previous owner removed it before we locked it


def _not_private(path: str) -> RefusedError:
    return RefusedError(f"{path} is accessible to other users: remove it.")


def _is_same_directory(descriptor: int, path: str) -> bool:
    """Return whether the path still refers to this open folder."""
    try:
        return os.path.samestat(os.fstat(descriptor), os.lstat(path))
    except OSError:
        return False
