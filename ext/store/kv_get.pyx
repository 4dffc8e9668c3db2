"""Fast path for frames that contain only plain get requests.

`engine.kv.commands` documents frames and responses, and the Python key table documents records.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free
from frame_numbers cimport frame_shard
from key_table_api cimport OrderedHashTable, table_entry, table_get, table_record
from libc.stdint cimport int64_t, uint8_t, uint64_t
from msgpack_buffer cimport (
    Buffer, array, binary, little, natural, put, put_array, put_binary, put_integer, space
)

cdef enum:
    GET = 32
    HEAD = 24          # bytes of a record's header: create, mod, version
    LEASE = 8
    KIND = 0x7F        # bits in the last byte of the header, which are 0 for a string
    REQUESTS_MAX = 1024
    INTEGER = 9        # maximum bytes of a packed integer

cdef uint64_t LEASED = <uint64_t> 1 << 63


cdef int _put_head(Buffer *answers, uint64_t count, uint64_t number) except -1:
    """Append the array header and the frame number of [number, response, …]."""
    cdef uint8_t *out = space(answers, 5 + INTEGER)
    answers.end += put_integer(put_array(out, count), number) - out
    return 0


cdef int _put_missing(Buffer *answers, uint64_t revision) except -1:
    """Append the response [NOT_FOUND, revision]."""
    cdef uint8_t *out = space(answers, 2 + INTEGER)
    out[0], out[1] = 0x92, 2
    answers.end += put_integer(out + 2, revision) - out
    return 0


cdef int _put_found(Buffer *answers, table_entry *entry, uint64_t revision) except -1:
    """Append the response [OK, revision, value, create, mod, version, lease]."""
    cdef const uint8_t *at = table_record(entry)
    cdef uint64_t version = little(at + 16, 8), lease = 0
    cdef int head = HEAD
    cdef uint8_t *out = space(answers, 2 + INTEGER)
    cdef uint8_t *after
    if version & LEASED:
        version, lease, head = version ^ LEASED, little(at + HEAD, 8), HEAD + LEASE
    out[0], out[1] = 0x97, 0
    answers.end += put_integer(out + 2, revision) - out
    put_binary(answers, at + head, entry.record_size - head)
    out = space(answers, 4 * INTEGER)
    after = put_integer(put_integer(out, little(at, 8)), little(at + 8, 8))
    answers.end += put_integer(put_integer(after, version), lease) - out
    return 0


cdef bint _has_expired(table_entry *entry, is_expired) except -1:
    cdef const uint8_t *at = table_record(entry)
    return little(at + 16, 8) & LEASED != 0 and is_expired(little(at + HEAD, 8))


def execute_gets(
    bytes frame not None,
    OrderedHashTable table not None,
    uint64_t revision,
    int64_t bytes_max,
    int64_t rows_max,
    is_expired=None,
):
    cdef Buffer answers = Buffer(NULL, 0, 0, 0)
    try:
        return _execute(&answers, frame, table, revision, bytes_max, rows_max, is_expired)
    finally:
        PyMem_Free(answers.at)


def read_shards(
    list requests not None, table_of, read, Py_ssize_t total_max, int64_t bytes_max,
    int64_t rows_max
):
    cdef Buffer buffer = Buffer(NULL, 0, 0, 0)
    cdef dict tables = {}
    cdef list answers = []
    cdef tuple found
    cdef bytes frame, answer
    try:
        for _, frame in requests:
            shard, answer = frame_shard(frame), None
            found = tables.get(shard)
            if found is None:
                found = tables[shard] = table_of(shard)
            if found is not None:
                buffer.end = 0
                table = <OrderedHashTable?> found[0]
                answer = _execute(&buffer, frame, table, found[1], bytes_max, rows_max, None)
            if answer is None:
                answer = read(frame)
            answers.append(answer)
            total_max -= len(answer)
            if total_max <= 0:
                break
    finally:
        PyMem_Free(buffer.at)
    return answers


cdef bytes _execute(
    Buffer *answers, bytes frame, OrderedHashTable table, uint64_t revision, int64_t bytes_max,
    int64_t rows_max, is_expired
):
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
    cdef const uint8_t *key = NULL
    cdef size_t key_size = 0
    cdef uint64_t count = 0, number = 0, left
    cdef int64_t size
    cdef table_entry *found
    cdef bint fresh = True
    at = natural(array(at, end, &count), end, &number)
    if at == NULL or not 2 <= count <= 1 + REQUESTS_MAX:
        return None
    _put_head(answers, count, number)
    left = count - 1
    while left:
        left -= 1
        if end - at < 2 or at[0] != 0x92 or at[1] != GET:
            return None
        at = binary(at + 2, end, &key, &key_size)
        if at == NULL:
            return None
        found = table_get(&table.impl, key, key_size)
        if found == NULL or (is_expired is not None and _has_expired(found, is_expired)):
            _put_missing(answers, revision)
            continue
        if table_record(found)[HEAD - 1] & KIND:
            return None
        size = <int64_t> key_size + found.record_size
        if not fresh and (size > bytes_max or rows_max <= 0):
            put(answers, b"\x92\x05\xa6answer", 9)
            continue
        fresh = False
        bytes_max, rows_max = bytes_max - size, rows_max - 1
        _put_found(answers, found, revision)
    if at != end:
        return None
    return PyBytes_FromStringAndSize(<const char *> answers.at, <Py_ssize_t> answers.end)
