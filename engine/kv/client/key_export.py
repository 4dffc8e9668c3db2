"""Reads the keys of a store for an export, with the remaining time of their leases."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.key_records import KeyRecord, format_records
from engine.kv.client.operations import KeyValue, LeaseInfo, Page, or_none
from engine.kv.client.store import Store
from engine.kv.state.event_history import Compacted

LOOKUPS_MAX = 1024
"""Number of leases that are looked up together."""


class KeyExport:
    """Export of the keys with a prefix, as they were at `revision`.

    Pages after the first are read from the event history. If it no longer reaches back that far, or
    a replica of an older release responds, the export continues with the current keys.
    """

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store = store
        self._end = commands.prefix_end(prefix)
        self._page = store.page(prefix, self._end)
        self.revision = self._page.revision
        self.is_consistent = True
        """False once a page was read at a later revision."""
        self.count = 0
        """Number of keys that were exported so far."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the lines of all keys in order, a page at a time."""
        while True:
            found = self._page.found
            for first in range(0, len(found), LOOKUPS_MAX):
                records = list(self._records(found[first : first + LOOKUPS_MAX]))
                self.count += len(records)
                yield format_records(records)
            if not self._page.more:
                return
            self._page = self._read_page(commands.next_key(found[-1].key))

    def _read_page(self, start: bytes) -> Page:
        if self.is_consistent:
            with suppress(Compacted, RefusedError):
                return next(self._store.pages(start, self._end, revision=self.revision))
        page = self._store.page(start, self._end)
        self.is_consistent = page.revision == self.revision
        return page

    def _records(self, rows: Sequence[KeyValue]) -> Iterator[KeyRecord]:
        leases = look_up_leases(self._store, {row.lease: row.key for row in rows if row.lease})
        for row in rows:
            if not row.lease:
                yield KeyRecord(row.key, row.value)
            elif row.lease in leases:
                yield KeyRecord(row.key, row.value, row.lease, leases[row.lease].remaining)
            else:
                # The lease has ended, but the key may have left it after the page was read.
                current = self._store.get(row.key)
                if current is not None and current.lease != row.lease:
                    yield from self._records([current])


def look_up_leases(store: Store, keys: dict[int, bytes]) -> dict[int, LeaseInfo]:
    """Return the leases that have not ended, by id. `keys` has a key of each, for its shard."""
    lookups = [
        operations.in_shard_of(key, operations.lease_time_to_live(lease))
        for lease, key in keys.items()
    ]
    results = zip(keys, store.run_all([or_none(lookup) for lookup in lookups]), strict=True)
    return {lease: LeaseInfo(lease, *result) for lease, result in results if result is not None}
