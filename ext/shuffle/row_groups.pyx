# cython: boundscheck=False, wraparound=False
"""Group the rows of Arrow columns, and aggregate the numbers of each group; see row_groups.pyi."""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

include "shuffle_sums.pxi"

cdef extern from "row_groups.h" nogil:
    enum:
        COLUMN_INTEGER, COLUMN_FLOAT, COLUMN_TEXT, ROWS_NO_MEMORY, ROWS_DONE
    ctypedef struct column:
        const uint8_t *validity
        const uint8_t *items
        const uint8_t *text
        size_t offset, text_size
        int kind, width
    ctypedef struct row_groups:
        uint32_t *of_row
        uint32_t *first_rows
        size_t rows, count, limit
    double column_float(const column *, size_t)
    int rows_divide(row_groups *, column)
    size_t rows_add(const row_groups *, column, size_t, fold *)
    void rows_select(const row_groups *, column, bint, uint32_t *)


cdef void *zeros(size_t count, size_t size) except NULL:
    cdef void *memory = PyMem_Calloc(count + 1, size)
    if memory == NULL:
        raise MemoryError("no memory to group a batch")
    return memory


@cython.final
cdef class Column:
    cdef Py_buffer views[3]
    cdef column data

    def __cinit__(self, kind, int width, buffers, uint32_t offset):
        cdef int at
        self.data.kind = ("integer", "float", "text").index(kind)
        if width not in ((4, 8, 16), (8,), (4, 8))[self.data.kind]:
            raise ValueError(f"no {kind} has {width} bytes")
        for at, buffer in enumerate(buffers[:3]):
            if buffer is not None:
                PyObject_GetBuffer(buffer, self.views + at, PyBUF_SIMPLE)
        self.data.validity = <const uint8_t *>self.views[0].buf
        self.data.items = <const uint8_t *>self.views[1].buf
        self.data.text, self.data.text_size = <const uint8_t *>self.views[2].buf, self.views[2].len
        self.data.offset, self.data.width = offset, width

    def __dealloc__(self):
        cdef int at
        for at in range(3):
            PyBuffer_Release(self.views + at)

    cdef int check(self, size_t rows) except -1:
        cdef Py_ssize_t end = self.data.offset + rows
        if (end + (self.data.kind == COLUMN_TEXT)) * self.data.width > self.views[1].len or (
                self.data.validity != NULL and end > 8 * self.views[0].len):
            raise ValueError(f"{rows} rows lie outside the buffers of the array")
        return 0


@cython.final
cdef class RowGroups:
    cdef row_groups groups

    def __cinit__(self, int rows, int limit):
        if not 0 < limit <= rows:
            raise ValueError(f"{rows} rows cannot have {limit} groups")
        self.groups.of_row = <uint32_t *>zeros(rows, sizeof(uint32_t))
        self.groups.first_rows = <uint32_t *>zeros(limit, sizeof(uint32_t))
        self.groups.rows, self.groups.count, self.groups.limit = rows, 1, limit

    def __dealloc__(self):
        PyMem_Free(self.groups.of_row)
        PyMem_Free(self.groups.first_rows)

    def divide(self, Column keys not None):
        keys.check(self.groups.rows)
        cdef int status = rows_divide(&self.groups, keys.data)
        if status == ROWS_NO_MEMORY:
            raise MemoryError("no memory to group a batch")
        return status == ROWS_DONE

    def first_rows(self):
        return bytearray((<char *>self.groups.first_rows)[:self.groups.count * sizeof(uint32_t)])

    def best_rows(self, Column numbers not None, bint largest):
        numbers.check(self.groups.rows)
        cdef bytearray best = self.first_rows()
        rows_select(&self.groups, numbers.data, largest, <uint32_t *><char *>best)
        return best

    def sizes(self):
        cdef uint32_t *sizes = <uint32_t *>zeros(self.groups.count, sizeof(uint32_t))
        cdef size_t at
        try:
            for at in range(self.groups.rows):
                sizes[self.groups.of_row[at]] += 1
            return [sizes[at] for at in range(self.groups.count)]
        finally:
            PyMem_Free(sizes)

    def gather(self, items):
        cdef size_t at
        cdef list lists = [[] for _ in range(self.groups.count)]
        iterator = iter(items)
        for at in range(self.groups.rows):
            item = next(iterator)
            (<list>lists[self.groups.of_row[at]]).append(item)
        return lists

    def sums(self, Column numbers not None):
        numbers.check(self.groups.rows)
        cdef size_t group, row = 0
        cdef list found = [[0] for _ in range(self.groups.count)]
        cdef fold *sums = <fold *>zeros(self.groups.count, sizeof(fold))
        try:
            while (row := rows_add(&self.groups, numbers.data, row, sums)) < self.groups.rows:
                group = self.groups.of_row[row]
                # Empty the sum and retry. If it was empty, no sum can take this float: list it.
                if not take_out(sums + group, found[group]):
                    found[group][0] += 1
                    found[group].append(column_float(&numbers.data, row))
                    row += 1
            for group in range(self.groups.count):
                take_out(sums + group, found[group])
        finally:
            PyMem_Free(sums)
        return found


cdef bint take_out(fold *one, list found) except -1:
    """Move the sum in the accumulator `one` to `found`, and reset the accumulator.

    `found` is a list of a count, followed by numbers that add up to the exact total. Returns False
    if the accumulator was empty.
    """
    if not one.count:
        return False
    found[0] += one.count
    found += exact_parts(one)
    fold_reset(one, False)
    return True
