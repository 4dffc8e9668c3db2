"""Lease table: keys that are attached to a lease are deleted when it expires.

A lease whose deadline has passed is *ending*: clients no longer see it, and each log entry deletes
a bounded number of its keys. Revoking a lease moves its deadline to the past. Leases end in the
order of (deadline, id), and the keys of a lease in key order.

A key that is written with a ttl gets a lease of its *own*. Such a lease is *released* when it loses
its last key: it is no longer listed or counted, and needs no log entry to end. A program may still
have its id, for example to move the key or to revoke the lease. So the latest released leases are
remembered, and one that is used again comes back.

The lease of a key is also part of its record. So snapshots do not contain the attached keys, and
the result must not depend on the order in which keys were attached.

A lease is stored as one integer, which combines its deadline and its ttl; a `LeaseEntry` is created
on demand. With a tuple for each lease, every keep-alive would create a young object, and Python's
garbage collector would scan a hundred thousand of them again and again, for 30 ms each time.

The order of the deadlines is kept in a table in C, which that collector does not scan at all. The
kernel for puts changes these tables directly (`ext/store/own_leases.pxi`).

Invariants, which `LeaseTable.check` asserts:

* Each lease is in that order once, with its current deadline.
* Keys are attached only to leases that exist, and a released lease does not exist.
* The store never chooses an id that is in use: none is above `greatest_id`, except those of leases
  for all shards.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from engine.kernels.key_table import OrderedHashTable
from engine.record import Record
from engine.sansio import Nanos

CLIENT_LEASE_ID_MAX = 1 << 53
"""Largest id that a client may choose. The store continues after the largest id that was ever used,
so it never runs out of ids."""
ALL_SHARDS_LEASE = 1 << 52
"""Smallest id of a lease that a client grants in all shards of a sharded store. The shards choose
smaller ones."""
TTL_MS_MAX = 10 * 365 * 86_400_000
"""Longest ttl in milliseconds."""
REVOKED: Nanos = 0
"""Deadline of a revoked lease: before any other."""
MILLISECOND: Nanos = 1_000_000
DATABASE_MARK = b"\xffredis-db-"
"""Prefix of the keys in Redis's numbered databases (`engine.redis.databases`). Two digits with the
number of the database follow it."""

_TTL_BITS = 40
_TTL = (1 << _TTL_BITS) - 1

type _LeaseKeys = bytes | set[bytes]
"""Keys attached to a lease: a single key as plain bytes, or a set. Most leases have one key, and a
set would take more memory than the rest of the lease."""


class LeaseEntry(Record):
    """One lease: its id, its ttl in milliseconds, and the replicated time at which it ends unless
    it is renewed."""

    id: int
    ttl: int
    deadline: Nanos

    def remaining(self, time: Nanos) -> int:
        """Return the remaining milliseconds, rounded up, so that an active lease never has 0."""
        return max(0, -(-(self.deadline - time) // MILLISECOND))


def unpack_lease(number: int, row: int) -> LeaseEntry:
    """Return the lease with the id `number`, given the integer `row` in which `LeaseTable` packs
    its deadline and ttl."""
    return LeaseEntry(number, row & _TTL, row >> _TTL_BITS)


class _LeasesById(Mapping[int, LeaseEntry]):
    """Read-only mapping from lease ids to leases."""

    def __init__(self, rows: dict[int, int]) -> None:
        self._rows = rows

    def __getitem__(self, number: int) -> LeaseEntry:
        return unpack_lease(number, self._rows[number])

    def __contains__(self, number: object) -> bool:
        return number in self._rows

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)


_PLACE = struct.Struct(">QQ")
_place = _PLACE.pack
"""Function that encodes (deadline, lease id) as a key of `LeaseTable._order`, so that leases sort
by deadline."""
_DATABASE_BYTES = len(DATABASE_MARK) + 2


class LeaseTable:
    """Leases of a store or shard, with their deadlines and attached keys. They can be listed in the
    order of granting and in the order of expiry."""

    def __init__(self) -> None:
        self.rows: dict[int, int] = {}
        """Deadline and TTL of each lease by id, packed in one integer. The lowest `_TTL_BITS` bits
        are the TTL."""
        self.released: dict[int, int] = {}
        """Leases that were created for a key's ttl and have recently lost their last key, the
        oldest first. They are no longer listed or counted, but are remembered because a program may
        still use their ids. Each id maps to the lease's deadline and ttl, packed in one integer."""
        self.greatest_id = 0
        """Largest id that was ever used, except for those that clients have granted in all shards
        of a sharded store."""
        self.id_step, self.id_residue = 1, 0
        """New lease ids are chosen so that `id % id_step == id_residue`. Each shard has its own
        residue, so no two shards choose the same id."""
        self._keys: dict[int, _LeaseKeys] = {}
        self._ending_keys: dict[int, list[bytes]] = {}
        """For each expired lease with many keys, the keys still to be deleted, in reverse order.
        Some of them may have been detached meanwhile."""
        self._order = OrderedHashTable()
        self._first: LeaseEntry | None = None
        """Cached lease with the earliest deadline; None if it has to be looked up."""
        self._all_shards_count = 0
        self._key_count = 0
        self._database_keys: Counter[bytes] = Counter()
        """Number of keys with a lease in each numbered Redis database, by key prefix. `_key_count`
        is the total of all keys with a lease."""

    @property
    def by_id(self) -> Mapping[int, LeaseEntry]:
        return _LeasesById(self.rows)

    @property
    def own_count(self) -> int:
        """Return the number of leases for the store's statistics. A lease that was granted in all
        shards is counted only by the first shard, so that the counts can be summed."""
        return len(self.rows) - (self._all_shards_count if self.id_residue else 0)

    @property
    def attached_count(self) -> int:
        """Return the number of keys with a lease."""
        return self._key_count

    def leased_keys(self, prefix: bytes) -> int:
        """Return the number of keys with a lease in the Redis database whose keys have this prefix;
        b"" selects database 0."""
        if prefix:
            return self._database_keys[prefix[:_DATABASE_BYTES]]
        return self._key_count - self._database_keys.total()

    def copy_leases(self, other: LeaseTable) -> None:
        """Replace the leases by copies of those in `other`, without attaching any keys."""
        self.greatest_id, self.rows = other.greatest_id, other.rows.copy()
        (self._order,), self._first = other._order.split(1), None
        self._all_shards_count = other._all_shards_count

    def copy_lease(self, other: LeaseTable, lease: int, key: bytes) -> None:
        """Copy one lease from `other`, and attach `key` to it. The pair must come from
        `other.single_keys()`."""
        row = other.rows[lease]
        self._insert(lease, row & _TTL, row >> _TTL_BITS)
        self.attach(lease, key)

    def single_keys(self) -> dict[int, bytes]:
        """Return the leases that have exactly one key, as {lease id: key} in the order of granting.
        Leases that were granted in all shards are left out."""
        found = {}
        for lease in self.rows:
            keys = self._keys.get(lease, ())
            if lease < ALL_SHARDS_LEASE and (isinstance(keys, bytes) or len(keys) == 1):
                found[lease] = keys if isinstance(keys, bytes) else min(keys)
        return found

    def get_active(self, lease: int, time: Nanos) -> LeaseEntry | None:
        """Return a lease if its deadline is after `time`, otherwise None. This also finds a lease
        that has lost its last key and is only remembered (see `released`)."""
        row = self.rows.get(lease) or self.released.get(lease)
        return unpack_lease(lease, row) if row is not None and row >> _TTL_BITS > time else None

    def ends_by(self, lease: int, time: Nanos) -> bool:
        """Return whether a lease exists, and its deadline is not after this time."""
        row = self.rows.get(lease)
        return row is not None and row >> _TTL_BITS <= time

    def deadlines_until(
        self, time: Nanos, after: tuple[Nanos, int], count_max: int
    ) -> list[tuple[Nanos, int]]:
        """Return (deadline, id) of up to `count_max` leases that end at or before `time`, in order.
        The list starts behind the pair `after`."""
        start = _place(*after) + b"\0"
        count = min(self._order.count(start, max(start, _place(time + 1, 0))), count_max)
        return list(map(_PLACE.unpack, self._order.keys_from(start, 0, count)))

    def has_deadline_between(self, after: Nanos, until: Nanos) -> bool:
        """Return whether any lease has a deadline later than `after` and not later than `until`."""
        first = self.next_to_expire()
        if first is None or first.deadline > until:
            return False
        return bool(self.deadlines_until(until, (after + 1, 0), 1))

    def key_count(self, lease: int) -> int:
        """Return the number of attached keys."""
        keys = self._keys.get(lease, ())
        return 1 if isinstance(keys, bytes) else len(keys)

    def attached_keys(self, lease: int) -> list[bytes]:
        """Return the attached keys in any order."""
        keys = self._keys.get(lease, ())
        return [keys] if isinstance(keys, bytes) else list(keys)

    def grant(self, lease: int, ttl: int, time: Nanos) -> LeaseEntry:
        """Create a lease with the id `lease`, which must be unused, and return it. If `lease` is 0,
        choose a new id."""
        is_chosen = not lease
        lease = lease or self._next_id()
        if is_chosen or lease < ALL_SHARDS_LEASE or self.id_step == 1:
            self.greatest_id = max(self.greatest_id, lease)
        if not is_chosen:
            self.released.pop(lease, None)
        deadline = time + ttl * MILLISECOND
        self._insert(lease, ttl, deadline)
        return LeaseEntry(lease, ttl, deadline)

    def _next_id(self) -> int:
        number = self.greatest_id + 1
        return number + (self.id_residue - number) % self.id_step

    def keep_alive(self, lease: LeaseEntry, time: Nanos) -> None:
        self._set_deadline(lease, time + lease.ttl * MILLISECOND)

    def revoke(self, lease: LeaseEntry) -> None:
        self._set_deadline(lease, REVOKED)

    def attach(self, lease: int, key: bytes) -> None:
        self._key_count += 1
        if key >= DATABASE_MARK and key.startswith(DATABASE_MARK):
            self._database_keys[key[:_DATABASE_BYTES]] += 1
        keys = self._keys.setdefault(lease, key)
        if not isinstance(keys, bytes):
            keys.add(key)
        elif keys != key:
            self._keys[lease] = {keys, key}

    def detach(self, lease: int, key: bytes) -> None:
        self._key_count -= 1
        if key >= DATABASE_MARK and key.startswith(DATABASE_MARK):
            self._database_keys[key[:_DATABASE_BYTES]] -= 1
        keys = self._keys[lease]
        if not isinstance(keys, bytes):
            keys.remove(key)
            if keys:
                return
        elif keys != key:
            raise KeyError(key)
        del self._keys[lease]

    def next_keys(self, lease: int, limit: int) -> list[bytes]:
        """Return up to `limit` keys to delete next from a lease that has expired or been
        revoked."""
        keys = self._keys.get(lease)
        if keys is None:
            return []
        if isinstance(keys, bytes):
            return [keys]
        if len(keys) <= limit:
            return sorted(keys)
        queue = self._ending_keys.get(lease)
        if queue is None:
            queue = self._ending_keys[lease] = sorted(keys, reverse=True)
        found_keys: list[bytes] = []
        while queue and len(found_keys) < limit:
            key = queue.pop()
            if key in keys:
                found_keys.append(key)
        return found_keys

    def drop_if_empty(self, lease: int) -> None:
        """Remove a lease if no key is attached to it."""
        if lease not in self._keys:
            self._remove_from_order(lease, self.rows.pop(lease))
            self._ending_keys.pop(lease, None)

    def release(self, lease: int) -> None:
        """Stop listing and counting a lease that has lost its last key, but remember it in
        `released`. `bring_back` can restore it if a program uses its id again."""
        self.released[lease] = self.rows[lease]
        self.drop_if_empty(lease)

    def bring_back(self, lease: int) -> None:
        """Make a lease active again, with its old deadline, after it had lost its last key and was
        only remembered in `released`."""
        self._insert(*unpack_lease(lease, self.released.pop(lease)))

    def trim_released(self, count_max: int) -> None:
        """Limit the number of leases that are remembered after they have lost their last key: if
        there are more than `count_max`, keep only the newest `count_max // 2`."""
        count = len(self.released)
        if count > count_max:
            self.released = dict(islice(self.released.items(), count - count_max // 2, None))

    def next_to_expire(self) -> LeaseEntry | None:
        """Return the lease that ends next."""
        if self._first is None and self.rows:
            number = int.from_bytes(self._order.keys(0, 1)[0][8:])
            self._first = unpack_lease(number, self.rows[number])
        return self._first

    def _set_deadline(self, lease: LeaseEntry, deadline: Nanos) -> None:
        self._remove_from_order(lease.id, self.rows[lease.id])
        self._insert(lease.id, lease.ttl, deadline)

    def _remove_from_order(self, lease: int, row: int) -> None:
        del self._order[_place(row >> _TTL_BITS, lease)]
        if lease >= ALL_SHARDS_LEASE:
            self._all_shards_count -= 1
        if self._first is not None and self._first.id == lease:
            self._first = None

    def _insert(self, lease: int, ttl: int, deadline: Nanos) -> None:
        self.rows[lease] = deadline << _TTL_BITS | ttl
        self._order[_place(deadline, lease)] = b""
        if lease >= ALL_SHARDS_LEASE:
            self._all_shards_count += 1
        if self._first is not None and deadline <= self._first.deadline:
            self._first = None

    def restore(self, leases: Iterable[LeaseEntry]) -> None:
        """Replace all leases with `leases`, keeping their order.

        The caller must then set `greatest_id` and attach the keys.
        """
        self.rows, self._keys, self._ending_keys, self._database_keys = {}, {}, {}, Counter()
        self._order, self._first, self.released = OrderedHashTable(), None, {}
        self._all_shards_count = self._key_count = 0
        self.extend(leases)

    def extend(self, leases: Iterable[LeaseEntry]) -> None:
        """Add leases that were read from a snapshot."""
        for lease in leases:
            self._insert(*lease)

    def extend_released(self, leases: Iterable[LeaseEntry]) -> None:
        """Add a snapshot's leases that have lost their last key, and are only remembered, to
        `released`."""
        for lease, ttl, deadline in leases:
            self.released[lease] = deadline << _TTL_BITS | ttl

    def check(self, leased: Mapping[int, list[bytes]]) -> None:
        """Assert the invariants. `leased` has the sorted keys whose records name each lease."""
        places = sorted([_place(row >> _TTL_BITS, lease) for lease, row in self.rows.items()])
        assert self._order.keys() == places, "the order of the leases differs from their deadlines"
        attached = {lease: sorted(self.attached_keys(lease)) for lease in self._keys}
        assert attached == leased, "the attached keys differ from the records"
        plain = [not key.startswith(DATABASE_MARK) for keys in leased.values() for key in keys]
        assert self.leased_keys(b"") == sum(plain), "the keys with a lease are counted wrongly"
        assert attached.keys() <= self.rows.keys(), "a key has outlived its lease"
        assert self.rows.keys().isdisjoint(self.released), "a released lease still exists"
        own = [lease for lease in self.rows if lease < ALL_SHARDS_LEASE]
        assert max(own, default=0) <= self.greatest_id, "the id of a lease may be chosen again"
