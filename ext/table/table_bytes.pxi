# A growing array of bytes, which Arrow can use without a copy.

cdef enum:
    PADDING = 32  # spare bytes after a text, which copies may read or overwrite


cdef inline char *copy_padded(char *place, const char *data, size_t size) noexcept nogil:
    """Copy `size` bytes to `place`, and return the end of the copy. Both buffers need PADDING spare
    bytes, because a short text is copied with that fixed size, which is faster."""
    if size <= PADDING:
        memcpy(place, data, PADDING)
    else:
        memcpy(place, data, size)
    return place + size


@cython.final
cdef class Bytes:
    cdef char *data
    cdef size_t size
    cdef size_t capacity
    cdef bint is_mapped

    def __cinit__(self):
        self.grow(64)

    def __dealloc__(self):
        self.release()

    cdef void release(self) noexcept nogil:
        if self.is_mapped:
            memory_unmap(self.data, self.capacity + PADDING)
        else:
            free(self.data)

    def __getbuffer__(self, Py_buffer *view, int flags):
        PyBuffer_FillInfo(view, self, self.data, self.size, True, flags)

    cdef int grow(self, size_t capacity) except -1 nogil:
        if self.is_mapped:
            return self.map(capacity)
        cdef char *grown = <char *>realloc(self.data, capacity + PADDING)
        if grown is NULL:
            raise MemoryError
        self.data, self.capacity = grown, capacity
        return 0

    cdef int map(self, size_t capacity) except -1 nogil:
        """Move the data to a mapping with huge pages, which are much faster to touch for the first
        time."""
        cdef size_t size = memory_round(capacity + PADDING)
        cdef char *region = <char *>memory_map(size)
        if region is NULL:
            raise MemoryError
        memcpy(region, self.data, self.size)
        self.release()
        self.data, self.capacity, self.is_mapped = region, size - PADDING, True
        return 0

    cdef inline char *extend(self, size_t size) except NULL nogil:
        """Append `size` uninitialized bytes, and return their address for the caller to fill."""
        if self.size + size > self.capacity:
            self.grow(max(2 * self.capacity, self.size + size))
        self.size += size
        return self.data + self.size - size

    cdef inline int add_padded(self, const char *data, size_t size) except -1 nogil:
        copy_padded(self.extend(size), data, size)
        return 0

    cdef inline int add_byte(self, char byte) except -1 nogil:
        self.extend(1)[0] = byte
        return 0

    cdef inline int add_decimal(self, uint64_t number) except -1 nogil:
        cdef char *place = self.extend(20)
        self.size = put_decimal(place, number) - self.data
        return 0
