"""`BlockChecksums`: shows whether all downloads of a file in one job had the same content.

Attempts are repeated and a job may be resumed, so the parts of a result can come from several
downloads, and the version that an HTTP server reports proves neither equality nor a difference.
"""

from __future__ import annotations

import fcntl
import os
from array import array
from hashlib import blake2b

from engine.kernels.checksum import crc32c
from engine.storage.files import OpenFile, write_at

BLOCK_BYTES = 16 << 10
_ENTRY_BYTES, _IS_KNOWN = 8, 1 << 32


class BlockChecksums:
    """The checksum of each block of a file, as its first download had it.

    With a `folder`, they are in a file there, which all workers share.
    """

    def __init__(self, name: str, folder: str | None) -> None:
        digest = blake2b(os.fsencode(name), digest_size=16).hexdigest()
        self._path = folder and os.path.join(folder, f"checksums-{digest}")
        self._known: dict[int, int] = {}

    def add(self, start: int, data: bytes) -> bool:
        """Record whole blocks, or the file's last; return whether they equal the earlier ones."""
        first, view = start // BLOCK_BYTES, memoryview(data)
        starts = range(0, len(data), BLOCK_BYTES)
        sums = array("Q", (crc32c(view[at : at + BLOCK_BYTES]) | _IS_KNOWN for at in starts))
        if not self._path:
            return all(self._known.setdefault(at, one) == one for at, one in enumerate(sums, first))
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with OpenFile(os.open(self._path, flags, 0o600)) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            size, offset = len(sums) * _ENTRY_BYTES, first * _ENTRY_BYTES
            known = array("Q", os.pread(file.fileno(), size, offset).ljust(size, b"\0"))
            pairs = zip(known, sums, strict=True)
            if any(known) and any(old not in (0, new) for old, new in pairs):
                return False
            if known != sums:
                write_at(file.fileno(), sums.tobytes(), offset)
        return True
