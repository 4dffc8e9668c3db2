# cython: boundscheck=False, wraparound=False, initializedcheck=False, cdivision=True
"""Decode the values of Parquet's pages to decimals of 128 bits; see decimal_pages.pyi."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy

cdef extern from *:
    uint64_t __builtin_bswap64(uint64_t)

cdef enum:
    DECIMAL_BYTES = 16


cdef inline uint64_t load(const uint8_t *at, size_t available) noexcept:
    """Return the next 8 bytes as a little-endian number, with zeros for those beyond the end."""
    cdef uint64_t word = 0
    if available >= 8:
        memcpy(&word, at, 8)
    else:
        memcpy(&word, at, available)
    return word


def decode_plain(const uint8_t[::1] page, size_t width, bint big_endian, uint8_t[::1] out):
    cdef size_t row, at, size = page.shape[0], count = out.shape[0] // DECIMAL_BYTES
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
        memcpy(&out[row * DECIMAL_BYTES], halves, DECIMAL_BYTES)


def decode_indexes(const uint8_t[::1] page, const uint8_t[::1] dictionary, uint8_t[::1] out):
    cdef size_t size = page.shape[0], count = out.shape[0] // DECIMAL_BYTES
    cdef size_t entries = dictionary.shape[0] // DECIMAL_BYTES
    cdef size_t at = 1, row = 0, bits, header, shift, run, step, bit, index, _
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
        # A run has groups of eight packed indexes, or one that is repeated.
        run = min((header >> 1) * (8 if header & 1 else 1), count - row)
        bit, step = 8 * at, bits if header & 1 else 0
        at += ((run * bits if header & 1 else bits) + 7) // 8
        if at > size or not run:
            raise ValueError("a run of the page is incomplete")
        for _ in range(run):
            index = load(&page[0] + bit // 8, size - bit // 8) >> bit % 8 & (<size_t>1 << bits) - 1
            if index >= entries:
                raise ValueError("an index lies outside the dictionary")
            memcpy(&out[row * DECIMAL_BYTES], &dictionary[index * DECIMAL_BYTES], DECIMAL_BYTES)
            row, bit = row + 1, bit + step
