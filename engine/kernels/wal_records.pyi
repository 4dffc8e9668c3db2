"""Records of write-ahead log segments (`ext/io/wal_records.pyx`); `engine/storage/log_format.py`
documents the format."""

from array import array

from engine.storage.entries import Entry

PackedColumns = tuple[
    bytes, bytes, bytes, bytes, bytes, bytes, bytes, bytes, list[int], list[int], int, int
]
"""The fields of `engine.storage.log_format.RecordColumns`: packed native little-endian numbers."""

def record_size(entries: tuple[Entry, ...]) -> int:
    """Return the size of the records of these entries. TypeError if a body is not bytes."""

class RecordBatch:
    """Consecutive log records in a buffer of fixed size.

    `seed` is the CRC32C of the segment's salt, `previous` the checksum of the record before, and
    `watermark` the position up to which the log is known to be synced. ValueError if a record does
    not fit.
    """

    data: bytearray
    previous: int
    """Checksum of the last record."""
    def __init__(
        self, size: int, seed: int, position: int, previous: int, watermark: int
    ) -> None: ...
    @property
    def position(self) -> int:
        """Position of the next record."""

    @property
    def watermark(self) -> int:
        """Synced position that the records carry."""

    def put_entries(
        self, group: int, first: int, entries: tuple[Entry, ...]
    ) -> tuple[array[int], array[int], array[int], list[int]]:
        """Append entries whose first index is `first`.

        Returns their positions (64 bits), sizes (32 bits) and terms (64 bits), and the indexes of
        entries of kind CONFIG. ValueError if a body does not match its CRC.
        """

    def put_hard_state(self, group: int, index: int, last: int, term: int, vote: int) -> None:
        """Append the hard state of a group whose log ends with `index` of term `last`."""

    def put_snapshot_marker(
        self, group: int, index: int, term: int, config: bytes, reset: bool = False
    ) -> None:
        """Append a snapshot marker. `reset` invalidates all earlier records of the group."""

    def put_missing_end(self, group: int, index: int, term: int) -> None:
        """Append the known end of a group's log, part of which is missing."""

def scan(
    data: bytes | bytearray | memoryview, start: int, seed: int, position: int, previous: int
) -> PackedColumns:
    """Return the chain of valid records that begins at `start`. GIL released.

    `position` is that of the first byte of `data`.
    """

def search(
    data: bytes | bytearray | memoryview, start: int, seed: int, position: int
) -> PackedColumns:
    """Return all valid records at multiples of 8 from `start` on, chained or not. GIL released."""

def decode(
    data: bytes,
    position: int,
    group: int,
    first: int,
    count: int,
    seed: int,
    positions: array[int] | memoryview,
    entry: type[Entry],
) -> list[Entry] | None:
    """Return `count` entries of a group, from index `first` on, that begin at these positions.

    `position` is that of the first byte of `data`. Returns None if a record is invalid.
    """
