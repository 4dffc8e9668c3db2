"""Row writer: writes the rows of an output file in batches, and can take back the last ones."""

from __future__ import annotations

import os
from typing import Any

from engine.kernels.checksum import crc32c
from engine.mapreduce.execution.executor import AttemptFailed
from engine.storage.files import write_all


class RowWriter:
    """Writes rows in large batches, with their number, size and digest.

    All rows since `mark` can be rolled back. Those that are already in the file are truncated.
    """

    def __init__(self, fd: int) -> None:
        self.lines = self.size = self.digest = 0
        self._fd = fd
        self.rows: list[Any] = []
        """Buffered rows without line ends, all str or all bytes; callers append to this list."""
        self._mark_length = 0
        """Number of buffered rows before the mark."""
        self._mark_totals: tuple[int, int, int] | None = None
        """(lines, size, digest) of the file at the mark. It is None until a `flush` has written
        rows beyond the mark, which a rollback must then truncate."""

    def mark(self) -> None:
        """Set the position to which `rollback` returns."""
        self._mark_length, self._mark_totals = len(self.rows), None

    def rollback(self) -> None:
        """Remove all rows added since the mark. Raises OSError."""
        del self.rows[self._mark_length :]
        if self._mark_totals is not None:
            self.lines, self.size, self.digest = self._mark_totals
            os.ftruncate(self._fd, self.size)
            os.lseek(self._fd, self.size, os.SEEK_SET)

    def flush(self) -> None:
        """Write the buffered rows. Raises OSError."""
        buffered = self.rows.copy()
        self.rows.clear()
        mark_length, self._mark_length = self._mark_length, 0
        self._write(buffered[:mark_length])
        if self._mark_totals is None:
            self._mark_totals = (self.lines, self.size, self.digest)
        self._write(buffered[mark_length:] if mark_length else buffered)

    def _write(self, lines: list[Any]) -> None:
        if lines:
            self.write(join_rows(lines), len(lines))

    def write(self, data: bytes, rows: int) -> None:
        """Write `data`, which is a number of `rows` with their line ends, directly to the file.
        Raises OSError."""
        write_all(self._fd, data)
        self.lines += rows
        self.size += len(data)
        self.digest = crc32c(data, self.digest)


def join_rows(rows: list[Any]) -> bytes:
    """Join rows, which are all str or all bytes, into UTF-8 with a newline after each. Raises
    AttemptFailed for a lone surrogate."""
    if isinstance(rows[0], bytes):
        return b"\n".join(rows) + b"\n"
    try:
        return ("\n".join(rows) + "\n").encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        near = error.object[max(0, error.start - 40) : error.start + 40]
        text = f"a line of the output holds a lone surrogate, which has no UTF-8: {near!r}"
        advice = 'decode text with errors="replace"'
        raise AttemptFailed("user", f"{text}; {advice}") from error
