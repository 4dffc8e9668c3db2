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
    cdef readonly object key, method, pair, result

    def __cinit__(
        self, GroupReader reader, reduce, row, row_type, list rows, flush, prepare, check
    ):
        self.reader, self.reduce, self.row, self.row_type = reader, reduce, row, row_type
        self.rows, self.flush, self.prepare, self.check = rows, flush, prepare, check
        self.method = ""

    @property
    def groups(self):
        """Number of groups that were begun."""
        return self.reader._group

    def run(self):
        """Reduce the groups that are left."""
        self.method = ""
        for key, values in self.reader:
            self.key = key
            if self.prepare is not None:
                values = self.prepare(self.reader._group - 1, key, values)
                if values is None:
                    continue
            self.reduce_group(key, values)
            if type(values) is LargeGroup:
                self.check()  # the job's code may have caught the exception of a damaged run

    cdef int reduce_group(self, key, values) except -1:
        self.method, self.result = "reduce", None
        self.result = self.reduce(key, values)
        for pair in pairs_of(self.result):
            if isinstance(pair, (str, bytes)):  # two characters can be unpacked too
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
            return f"{key} {value}"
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
