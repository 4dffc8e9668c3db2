# Readers of files with lines `WORD COUNT OTHER` or `\tGROUP`, and their merge.

cdef enum:
    WINDOW_BYTES_MIN = 4096
    WINDOW_BYTES_MAX = 65536

cdef enum Line:
    ROW
    GROUP
    END

cdef struct Row:
    const char *word
    size_t length
    uint64_t count
    uint64_t other  # number of documents; in a comparison, the count in the other corpus

cdef struct PairCounts:  # the scores do not depend on the order of the two words
    uint64_t pair
    uint64_t rarer
    uint64_t commoner

cdef struct Reader:
    Key key
    uint64_t rank
    Row row  # if `line` is GROUP, `row.word` is the group's name
    PairCounts counts  # of a collocation
    size_t words_length  # of a collocation: the length of its text `FIRST SECOND`
    Line line
    const char *path
    uint64_t offset
    uint64_t limit  # the offset at which its segment of the file ends
    char *window
    size_t capacity
    size_t start
    size_t end  # of the data in `window`; a newline is stored there as a sentinel


cdef int damaged(const Reader *reader) except -1 with gil:
    raise OSError(EBADMSG, "not a file of counted words", os.fsdecode(<bytes>reader.path))


cdef int resize(Reader *reader, size_t capacity) except -1 nogil:
    cdef char *window = <char *>realloc(reader.window, capacity + PADDING)
    if window is NULL:
        raise MemoryError
    reader.window, reader.capacity = window, capacity
    return 0


cdef int refill(Reader *reader) except -1 nogil:
    """Read more of the file into the reader's window; return whether there was more. The file is
    opened for each read, so a merge can have more files than the limit of descriptors."""
    cdef ssize_t got = -1
    cdef int fd, error
    cdef size_t wanted
    memmove(reader.window, reader.window + reader.start, reader.end - reader.start)
    reader.end -= reader.start
    reader.start = 0
    if reader.end == reader.capacity:
        resize(reader, 2 * reader.capacity)
    wanted = min(reader.capacity - reader.end, reader.limit - reader.offset)
    reader.window[reader.end] = c'\n'
    if not wanted:
        return False
    fd = open_file(reader.path, O_RDONLY | O_CLOEXEC)
    if fd >= 0:
        got = utf8_read(fd, <uint8_t *>reader.window + reader.end, wanted, reader.offset)
    error = errno
    if fd >= 0:
        close(fd)
    with gil:
        if got < 0:
            raise OSError(error, os.strerror(error), os.fsdecode(<bytes>reader.path))
        PyErr_CheckSignals()
    if not got:
        return damaged(reader)
    reader.offset += got
    reader.end += got
    reader.window[reader.end] = c'\n'
    return True


cdef inline const char *number_before(const char *start, const char *end,
                                      uint64_t *number) noexcept nogil:
    """Parse the digits before `end`; return the space before them, or NULL."""
    cdef const char *at = end - 1
    cdef uint64_t value = 0, unit = 1
    while at > start and <uint8_t>(at[0] - c'0') < 10:
        value += unit * (at[0] - c'0')
        unit *= 10
        at -= 1
    number[0] = value
    return at if at > start and at < end - 1 and at[0] == c' ' else NULL


cdef inline bint is_one_digit(const char *space) noexcept nogil:
    return space[0] == c' ' and <uint8_t>(space[1] - c'0') < 10


cdef inline int advance(Reader *reader) except -1 nogil:
    """Read and parse the next line. This invalidates the word of the previous line."""
    cdef const char *start
    cdef const char *end
    while True:
        start = reader.window + reader.start
        end = table_line_end(start)
        if end < reader.window + reader.end:
            break
        if not refill(reader):
            reader.line = END
            return damaged(reader) if reader.end else 0
    reader.start = end + 1 - reader.window
    if start[0] == c'\t':
        reader.line = GROUP
        start += 1
    elif end - start > 4 and is_one_digit(end - 4) and is_one_digit(end - 2):  # as in most rows
        reader.line = ROW
        reader.row.count, reader.row.other = end[-3] - c'0', end[-1] - c'0'
        end -= 4
    else:
        reader.line = ROW
        end = number_before(start, end, &reader.row.other)
        if end is not NULL:
            end = number_before(start, end, &reader.row.count)
        if end is NULL:
            return damaged(reader)
    reader.row.word = start
    reader.row.length = end - start
    return 0


