"""External sort of lines or of records of one size.

The work is in C: `record_table.h` reads and sorts, `record_runs.h` writes and merges. This file
only converts arguments, raises exceptions and releases the GIL.
"""

from busy_flag cimport enter, leave
from libc.errno cimport ENOMEM
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.string cimport memset

import os

from engine.kernels.count_merge import DamagedBlock


cdef extern from "record_runs.h" nogil:
    enum:
        RUNS_KIND_GROUPS
        RUNS_BLOCK_BYTES
        BLOCKS_DAMAGED
        BLOCKS_OUTPUT_BYTES
        RECORDS_BYTES_MAX

    ctypedef struct runs_header:
        uint16_t kind
        uint64_t job
        uint32_t task
        uint32_t attempt
        uint32_t partition

    ctypedef struct blocks_failure:
        int kind
        int error
        size_t segment
        uint64_t offset
        const char *why

    ctypedef struct blocks_output:
        uint64_t written
        uint32_t crc

    ctypedef struct blocks_reader:
        pass

    int blocks_open_output(blocks_output *, int fd, int64_t offset, blocks_failure *)
    uint64_t blocks_size(const blocks_output *)
    int blocks_flush(blocks_output *, blocks_failure *)
    void blocks_close_output(blocks_output *)
    int blocks_open_reader(blocks_reader *, size_t segment, int fd, uint64_t offset,
                           uint64_t length, size_t window, blocks_failure *)

    ctypedef struct groups_builder:
        blocks_output output
        runs_header header
        size_t total

    ctypedef struct groups_cursor:
        blocks_reader reader

    ctypedef struct groups_merge:
        groups_cursor *cursors
        blocks_failure failure

    int groups_open_builder(groups_builder *, int fd, int64_t offset, runs_header, blocks_failure *)
    void groups_close_builder(groups_builder *)
    int groups_open_merge(groups_merge *, size_t count, uint64_t job, uint32_t partition)
    void groups_close_merge(groups_merge *)

    ctypedef struct records_item:
        pass

    ctypedef struct records_table:
        uint8_t *bytes
        size_t usual
        size_t count
        int error

    ctypedef enum records_result:
        RECORDS_TOO_LONG
        RECORDS_TRUNCATED
        RECORDS_SYSTEM

    ctypedef struct records_output:
        blocks_output output
        int lines
        int writeback
        uint64_t keys
        uint64_t total
        uint64_t *page

    void records_open(records_table *, size_t memory, size_t record_bytes)
    void records_release(records_table *)
    void records_clear(records_table *)
    records_item *records_items(const records_table *)
    size_t records_size(const records_table *)
    records_result records_read(records_table *, int fd, uint64_t *position, uint64_t end,
                                uint64_t *page)
    void records_sort(const uint8_t *, records_item *, size_t count, size_t depth, uint64_t *page)
    size_t records_rank(const records_table *, const uint8_t *key, size_t size)
    int records_write_segment(const records_table *, size_t start, size_t end, groups_builder *,
                              uint64_t *page, blocks_failure *)
    int records_merge(groups_merge *, records_output *)


cdef enum:
    PAGE_WORDS = 16
    WINDOW_BLOCKS_MAX = 4


class LineTooLong(ValueError):
    """A line is longer than 64 MiB."""

    def __init__(self, offset):
        super().__init__(offset)
        self.offset = offset


cdef system_error(int error):
    return MemoryError() if error == ENOMEM else OSError(error, os.strerror(error))


cdef fail(const blocks_failure *failure):
    if failure.kind == BLOCKS_DAMAGED:
        raise DamagedBlock(failure.segment, failure.offset, failure.why.decode("ascii"))
    raise system_error(failure.error)


cdef uint64_t *page_words(uint64_t[::1] page) except? NULL:
    if page is None:
        return NULL
    if page.shape[0] != PAGE_WORDS:
        raise ValueError(f"a page has {PAGE_WORDS} words")
    return &page[0]


