"""Replicated state of a group, and the primitive operations that change it.

All changes of one request share the next revision. The first operation of a request advances the
revision of the state; a request that changes nothing does not.

Invariants, which `check` asserts with those of the tables. They hold between two entries, but not
while a snapshot is partly loaded:

* For each key, 0 < create <= mod <= revision, and it has at most one version for each revision.
* A key is attached to the lease that its record names, and to no other.
* Each container with an ID has rows, and all other rows are marked as garbage.
* The last event of a key in the history has its current record, and a key that was written after
  the compacted revision has an event.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from engine.kernels.kv_put import ReplacedRecords
from engine.kv.containers import STRING
from engine.kv.format_level import FIRST_LEVEL, QUEUES_LEVEL
from engine.kv.state.event_history import DELETE, PUT, EventHistory
from engine.kv.state.key_table import HEAD_BYTES, HEAD_BYTES_MAX, Head, KeyTable, pack_record
from engine.kv.state.leases import LeaseEntry, LeaseTable
from engine.kv.state.limits import Limits
from engine.kv.state.row_table import RowTable
from engine.kv.state.sessions import SessionTable
from engine.record import Record
from engine.sansio import Nanos

Arguments = tuple[Any, ...]

EXPIRE_KEYS_MAX = 250
"""Maximum number of keys that expiring leases delete for one entry, which takes about a
millisecond; a lease without keys counts as one."""


class StateInfo(Record):
    """Figures of the state, in the order of the answer to INFO."""

    revision: int
    time: Nanos
    keys: int
    bytes: int
    sessions: int
    leases: int
    compacted: int


class StoreState:
    """State that `writes`, `txn` and `reads` operate on."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.revision = 0
        self.time: Nanos = 0
        self.idle_time: Nanos = 0
        """Time since the last entry by the leader's clock, which is set before reads. It is not
        replicated, and only shortens the remaining time that a read reports for a lease."""
        self.digest = 0
        self.format_level = FIRST_LEVEL
        """Format level of an unsharded store. A shard gets that of its group only with
        effects, since it moves between groups of different levels."""
        self.group_level = FIRST_LEVEL
        """Format level of the group that holds this state as a shard."""
        self.old_lock_keys: tuple[bytes, ...] | None = None
        """List of that group, which only reads use: see `engine.shards.group.old_locks`."""
        self.limits = Limits()
        self.key_table = KeyTable()
        self.row_table = RowTable()
        self.leases = LeaseTable()
        self.sessions = SessionTable()
        self.history = EventHistory()
        self.replaced = ReplacedRecords()
        """Records that the events of the history overwrote or deleted: see `old_revisions`."""
        self.outbox: list[tuple[bytes, bytes]] | None = None
        """Receives channel and text of published messages. It is not replicated."""

    def __repr__(self) -> str:
        return f"<revision {self.revision}, digest {self.digest:08x}>"

    @property
    def level(self) -> int:
        """Return the format level that decides which operations this state carries out."""
        return max(self.format_level, self.group_level)

    @property
    def limited_leases(self) -> int:
        """Return the number of leases that `Limits.leases` limits: from format level 4 on, not
        those that belong to a key, which only the quota bounds."""
        own = self.row_table.own_lease_count() if self.level >= QUEUES_LEVEL else 0
        return len(self.leases.rows) - own

    def put(
        self,
        revision: int,
        key: bytes,
        value: bytes,
        lease: int,
        kind: int = STRING,
        kept: Container[bytes] = (),
    ) -> int:
        """Write a key and return its new version. The lease must exist. A container that the key
        held loses its rows, unless its ID is in `kept`."""
        head = self.key_table.head(key)
        version = head.version + 1
        if head.kind or head.lease:
            self._release(key, head, lease, kept)
        if lease and head.lease != lease:
            self.leases.attach(lease, key)
        record = pack_record(head.create or revision, revision, version, lease, value, kind)
        if head.version:
            self.replaced.add(revision, key, self.key_table.records[key])
        self.key_table.write(key, record)
        self.history.add(revision, PUT, key, record)
        self.revision = revision
        return version

    def remove(self, revision: int, key: bytes, kept: Container[bytes] = ()) -> bool:
        """Delete a key and return whether it existed; see `put` for `kept`."""
        head = self.key_table.head(key)
        if not head.version:
            return False
        if head.kind or head.lease:
            self._release(key, head, 0, kept)
        self.replaced.add(revision, key, self.key_table.records[key])
        self.key_table.remove(key)
        self.history.add(revision, DELETE, key, b"")
        self.revision = revision
        return True

    def _release(self, key: bytes, head: Head, new_lease: int, kept: Container[bytes]) -> None:
        """Give up the rows and the lease of a record that is about to be replaced."""
        if head.kind and (container := self.key_table.container_id(key)) and container not in kept:
            self.row_table.release(container)
        if head.lease not in (0, new_lease):
            self.leases.detach(head.lease, key)
            if self.row_table.own_lease(head.lease) is not None:
                self._drop_lease_if_empty(head.lease)

    def _drop_lease_if_empty(self, lease: int) -> None:
        if lease in self.leases.rows and not self.leases.key_count(lease):
            self.leases.drop_if_empty(lease)
            self.row_table.forget_lease(lease)

    def end_lease(self, lease: LeaseEntry, limit: int) -> int:
        """Delete up to `limit` keys of a lease in one revision, and the lease itself once it has
        none. Returns the number of deleted keys."""
        revision = self.revision + 1
        keys = self.leases.next_keys(lease.id, limit)
        for key in keys:
            self.remove(revision, key)
        self._drop_lease_if_empty(lease.id)
        return len(keys)

    def expire_leases(self) -> None:
        """Run lease expiry: end the leases whose deadline has passed, as many as one entry may."""
        left = EXPIRE_KEYS_MAX
        while left > 0:
            lease = self.leases.next_to_expire()
            if lease is None or lease.deadline > self.time:
                return
            left -= max(1, self.end_lease(lease, left))

    @property
    def size(self) -> int:
        """Return the size that `Limits.state_bytes` limits."""
        tables = self.key_table.records.total_bytes + self.row_table.records.total_bytes
        return tables + self.sessions.bytes

    def growth(self, key: bytes, value_bytes: int, lease: int) -> int:
        """Return by how many bytes the state would grow with a value of this size."""
        old_size = self.key_table.records.record_size(key)
        size = (HEAD_BYTES_MAX if lease else HEAD_BYTES) + value_bytes
        return size + len(key) if old_size < 0 else size - old_size

    def info(self) -> StateInfo:
        return StateInfo(
            self.revision,
            self.time,
            len(self.key_table.records),
            self.key_table.size + self.row_table.size,
            len(self.sessions.rows),
            self.leases.own_count,
            self.history.compacted,
        )

    def trim_history(self) -> None:
        """Remove the oldest events until the history is within its limits."""
        limits, history, replaced = self.limits, self.history, self.replaced
        history.trim(limits.history_events, limits.history_bytes)
        replaced.compact(history.compacted)
        replaced.trim(limits.history_events, limits.history_bytes)

    def check(self) -> None:
        """Assert the invariants."""
        records, history = self.key_table.records, self.history
        self.sessions.check()
        history.check(self.revision)
        latest = {key: record for _, _, key, record in history.events[history.head :]}
        for key, record in latest.items():
            assert (records.get(key) or b"") == record, f"the last event of {key!r} is stale"
        leased: dict[int, list[bytes]] = {}
        for key in records:
            create, mod, version, lease, _ = self.key_table.head(key)
            assert 0 < create <= mod <= self.revision, f"{key!r} has wrong revisions"
            assert 0 < version <= mod - create + 1, f"{key!r} has a wrong version"
            assert mod <= history.compacted or key in latest, f"{key!r} has no event"
            if lease:
                leased.setdefault(lease, []).append(key)
        self.leases.check(leased)
        containers = filter(None, map(self.key_table.container_id, records))
        self.row_table.check(containers, self.leases.rows)
