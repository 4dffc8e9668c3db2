"""Ordered hash table of the store's keys and records.

`key_table_entry.h`, `key_table_hash.h` and `key_table_order.h` document the memory layout.
"""

cimport cython
import os

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from key_table_api cimport (
    TABLE_KEY_MAX, TABLE_RECORD_MAX, key_table, table_begin, table_compare, table_distance,
    table_end, table_entry, table_find, table_get, table_hash, table_hashed, table_key, table_next,
    table_position, table_prefetch_ahead, table_prefetch_slots, table_previous, table_put,
    table_record, table_remove, table_seek, table_skip, table_spot, table_spot_at
)
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy
from msgpack_buffer cimport array, binary, little, put_array, put_bytes

cdef extern from "key_slots.h":
    uint64_t key_slot(const uint8_t *key, size_t size) noexcept
    enum:
        KEY_SLOT_BITS


cdef inline const uint8_t *_at(bytes what) noexcept:
    return <const uint8_t *> PyBytes_AS_STRING(what)


cdef inline bytes _key(table_entry *entry):
    return PyBytes_FromStringAndSize(<const char *> table_key(entry), entry.key_size)


cdef inline bytes _record(table_entry *entry):
    return PyBytes_FromStringAndSize(<const char *> table_record(entry), entry.record_size)


cdef table_entry *_find(OrderedHashTable table, bytes key) noexcept:
    return table_get(&table.impl, _at(key), PyBytes_GET_SIZE(key))


cdef table_spot _seek(OrderedHashTable table, bytes key) noexcept:
    return table_seek(&table.impl.order, _at(key), PyBytes_GET_SIZE(key))


cdef table_spot _skip(OrderedHashTable table, bytes key, size_t skipped) noexcept:
    return table_skip(&table.impl.order, _seek(table, key), min(skipped, table.impl.count))


cdef int _put(OrderedHashTable table, bytes key, bytes record) except -1:
    cdef key_table *impl = &table.impl
    cdef size_t size = PyBytes_GET_SIZE(key), record_size = PyBytes_GET_SIZE(record)
    cdef uint64_t hash
    cdef uint64_t *slot
    if size > TABLE_KEY_MAX or record_size > TABLE_RECORD_MAX:
        raise OverflowError("a key has less than 16 MiB, and a record no more than 2 GiB")
    hash = table_hashed(impl, _at(key), size)
    slot = table_find(&impl.places, hash, _at(key), size)
    if table_put(impl, hash, slot, _at(key), size, _at(record), record_size):
        raise MemoryError
    return 0


cdef struct Row:
    table_entry *entry
    const uint8_t *record
    size_t record_size


cdef struct PackedRow:
    const uint8_t *key
    const uint8_t *record
    size_t key_size, record_size
    uint64_t hash


cdef inline size_t _packed_size(size_t size) noexcept:
    return size + (2 if size < 1 << 8 else 3 if size < 1 << 16 else 5)


cdef bytes _pack_rows(bytes head, Row *rows, size_t count):
    """Return `head` and the msgpack of [[key, …], [record, …]]."""
    cdef uint8_t header[5]
    cdef size_t n, header_size = put_array(header, count) - header
    cdef size_t size = PyBytes_GET_SIZE(head) + 1 + 2 * header_size
    for n in range(count):
        size += _packed_size(rows[n].entry.key_size) + _packed_size(rows[n].record_size)
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t *at = <uint8_t *> PyBytes_AS_STRING(packed)
    memcpy(at, _at(head), PyBytes_GET_SIZE(head))
    at = put_array(put_array(at + PyBytes_GET_SIZE(head), 2), count)
    for n in range(count):
        at = put_bytes(at, table_key(rows[n].entry), rows[n].entry.key_size)
    at = put_array(at, count)
    for n in range(count):
        at = put_bytes(at, rows[n].record, rows[n].record_size)
    return packed


cdef bint _parse_rows(const uint8_t *at, const uint8_t *end, PackedRow *rows, size_t count):
    """Parse `count` keys and an array of as many records; return whether they are valid."""
    cdef uint64_t n, records = 0
    for n in range(count):
        at = binary(at, end, &rows[n].key, &rows[n].key_size)
        if at == NULL or rows[n].key_size > TABLE_KEY_MAX:
            return False
    at = array(at, end, &records)
    for n in range(count):
        at = binary(at, end, &rows[n].record, &rows[n].record_size)
        if at == NULL or rows[n].record_size > TABLE_RECORD_MAX:
            return False
    return at == end and records == count


def siphash(bytes secret not None, bytes key not None):
    cdef uint64_t numbers[2]
    if PyBytes_GET_SIZE(secret) != sizeof(numbers):
        raise ValueError(f"a secret has {sizeof(numbers)} bytes")
    memcpy(numbers, PyBytes_AS_STRING(secret), sizeof(numbers))
    return table_hash(numbers, _at(key), PyBytes_GET_SIZE(key))