cdef inline int add_line(Bytes lines, const Row *row) except -1 nogil:
    cdef char *place
    if row.count < 10 and row.other < 10:  # as in most rows
        place = copy_padded(lines.extend(row.length + 5), row.word, row.length)
        place[0], place[1] = c' ', c'0' + row.count
        place[2], place[3] = c' ', c'0' + row.other
        place[4] = c'\n'
        return 0
    lines.add_padded(row.word, row.length)
    lines.add_byte(c' ')
    lines.add_decimal(row.count)
    lines.add_byte(c' ')
    lines.add_decimal(row.other)
    return lines.add_byte(c'\n')


cdef inline int compare_words(const Row *a, const Row *b) noexcept nogil:
    cdef int order = memcmp(a.word, b.word, min(a.length, b.length))
    return order if order else (a.length > b.length) - (a.length < b.length)


@cython.final
cdef class Merge:
    """Merge of sorted files with a loser tree. `first` is the reader with the smallest row.

    Rows are ordered by the bytes of their words. With `measures`, they are ordered by rank first.
    """

    cdef list paths
    cdef const Measures *measures
    cdef Reader *readers
    cdef size_t *losers
    cdef size_t count
    cdef Reader *first

    cdef int begin(self, list segments, uint64_t memory, const Measures *measures) except -1:
        cdef size_t window, index
        cdef Reader *reader
        if not segments:
            raise ValueError("there are no segments")
        self.paths = [os.fsencode(segment[0]) for segment in segments]
        self.measures = measures
        self.readers = <Reader *>calloc(len(segments), sizeof(Reader))
        self.losers = <size_t *>calloc(len(segments), sizeof(size_t))
        if self.readers is NULL or self.losers is NULL:
            raise MemoryError
        self.count = len(segments)
        window = min(max(memory // self.count, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
        for index in range(self.count):
            reader = self.readers + index
            reader.path = <bytes>self.paths[index]
            reader.offset, reader.limit = segments[index][1:]
            resize(reader, window)
            refill(reader)
            advance(reader)
            self.set_key(reader)
        self.first = self.readers + self.play(1)
        return 0

    def __dealloc__(self):
        for index in range(self.count):
            free(self.readers[index].window)
        free(self.readers)
        free(self.losers)

    cdef inline void set_key(self, Reader *reader) noexcept nogil:
        if reader.line == END:
            reader.rank, reader.key = UINT64_MAX, ~<Key>0
            reader.row.length = 0
            reader.row.word = reader.window
            return
        reader.key = table_prefix(reader.row.word, reader.row.length)
        if self.measures is NULL:
            return
        if not self.measures.collocations:
            reader.rank = rank_of(self.measures, &reader.row)
            return
        cdef PairCounts before = reader.counts
        reader.words_length = read_counts(&reader.row, &reader.counts)
        if not are_equal(&before, &reader.counts):
            reader.rank = pair_rank(&reader.counts, self.measures.totals[0])

    cdef inline bint comes_before(self, size_t a, size_t b) noexcept nogil:
        if self.readers[a].rank != self.readers[b].rank:
            return self.readers[a].rank < self.readers[b].rank
        if self.readers[a].key == self.readers[b].key:
            return compare_words(&self.readers[a].row, &self.readers[b].row) < 0
        return self.readers[a].key < self.readers[b].key

    cdef size_t play(self, size_t node) noexcept nogil:
        """Build the loser tree below `node`, and return the index of the winning reader. The leaf
        of reader i is node number `count + i`."""
        if node >= self.count:
            return node - self.count
        cdef size_t left = self.play(2 * node), right = self.play(2 * node + 1)
        if self.comes_before(right, left):
            left, right = right, left
        self.losers[node] = right
        return left

    cdef inline void settle(self) noexcept nogil:
        """Restore the loser tree after the reader `first` has advanced. The winner of each match is
        selected without a branch, since it is unpredictable."""
        cdef size_t winner = self.first - self.readers, loser, change
        cdef size_t node = (self.count + winner) // 2
        self.set_key(self.first)
        while node:
            loser = self.losers[node]
            change = (loser ^ winner) & -<size_t>self.comes_before(loser, winner)
            self.losers[node] = loser ^ change
            winner ^= change
            node //= 2
        self.first = self.readers + winner

    cdef inline int step(self) except -1 nogil:
        advance(self.first)
        if self.count > 1:
            self.settle()
        return 0


cdef list whole_files(list paths):
    return [(path, 0, os.path.getsize(path)) for path in paths]


cdef Merge merge_of(list segments, uint64_t memory, const Measures *measures):
    """Return the merge of segments of files, each as (path, start, end)."""
    cdef Merge merge = Merge.__new__(Merge)
    merge.begin(segments, memory, measures)
    return merge
