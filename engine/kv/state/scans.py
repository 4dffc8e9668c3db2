"""Open scans: the old records that let a client read a range, page by page, at one revision.

A scan is copy-on-write. It keeps the first old record of each key that changes in the part of its
range that is still unread, so its size does not depend on how often a key is written.

A scan is opened by a log entry, and is part of snapshots from format level 6 on. It therefore
survives a change of leader, a restart and the move of its shard. But no answer to a write depends
on it, so a replica may also open a scan by itself, or drop one to stay within its limits. Replicas
may differ in the pages that they refuse, but never in a value.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from engine.kv.state.key_table import KeyTable
from engine.kv.state.row_table import FIRST_CONTAINER, RowTable
from engine.sansio import SECOND, Nanos

SCANS_MAX = 256
"""Maximum number of open scans in a store or shard. Each one makes writes a little slower."""
BYTES_MIN, BYTES_MAX = 8 << 20, 1 << 30
"""Bounds of the memory that a replica allows for all its scans."""
IDLE_MAX: Nanos = 24 * 3600 * SECOND
"""Time after which a scan counts as abandoned, if it reads no page while the store changes."""
ENTRY_OVERHEAD = 48
"""Bytes of memory that each kept key needs in addition to its content."""
DISCARD_MAX = 50_000
"""Maximum number of keys that a table discards when its scan advances, so that the replica is not
blocked for long. The next advance discards more."""


class KeptTable(KeyTable):
    """Ordered table of byte strings that a scan keeps."""

    lease_flag_at = -1

    @property
    def size(self) -> int:
        return self.records.total_bytes + ENTRY_OVERHEAD * len(self.records)

    def add(self, key: bytes, value: bytes) -> int:
        """Add a new key, and return the growth of `size`."""
        self.write(key, value)
        return len(key) + len(value) + ENTRY_OVERHEAD

    def discard_outside(self, start: bytes, end: bytes) -> None:
        """Remove up to `DISCARD_MAX` keys on each side of a range."""
        first, last = self.positions(start, end)
        remove = self.remove if self.snapshots else self.records.__delitem__
        before = self.records.keys(0, min(first, DISCARD_MAX))
        for key in before + self.records.keys(last, min(len(self.records), last + DISCARD_MAX)):
            remove(key)


class TableChanges:
    """Difference between a table and its state at an earlier revision. That state consists of the
    table's keys that are not in `hidden`, and of the keys in `old`."""

    def __init__(self) -> None:
        self.hidden = KeptTable()
        """Keys of the table that were written since the revision, or had expired by then."""
        self.old = KeptTable()
        """Records that were overwritten or deleted since the revision."""

    def on_change(self, key: bytes, old: bytes | None, is_removed: bool) -> int:
        """Note that a key with the record `old` is about to be written or removed. Return by how
        many bytes this object has grown."""
        if key in self.hidden.records:
            if not is_removed:
                return 0
            self.hidden.remove(key)
            return -len(key) - ENTRY_OVERHEAD
        growth = 0 if old is None else self.old.add(key, old)
        return growth if is_removed else growth + self.hidden.add(key, b"")


class Scan:
    """Keys from `start` to before `end` (b"": no end) as they were at `revision`, when the
    replicated time was `time`. With `has_members`, the scan also keeps the rows of containers and
    the expiry of keys."""

    def __init__(
        self, number: int, revision: int, time: Nanos, start: bytes, end: bytes, has_members: bool
    ) -> None:
        self.number, self.revision, self.time = number, revision, time
        self.start, self.end, self.has_members = start, end, has_members
        self.used_at, self.used_revision = time, revision
        """Replicated time and revision of the store when the scan last advanced."""
        self.keys, self.rows = TableChanges(), TableChanges()
        self.expiries = KeptTable()
        """Encoded expiry of each key in `keys.old` that had a lease."""

    @property
    def tables(self) -> tuple[KeptTable, ...]:
        return self.keys.hidden, self.keys.old, self.expiries, self.rows.hidden, self.rows.old

    @property
    def size(self) -> int:
        return sum([table.size for table in self.tables])

    @property
    def head(self) -> tuple[int, int, Nanos, bytes, bytes, bool]:
        """Return the arguments of the constructor."""
        return self.number, self.revision, self.time, self.start, self.end, self.has_members

    def covers(self, start: bytes, end: bytes) -> bool:
        return self.start <= start and (not self.end or b"" < end <= self.end)


