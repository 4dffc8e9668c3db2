"""The built-in job `sort`, for lines or for binary records of one size. The output files, read in
their order, are sorted as a whole.

Records are compared byte by byte, and duplicates are kept: the result is that of `LC_ALL=C sort`. A
compiled kernel sorts (`native`), and it changes no byte of a line. A carriage return before the
newline, a byte-order mark of UTF-8 and malformed bytes are part of the line. A newline is added to
a last line that lacks one. Records of a fixed size are written without separators.

The functions here define the result, and supply the sample from which the ranges of the output
files are chosen. Like any `map`, this one gets lines without carriage return and byte-order mark,
and with U+FFFD for malformed bytes. For such lines the sample is approximate, which only affects
the sizes of the files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import repeat
from typing import Any, ClassVar

from engine.errors import UsageError
from engine.mapreduce.job import Job, Pair


class Sort(Job):
    """The built-in job `sort`. Each record becomes a key with the value None, and duplicates are
    kept.

    The option `record_bytes` is the size of a binary record, or 0 for lines.
    """

    native = "sort"
    total_order = True
    options: ClassVar[dict[str, int]] = {"record_bytes": 0}

    def __init__(self, **settings: int) -> None:
        super().__init__(**settings)
        size = self.settings["record_bytes"]
        if size < 0:
            raise UsageError(f"sort: record_bytes is a size, or 0 for lines, not {size}.")
        if self.records not in ("lines", "fixed") and type(self).map is Sort.map:
            raise UsageError(
                f"sort reads lines or records of a fixed size, not {self.records}; "
                "to sort by other keys, give a job `total_order = True`."
            )
        if size:
            vars(self).update(records="fixed", record_bytes=size)
        if self.records == "fixed":
            vars(self)["keys"] = "bytes"

    def map(self, document: str, record: str | bytes) -> Iterator[Pair]:
        """Yield the record as a key, with the count 1 as its value."""
        yield record, 1

    def combine(self, key: str | bytes, values: Iterable[int]) -> Iterator[Pair]:
        """Yield a record once, with the total number of its occurrences."""
        yield key, sum(values)

    def reduce(self, key: str | bytes, values: Iterable[int]) -> Iterator[Pair]:
        """Yield (record, None) once for each time that the record occurred in the input."""
        yield from repeat((key, None), sum(values))

    def line(self, key: Any, value: None) -> str:
        """Return the record itself."""
        return key if isinstance(key, str) else str(key, "utf-8", "surrogateescape")

    def native_pairs(self, path: str) -> Iterator[Pair]:
        """Yield (record, None) for each record in an output file of the sort. A line is a `str`, or
        `bytes` if it is not UTF-8."""
        with open(path, "rb") as file:
            if self.records == "fixed":
                for record in iter(partial(file.read, self.record_bytes), b""):
                    yield record, None
            else:
                for line in file:
                    yield _text_or_bytes(line[:-1]), None


def _text_or_bytes(line: bytes) -> str | bytes:
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line
