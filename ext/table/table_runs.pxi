# Writes sorted runs of rows, and builds an index of each. engine/kernels/frequencies.pyi describes
# both.

cdef enum:
    KEY_BYTES_MAX = 256


@cython.final
cdef class RunWriter:
    cdef object file
    cdef const Measures *measures
    cdef Progress progress
    cdef Bytes lines
    cdef uint64_t offset  # of `lines` in the file
    cdef uint64_t block_rows
    cdef uint64_t block_rows_left
    cdef uint64_t rows  # of the current run
    cdef list keys  # of the blocks of the current run
    cdef list rows_before
    cdef list offsets
    cdef list runs
    cdef Bytes group
    cdef bint has_groups
    cdef bint needs_heading

    def __cinit__(self, file, uint64_t block_rows, Progress progress):
        self.file, self.block_rows, self.progress = file, block_rows, progress
        self.lines, self.group, self.runs = Bytes(), Bytes(), []
        self.keys, self.rows_before, self.offsets = [], [], []

    cdef int begin_group(self, const Row *heading) except -1 nogil:
        self.group.size = 0
        self.has_groups = self.needs_heading = True
        return self.group.add_padded(heading.word, heading.length)

    cdef inline int add(self, const Row *row) except -1 nogil:
        if not self.block_rows_left:
            self.begin_block(row)
        if self.needs_heading:
            self.add_heading()
        add_line(self.lines, row)
        self.block_rows_left -= 1
        self.rows += 1
        if self.lines.size >= RUN_BUFFER_BYTES:
            with gil:
                self.flush()
        return self.progress.add_row()

    cdef int add_sorted(self, Sorter sorter) except -1 nogil:
        """Add all rows of a sorter, and clear it."""
        cdef Row row
        sorter.finish()
        while sorter.take(&row):
            self.add(&row)
        return sorter.clear()

    cdef int begin_block(self, const Row *row) except -1 with gil:
        group = self.group.data[:min(self.group.size, <size_t>KEY_BYTES_MAX)]
        rank = (<object>rank_of(self.measures, row)).to_bytes(8, "big")
        key = group + b"\0" + rank + row.word[:min(row.length, <size_t>KEY_BYTES_MAX)]
        self.keys.append(key[:KEY_BYTES_MAX])
        self.note_position()
        self.block_rows_left = self.block_rows
        self.needs_heading = self.has_groups
        return 0

    cdef int note_position(self) except -1:
        self.rows_before.append(self.rows)
        self.offsets.append(self.offset + self.lines.size)
        return 0

    cdef int add_heading(self) except -1 nogil:
        cdef Row total = Row(NULL, 1, 0, 0)
        cdef char sign[PADDING]
        cdef size_t size
        sign[0] = c'='
        total.word = sign
        self.lines.add_byte(c'\t')
        self.lines.add_padded(self.group.data, self.group.size)
        self.lines.add_byte(c'\n')
        for size in range(size_count(self.measures)):
            total.count = self.measures.totals[size]
            add_line(self.lines, &total)
        self.needs_heading = False
        return 0

    cdef int end_run(self) except -1:
        if self.rows:
            self.note_position()
            self.runs.append((self.keys, self.rows_before, self.offsets))
        self.keys, self.rows_before, self.offsets = [], [], []
        self.rows = self.block_rows_left = 0
        return 0

    cdef list finish(self):
        """Write the rest, and return the indexes of all runs."""
        self.end_run()
        self.flush()
        return self.runs

    cdef int flush(self) except -1:
        self.file.write(self.lines)
        self.offset += self.lines.size
        self.lines.size = 0
        return 0
