# Loop of a job without reduce: calls map for each record, and collects the rows of its pairs.


@cython.final
@cython.no_gc
cdef class MapLoop:
    """Calls `map` and `row` for records; see shuffle.pyi."""

    cdef object row, row_type
    cdef list rows
    cdef Py_ssize_t characters
    cdef readonly object failed_line

    def __cinit__(self, row, row_type):
        self.row, self.row_type, self.rows, self.failed_line = row, row_type, [], 0

    @property
    def full(self):
        """Return whether enough rows have accumulated that the caller should `take` them."""
        return self.characters >= CHARACTERS_PER_WRITE

    def take(self):
        """Return the rows collected so far, and begin a new list."""
        rows, self.rows, self.characters = self.rows, [], 0
        return rows

    def feed(
        self, map_function, str document, records, Py_ssize_t first=0, page=None, atomic=True,
        Py_ssize_t base=0,
    ):
        """Map records[first:] and collect their rows, until `full` is true or the records end.
        Returns the index of the first record that was not mapped."""
        cdef Page words = Page(page)
        cdef Py_ssize_t index = first, count = len(records), complete = 0
        iterator = None
        try:
            while index < count and self.characters < CHARACTERS_PER_WRITE:
                words.begin(base + index, 0)
                complete, iterator = PyList_GET_SIZE(self.rows), None
                iterator = pairs_of(map_function(document, records[index]))
                for pair in iterator:
                    check_pair(pair)
                    self.add(pair[0], pair[1])
                index += 1
        except BaseException:
            self.failed_line = line_of(iterator)
            del self.rows[complete:]
            raise
        words.end(0)
        return index

    cdef int add(self, key, value) except -1:
        if self.row is not None:
            row = self.row(key, value)
            if type(row) is not self.row_type and not isinstance(row, self.row_type):
                raise TypeError(f"line returned {row!r:.80}; return a str, without its newline")
        elif key is None:  # a text by itself is the output, so it may have several lines
            row = text_of(value) if isinstance(value, str) else one_line(text_of(value))
        elif value is None:
            row = key_text_of(key) if isinstance(key, str) else one_line(key_text_of(key))
        else:
            row = one_line(f"{key_text_of(key)} {text_of(value)}")
        self.characters += len(row) + READ_VALUE_COST
        return PyList_Append(self.rows, row)
