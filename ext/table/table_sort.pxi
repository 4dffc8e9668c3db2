# External sort of the rows of one group by their sort key, the *rank* (see `rank_of`). The rows
# arrive in the order of their words, and the sort is stable, so ties stay in that order.

cdef enum:
    FAN_IN = 64  # runs that are merged at once
    INSERTION_ROWS_MAX = 24
    TRIM_ROWS_MIN = 1024
    PREFETCHED = 16
    RUN_BUFFER_BYTES = 65536
    REPORTED_ROWS = 32768

cdef struct Entry:
    uint64_t rank
    size_t offset

cdef packed struct Stored:  # followed by the word
    uint64_t count
    uint64_t other
    uint32_t length


cdef void sort_entries(Entry *entries, Entry *spare, size_t count) noexcept nogil:
    """Sort entries by rank, stably, with `spare` as scratch space. This is a radix sort that skips
    the bytes in which all ranks are equal."""
    cdef size_t starts[257]
    cdef size_t at, place
    cdef uint64_t differing = 0
    cdef int shift
    cdef Entry entry
    cdef Entry *source = entries
    cdef Entry *target = spare
    if count <= INSERTION_ROWS_MAX:
        for at in range(1, count):
            entry, place = entries[at], at
            while place and entries[place - 1].rank > entry.rank:
                entries[place] = entries[place - 1]
                place -= 1
            entries[place] = entry
        return
    for at in range(count):
        differing |= entries[at].rank ^ entries[0].rank
    # The upper 32 bits decide the order of nearly all scores. So if they differ, sort by them
    # alone, and leave the lower 32 bits to `sort_ties`.
    cdef int lowest = 32 if differing >> 32 else 0
    for shift in range(lowest, 64, 8):
        if differing >> shift & 255:
            memset(starts, 0, sizeof(starts))
            for at in range(count):
                starts[(source[at].rank >> shift & 255) + 1] += 1
            for at in range(256):
                starts[at + 1] += starts[at]
            for at in range(count):
                place = source[at].rank >> shift & 255
                target[starts[place]] = source[at]
                starts[place] += 1
            source, target = target, source
    if source != entries:
        memcpy(entries, source, count * sizeof(Entry))
    if lowest:
        sort_ties(entries, spare, count)


cdef void sort_ties(Entry *entries, Entry *spare, size_t count) noexcept nogil:
    """Finish a sort by the upper 32 bits of the ranks: sort each series in which these are
    equal."""
    cdef size_t start = 0, end
    for end in range(1, count + 1):
        if end == count or (entries[end].rank ^ entries[start].rank) >> 32:
            if end - start > 1:
                sort_entries(entries + start, spare, end - start)
            start = end


@cython.final
cdef class Progress:
    """Counts rows, and regularly calls `report` with the number since the previous call. An
    exception from `report` is passed on."""

    cdef object report
    cdef size_t rows

    def __cinit__(self, report):
        self.report = report

    cdef inline int add_row(self) except -1 nogil:
        self.rows += 1
        return self.send() if self.rows == REPORTED_ROWS else 0

    cdef int send(self) except -1 with gil:
        self.report(self.rows)
        self.rows = 0
        return 0


