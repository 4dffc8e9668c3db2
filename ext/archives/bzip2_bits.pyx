# cython: boundscheck=False, wraparound=False, cdivision=True
"""Find the blocks of a bzip2 stream, which may begin at any bit, and align them to bytes.

`engine/kernels/bzip2_bits.pyi` has the documentation.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint8_t, uint64_t

cdef enum:
    MAGIC_BITS = 48
    STRIDE_BYTES = 4
    STRIDE_BITS = 32

cdef uint64_t[2] magics = [0x314159265359ULL, 0x177245385090ULL]
BLOCK_MAGIC, END_MAGIC = magics[0], magics[1]

# The search examines only one pair of adjacent bytes in every STRIDE_BYTES bytes: a magic number is
# long enough to cover one such pair wherever it begins. These tables are indexed by the first and
# the second byte of a pair. Bit 2 * n + m of an entry is set if magic number m has that byte in the
# pair that begins at its bit n.
cdef uint64_t[256] first_bytes
cdef uint64_t[256] second_bytes


cdef void fill_tables() noexcept:
    cdef int bit
    cdef uint64_t pair
    for bit in range(2 * STRIDE_BITS):
        pair = magics[bit % 2] >> (MAGIC_BITS - 16 - bit // 2)
        first_bytes[pair >> 8 & 0xff] |= 1ULL << bit
        second_bytes[pair & 0xff] |= 1ULL << bit


fill_tables()


cdef bint has_magic(const uint8_t *data, int64_t position) noexcept nogil:
    """Return whether a magic number begins at bit `position` of `data`, which must have at least
    MAGIC_BITS bits from there on."""
    cdef int64_t at, end = position + MAGIC_BITS
    cdef uint64_t word = 0
    for at in range(position // 8, (end + 7) // 8):
        word = word << 8 | data[at]
    word = word >> (-end & 7) & ((1ULL << MAGIC_BITS) - 1)
    return word == magics[0] or word == magics[1]


cdef int64_t search(const uint8_t *data, int64_t size, int64_t start) noexcept nogil:
    cdef int64_t position, at = (start + 7) // 8, last = 8 * size - MAGIC_BITS
    while at + 1 < size:
        if first_bytes[data[at]] & second_bytes[data[at + 1]]:
            for position in range(max(start, 8 * at - STRIDE_BITS + 1), min(8 * at, last) + 1):
                if has_magic(data, position):
                    return position
        at += STRIDE_BYTES
    return -1


def find_magic(bytes data not None, int64_t start):
    if not 0 <= start <= 8 * len(data):
        return -1
    return search(<const uint8_t *>PyBytes_AS_STRING(data), len(data), start)


def shift_left(bytes data not None, int bits):
    if not 0 <= bits < 8:
        raise ValueError(f"cannot shift by {bits} bits")
    cdef Py_ssize_t at, size = len(data)
    cdef bytes shifted = PyBytes_FromStringAndSize(NULL, size)
    cdef const uint8_t *source = <const uint8_t *>PyBytes_AS_STRING(data)
    cdef uint8_t *target = <uint8_t *>PyBytes_AS_STRING(shifted)
    with nogil:
        for at in range(size):  # a zero follows the data of every bytes object
            target[at] = <uint8_t>(source[at] << bits | source[at + 1] >> (8 - bits))
    return shifted