@cython.final
cdef class OrderedHashTable:
    cdef key_table impl  # no C methods: `key_table_api.pxd` declares this layout

    def __cinit__(self):
        cdef uint64_t secret[2]
        cdef bytes random = os.urandom(sizeof(secret))
        memcpy(secret, PyBytes_AS_STRING(random), sizeof(secret))
        if table_begin(&self.impl, secret):
            raise MemoryError

    def __dealloc__(self):
        table_end(&self.impl)

    @property
    def total_bytes(self):
        return self.impl.bytes

    # --- one key ---------------------------------------------------------------------------------

    def __len__(self):
        return self.impl.count

    def __contains__(self, bytes key not None):
        return _find(self, key) != NULL

    def __getitem__(self, bytes key not None):
        cdef table_entry *entry = _find(self, key)
        if entry == NULL:
            raise KeyError(key)
        return _record(entry)

    def get(self, bytes key not None):
        cdef table_entry *entry = _find(self, key)
        return None if entry == NULL else _record(entry)

    def read_prefix(self, bytes key not None, size_t size):
        cdef table_entry *entry = _find(self, key)
        if entry == NULL:
            return None
        return PyBytes_FromStringAndSize(
            <const char *> table_record(entry), min(size, entry.record_size)
        )

    def record_size(self, bytes key not None):
        cdef table_entry *entry = _find(self, key)
        return -1 if entry == NULL else <int64_t> entry.record_size

    def __setitem__(self, bytes key not None, bytes record not None):
        _put(self, key, record)

    def __delitem__(self, bytes key not None):
        if not table_remove(&self.impl, _at(key), PyBytes_GET_SIZE(key)):
            raise KeyError(key)

    # --- in order --------------------------------------------------------------------------------

    def extend(self, keys, records):
        for key, record in zip(keys, records, strict=True):
            if not isinstance(key, bytes) or not isinstance(record, bytes):
                raise TypeError("keys and records are bytes")
            _put(self, <bytes> key, <bytes> record)

    def load_packed(self, bytes packed not None, size_t offset, Py_ssize_t flag_at):
        cdef const uint8_t *end = _at(packed) + PyBytes_GET_SIZE(packed)
        cdef uint64_t n, lists = 0, count = 0
        cdef const uint8_t *at = _at(packed) + min(offset, <size_t> PyBytes_GET_SIZE(packed))
        cdef key_table *impl = &self.impl
        cdef list flagged = []
        cdef PackedRow *row
        at = array(array(at, end, &lists), end, &count)
        if at == NULL or lists != 2 or count > <size_t> (end - at):
            raise ValueError("it is not a list of keys and a list of records")
        cdef PackedRow *rows = <PackedRow *> PyMem_Malloc(count * sizeof(PackedRow))
        if rows == NULL:
            raise MemoryError
        try:
            if not _parse_rows(at, end, rows, count):
                raise ValueError("its keys and records are not pairs of byte strings")
            for n in range(count):
                row = &rows[n]
                if <Py_ssize_t> row.record_size <= flag_at:
                    raise ValueError("a record is too short")
                if flag_at >= 0 and row.record[flag_at] & 0x80:
                    flagged.append(PyBytes_FromStringAndSize(<const char *> row.key, row.key_size))
                row.hash = table_hashed(impl, row.key, row.key_size)
            impl.places.is_loading = True
            for n in range(count):
                if n + 16 < count:
                    table_prefetch_slots(&impl.places, rows[n + 16].hash, rows[n + 8].hash)
                row = &rows[n]
                if table_put(
                    impl, row.hash, table_find(&impl.places, row.hash, row.key, row.key_size),
                    row.key, row.key_size, row.record, row.record_size,
                ):
                    raise MemoryError
        finally:
            impl.places.is_loading = False
            PyMem_Free(rows)
        return flagged

    def split(self, size_t count):
        cdef list parts = [OrderedHashTable() for _ in range(count)]
        cdef table_spot spot = table_spot_at(&self.impl.order, 0)
        cdef table_entry *entry = table_next(&self.impl.order, &spot)
        cdef const uint8_t *key
        cdef key_table *part
        while entry != NULL:
            key = table_key(entry)
            part = &(<OrderedHashTable> parts[
                key_slot(key, entry.key_size) * count >> KEY_SLOT_BITS
            ]).impl
            if table_put(
                part, table_hashed(part, key, entry.key_size), NULL, key, entry.key_size,
                table_record(entry), entry.record_size,
            ):
                raise MemoryError
            entry = table_next(&self.impl.order, &spot)
        return parts

    def bisect(self, bytes key not None):
        return table_position(&self.impl.order, _seek(self, key))

    def count(self, bytes start not None, bytes end not None):
        return table_distance(&self.impl.order, _seek(self, start), _seek(self, end))

    def key_before(self, bytes key not None):
        cdef table_spot spot = _seek(self, key)
        cdef table_entry *entry = table_previous(&self.impl.order, &spot)
        return None if entry == NULL else _key(entry)

    def keys_from(self, bytes start not None, size_t skipped, size_t keys_max):
        cdef list found = []
        cdef table_entry *entry
        cdef table_spot spot = _skip(self, start, skipped)
        for _ in range(keys_max):
            entry = table_next(&self.impl.order, &spot)
            if entry == NULL:
                break
            found.append(_key(entry))
        return found

    def column(
        self, bytes start not None, size_t skipped, size_t count, Py_ssize_t offset,
        size_t length, size_t bytes_max
    ):
        cdef list found = []
        cdef table_entry *entry
        cdef const uint8_t *at
        cdef size_t size, total = 0
        cdef table_spot spot = _skip(self, start, skipped)
        for _ in range(count):
            entry = table_next(&self.impl.order, &spot)
            if entry == NULL:
                break
            at, size = table_record(entry), entry.record_size
            if offset >= 0:
                size = entry.key_size - min(<size_t> offset, <size_t> entry.key_size)
                at = table_key(entry) + entry.key_size - size
            size = min(size, length)
            total += size
            if total > bytes_max:
                break
            found.append(PyBytes_FromStringAndSize(<const char *> at, size))
        return found, total

    def find(self, bytes start not None, size_t skipped, size_t count, bytes record not None):
        cdef list found = []
        cdef table_entry *entry
        cdef size_t n, size = PyBytes_GET_SIZE(record)
        cdef table_spot spot = _skip(self, start, skipped)
        for n in range(count):
            entry = table_next(&self.impl.order, &spot)
            if entry == NULL:
                break
            if entry.record_size == size and not memcmp(table_record(entry), _at(record), size):
                found.append(skipped + n)
        return found

    def greatest_number(self, bytes start not None, size_t count):
        cdef uint64_t greatest = 0
        cdef table_entry *entry
        cdef table_spot spot = _seek(self, start)
        for _ in range(count):
            entry = table_next(&self.impl.order, &spot)
            if entry == NULL:
                break
            if entry.record_size >= 8:
                greatest = max(greatest, little(table_record(entry), 8))
        return greatest

    def keys(self, size_t first=0, size_t last=<size_t> -1, bint reverse=False):
        cdef list found = []
        cdef table_spot spot
        last = min(last, self.impl.count)
        if first >= last:
            return found
        spot = table_spot_at(&self.impl.order, last if reverse else first)
        for _ in range(last - first):
            if reverse:
                found.append(_key(table_previous(&self.impl.order, &spot)))
            else:
                found.append(_key(table_next(&self.impl.order, &spot)))
        return found

    def __iter__(self):
        return iter(self.keys())

    def scan(self, bytes start not None, size_t keys_max, int64_t bytes_max):
        cdef list keys = [], records = []
        cdef table_spot spot = _seek(self, start)
        cdef table_entry *entry
        cdef int64_t size = 0
        for _ in range(keys_max):
            entry = table_next(&self.impl.order, &spot) if size < bytes_max else NULL
            if entry == NULL:
                break
            keys.append(_key(entry))
            records.append(_record(entry))
            size += entry.key_size + <int64_t> entry.record_size
        return keys, records, table_next(&self.impl.order, &spot) != NULL

    def pack_step(
        self, bytes head not None, bytes start not None, size_t keys_max, int64_t bytes_max,
        OrderedHashTable preserved not None, dict overwritten not None, uint64_t revision
    ):
        cdef table_spot spot = _seek(self, start), old_spot = _seek(preserved, start)
        cdef table_entry *entry = table_next(&self.impl.order, &spot)
        cdef table_entry *old = table_next(&preserved.impl.order, &old_spot)
        cdef table_entry *last = NULL
        cdef size_t count = 0, examined = 0
        cdef int64_t size = 0
        cdef int order
        cdef list used = [], used_overwritten = []
        cdef Row row
        cdef Row *rows = <Row *> PyMem_Malloc(keys_max * sizeof(Row))
        if rows == NULL:
            raise MemoryError
        try:
            while examined < keys_max and size < bytes_max and (entry != NULL or old != NULL):
                examined += 1
                order = 1 if old == NULL else -1 if entry == NULL \
                    else table_compare(table_key(old), old.key_size, entry)
                last = entry if order > 0 else old
                if order >= 0:
                    table_prefetch_ahead(&self.impl.order, spot, entry)
                    entry = table_next(&self.impl.order, &spot)
                if order <= 0:
                    used.append(_key(old))
                    old = table_next(&preserved.impl.order, &old_spot)
                    if not last.record_size:
                        continue
                row = Row(last, table_record(last), last.record_size - (order <= 0))
                if order > 0 and row.record_size >= 16 and little(row.record + 8, 8) > revision:
                    if (key := _key(last)) in overwritten:
                        used_overwritten.append(key)
                        if (record := overwritten[key]) is None:
                            continue
                        row = Row(last, _at(record), PyBytes_GET_SIZE(record))
                rows[count] = row
                size += last.key_size + <int64_t> row.record_size
                count += 1
            if last == NULL:
                return None
            step = _pack_rows(head, rows, count), count, _key(last)
        finally:
            PyMem_Free(rows)
        for key in used:
            table_remove(&preserved.impl, _at(key), PyBytes_GET_SIZE(key))
        for key in used_overwritten:
            del overwritten[key]
        return step
