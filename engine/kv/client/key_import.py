"""Writes the records of an export into a store: `check` all of them first, then `write` them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.errors import RefusedError
from engine.kernels.request_frames import slot_of
from engine.kv.client import operations
from engine.kv.client.container_import import ContainerImport, check_level
from engine.kv.client.key_export import look_up_leases
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.operations import KeyValue, or_none
from engine.kv.client.store import Store
from engine.kv.containers import BY_MEMBER
from engine.kv.sharding import shard_of
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.limits import Limits

BATCH_KEYS = 512
"""Number of keys that are written together; each takes a session."""
BATCH_BYTES = 1 << 20
REQUEST_OVERHEAD_BYTES = 64

NumberedRecords = Iterable[tuple[int, KeyRecord]]
"""Records with the numbers of their lines."""


class _NewLease:
    """Lease of an import, with the ttl and the key of its first record."""

    __slots__ = ("id", "key", "key_count", "ttl")

    def __init__(self, record: KeyRecord) -> None:
        self.ttl = record.ttl
        self.key: bytes | None = record.key
        """Key in whose shard the lease is granted; None if its keys are in several slots."""
        self.key_count = 0
        self.id = 0
        """Id in the store; 0 until the lease is granted."""


class KeyImport:
    """Import of the file `name`. Of several records with the same key, the last one counts."""

    def __init__(self, store: Store, name: str) -> None:
        self._store, self._name = store, name
        self._limits = Limits(*store.run(operations.limits())[: len(Limits._fields)])
        self._shared: dict[int, _NewLease] = {}
        """Leases by their numbers in the file."""
        self._containers = ContainerImport(store)
        self.expired = 0
        """Number of records whose lease ended before they were written."""

    def check(self, records: NumberedRecords) -> int:
        """Check the records against the limits of the store, and return their number. Raises
        RefusedError."""
        limits, count = self._limits, 0
        containers: dict[int, bytes] = {}
        for line, record in records:
            count += 1
            room = limits.request_bytes - REQUEST_OVERHEAD_BYTES - len(record.key)
            self._check_limit(line, "key", len(record.key), "bytes", limits.key_bytes)
            value_limit = min(limits.value_bytes, room)
            self._check_limit(line, "value", len(record.value), "bytes", value_limit)
            if record.rows is not None:
                containers[shard_of(record.key, self._store.shard_count())] = record.key
                size = _largest_member(record)
                self._check_limit(line, "largest member", size, "bytes", limits.value_bytes)
            if record.lease:
                lease = self._lease_of(record)
                lease.key_count += 1
                if lease.key is not None and slot_of(lease.key) != slot_of(record.key):
                    lease.key = None
                if not self._store.is_sharded:  # otherwise the limit is that of each shard
                    self._check_limit(line, "lease", lease.key_count, "keys", limits.lease_keys)
        check_level(self._store, containers.values(), self._name)
        return count

    def _check_limit(self, line: int, what: str, size: int, unit: str, limit: int) -> None:
        if size > limit:
            raise RefusedError(
                f"{self._name}, line {line}: the {what} has {size:,} {unit}, and the limit of the "
                f"store is {limit:,}."
            )

    def _lease_of(self, record: KeyRecord) -> _NewLease:
        lease = self._shared.get(record.lease) or _NewLease(record)
        if record.lease:
            self._shared[record.lease] = lease
        return lease

    def write(self, records: NumberedRecords) -> None:
        """Write the records that were checked. After an error, any part of them may be written."""
        for mixed in _batches(records):
            self.expired += self._containers.write([one for one in mixed if one.rows is not None])
            batch = [record for record in mixed if record.rows is None]
            leased = [(record, self._lease_of(record)) for record in batch if record.ttl]
            first_records = {lease: record for record, lease in reversed(leased) if not lease.id}
            self._reuse_leases(first_records)
            self._grant_leases([lease for lease in first_records if not lease.id])
            puts = [operations.put(record.key, record.value) for record in batch if not record.ttl]
            puts += [or_none(operations.put(r.key, r.value, lease.id)) for r, lease in leased]
            self.expired += self._store.run_all(puts).count(None)

    def _reuse_leases(self, first_records: dict[_NewLease, KeyRecord]) -> None:
        """Take over the lease of a key that has its value already, in two cases.

        A lease with the record's ttl is from an earlier import of the file, and is renewed: a new
        one for each attempt could exceed the store's limit of leases. A lease with the record's id
        is the exported one, whose holder may still renew it: with a new one, its lock would expire.
        A shorter one than the record's remaining time has that id only by chance.
        """
        store = self._store
        stored = store.run_all([operations.get_or_kind(one.key) for one in first_records.values()])
        candidates = [
            (lease, record, row.lease)
            for (lease, record), row in zip(first_records.items(), stored, strict=True)
            if isinstance(row, KeyValue) and row.lease and row.value == record.value
            if lease.key is not None or not store.is_sharded or row.lease >= ALL_SHARDS_LEASE
        ]
        active = look_up_leases(store, {number: record.key for _, record, number in candidates})
        renewals = {}
        for lease, record, number in candidates:
            if number in active and active[number].ttl == lease.ttl:
                renewal = operations.in_shard_of(lease.key, operations.lease_keep_alive(number))
                renewals[lease, number] = or_none(renewal)
            elif number in active and number == record.lease and active[number].ttl > lease.ttl:
                lease.id = number
        for (lease, number), ttl in zip(renewals, store.run_all([*renewals.values()]), strict=True):
            lease.id = 0 if ttl is None else number

    def _grant_leases(self, leases: list[_NewLease]) -> None:
        grants = [
            operations.in_shard_of(one.key, operations.lease_grant(one.ttl)) for one in leases
        ]
        for lease, (number, _) in zip(leases, self._store.run_all(grants), strict=True):
            lease.id = number


def _largest_member(record: KeyRecord) -> int:
    rows = record.rows or {}
    if record.kind == "zset":
        return max(map(len, rows)) - len(BY_MEMBER)
    return max(max(map(len, rows)), max(map(len, rows.values())))


def _batches(records: NumberedRecords) -> Iterator[list[KeyRecord]]:
    """Yield batches in which no key is twice, because their writes are carried out in any order."""
    batch: dict[bytes, KeyRecord] = {}
    size = 0
    for _, record in records:
        batch[record.key] = record
        size += len(record.key) + len(record.value)
        if record.rows is not None:
            size += sum(map(len, record.rows)) + sum(map(len, record.rows.values()))
        if len(batch) >= BATCH_KEYS or size >= BATCH_BYTES:
            yield list(batch.values())
            batch, size = {}, 0
    if batch:
        yield list(batch.values())
