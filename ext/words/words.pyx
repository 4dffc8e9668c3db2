"""Split text into words, and count and partition them. `engine/kernels/words.pyi` has the details.

This is the inner loop of the word count, which is the app `wc` in the labs of MIT's 6.824.

C headers do the work. simd_dispatch.h chooses the variant of simd_count.h for the machine's
instruction set, which builds on word_letters.h, word_table.h, word_reader.h, word_sort.h and
word_section.h. This file only converts arguments, raises exceptions and releases the GIL.
"""

cimport cython
from busy_flag cimport enter, leave
from cpython.buffer cimport (
    PyBUF_C_CONTIGUOUS,
    PyBUF_SIMPLE,
    PyBUF_WRITABLE,
    PyBuffer_Release,
    PyObject_GetBuffer,
)
from cpython.unicode cimport PyUnicode_AsEncodedString, PyUnicode_DecodeUTF8
from libc.errno cimport errno
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset, strerror
from posix.fcntl cimport O_CLOEXEC, O_RDONLY, open
from posix.unistd cimport close

import os


cdef extern from "run_format.h" nogil:
    const uint32_t RUNS_MAGIC
    const uint32_t RUNS_VERSION
    const uint32_t RUNS_KIND_COUNTS
    const uint8_t RUNS_PARTIAL_DOCUMENT
    ctypedef struct runs_header:
        uint32_t magic
        uint32_t version
        uint32_t kind
        uint64_t job
        uint32_t task
        uint32_t attempt
        uint32_t partition

cdef extern from "simd_dispatch.h" nogil:
    const char *LETTERS_NAME
    const char *WORDS_NAME
    const size_t C_WORD_BYTES_MAX "WORD_BYTES_MAX"
    const size_t TEXT_SLACK
    const int WORDS_LEVELS
    ctypedef struct word_count_text
    ctypedef struct word_count_tokens
    ctypedef struct word_rule:
        pass
    const word_rule rule_letters
    const word_rule rule_marks
    ctypedef struct word_table:
        size_t mapped
    ctypedef struct word_counter:
        word_table table
        uint64_t words
        uint64_t malformed_ranges
        uint64_t stop
        int error
    ctypedef struct words_level:
        const char *name
        int (*usable)()
        word_count_text *count_text_words
        word_count_tokens *count_tokens
    const words_level *words_levels
    ctypedef enum count_result:
        COUNT_DONE
        COUNT_FULL
        COUNT_TOO_LONG
        COUNT_NO_MEMORY
        COUNT_ERRNO
    size_t word_table_keys(const word_table *table)
    word_counter *word_counter_open(
        size_t budget, uint32_t partitions, int fold_case, const word_rule *rule, size_t chunk,
        word_count_text *level
    )
    void word_counter_close(word_counter *counter)
    void word_counter_reset(word_counter *counter)
    void word_counter_clear(word_counter *counter)
    count_result word_counter_add_tokens(
        word_counter *counter, word_count_tokens *level, const uint8_t *text, size_t start,
        size_t size
    )
    size_t FOLDED_BYTES_MAX(size_t size)
    size_t text_fold(uint8_t *to, const uint8_t *text, size_t size)
    size_t word_bytes(const word_rule *rule, const uint8_t *at)
    size_t letter_bytes(const uint8_t *at)

cdef extern from "word_table.h":
    int word_table_take(
        word_table *table, int (*visit)(void *, const uint8_t *, size_t) except -1, void *context
    ) except -1

cdef extern from "word_reader.h" nogil:
    const size_t PAGE_WORDS
    count_result word_reader_count_file(
        word_counter *counter, int fd, uint64_t start, uint64_t end, uint64_t *page, uint64_t *done
    )
    count_result word_reader_count_memory(
        word_counter *counter, const uint8_t *text, size_t start, size_t size, uint64_t *done
    )

cdef extern from "word_section.h" nogil:
    const uint32_t PARTITIONS_MAX
    const uint32_t FNV_BASIS
    uint32_t fnv_continue(uint32_t hash, const uint8_t *data, size_t size)
    uint32_t fnv_partition(uint32_t hash, uint32_t partitions)
    ctypedef struct section_part:
        uint64_t offset
        uint64_t length
        uint64_t records
    ctypedef struct section_piece:
        const uint8_t *text
        size_t length
    ctypedef struct section_keys:
        section_piece group
        section_piece document
        bint packs
    count_result section_write(
        word_counter *counter, int fd, uint64_t offset, const runs_header *header,
        const section_keys *keys, section_part *parts
    )


LETTERS = LETTERS_NAME.decode()
WORDS = WORDS_NAME.decode()
RULES = {"marks": WORDS, "letters": LETTERS}
WORD_BYTES_MAX = C_WORD_BYTES_MAX


