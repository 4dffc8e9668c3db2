"""Count n-grams exactly, in bounded memory. `engine/kernels/ngrams.pyi` has the details.

C headers do the work: ngram_counter.h scans a text, ngram_vocabulary.h numbers its words,
ngram_log.h keeps these numbers, and ngram_records.h, ngram_sort.h and ngram_section.h sort, count
and write the n-grams. This file only converts arguments, raises exceptions and releases the GIL.
"""

from busy_flag cimport enter, leave
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memset

import os

from engine.kernels.words import RULES, WordTooLong, isa_levels


cdef extern from "ngram_section.h" nogil:
    const uint32_t RUNS_MAGIC, RUNS_VERSION, RUNS_KIND_COUNTS, PARTITIONS_MAX
    const size_t NGRAM_SIZE_MAX, NGRAM_TEXT_BYTES_MAX, TEXT_SLACK
    const uint8_t RUNS_PARTIAL_DOCUMENT
    ctypedef struct runs_header:
        uint32_t magic, version, kind, task, attempt, partition
        uint64_t job
    ctypedef struct section_part:
        uint64_t offset, length, records
    ctypedef struct section_piece:
        const uint8_t *text
        size_t length
    ctypedef struct section_keys:
        section_piece group, document
        bint packs
    ctypedef enum count_result:
        COUNT_DONE
        COUNT_FULL
        COUNT_TOO_LONG
        COUNT_NO_MEMORY
        COUNT_ERRNO
    ctypedef struct word_rule:
        pass
    const word_rule rule_letters, rule_marks
    ctypedef struct ngram_budget:
        size_t mapped
    ctypedef struct ngram_log:
        size_t ngrams
    ctypedef struct ngram_counter:
        ngram_budget budget
        ngram_log log
        const word_rule *rule
        uint32_t partitions
        uint64_t malformed_texts, left_out
        size_t stop
        int error
    ctypedef struct found_context "ngram_context":
        size_t words
        size_t *begins
        size_t *ends
        bint line_is_blank, complete

    ngram_counter *ngram_counter_open(
        size_t budget, uint32_t partitions, size_t shortest, size_t size, const word_rule *rule,
        int fold_case, int per_line, const char *level
    )
    void ngram_counter_close(ngram_counter *counter)
    void ngram_counter_clear(ngram_counter *counter)
    count_result ngram_add_stop_word(ngram_counter *counter, const uint8_t *text, size_t length)
    count_result ngram_count_text(
        ngram_counter *counter, const uint8_t *text, size_t start, size_t size
    )
    count_result ngram_section_write(
        ngram_counter *counter, int fd, uint64_t offset, const runs_header *header,
        const section_keys *keys, section_part *parts
    )
    void ngram_look_back(
        found_context *context, const word_rule *rule, const uint8_t *text, size_t at,
        size_t wanted, int per_line
    )


cdef const word_rule *find_rule(str name) except NULL:
    if name not in RULES:
        raise ValueError(f"rule {name!r} is not one of {', '.join(RULES)}")
    return &rule_marks if name == "marks" else &rule_letters


cdef size_t checked_size(size) except 0:
    if not 2 <= size <= NGRAM_SIZE_MAX:
        raise ValueError(f"size is {size}: use 2 to {NGRAM_SIZE_MAX}")
    return size


