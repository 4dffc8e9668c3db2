"""In-memory index of the write-ahead log, per group: entry positions, hard state, snapshot marker.

The same rules apply while the log appends and while recovery replays: each record changes a
`GroupIndex` in the order of the log.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import deque

from engine.kernels.wal_records import RecordBatch, record_size
from engine.record import Record
from engine.storage.entries import Append, Entry, HardState, LogEnd, RecoveredLog, SnapshotMarker
from engine.storage.log_format import HEAD_BYTES, STATE_BYTES, record_bytes, segment_of

NO_POSITION = 1 << 63
"""Log position that stands for "no entry". It is greater than any real one, so a group without
entries keeps no segment alive."""
CACHED_ENTRIES_MAX = 4096
"""Maximum number of log entries that are cached in memory. An entry takes 300 bytes more in memory
than in the log, so with a limit on bytes alone, small entries could take several times that limit.
"""


def encoded_size(write: Append | HardState | SnapshotMarker) -> int:
    """Return the number of bytes that a write takes in the log."""
    if isinstance(write, Append):
        return record_size(write.entries)
    return STATE_BYTES if isinstance(write, HardState) else record_bytes(len(write.config))


class EntryColumns(Record):
    """Log positions, body sizes and terms of consecutive entries, as three arrays. Positions and
    terms have 64 bits, sizes 32."""

    positions: array[int]
    sizes: array[int]
    terms: array[int]


class GroupIndex:
    """In-memory index of one Raft group's entries in the write-ahead log.

    It knows consecutive entries from the index `known_after.last` + 1 on. `known_after` is normally
    the `base`, the last entry that the snapshot covers. It is later if the entries in between are
    unknown. Such a *gap* is left only by damage, or by the removal of a segment that a later
    snapshot made unnecessary.

    Invariants, which `check` asserts:

    * Each known entry has a position, a size, a term and a slot in `cached`. No entry is known at
      or before the base.
    * Positions increase with the index, so the first one is the oldest that the group needs.
    * A cached entry has the term and the size that are recorded for its index.
    * `configs` are known entries, in order.
    * The last of the `pins` protects the segment of the first entry from removal.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.term = self.vote = 0
        self.base = SnapshotMarker(number, 0, 0, b"")
        self.known_after = LogEnd(0, 0)
        self.positions = array("Q")
        self.sizes = array("I")
        self.terms = array("Q")
        self.cached: list[Entry | None] = []
        """For each known entry, the entry itself if it is cached in memory, else None; see
        `EntryCache`."""
        self.configs: list[tuple[int, bytes]] = []
        self.missing_until: LogEnd | None = None
        self.reset_at = 0
        """Log position of the record that last discarded all of this group's entries, because a
        snapshot that they depended on was lost; 0 if there is none."""
        self.pins: deque[tuple[int, int]] = deque()
        """Pairs of log positions (position, oldest needed) that delay the removal of segment files.
        Once the log is durable up to `position`, the group needs no entry before `oldest needed`.
        """

    @property
    def first(self) -> int:
        """Return the index of the first known entry."""
        return self.known_after.last + 1

    @property
    def last(self) -> int:
        """Return the index of the last entry."""
        return self.known_after.last + len(self.terms)

    @property
    def end(self) -> LogEnd:
        if not self.terms:
            return self.known_after
        return LogEnd(self.terms[-1], self.last)

    @property
    def has_gap(self) -> bool:
        return self.known_after.last > self.base.last

    def replace(self, first: int, columns: EntryColumns, configs: list[tuple[int, bytes]]) -> None:
        """Replace what this index knows about the entries from `first` on by the log positions,
        sizes and terms in `columns`. `configs` has (index, body) of the membership changes among
        the new entries."""
        keep = first - self.known_after.last - 1
        if not 0 <= keep <= len(self.terms):
            self._drop_entries_up_to(LogEnd(0, first - 1))
            keep = 0
        if keep < len(self.terms):
            self._truncate(first)
        self.positions += columns.positions
        self.sizes += columns.sizes
        self.terms += columns.terms
        self.cached += [None] * len(columns.terms)
        self.configs += configs
        self._clear_missing()

    def write_entries(self, batch: RecordBatch, first: int, entries: tuple[Entry, ...]) -> None:
        """Add entries to a batch of records and to this index, replacing any entries from `first`
        on. Raises ValueError if there are none, or if `first` is outside the log."""
        last = self.known_after.last + len(self.terms)
        if not entries or not self.base.last < first <= last + 1:
            raise ValueError(f"{len(entries)} entries from {first} on, after {self.end}")
        positions, sizes, terms, configs = batch.put_entries(self.number, first, entries)
        if first > last and not configs and self.missing_until is None:
            self.positions += positions
            self.sizes += sizes
            self.terms += terms
            self.cached += entries
        else:
            bodies = [(index, entries[index - first].body) for index in configs]
            self.replace(first, EntryColumns(positions, sizes, terms), bodies)
            self.cached[-len(entries) :] = entries

    def apply_snapshot(self, base: SnapshotMarker) -> None:
        """Record that a snapshot covers all entries up to `base.last`, and drop them from the
        index. Later entries are dropped too if the log does not match the snapshot at that entry.
        """
        if base.last < self.base.last:
            return
        self.base = base
        end = LogEnd(base.term, base.last)
        known_after = self.known_after
        if base.last < known_after.last:
            return  # the gap extends beyond the base
        if base.last == known_after.last:
            if known_after.term not in (0, base.term):
                self._drop_entries_up_to(end)
        elif base.last <= self.end.last and self.terms[base.last - self.first] == base.term:
            self._trim(base.last)
        else:
            self._drop_entries_up_to(end)
        self.known_after = end
        self._clear_missing()

    def reset(self, base: SnapshotMarker, position: int) -> None:
        """Drop all entries, and start an empty log after the snapshot `base`. `position` is that of
        the record that causes the reset."""
        self.base, self.reset_at = base, position
        self._drop_entries_up_to(LogEnd(base.term, base.last))

    def load_state(self, term: int, vote: int, end: LogEnd) -> None:
        """Apply a record of Raft's term and vote during recovery. The record also says where the
        group's log ended when it was written (`end`). If the entries read so far end elsewhere,
        they are dropped from this index."""
        self.term, self.vote = term, vote
        if end != self.end:
            self._drop_entries_up_to(end)
        self._clear_missing()

    def load_lost(self, end: LogEnd) -> None:
        """Record that the log once reached `end`, so that its entries count as missing until it
        reaches that end again."""
        if self.missing_until is None or end > self.missing_until:
            self.missing_until = end
        self._clear_missing()

    def drop_entries(self) -> None:
        """Drop all entries that the snapshot does not cover."""
        self._drop_entries_up_to(LogEnd(self.base.term, self.base.last))

    def _clear_missing(self) -> None:
        if self.missing_until is not None and not self.has_gap and self.end >= self.missing_until:
            self.missing_until = None

    def _drop_entries_up_to(self, behind: LogEnd) -> None:
        """Forget all entries in the index. The next entry that is added must follow `behind`."""
        del self.positions[:], self.sizes[:], self.terms[:], self.cached[:], self.configs[:]
        self.known_after = behind

    def _trim(self, index: int) -> None:
        count = index - self.known_after.last
        del self.positions[:count], self.sizes[:count], self.terms[:count], self.cached[:count]
        del self.configs[: bisect_right(self.configs, index, key=lambda config: config[0])]

    def _truncate(self, first: int) -> None:
        keep = first - self.first
        del self.positions[keep:], self.sizes[keep:], self.terms[keep:], self.cached[keep:]
        del self.configs[bisect_left(self.configs, first, key=lambda config: config[0]) :]

    def to_recovered_log(self) -> RecoveredLog:
        entries = list(self.terms), list(self.sizes), list(self.configs)
        return RecoveredLog(self.term, self.vote, self.base, *entries, self.missing_until)

    def check(self) -> None:
        """Assert that the index's arrays, cached entries and configurations agree with each
        other."""
        positions, configs = list(self.positions), [index for index, _ in self.configs]
        lengths = {len(positions), len(self.sizes), len(self.terms), len(self.cached)}
        assert len(lengths) == 1, "the columns differ in length"
        assert self.base.last < self.first, "an entry is known before the base"
        assert positions == sorted({*positions}), "positions do not increase"
        for entry, term, size in zip(self.cached, self.terms, self.sizes, strict=True):
            assert not entry or (entry.term, len(entry.body)) == (term, size), "a stale cache"
        known = sorted({index for index in configs if self.first <= index <= self.last})
        assert configs == known, "a configuration is not a known entry"
        assert not positions or self.pins[-1][1] <= positions[0], "the first entry is not pinned"

    # --- records in segments ---------------------------------------------------------------------

    def head_bytes(self) -> int:
        """Return the size in bytes of this group's records with which every segment file begins,
        such as its snapshot marker and its term and vote."""
        lost = HEAD_BYTES if self.missing_until is not None else 0
        return self.base_bytes() + STATE_BYTES + lost

    def base_bytes(self) -> int:
        return record_bytes(len(self.base.config))

    def first_at(self, position: int) -> int:
        """Return the index of the first entry at or after a log position, or `last` + 1 if there is
        none."""
        return self.first + bisect_left(self.positions, position)

    def bytes_from(self, position: int) -> int:
        """Return how many bytes of the log this group's entries take from the log position
        `position` on."""
        return sum(map(record_bytes, self.sizes[bisect_left(self.positions, position) :]))

    def write_again(self, batch: RecordBatch, first: int, entries: tuple[Entry, ...]) -> None:
        """Copy existing entries, from the index `first` on, into a new batch of records, and point
        the index at the copies."""
        positions, _, _, _ = batch.put_entries(self.number, first, entries)
        start = first - self.first
        self.positions[start : start + len(entries)] = positions

    def write_base(self, batch: RecordBatch, reset: bool = False) -> None:
        batch.put_snapshot_marker(*self.base, reset)

    def write_state(self, batch: RecordBatch) -> None:
        term, index = self.known_after
        if self.terms:
            term, index = self.terms[-1], index + len(self.terms)
        batch.put_hard_state(self.number, index, term, self.term, self.vote)

    def write_lost(self, batch: RecordBatch) -> None:
        if self.missing_until is not None:
            batch.put_missing_end(self.number, self.missing_until.last, self.missing_until.term)

    def write_segment_head(self, batch: RecordBatch) -> None:
        """Write this group's records with which every segment begins: its snapshot marker, its hard
        state and, if entries are missing, the end that its log once had."""
        self.write_base(batch)
        self.write_state(batch)
        self.write_lost(batch)

    # --- needed segments -------------------------------------------------------------------------

    def pin(self, position: int) -> None:
        """Allow the segment files before this group's current first entry to be removed, but only
        once the log is durable up to `position`. Until then, a crash could undo the write that made
        them unnecessary."""
        oldest = self.positions[0] if self.positions else NO_POSITION
        if not self.pins or self.pins[-1][1] != oldest:
            self.pins.append((position, oldest))

    def oldest_needed(self, durable: int) -> int:
        """Return the position of the oldest entry that this group needs, if the log is durable up
        to `durable`."""
        while len(self.pins) > 1 and self.pins[1][0] <= durable:
            self.pins.popleft()
        return min((oldest for _, oldest in self.pins), default=NO_POSITION)

    def has_entries_in(self, segment: int) -> bool:
        """Return whether the group has entries in this segment or an older one. Always True while
        entries of the group are missing because of damage."""
        oldest = self.positions[0] if self.positions else NO_POSITION
        return self.missing_until is not None or segment_of(oldest) <= segment

    def needs_segment(self, segment: int, durable: int) -> bool:
        """Return whether the group needs this segment or an older one, if the log is durable up to
        `durable`."""
        return self.missing_until is not None or segment_of(self.oldest_needed(durable)) <= segment


