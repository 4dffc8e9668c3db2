"""Encode and decode in one pass the frames of *plain* messages, which consist only of non-negative
integers, booleans, byte strings, and arrays and records of these.

`engine.wire.envelope` documents the header of a frame, and `engine.wire.codec` its body.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE, PyTuple_New, PyTuple_SET_ITEM
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy
from msgpack_buffer cimport (
    array, binary, integer, little, put_array, put_bytes, put_integer, put_little
)

cdef extern from "Python.h":
    long long PyLong_AsLongLongAndOverflow(object value, int *overflow)

cdef enum:
    HEADER = 28
    VERSION = 1
    FRAME_MAX = 16 << 20
    LENGTH_MAX = 1 << 20
    VALUE_HEAD_MAX = 9  # bytes of an integer, or of the header of a byte string or an array
    FALSE = 0xC2
    TRUE = 0xC3

cdef enum Shape:
    INTEGER, BOOLEAN, BYTES, ARRAY, RECORD

cdef object tuple_new = tuple.__new__


cdef class Layout:
    cdef Shape shape
    cdef type python_type
    cdef tuple parts  # layouts of the fields of a record, or the one of an array's items

    def __init__(self, type python_type not None, tuple parts not None=()):
        if python_type is int:
            self.shape = INTEGER
        elif python_type is bool:
            self.shape = BOOLEAN
        elif python_type is bytes:
            self.shape = BYTES
        elif python_type is tuple and len(parts) == 1:
            self.shape = ARRAY
        elif python_type is not tuple and issubclass(python_type, tuple):
            self.shape = RECORD
        else:
            raise TypeError(f"{python_type.__name__} has no layout")
        for part in parts:
            if type(part) is not Layout:
                raise TypeError("the parts of a layout must be layouts")
        self.python_type, self.parts = python_type, parts

    cdef inline Layout part(self, Py_ssize_t index):
        return <Layout> PyTuple_GET_ITEM(self.parts, 0 if self.shape == ARRAY else index)

    cdef inline bint allows_length(self, uint64_t count) noexcept:
        if self.shape == ARRAY:
            return count <= LENGTH_MAX
        return count == <uint64_t> PyTuple_GET_SIZE(self.parts)


# --- encoding ------------------------------------------------------------------------------------


cdef Py_ssize_t _size(Layout layout, object value) noexcept:
    """Return the exact size of an encoded value, or -1 if it is not plain or too large."""
    cdef uint8_t[VALUE_HEAD_MAX] scratch
    cdef Py_ssize_t size, count, index, more
    cdef long long number
    cdef int overflow = 0
    if type(value) is not layout.python_type:
        return -1
    if layout.shape == BOOLEAN:
        return 1
    if layout.shape == INTEGER:
        number = PyLong_AsLongLongAndOverflow(value, &overflow)
        return -1 if number < 0 else put_integer(scratch, number) - scratch
    if layout.shape == BYTES:
        size = PyBytes_GET_SIZE(value)
        return size + (2 if size < 1 << 8 else 3 if size < 1 << 16 else 5)
    count = PyTuple_GET_SIZE(value)
    if not layout.allows_length(count):
        return -1
    size = put_array(scratch, count) - scratch
    for index in range(count):
        more = _size(layout.part(index), <object> PyTuple_GET_ITEM(value, index))
        if more < 0 or more > FRAME_MAX - size:
            return -1
        size += more
    return size


cdef uint8_t *_write(Layout layout, object value, uint8_t *out) noexcept:
    """Write a value that `_size` has accepted, and return the address behind it."""
    cdef Py_ssize_t index
    cdef int overflow = 0
    if layout.shape == BOOLEAN:
        out[0] = TRUE if value is True else FALSE
        return out + 1
    if layout.shape == INTEGER:
        return put_integer(out, PyLong_AsLongLongAndOverflow(value, &overflow))
    if layout.shape == BYTES:
        return put_bytes(out, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    out = put_array(out, PyTuple_GET_SIZE(value))
    for index in range(PyTuple_GET_SIZE(value)):
        out = _write(layout.part(index), <object> PyTuple_GET_ITEM(value, index), out)
    return out


# --- decoding ------------------------------------------------------------------------------------


cdef object _read(Layout layout, const uint8_t **position, const uint8_t *end):
    """Return the value at `position` and advance it; None if there is no plain value."""
    cdef const uint8_t *at = position[0]
    cdef const uint8_t *found = NULL
    cdef uint64_t number = 0
    cdef size_t size = 0
    cdef Py_ssize_t index
    cdef tuple items
    if layout.shape == BOOLEAN:
        if at == end or (at[0] != TRUE and at[0] != FALSE):
            return None
        position[0] = at + 1
        return at[0] == TRUE
    if layout.shape == INTEGER:
        position[0] = integer(at, end, &number)
        return None if position[0] == NULL else <object> number
    if layout.shape == BYTES:
        position[0] = binary(at, end, &found, &size)
        return None if position[0] == NULL else PyBytes_FromStringAndSize(<char *> found, size)
    position[0] = at = array(at, end, &number)
    if at == NULL or not layout.allows_length(number) or number > <uint64_t> (end - at):
        return None
    items = PyTuple_New(number)
    for index in range(<Py_ssize_t> number):
        item = _read(layout.part(index), position, end)
        if item is None:
            return None
        Py_INCREF(item)
        PyTuple_SET_ITEM(items, index, item)
    return items if layout.shape == ARRAY else tuple_new(layout.python_type, items)


# --- frames --------------------------------------------------------------------------------------


def pack_frame(dict layouts not None, value, uint64_t cluster, uint64_t link):
    cdef Layout layout
    cdef uint8_t kind
    cdef Py_ssize_t size
    cdef uint8_t *out
    found = layouts.get(type(value))
    if found is None:
        return None
    kind, layout = found
    size = _size(layout, value)
    if not 0 <= size <= FRAME_MAX - HEADER:
        return None
    frame = PyBytes_FromStringAndSize(NULL, HEADER + size)
    out = <uint8_t *> PyBytes_AS_STRING(frame)
    memcpy(out, b"ENGW", 4)
    out = put_little(out + 4, VERSION | kind << 8, 4)
    out = put_little(put_little(put_little(out, cluster, 8), link, 8), size, 4)
    _write(layout, value, out)
    return frame


def unpack_frame(dict layouts not None, bytes frame not None, uint64_t cluster):
    cdef const uint8_t *head = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *at = head + HEADER
    cdef Py_ssize_t size = PyBytes_GET_SIZE(frame)
    cdef Layout layout
    if not HEADER <= size <= FRAME_MAX or memcmp(head, b"ENGW", 4) or head[4] != VERSION:
        return None
    if little(head + 6, 2) or little(head + 24, 4) != <uint64_t> (size - HEADER):
        return None
    if little(head + 8, 8) != cluster:
        return None
    layout = layouts.get(head[5])
    if layout is None:
        return None
    value = _read(layout, &at, head + size)
    return None if value is None or at != head + size else (head[5], little(head + 16, 8), value)
