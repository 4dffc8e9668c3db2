"""Replicated state of a group, and the primitive operations that change it.

All changes of one request share the next revision. The first operation of a request advances the
revision of the state; a request that changes nothing does not.

A key *expires* when its lease ends, by the replicated time or by `RowTable.passed_at`. Each entry
deletes only some of the expired keys. From format level 5 on, the remaining ones count as missing:
reads hide them, and a write first deletes the expired keys that it refers to.

Invariants, which `check` asserts with those of the tables. They hold between two entries, but not
while a snapshot is partly loaded:

* For each key, 0 < create <= mod <= revision, and it has at most one version for each revision.
* A key is attached to the lease that its record names, and to no other.
* Each container with an ID has rows, and all other rows are marked as garbage.
* The last event of a key in the history has its current record, and a key that was written after
  the compacted revision has an event.
"""

from __future__ import annotations

import struct
from collections.abc import Container
from typing import Any

from engine.kernels.kv_put import ReplacedRecords
from engine.kv.containers import STRING
from engine.kv.format_level import EXPIRY_LEVEL, FIRST_LEVEL, QUEUES_LEVEL
from engine.kv.state.event_history import DELETE, PUT, EventHistory
from engine.kv.state.expired_keys import ExpiredKeys
from engine.kv.state.key_table import (
    HEAD_BYTES,
    HEAD_BYTES_MAX,
    Head,
    KeyTable,
    pack_record,
    unpack_head,
)
from engine.kv.state.leases import LeaseEntry, LeaseTable, unpack_lease
from engine.kv.state.limits import Limits
from engine.kv.state.row_table import RowTable
from engine.kv.state.scans import Scans
from engine.kv.state.sessions import SessionTable
from engine.record import Record
from engine.sansio import Nanos

Arguments = tuple[Any, ...]

EXPIRE_KEYS_MAX = 250
"""Maximum number of expired keys that are deleted with one log entry, which takes about a
millisecond. An expired lease without keys counts as one key."""
EXPIRY = struct.Struct("<QQQ")
"""Expiry of a key that a scan keeps: the ttl, the deadline and the Unix deadline of its lease."""


class StateInfo(Record):
    """Revision, time and sizes of the state, in the order of the fields in the answer to INFO."""

    revision: int
    time: Nanos
    keys: int
    bytes: int
    sessions: int
    leases: int
    compacted: int


class ReadClock:
    """The leader's current time while it answers reads: `idle_time` has passed since the last log
    entry, and `unix_ms` is its wall clock.

    A key expires only through a log entry, since the next leader's clocks might differ. So a read
    that meets a key which is overdue by these clocks sets `needs_entry`. The leader then appends an
    entry, and repeats the read.
    """

    __slots__ = ("idle_time", "needs_entry", "unix_ms")

    def __init__(self, idle_time: Nanos = 0, unix_ms: int = 0) -> None:
        self.idle_time, self.unix_ms, self.needs_entry = idle_time, unix_ms, False


