"""The state's second ordered table, beside the key table. It holds the members (rows) of containers
(`engine.kv.containers`), and from format level 3 on some bookkeeping about expiry and garbage.

The keys of the bookkeeping rows begin with a byte below 0x80. Their numbers are big-endian::

    "D" at:u64 lease:u64    nothing        the lease also ends at this Unix time in milliseconds
    "G" container           nothing        garbage: a container without a key, which still has rows
    "L" lease:u64           at:u64 or nothing    a key's own lease, which ends when it has no key
    "T"                     at:u64         this Unix time has passed; there is such a row only while
                                           expired keys remain, and from format level 5 on
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator

from engine.kernels.key_table import OrderedHashTable
from engine.kv.commands import INTEGER_MAX, prefix_end
from engine.kv.containers import BY_MEMBER, BY_SCORE, ID_BYTES, SORTED_SET, end_of_rows
from engine.kv.state.key_table import KeyTable
from engine.record import Record

DEADLINE, GARBAGE, OWN_LEASE, PASSED = b"D", b"G", b"L", b"T"
FIRST_CONTAINER = b"\x80"
DROP_ROWS_MAX = 32
"""A container with up to this many rows is removed at once when its key is deleted. The rows of a
larger one become garbage, which later log entries remove."""
SWEEP_ROWS_MAX = 2000
"""Maximum number of rows of deleted containers that are removed with each log entry. That takes
about a millisecond."""
_ANY_SIZE = 1 << 62
_DEADLINE_FIELDS = struct.Struct(">QQ")
_PAGE_ROWS, _PAGE_BYTES = 2048, 1 << 20
_SCORE_AT, _MEMBER_AT = ID_BYTES + 1, ID_BYTES + 9


class RowRange(Record):
    """Range of a container's rows that is to be deleted: those from `start` to before `end`, and if
    `value` is set only those with that value. A sorted set has two rows for each member, and the
    range includes both if it includes one."""

    container: bytes
    kind: int
    start: bytes
    end: bytes
    value: bytes | None

    def pages(self, table: OrderedHashTable) -> Iterator[list[bytes]]:
        """Yield the keys of the rows in this range, in lists of limited size. The caller must
        delete each list's rows from `table` before it takes the next list."""
        start, end = self.container + self.start, self.container + self.end
        count = min(table.count(start, end), _PAGE_ROWS)
        while True:
            keys, values, _ = table.scan(start, count, _PAGE_BYTES)
            del keys[bisect_left(keys, end) :]
            if not keys:
                return
            start = keys[-1] + b"\0"
            if self.value is not None:
                keys = [key for key, own in zip(keys, values, strict=False) if own == self.value]
            elif self.kind == SORTED_SET:
                keys = list(dict.fromkeys(keys + self._other_rows(table, keys, values)))
            yield keys

    def _other_rows(
        self, table: OrderedHashTable, keys: list[bytes], values: list[bytes]
    ) -> list[bytes]:
        if self.start >= BY_SCORE:
            prefix = self.container + BY_MEMBER
            others = [prefix + key[_MEMBER_AT:] for key in keys]
        else:
            prefix, rows = self.container + BY_SCORE, zip(keys, values, strict=False)
            others = [prefix + score + key[_SCORE_AT:] for key, score in rows]
        return list(filter(table.__contains__, others))


