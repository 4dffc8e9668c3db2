# `Batch` holds consecutive rows of the frequency table, as columns in Arrow's layout. `LineWriter`
# formats a batch as lines of CSV or JSON.

cdef enum:
    COUNT
    OTHER
    PER_MILLION
    OTHER_PER_MILLION
    LOG_LIKELIHOOD
    LOG_RATIO
    COLUMNS_MAX

cdef enum:  # the columns of a collocation after COUNT and OTHER
    PAIR_LOG_LIKELIHOOD = 2
    PMI
    LOG_DICE

cdef enum:
    KNOWN_FRACTIONS = 4096

cdef union Number:
    uint64_t whole
    double fraction

cdef struct FractionText:
    uint64_t bits
    char text[PADDING]
    size_t length


cdef size_t columns_of(const Measures *measures) noexcept:
    """Return the number of columns with numbers."""
    if measures.collocations:
        return LOG_DICE + 1
    return COLUMNS_MAX if measures.compares else PER_MILLION + 1


@cython.final
cdef class Texts:
    """A column of strings."""

    cdef readonly Bytes offsets
    cdef readonly Bytes data
    cdef size_t count

    def __cinit__(self):
        self.offsets, self.data = Bytes(), Bytes()
        memset(self.offsets.extend(4), 0, 4)

    def __len__(self):
        return self.count

    cdef inline int add(self, const char *text, size_t length) except -1 nogil:
        self.data.add_padded(text, length)
        (<int32_t *>self.offsets.extend(4))[0] = <int32_t>self.data.size
        self.count += 1
        return 0

    cdef inline const char *start(self, size_t index) noexcept nogil:
        return self.data.data + (<int32_t *>self.offsets.data)[index]

    cdef inline size_t length(self, size_t index) noexcept nogil:
        return self.start(index + 1) - self.start(index)

    cdef inline bint ends_with(self, Bytes text) noexcept nogil:
        if not self.count or self.length(self.count - 1) != text.size:
            return False
        return not memcmp(self.start(self.count - 1), text.data, text.size)

    cdef str decode(self, size_t index):
        return self.start(index)[:self.length(index)].decode("utf-8", "replace")

    def to_list(self):
        return [self.decode(index) for index in range(self.count)]


@cython.final
cdef class Batch:
    cdef readonly Texts groups
    cdef readonly Bytes group_indexes
    cdef readonly Texts words
    cdef readonly list numbers
    cdef Number *columns[COLUMNS_MAX]
    cdef size_t column_count
    # The counts of the last collocation, and its scores. The next one often has the same counts.
    cdef PairCounts counts
    cdef double pmi, log_dice

    def __cinit__(self, size_t rows_max, bint has_groups, size_t column_count):
        cdef Bytes column
        self.words, self.numbers = Texts(), []
        self.words.offsets.grow(4 * rows_max + 4)
        if has_groups:
            self.groups, self.group_indexes = Texts(), Bytes()
            self.group_indexes.grow(4 * rows_max)
        self.column_count = column_count
        for index in range(self.column_count):
            column = Bytes()
            column.grow(8 * rows_max)
            self.columns[index] = <Number *>column.data
            self.numbers.append(column)

    def __len__(self):
        return self.words.count

    cdef inline int add(self, const Row *row, const Measures *measures) except -1 nogil:
        cdef size_t at = self.words.count, size = size_of(measures, row)
        cdef double a = row.count, b = row.other
        cdef double total_a = measures.totals[size], total_b = measures.other_totals[size]
        self.words.add(row.word, row.length)
        if self.groups is not None:
            (<int32_t *>self.group_indexes.extend(4))[0] = <int32_t>self.groups.count - 1
        self.columns[<int>COUNT][at].whole = row.count
        self.columns[<int>OTHER][at].whole = row.other
        self.columns[<int>PER_MILLION][at].fraction = per_million(a, total_a)
        if measures.compares:
            self.columns[<int>OTHER_PER_MILLION][at].fraction = per_million(b, total_b)
            self.columns[<int>LOG_LIKELIHOOD][at].fraction = log_likelihood(a, b, total_a, total_b)
            self.columns[<int>LOG_RATIO][at].fraction = log_ratio(a, b, total_a, total_b)
        return 0

    cdef inline int add_collocation(self, const Reader *reader, double words) except -1 nogil:
        cdef size_t at = self.words.count
        if not reader.words_length or not reader.counts.rarer <= reader.counts.commoner <= words:
            return damaged(reader)
        self.words.add(reader.row.word, reader.words_length)
        self.columns[<int>COUNT][at].whole = reader.row.count
        self.columns[<int>OTHER][at].whole = reader.row.other
        if not are_equal(&self.counts, &reader.counts):
            self.counts = reader.counts
            self.pmi, self.log_dice = pmi(&self.counts, words), log_dice(&self.counts)
        self.columns[<int>PAIR_LOG_LIKELIHOOD][at].fraction = score_of(reader.rank)
        self.columns[<int>PMI][at].fraction = self.pmi
        self.columns[<int>LOG_DICE][at].fraction = self.log_dice
        return 0

    cdef seal(self):
        for column in self.numbers:
            (<Bytes>column).size = 8 * self.words.count

    cdef inline size_t group_of(self, size_t at) noexcept nogil:
        return (<int32_t *>self.group_indexes.data)[at]

    cdef inline bint repeats_numbers(self, size_t at) noexcept nogil:
        cdef uint64_t differing = 0
        cdef size_t column
        for column in range(self.column_count):
            differing |= self.columns[column][at].whole ^ self.columns[column][at - 1].whole
        return not differing

    def row(self, size_t at):
        cdef size_t column
        if at >= self.words.count:
            raise IndexError(at)
        cells = [] if self.groups is None else [self.groups.decode(self.group_of(at))]
        cells.append(self.words.decode(at))
        for column in range(self.column_count):
            if column < PER_MILLION:
                cells.append(self.columns[column][at].whole)
            else:
                cells.append(self.columns[column][at].fraction)
        return tuple(cells)


