"""Ordered key table: keys, each with an encoded record, and consistent iteration for snapshots.

A *record* is a byte string, stored in a `kernels.key_table.OrderedHashTable`. Reading a record
copies it, so callers that need only its head or its length read only that. Grammar, little-endian::

    record = create:u64 mod:u64 version:u64 lease:u64? value

The lease is present if the highest bit of the version (`LEASE_FLAG`) is set. The other bits of that
byte are the kind of `engine.kv.containers`. Worked example: value `v`, created in revision 1, last
written in 3, for the second time, without a lease::

    01 00 00 00 00 00 00 00  03 00 00 00 00 00 00 00  02 00 00 00 00 00 00 00  76

A `SnapshotIterator` returns all keys and records in order, as they were when it started, in steps,
while the table changes. It is copy-on-write: the old record of a key that changes before the
iterator has reached it is preserved, so unchanged keys are never copied and every step is short.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

import msgpack  # type: ignore[import-untyped]

from engine.kernels.key_table import OrderedHashTable
from engine.kv.containers import ID_BYTES, KIND_SHIFT, PACKED, STRING, VERSION_MASK
from engine.record import Record

HEAD = struct.Struct("<QQQ")
HEAD_BYTES = 24
LEASE_FLAG = 1 << 63
_LEASE_FLAG_BYTE = 0x80  # in the last byte of the head
HEAD_BYTES_MAX = 32
"""Maximum number of bytes before the value of a record."""

STEP_KEYS = 2048
"""Maximum number of keys that a `SnapshotIterator` examines in one call of `read_packed`."""
_SPAN_KEYS = 256


class Head(Record):
    """Metadata of a key: its record without the value. All fields are 0 if the key does not
    exist."""

    create: int
    mod: int
    version: int
    lease: int
    kind: int = STRING


ABSENT = Head(0, 0, 0, 0)


def pack_record(
    create: int, mod: int, version: int, lease: int, value: bytes, kind: int = STRING
) -> bytes:
    version |= kind << KIND_SHIFT
    if lease:
        head = HEAD.pack(create, mod, version | LEASE_FLAG)
        return b"".join((head, lease.to_bytes(8, "little"), value))
    return HEAD.pack(create, mod, version) + value


def unpack_head(record: bytes) -> Head:
    create, mod, version = HEAD.unpack_from(record)
    if version < LEASE_FLAG:
        return Head(create, mod, version & VERSION_MASK, 0, version >> KIND_SHIFT)
    lease = int.from_bytes(record[HEAD_BYTES:HEAD_BYTES_MAX], "little")
    return Head(create, mod, version & VERSION_MASK, lease, version - LEASE_FLAG >> KIND_SHIFT)


def unpack_value(record: bytes) -> bytes:
    if record[HEAD_BYTES - 1] < _LEASE_FLAG_BYTE:
        return record[HEAD_BYTES:]
    return record[HEAD_BYTES_MAX:]


def visible_fields(record: bytes) -> tuple[bytes, int, int, int, int]:
    """Decode a record into (value, create revision, mod revision, version, lease), as they are sent
    to clients. For a container, the value is b"" and the top byte of the version holds its kind."""
    create, mod, version, lease, kind = unpack_head(record)
    return b"" if kind else unpack_value(record), create, mod, version | kind << KIND_SHIFT, lease


class KeyTable:
    """Ordered table of keys and their encoded records. Read `records` directly, but change it only
    with `write` and `remove`, which keep running snapshots consistent. The compiled kernel
    `execute_puts` duplicates the logic of `write`."""

    lease_flag_at = HEAD_BYTES - 1

    def __init__(self) -> None:
        self.records = OrderedHashTable()
        self.snapshots: list[SnapshotIterator] = []
        self.on_change: Callable[[bytes, bytes | None, bool], None] | None = None
        """Called before each change with the key, its record, and whether it is being removed."""

    @property
    def size(self) -> int:
        """Return the size of all keys and records in bytes."""
        return self.records.total_bytes

    def write(self, key: bytes, record: bytes) -> None:
        if self.snapshots:
            self.preserve(key, self.records.get(key))
        if self.on_change is not None:
            self.on_change(key, self.records.get(key), False)
        self.records[key] = record

    def remove(self, key: bytes) -> None:
        """Delete a key, which must exist."""
        if self.snapshots:
            self.preserve(key, self.records[key])
        if self.on_change is not None:
            self.on_change(key, self.records[key], True)
        del self.records[key]

    def head(self, key: bytes) -> Head:
        """Return the metadata of a key (revisions, version, lease and kind), or `ABSENT` if the key
        does not exist."""
        head = self.records.read_prefix(key, HEAD_BYTES_MAX)
        return ABSENT if head is None else unpack_head(head)

    def mod(self, key: bytes) -> int:
        """Return the revision of a key's last change, or 0 if it does not exist."""
        head = self.records.read_prefix(key, 16)
        return 0 if head is None else int.from_bytes(head[8:], "little")

    def value(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        record = self.records.get(key)
        return None if record is None else unpack_value(record)

    def container_id(self, key: bytes) -> bytes | None:
        """Return the ID under which the rows of a key's container are stored. Return None if the
        key is missing, holds a string, or holds a small container packed into its value."""
        record = self.records.read_prefix(key, HEAD_BYTES_MAX + ID_BYTES)
        if record is None or not unpack_head(record).kind:
            return None
        value = unpack_value(record)
        return None if value.startswith(PACKED) else value

    def value_bytes(self, key: bytes) -> int:
        """Return the length of a key's value, or 0 if it does not exist."""
        head = self.records.read_prefix(key, HEAD_BYTES)
        if head is None:
            return 0
        leased = head[HEAD_BYTES - 1] >= _LEASE_FLAG_BYTE
        return self.records.record_size(key) - (HEAD_BYTES_MAX if leased else HEAD_BYTES)

    def positions(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        """Return the positions of a range in the sorted keys: the first one, and the one after the
        last."""
        first = self.records.bisect(start)
        if end is None:
            return (first, first + 1) if start in self.records else (first, first)
        last = self.records.bisect(end) if end else len(self.records)
        return first, max(first, last)

    def keys_at(self, first: int, last: int, reverse: bool = False) -> Iterator[bytes]:
        """Yield the keys at these positions. The table must not change meanwhile."""
        while first < last:  # in parts, since callers often stop early
            if reverse:
                begin = max(first, last - _SPAN_KEYS)
                yield from self.records.keys(begin, last, True)
                last = begin
            else:
                end = min(last, first + _SPAN_KEYS)
                yield from self.records.keys(first, end)
                first = end

    def clear(self) -> None:
        """Remove all keys."""
        self.end_snapshots()
        self.records = OrderedHashTable()

    def load_packed(self, chunk: bytes, offset: int) -> list[bytes]:
        """Add the keys and records in a snapshot chunk, as encoded by
        `SnapshotIterator.read_packed`. The keys must be new. Return those that have a lease. Raises
        ValueError."""
        if self.snapshots:
            for key in msgpack.unpackb(chunk[offset:])[0]:
                self.preserve(key, None)
        return self.records.load_packed(chunk, offset, self.lease_flag_at)

    # --- snapshots --------------------------------------------------------------------------------

    def start_snapshot(self) -> SnapshotIterator:
        """Start a snapshot of the current table."""
        snapshot = SnapshotIterator(self)
        self.snapshots.append(snapshot)
        return snapshot

    def preserve(self, key: bytes, old: bytes | None) -> None:
        """Save the `old` record of a key that is about to change, for every running snapshot that
        has not reached the key yet."""
        for snapshot in self.snapshots:
            if key >= snapshot.cursor:
                snapshot.preserve(key, old)

    def overwrite_hook(self, revision: int) -> Callable[[bytes, bytes | None], None]:
        """Return a function that saves a key's old record for running snapshots, like `preserve`
        but faster. The compiled `execute_puts` calls it before it overwrites a key. Use it only for
        writes at revisions after `revision`, and never for a deletion."""
        for snapshot in self.snapshots:
            snapshot.revision = min(snapshot.revision, revision)
        return self._preserve_overwritten

    def _preserve_overwritten(self, key: bytes, old: bytes | None) -> None:
        for snapshot in self.snapshots:
            if key >= snapshot.cursor:
                snapshot.overwritten.setdefault(key, old)

    def end_snapshots(self) -> None:
        for snapshot in list(self.snapshots):
            snapshot.end()


class SnapshotIterator:
    """Iterator over a table as it was when the iteration began."""

    def __init__(self, key_table: KeyTable) -> None:
        self.cursor = b""
        """Position of the iterator: the keys before it have been returned."""
        self.ended = False
        self._key_table, records = key_table, key_table.records
        self._end = b"".join(records.keys(max(0, len(records) - 1))) + b"\0"
        """Key just after the last one that existed at the start. The iteration stops there, because
        the rows of new containers are added at the end and could keep it going for ever."""
        self._preserved = OrderedHashTable()
        """Old records of the keys that changed since the start; b"" if the key did not exist. Each
        has an extra byte appended, to distinguish an empty record from a missing key."""
        self.overwritten: dict[bytes, bytes | None] = {}
        """Old records of the keys that the compiled `execute_puts` has overwritten. A plain dict
        suffices: these keys are still in the table, where the scan recognizes them by a mod
        revision after `revision`. A record in `_preserved` takes precedence."""
        self.revision = (1 << 64) - 1

    def preserve(self, key: bytes, old: bytes | None) -> None:
        """Keep the old record of a key for the snapshot. Only the first record of each key is
        kept."""
        if key not in self._preserved:
            old = self.overwritten.pop(key, old)
            self._preserved[key] = b"" if old is None else old + b"\0"

    def read_packed(self, head: bytes, bytes_max: int) -> tuple[bytes, int] | None:
        """Encode the next keys and their records, up to `STEP_KEYS` keys and about `bytes_max`
        bytes. Return `head` followed by their msgpack, and the number of keys, which may be 0.
        Return None when the iteration is complete."""
        records, step = self._key_table.records, None
        if self.cursor < self._end:
            old = self._preserved, self.overwritten, self.revision
            step = records.pack_step(head, self.cursor, STEP_KEYS, bytes_max, *old)
        if step is None:
            self.end()
            return None
        packed, count, last = step
        self.cursor = last + b"\0"
        return packed, count

    def read_chunk(self, bytes_max: int) -> tuple[list[bytes], list[bytes]] | None:
        """Return the next keys and their records as two lists, of about `bytes_max` bytes; None
        when the iteration is complete."""
        step = self.read_packed(b"", bytes_max)
        return None if step is None else tuple(msgpack.unpackb(step[0]))

    def end(self) -> None:
        """Stop preserving records for this iterator."""
        if not self.ended:
            self._key_table.snapshots.remove(self)
            self.ended = True
        self._preserved, self.overwritten = OrderedHashTable(), {}
