"""Writes the records of an export into a store: `check` all of them first, then `write` them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.errors import RefusedError
from engine.kernels.request_frames import slot_of
from engine.kv.client import operations
from engine.kv.client.effect_import import EffectImport, remaining_ms
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.members import Rows
from engine.kv.client.operations import KeyValue, LeaseInfo, or_none
from engine.kv.client.store import Store
from engine.kv.containers import BY_MEMBER
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.kv.state.limits import Limits

BATCH_KEYS = 512
"""Maximum number of keys that an import writes at once. Each write in flight occupies one session
of the store."""
BATCH_BYTES = 1 << 20
REQUEST_OVERHEAD_BYTES = 64
ROW_WEIGHT = 64
"""Bytes that each member of a container adds to the size of a batch, in addition to its content."""

NumberedRecords = Iterable[tuple[int, KeyRecord]]
"""Records with the numbers of their lines."""


class Unsupported(RefusedError):
    """The store cannot hold an imported key, because of its limits. The message is a clause that
    the caller puts after the file's name and line."""


class _NewLease:
    """Lease that an import has to grant for one or more keys. Its ttl is taken from `record`, one
    of those keys."""

    __slots__ = ("id", "key", "key_count", "ttl")

    def __init__(self, record: KeyRecord) -> None:
        self.ttl = record.ttl
        self.key: bytes | None = record.key
        """Key in whose shard the lease is granted; None if its keys are in several slots."""
        self.key_count = 1
        self.id = 0
        """Id in the store; 0 until the lease is granted."""