class StoreState:
    """All data of a store or shard (keys, containers, leases, sessions and event history), with the
    primitive changes that `writes`, `txn` and `reads` build on."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.revision = 0
        self.time: Nanos = 0
        self.read_clock: ReadClock | None = None
        """The leader's current time, set only while it answers reads, so that they can detect
        overdue keys. It is not replicated."""
        self.digest = 0
        self.format_level = FIRST_LEVEL
        """Format level of this state's data and snapshots. In a shard, it rises to the group's
        level only through `adopt_group_level`, so that the shard can otherwise still move to a
        group of a lower level."""
        self.group_level = FIRST_LEVEL
        """Format level of the group that holds this state as a shard."""
        self.old_lock_keys: tuple[bytes, ...] | None = None
        """Keys of the locks that were taken before the store was sharded, as recorded by this
        shard's group; None if they are unknown. Only reads use the list: see
        `engine.shards.group.old_locks`."""
        self.limits = Limits()
        self.key_table = KeyTable()
        self.row_table = RowTable()
        self.leases = LeaseTable()
        self.expired_keys = ExpiredKeys()
        self.sessions = SessionTable()
        self.history = EventHistory()
        self.replaced = ReplacedRecords()
        """Records that the events of the history overwrote or deleted: see `old_revisions`."""
        self.scans = Scans(self.row_table)
        self.outbox: list[tuple[bytes, bytes]] | None = None
        """List to which Redis pub/sub messages are appended, as (channel, text), when their log
        entry is applied; None to discard them. It is not replicated."""

    def __repr__(self) -> str:
        return f"<revision {self.revision}, digest {self.digest:08x}>"

    @property
    def level(self) -> int:
        """Return the format level that decides which operations this state carries out: its own, or
        that of its group if that is higher."""
        return max(self.format_level, self.group_level)

    def adopt_group_level(self) -> None:
        """Raise this shard's format level to that of its group, before data of that level is
        stored. The shard then cannot move to a group of a lower level, which would misread the
        data."""
        self.format_level = self.level

    @property
    def limited_leases(self) -> int:
        """Return the number of leases that count against `Limits.leases`. From format level 4 on,
        leases that only implement the expiry of a key are left out; the quota bounds those."""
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
        """Write a key and return its new version. The lease must exist. If the key held a container
        (a Redis hash, list, …), its members are removed, unless the container's ID is in `kept`."""
        head = self.key_table.head(key)
        version = head.version + 1
        if self.scans.open:
            self.keep_for_scans(key, self.key_table.records.get(key))
        if head.kind or head.lease:
            self._release(key, head, lease, kept)
        if lease and head.lease != lease:
            if lease in self.leases.released:
                self.leases.bring_back(lease)
                self.row_table.add_own_lease(lease, 0)
            self.leases.attach(lease, key)
        record = pack_record(head.create or revision, revision, version, lease, value, kind)
        if head.version:
            self.replaced.add(revision, key, self.key_table.records[key])
        self.key_table.write(key, record)
        self.history.add(revision, PUT, key, record)
        self.revision = revision
        return version

    def remove(self, revision: int, key: bytes, kept: Container[bytes] = ()) -> bool:
        """Delete a key and return whether it existed. If it held a container, the container's rows
        are removed too, unless its ID is in `kept`."""
        head = self.key_table.head(key)
        if not head.version:
            return False
        if head.kind or head.lease:
            self._release(key, head, 0, kept)
        if self.scans.open:
            self.keep_for_scans(key, self.key_table.records[key], True)
        self.replaced.add(revision, key, self.key_table.records[key])
        self.key_table.remove(key)
        self.history.add(revision, DELETE, key, b"")
        self.revision = revision
        return True

    def keep_for_scans(self, key: bytes, old: bytes | None, is_removed: bool = False) -> None:
        """Pass the record of a key that is about to be written or removed to the open scans."""
        self.scans.on_key_change(key, old, is_removed, self.expiry_of)

    def expiry_of(self, record: bytes) -> bytes | None:
        """Return the `EXPIRY` of a current record, or None if it has no lease. `execute_puts` may
        already have released that lease."""
        if not (number := unpack_head(record).lease):
            return None
        lease = unpack_lease(number, self.leases.rows.get(number) or self.leases.released[number])
        return EXPIRY.pack(lease.ttl, lease.deadline, self.row_table.own_lease(number) or 0)

    def _release(self, key: bytes, head: Head, new_lease: int, kept: Container[bytes]) -> None:
        """Clean up before a key is overwritten or deleted: remove the rows of its container unless
        that is in `kept`, and detach the key from its lease unless that is `new_lease`."""
        if head.kind and (container := self.key_table.container_id(key)) and container not in kept:
            self.row_table.release(container)
        if head.lease not in (0, new_lease):
            self.leave_lease(key, head.lease)

    # --- leases -----------------------------------------------------------------------------------

    def grant_own_lease(self, ttl: int, at: int) -> int:
        """Grant a lease that only implements the expiry of the key written next, and return its id.
        It ends after `ttl` milliseconds, or at the Unix time `at` if that is not 0."""
        lease = self.leases.grant(0, ttl, self.time).id
        self.row_table.add_own_lease(lease, at)
        return lease

    def leave_lease(self, key: bytes, lease: int) -> None:
        """Detach a key from its lease. If the lease was created only for a key's expiry, and now
        has no keys, remove the lease too. From format level 5 on, such a lease is remembered in
        `LeaseTable.released` if it has not ended yet."""
        if self.scans.open:  # they need the lease, which may be gone when the key changes
            self.keep_for_scans(key, self.key_table.records[key])
        self.leases.detach(lease, key)
        if self.expired_keys.is_started:
            self.expired_keys.discard(key)
        if self.row_table.own_lease(lease) is None or self.leases.key_count(lease):
            return
        if self.level >= EXPIRY_LEVEL and self.active_lease(lease) is not None:
            self.adopt_group_level()
            self.leases.release(lease)
            self.row_table.forget_lease(lease)
        else:
            self._drop_lease_if_empty(lease)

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

    def active_lease(self, lease: int) -> LeaseEntry | None:
        """Return a lease that clients may use, or None if it has ended."""
        if self._has_unix_deadline_by(lease, self.row_table.passed_at):
            return None
        return self.leases.get_active(lease, self.time)

    # --- expiry -----------------------------------------------------------------------------------

    def expire_leases(self) -> None:
        """Delete up to `EXPIRE_KEYS_MAX` expired keys, the share of one log entry."""
        self.delete_expired(EXPIRE_KEYS_MAX)

    def delete_expired(self, keys_max: int) -> None:
        """Delete up to `keys_max` expired keys, and each ended lease once it has no keys. A lease
        that had no keys counts as one key."""
        while keys_max > 0 and (lease := self._next_ended_lease()) is not None:
            keys_max -= max(1, self.end_lease(lease, keys_max))
        if keys_max > 0:
            self.row_table.set_passed(0)
            if self.expired_keys.is_started:
                self.expired_keys = ExpiredKeys()

    def _next_ended_lease(self) -> LeaseEntry | None:
        lease = self.leases.next_to_expire()
        if lease is not None and lease.deadline <= self.time:
            return lease
        if passed_at := self.row_table.passed_at:
            for _, number in self.row_table.deadlines_until(passed_at, (0, 0), 1):
                return self.leases.by_id[number]
        return None

    def ends_by(self, lease: int, time: Nanos, unix_ms: int) -> bool:
        """Return whether a lease has ended by the replicated time `time`, or has a Unix deadline
        not after `unix_ms`."""
        return self.leases.ends_by(lease, time) or self._has_unix_deadline_by(lease, unix_ms)

    def _has_unix_deadline_by(self, lease: int, unix_ms: int) -> bool:
        return unix_ms > 0 and 0 < (self.row_table.own_lease(lease) or 0) <= unix_ms

    def has_due_lease(self, time: Nanos, unix_ms: int) -> bool:
        """Return whether a lease that is still active would end if the replicated time advanced to
        `time` and the Unix time to `unix_ms`."""
        leases, rows = self.leases, self.row_table
        return leases.has_deadline_between(self.time, time) or rows.has_deadline_by(unix_ms)

    def may_have_expired_keys(self) -> bool:
        """Return whether any key may have expired, by the time of the last log entry or by the
        leader's current clock. If this is False, callers can skip `is_expired`, which would return
        False and have no side effect."""
        if not self.leases.rows or self.level < EXPIRY_LEVEL:
            return False
        first, clock = self.leases.next_to_expire(), self.read_clock
        if self.row_table.passed_at or (first is not None and first.deadline <= self.time):
            return True
        return clock is not None and self.has_due_lease(self.time + clock.idle_time, clock.unix_ms)

    def is_expired(self, lease: int) -> bool:
        """Return whether the keys of `lease` count as missing because it has ended. Below format
        level 5 this is always False.

        A lease ends only with a log entry. If its time has run out since the last entry, by the
        leader's `read_clock`, return False, but set `needs_entry` on that clock. The leader then
        appends an entry and repeats the read.
        """
        if self.level < EXPIRY_LEVEL:
            return False
        if self.ends_by(lease, self.time, self.row_table.passed_at):
            return True
        clock = self.read_clock
        if clock is not None and self.ends_by(lease, self.time + clock.idle_time, clock.unix_ms):
            clock.needs_entry = True
        return False

    def is_key_expired(self, key: bytes) -> bool:
        """Return whether a key has expired but is not deleted yet, so that it counts as missing."""
        lease = self.key_table.head(key).lease
        return lease > 0 and self.is_expired(lease)

    # --- sizes ------------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """Return the size that counts against the quota (`Limits.state_bytes`): the bytes of all
        keys, records, container rows and sessions."""
        tables = self.key_table.records.total_bytes + self.row_table.records.total_bytes
        return tables + self.sessions.bytes

    def growth(self, key: bytes, value_bytes: int, lease: int) -> int:
        """Return by how many bytes the state would grow if `key` were set to a value of
        `value_bytes` bytes."""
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
        assert all(map(self.is_key_expired, self.expired_keys.keys)), "a live key is hidden"
        containers = filter(None, map(self.key_table.container_id, records))
        self.row_table.check(containers, self.leases.rows)
        assert self.scans.size == sum([scan.size for scan in self.scans.open]), "scans miscounted"
