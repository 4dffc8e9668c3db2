"""Reads the keys of a store for an export, with their expiry."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence

from engine.kv import commands
from engine.kv.client import members
from engine.kv.client.key_records import KeyRecord, format_records
from engine.kv.client.operations import CheckedRequest, KeyValue
from engine.kv.client.response_errors import unwrap
from engine.kv.client.scans import RangeScan, state_lost
from engine.kv.client.store import Store, open_scan
from engine.kv.messages import READ

LOOKUPS_MAX = 1024
"""Number of leases that are looked up together."""
SMALL_CONTAINERS, SMALL_ROWS = 64, 200
"""An export reads `SMALL_CONTAINERS` containers at once, with up to `SMALL_ROWS` rows of each. A
container with more rows is then read separately."""

Formatter = Callable[[list[KeyRecord]], bytes]


class KeyExport:
    """Export of the keys with a prefix, as they were at `revision`.

    Members and expiries are first read from the current state, which replicas of every format level
    answer. Only those that have changed are read from the export's scan.
    """

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store, self._scan = store, RangeScan(prefix, commands.prefix_end(prefix))
        self.revision = 0
        """Revision of the export, once it has begun."""
        self.count = 0
        """Number of keys that were exported so far."""

    def chunks(self, formatter: Formatter = format_records) -> Generator[bytes]:
        """Yield the export in chunks of bytes: all keys in order, as `formatter` encodes their
        records. Raises Compacted."""
        with open_scan(self._store, self._scan, with_members=True):
            while not self._scan.done:
                self.revision, found, *_ = self._store.run_steps(self._scan.next_page())
                has_containers = any(row.kind != "string" for row in found)
                step = SMALL_CONTAINERS if has_containers else LOOKUPS_MAX
                for first in range(0, len(found), step):
                    records = self._records(found[first : first + step])
                    yield from map(formatter, self._batches(records))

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

    def _records(self, rows: Sequence[KeyValue]) -> Iterator[KeyRecord]:
        store, keys = self._store, [row.key for row in rows if row.kind != "string"]
        requests = [members.page_of(key, b"", SMALL_ROWS) for key in keys]
        pages = dict(zip(keys, store.run_all(requests), strict=True))
        leased = {row.lease: row.key for row in rows if row.lease and row.key not in pages}
        expiries = self._expiries(leased)
        for row in rows:
            if row.key in pages:
                found = pages[row.key]
                is_same = found is not None and found.row == row
                found = store.run_steps(members.read_rest(found)) if is_same else None
                found = found or self._as_scanned(row)
                ttl, at = found.remaining / 1000, found.expires_at
                yield KeyRecord(row.key, b"", 0, ttl, row.kind, found.rows, at)
            elif not row.lease:
                yield KeyRecord(row.key, row.value)
            else:
                ttl, at = expiries[row.lease]
                yield KeyRecord(row.key, row.value, row.lease, ttl, "string", None, at)

    def _expiries(self, keys: dict[int, bytes]) -> dict[int, tuple[float, int]]:
        """Return the result of `_look_up_expiries`. For a lease that has ended or lost its keys,
        it has the expiry at the export's revision."""
        expiries = _look_up_expiries(self._store, keys)
        ended = [key for lease, key in keys.items() if lease not in expiries]
        requests = [members.page_of(key, b"", revision=self.revision) for key in ended]
        for found in self._store.run_all(requests):
            if found is None:
                raise state_lost(self.revision)
            expiries[found.row.lease] = found.remaining / 1000, found.expires_at
        return expiries

    def _as_scanned(self, row: KeyValue) -> members.Content:
        found = self._store.run_steps(members.read_in_scan(row.key, self.revision))
        if found is None:
            raise state_lost(self.revision)
        return found


def _look_up_expiries(store: Store, keys: dict[int, bytes]) -> dict[int, tuple[float, int]]:
    """Return, by lease id, the remaining seconds and the Unix deadline (0 if none) of the leases
    that still have keys. `keys` maps each lease id to one of its keys, which selects the shard."""

    def decode(answer: commands.Answer, attempts: int) -> tuple[float, int] | None:
        if answer[0] == commands.NOT_FOUND:
            return None
        _, _, remaining, key_count, at = unwrap(answer, attempts)
        return (remaining / 1000, at) if key_count else None  # without keys, it has lost `at`

    lookups = [
        CheckedRequest(READ, commands.lease_get(commands.WITH_TIME | lease), False, decode, key)
        for lease, key in keys.items()
    ]
    return {lease: one for lease, one in zip(keys, store.run_all(lookups), strict=True) if one}
