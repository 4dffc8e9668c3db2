"""Inline C that reads the shard from a request frame's number; see `engine.kv.sharding`."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t
from msgpack_buffer cimport array, natural

cdef enum:
    SHARD_BITS = 14
    SHARDED_BIT = 62  # set in a number that names a shard


cdef inline int frame_shard(bytes frame) noexcept:
    """Return the shard in a frame's number, or -1 if it names none or the frame is malformed."""
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
    cdef uint64_t count = 0, number = 0
    at = natural(array(at, end, &count), end, &number)
    return -1 if at == NULL or not number >> SHARDED_BIT else number & ((1 << SHARD_BITS) - 1)
