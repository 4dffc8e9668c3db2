"""External sort of lines or fixed-size records, in byte order (`ext/shuffle/record_sort.pyx`).

A line is all bytes up to a newline or the end of the file; no byte is removed or replaced. In a run
file, each distinct record is stored as a key whose only value is the number of its copies. That is
the format of a Python job's pairs (the kind `GROUPS`), so `engine.kernels.shuffle.merge_to_section`
can do the intermediate passes of a large merge.
"""

from collections.abc import Sequence

from engine.kernels.count_merge import Segment

class LineTooLong(ValueError):
    """Raised for a line that is longer than 64 MiB. `offset` is the byte at which it begins."""

    offset: int
    def __init__(self, offset: int) -> None: ...

class RecordTable:
    """Buffer that collects records until they are sorted and written to a run file. Only one thread
    may use it at a time.

    Each record takes its own bytes and 16 more. The buffer has `memory` bytes (from 64 KiB to 2
    GiB), and grows only to hold a single larger record. `record_bytes` is the size of a record, or
    0 for lines. `page` is the worker's progress page, which reading, sorting and writing update.
    """

    def __init__(
        self, memory: int, record_bytes: int = 0, page: memoryview | None = None
    ) -> None: ...
    @property
    def records(self) -> int:
        """Return the number of records in the table, duplicates included."""
    @property
    def room(self) -> int:
        """Return the number of free bytes."""
    def read(self, fd: int, start: int, end: int) -> int:
        """Add the records that begin in bytes [start, end) of a file. Releases the GIL.

        Returns the offset at which to continue: if it is less than `end`, the table is full. Raises
        EOFError if the file ends before `end`, or inside a record of a fixed size. It may also
        raise LineTooLong, MemoryError or OSError.
        """
    def write_section(
        self,
        fd: int,
        offset: int,
        ranges: Sequence[bytes],
        *,
        partitions: int,
        job: int,
        task: int,
        attempt: int,
    ) -> list[tuple[int, int, int]]:
        """Sort the records, and write them at `offset` of the run file `fd`. The table is empty
        afterwards, even after an error.

        `ranges` are the boundaries between partitions: a record's partition is the number of
        boundaries that are less than or equal to the record. Returns (offset, length, distinct
        records) of each partition. Releases the GIL. Raises MemoryError or OSError.
        """
    def clear(self) -> None:
        """Drop all records."""
    def release(self) -> None:
        """Drop all records, and free the buffer until the next `read`."""

def merge_to_output(
    segments: Sequence[Segment],
    out: int,
    *,
    lines: bool,
    writeback: bool = False,
    job: int,
    partition: int,
    memory: int,
    page: memoryview | None = None,
) -> tuple[int, int, int, int]:
    """Merge sorted segments, and write all their records in order to the empty file `out`. With
    `lines`, a newline follows each record.

    Returns (distinct records, all records, bytes written, CRC32C of these bytes). With `writeback`,
    the disk starts to write during the merge, which shortens a later sync. `memory` bounds the read
    buffers, as in `engine.kernels.count_merge.merge_to_text`. Releases the GIL. Raises
    DamagedBlock, MemoryError or OSError.
    """
