"""Storage of a stream's consumer groups in the stream's rows; see `engine.kv.containers`.

An entry that was delivered and not yet acknowledged is *pending*. It has one row in the group's
list and one in its consumer's list, so both lists can be counted and searched without a scan. In
this module, entry IDs are in their 16-byte stored form, called `row`.
"""

from __future__ import annotations

from collections.abc import Iterator

from engine.kv.containers import (
    CONSUMER_ROWS,
    CONSUMER_VALUE,
    GROUP_ROWS,
    GROUP_VALUE,
    STREAM_ID_BYTES,
    UNKNOWN_READ_COUNT,
    consumer_row,
    group_row,
    owned_row,
    pack_pending,
    pending_row,
    unpack_pending,
)
from engine.record import Record
from engine.redis.datatypes.arguments import INT64_MIN
from engine.redis.datatypes.keyspace import Container
from engine.redis.datatypes.stream_rows import ZERO_ROW, entry_count, first_row, read_head

PAGE_ROWS_MAX = 1024


class Pending(Record):
    """Stream entry that was delivered but not acknowledged. `row` is its ID, `delivered` the Unix
    time in milliseconds at which `consumer` last received it, and `deliveries` how often it was
    delivered."""

    row: bytes
    delivered: int
    deliveries: int
    consumer: bytes