cdef class NgramTable:
    cdef ngram_counter *counter
    cdef bint busy
    cdef readonly str isa

    def __cinit__(
        self, partitions, size_t memory, *, size, shortest=None, str rule="marks",
        bint fold_case=False, bint per_line=False, stop_words=(), str isa="",
    ):
        cdef bytes word
        if not 1 <= partitions <= PARTITIONS_MAX:
            raise ValueError(f"partitions is {partitions}: use 1 to {PARTITIONS_MAX}")
        self.isa = isa or isa_levels()[-1]
        if self.isa not in isa_levels():
            raise ValueError(f"instruction set {isa!r} is not one of {', '.join(isa_levels())}")
        cdef size_t longest = checked_size(size)
        if shortest is not None and not 1 <= shortest <= size:
            raise ValueError(f"shortest is {shortest}: use 1 to {size}")
        cdef const word_rule *words = NULL
        if rule != "tokens":
            words = find_rule(rule)
        self.counter = ngram_counter_open(
            memory, partitions, shortest or size, longest, words, fold_case, per_line,
            self.isa.encode()
        )
        if self.counter is NULL:
            raise MemoryError
        for word in stop_words:
            if ngram_add_stop_word(self.counter, word, len(word)) != COUNT_DONE:
                raise MemoryError

    def __dealloc__(self):
        if self.counter is not NULL:
            ngram_counter_close(self.counter)

    @property
    def keys(self):
        return self.counter.log.ngrams

    @property
    def words(self):
        return self.counter.log.ngrams

    @property
    def left_out(self):
        return self.counter.left_out

    @property
    def malformed(self):
        return self.counter.malformed_texts

    @property
    def memory(self):
        return self.counter.budget.mapped

    def add(self, text, Py_ssize_t start=0):
        cdef Py_buffer view
        if self.counter.rule is NULL:
            raise ValueError("a table of token texts takes no other text: use add_tokens")
        PyObject_GetBuffer(text, &view, PyBUF_SIMPLE)
        try:
            return self.count(<uint8_t *>view.buf, start, view.len, view.len)
        finally:
            PyBuffer_Release(&view)

    def add_tokens(self, bytes tokens not None, Py_ssize_t start=0):
        cdef Py_ssize_t size = len(tokens) - <Py_ssize_t>TEXT_SLACK
        if self.counter.rule is not NULL:
            raise ValueError('only a table with the rule "tokens" takes a token text: use add')
        if size < 0 or tokens[size]:
            raise ValueError("a token text ends with PADDING")
        return self.count(tokens, min(start, size), size, len(tokens))

    cdef count(self, const uint8_t *text, Py_ssize_t start, Py_ssize_t size, size_t done):
        """Count the n-grams of text[start:size]. Returns `done` if all were counted, or else the
        position at which the table became full."""
        cdef count_result result
        if not 0 <= start <= size:
            raise ValueError(f"start is {start}: use 0 to {size}")
        if <size_t>size > NGRAM_TEXT_BYTES_MAX:
            raise ValueError(f"the text has {size} bytes: add at most 2 GiB at a time")
        enter(&self.busy)
        with nogil:
            result = ngram_count_text(self.counter, text, start, size)
        cdef size_t stop = done if result == COUNT_DONE else self.counter.stop
        leave(&self.busy)
        if result == COUNT_TOO_LONG:
            raise WordTooLong("text", stop)
        if result == COUNT_NO_MEMORY:
            raise MemoryError
        return stop

    def write_section(
        self, int fd, uint64_t offset, uint64_t job, uint32_t task, uint32_t attempt, *,
        uint32_t partition=0, bytes group=b"", bytes document=b"", bint packs=False,
    ):
        cdef bytes pieces = b"%b%c%b%16b" % (group, RUNS_PARTIAL_DOCUMENT, document, b"")
        cdef section_keys keys = section_keys(
            section_piece(pieces, len(group)),
            section_piece(<uint8_t *>pieces + len(group), len(document) + 1 if document else 0),
            packs and bool(group) and not document,
        )
        cdef uint32_t i, partitions = self.counter.partitions
        cdef count_result result
        cdef runs_header header
        memset(&header, 0, sizeof(header))
        header.magic = RUNS_MAGIC
        header.version = RUNS_VERSION
        header.kind = RUNS_KIND_COUNTS
        header.job = job
        header.task = task
        header.attempt = attempt
        header.partition = partition
        cdef section_part *parts = <section_part *>calloc(partitions, sizeof(section_part))
        if parts is NULL:
            raise MemoryError
        try:
            enter(&self.busy)
            with nogil:
                result = ngram_section_write(self.counter, fd, offset, &header, &keys, parts)
            leave(&self.busy)
            if result == COUNT_ERRNO:
                raise OSError(self.counter.error, os.strerror(self.counter.error))
            return [(parts[i].offset, parts[i].length, parts[i].records) for i in range(partitions)]
        finally:
            free(parts)

    def clear(self):
        enter(&self.busy)
        ngram_counter_clear(self.counter)
        leave(&self.busy)


def ngram_context(text, size, str rule, bint per_line):
    cdef const word_rule *words = find_rule(rule)
    cdef size_t i, wanted = checked_size(size) - 1
    cdef found_context context
    cdef Py_buffer view
    PyObject_GetBuffer(text, &view, PyBUF_SIMPLE)
    try:
        with nogil:
            ngram_look_back(&context, words, <uint8_t *>view.buf, view.len, wanted, per_line)
        found = [
            (<char *>view.buf)[context.begins[i]:context.ends[i]] for i in range(context.words)
        ]
    finally:
        PyBuffer_Release(&view)
    end = b"" if not found else b"\n" if context.line_is_blank else b" "
    return b" ".join(reversed(found)) + end, context.complete
