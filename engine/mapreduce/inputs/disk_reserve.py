"""`DiskReserve`: stops the copying of an input before it fills the disk, which other programs may
need."""

from __future__ import annotations

import os

from engine.errors import JobFailed

RESERVE_BYTES_MAX = 1 << 30
RESERVE_DIVISOR = 10
"""The space that must stay free is the disk's initial free space divided by this, up to
`RESERVE_BYTES_MAX`. So a small input can be saved even on a nearly full disk."""
_CHECK_BYTES = 256 << 10


class DiskReserve:
    """Watches the free space while the input `name` is copied into `folder`. `flag` is the
    command-line flag that the error message suggests for choosing another disk."""

    def __init__(self, folder: str, name: str, flag: str) -> None:
        self._folder, self._name, self._flag = folder, name, flag
        self._reserve: int | None = None
        self._checked = 0

    def check(self, size: int) -> None:
        """Raise JobFailed if the copy has left too little free space on the disk (see
        `RESERVE_DIVISOR`). `size` is the number of bytes copied so far. The disk is examined only
        after every `_CHECK_BYTES` of them."""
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