class WordTooLong(ValueError):
    """A word exceeds `WORD_BYTES_MAX`; `offset` is the byte at which it begins."""

    def __init__(self, path, offset):
        super().__init__(
            f"{path}: the word at byte {offset} is longer than {WORD_BYTES_MAX >> 20} MiB: "
            "is this a text file?"
        )
        self.path, self.offset = path, offset

    def __reduce__(self):
        return type(self), (self.path, self.offset), vars(self)


def isa_levels():
    return tuple(
        words_levels[i].name.decode() for i in range(WORDS_LEVELS) if words_levels[i].usable()
    )


cdef const words_level *find_level(str isa) except NULL:
    """Return the functions for the instruction set `isa`, or for the fastest usable one if `isa` is
    empty. Raises ValueError if this machine cannot run it."""
    cdef int i
    for i in reversed(range(WORDS_LEVELS)):
        if words_levels[i].usable() and (not isa or words_levels[i].name.decode() == isa):
            return &words_levels[i]
    raise ValueError(f"instruction set {isa!r} is not one of {', '.join(isa_levels())}")


cdef const word_rule *find_rule(str name) except NULL:
    if name == "marks":
        return &rule_marks
    if name == "letters":
        return &rule_letters
    raise ValueError(f"rule {name!r} is not one of {', '.join(RULES)}")


cdef void check_partitions(object partitions) except *:
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise ValueError(f"partitions is {partitions}: use 1 to {PARTITIONS_MAX}")


cdef int append_word(void *words, const uint8_t *text, size_t length) except -1:
    (<list>words).append(PyUnicode_DecodeUTF8(<const char *>text, length, NULL))
    return 0


cdef class WordTable:
    cdef word_counter *counter
    cdef const words_level *level
    cdef uint32_t partitions
    cdef bint busy
    cdef readonly str isa

    def __cinit__(
        self, partitions, memory, *,
        str rule="marks", bint fold_case=False, str isa="", size_t chunk=0,
    ):
        check_partitions(partitions)
        cdef const word_rule *words = find_rule(rule)
        cdef const words_level *level = find_level(isa)
        cdef size_t budget = memory
        self.level = level
        self.isa = level.name.decode()
        self.partitions = partitions
        self.counter = word_counter_open(
            budget, self.partitions, fold_case, words, chunk, level.count_text_words
        )
        if self.counter is NULL:
            raise MemoryError

    def __dealloc__(self):
        if self.counter is not NULL:
            word_counter_close(self.counter)

    @property
    def keys(self):
        return word_table_keys(&self.counter.table)

    @property
    def words(self):
        return self.counter.words

    @property
    def malformed(self):
        return self.counter.malformed_ranges

    @property
    def memory(self):
        return self.counter.table.mapped

    def count(self, path, uint64_t start, uint64_t end, page=None):
        cdef Py_buffer view
        cdef uint64_t *words = NULL
        if page is not None:
            PyObject_GetBuffer(page, &view, PyBUF_WRITABLE | PyBUF_C_CONTIGUOUS)
            words = <uint64_t *>view.buf
        try:
            if page is not None and <size_t>view.len < PAGE_WORDS * sizeof(uint64_t):
                raise ValueError(f"a page has {PAGE_WORDS} words of 8 bytes, not {view.len} bytes")
            return self._count(path, start, end, words)
        finally:
            if page is not None:
                PyBuffer_Release(&view)

    cdef object _count(self, path, uint64_t start, uint64_t end, uint64_t *page):
        cdef bytes name = os.fsencode(path)
        cdef const char *c_name = name
        cdef count_result result
        cdef uint64_t done = 0
        cdef int fd
        enter(&self.busy)
        try:
            with nogil:
                fd = open(c_name, O_RDONLY | O_CLOEXEC)
                if fd < 0:
                    self.counter.error = errno
                    result = COUNT_ERRNO
                else:
                    result = word_reader_count_file(self.counter, fd, start, end, page, &done)
                    close(fd)
        finally:
            leave(&self.busy)
        if result == COUNT_TOO_LONG:
            raise WordTooLong(path, done)
        self.check(result, path)
        return done

    def add(self, text, size_t start=0):
        cdef Py_buffer view
        cdef count_result result
        cdef uint64_t done = 0
        PyObject_GetBuffer(text, &view, PyBUF_SIMPLE)
        try:
            enter(&self.busy)
            with nogil:
                result = word_reader_count_memory(
                    self.counter, <const uint8_t *>view.buf, start, view.len, &done
                )
            leave(&self.busy)
        finally:
            PyBuffer_Release(&view)
        if result == COUNT_TOO_LONG:
            raise WordTooLong("text", done)
        self.check(result, None)
        return done

    def add_tokens(self, bytes tokens not None, size_t start=0):
        cdef const uint8_t *text = tokens
        cdef size_t size = len(tokens) - TEXT_SLACK
        cdef count_result result
        if <size_t>len(tokens) < TEXT_SLACK or text[size]:
            raise ValueError("a token text ends with PADDING")
        enter(&self.busy)
        with nogil:
            result = word_counter_add_tokens(
                self.counter, self.level.count_tokens, text, start, size
            )
        leave(&self.busy)
        if result == COUNT_TOO_LONG:
            raise WordTooLong("text", self.counter.stop)
        self.check(result, None)
        return len(tokens) if result == COUNT_DONE else self.counter.stop

    def take_words(self):
        cdef list words = []
        enter(&self.busy)
        try:
            word_table_take(&self.counter.table, append_word, <void *>words)
            word_counter_reset(self.counter)
        finally:
            leave(&self.busy)
        return words

    cdef int check(self, count_result result, path) except -1:
        """Raise MemoryError or OSError if `result` reports such a failure."""
        if result == COUNT_NO_MEMORY:
            raise MemoryError
        if result == COUNT_ERRNO:
            raise OSError(
                self.counter.error, strerror(self.counter.error).decode(), path
            )
        return 0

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
        cdef section_part *parts = <section_part *>calloc(self.partitions, sizeof(section_part))
        cdef count_result result
        cdef runs_header header
        cdef uint32_t i
        memset(&header, 0, sizeof(header))
        header.magic = RUNS_MAGIC
        header.version = RUNS_VERSION
        header.kind = RUNS_KIND_COUNTS
        header.job = job
        header.task = task
        header.attempt = attempt
        header.partition = partition
        if parts is NULL:
            raise MemoryError
        try:
            enter(&self.busy)
            try:
                with nogil:
                    result = section_write(self.counter, fd, offset, &header, &keys, parts)
            finally:
                leave(&self.busy)
            self.check(result, None)
            return [
                (parts[i].offset, parts[i].length, parts[i].records)
                for i in range(self.partitions)
            ]
        finally:
            free(parts)

    def clear(self):
        enter(&self.busy)
        word_counter_clear(self.counter)
        leave(&self.busy)


