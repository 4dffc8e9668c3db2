"""Encodes and verifies the records of the write-ahead log, in which Raft persists its state
(`ext/io/wal_records.pyx`).

In the labs of MIT's 6.824, `persist()` encodes `currentTerm`, `votedFor` and the whole log with
`labgob`, and `readPersist()` decodes them. Here, each new log entry, and each change of term or
vote (the *hard state*), is appended to a file as one record with a checksum. `RecordBatch` encodes
records, and `scan` and `decode` read them back.

`engine/storage/log_format.py` documents the format. A *position* is a byte's address in the whole
log: the number of its segment file times 2^32, plus its offset there.
"""

from array import array

from engine.storage.entries import Entry

PackedColumns = tuple[
    bytes, bytes, bytes, bytes, bytes, bytes, bytes, bytes, list[int], list[int], int, int
]
"""The headers of some log records, column by column, as packed little-endian numbers. The items are
the fields of `engine.storage.log_format.RecordColumns`."""

def record_size(entries: tuple[Entry, ...]) -> int:
    """Return how many bytes these Raft entries take in the log, with their headers. Raises
    TypeError if the body of one is not bytes."""

class RecordBatch:
    """Encodes consecutive log records into `data`, a buffer of `size` bytes that will be written at
    `position` of the log.

    `seed` is the CRC32C of the segment's salt, with which each checksum begins. `previous` is the
    checksum of the preceding record. `watermark` is the position up to which the log is known to be
    synced. The methods raise ValueError if a record does not fit.
    """

    data: bytearray
    previous: int
    """Checksum of the last record that was appended. The next record repeats it, which chains the
    records."""
    def __init__(
        self, size: int, seed: int, position: int, previous: int, watermark: int
    ) -> None: ...
    @property
    def position(self) -> int:
        """The position in the log at which the next record will be stored."""

    @property
    def watermark(self) -> int:
        """The position up to which the log was synced when this batch was created. Each record
        stores it, so that recovery can tell damage from an unfinished write."""

    def put_entries(
        self, group: int, first: int, entries: tuple[Entry, ...]
    ) -> tuple[array[int], array[int], array[int], list[int]]:
        """Append one record for each of these Raft entries. `first` is the log index of the first
        one.

        Returns their positions (64 bits), sizes (32 bits) and terms (64 bits), and the log indexes
        of the entries that change the configuration. Raises ValueError if an entry's body does not
        match its CRC.
        """

    def put_hard_state(self, group: int, index: int, last: int, term: int, vote: int) -> None:
        """Append a record with a Raft group's current `term` and `vote`. It also stores the `index`
        and the term (`last`) of the last entry in the group's log."""

    def put_snapshot_marker(
        self, group: int, index: int, term: int, config: bytes, reset: bool = False
    ) -> None:
        """Append a record which says that a snapshot covers a Raft group's log up to `index` and
        `term`, with the configuration `config`.

        With `reset`, all earlier records of the group become invalid.
        """

    def put_missing_end(self, group: int, index: int, term: int) -> None:
        """Append a record which says that a Raft group's log once reached `index` and `term`,
        although some entries up to there were later lost because the log's files were damaged."""

def scan(
    data: bytes | bytearray | memoryview, start: int, seed: int, position: int, previous: int
) -> PackedColumns:
    """Read consecutive log records from offset `start` of `data`, and return their headers. It
    stops at the first record that is invalid, or is not chained to the one before.

    `position` is the position in the log of the first byte of `data`. `previous` is the checksum of
    the record before `start`. Releases the GIL.
    """

def search(
    data: bytes | bytearray | memoryview, start: int, seed: int, position: int
) -> PackedColumns:
    """Look for valid log records at every multiple of 8 from offset `start` of `data` on, and
    return their headers. Unlike `scan`, this continues past damage. Releases the GIL."""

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
    """Decode `count` consecutive Raft entries of a group, from index `first` on, whose records
    begin at `positions`. Returns None if a record is invalid.

    `position` is the position in the log of the first byte of `data`.
    """
