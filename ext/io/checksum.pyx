"""CRC32C and BLAKE2b for Python, of any object with a contiguous buffer."""

cimport cython
from libc.stdint cimport uint8_t, uint32_t


cdef extern from "crc32c.h" nogil:
    uint32_t c_crc32c "crc32c"(uint32_t crc, const uint8_t *bytes, size_t size)

cdef extern from "blake2b.h" nogil:
    enum:
        BLAKE2B_DIGEST
    ctypedef struct blake2b_state:
        pass
    bint blake2b_is_supported()
    void blake2b_begin(blake2b_state *state)
    void blake2b_update(blake2b_state *state, const uint8_t *bytes, size_t size)
    void blake2b_digest(blake2b_state state, uint8_t *digest)


# For fewer bytes, a checksum takes less time than releasing the GIL and taking it again.
cdef enum:
    GIL_BYTES = 1 << 15


@cython.boundscheck(False)
def crc32c(const uint8_t[::1] data not None, uint32_t crc=0):
    """Return the CRC32C of `data`, continued from `crc`."""
    cdef size_t size = <size_t>data.shape[0]
    if size == 0:
        return crc
    if size < GIL_BYTES:
        return c_crc32c(crc, &data[0], size)
    with nogil:
        crc = c_crc32c(crc, &data[0], size)
    return crc


@cython.final
@cython.auto_pickle(False)
cdef class _Blake2b:
    cdef blake2b_state _state

    def __cinit__(self):
        blake2b_begin(&self._state)

    @cython.boundscheck(False)
    def update(self, const uint8_t[::1] data not None):
        cdef size_t size = <size_t>data.shape[0]
        if size >= GIL_BYTES:
            with nogil:
                blake2b_update(&self._state, &data[0], size)
        elif size:
            blake2b_update(&self._state, &data[0], size)

    def digest(self):
        cdef uint8_t digest[BLAKE2B_DIGEST]
        blake2b_digest(self._state, digest)
        return digest[:BLAKE2B_DIGEST]


def new_digest():
    if blake2b_is_supported():
        return _Blake2b()
    import hashlib
    return hashlib.blake2b(digest_size=BLAKE2B_DIGEST)
