"""Index of watched ranges: finds the watches of a changed key in a few steps, however many there
are.

Watches of a single key are found by a dictionary lookup. All keys in a range share the common
prefix of its two ends, so ranges are stored by that prefix. A key is looked up once for each
distinct prefix length, of which there are few, and only the ranges with the same prefix are
compared.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from engine.kv.commands import prefix_end
from engine.kv.messages import Watch, WatchProgress
from engine.kv.state.event_history import HistoryEvent, matches
from engine.sansio import Link


class ClientWatches:
    """Client connection and its watches by number."""

    __slots__ = ("changed", "checksum", "connected", "link", "report", "watches")

    def __init__(self, link: Link) -> None:
        self.link = link
        self.connected = True
        """False after the client has disconnected; its watches are then removed in steps."""
        self.watches: dict[int, Watcher] = {}
        self.checksum = 0
        """Sum of `watch_checksum` over all watches."""
        self.report: WatchProgress | None = None
        """Last `WatchProgress` sent to this client, without its list of changed watches; None if
        the client has not requested reports."""
        self.changed: set[int] = set()
        """Numbers of the watches that have changed since the last progress report, and must be
        listed in the next one."""

    def start_reports(self, number: int) -> None:
        """Start sending this client `WatchProgress` reports anew, under the request `number`. The
        first one lists all its watches."""
        self.report, self.changed = WatchProgress(0, number, -1, -1, ()), set(self.watches)

    def on_changed(self, number: int) -> None:
        """Note for the next progress report that a watch was sent a message, or was added to or
        removed from the index of up-to-date watches."""
        if self.report is not None:
            self.changed.add(number)

    def next_report(self, revision: int) -> WatchProgress | None:
        """Return the next `WatchProgress`, which says that the client's up-to-date watches have
        received all events up to `revision`. Return None if the client wants no reports, or nothing
        has changed."""
        last = self.report
        if last is None or not self.connected or (revision <= last.revision and not self.changed):
            return None
        rows = []
        for number in self.changed:
            watch = self.watches.get(number)
            rows.append((number, watch.notified if watch and watch.watched_range else -1))
        self.changed = set()
        self.report = last._replace(sequence=last.sequence + 1, revision=revision)
        return self.report._replace(changed=tuple(rows))


class Watcher:
    """One watch of a client, on the server. `watched_range` is its entry in the `WatchIndex`, or
    None while it is catching up with past events, or while its client accepts no further messages.
    """

    __slots__ = ("after", "client", "credit", "end", "notified", "number", "start", "watched_range")

    def __init__(self, client: ClientWatches, request: Watch) -> None:
        self.client, self.number, self.credit = client, request.number, request.credit
        self.start, self.end = request.start, request.end
        self.after = request.after
        """Revision up to which all events have been processed for this watch."""
        self.notified = request.after
        """Revision up to which the last message to the client reached. `after` may be higher, if
        later events did not match the watch."""
        self.watched_range: WatchedRange | None = None


class WatchedRange:
    """Range with all its watches, which receive the same events."""

    __slots__ = ("end", "first", "index", "others", "pending_events", "prefix", "start")

    def __init__(self, index: WatchIndex, prefix: bytes | None, start: bytes, end: bytes | None):
        self.index, self.prefix, self.start, self.end = index, prefix, start, end
        self.first: Watcher | None = None
        self.others: dict[Watcher, None] | None = None  # most ranges have a single watch
        self.pending_events: list[HistoryEvent] = []
        """Events that were not yet sent, in order."""

    def watchers(self) -> list[Watcher]:
        watchers = [] if self.first is None else [self.first]
        return watchers if self.others is None else [*watchers, *self.others]


class WatchIndex:
    """Index of all watches that are up to date."""

    def __init__(self) -> None:
        self.keys: dict[bytes, WatchedRange] = {}
        self._ranges: dict[bytes, dict[tuple[bytes, bytes | None], WatchedRange]] = {}
        """Ranges by the common prefix of their keys."""
        self._prefix_length_counts: Counter[int] = Counter()
        self.prefix_lengths: tuple[int, ...] = ()
        """Distinct lengths of the prefixes under which watched ranges are stored, sorted. A changed
        key is looked up once for each length."""
        self.abandoned_at = 0
        """Revision up to which the watches in this index had been sent all events, when the server
        gave the index up for a new one. It does that if the history discards events before they
        were passed to the watches."""

    def __bool__(self) -> bool:
        return bool(self.keys or self._ranges)

    def add(self, watcher: Watcher) -> None:
        start, end = watcher.start, watcher.end
        if end is None:
            watched_range = self.keys.get(start)
            if watched_range is None:
                watched_range = self.keys[start] = WatchedRange(self, None, start, end)
        else:
            prefix = common_prefix(start, end)
            ranges = self._ranges.get(prefix)
            if ranges is None:
                ranges = self._ranges[prefix] = {}
                self._count_prefix(len(prefix), 1)
            watched_range = ranges.get((start, end))
            if watched_range is None:
                watched_range = ranges[start, end] = WatchedRange(self, prefix, start, end)
        watcher.watched_range = watched_range
        watcher.client.on_changed(watcher.number)
        if watched_range.first is None:
            watched_range.first = watcher
        elif watched_range.others is None:
            watched_range.others = {watcher: None}
        else:
            watched_range.others[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Remove a watch that is in the index."""
        watched_range, watcher.watched_range = watcher.watched_range, None
        assert watched_range is not None
        watcher.client.on_changed(watcher.number)
        if watched_range.first is watcher:
            watched_range.first = None
        else:
            assert watched_range.others is not None
            del watched_range.others[watcher]
        if watched_range.first is not None or watched_range.others:
            return
        if watched_range.prefix is None:
            del self.keys[watched_range.start]
            return
        ranges = self._ranges[watched_range.prefix]
        del ranges[watched_range.start, watched_range.end]
        if not ranges:
            del self._ranges[watched_range.prefix]
            self._count_prefix(len(watched_range.prefix), -1)

    def _count_prefix(self, length: int, change: int) -> None:
        counts = self._prefix_length_counts
        counts[length] += change
        if counts[length] <= max(0, change):  # the first or the last prefix of this length
            self.prefix_lengths = tuple(sorted([size for size, count in counts.items() if count]))

    def candidate_ranges(self, key: bytes) -> Iterator[tuple[WatchedRange, bool]]:
        """Yield the watched ranges that may contain `key`, each with whether it really does. A
        range may contain the key if the key begins with the prefix that all keys of the range
        share. Ranges that do not contain it are yielded too, so that the caller can count the work.
        """
        for length in self.prefix_lengths:
            if length > len(key):
                return
            for watched_range in self._ranges.get(key[:length], {}).values():
                yield watched_range, matches(key, watched_range.start, watched_range.end)


