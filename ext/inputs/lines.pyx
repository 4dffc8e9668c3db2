"""Count, validate and filter lines in buffers. `engine/kernels/lines.pyi` has the documentation."""

# Typed memoryviews are avoided: their support code would slow down the import of this module.
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc, free, malloc


cdef extern from "line_levels.h" nogil:
    ctypedef struct line_literal:
        const uint8_t *bytes
        size_t size

    ctypedef struct line_filter:
        pass

    ctypedef struct line_scan:
        pass

    ctypedef struct line_level:
        const char *name
        size_t (*count)(const uint8_t *text, size_t size) noexcept nogil
        bint (*is_utf8)(const uint8_t *text, size_t size) noexcept nogil
        line_scan *scan

    const line_level *line_levels
    int line_usable_levels()
    bint line_filter_build(line_filter *, const line_literal *, size_t count, bint ignore_case)
    void line_filter_free(line_filter *)
    size_t line_select(const line_filter *, line_scan *, const uint8_t *, size_t, uint8_t *selected)


def isa_levels():
    """Return the instruction sets that this processor has, slowest first."""
    return [line_levels[index].name.decode() for index in range(line_usable_levels())]


cdef const line_level *level_named(isa) except NULL:
    cdef int index = line_usable_levels() - 1 if isa is None else isa_levels().index(isa)
    return &line_levels[index]


def count_lines(data, *, isa=None):
    """Return the number of line feeds in `data`."""
    cdef const line_level *level = level_named(isa)
    cdef Py_buffer view
    cdef size_t count
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    with nogil:
        count = level.count(<const uint8_t *>view.buf, view.len)
    PyBuffer_Release(&view)
    return count


def is_utf8(data, *, isa=None):
    """Return whether `data` is well-formed UTF-8."""
    cdef const line_level *level = level_named(isa)
    cdef Py_buffer view
    cdef bint valid
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    with nogil:
        valid = level.is_utf8(<const uint8_t *>view.buf, view.len)
    PyBuffer_Release(&view)
    return valid


cdef list minimal_literals(literals, bint ignore_case):
    """Return the literals sorted, as `line_filter_build` needs them, and without those that are
    redundant or cannot occur in a line. The result selects the same lines."""
    cdef list kept = []
    cdef bytes literal
    for literal in sorted(map(bytes.lower if ignore_case else bytes.__bytes__, literals)):
        if not literal:
            return [bytes([byte]) for byte in range(256)]  # every line has some byte
        if b"\n" not in literal[:-1] and not (kept and literal.startswith(kept[-1])):
            kept.append(literal)
    return kept


cdef class LineFilter:
    """Selector of the lines that contain one of several literals."""

    cdef line_filter filter
    cdef const line_level *level

    def __cinit__(self, literals, bint ignore_case, *, isa=None):
        self.level = level_named(isa)
        cdef list kept = minimal_literals(literals, ignore_case)
        cdef size_t index, count = len(kept)
        cdef bint built
        cdef line_literal *table = <line_literal *>calloc(count + 1, sizeof(line_literal))
        if not table:
            raise MemoryError
        for index in range(count):
            table[index].bytes = <bytes>kept[index]
            table[index].size = len(<bytes>kept[index])
        with nogil:
            built = line_filter_build(&self.filter, table, count, ignore_case)
        free(table)
        if not built:
            raise MemoryError

    def __dealloc__(self):
        line_filter_free(&self.filter)

    def select(self, data):
        """Return the lines of `data` that contain a literal."""
        cdef Py_buffer view
        cdef size_t size
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        cdef uint8_t *selected = <uint8_t *>malloc(view.len + 1)
        try:
            if not selected:
                raise MemoryError
            with nogil:
                size = line_select(
                    &self.filter, self.level.scan, <const uint8_t *>view.buf, view.len, selected
                )
            return PyBytes_FromStringAndSize(<const char *>selected, size)
        finally:
            free(selected)
            PyBuffer_Release(&view)