@cython.final
cdef class Sorter:
    """External sorter that keeps only the first `top` rows. Call `add` for each row, then `finish`,
    and then `take` for each sorted row."""

    cdef const Measures *measures
    cdef object folder
    cdef Progress progress
    cdef uint64_t memory
    cdef uint64_t top
    cdef uint64_t cutoff  # a row with this rank or a larger one is not among the top ones
    cdef bint has_cutoff
    cdef Bytes rows
    cdef Bytes entries
    cdef Bytes spare
    cdef size_t taken
    cdef list runs
    cdef size_t run_count
    cdef bint has_spilled
    cdef Merge merge

    def __cinit__(self, folder, uint64_t memory, uint64_t top, Progress progress):
        self.folder, self.memory, self.top, self.progress = folder, memory, top, progress
        self.rows, self.entries, self.spare = Bytes(), Bytes(), Bytes()
        self.runs = []

    cdef int expect(self, uint64_t size) except -1:
        """Reserve address space to sort `size` bytes of lines, each at least 6 bytes long."""
        self.rows.map(min(4 * size, self.memory))
        self.entries.map(min(3 * size, self.memory // 2))
        return self.spare.map(min(3 * size, self.memory // 2))

    cdef int clear(self) except -1 nogil:
        self.rows.size = self.entries.size = self.taken = 0
        self.has_cutoff = False
        if self.has_spilled:
            self.has_spilled = False
            with gil:
                self.merge = None
                self.remove_runs(len(self.runs))
        return 0

    cdef inline int add(self, const Row *row) except -1 nogil:
        if self.store(row, rank_of(self.measures, row)):
            with gil:
                self.spill()
        return 0

    cdef inline int store(self, const Row *row, uint64_t rank) except -1 nogil:
        """Add a row to those in memory, unless it cannot be among the first `top`. Returns whether
        the memory is full, in which case the caller must write the rows out."""
        cdef size_t count
        if self.has_cutoff and rank >= self.cutoff:
            return False
        cdef Entry *entry = <Entry *>self.entries.extend(sizeof(Entry))
        entry.rank, entry.offset = rank, self.rows.size
        cdef Stored *stored = <Stored *>self.rows.extend(sizeof(Stored) + row.length)
        stored.count, stored.other, stored.length = row.count, row.other, <uint32_t>row.length
        copy_padded(<char *>(stored + 1), row.word, row.length)
        count = self.entries.size // sizeof(Entry)
        if self.rows.size + 2 * self.entries.size > self.memory - self.memory // 4:
            return True
        if count >= TRIM_ROWS_MIN and count // 2 >= self.top:
            self.sort()
        return False

    cdef int sort(self) except -1 nogil:
        """Sort the rows in memory, and drop those that cannot be among the top ones."""
        cdef size_t count = self.entries.size // sizeof(Entry)
        cdef Entry *entries = <Entry *>self.entries.data
        self.spare.size = 0
        sort_entries(entries, <Entry *>self.spare.extend(self.entries.size), count)
        if count >= self.top:
            self.entries.size = self.top * sizeof(Entry)
            self.cutoff, self.has_cutoff = entries[self.top - 1].rank, True
        return 0

    cdef int finish(self) except -1 nogil:
        if not self.has_spilled:
            return self.sort()
        with gil:
            self.spill()
            while len(self.runs) > FAN_IN:
                count = min(FAN_IN, len(self.runs) - FAN_IN + 1)
                self.begin_merge(count)
                self.write_run(True)
                self.remove_runs(count)
            self.begin_merge(len(self.runs))
        return 0

    cdef int begin_merge(self, size_t count) except -1:
        self.merge = merge_of(whole_files(self.runs[:count]), self.memory // 4, self.measures)
        return 0

    cdef inline int take(self, Row *row) except -1 nogil:
        """Get the next row, which is valid until the next call; return whether there was one."""
        return self.take_merged(row) if self.has_spilled else self.take_stored(row)

    cdef inline int take_stored(self, Row *row) noexcept nogil:
        cdef const Stored *stored
        cdef const Entry *entry = <Entry *>self.entries.data + self.taken
        if self.taken * sizeof(Entry) == self.entries.size:
            return False
        if (self.taken + PREFETCHED) * sizeof(Entry) < self.entries.size:
            __builtin_prefetch(self.rows.data + entry[PREFETCHED].offset)
            __builtin_prefetch(self.rows.data + entry[PREFETCHED].offset + sizeof(Stored) + 31)
        stored = <Stored *>(self.rows.data + entry.offset)
        row.word, row.length = <const char *>(stored + 1), stored.length
        row.count, row.other = stored.count, stored.other
        self.taken += 1
        return True

    cdef int take_merged(self, Row *row) except -1 nogil:
        if self.taken and self.merge.first.line != END:
            self.merge.step()
        if self.taken == self.top or self.merge.first.line == END:
            return False
        row[0] = self.merge.first.row
        self.taken += 1
        return True

    cdef int spill(self) except -1:
        with nogil:
            self.sort()
        self.has_spilled = True
        self.write_run(False)
        self.rows.size = self.entries.size = 0
        return 0

    cdef int write_run(self, bint is_merged) except -1:
        cdef Bytes lines = Bytes()
        cdef Row row
        self.run_count += 1
        self.runs.append(os.path.join(self.folder, f"run-{self.run_count}"))
        with open(self.runs[len(self.runs) - 1], "wb") as file:
            with nogil:
                while self.take_merged(&row) if is_merged else self.take_stored(&row):
                    add_line(lines, &row)
                    if lines.size >= RUN_BUFFER_BYTES:
                        with gil:
                            file.write(lines)
                        lines.size = 0
                        self.progress.send()
            file.write(lines)
        self.taken = 0
        return 0

    cdef int remove_runs(self, size_t count) except -1:
        for path in self.runs[:count]:
            os.unlink(path)
        del self.runs[:count]
        return 0
