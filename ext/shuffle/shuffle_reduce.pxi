# Loop of a reduce task: calls reduce for each group, and collects the rows of its pairs.

cdef enum:
    ROWS_PER_WRITE = 4096
    CHARACTERS_PER_WRITE = 1 << 20


@cython.final
@cython.no_gc
cdef class ReduceLoop:
    """Calls the functions of a job for the groups of a reader; see shuffle.pyi."""

    cdef GroupReader reader
    cdef object reduce, row, row_type, flush, prepare, check
    cdef list rows
    cdef Py_ssize_t characters
    cdef bint is_sum
    cdef groups_bytes line
    cdef readonly object key, method, pair, result

    def __cinit__(
        self, GroupReader reader, reduce, row, row_type, list rows, flush, prepare, check,
        bint is_sum=False,
    ):
        self.is_sum = is_sum and prepare is None
        self.reader, self.reduce, self.row, self.row_type = reader, reduce, row, row_type
        self.rows, self.flush, self.prepare, self.check = rows, flush, prepare, check
        self.method = ""

    def __dealloc__(self):
        groups_free(&self.line)

    @property
    def groups(self):
        """Number of groups that were begun."""
        return self.reader._group

    def run(self):
        """Reduce the groups that are left."""
        cdef int64_t total
        self.method = ""
        while self.reader.begin_group():
            total = self.reader.added = 0
            if self.is_sum and self.reader.add_integers(&total):
                self.write_sum(total)
                continue
            key, values = self.reader.read_group([total] if self.reader.added else [])
            self.key = key
            if self.prepare is not None:
                values = self.prepare(self.reader._group - 1, key, values)
                if values is None:
                    continue
            self.reduce_group(key, values)
            if type(values) is LargeGroup:
                self.check()  # the job's code may have caught the exception of a damaged run

    cdef int write_sum(self, int64_t total) except -1:
        """Add the output row for the reader's current key and its sum. For a text key in the
        default format, the row is built from the key's bytes, without an object for the key."""
        cdef GroupReader reader = self.reader
        cdef groups_bytes *key = &reader.key
        cdef bint is_text = reader.codec == TEXT or (
            reader.codec == ANY and (not key.used or key.bytes[0] != MARK_ANY))
        if self.row is None and is_text and not (key.used and memchr(key.bytes, c"\n", key.used)):
            self.line.used = 0
            append(&self.line, key.bytes, key.used)
            append_byte(&self.line, c" ")
            append_decimal(&self.line, total)
            return self.add(groups_text(self.line.bytes, self.line.used))
        self.key = reader.begin_key()
        self.method, self.result, self.pair = "line", None, (self.key, total)
        self.add(self.row_of(self.pair))
        self.method = ""
        return 0

    cdef int reduce_group(self, key, values) except -1:
        self.method, self.result = "reduce", None
        self.result = self.reduce(key, values)
        for pair in pairs_of(self.result):
            # a string of two characters would unpack like a pair
            if isinstance(pair, (str, bytes)):
                check_pair(pair)
            if type(values) is LargeGroup and is_pair(pair) and type(pair[1]) is LargeGroup:
                pair = pair[0], list(pair[1])
            self.method, self.pair = "line", pair
            self.add(self.row_of(pair))
            self.method = "reduce"
        self.method = ""
        return 0

    cdef object row_of(self, pair):
        if self.row is None:
            key, value = pair
            return one_line(f"{key_text_of(key)} {text_of(value)}")
        if PyTuple_CheckExact(pair) and PyTuple_GET_SIZE(pair) == 2:
            row = self.row(<object>PyTuple_GET_ITEM(pair, 0), <object>PyTuple_GET_ITEM(pair, 1))
        else:
            row = self.row(*pair)
        if type(row) is not self.row_type and not isinstance(row, self.row_type):
            raise TypeError(f"it returned {row!r:.80}; return a str, without its newline")
        return row

    cdef int add(self, row) except -1:
        PyList_Append(self.rows, row)
        self.characters += len(row)
        if self.characters >= CHARACTERS_PER_WRITE or PyList_GET_SIZE(self.rows) >= ROWS_PER_WRITE:
            self.method, self.characters = "", 0
            self.flush()
        return 0


cdef int append_decimal(groups_bytes *out, int64_t number) except -1:
    cdef uint64_t rest = -<uint64_t>number if number < 0 else <uint64_t>number
    cdef uint8_t digits[20]
    cdef size_t start = sizeof(digits)
    while rest or start == sizeof(digits):
        start -= 1
        digits[start] = <uint8_t>(c"0" + rest % 10)
        rest //= 10
    if number < 0:
        append_byte(out, c"-")
    return append(out, digits + start, sizeof(digits) - start)
