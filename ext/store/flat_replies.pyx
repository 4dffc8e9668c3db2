"""Encoding of long arrays of strings and scores, for replies to Redis clients."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.conversion cimport PyOS_double_to_string
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.math cimport floor
from libc.string cimport memcpy, strlen

cdef enum:
    OVERHEAD_MAX = 40  # most bytes that an encoded item takes, not counting a string's content


cdef char *_put_digits(char *at, unsigned long long number) noexcept:
    if number >= 10:
        at = _put_digits(at, number // 10)
    at[0] = <char> (48 + number % 10)
    return at + 1


cdef inline char *_put_line(char *at, const char *text, size_t size) noexcept:
    memcpy(at, text, size)
    at[size], at[size + 1] = 13, 10
    return at + size + 2


cdef inline char *_put_header(char *at, char marker, size_t count) noexcept:
    at[0] = marker
    return _put_line(_put_digits(at + 1, count), "", 0)


cdef char *_put_score(char *at, double score, bint resp3) except NULL:
    cdef char digits[OVERHEAD_MAX]
    cdef char *text
    cdef size_t size
    if 0 < score < 1e17 and score == floor(score):  # whole numbers format much faster this way
        size = _put_digits(digits, <unsigned long long> score) - digits
    else:
        text = PyOS_double_to_string(score, b"g", 17, 0, NULL)
        size = strlen(text)
        memcpy(digits, text, size)
        PyMem_Free(text)
    if resp3:
        at[0] = b","
        return _put_line(at + 1, digits, size)
    return _put_line(_put_header(at, b"$", size), digits, size)


cdef Py_ssize_t _size_max(items, bint may_nest) except -2:
    """Return an upper bound of the encoded size of `items`. Returns -1 unless each item is bytes, a
    float or, with `may_nest`, a tuple of these."""
    cdef Py_ssize_t size = 0, inner
    for item in items:
        size += OVERHEAD_MAX
        if type(item) is bytes:
            size += PyBytes_GET_SIZE(item)
        elif type(item) is tuple and may_nest and (inner := _size_max(item, False)) >= 0:
            size += inner
        elif type(item) is not float:
            return -1
    return size


cdef char *_put_items(char *at, items, bint resp3) except NULL:
    cdef size_t size
    for item in items:
        if type(item) is bytes:
            size = PyBytes_GET_SIZE(item)
            at = _put_line(_put_header(at, b"$", size), PyBytes_AS_STRING(item), size)
        elif type(item) is float:
            at = _put_score(at, item, resp3)
        else:
            at = _put_items(_put_header(at, b"*", len(item)), item, resp3)
    return at


def encode_items(items, bint resp3):
    cdef tuple fixed = tuple(items)
    cdef Py_ssize_t size = _size_max(fixed, True)
    if size < 0:
        return None
    cdef char *encoded = <char *> PyMem_Malloc(size)
    if encoded == NULL:
        raise MemoryError
    try:
        return PyBytes_FromStringAndSize(encoded, _put_items(encoded, fixed, resp3) - encoded)
    finally:
        PyMem_Free(encoded)
