# cython: cdivision=True
"""The frequency table of `engine count`: sort each output file (*part*) of a word count by count,
and merge the results. `engine/kernels/frequencies.pyi` has the formats and terms."""

cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EBADMSG, errno
from libc.math cimport fabs, log, log2
from libc.stdint cimport INT64_MAX, UINT64_MAX, int32_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memcmp, memcpy, memmove, memset
from posix.fcntl cimport O_CLOEXEC, O_RDONLY, open as open_file
from posix.unistd cimport close

from busy_flag cimport enter, leave

import os


cdef extern from "utf8.h" nogil:
    ssize_t utf8_read(int fd, uint8_t *buffer, size_t size, uint64_t offset)


cdef extern from "table_lines.h" nogil:
    ctypedef unsigned long long Key "__uint128_t"

    Key table_prefix(const char *word, size_t length)
    char *put_decimal "table_put_decimal"(char *place, uint64_t number)
    uint64_t table_mix(uint64_t hash, Key bytes)
    const char *table_line_end(const char *at)
    const char *table_find_any(const char *at, const char *end, const char *wanted)
    void __builtin_prefetch(const void *address)


cdef extern from "table_fractions.h" nogil:
    size_t table_format_fraction(char *text, double value)


cdef extern from "memory.h" nogil:
    size_t memory_round(size_t bytes)
    void *memory_map(size_t bytes)
    void memory_unmap(void *region, size_t bytes)


include "table_bytes.pxi"
include "table_merge.pxi"
include "table_measures.pxi"
include "table_sort.pxi"
include "table_runs.pxi"
include "table_vocabulary.pxi"
include "table_pairs.pxi"
include "table_batch.pxi"


cdef enum:
    BATCH_TEXT_BYTES = 4194304


def add_up(part, bint by_size, report):
    cdef Progress progress = Progress(report)
    cdef Merge lines = merge_of(whole_files([part]), WINDOW_BYTES_MAX, NULL)
    cdef Measures measures = measures_of(by_size, None, None, False)
    with nogil:
        while lines.first.line != END:
            measures.totals[size_of(&measures, &lines.first.row)] += lines.first.row.count
            advance(lines.first)
            progress.add_row()
    return measures.totals


