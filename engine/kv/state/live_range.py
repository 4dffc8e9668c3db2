"""Ranges of keys without the expired ones.

From format level 5 on, a key is missing as soon as its lease has ended. The log deletes such keys a
few hundred at a time, so a million of them stay in the key table for a while. To skip them, a short
range checks each of its keys, and a long range uses the state's `ExpiredKeys` index.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from engine.kernels.key_table import OrderedHashTable
from engine.kv.commands import next_key
from engine.kv.state.key_table import KeyTable
from engine.kv.state.store_state import StoreState

SHORT_RANGE_KEYS = 2048
COLLECT_LEASES_MAX = 10_000
"""Number of ended leases whose keys one read adds to the index of expired keys. That takes about
ten milliseconds."""
_SPAN_KEYS = 256


class VisibleRange:
    """View of the keys in a range of a table, without those in `hidden`. All hidden keys of the
    range must be in the table, and neither may change while the view is used."""

    def __init__(
        self, table: KeyTable, start: bytes, end: bytes | None, hidden: OrderedHashTable | None
    ) -> None:
        self._table, self._hidden = table, hidden
        self._first, self._last = table.positions(start, end)
        self.count = self._count(self._first, self._last)
        """Number of keys in the range that are not hidden."""

    def keys(self, count: int, *, reverse: bool = False) -> Iterator[bytes]:
        """Yield the first `count` keys in order, or with `reverse` the last ones. `count` must not
        exceed `self.count`."""
        first, last = self._first, self._last
        if self._hidden:
            return islice(self._keys_except(self._hidden, first, last, reverse), count)
        if reverse:
            return self._table.keys_at(last - count, last, True)
        return self._table.keys_at(first, first + count)

    def hidden_keys(self) -> list[bytes]:
        """Return the hidden keys of the range, in order."""
        count = self._last - self._first - self.count
        if not self._hidden or not count:
            return []
        return self._hidden.keys_from(next(self._table.keys_at(self._first, self._last)), 0, count)

    def _count(self, first: int, last: int) -> int:
        """Return the number of visible keys between two positions of the table."""
        if not self._hidden or first == last:
            return last - first
        records = self._table.records
        (lowest,), (highest,) = records.keys(first, first + 1), records.keys(last - 1, last)
        return last - first - self._hidden.count(lowest, next_key(highest))

    def _keys_except(
        self, hidden: OrderedHashTable, first: int, last: int, reverse: bool
    ) -> Iterator[bytes]:
        """Yield the keys between two table positions that are not in `hidden`. The span is halved
        recursively, so that long runs of hidden keys are skipped without being read."""
        if not self._count(first, last):
            return
        if last - first <= _SPAN_KEYS:
            keys = self._table.keys_at(first, last, reverse)
            yield from [key for key in keys if key not in hidden]
            return
        middle = (first + last) // 2
        halves = [(first, middle), (middle, last)]
        if reverse:
            halves.reverse()
        for half in halves:
            yield from self._keys_except(hidden, *half, reverse)


class LiveRange(VisibleRange):
    """View of the keys in a range that have not expired. The state must not change while it is
    used.

    While the leader answers reads (the state has a `read_clock`), the view may wrongly include keys
    that have just expired. It then sets `needs_entry` on that clock, so that the leader discards
    the answer and repeats the read.
    """

    def __init__(self, state: StoreState, start: bytes, end: bytes | None) -> None:
        self._table, self._hidden = state.key_table, None  # faster than the base constructor
        self._first, self._last = self._table.positions(start, end)
        self.count = self._last - self._first
        if state.may_have_expired_keys():
            is_short = self.count <= SHORT_RANGE_KEYS
            self._hidden = self._examine_keys(state) if is_short else _all_expired_keys(state)
            self.count = self._count(self._first, self._last)

    def _examine_keys(self, state: StoreState) -> OrderedHashTable:
        expired = OrderedHashTable()
        for key in self._table.keys_at(self._first, self._last):
            if state.is_key_expired(key):
                expired[key] = b""
        return expired


def _all_expired_keys(state: StoreState) -> OrderedHashTable:
    """Bring the state's index of expired keys up to date, and return it.

    If the leader can repeat the current read (the state has a `read_clock`), do only one step of
    that work, and mark the read for repeating if the index is still incomplete. The replica can
    then send heartbeats in between.
    """
    index, clock = state.expired_keys, state.read_clock
    while not index.collect(state.leases, state.row_table, state.time, COLLECT_LEASES_MAX):
        if clock is not None:
            clock.needs_entry = True
            break
    if clock is not None and state.has_due_lease(state.time + clock.idle_time, clock.unix_ms):
        clock.needs_entry = True
    return index.keys
