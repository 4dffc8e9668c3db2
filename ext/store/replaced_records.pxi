# Records that writes have replaced, packed into chunks. Dropping them touches no record, which has
# left the processor's caches by then.

cdef enum:
    CHUNK_BYTES_MAX = 1 << 16

cdef struct Replaced:
    uint64_t revision
    uint8_t *key  # followed by the record
    uint32_t key_size, record_size
    bint starts_chunk


cdef class ReplacedRecords:
    cdef Replaced *_rows
    cdef Py_ssize_t _head, _end, _capacity
    cdef uint8_t *_first_chunk
    cdef uint8_t *_free  # in the last chunk, which has `_room` bytes left
    cdef size_t _room
    cdef readonly int64_t bytes
    cdef public uint64_t compacted

    def __dealloc__(self):
        self._drop(self._end)
        PyMem_Free(self._rows)

    def __len__(self):
        return self._end - self._head

    cdef int _make_room(self) except -1:
        """Make room for a row, behind the others."""
        cdef Py_ssize_t count = self._end - self._head, capacity = 2 * count + 4
        cdef Replaced *rows = <Replaced *> PyMem_Malloc(capacity * sizeof(Replaced))
        if rows == NULL:
            raise MemoryError
        if count:
            memcpy(rows, self._rows + self._head, count * sizeof(Replaced))
        PyMem_Free(self._rows)
        self._rows, self._head, self._end, self._capacity = rows, 0, count, capacity
        return 0

    cdef int _add(
        self, uint64_t revision, const uint8_t *key, size_t key_size, const uint8_t *record,
        size_t record_size
    ) except -1:
        cdef size_t size = key_size + record_size, chunk_size
        cdef bint starts_chunk = size >= self._room
        cdef uint8_t *chunk
        if self._end == self._capacity:
            self._make_room()
        if starts_chunk:  # small while there are few records: a store may have thousands of shards
            chunk_size = size + <size_t> min(self.bytes // 8, <int64_t> CHUNK_BYTES_MAX)
            chunk = <uint8_t *> PyMem_Malloc(chunk_size)
            if chunk == NULL:
                raise MemoryError
            self._free, self._room = chunk, chunk_size
            if self._head == self._end:
                self._first_chunk = chunk
        memcpy(self._free, key, key_size)
        memcpy(self._free + key_size, record, record_size)
        self._rows[self._end] = Replaced(revision, self._free, key_size, record_size, starts_chunk)
        self._end += 1
        self._free += size
        self._room -= size
        self.bytes += size
        return 0

    cdef void _drop(self, Py_ssize_t cut) noexcept:
        """Drop the rows before a position."""
        while self._head < cut:
            self.bytes -= self._rows[self._head].key_size + self._rows[self._head].record_size
            self._head += 1
            if self._head == self._end:
                PyMem_Free(self._first_chunk)
                self._first_chunk, self._room = NULL, 0
            elif self._rows[self._head].starts_chunk:
                PyMem_Free(self._first_chunk)
                self._first_chunk = self._rows[self._head].key

    cdef Py_ssize_t _position_after(self, uint64_t revision) noexcept:
        cdef Py_ssize_t low = self._head, high = self._end, middle
        while low < high:
            middle = low + (high - low) // 2
            if self._rows[middle].revision <= revision:
                low = middle + 1
            else:
                high = middle
        return low

    cdef tuple _row(self, Py_ssize_t position):
        cdef Replaced row = self._rows[position]
        key = PyBytes_FromStringAndSize(<char *> row.key, row.key_size)
        record = PyBytes_FromStringAndSize(<char *> row.key + row.key_size, row.record_size)
        return row.revision, key, record

    def add(self, uint64_t revision, key, record):
        cdef const uint8_t *name = <const uint8_t *> PyBytes_AsString(key)
        cdef const uint8_t *content = <const uint8_t *> PyBytes_AsString(record)
        self._add(revision, name, PyBytes_GET_SIZE(key), content, PyBytes_GET_SIZE(record))

    def compact(self, uint64_t revision):
        self._drop(self._position_after(revision))
        self.compacted = max(self.compacted, revision)

    def trim(self, Py_ssize_t count_max, int64_t bytes_max):
        cdef uint64_t revision
        while self._head < self._end and (
            self._end - self._head > count_max or self.bytes > bytes_max
        ):
            revision = self._rows[self._head].revision
            while self._head < self._end and self._rows[self._head].revision == revision:
                self._drop(self._head + 1)
            self.compacted = max(self.compacted, revision)

    def after(self, uint64_t revision):
        return [self._row(at) for at in range(self._position_after(revision), self._end)]

    def first_after(self, uint64_t revision, key):
        cdef const char *name = PyBytes_AsString(key)
        cdef size_t size = PyBytes_GET_SIZE(key)
        cdef Py_ssize_t at
        for at in range(self._position_after(revision), self._end):
            if self._rows[at].key_size == size and memcmp(self._rows[at].key, name, size) == 0:
                return self._row(at)
        return None