cdef extern from "Python.h":
    bint PyUnicode_IS_ASCII(object text)
    uint8_t *PyUnicode_1BYTE_DATA(object text)
    Py_ssize_t PyUnicode_GET_LENGTH(object text)
    str PyUnicode_New(Py_ssize_t size, uint32_t largest)


cdef inline bint is_ascii_letter(uint8_t byte) noexcept:
    return <uint8_t>((byte | 0x20) - 0x61) < 26


@cython.binding(True)  # a public function needs its signature
def find_words(text):
    if not isinstance(text, str):
        raise TypeError(f"find_words takes a str, not {type(text).__name__}")
    cdef const uint8_t *at
    cdef const uint8_t *stop
    cdef bytes padded  # looking up a character reads four bytes
    if PyUnicode_IS_ASCII(text):
        at = PyUnicode_1BYTE_DATA(text)
        stop = at + PyUnicode_GET_LENGTH(text)  # a NUL is there, which ends the last word
    else:
        padded = PyUnicode_AsEncodedString(text, NULL, "surrogatepass") + b"\0\0\0\0"
        at = padded
        stop = at + len(padded) - 4
    cdef const uint8_t *begin
    cdef const uint8_t *end
    cdef uint8_t *letters
    cdef Py_ssize_t size
    cdef list words = []
    while at < stop:
        if not (is_ascii_letter(at[0]) if at[0] < 0x80 else letter_bytes(at) != 0):
            at += 1
            continue
        begin = at
        while is_ascii_letter(at[0]):
            at += 1
        if at[0] < 0x80:
            word = PyUnicode_New(at - begin, 0x7F)
            letters = PyUnicode_1BYTE_DATA(word)
            for size in range(at - begin):
                letters[size] = begin[size]
        else:
            end = at
            while size := word_bytes(&rule_marks, at):
                if size != 3 or at[0] != 0xE2 or at[1] != 0x80:  # a joiner does not end a word
                    end = at + size
                at += size
            word = PyUnicode_DecodeUTF8(<const char *>begin, end - begin, NULL)
        words.append(word)
    return words


def fold(bytes text):
    cdef size_t size = len(text)
    cdef uint8_t *room = <uint8_t *>malloc(size + TEXT_SLACK + FOLDED_BYTES_MAX(size))
    if room is NULL:
        raise MemoryError
    memcpy(room, <const char *>text, size)
    memset(room + size, 0, TEXT_SLACK)
    cdef uint8_t *folded = room + size + TEXT_SLACK
    cdef size_t written = text_fold(folded, room, size)
    try:
        return <bytes>(<char *>folded)[:written]
    finally:
        free(room)


def partition(bytes key, partitions):
    if not 1 <= partitions < 1 << 31:
        raise ValueError(f"partitions is {partitions}: use 1 to {(1 << 31) - 1}")
    cdef uint32_t hash = fnv_continue(FNV_BASIS, key, len(key))
    return fnv_partition(hash, partitions)