def common_prefix(start: bytes, end: bytes) -> bytes:
    """Return the common prefix of all keys in a range."""
    if end == prefix_end(start):
        return start
    length = 0
    for first_byte, second_byte in zip(start, end, strict=False):
        if first_byte != second_byte:
            break
        length += 1
    return start[:length]


# --- recent changes -------------------------------------------------------------------------------

RECENT_KEYS_MIN = 20_000
"""Number of keys at which `RecentChanges` drops the older of its two dicts and starts a new one.
From then on it remembers at least this many keys."""


class RecentChanges:
    """Revision of the last change of each recently changed key. The keys are kept in two
    generations: when the newer one is full, the older one is dropped, so old entries never have to
    be searched for."""

    def __init__(self, since: int, events: Sequence[HistoryEvent]) -> None:
        """Create the table from `events`, which must be all events after the revision `since`."""
        self.known_after = since
        """Changes up to this revision are unknown."""
        self._older: dict[bytes, int] = {}
        self.newer = {event[2]: event[0] for event in events}
        """Revision of the last change of each key that has changed since `rotate` last started this
        dict.

        For speed, the caller updates this dict directly. It must call `rotate` regularly.
        """
        self._newer_since = since

    def rotate(self, revision: int) -> None:
        """If the dict `newer` has `RECENT_KEYS_MIN` keys, forget the changes that precede it and
        start a new dict, so that the table stays small. All changes up to `revision` must already
        be recorded."""
        if len(self.newer) >= RECENT_KEYS_MIN:
            self.known_after = self._newer_since
            self._older, self.newer = self.newer, {}
            self._newer_since = revision

    def last_revision(self, key: bytes) -> int:
        """Return the revision of a key's last change after `known_after`, or 0 if it has not
        changed."""
        return self.newer.get(key) or self._older.get(key, 0)
