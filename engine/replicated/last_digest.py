"""File `digest` of a replica: the revision and the digest after the last command that it has run.

A replay must arrive at the same digest. This finds changes that the fingerprint cannot see, such as
those of a library, or of a module that is imported by a computed name. The file has two 64-bit
numbers, little-endian. It is not synced: an earlier content, or none, only checks less.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct

from engine.errors import RefusedError

DIGEST_FILE = "digest"
_RECORD = Struct("<QQ")


class LastDigest:
    """The file in a replica's folder. The replica also runs if it cannot be written."""

    def __init__(self, folder: str, name: str, *, is_new: bool) -> None:
        self._path, self._name = os.path.join(folder, DIGEST_FILE), name
        self._file = -1
        self.revision = self._digest = 0
        with suppress(OSError):
            flags = os.O_RDWR | os.O_CREAT | (os.O_TRUNC if is_new else 0)
            self._file = os.open(self._path, flags, 0o600)
            if len(data := os.read(self._file, _RECORD.size)) == _RECORD.size:
                self.revision, self._digest = _RECORD.unpack(data)

    def advance(self, before: int, revision: int, digest: int) -> None:
        """Check or record the digest after an entry that led from the revision `before` to
        `revision`. Raises RefusedError."""
        if before < self.revision <= revision and digest != self._digest:
            raise RefusedError(
                f"{self._name} gives other results or another object for its first {revision} "
                "commands than it gave before, so it is not deterministic, or something that it "
                f"uses has changed: undo that, or delete {os.path.abspath(self._path)} to accept "
                "the new ones."
            )
        if revision > self.revision:
            self._write(revision, digest)

    def forget(self) -> None:
        """Clear the recorded digest, so that no replay is refused. A repair needs that, and so does
        saving a halted object."""
        self._write(0, 0)

    def _write(self, revision: int, digest: int) -> None:
        self.revision, self._digest = revision, digest
        with suppress(OSError):
            os.pwrite(self._file, _RECORD.pack(revision, digest), 0)
