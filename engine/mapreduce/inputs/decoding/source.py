"""`Source`: a sequential reader of bytes that can look ahead without consuming them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat

PIECE_BYTES = 256 << 10
"""Bytes that are read or decoded at a time, so that they stay in the cache of a core."""
PADDING = b"\0\n\r\t "
"""The bytes that are skipped as padding between compressed streams, and after the last one."""
_EXCESS_MAX = 2 << 20


class DamagedInput(Exception):
    """Raised if compressed data or an archive is damaged. The message lacks the file's name, which
    the code that catches the error adds."""


class _Pieces:
    """Iterator over byte strings that supports putting some back. It first pops the items of
    `returned`, and then continues with the original iterator."""

    def __init__(self, rest: Iterator[bytes]) -> None:
        self.returned: list[bytes] = []
        self._rest = rest

    def __iter__(self) -> _Pieces:
        return self

    def __next__(self) -> bytes:
        return self.returned.pop() if self.returned else next(self._rest)


class Source:
    """Sequential reader over the bytes of `data`, followed by the byte strings that `pieces`
    yields.

    A piece is fetched only when one of its bytes is needed, so an error of the iterator is not
    raised early. After such an error, the bytes before it can still be read.
    """

    __slots__ = ("_at", "_data", "_pieces")

    def __init__(self, data: bytes = b"", pieces: Iterator[bytes] | None = None) -> None:
        self._data, self._at, self._pieces = data, 0, pieces

    def fill(self, size: int) -> bytes:
        """Return at least the next `size` bytes, or all that are left, without consuming them."""
        missing = size + self._at - len(self._data)
        if self._at and missing < -_EXCESS_MAX:
            self._return_excess()
            missing = size
        if missing > 0 and self._pieces is not None:
            parts: list[bytes | memoryview] = []
            if missing < size:
                parts.append(memoryview(self._data)[self._at :])
            try:
                for piece in self._pieces:
                    parts.append(piece)
                    if (missing := missing - len(piece)) <= 0:
                        break
                else:
                    self._pieces = None
            except Exception as error:
                self._data, self._at = b"".join(parts), 0
                self._pieces = map(_raise, repeat(error))
                raise
            self._data = b"".join(parts)
        elif self._at:
            self._data = self._data[self._at :]
        self._at = 0
        return self._data

    def _return_excess(self) -> None:
        """Empty the buffer: cut its unread bytes into pieces of `PIECE_BYTES`, and put them back to
        be fetched again. With a large buffer, every later `fill` would otherwise copy all of these
        bytes."""
        if not isinstance(self._pieces, _Pieces):
            self._pieces = _Pieces(self._pieces or iter(()))
        starts = reversed(range(self._at, len(self._data), PIECE_BYTES))
        self._pieces.returned += [self._data[start : start + PIECE_BYTES] for start in starts]
        self._data, self._at = b"", 0

    def read(self, size: int) -> bytes:
        """Consume and return the next `size` bytes, or all that are left if these are fewer."""
        if self._at + size > len(self._data):
            self.fill(size)
        data = self._data[self._at : self._at + size]
        self._at += len(data)
        return data

    def peek(self, size: int) -> bytes:
        """Return the next `size` bytes, or all that are left if these are fewer, without consuming
        them."""
        data = self.read(size)
        self._at -= len(data)
        return data

    def skip_padding(self) -> bool:
        """Consume the `PADDING` bytes at the current position, and return whether any other data
        follows them."""
        for data in self:
            if rest := data.lstrip(PADDING):
                self._at -= len(rest)
                return True
        return False

    def whole(self) -> bytes:
        """Return all remaining bytes if this source consists of a single `bytes` object, with
        nothing left to fetch from an iterator. Otherwise return b"". Nothing is consumed."""
        return self._data[self._at :] if self._pieces is None else b""

    def available(self) -> int:
        """Return the number of buffered bytes, which can be read without fetching more."""
        return len(self._data) - self._at

    def unread(self, data: bytes) -> None:
        """Push `data` back, so that it is read next."""
        self._data, self._at = data + self._data[self._at :], 0

    def __iter__(self) -> Iterator[bytes]:
        """Consume all remaining bytes, and yield them in pieces of arbitrary sizes."""
        while self._at < len(self._data) or self.fill(1):
            yield self.read(min(len(self._data) - self._at, PIECE_BYTES))


def _raise(error: Exception) -> bytes:
    raise error
