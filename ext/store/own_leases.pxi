# Fast path for a key's *own lease*: the lease that a put with a ttl creates just for that key. This
# code changes the tables of the Python classes `LeaseTable` and `RowTable` directly, exactly as
# their methods would. For rare cases it calls those methods.

cdef enum:
    TTL_BITS = 40
    MILLISECOND = 1_000_000
    PLACE = 16     # bytes of a key in `LeaseTable._order`: deadline, lease id
    LEASE_ROW = 9  # bytes of the key that marks an own lease in `RowTable`: "L", lease id

cdef uint64_t ALL_SHARDS_LEASE = <uint64_t> 1 << 52


cdef inline void _put_big(uint8_t *out, uint64_t number) noexcept:
    cdef int n
    for n in range(8):
        out[n] = <uint8_t> (number >> (56 - 8 * n))


cdef int _add_empty(OrderedHashTable table, const uint8_t *key, size_t size) except -1:
    """Add a key with an empty record."""
    cdef uint64_t hash = table_hashed(&table.impl, key, size)
    cdef uint64_t *slot = table_find(&table.impl.places, hash, key, size)
    if table_put(&table.impl, hash, slot, key, size, key, 0):
        raise MemoryError
    return 0


cdef inline bint _is_rare(bytes key, uint64_t lease) noexcept:
    """Return whether a lease must be left to `LeaseTable`, which keeps separate counts for leases
    that span all shards, and for keys that begin with `DATABASE_MARK`."""
    return lease >= ALL_SHARDS_LEASE or <uint8_t> PyBytes_AS_STRING(key)[0] == 0xFF


@cython.final
cdef class OwnLeases:
    """Grants and removes the leases of puts with a ttl, in the tables of a `StoreState`. Call
    `prepare` before the first change, and `flush` after the last."""

    cdef object state, leases, row_table
    cdef dict rows, keys, released
    cdef OrderedHashTable order, marks
    cdef bint has_expired_keys, has_snapshots
    cdef uint64_t time, id_step, id_residue, greatest_id
    cdef int64_t added_keys
    cdef uint64_t ttl  # of the last lease granted; leases with the same ttl share `row`
    cdef object row

    def __cinit__(self, state):
        self.state = state

    cdef int prepare(self) except -1:
        if self.leases is None:
            leases, self.row_table = self.state.leases, self.state.row_table
            self.rows, self.keys, self.released = leases.rows, leases._keys, leases.released
            self.order, self.marks = leases._order, self.row_table.records
            self.id_step, self.id_residue = leases.id_step, leases.id_residue
            self.time, self.has_snapshots = self.state.time, bool(self.row_table.snapshots)
            self.has_expired_keys = self.state.may_have_expired_keys()
            self.leases, self.greatest_id = leases, leases.greatest_id
        return 0

    cdef int flush(self) except -1:
        """Write the greatest lease id and the count of keys back to the `LeaseTable`, and reset its
        cached first deadline."""
        if self.leases is not None:
            self.leases.greatest_id, self.leases._first = self.greatest_id, None
            self.leases._key_count += self.added_keys
            self.added_keys = 0
        return 0

    cdef bint is_expired(self, uint64_t lease) except -1:
        self.prepare()
        return self.has_expired_keys and self.state.is_expired(lease)

    cdef int leave(self, bytes key, uint64_t number) except -1:
        """Detach a key from the lease `number`, which has not ended, and remove that lease if it is
        the key's own. This has the same effect as `StoreState.leave_lease`."""
        cdef uint8_t mark[LEASE_ROW]
        cdef uint8_t place[PLACE]
        cdef object row, lease = number, shift = TTL_BITS
        mark[0] = c"L"
        _put_big(mark + 1, number)
        cdef table_entry *marked = table_get(&self.marks.impl, mark, LEASE_ROW)
        cdef bint is_own_and_relative = marked != NULL and not marked.record_size
        if not is_own_and_relative or _is_rare(key, number) or type(self.keys[lease]) is not bytes:
            self.state.leave_lease(key, lease)
            return 0
        del self.keys[lease]
        row = self.released[lease] = self.rows.pop(lease)
        _put_big(place, row >> shift)
        _put_big(place + 8, number)
        table_remove(&self.order.impl, place, PLACE)
        if self.has_snapshots:
            self.row_table.preserve(mark[:LEASE_ROW], b"")
        table_remove(&self.marks.impl, mark, LEASE_ROW)
        self.added_keys -= 1
        return 0

    cdef uint64_t grant(self, bytes key, uint64_t ttl) except 0:
        """Grant a lease of `ttl` milliseconds as `StoreState.grant_own_lease` does, attach the key
        to it, and return its id."""
        cdef uint8_t mark[LEASE_ROW]
        cdef uint8_t place[PLACE]
        cdef uint64_t deadline = self.time + ttl * MILLISECOND, number = self.greatest_id + 1
        cdef object lease, shift = TTL_BITS
        number += (self.id_step + self.id_residue - number % self.id_step) % self.id_step
        if _is_rare(key, number):
            self.flush()
            self.greatest_id = self.state.grant_own_lease(ttl, 0)
            self.leases.attach(self.greatest_id, key)
            return self.greatest_id
        if ttl != self.ttl:
            self.ttl, self.row = ttl, <object> deadline << shift | <object> ttl
        lease = number
        self.rows[lease], self.keys[lease] = self.row, key
        _put_big(place, deadline)
        _put_big(place + 8, number)
        _add_empty(self.order, place, PLACE)
        mark[0] = c"L"
        _put_big(mark + 1, number)
        if self.has_snapshots:
            self.row_table.preserve(mark[:LEASE_ROW], None)
        _add_empty(self.marks, mark, LEASE_ROW)
        self.greatest_id, self.added_keys = number, self.added_keys + 1
        return number
