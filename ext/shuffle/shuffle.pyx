# cython: boundscheck=False, wraparound=False, initializedcheck=False
"""Group, encode and merge the pairs of jobs whose map and reduce are written in Python.

Apart from the user's own code, three costs decide how fast such a job is: resuming the generator of
`map`, looking up each key, and creating objects for the values that a merge reads. So the loop
around the generator is compiled here. The table of pairs is an append-only log with an index of its
keys (`shuffle_index.h`). `shuffle_values.h` decodes values, which saves a call of msgpack for each
record. Blocks are built and merged in C (`shuffle_blocks.h`).

The table keeps an immutable value (str, bytes, int, float, bool, None) as it is. Any other value is
encoded with msgpack as soon as it is yielded. So a value that cannot be stored is reported for the
record that yielded it, and `map` may safely change a list after yielding it.

The objects here form no reference cycles, since workers run without the garbage collector.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.list cimport PyList_GET_SIZE, PyList_New, PyList_SET_ITEM
from cpython.long cimport PyLong_FromDouble
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Malloc
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.errno cimport ENOMEM
from libc.math cimport INFINITY, NAN, fabs, floor, isinf, isnan
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memchr, memcpy, memset, strerror
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

import collections.abc
import functools
import itertools
import operator

import msgpack

from engine.kernels import numpy_values, shuffle_keys, shuffle_values
from engine.kernels.count_merge import DamagedBlock

cdef extern from "Python.h":
    PyObject **PySequence_Fast_ITEMS(object)
    int PyList_Append(object, object) except -1
    bint PyUnicode_CheckExact(object)
    bint PyUnicode_IS_ASCII(object)
    Py_ssize_t PyUnicode_FindChar(object, Py_UCS4, Py_ssize_t, Py_ssize_t, int) except -2
    bint PyTuple_CheckExact(object)
    Py_ssize_t Py_REFCNT(PyObject *)
    long long PyLong_AsLongLongAndOverflow(object, int *) except? -1
    long long long_or_overflow "PyLong_AsLongLongAndOverflow"(object, int *) noexcept  # of an int
    Py_ssize_t PY_SSIZE_T_MAX

cdef extern from "shuffle_blocks.h" nogil:
    ctypedef struct runs_header:
        uint16_t kind
        uint64_t job
        uint32_t task, attempt, partition
    enum:
        RUNS_KIND_GROUPS, RUNS_BLOCK_BYTES
        BLOCKS_DAMAGED, BLOCKS_SYSTEM
        BLOCKS_WINDOW_MIN
        BLOCKS_OUTPUT_BYTES
    ctypedef struct blocks_failure:
        int kind, error
        size_t segment
        uint64_t offset
        const char *why
    ctypedef struct blocks_output:
        pass
    ctypedef struct blocks_reader:
        pass
    uint64_t blocks_size(const blocks_output *)
    int blocks_flush(blocks_output *, blocks_failure *)
    int blocks_open_reader(
        blocks_reader *, size_t, int, uint64_t, uint64_t, size_t, blocks_failure *)
    uint32_t FNV_BASIS
    uint32_t fnv_continue(uint32_t, const uint8_t *, size_t)
    uint32_t fnv_partition(uint32_t, uint32_t)

    enum:
        GROUPS_OTHER, GROUPS_VALUE_MAX
    ctypedef struct groups_bytes:
        uint8_t *bytes
        size_t used
    ctypedef struct groups_cache:
        pass
    bint groups_get_integer(const uint8_t *, size_t, int64_t *)
    int groups_append(groups_bytes *, const void *, size_t)
    uint8_t *groups_room(groups_bytes *, size_t)
    void groups_free(groups_bytes *)
    uint8_t *groups_store(uint8_t *, uint64_t, int)
    uint64_t groups_load(const uint8_t *, int)
    const uint8_t *groups_utf8(object, size_t *) except NULL
    Py_ssize_t groups_cost(object) except -2
    int groups_put(groups_bytes *, object, int) except -1
    object groups_text(const uint8_t *, size_t)
    void groups_drop_cache(groups_cache *)
    int groups_get_record(const uint8_t *, size_t, groups_cache *, list) except -1

    uint64_t groups_prefix(const uint8_t *, size_t)
    int groups_compare_keys(const uint8_t *, size_t, const uint8_t *, size_t)
    ctypedef struct groups_builder:
        blocks_output output
        runs_header header
        groups_bytes values
        size_t total
    int groups_open_builder(groups_builder *, int, int64_t, runs_header, blocks_failure *)
    void groups_close_builder(groups_builder *)
    int groups_end_block(groups_builder *, blocks_failure *)
    int groups_open_record(groups_builder *, const uint8_t *, size_t, size_t, blocks_failure *)
    int groups_close_record(groups_builder *, blocks_failure *)
    int groups_count_value(groups_builder *, size_t, size_t, blocks_failure *)
    ctypedef struct groups_cursor:
        blocks_reader reader
        const uint8_t *key
        const uint8_t *value
        uint32_t key_size, value_size
    ctypedef struct blocks_identity:
        uint64_t job
        uint32_t partition
    ctypedef struct groups_merge:
        groups_cursor *cursors
        size_t count
        blocks_identity identity
        blocks_failure failure
    int groups_open_merge(groups_merge *, size_t, uint64_t, uint32_t)
    void groups_close_merge(groups_merge *)
    int groups_start(groups_merge *)
    groups_cursor *groups_first(const groups_merge *)
    int groups_advance(groups_merge *)
    int groups_is_at(const groups_merge *, const uint8_t *, size_t)
    int groups_merge_all(groups_merge *, groups_builder *, uint64_t *)
    ctypedef struct groups_place:
        pass
    size_t groups_find_places(const groups_merge *, const uint8_t *, size_t, groups_place *)
    int groups_open_place(groups_merge *, const groups_place *, size_t)
    int groups_next_record(groups_merge *, groups_cursor *)
    bint groups_is_record(const groups_cursor *, const uint8_t *, size_t)
    Py_ssize_t groups_count_values(const groups_cursor *)

cdef extern from "shuffle_index.h" nogil:
    ctypedef struct index_log:
        uint32_t *numbers
        size_t count
    int index_reserve_log(index_log *)
    void index_free_log(index_log *)
    void index_group(const index_log *, PyObject **, size_t, uint32_t *, PyObject **)
    ctypedef struct key_index:
        size_t count, used
    void index_free(key_index *)
    const uint8_t *index_key(const key_index *, size_t, size_t *)
    uint64_t index_hash(const uint8_t *, size_t)
    uint64_t index_prefetch(const key_index *, const uint8_t *, size_t)
    int64_t index_find(key_index *, const uint8_t *, size_t, uint64_t)
    int64_t index_number(key_index *, const uint8_t *, size_t)
    ctypedef struct index_item:
        uint64_t prefix
        const uint8_t *key
        uint32_t size, partition, first, count
    void index_sort(index_item *, size_t, size_t)

include "shuffle_sums.pxi"


cdef int failed(blocks_failure *failure) except -1:
    """Raise the exception for a failure."""
    if failure.kind == BLOCKS_DAMAGED:
        raise DamagedBlock(failure.segment, failure.offset, failure.why.decode("ascii"))
    if failure.error == ENOMEM:
        raise MemoryError("no memory for the buffers of a merge or a section")
    raise OSError(failure.error, strerror(failure.error).decode())


cdef runs_header described(job, task, attempt, partition):
    """Return the header fields that all blocks of a section or segment have."""
    cdef runs_header header
    memset(&header, 0, sizeof(header))
    header.kind = RUNS_KIND_GROUPS
    header.job = job
    header.task = task
    header.attempt = attempt
    header.partition = partition
    return header


include "shuffle_keys.pxi"
include "shuffle_pairs.pxi"
include "shuffle_table.pxi"
include "shuffle_folds.pxi"
include "shuffle_reader.pxi"
include "shuffle_reduce.pxi"
include "shuffle_rows.pxi"
include "shuffle_json.pxi"
