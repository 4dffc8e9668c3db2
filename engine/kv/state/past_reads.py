"""Tables as they were at an earlier revision, from an open scan or from the event history."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from heapq import merge
from itertools import filterfalse

from engine.kv import commands
from engine.kv.commands import Answer
from engine.kv.state.event_history import Compacted
from engine.kv.state.key_table import KeyTable
from engine.kv.state.limits import LIMITS_MAX
from engine.kv.state.live_range import LiveRange, VisibleRange
from engine.kv.state.old_revisions import changed_records
from engine.kv.state.scans import Scan, TableChanges
from engine.kv.state.store_state import Arguments, StoreState


class ScanRange:
    """Keys that a range of `table` had before `changes`. Neither may change while it is used."""

    def __init__(
        self, table: KeyTable, changes: TableChanges, start: bytes, end: bytes | None
    ) -> None:
        self._unchanged = VisibleRange(table, start, end, changes.hidden.records)
        self._old = VisibleRange(changes.old, start, end, None)
        self.count = self._unchanged.count + self._old.count
        self.old = changes.old.records
        """Former records of the keys that have changed."""

    def keys(self, *, reverse: bool = False) -> Iterator[bytes]:
        parts = [part.keys(part.count, reverse=reverse) for part in (self._unchanged, self._old)]
        return iter(merge(*parts, reverse=reverse))


class HistoryRange:
    """Keys that a range had at a revision within the event history, with the interface of
    `ScanRange`. The constructor raises Compacted."""

    def __init__(self, state: StoreState, revision: int, start: bytes, end: bytes | None) -> None:
        self._table, self._changed = state.key_table, changed_records(state, revision, start, end)
        self._first, self._last = self._table.positions(start, end)
        self._hidden = list(filter(self._table.records.__contains__, self._changed))
        self.old = {key: record for key, record in self._changed.items() if record is not None}
        self.count = self._last - self._first - len(self._hidden) + len(self.old)

    def keys(self, *, reverse: bool = False) -> Iterator[bytes]:
        keys = self._table.keys_at(self._first, self._last, reverse)
        unchanged = filterfalse(self._changed.__contains__, keys)
        return iter(merge(unchanged, sorted(self.old, reverse=reverse), reverse=reverse))

    def copy_to(self, changes: TableChanges) -> None:
        changes.hidden.records.extend(self._hidden, [b""] * len(self._hidden))
        changes.old.records.extend(self.old, self.old.values())


def hold(state: StoreState, arguments: Arguments) -> Answer:
    """Open, advance or close a scan. The answer is the same on all replicas, whether or not they
    can keep the scan."""
    start, end, number, flags = arguments
    end, total = commands.next_key(start) if end is None else end, 0
    revision = commands.revision_to_read((commands.SCAN, *arguments))
    if max(len(start), len(end)) > LIMITS_MAX.key_bytes + 1:  # a scan's size does not count them
        return commands.TOO_LARGE, "key"
    if flags & commands.IN_SCAN:
        state.scans.advance(number, start, end, state.time, state.revision)
    elif revision is None:
        has_members = bool(flags & commands.WITH_MEMBERS)
        scan = Scan(number, state.revision, state.time, start, end, has_members)
        live = LiveRange(state, start, end)
        expired, total = live.hidden_keys(), live.count
        scan.keys.hidden.records.extend(expired, [b""] * len(expired))
        state.scans.add(scan)
    elif revision <= state.revision:
        scan = Scan(number, revision, state.time, start, end, False)
        with suppress(Compacted):  # the next page reports it
            HistoryRange(state, revision, start, end).copy_to(scan.keys)
            state.scans.add(scan)
    return commands.OK, state.revision, False, total, ()
