"""Small disks for disk-full tests: an ext4 file system in a file, mounted as a loop device.

    with SmallDisk(folder / "disk", 16) as disk:
        ...                      # disk.path is an ext4 of 16 MiB

Needs Linux and root, with `mkfs.ext4` and `mount` (Debian: e2fsprogs, mount). A power loss
(`engine.testing.chaos.power_loss`) on such a disk records a folder in it, not the disk itself.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import Self

from engine.closeable import Closeable
from engine.errors import EngineError, UsageError
from engine.runtime.system import IS_LINUX

MEGABYTES_MIN = 2
TOOLS_SECONDS = 60.0


class SmallDisk(Closeable):
    """An ext4 file system of some MiB, mounted at `path`, which is created and removed.

    Its image file is next to it meanwhile. Raises EngineError where it cannot be mounted.
    """

    def __init__(self, path: str | os.PathLike[str], megabytes: int) -> None:
        self.path = os.path.abspath(os.fspath(path))
        if megabytes < MEGABYTES_MIN:
            raise UsageError(
                f"A disk of {megabytes} MiB is too small: use {MEGABYTES_MIN} or more."
            )
        if os.path.lexists(self.path):
            raise UsageError(f"{self.path} exists: a small disk creates its own folder.")
        self._image = f"{self.path}.image"
        self._bytes = megabytes << 20

    @property
    def free(self) -> int:
        """Number of bytes that can still be written."""
        stats = os.statvfs(self.path)
        return stats.f_bavail * stats.f_frsize

    def open(self) -> None:
        """Create and mount the file system."""
        if not IS_LINUX:
            raise EngineError("A small disk can only be mounted on Linux.")
        if os.geteuid() != 0:
            raise EngineError("Only root can mount a small disk.")
        for tool in ("mkfs.ext4", "mount", "umount"):
            if _find(tool) is None:
                raise EngineError(f"A small disk needs {tool}: install e2fsprogs and mount.")
        try:
            with open(self._image, "xb") as image:
                image.truncate(self._bytes)
            # No space is reserved for root; syncs work with a journal of any size.
            _run("mkfs.ext4", "-q", "-F", "-m", "0", self._image)
            os.mkdir(self.path)
            _run("mount", "-o", "loop", self._image, self.path)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Unmount and remove it, even if it is still in use; a second call does nothing."""
        if os.path.ismount(self.path):
            try:
                _run("umount", self.path)
            except EngineError:  # busy: it is unmounted after the last use
                _run("umount", "--lazy", self.path)
        if os.path.isdir(self.path):
            os.rmdir(self.path)
        if os.path.exists(self._image):
            os.unlink(self._image)

    def __enter__(self) -> Self:
        self.open()
        return self


def _find(tool: str) -> str | None:
    return shutil.which(tool, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def _run(tool: str, *arguments: str) -> None:
    path = _find(tool)
    assert path is not None, "`open` checks the tools"
    result = subprocess.run(
        [path, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=TOOLS_SECONDS,
        check=False,
    )
    if result.returncode != 0:
        output = result.stdout.decode(errors="replace").strip()
        raise EngineError(f"Cannot create a small disk, {tool} failed: {output}")
