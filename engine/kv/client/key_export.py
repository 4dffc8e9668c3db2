"""Reads the keys of a store for an export, with their expiry."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.client import members
from engine.kv.client.consumer_groups import reconcile
from engine.kv.client.key_records import KeyRecord, format_records
from engine.kv.client.operations import CheckedRequest, KeyValue, Page
from engine.kv.client.response_errors import unwrap
from engine.kv.client.store import Store
from engine.kv.messages import READ
from engine.kv.state.event_history import Compacted

LOOKUPS_MAX = 1024
"""Number of leases that are looked up together."""
SMALL_CONTAINERS, SMALL_ROWS = 64, 200
"""An export reads `SMALL_CONTAINERS` containers at once, with up to `SMALL_ROWS` rows of each. A
container with more rows is then read separately."""

Formatter = Callable[[list[KeyRecord]], bytes]


class KeyExport:
    """Export of the keys with a prefix, as they were at `revision`.

    Pages after the first are read at that revision, with the help of the event history. If the
    history no longer reaches back that far, the export continues with the current keys. The history
    does not record the members of containers, so each container is exported as it is at the moment
    when it is read.
    """

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store = store
        self._end = commands.prefix_end(prefix)
        self._page = store.page(prefix, self._end)
        self.revision = self._page.revision
        self.is_consistent = True
        """False once a page was read at a later revision."""
        self.changed_containers = 0
        """Number of containers that have changed since `revision`."""
        self.count = 0
        """Number of keys that were exported so far."""

    def chunks(self, formatter: Formatter = format_records) -> Iterator[bytes]:
        """Yield the export in chunks of bytes: all keys in order, as `formatter` encodes their
        records."""
        while True:
            found = self._page.found
            has_containers = any(row.kind != "string" for row in found)
            step = SMALL_CONTAINERS if has_containers else LOOKUPS_MAX
            for first in range(0, len(found), step):
                records = self._records(found[first : first + step])
                yield from map(formatter, self._batches(records))
            if not self._page.more:
                return
            self._page = self._read_page(commands.next_key(found[-1].key))

    def _batches(self, records: Iterator[KeyRecord]) -> Iterator[list[KeyRecord]]:
        """Group records into lists for formatting. Each container ends a list, so that at most one
        large container is in memory."""
        batch = []
        for record in records:
            self.count += 1
            batch.append(record)
            if record.rows is not None:
                yield batch
                batch = []
        yield batch

    def _read_page(self, start: bytes) -> Page:
        if self.is_consistent:
            with suppress(Compacted, RefusedError):
                return next(self._store.pages(start, self._end, revision=self.revision))
        page = self._store.page(start, self._end)
        self.is_consistent = page.revision == self.revision
        return page

    def _records(self, rows: Sequence[KeyValue]) -> Iterator[KeyRecord]:
        store, keys = self._store, [row.key for row in rows if row.kind != "string"]
        requests = [members.page_of(key, b"", SMALL_ROWS) for key in keys]
        pages = dict(zip(keys, store.run_all(requests), strict=True))
        leased = {row.lease: row.key for row in rows if row.lease and row.key not in pages}
        expiries = _look_up_expiries(store, leased)
        for row in rows:
            if row.key in pages:
                found = pages[row.key]
                if found is None or found.more:
                    found = store.run_steps(members.read_key(row.key, local=False))
                is_same = isinstance(found, members.Content) and found.row == row
                if not is_same:
                    self.changed_containers += 1
                yield from self._current_records(found)
            elif not row.lease:
                yield KeyRecord(row.key, row.value)
            elif row.lease in expiries:
                ttl, at = expiries[row.lease]
                yield KeyRecord(row.key, row.value, row.lease, ttl, "string", None, at)
            else:
                # The lease has ended, but the key may have left it after the page was read.
                current = store.run_steps(members.read_key(row.key, local=False))
                if not isinstance(current, KeyValue) or current.lease != row.lease:
                    yield from self._current_records(current)

    def _current_records(self, found: KeyValue | members.Content | None) -> Iterator[KeyRecord]:
        if isinstance(found, members.Content):
            row, ttl, rows = found.row, found.remaining / 1000, found.rows
            if row.kind == "stream" and not found.is_consistent:
                rows = reconcile(rows)
            yield KeyRecord(row.key, b"", 0, ttl, row.kind, rows, found.expires_at)
        elif found is not None:
            yield from self._records([found])


def _look_up_expiries(store: Store, keys: dict[int, bytes]) -> dict[int, tuple[float, int]]:
    """Return, by lease id, the remaining seconds and the Unix deadline (0 if none) of the leases
    that have not ended. `keys` maps each lease id to one of its keys, which selects the shard."""

    def decode(answer: commands.Answer, attempts: int) -> tuple[float, int] | None:
        if answer[0] == commands.NOT_FOUND:
            return None
        _, _, remaining, _, at = unwrap(answer, attempts)
        return remaining / 1000, at

    lookups = [
        CheckedRequest(READ, commands.lease_get(commands.WITH_TIME | lease), False, decode, key)
        for lease, key in keys.items()
    ]
    return {lease: one for lease, one in zip(keys, store.run_all(lookups), strict=True) if one}
