"""`DiskReserve`: free space that the copy of an input leaves to other programs, such as a store."""

from __future__ import annotations

import os

from engine.errors import JobFailed

RESERVE_BYTES_MAX = 1 << 30
RESERVE_DIVISOR = 10
"""A disk with little space keeps this part of it, so that a small input can always be saved."""
_CHECK_BYTES = 256 << 10


class DiskReserve:
    """The reserve in `folder` for a copy of the input `name`; `flag` chooses another disk."""

    def __init__(self, folder: str, name: str, flag: str) -> None:
        self._folder, self._name, self._flag = folder, name, flag
        self._reserve: int | None = None
        self._checked = 0

    def check(self, size: int) -> None:
        """Raise JobFailed if the copy, which has `size` bytes now, has reached the reserve."""
        if size < self._checked + _CHECK_BYTES:
            return
        self._checked, disk = size, os.statvfs(self._folder)
        free = disk.f_bavail * disk.f_frsize
        if self._reserve is None:
            self._reserve = min(RESERVE_BYTES_MAX, free // RESERVE_DIVISOR)
        if free < self._reserve:
            raise JobFailed(
                f"{self._folder}: no space left for a copy of {self._name}, which has more than "
                f"{size:,} bytes, beside a reserve of {self._reserve:,}; "
                f"free some, or name another disk with {self._flag}."
            )
