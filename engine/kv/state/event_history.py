"""Bounded history of recent events, for watches.

The history holds all events of each recent revision. Older revisions are discarded whole, which is
called *compacting* them. A watch reads the events after a revision, and learns up to which revision
they are complete, so it never examines an event twice. If the events that it needs are compacted,
the client has to read the keys again.

`EventHistory.check` asserts these invariants: the events are sorted by revision, `compacted` < an
event's revision <= the store's revision, and `bytes` is the total size of the events.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from engine.errors import EngineError
from engine.kernels.kv_put import discard_events
from engine.kv.state.deletions import Deletions

PUT, DELETE = 1, 2
SCAN_MAX = 20_000
"""Maximum number of events that one scan of the history examines."""
_SHIFT_MIN = 1024

HistoryEvent = tuple[int, int, bytes, bytes]
"""(revision, `PUT` or `DELETE`, key, record); the record of a deletion is b""."""


_DROPPED: HistoryEvent = (0, 0, b"", b"")


class Compacted(EngineError):
    """A watch or a read needs events that the history no longer has. `revision` is the oldest
    revision at which keys can still be read, or after which a watch can still start."""

    def __init__(self, revision: int, message: str = "") -> None:
        super().__init__(
            message or f"events up to revision {revision} are compacted: read the keys again"
        )
        self.revision = revision


def matches(key: bytes, start: bytes, end: bytes | None) -> bool:
    """Return whether a key is in a range."""
    if end is None:
        return key == start
    return key >= start and (not end or key < end)


class EventHistory:
    """Recent puts and deletions, in the order of their revisions. Only `events[head:]` is valid;
    the discarded events before `head` are removed from the list in batches."""

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []
        self.head = 0
        self.bytes = 0
        """Size of the keys and records."""
        self.deletions = Deletions()
        """Summary of the deleted keys, which also covers events that were trimmed from the
        history."""
        self._compacted = 0

    @property
    def compacted(self) -> int:
        """Return the revision up to which events have been discarded. Setting it also tells
        `deletions` that nothing is known up to that revision."""
        return self._compacted

    @compacted.setter
    def compacted(self, revision: int) -> None:
        self._compacted = self.deletions.known_after = revision

    def __len__(self) -> int:
        return len(self.events) - self.head

    def position_after(self, revision: int) -> int:
        """Return the position in `events` of the first event after a revision."""
        return bisect_left(self.events, (revision + 1, 0, b"", b""), lo=self.head)

    def add(self, revision: int, kind: int, key: bytes, record: bytes) -> None:
        """Append an event. The caller trims the history once the entry is applied."""
        self.events.append((revision, kind, key, record))
        self.bytes += len(key) + len(record)
        if not record:
            self.deletions.add(revision, key, self._compacted)

    def trim(self, events_max: int, bytes_max: int) -> None:
        """Drop the oldest revisions until the history is within both limits. Trimming more often
        gives the same result, so it need not be done for every revision."""
        excess = len(self.events) - events_max
        if excess > self.head:
            self._cut(excess)
        while self.bytes > bytes_max:
            self._cut(self.head + 1)

    def compact(self, revision: int) -> None:
        """Drop all events up to a revision."""
        cut = self.position_after(revision)
        if cut > self.head:
            self._cut(cut)
        self.compacted = max(self.compacted, revision)

    def _cut(self, cut: int) -> None:
        """Drop the events before the position `cut`. If that splits a revision, drop the rest of
        that revision too."""
        events, head = self.events, self.head
        revision = events[cut - 1][0]
        while cut < len(events) and events[cut][0] == revision:
            cut += 1
        self.bytes -= discard_events(events, head, cut, _DROPPED)  # frees their records
        if cut >= _SHIFT_MIN and 2 * cut > len(events):
            del events[:cut]
            cut = 0
        self.head, self._compacted = cut, revision

    def events_after(
        self, revision: int, start: bytes, end: bytes | None, limit: int, bytes_max: int, last: int
    ) -> tuple[list[HistoryEvent], int]:
        """Return the events of a range after a revision, and the revision up to which they are
        complete.

        The result contains complete revisions: as many as fit into `limit` events and `bytes_max`,
        but at least one. `last` is the revision of the state. Raises Compacted.
        """
        if revision < self.compacted:
            raise Compacted(self.compacted)
        events = self.events
        matching: list[HistoryEvent] = []
        first_position = self.position_after(revision)
        # `complete_count` is the number of matching events in complete revisions.
        size = complete_count = 0
        last, scanned = max(revision, last), first_position + SCAN_MAX
        current = 0
        for position in range(first_position, len(events)):
            event = events[position]
            if event[0] != current:
                if position >= scanned:
                    last = current
                    break
                complete_count, current = len(matching), event[0]
            if matches(event[2], start, end):
                matching.append(event)
                size += len(event[2]) + len(event[3])
                if (len(matching) > limit or size > bytes_max) and complete_count:
                    del matching[complete_count:]
                    last = current - 1
                    break
        return matching, last

    def restore(self, events: Iterable[HistoryEvent]) -> None:
        """Replace the events. The caller sets `compacted`."""
        self.events, self.head, self.bytes, self.deletions = [], 0, 0, Deletions()
        self.extend(events)

    def extend(self, events: Iterable[HistoryEvent]) -> None:
        """Append events that were read from a snapshot."""
        added = list(events)
        self.events += added
        self.bytes += sum([len(key) + len(record) for _, _, key, record in added])
        for revision, _, key, record in added:
            if not record:
                self.deletions.add(revision, key, self._compacted)

    def check(self, revision: int) -> None:
        """Assert the invariants, for a state at this revision."""
        events = self.events[self.head :]
        revisions = [self.compacted + 1, *[event[0] for event in events]]
        assert revisions == sorted(revisions), "an event is out of order, or compacted"
        assert (events[-1][0] if events else self.compacted) <= revision, "a future revision"
        size = sum([len(key) + len(record) for _, _, key, record in events])
        assert self.bytes == size, "the size of the history is wrong"