def write_words(parts, file, uint64_t memory, *, report, uint64_t min_count=1,
                uint64_t min_documents=0):
    cdef Limits limits = Limits(min_count, min_documents)
    cdef Measures measures = measures_of(True, None, None, False)
    cdef Progress progress = Progress(report)
    cdef Merge lines = merge_of(whole_files(list(parts)), memory // 4, NULL)
    cdef Bytes output = Bytes()
    cdef const Row *row
    cdef uint64_t written = 0
    cdef bint is_pair
    with nogil:
        while lines.first.line != END:
            row = &lines.first.row
            is_pair = first_word_length(row.word, row.length) < row.length
            measures.totals[is_pair] += row.count
            if not is_pair and is_within(&limits, row):
                add_line(output, row)
                written += 1
            if output.size >= RUN_BUFFER_BYTES:
                with gil:
                    file.write(output)
                output.size = 0
            lines.step()
            progress.add_row()
    file.write(output)
    return written, measures.totals


def sort_pairs(part, file, folder, uint64_t memory, *, uint64_t block_rows, report, vocabulary,
               uint64_t vocabulary_rows, totals, uint64_t min_count=1, uint64_t min_documents=0,
               top=None):
    cdef PairSorter job = PairSorter()
    cdef Measures measures = measures_of(False, totals, None, True)
    if top == 0 or not block_rows:
        raise ValueError("top or block_rows is 0")
    job.limits = Limits(min_count, min_documents)
    job.part = merge_of(whole_files([part]), WINDOW_BYTES_MAX, NULL)
    job.progress = Progress(report)
    job.output = RunWriter(file, block_rows, job.progress)
    job.sorter = Sorter(folder, memory, UINT64_MAX if top is None else top, job.progress)
    job.sorter.measures = job.output.measures = &measures
    if top is None:
        job.sorter.expect(os.path.getsize(part))
    job.sort(vocabulary, vocabulary_rows)
    return job.output.finish()


def sort_part(part, file, folder, uint64_t memory, *, uint64_t block_rows, report, against=None,
              bint has_groups=False, bint by_size=False, totals=None, other_totals=None,
              uint64_t min_count=1, uint64_t min_documents=0, top=None):
    cdef PartSorter job = PartSorter()
    paths = [part] if against is None else [part, against]
    if top == 0 or not block_rows or (has_groups and against is not None):
        raise ValueError("top or block_rows is 0, or a comparison has groups")
    if (against is None) != (other_totals is None):
        raise ValueError("a comparison needs the totals of both corpora")
    job.measures = measures_of(by_size, totals, other_totals, False)
    job.limits = Limits(min_count, min_documents)
    job.parts = merge_of(whole_files(paths), memory // 4, NULL)
    job.progress = Progress(report)
    job.output = RunWriter(file, block_rows, job.progress)
    job.sorter = Sorter(folder, memory - memory // 4, UINT64_MAX if top is None else top,
                        job.progress)
    job.sorter.measures = job.output.measures = &job.measures
    if top is None and not has_groups:
        job.sorter.expect(sum(map(os.path.getsize, paths)))
        job.passes_rarest = against is None
    with nogil:
        if has_groups:
            job.sort_groups()
        elif job.measures.compares:
            job.sort_comparison()
        else:
            job.sort_words()
    return job.output.finish(), job.measures.totals


@cython.final
cdef class PartSorter:
    cdef Merge parts
    cdef Measures measures
    cdef Sorter sorter
    cdef RunWriter output
    cdef Progress progress
    cdef Limits limits
    # Whether rows with the lowest count bypass the sorter. They are the majority, and arrive in
    # their final order, so they are written directly as a run of their own.
    cdef bint passes_rarest
    cdef Bytes word

    def __cinit__(self):
        self.word = Bytes()

    cdef int sort_words(self) except -1 nogil:
        self.collect_rows()
        if self.parts.first.line != END:
            return damaged(self.parts.first)
        with gil:
            self.output.end_run()
        return self.output.add_sorted(self.sorter)

    cdef int sort_groups(self) except -1 nogil:
        cdef Reader *reader = self.parts.first
        while reader.line != END:
            if reader.line != GROUP:
                return damaged(reader)
            self.output.begin_group(&reader.row)
            memset(self.measures.totals, 0, sizeof(self.measures.totals))
            advance(reader)
            self.collect_rows()
            self.output.add_sorted(self.sorter)
        return 0

    cdef int sort_comparison(self) except -1 nogil:
        """Join the parts of two corpora by word, and write a sorted row with both counts for each
        word."""
        cdef uint64_t counts[2]
        cdef Row row, sums
        while self.parts.first.line != END:
            self.word.size = counts[0] = counts[1] = 0
            self.word.add_padded(self.parts.first.row.word, self.parts.first.row.length)
            row = sums = Row(self.word.data, self.word.size, 0, 0)
            while self.parts.first.line != END and not compare_words(&row, &self.parts.first.row):
                counts[self.parts.first - self.parts.readers] = self.parts.first.row.count
                sums.count += self.parts.first.row.count
                sums.other += self.parts.first.row.other
                self.parts.step()
                self.progress.add_row()
            row.count, row.other = counts[0], counts[1]
            if is_within(&self.limits, &sums):
                self.sorter.add(&row)
        return self.output.add_sorted(self.sorter)

    cdef int collect_rows(self) except -1 nogil:
        """Read the rows up to the next group heading and add them to the totals. Pass those within
        the limits to the sorter, or directly to the output."""
        cdef Reader *reader = self.parts.first
        while reader.line == ROW:
            self.measures.totals[size_of(&self.measures, &reader.row)] += reader.row.count
            if is_within(&self.limits, &reader.row):
                if self.passes_rarest and reader.row.count == self.limits.min_count:
                    self.output.add(&reader.row)
                else:
                    self.sorter.add(&reader.row)
            advance(reader)
            self.progress.add_row()
        return 0


@cython.final
cdef class Table:
    cdef Merge runs
    cdef Measures measures
    cdef bint has_groups
    cdef Bytes group
    cdef bint busy

    def __cinit__(self, segments, uint64_t memory, *, bint has_groups=False, bint by_size=False,
                  totals=None, other_totals=None, bint collocations=False):
        if collocations and (has_groups or not totals or not totals[0]):
            raise ValueError("collocations need a total, and have no groups")
        self.has_groups, self.group = has_groups, Bytes()
        self.measures = measures_of(by_size, totals, other_totals, collocations)
        self.runs = merge_of(list(segments), memory, NULL if has_groups else &self.measures)

    def skip(self, uint64_t rows):
        enter(&self.busy)
        try:
            with nogil:
                while rows and self.find_row():
                    self.leave_row()
                    rows -= 1
        finally:
            leave(&self.busy)

    def read(self, size_t rows_max):
        cdef Batch batch = Batch(rows_max, self.has_groups, columns_of(&self.measures))
        enter(&self.busy)
        try:
            with nogil:
                self.fill(batch, rows_max)
        finally:
            leave(&self.busy)
        batch.seal()
        return batch

    cdef int fill(self, Batch batch, size_t rows_max) except -1 nogil:
        cdef size_t text_bytes = 0
        while batch.words.count < rows_max and text_bytes < BATCH_TEXT_BYTES and self.find_row():
            if self.has_groups and not batch.groups.ends_with(self.group):
                batch.groups.add(self.group.data, self.group.size)
                text_bytes += self.group.size
            if self.measures.collocations:
                batch.add_collocation(self.runs.first, self.measures.totals[0])
            else:
                batch.add(&self.runs.first.row, &self.measures)
            # When formatted, each line repeats the group's name, so count a share of that too.
            text_bytes += self.runs.first.row.length + self.group.size // 16
            self.leave_row()
        return 0

    cdef inline int find_row(self) except -1 nogil:
        """Return whether a row is left. If a group heading comes first, read it."""
        if self.runs.first.line == GROUP:
            self.read_heading(self.runs.first)
        return self.runs.first.line == ROW

    cdef int read_heading(self, Reader *reader) except -1 nogil:
        cdef size_t size
        if not self.has_groups:
            return damaged(reader)
        self.group.size = 0
        self.group.add_padded(reader.row.word, reader.row.length)
        for size in range(size_count(&self.measures)):
            advance(reader)
            if reader.line != ROW:
                return damaged(reader)
            self.measures.totals[size] = reader.row.count
        advance(reader)
        return 0 if reader.line == ROW else damaged(reader)

    cdef inline int leave_row(self) except -1 nogil:
        """Advance past the current row. A group lies entirely in one run, so with groups the merge
        chooses the next run only at the end of a group."""
        advance(self.runs.first)
        if not self.has_groups or self.runs.first.line != ROW:
            self.runs.settle()
        return 0
