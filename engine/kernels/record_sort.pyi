"""External sort of lines or of records of one size, bytewise (`ext/shuffle/record_sort.pyx`).

A line is all bytes up to a newline or the end of the file; no byte is removed or replaced. In a
run, a record is a key of kind `GROUPS` whose one value is the number of its copies, so
`engine.kernels.count_merge.merge_to_section` serves for multi-pass merges.
"""

from collections.abc import Sequence

from engine.kernels.count_merge import Segment

class LineTooLong(ValueError):
    """The line that begins at byte `offset` is longer than 64 MiB."""

    offset: int
    def __init__(self, offset: int) -> None: ...

class RecordTable:
    """Records in one buffer, until they are written as a sorted section. For one thread at a time.

    Each record takes its bytes and 16 more. The buffer has `memory` bytes (from 64 KiB to 2 GiB),
    and only grows to hold a single larger record. `record_bytes` is the size of a record, or 0 for
    lines. `page` is the progress page that reading, sorting and writing update.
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
        """Add the records that begin in bytes [start, end) of a file. GIL released.

        Returns the offset at which to continue: if it is less than `end`, the table is full. Raises
        LineTooLong, EOFError if the file ends before `end` or inside a record of a fixed size,
        MemoryError and OSError.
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
        """Sort the records, write them at `offset`, and empty the table, also after an error.

        The partition of a record is the number of `ranges` that are not greater than it. Returns
        (offset, length, distinct records) of each partition. GIL released. MemoryError, OSError.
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
    """Write all records to the empty file `out`, sorted, each followed by a newline if `lines`.

    Returns (distinct records, records, size, CRC32C). With `writeback` the disk begins to write
    during the merge, which shortens a later sync. Memory is used as by
    `engine.kernels.count_merge.merge_to_text`. GIL released. DamagedBlock, MemoryError, OSError.
    """