@cython.final
cdef class LineWriter:
    cdef Texts frame
    cdef bint busy
    cdef bint is_json
    cdef char quoted[4]
    cdef object revise
    cdef bint revises
    cdef Bytes lines
    cdef Bytes head  # the text of the current line before its word; `tail` is that after it
    cdef Bytes tail
    # Cache of formatted fractions. Formatting them is the slowest step, and most rows repeat the
    # fractions of others.
    cdef FractionText known[KNOWN_FRACTIONS]

    def __cinit__(self, frame, *, bint is_json=False, bytes quoted=b"", revise=None):
        self.frame, self.lines, self.head, self.tail = Texts(), Bytes(), Bytes(), Bytes()
        for text in frame:
            self.frame.add(<bytes>(text + bytes(PADDING)), len(text))
        self.is_json, self.revise, self.revises = is_json, revise, revise is not None
        if len(quoted) > 3:
            raise ValueError("more than three bytes are quoted")
        quoted = (b"\\" if is_json else quoted).ljust(4, b'"')
        memcpy(self.quoted, <const char *>quoted, 4)

    def text(self, Batch batch not None):
        if self.frame.count != (batch.groups is not None) + batch.column_count + 2:
            raise ValueError("the frame does not fit the columns")
        enter(&self.busy)
        try:
            if self.revises:  # keep the GIL: taking it for each row would be slower
                self.write_lines(batch, batch.words)
            else:
                with nogil:
                    self.write_lines(batch, batch.words)
            return self.lines.data[:self.lines.size]
        finally:
            leave(&self.busy)

    cdef int write_lines(self, Batch batch, Texts words) except -1 nogil:
        cdef bint has_groups = batch.groups is not None
        cdef size_t at, length
        cdef const char *word
        cdef const char *special = words.start(0)
        cdef char *place
        self.lines.size = 0
        for at in range(words.count):
            if not at or has_groups and batch.group_of(at) != batch.group_of(at - 1):
                self.set_head(batch, at)
            if not at or not batch.repeats_numbers(at):
                self.set_tail(batch, at)
            word, length = words.start(at), words.length(at)
            if special <= word:
                special = table_find_any(word, words.start(words.count), self.quoted)
            if special < word + length or self.revises:
                self.lines.add_padded(self.head.data, self.head.size)
                self.add_text(self.lines, words, at)
                self.lines.add_padded(self.tail.data, self.tail.size)
                continue
            place = self.lines.extend(
                self.head.size + length + self.tail.size + 2 * self.is_json)
            place = copy_padded(place, self.head.data, self.head.size)
            place[0] = c'"'
            place = copy_padded(place + self.is_json, word, length)
            place[0] = c'"'
            copy_padded(place + self.is_json, self.tail.data, self.tail.size)
        return 0

    cdef int set_head(self, Batch batch, size_t at) except -1 nogil:
        self.head.size = 0
        self.add_frame(self.head, 0)
        if batch.groups is not None:
            self.add_text(self.head, batch.groups, batch.group_of(at))
            self.add_frame(self.head, 1)
        return 0

    cdef int set_tail(self, Batch batch, size_t at) except -1 nogil:
        cdef size_t column
        self.tail.size = 0
        for column in range(batch.column_count):
            self.add_frame(self.tail, self.frame.count - 1 - batch.column_count + column)
            if column < PER_MILLION:
                self.tail.add_decimal(batch.columns[column][at].whole)
            else:
                self.add_fraction(batch.columns[column][at])
        return self.add_frame(self.tail, self.frame.count - 1)

    cdef inline int add_frame(self, Bytes target, size_t index) except -1 nogil:
        return target.add_padded(self.frame.start(index), self.frame.length(index))

    cdef int add_text(self, Bytes target, Texts texts, size_t index) except -1 nogil:
        if texts.length(index) and self.revises:
            return self.add_revised(target, texts, index)
        return self.add_cell(target, texts.start(index), texts.length(index))

    cdef int add_revised(self, Bytes target, Texts texts, size_t index) except -1 with gil:
        cdef bytes text = self.revise(texts.decode(index)).encode() + bytes(PADDING)
        return self.add_cell(target, text, len(text) - PADDING)

    cdef int add_cell(self, Bytes target, const char *text, size_t length) except -1 nogil:
        cdef size_t at
        if not self.is_json and table_find_any(text, text + length, self.quoted) == text + length:
            return target.add_padded(text, length)
        target.add_byte(c'"')
        for at in range(length):
            if text[at] == c'"' or self.is_json and text[at] == c'\\':
                target.add_byte(c'\\' if self.is_json else c'"')
            target.add_byte(text[at])
        return target.add_byte(c'"')

    cdef inline int add_fraction(self, Number number) except -1 nogil:
        cdef FractionText *known = self.known + (number.whole * 0x9E3779B97F4A7C15ULL >> 52)
        if known.bits != number.whole or not known.length:
            known.bits = number.whole
            known.length = table_format_fraction(known.text, number.fraction)
        return self.tail.add_padded(known.text, known.length)
