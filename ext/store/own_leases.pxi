# Leases of the keys that puts with a ttl write. This changes the tables of `LeaseTable` and
# `RowTable` as their methods do, and leaves the rare cases to those methods.

cdef enum:
    TTL_BITS = 40
    MILLISECOND = 1_000_000

cdef uint64_t ALL_SHARDS_LEASE = <uint64_t> 1 << 52


cdef bytes _big_endian(bytes prefix, uint64_t number):
    """Return a prefix and the 8 bytes of a number."""
    cdef Py_ssize_t n, size = PyBytes_GET_SIZE(prefix)
    cdef bytes joined = PyBytes_FromStringAndSize(NULL, size + 8)
    cdef uint8_t *out = <uint8_t *> PyBytes_AS_STRING(joined)
    memcpy(out, PyBytes_AS_STRING(prefix), size)
    for n in range(8):
        out[size + n] = <uint8_t> (number >> (56 - 8 * n))
    return joined


cdef inline bint _may_be_in_database(bytes key) noexcept:
    """Return whether a key may begin with `DATABASE_MARK`; the leases of those are counted."""
    return <uint8_t> PyBytes_AS_STRING(key)[0] == 0xFF


cdef class OwnLeases:
    cdef object state, leases, row_table
    cdef dict rows, keys, released
    cdef OrderedHashTable order, marks
    cdef bint has_expired_keys, has_snapshots
    cdef uint64_t time, id_step, id_residue
    # The last ttl, with the row and the encoded deadline of its leases.
    cdef uint64_t ttl
    cdef object row
    cdef bytes deadline

    def __cinit__(self, state):
        self.state = state

    cdef int prepare(self) except -1:
        """Look up the tables, when the first put needs them."""
        if self.leases is None:
            leases, self.row_table = self.state.leases, self.state.row_table
            self.rows, self.keys, self.released = leases.rows, leases._keys, leases.released
            self.order, self.marks = leases._order, self.row_table.records
            self.id_step, self.id_residue = leases.id_step, leases.id_residue
            self.time, self.has_snapshots = self.state.time, bool(self.row_table.snapshots)
            self.has_expired_keys = self.state.may_have_expired_keys()
            self.leases = leases
        return 0

    cdef bint is_expired(self, uint64_t lease) except -1:
        self.prepare()
        return self.has_expired_keys and self.state.is_expired(lease)

    cdef int leave(self, bytes key, uint64_t number) except -1:
        """Do the same as `StoreState.leave_lease`, for a lease that has not ended."""
        cdef object lease = number
        cdef bytes mark = _big_endian(b"L", number)
        cdef table_entry *marked = table_get(
            &self.marks.impl, <const uint8_t *> PyBytes_AS_STRING(mark), PyBytes_GET_SIZE(mark)
        )
        cdef bint is_own_and_relative = marked != NULL and not marked.record_size
        if not is_own_and_relative or type(self.keys[lease]) is not bytes \
                or _may_be_in_database(key) or number >= ALL_SHARDS_LEASE:
            self.state.leave_lease(key, lease)
            return 0
        del self.keys[lease]
        row = self.released[lease] = self.rows.pop(lease)
        del self.order[_big_endian(_big_endian(b"", row >> <object> <int> TTL_BITS), number)]
        if self.has_snapshots:
            self.row_table.preserve(mark, b"")
        del self.marks[mark]
        self.leases._key_count -= 1
        self.leases._first = None
        return 0

    cdef uint64_t grant(self, bytes key, uint64_t ttl) except 0:
        """Do the same as `StoreState.grant_own_lease`, and attach the key."""
        cdef uint64_t deadline, number = <uint64_t> self.leases.greatest_id + 1
        cdef object lease
        cdef bytes mark
        number += (self.id_step + self.id_residue - number % self.id_step) % self.id_step
        if _may_be_in_database(key) or number >= ALL_SHARDS_LEASE:
            lease = self.state.grant_own_lease(ttl, 0)
            self.leases.attach(lease, key)
            return lease
        if ttl != self.ttl:
            deadline = self.time + ttl * MILLISECOND
            self.ttl, self.deadline = ttl, _big_endian(b"", deadline)
            self.row = <object> deadline << <object> <int> TTL_BITS | <object> ttl
        lease, mark = number, _big_endian(b"L", number)
        self.rows[lease], self.keys[lease] = self.row, key
        self.order[_big_endian(self.deadline, number)] = b""
        if self.has_snapshots:
            self.row_table.preserve(mark, None)
        self.marks[mark] = b""
        self.leases.greatest_id = lease
        self.leases._key_count += 1
        self.leases._first = None
        return number