class Scans:
    """Open scans of a store or shard, the least recently used first."""

    def __init__(self, row_table: RowTable) -> None:
        self._row_table = row_table
        self.open: list[Scan] = []
        self.size = 0
        self.bytes_max = BYTES_MAX
        """Size above which scans are dropped; see `share_memory`."""

    def find(self, revision: int, start: bytes, end: bytes, *, has_members: bool) -> Scan | None:
        """Return a scan that has a range at this revision, if there is one."""
        for scan in self.open:
            is_enough = scan.has_members or not has_members
            if scan.revision == revision and is_enough and scan.covers(start, end):
                return scan
        return None

    def add(self, scan: Scan) -> None:
        self._replace([*self.open, scan][-SCANS_MAX:], scan.size)

    def advance(self, number: int, start: bytes, end: bytes, time: Nanos, revision: int) -> None:
        """Reduce the scans with this number to a range, and close those that lie outside it.
        A request that was repeated may have opened several."""
        for scan in [scan for scan in self.open if scan.number == number]:
            self.drop(scan)
            scan.start = max(scan.start, start)
            scan.end = min(scan.end or end, end or scan.end)
            if scan.start < scan.end or not scan.end:
                for table in scan.keys.hidden, scan.keys.old, scan.expiries:
                    table.discard_outside(scan.start, scan.end)
                scan.used_at, scan.used_revision = time, revision
                self.add(scan)

    def drop(self, scan: Scan) -> None:
        self._replace([one for one in self.open if one is not scan], 0)

    def _replace(self, scans: list[Scan], growth: int) -> None:
        dropped = set(self.open).difference(scans)
        self.size += growth - sum([scan.size for scan in dropped])
        self.open = scans
        has_members = any(scan.has_members for scan in scans)
        self._row_table.on_change = self._on_row_change if has_members else None

    def drop_idle(self, time: Nanos, revision: int) -> None:
        """Drop the scans that seem abandoned. A client need not advance a scan while the store does
        not change, so that time does not count."""
        for scan in self.open:
            if scan.used_revision == revision:
                scan.used_at = time
            elif time - scan.used_at > IDLE_MAX:
                self.drop(scan)

    def on_key_change(
        self,
        key: bytes,
        old: bytes | None,
        is_removed: bool,
        expiry_of: Callable[[bytes], bytes | None],
    ) -> None:
        """Keep `old`, the record of a key that is about to be written or removed, for the scans
        that need it. `expiry_of` returns the encoded expiry of a record."""
        for scan in self.open:
            if scan.start <= key and (key < scan.end or not scan.end):
                is_first = scan.has_members and key not in scan.keys.hidden.records
                if is_first and old is not None and (expiry := expiry_of(old)):
                    self.size += scan.expiries.add(key, expiry)
                self.size += scan.keys.on_change(key, old, is_removed)
        if self.size > self.bytes_max:
            _shrink([self], self.bytes_max)

    def _on_row_change(self, key: bytes, old: bytes | None, is_removed: bool) -> None:
        if key >= FIRST_CONTAINER:
            for scan in self.open:
                if scan.has_members:
                    self.size += scan.rows.on_change(key, old, is_removed)
            if self.size > self.bytes_max:
                _shrink([self], self.bytes_max)


def share_memory(states: Collection[Scans], available: int) -> None:
    """Keep the scans of all shards of a replica within one limit: `available` bytes, within
    `BYTES_MIN` and `BYTES_MAX`. Until the next call, each shard may use the room that is left."""
    limit = min(max(available, BYTES_MIN), BYTES_MAX)
    room = limit - _shrink(states, limit)
    for scans in states:
        scans.bytes_max = scans.size + room


def _shrink(states: Collection[Scans], limit: int) -> int:
    """Drop scans until they fit into `limit` bytes, and return their size. The least recently used
    goes first, unless it is so small that dropping it would gain little."""
    while (size := sum([scans.size for scans in states])) > limit:
        candidates = [(scan, scans) for scans in states for scan in scans.open]
        large = [pair for pair in candidates if 2 * pair[0].size * len(candidates) >= size]
        scan, scans = min(large, key=lambda pair: pair[0].used_at)
        scans.drop(scan)
    return size