class KeyImport:
    """Imports the records of an export file into a store. `name` is the file's name, for error
    messages. If several records have the same key, the last one wins."""

    def __init__(self, store: Store, name: str) -> None:
        self._store, self._name = store, name
        self._limits = Limits(*store.run(operations.limits())[: len(Limits._fields)])
        self._shared: dict[int, _NewLease] = {}
        """Leases that several keys share, by the lease number in the file."""
        self._effects = EffectImport(store)
        self.expired = 0
        """Number of records that expired before they were written."""

    def check(self, records: NumberedRecords) -> int:
        """Check the records against the limits of the store, and return their number. Raises
        RefusedError."""
        count = 0
        first_slots: dict[int, int] = {}
        for line, record in records:
            count += 1
            try:
                self.check_record(record)
                if record.lease in first_slots:
                    self._share_lease(record, first_slots[record.lease])
                elif record.lease:
                    first_slots[record.lease] = slot_of(record.key)
            except Unsupported as error:
                raise RefusedError(f"{self._name}, line {line}: {error}.") from None
        return count

    def check_record(self, record: KeyRecord) -> None:
        """Raise Unsupported unless the store can hold a record."""
        self.check_size(record.key, len(record.value))
        if record.rows is not None:
            self._check_rows(record, record.rows)

    def check_size(self, key: bytes, value_bytes: int) -> None:
        """Raise Unsupported unless the store can hold a key with a value of this size."""
        limits = self._limits
        _check_limit("key", len(key), "bytes", limits.key_bytes)
        room = limits.request_bytes - REQUEST_OVERHEAD_BYTES - len(key)
        _check_limit("value", value_bytes, "bytes", min(limits.value_bytes, room))

    def _check_rows(self, record: KeyRecord, rows: Rows) -> Rows:
        size = max(map(len, rows), default=0)
        if record.kind == "zset":
            size -= len(BY_MEMBER)  # the prefix of the row is not part of the member
        size = max(size, max(map(len, rows.values()), default=0))
        _check_limit("largest member", size, "bytes", self._limits.value_bytes)
        return rows

    def _share_lease(self, record: KeyRecord, first_slot: int) -> None:
        lease = self._shared.setdefault(record.lease, _NewLease(record))
        lease.key_count += 1
        if slot_of(record.key) != first_slot:
            lease.key = None
        if not self._store.is_sharded:  # otherwise the limit is that of each shard
            _check_limit("lease", lease.key_count, "keys", self._limits.lease_keys)

    def write(self, records: NumberedRecords) -> None:
        """Write records that have passed `check`. After an error, any subset of them may have been
        written."""
        for batch in _batches(records):
            self._write_batch(batch)

    def write_pages(self, record: KeyRecord, pages: Iterable[Rows]) -> None:
        """Check and write the Redis container (hash, list, …) of `record`, whose members arrive in
        `pages`. If that iterator raises RefusedError, or a check raises Unsupported, the key stays
        unchanged."""
        self._effects.write_pages(record, (self._check_rows(record, one) for one in pages if one))

    def _write_batch(self, batch: list[KeyRecord]) -> None:
        puts, as_effects, leased = [], [], []
        for record in batch:
            ttl = remaining_ms(record)
            if ttl < 0:
                self.expired += 1
            elif record.rows is None and not ttl:
                puts.append(operations.put(record.key, record.value))
            elif not record.lease:
                as_effects.append(record)
            else:
                lease = self._shared.get(record.lease) or _NewLease(record._replace(ttl=ttl / 1000))
                leased.append((record, lease))
        self._reuse_leases({lease: record for record, lease in reversed(leased) if not lease.id})
        as_effects += [record for record, lease in leased if self._gets_own_lease(record, lease)]
        leased = [pair for pair in leased if not self._gets_own_lease(*pair)]
        self._grant_leases(list({lease: None for _, lease in leased if not lease.id}))
        puts += [or_none(operations.put(one.key, one.value, lease.id)) for one, lease in leased]
        self._effects.write(as_effects)
        self.expired += self._store.run_all(puts).count(None)

    def _gets_own_lease(self, record: KeyRecord, lease: _NewLease) -> bool:
        """Return whether to import `record` with an expiry of its own, as Redis keys have, instead
        of granting `lease`. That is preferred because the number of ordinary leases is limited. It
        is possible if `lease` is not granted yet and has no other key."""
        return not lease.id and lease.key_count == 1

    def _reuse_leases(self, first_records: dict[_NewLease, KeyRecord]) -> None:
        """Reuse an existing lease instead of granting a new one, if its key is already in the store
        with the imported value. `first_records` has one key for each lease. There are two cases:

        * The existing lease has the record's ttl. It is from an earlier import of the file, and
          is renewed. A new lease for each attempt could exceed the store's limit of leases.
        * It has the record's lease id, and a longer ttl than the record's remaining time. It is
          the exported lease itself, whose holder may still renew it; with a new lease, the
          holder's lock would expire. A lease with a shorter ttl has the same id only by chance.
        """
        store = self._store
        stored = store.run_all([operations.get_or_kind(one.key) for one in first_records.values()])
        candidates = [
            (lease, record, row.lease)
            for (lease, record), row in zip(first_records.items(), stored, strict=True)
            if isinstance(row, KeyValue) and row.lease and row.value == record.value
            if lease.key is not None or not store.is_sharded or row.lease >= ALL_SHARDS_LEASE
        ]
        active = _look_up_leases(store, {number: record.key for _, record, number in candidates})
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


def _look_up_leases(store: Store, keys: dict[int, bytes]) -> dict[int, LeaseInfo]:
    """Look up leases, and return the ones that have not ended, by id. `keys` maps each lease id to
    one of its keys, which selects the shard."""
    lookups = [
        operations.in_shard_of(key, operations.lease_time_to_live(lease))
        for lease, key in keys.items()
    ]
    results = zip(keys, store.run_all([or_none(lookup) for lookup in lookups]), strict=True)
    return {lease: LeaseInfo(lease, *result) for lease, result in results if result is not None}


def _check_limit(what: str, size: int, unit: str, limit: int) -> None:
    if size > limit:
        raise Unsupported(
            f"the {what} has {size:,} {unit}, and the limit of the store is {limit:,}"
        )


def _batches(records: NumberedRecords) -> Iterator[list[KeyRecord]]:
    """Group records into batches of limited size. The writes of a batch are carried out in any
    order, so a batch keeps only the last record of each key."""
    batch: dict[bytes, KeyRecord] = {}
    size = 0
    for _, record in records:
        batch[record.key] = record
        size += len(record.key) + len(record.value)
        if record.rows is not None:
            size += sum(map(len, record.rows)) + sum(map(len, record.rows.values()))
            size += ROW_WEIGHT * len(record.rows)
        if len(batch) >= BATCH_KEYS or size >= BATCH_BYTES:
            yield list(batch.values())
            batch, size = {}, 0
    if batch:
        yield list(batch.values())