class EntryCache:
    """Bookkeeping that evicts old log entries from memory. Across all groups, only the most
    recently written entries stay cached: at most `limit` bytes of log, and `CACHED_ENTRIES_MAX`
    entries."""

    def __init__(self, limit: int) -> None:
        self._spans: deque[tuple[GroupIndex, int, int, int]] = deque()
        """(group, position after the last entry, size in the log, number of entries) of each write,
        oldest first."""
        self._bytes_left, self._entries_left = limit, CACHED_ENTRIES_MAX

    def add(self, group: GroupIndex, end: int, size: int, count: int) -> None:
        """Register `count` newly cached entries, which take the `size` bytes before the log
        position `end`. Evict the oldest entries if a limit is exceeded."""
        self._spans.append((group, end, size, count))
        self._bytes_left -= size
        self._entries_left -= count
        if self._bytes_left < 0 or self._entries_left < 0:
            self._evict()

    def _evict(self) -> None:
        """Evict the oldest entries from the cache. Small entries are evicted many at a time, which
        lowers the cost per write."""
        begins: dict[GroupIndex, int] = {}
        ends: dict[GroupIndex, int] = {}
        while self._bytes_left < 0 or self._entries_left < CACHED_ENTRIES_MAX // 16:
            group, end, size, count = self._spans.popleft()
            self._bytes_left += size
            self._entries_left += count
            begins.setdefault(group, end - size)
            ends[group] = end
        for group, end in ends.items():
            start = bisect_left(group.positions, begins[group])
            stop = bisect_left(group.positions, end, start)
            group.cached[start:stop] = [None] * (stop - start)