class RowTable(KeyTable):
    """Ordered table with the members of containers, and with bookkeeping about expiry and garbage.
    Unlike in a `KeyTable`, values are stored as plain bytes, without revisions or a lease."""

    lease_flag_at = -1  # rows have no head

    def __init__(self) -> None:
        super().__init__()
        self.has_garbage = False
        self.passed_at = 0
        """Unix time in milliseconds that the leader has declared as passed, or 0. Every lease with
        a Unix deadline up to this time has ended. The value is stored in the row "T"."""
        self._earliest_at = 0
        """Cached lower bound of the next Unix deadline after `passed_at`. It lets most reads skip
        the search for due deadlines."""

    def on_loaded(self) -> None:
        """Recompute the attributes that are derived from the rows, such as `passed_at`, after rows
        were loaded into the table."""
        self._find_garbage()
        self.passed_at, self._earliest_at = int.from_bytes(self.records.get(PASSED) or b""), 0

    def keys_between(self, start: bytes, end: bytes, count_max: int = _ANY_SIZE) -> list[bytes]:
        """Return up to `count_max` row keys from `start` to before `end`, in order."""
        return self.records.keys_from(start, 0, min(self.records.count(start, end), count_max))

    def _keys_of(self, tag: bytes, count_max: int = _ANY_SIZE) -> list[bytes]:
        return self.keys_between(tag, prefix_end(tag), count_max)

    def copy_rows(self, other: RowTable, container: bytes) -> None:
        """Copy all rows of the container with this ID from the table `other`."""
        for key in other.keys_between(container, end_of_rows(container)):
            self.write(key, other.records[key])

    def remove_range(self, rows: RowRange) -> None:
        remove = self.remove if self.snapshots or self.on_change else self.records.__delitem__
        for keys in rows.pages(self.records):
            for key in keys:
                remove(key)

    # --- garbage ----------------------------------------------------------------------------------

    def release(self, container: bytes) -> None:
        """Remove the rows of a container whose key was deleted or overwritten. If they are many,
        remove a few and mark the rest as garbage for `sweep`."""
        if self._remove_rows(container, DROP_ROWS_MAX + 1) > DROP_ROWS_MAX:
            self.write(GARBAGE + container, b"")
            self.has_garbage = True

    def sweep(self) -> None:
        """Remove up to `SWEEP_ROWS_MAX` rows of deleted containers. This runs with each log entry
        while such rows exist."""
        left = SWEEP_ROWS_MAX
        for key in self._keys_of(GARBAGE, SWEEP_ROWS_MAX // DROP_ROWS_MAX):
            left -= self._remove_rows(key[1:], left)
            if not left:
                break
            self.remove(key)
        self._find_garbage()

    def _find_garbage(self) -> None:
        self.has_garbage = bool(self._keys_of(GARBAGE, 1))

    def _remove_rows(self, container: bytes, count_max: int) -> int:
        keys = self.keys_between(container, end_of_rows(container), count_max)
        for key in keys:
            self.remove(key)
        return len(keys)

    # --- leases of keys ---------------------------------------------------------------------------

    def add_own_lease(self, lease: int, at: int) -> None:
        """Record that `lease` exists only for the expiry of a key, so that it ends when it has no
        key. `at` is the Unix time in milliseconds at which it expires, or 0 if only its ttl counts.
        """
        self.write(OWN_LEASE + lease.to_bytes(8), at.to_bytes(8) if at else b"")
        if at:
            self.write(DEADLINE + at.to_bytes(8) + lease.to_bytes(8), b"")
            self._earliest_at = min(self._earliest_at, at)

    def own_lease_count(self) -> int:
        return self.records.count(OWN_LEASE, prefix_end(OWN_LEASE))

    def own_lease(self, lease: int) -> int | None:
        """Return the Unix deadline of a lease that was recorded with `add_own_lease`, 0 if it has
        none. Return None for an ordinary lease."""
        at = self.records.get(OWN_LEASE + lease.to_bytes(8))
        return None if at is None else int.from_bytes(at)

    def forget_lease(self, lease: int) -> None:
        """Remove what `add_own_lease` has recorded about a lease, if anything."""
        if (at := self.own_lease(lease)) is not None:
            self.remove(OWN_LEASE + lease.to_bytes(8))
            if at:
                self.remove(DEADLINE + at.to_bytes(8) + lease.to_bytes(8))

    def set_passed(self, at: int) -> None:
        """Record that the Unix time `at` has passed, which ends all leases with a Unix deadline up
        to then. With 0, remove that record."""
        if at:
            self.write(PASSED, at.to_bytes(8))
        elif self.passed_at:
            self.remove(PASSED)
        self.passed_at = at

    def deadlines_until(
        self, at: int, after: tuple[int, int], count_max: int
    ) -> list[tuple[int, int]]:
        """Return (Unix deadline, lease id) of up to `count_max` leases that end at or before the
        Unix time `at`, in order. The list starts behind the pair `after`."""
        start = DEADLINE + _DEADLINE_FIELDS.pack(*after) + b"\0"
        end = max(start, DEADLINE + _DEADLINE_FIELDS.pack(at + 1, 0))
        keys = self.keys_between(start, end, count_max)
        return [_DEADLINE_FIELDS.unpack_from(key, 1) for key in keys]

    def first_deadlines(self, count_max: int) -> list[tuple[int, int]]:
        """Return (Unix deadline, lease id) of the next `count_max` leases that will end at a Unix
        time, in order. Deadlines up to `passed_at` are skipped."""
        return self.deadlines_until(INTEGER_MAX, (self.passed_at + 1, 0), count_max)

    def has_deadline_by(self, at: int) -> bool:
        """Return whether any lease has a Unix deadline later than `passed_at` and not later than
        `at`."""
        if at < self._earliest_at:
            return False
        first = self.first_deadlines(1)
        self._earliest_at = first[0][0] if first else INTEGER_MAX
        return bool(first) and self._earliest_at <= at

    def check(self, containers: Iterable[bytes], leases: Iterable[int]) -> None:
        """Assert that every row belongs to one of these `containers` or `leases`, or to a deleted
        container whose rows are yet to be removed."""
        garbage = {key[1:] for key in self._keys_of(GARBAGE)}
        assert self.has_garbage == bool(garbage), "garbage is not noticed"
        used = {key[:ID_BYTES] for key in self.records.keys(self.records.bisect(FIRST_CONTAINER))}
        assert used - garbage == set(containers), "rows differ from the containers that have keys"
        own = {int.from_bytes(key[1:]) for key in self._keys_of(OWN_LEASE)}
        assert own <= set(leases), "a row has outlived its lease"
        timed = {(self.own_lease(lease), lease) for lease in own if self.own_lease(lease)}
        deadlines = self.deadlines_until(INTEGER_MAX, (0, 0), _ANY_SIZE)
        assert timed == set(deadlines), "deadlines differ from their leases"
