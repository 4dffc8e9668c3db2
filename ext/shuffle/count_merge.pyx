"""Merge sorted runs of counted words into lines or into another run.

The work is in C: `run_blocks.h` reads and writes blocks, `count_merge.h` their records, and
`loser_tree.h` merges them. This file only converts arguments, raises exceptions and releases the
GIL.
"""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memset

import os


cdef extern from "run_format.h" nogil:
    ctypedef struct runs_header:
        uint16_t kind
        uint64_t job
        uint32_t task
        uint32_t attempt
        uint32_t partition

    enum:
        RUNS_KIND_COUNTS


cdef extern from "run_blocks.h" nogil:
    enum:
        BLOCKS_DAMAGED
        BLOCKS_OVERFLOW
        BLOCKS_NONE

    ctypedef struct blocks_failure:
        int kind
        int error
        size_t segment
        uint64_t offset
        const char *why

    ctypedef struct blocks_identity:
        uint16_t kind
        uint64_t job
        uint32_t partition

    ctypedef struct blocks_output:
        uint64_t written
        uint32_t crc
        size_t open

    int blocks_open_output(blocks_output *, int fd, int64_t offset, blocks_failure *)
    int blocks_flush(blocks_output *, blocks_failure *)
    void blocks_close_output(blocks_output *)


cdef extern from "count_merge.h" nogil:
    ctypedef struct counts_stop_word:
        const uint8_t *bytes
        size_t length

    ctypedef struct counts_row:
        uint8_t *key
        uint8_t *next
        uint8_t *packed
        bint is_grouped
        bint is_table

    ctypedef struct counts_merge:
        blocks_identity expected
        blocks_failure failure
        uint64_t *page
        blocks_output output
        int text
        runs_header header
        uint64_t keys
        uint64_t total
        int writeback
        int filtered
        uint64_t min_count
        const counts_stop_word *stop_word
        const counts_stop_word *stop_words
        const counts_stop_word *stop_words_end
        counts_row *row

    int counts_end_row(counts_merge *, bint ends_group)
    void counts_seal(counts_merge *)


cdef extern from "loser_tree.h" nogil:
    ctypedef struct merge_segment:
        int fd
        uint64_t offset
        uint64_t length

    int merge_stream(const merge_segment *, size_t count, uint64_t memory, counts_merge *)


cdef enum:
    PAGE_WORDS = 16


Segment = tuple[int, int, int]


class DamagedBlock(ValueError):
    """A block failed verification."""

    def __init__(self, segment, offset, reason):
        super().__init__(f"segment {segment}: damaged at byte {offset}: {reason}")
        self.segment = segment
        self.offset = offset
        self.reason = reason

    def __reduce__(self):
        return type(self), (self.segment, self.offset, self.reason), vars(self)


cdef fail(const blocks_failure *failure):
    if failure.kind == BLOCKS_DAMAGED:
        raise DamagedBlock(failure.segment, failure.offset, failure.why.decode("ascii"))
    if failure.kind == BLOCKS_OVERFLOW:
        raise OverflowError("a count exceeds 64 bits")
    raise OSError(failure.error, os.strerror(failure.error))


cdef merge_segment *copy_segments(list segments) except NULL:
    cdef merge_segment *copied = <merge_segment *>malloc(
        (len(segments) + 1) * sizeof(merge_segment))
    if copied is NULL:
        raise MemoryError
    try:
        for i, (fd, offset, length) in enumerate(segments):
            copied[i] = merge_segment(fd, offset, length)
    except BaseException:
        free(copied)
        raise
    return copied


cdef int merge_all(const merge_segment *segments, size_t count, uint64_t memory,
                   counts_merge *merge) noexcept nogil:
    """Read, merge and write everything. On an error, return < 0 and set `merge.failure`."""
    cdef int result = merge_stream(segments, count, memory, merge)
    if result == 0 and merge.row is not NULL:
        result = counts_end_row(merge, True)
    if result < 0:
        return result
    if merge.output.open != BLOCKS_NONE:
        counts_seal(merge)
    return blocks_flush(&merge.output, &merge.failure)


cdef counts_merge begin(uint64_t job, uint32_t partition) noexcept:
    """Return an empty merge that expects and writes blocks with these header fields."""
    cdef counts_merge merge
    memset(&merge, 0, sizeof(merge))
    merge.expected = blocks_identity(RUNS_KIND_COUNTS, job, partition)
    return merge


cdef run(counts_merge *merge, segments, int out, int64_t offset, uint64_t memory,
         const uint64_t[::1] page):
    """Merge `segments` into `out`. The totals are left in `merge`."""
    cdef list listed = list(segments)
    cdef size_t count = len(listed)
    cdef int result
    if page is not None:
        if page.shape[0] != PAGE_WORDS:
            raise ValueError(f"a page has {PAGE_WORDS} words")
        merge.page = <uint64_t *>&page[0]
    cdef merge_segment *copied = copy_segments(listed)
    try:
        with nogil:
            result = blocks_open_output(&merge.output, out, offset, &merge.failure)
            if result == 0:
                result = merge_all(copied, count, memory, merge)
        if result < 0:
            fail(&merge.failure)
    finally:
        blocks_close_output(&merge.output)
        free(copied)


def merge_to_text(segments, int out, *, uint64_t job, uint32_t partition, uint64_t memory,
                  uint64_t[::1] page=None, uint64_t min_count=1, stop_words=(),
                  bint writeback=False, bint documents=False, bint grouped=False,
                  bint table=False):
    """Merge segments into sorted lines `key count` in the file `out`. Returns the number of keys,
    the sum of their counts, and the size and CRC32C of the output."""
    cdef counts_merge merge = begin(job, partition)
    cdef counts_row row
    memset(&row, 0, sizeof(row))
    row.is_grouped, row.is_table = grouped, table
    merge.row = &row if documents else NULL
    cdef list words = sorted(stop_words)
    cdef bytes word
    cdef counts_stop_word *listed = <counts_stop_word *>malloc(
        (len(words) + 1) * sizeof(counts_stop_word))
    if listed is NULL:
        raise MemoryError
    try:
        for i, word in enumerate(words):
            listed[i] = counts_stop_word(word, len(word))
        merge.text = 1
        merge.writeback = writeback
        merge.filtered = min_count > 1 or len(words) > 0
        merge.min_count = min_count
        merge.stop_word = merge.stop_words = listed
        merge.stop_words_end = listed + len(words)
        run(&merge, segments, out, -1, memory, page)
    finally:
        free(listed)
        free(row.key)
        free(row.next)
        free(row.packed)
    return merge.keys, merge.total, merge.output.written, merge.output.crc


def merge_to_section(segments, int out, int64_t offset, *, uint64_t job, uint32_t task,
                     uint32_t attempt, uint32_t partition, uint64_t memory,
                     uint64_t[::1] page=None):
    """Merge segments into one, at `offset` of the file `out`. Returns its offset, its length and
    its number of records."""
    if offset < 0:
        raise ValueError("the offset is negative")
    cdef counts_merge merge = begin(job, partition)
    merge.header.kind = RUNS_KIND_COUNTS
    merge.header.job = job
    merge.header.task = task
    merge.header.attempt = attempt
    merge.header.partition = partition
    run(&merge, segments, out, offset, memory, page)
    return offset, merge.output.written, merge.keys
