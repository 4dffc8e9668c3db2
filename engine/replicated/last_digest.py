"""File `digest` of a replica: the revision and the running checksum (digest) after the last command
that it has run.

When the replica replays its log after a restart, it must arrive at the same digest. This detects
code changes that the fingerprint cannot see, such as those in a library, or in a module that is
imported by a computed name.

The file has two 64-bit numbers, little-endian. It is not synced, since outdated or missing content
only means that less is checked.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct

from engine.errors import RefusedError

DIGEST_FILE = "digest"
_RECORD = Struct("<QQ")


class LastDigest:
    """File in a replica's folder that records the checksum after the last command, to detect a
    replay that gives other results. If the file cannot be written, the replica runs without it."""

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
        """Check or record the running checksum `digest`, after a log entry has raised the number of
        commands run from `before` to `revision`.

        If a replay of the log has just reached the command that the file records, raise
        RefusedError unless `digest` equals the recorded one. For a later command, write the new
        values to the file.
        """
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
        """Clear the recorded checksum of the commands' results, so that the next replay of the log
        is not checked against it. This is needed when the replica takes over the majority's state,
        and so that the object can still be saved after the group has halted because its replicas
        differ."""
        self._write(0, 0)

    def _write(self, revision: int, digest: int) -> None:
        self.revision, self._digest = revision, digest
        with suppress(OSError):
            os.pwrite(self._file, _RECORD.pack(revision, digest), 0)