cdef class RecordTable:
    """Records in memory, until they are written as a sorted section."""

    cdef records_table table
    cdef uint64_t[::1] page
    cdef uint64_t *words
    cdef bint busy

    def __cinit__(self, size_t memory, size_t record_bytes=0, uint64_t[::1] page=None):
        if record_bytes > RECORDS_BYTES_MAX:
            raise ValueError(f"a record has at most {RECORDS_BYTES_MAX} bytes")
        self.words = page_words(page)
        self.page = page
        records_open(&self.table, memory, record_bytes)

    def __dealloc__(self):
        records_release(&self.table)

    @property
    def records(self):
        return self.table.count

    @property
    def room(self):
        return self.table.usual - min(self.table.usual, records_size(&self.table))

    def clear(self):
        """Drop all records."""
        enter(&self.busy)
        records_clear(&self.table)
        leave(&self.busy)

    def release(self):
        """Drop all records, and free the memory."""
        enter(&self.busy)
        records_release(&self.table)
        leave(&self.busy)

    def read(self, int fd, uint64_t start, uint64_t end):
        """Add the records that begin in [start, end); return the offset at which to continue."""
        cdef records_result result
        enter(&self.busy)
        with nogil:
            result = records_read(&self.table, fd, &start, end, self.words)
        leave(&self.busy)
        if result == RECORDS_TOO_LONG:
            raise LineTooLong(start)
        if result == RECORDS_TRUNCATED:
            raise EOFError(f"the file ends before byte {end}, or inside a record")
        if result == RECORDS_SYSTEM:
            raise system_error(self.table.error)
        return start

    def write_section(self, int fd, int64_t offset, ranges, *, uint32_t partitions, uint64_t job,
                      uint32_t task, uint32_t attempt):
        """Sort, write and drop all records: (offset, length, records) of each partition."""
        cdef list keys = list(ranges)
        cdef groups_builder builder
        cdef blocks_failure failure
        cdef runs_header header
        if offset < 0 or len(keys) >= partitions or keys != sorted(keys):
            raise ValueError("the offset is negative, or the ranges do not fit the partitions")
        memset(&header, 0, sizeof(header))
        header.kind, header.job, header.task, header.attempt = RUNS_KIND_GROUPS, job, task, attempt
        enter(&self.busy)
        try:
            if groups_open_builder(&builder, fd, offset, header, &failure) < 0:
                fail(&failure)
            with nogil:
                records_sort(
                    self.table.bytes, records_items(&self.table), self.table.count, 0, self.words)
            return self.write_segments(&builder, offset, keys, partitions)
        finally:
            groups_close_builder(&builder)
            records_clear(&self.table)
            leave(&self.busy)

    cdef list write_segments(self, groups_builder *to, int64_t offset, list keys, size_t count):
        cdef blocks_failure failure
        cdef size_t start, end = 0
        cdef uint64_t before
        cdef bytes key
        cdef int result
        cdef list segments = []
        for partition in range(count):
            start, end = end, self.table.count
            if partition < <size_t>len(keys):
                key = <bytes?>keys[partition]
                end = records_rank(&self.table, key, len(key))
            before, to.total, to.header.partition = blocks_size(&to.output), 0, partition
            with nogil:
                result = records_write_segment(&self.table, start, end, to, self.words, &failure)
            if result < 0:
                fail(&failure)
            segments.append((offset + before, blocks_size(&to.output) - before, to.total))
        with nogil:
            result = blocks_flush(&to.output, &failure)
        if result < 0:
            fail(&failure)
        return segments


cdef open_segments(groups_merge *merge, list segments, uint64_t memory):
    cdef uint64_t windows = memory - min(memory, <uint64_t>BLOCKS_OUTPUT_BYTES)
    cdef size_t window = windows // max(len(segments), 1)
    window = min(window, <size_t>WINDOW_BLOCKS_MAX * RUNS_BLOCK_BYTES)
    cdef size_t index
    for index, (fd, offset, length) in enumerate(segments):
        if blocks_open_reader(
                &merge.cursors[index].reader, index, fd, offset, length, window,
                &merge.failure) < 0:
            fail(&merge.failure)


def merge_to_output(segments, int out, *, bint lines, bint writeback=False, uint64_t job,
                    uint32_t partition, uint64_t memory, uint64_t[::1] page=None):
    """Write the records to `out`, sorted: (distinct records, records, bytes, crc32c)."""
    cdef list listed = list(segments)
    cdef groups_merge merge
    cdef records_output to
    cdef int result
    memset(&to, 0, sizeof(to))
    to.lines, to.writeback, to.page = lines, writeback, page_words(page)
    try:
        if groups_open_merge(&merge, len(listed), job, partition) < 0:
            fail(&merge.failure)
        open_segments(&merge, listed, memory)
        if blocks_open_output(&to.output, out, -1, &merge.failure) < 0:
            fail(&merge.failure)
        with nogil:
            result = records_merge(&merge, &to)
        if result < 0:
            fail(&merge.failure)
        return to.keys, to.total, to.output.written, to.output.crc
    finally:
        groups_close_merge(&merge)
        blocks_close_output(&to.output)