class Group:
    """Consumer group of a stream. `last` is the ID of the last entry that it has delivered.
    `read_count` is Redis' `entries-read`: the number of entries ever added up to that ID, or
    `UNKNOWN_READ_COUNT`."""

    __slots__ = ("last", "name", "read_count", "stream")

    def __init__(self, stream: Container, name: bytes, last: bytes, read_count: int) -> None:
        self.stream, self.name, self.last, self.read_count = stream, name, last, read_count

    def save(self) -> None:
        """Write this consumer group's position to the stream: the last delivered ID, and the number
        of entries read."""
        self.stream.set(group_row(self.name), GROUP_VALUE.pack(self.last, self.read_count))

    def destroy(self) -> None:
        for prefix in (owned_row(self.name), pending_row(self.name), consumer_row(self.name)):
            self.stream.remove_ranks(*_ranks(self.stream, prefix))
        self.stream.remove(group_row(self.name))

    def new_entries(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (ID, packed fields) for each entry of the stream that this group has not delivered
        yet."""
        return _scan(self.stream, self.last + b"\0", CONSUMER_ROWS)

    # --- consumers --------------------------------------------------------------------------------

    def consumer_count(self) -> int:
        return _count(self.stream, consumer_row(self.name))

    def consumers(self) -> list[tuple[bytes, int]]:
        """Return the name of each consumer, and the time at which it was last seen."""
        items = _items(self.stream, consumer_row(self.name))
        return [(name, CONSUMER_VALUE.unpack(value)[0]) for name, value in items]

    def has_consumer(self, consumer: bytes) -> bool:
        return self.stream.get(consumer_row(self.name, consumer)) is not None

    def touch_consumer(self, consumer: bytes, now: int) -> None:
        """Set the time at which a consumer was last seen, creating the consumer if it does not
        exist."""
        self.stream.set(consumer_row(self.name, consumer), CONSUMER_VALUE.pack(now))

    def remove_consumer(self, consumer: bytes) -> int:
        """Remove a consumer with its pending entries, and return their number."""
        stream = self.stream
        first, last = _ranks(stream, owned_row(self.name, consumer))
        owned = stream.rows(first, last)
        stream.remove_ranks(first, last)
        for row in owned:
            stream.remove(pending_row(self.name, row[-STREAM_ID_BYTES:]))
        stream.remove(consumer_row(self.name, consumer))
        return len(owned)

    # --- pending entries --------------------------------------------------------------------------

    def _pending_prefix(self, consumer: bytes | None) -> bytes:
        return pending_row(self.name) if consumer is None else owned_row(self.name, consumer)

    def pending_count(self, consumer: bytes | None = None) -> int:
        """Return the number of pending entries of the group, or of one consumer."""
        return _count(self.stream, self._pending_prefix(consumer))

    def pending_bounds(self) -> tuple[bytes, bytes]:
        """Return the lowest and the highest ID among the group's pending entries. The group must
        have at least one."""
        first, last = _ranks(self.stream, pending_row(self.name))
        (low,), (high,) = self.stream.rows(first, first + 1), self.stream.rows(last - 1, last)
        return low[-STREAM_ID_BYTES:], high[-STREAM_ID_BYTES:]

    def find_pending(self, row: bytes) -> Pending | None:
        value = self.stream.get(pending_row(self.name, row))
        return None if value is None else Pending(row, *unpack_pending(value))

    def scan_pending(
        self, start: bytes = b"", end: bytes | None = None, consumer: bytes | None = None
    ) -> Iterator[Pending]:
        """Yield the pending entries with IDs from `start` to `end` inclusive, of the whole group or
        of one consumer. During the iteration, the caller may change or remove the entry that was
        yielded last."""
        stream, prefix = self.stream, self._pending_prefix(consumer)
        stop = _end_of(prefix) if end is None else prefix + end + b"\0"
        for key, value in _scan(stream, prefix + start, stop):
            row = key[len(prefix) :]
            stored = value or stream.get(pending_row(self.name, row))
            assert stored is not None
            yield Pending(row, *unpack_pending(stored))

    def set_pending(self, pending: Pending, old: Pending | None) -> None:
        """Store a pending entry. `old` is its previous state, or None if it was not pending; it is
        needed to move the entry from one consumer to another."""
        row, delivered, deliveries, consumer = pending
        self.stream.set(pending_row(self.name, row), pack_pending(delivered, deliveries, consumer))
        if old is None or old.consumer != consumer:
            if old is not None:
                self.stream.remove(owned_row(self.name, old.consumer, row))
            self.stream.set(owned_row(self.name, consumer, row), b"")

    def remove_pending(self, row: bytes) -> bool:
        """Remove a pending entry, and return whether there was one."""
        if (value := self.stream.remove(pending_row(self.name, row))) is not None:
            self.stream.remove(owned_row(self.name, unpack_pending(value)[2], row))
        return value is not None


def find_group(stream: Container | None, name: bytes) -> Group | None:
    if stream is None or (value := stream.get(group_row(name))) is None:
        return None
    return Group(stream, name, *GROUP_VALUE.unpack(value))


def group_count(stream: Container) -> int:
    return _count(stream, GROUP_ROWS)


def all_groups(stream: Container) -> list[Group]:
    items = _items(stream, GROUP_ROWS)
    return [Group(stream, name, *GROUP_VALUE.unpack(value)) for name, value in items]


class ReadCounter:
    """Computes `entries-read` and `lag` for the consumer groups of a stream, by numbering its
    entries from the first that was ever added. That is impossible across a gap left by XDEL; the
    values are then unknown, in the same cases as in Redis."""

    def __init__(self, stream: Container) -> None:
        self._last, self._added, self._deleted = read_head(stream)
        self._length, self._first = entry_count(stream), first_row(stream)

    def _has_gap_from(self, row: bytes) -> bool:
        return bool(self._length) and self._deleted >= max(row, self._first)

    def _number_of(self, row: bytes) -> int:
        if not self._added or row == self._last or (not self._length and row < self._last):
            return self._added
        if row <= self._first and row < self._last and not self._has_gap_from(ZERO_ROW):
            trimmed = self._added - self._length
            return trimmed + 1 if row == self._first else trimmed
        return UNKNOWN_READ_COUNT

    def _can_count_on(self, group: Group) -> bool:
        """Return whether a consumer group's number of entries read (`read_count`) stays correct if
        it is incremented for each delivery. That is so if the number is known, and no entry has
        been removed from the group's last delivered ID on."""
        is_complete = group.last >= self._first and not self._has_gap_from(group.last)
        return is_complete and group.read_count != UNKNOWN_READ_COUNT

    def advance(self, group: Group, row: bytes) -> None:
        """Record that a group has delivered the entry with the ID `row`: update its last ID and its
        `read_count`."""
        count = group.read_count + 1 if self._can_count_on(group) else self._number_of(row)
        group.last, group.read_count = row, as_int64(count)

    def lag(self, group: Group) -> int | None:
        """Return the number of entries that a group has not delivered yet, or None in the cases
        where Redis reports no lag. The entries are counted directly, because a client may have
        set `read_count` wrongly, and old stores may hold a wrong one."""
        is_numbered = self._can_count_on(group) or self._number_of(group.last) != UNKNOWN_READ_COUNT
        if self._length and not is_numbered:
            return None
        return group.stream.rank(CONSUMER_ROWS) - group.stream.rank(group.last + b"\0")


def as_int64(count: int) -> int:
    """Wrap a count around to a signed 64-bit integer, as it would overflow in Redis. This can
    happen because clients may set a count to the greatest integer."""
    return (count - INT64_MIN) % (1 << 64) + INT64_MIN


def quoted(word: bytes) -> str:
    """Return a name as the errors of Redis show it: up to its first zero byte."""
    text = word.partition(b"\0")[0].decode("utf-8", "surrogateescape")
    return f"'{text}'"


def _end_of(prefix: bytes) -> bytes:
    """Return the smallest byte string that sorts after every string that begins with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


def _ranks(stream: Container, prefix: bytes) -> tuple[int, int]:
    return stream.rank(prefix), stream.rank(_end_of(prefix))


def _count(stream: Container, prefix: bytes) -> int:
    first, last = _ranks(stream, prefix)
    return last - first


def _items(stream: Container, prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return (row, value) for each row that begins with `prefix`, with the prefix removed from the
    row."""
    items = zip(*stream.items(*_ranks(stream, prefix)), strict=True)
    return [(row[len(prefix) :], value) for row, value in items]


def _scan(stream: Container, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows from `start` up to, but excluding, `end`, with their values. They are read in
    pages that double in size, so a caller that stops early causes less than twice the reads that it
    needed."""
    size = 1
    while (first := stream.rank(start)) < (last := min(first + size, stream.rank(end))):
        rows, values = stream.items(first, last)
        yield from zip(rows, values, strict=True)
        start, size = rows[-1] + b"\0", min(2 * size, PAGE_ROWS_MAX)
