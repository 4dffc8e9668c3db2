# cython: boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True
"""Decode the values of Parquet's pages to items of 16 bytes; see parquet_pages.pyi."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

cdef extern from *:
    uint64_t __builtin_bswap64(uint64_t)

cdef enum:
    ITEM_BYTES = 16
    THRIFT_TRUE = 1, THRIFT_FALSE = 2, THRIFT_BYTE = 3, THRIFT_I16 = 4, THRIFT_I32 = 5
    THRIFT_I64 = 6, THRIFT_DOUBLE = 7, THRIFT_BINARY = 8, THRIFT_LIST = 9, THRIFT_STRUCT = 12
    DEPTH_MAX = 12


cdef inline uint64_t load(const uint8_t *at, size_t available) noexcept:
    """Return the next 8 bytes as a little-endian number, with zeros for those beyond the end."""
    cdef uint64_t word = 0
    cdef size_t index
    if available >= 8:
        memcpy(&word, at, 8)
        return word
    for index in range(available):
        word |= <uint64_t>at[index] << 8 * index
    return word


def decode_numbers(const uint8_t[::1] page, size_t width, bint big_endian, uint8_t[::1] out):
    cdef size_t row, at, size = page.shape[0], count = out.shape[0] // ITEM_BYTES
    cdef int64_t halves[2]
    cdef int64_t first
    cdef uint64_t word
    cdef int unused = -8 * <int>width & 63
    if not 0 < width <= (16 if big_endian else 8) or count * width > size:
        raise ValueError("the page has too few values")
    for row in range(count):
        at = row * width
        word = load(&page[at], size - at)
        first = <int64_t>(__builtin_bswap64(word) if big_endian else word << unused) >> unused
        if width <= 8:
            halves[0], halves[1] = first, first >> 63
        else:
            halves[0], halves[1] = __builtin_bswap64(load(&page[at + width - 8], 8)), first
        memcpy(&out[row * ITEM_BYTES], halves, ITEM_BYTES)


def decode_indexes(const uint8_t[::1] page, const uint8_t[::1] dictionary, uint8_t[::1] out):
    cdef size_t size = page.shape[0], count = out.shape[0] // ITEM_BYTES
    cdef size_t entries = dictionary.shape[0] // ITEM_BYTES
    cdef size_t at = 1, row = 0, bits, header, shift, run, step, bit, index, mask
    # Plain pointers: those in the memory views would be loaded again after each write.
    cdef const uint8_t *data = &page[0]
    cdef const uint8_t *known = &dictionary[0]
    cdef uint8_t *items = &out[0]
    if not size or page[0] > 32:
        raise ValueError("the page has no valid width")
    bits = page[0]
    while row < count:
        header = shift = 0
        while not shift or page[at - 1] & 0x80:
            if at >= size or shift > 28:
                raise ValueError("the page has too few runs")
            header |= <size_t>(page[at] & 0x7f) << shift
            at, shift = at + 1, shift + 7
        # A run is either bit-packed indexes in groups of eight, or one index that is repeated.
        run = min((header >> 1) * (8 if header & 1 else 1), count - row)
        bit, step = 8 * at, bits if header & 1 else 0
        at += (header >> 1) * bits if header & 1 else (bits + 7) // 8
        if at > size or not run or (not header & 1 and run < header >> 1):
            raise ValueError("a run of the page is incomplete")
        mask = (<size_t>1 << (bits if header & 1 else (bits + 7) // 8 * 8)) - 1
        for row in range(row, row + run):
            index = load(data + bit // 8, size - bit // 8) >> bit % 8 & mask
            if index >= entries:
                raise ValueError("an index lies outside the dictionary")
            memcpy(items + row * ITEM_BYTES, known + index * ITEM_BYTES, ITEM_BYTES)
            bit += step
        row += 1
    if at < size:
        raise ValueError("the page has too many runs")


def decode_texts(const uint8_t[::1] page, uint8_t[::1] out):
    cdef size_t row, length, at = 0, size = page.shape[0]
    out[:] = 0
    for row in range(<size_t>out.shape[0] // ITEM_BYTES):
        length = <uint32_t>load(&page[0] + at, size - at)
        if length >= ITEM_BYTES or at + 4 + length > size:
            raise ValueError("a text of the page is long or incomplete")
        memcpy(&out[row * ITEM_BYTES], &page[0] + at + 4, length)
        out[(row + 1) * ITEM_BYTES - 1] = <uint8_t>length
        at += 4 + length


def join_texts(uint8_t[::1] items, uint32_t[::1] offsets):
    cdef size_t row, end = 0, count = items.shape[0] // ITEM_BYTES
    cdef uint8_t item[ITEM_BYTES]
    if <size_t>offsets.shape[0] != count + 1:
        raise ValueError(f"{count} texts have {count + 1} offsets")
    offsets[0] = 0
    for row in range(count):
        memcpy(item, &items[row * ITEM_BYTES], ITEM_BYTES)
        memcpy(&items[end], item, ITEM_BYTES)
        end += item[ITEM_BYTES - 1] % ITEM_BYTES
        offsets[row + 1] = <uint32_t>end
    return end


cdef class PageReader:
    cdef object view
    cdef const uint8_t[::1] data
    cdef Py_ssize_t at

    def __cinit__(self, view not None):
        self.data = self.view = view

    cdef Py_ssize_t skip(self, uint64_t size) except -1:
        """Skip `size` bytes, and return the offset at which they begin."""
        if size > <uint64_t>(self.data.shape[0] - self.at):
            raise ValueError("the page is incomplete")
        self.at += size
        return self.at - size

    def take(self, int64_t size):
        start = self.skip(size)
        return self.view[start:self.at]

    def rest(self):
        return self.view[self.at:]

    cpdef uint64_t varint(self) except? 0:
        cdef uint64_t byte, number = 0
        cdef int shift
        for shift in range(0, 64, 7):
            byte = self.data[self.skip(1)]
            number |= (byte & 0x7f) << shift
            if byte < 0x80:
                return number
        raise ValueError("a number of the page has no end")

    cpdef dict fields(self, int depth=0):
        cdef dict found = {}
        cdef uint64_t head, kind, number = 0
        while head := self.data[self.skip(1)]:
            number, kind = number + (head >> 4) if head > 15 else self.varint() >> 1, head & 15
            if kind in (THRIFT_TRUE, THRIFT_FALSE):
                found[number] = kind == THRIFT_TRUE
            elif (value := self.value(kind, depth)) is not None:
                found[number] = value
        return found

    cdef object value(self, uint64_t kind, int depth):
        """Read a value in Thrift's compact protocol. Only integers, structs and lists are decoded;
        other values are skipped, and give None."""
        cdef uint64_t zigzag, head, count
        if kind in (THRIFT_I16, THRIFT_I32, THRIFT_I64):
            zigzag = self.varint()
            return <int64_t>(zigzag >> 1 ^ -(zigzag & 1))
        if kind == THRIFT_STRUCT and depth < DEPTH_MAX:
            return self.fields(depth + 1)
        if kind == THRIFT_LIST and depth < DEPTH_MAX:
            head = self.data[self.skip(1)]
            count = head >> 4 if head < 0xf0 else self.varint()
            return [self.value(head & 15, depth + 1) for _ in range(count)]
        if kind in (THRIFT_TRUE, THRIFT_FALSE, THRIFT_BYTE):  # a boolean in a list takes a byte
            self.skip(1)
        elif kind == THRIFT_DOUBLE:
            self.skip(8)
        elif kind == THRIFT_BINARY:
            self.skip(self.varint())
        else:
            raise ValueError("the header of the page has an unknown field")
        return None
