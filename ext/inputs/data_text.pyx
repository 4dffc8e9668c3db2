"""The text of JSON and CSV. `engine/kernels/data_text.pyi` has the documentation."""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t
from libc.stdlib cimport free, malloc


cdef extern from "data_text.h" nogil:
    size_t data_text_capacity(size_t size)
    size_t c_json_strings "json_strings"(const uint8_t *, size_t, uint8_t *text, ssize_t *damaged)
    size_t c_json_comma "json_comma"(const uint8_t *, size_t, size_t least)
    size_t c_csv_cells "csv_cells"(const uint8_t *, size_t, uint8_t, bint, uint8_t *text)


cdef uint8_t *new_text(size_t size) except NULL:
    cdef uint8_t *text = <uint8_t *>malloc(data_text_capacity(size))
    if not text:
        raise MemoryError
    return text


cdef bytes take_text(uint8_t *text, size_t size):
    try:
        return PyBytes_FromStringAndSize(<const char *>text, size)
    finally:
        free(text)


def json_strings(bytes data not None):
    """Return the text of some lines of JSON, and the offset of the first damage, or -1."""
    cdef uint8_t *text = new_text(len(data))
    cdef ssize_t damaged = -1
    cdef size_t size = c_json_strings(data, len(data), text, &damaged)
    return take_text(text, size), damaged


def json_comma(bytes data not None, size_t least):
    """Return the first offset from `least` on that follows a comma outside of strings, or 0."""
    return c_json_comma(data, len(data), least)


def csv_cells(bytes data not None, uint8_t delimiter, bint has_quoting):
    """Return the cells of some CSV rows."""
    cdef uint8_t *text = new_text(len(data))
    return take_text(text, c_csv_cells(data, len(data), delimiter, has_quoting, text))
