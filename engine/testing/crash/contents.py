"""Sparse contents of a file, in which zeros take no memory and copies share their pages."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from itertools import chain
from math import inf

from engine.storage.files import read_at, write_at
from engine.testing.chaos.power_loss.sectors import PAGE_BYTES

CHUNK_BYTES = 1 << 18
ZERO_PAGE, ZERO_CHUNK = bytes(PAGE_BYTES), bytes(CHUNK_BYTES)


class Contents:
    """The bytes of a file, stored page by page. Pages that contain only zeros are left out.

    It supports `len`, slicing, equality and hashing. Objects are shared, so only the code that
    created one may modify it.
    """

    __slots__ = ("_hash", "pages", "size")

    def __init__(self, size: int = 0, pages: dict[int, bytes] | None = None) -> None:
        self.size, self.pages = size, pages or {}
        """The pages by their offset, without trailing zeros. No page is empty."""
        self._hash: int | None = None

    @classmethod
    def of(cls, data: bytes) -> Contents:
        contents = cls(len(data))
        contents._put(data, 0)
        return contents

    @classmethod
    def read(cls, fd: int, start: int, end: int, limit: float = inf) -> Contents:
        """Read a range of a file, but stop once more than `limit` bytes are stored. This moves the
        descriptor's position. Raises OSError."""
        contents = cls(end - start)
        for offset, chunk in data_chunks(fd, start, end):
            contents._put(chunk, offset - start)
            if contents.stored_bytes > limit:
                break
        return contents

    def save(self, fd: int) -> None:
        """Write the contents to an empty file, with holes for the zeros. Raises OSError."""
        for offset, data in self.runs():
            write_at(fd, data, offset)
        os.ftruncate(fd, self.size)

    def __len__(self) -> int:
        return self.size

    def __eq__(self, other: object) -> bool:
        return self is other or (
            isinstance(other, Contents) and self.size == other.size and self.pages == other.pages
        )

    def __hash__(self) -> int:
        if self._hash is None:
            self._hash = hash((self.size, frozenset(self.pages.items())))
        return self._hash

    def __bytes__(self) -> bytes:
        offsets = range(0, self.size, PAGE_BYTES)
        return b"".join(self.page(offset) for offset in offsets)

    def __getitem__(self, part: slice) -> Contents:
        start, end, _ = part.indices(self.size)
        contents = Contents(max(0, end - start))
        for offset in self._offsets(start, end):
            data = self.pages[offset][max(0, start - offset) : end - offset]
            contents._put(data, max(0, offset - start))
        return contents

    @property
    def stored_bytes(self) -> int:
        """The size without the pages of zeros."""
        return min(self.size, len(self.pages) * PAGE_BYTES)

    def page(self, offset: int) -> bytes:
        """Return the page at an offset with its zeros, up to the end of the contents."""
        return self.pages.get(offset, b"").ljust(min(PAGE_BYTES, self.size - offset), b"\0")

    def runs(self) -> Iterator[tuple[int, bytes]]:
        """Yield (offset, data) for each run of adjacent pages that are not all zeros. A run has at
        most `CHUNK_BYTES`."""
        start, run = 0, list[bytes]()
        for offset in sorted(self.pages):
            if run and (offset != start + len(run) * PAGE_BYTES or offset - start == CHUNK_BYTES):
                yield start, b"".join(run)
                run = []
            if not run:
                start = offset
            run.append(self.page(offset))
        if run:
            yield start, b"".join(run)

    def changed_pages(self, fd: int, start: int, end: int) -> Iterator[tuple[int, Contents]]:
        """Yield (offset, the file's page) for each page in which the file `fd` differs from these
        contents. The range must consist of whole pages, or end at the end of the file."""
        for first, chunk in chain(data_chunks(fd, start, end), [(end, b"")]):
            for offset in sorted(self._offsets(start, first)):  # the file has zeros there
                yield offset, Contents(min(PAGE_BYTES, end - offset))
            start = first + len(chunk)
            for offset in range(first, start, PAGE_BYTES):
                known = self.pages.get(offset, ZERO_PAGE).ljust(PAGE_BYTES, b"\0")
                if not chunk.startswith(known, offset - first):
                    page = chunk[offset - first : offset - first + PAGE_BYTES]
                    if not known.startswith(page):  # the last page may be short
                        yield offset, Contents.of(page)

    def copy(self) -> Contents:
        return Contents(self.size, dict(self.pages))

    def write(self, data: Contents, offset: int) -> None:
        self.clear(offset, offset + len(data))
        for start, page in data.pages.items():
            self._put(page, offset + start)
        self.size = max(self.size, offset + len(data))

    def resize(self, size: int) -> None:
        self.clear(size, self.size)
        self.size = size

    def clear(self, start: int, end: int) -> None:
        """Fill a range with zeros. The size stays."""
        self._hash = None
        for offset in self._offsets(start, end):
            if start <= offset and offset + len(self.pages[offset]) <= end:
                del self.pages[offset]
            else:
                first = max(start, offset)
                self._put(ZERO_PAGE[: min(end, offset + PAGE_BYTES) - first], first)

    def _offsets(self, start: int, end: int) -> list[int]:
        """Return the offsets of the stored pages that overlap a range."""
        if start >= end:
            return []
        offsets = range(start - start % PAGE_BYTES, end, PAGE_BYTES)
        if len(offsets) > len(self.pages):
            return [offset for offset in self.pages if offset in offsets]
        return [offset for offset in offsets if offset in self.pages]

    def _put(self, data: bytes, start: int) -> None:
        for offset in range(start - start % PAGE_BYTES, start + len(data), PAGE_BYTES):
            page = data[max(0, offset - start) : offset + PAGE_BYTES - start]
            if len(page) < PAGE_BYTES:
                old, skipped = self.pages.get(offset, b""), max(0, start - offset)
                page = old[:skipped].ljust(skipped, b"\0") + page + old[skipped + len(page) :]
            if ZERO_PAGE.startswith(page):
                self.pages.pop(offset, None)
            else:
                self.pages[offset] = page.rstrip(b"\0")


def data_chunks(fd: int, start: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, data) for a range of a file, except for holes and whole chunks of zeros."""
    # Preallocated space counts as data once it is read ahead, so the extents are listed first.
    for first, last in list(_extents(fd, start, end)):
        for offset in range(first, last, CHUNK_BYTES):
            chunk = read_at(fd, min(CHUNK_BYTES, last - offset), offset)
            if not ZERO_CHUNK.startswith(chunk):
                yield offset, chunk


def _extents(fd: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each part of a range that may have data. Holes are rounded
    to pages, as some file systems have smaller blocks."""
    while end - start > PAGE_BYTES and hasattr(os, "SEEK_DATA") and hasattr(os, "SEEK_HOLE"):
        try:
            data = os.lseek(fd, start, os.SEEK_DATA)
            hole = os.lseek(fd, data, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole is left
                return
            break  # the file system does not report holes
        hole += -hole % PAGE_BYTES
        yield max(start, data - data % PAGE_BYTES), min(hole, end)
        start = hole
    yield start, end
