# Merge of a reduce worker: streams groups from sorted segments.

cdef enum:
    WINDOW_BYTES_MAX = 4 * RUNS_BLOCK_BYTES
    READ_VALUE_COST = 64  # bytes of an object and its place, besides the value's own


cdef int open_segments(
    groups_merge *merge, segments, uint64_t job, uint32_t partition, uint64_t memory
) except -1:
    """Fetch the first block of every segment; windows fit half the memory where they can."""
    cdef size_t index = 0, count = len(segments)
    cdef size_t window = min(<uint64_t>WINDOW_BYTES_MAX, memory // 2 // (count + 1))
    cdef int fd
    cdef uint64_t offset, length
    if groups_open_merge(merge, count, job, partition) < 0:
        failed(&merge.failure)
    for fd, offset, length in segments:
        if blocks_open_reader(
                &merge.cursors[index].reader, index, fd, offset, length, window,
                &merge.failure) < 0:
            failed(&merge.failure)
        index += 1
    with nogil:
        result = groups_start(merge)
    if result < 0:
        failed(&merge.failure)
    return 0


cdef inline bint holds_exact_key(const groups_cursor *cursor) noexcept:
    """Return whether a record has the exact encoding of its key instead of values."""
    return cursor.value_size > 1 and cursor.value[1] == MARK_EXACT and cursor.value[0] == 0x91


cdef int take_values(groups_cursor *cursor, groups_cache *cache, list values) except -1:
    """Append the values of a record to a list."""
    if holds_exact_key(cursor):
        return 0
    done = groups_get_record(cursor.value, cursor.value_size, cache, values)
    if done == GROUPS_OTHER:
        values.extend(unpack(
            PyBytes_FromStringAndSize(<const char *>cursor.value, cursor.value_size)))
    return 0


@cython.final
@cython.no_gc
cdef class GroupReader:
    """Merge of segments: (key, values) in key order, values in (segment, position) order."""

    cdef groups_merge merge
    cdef groups_cache cache
    cdef groups_bytes key      # of the group returned last
    cdef groups_bytes exact    # its exact encoding; empty if that is `key`
    cdef int codec
    cdef size_t group_bytes    # a group with more is a LargeGroup
    cdef readonly uint64_t _group  # number of the group returned last
    cdef uint64_t taken        # records that passes over a LargeGroup have read from this merge
    cdef uint64_t added        # records that `add_integers` has read
    cdef bint begun, broken, closed
    cdef Page page

    def __cinit__(self, segments, *, job, partition, memory, codec, page=None):
        self.page = Page(page)
        self.codec = codec_number(codec)
        self.group_bytes = max(<int64_t>RUNS_BLOCK_BYTES, memory // 4)
        open_segments(&self.merge, segments, job, partition, memory)

    def __dealloc__(self):
        groups_close_merge(&self.merge)
        groups_free(&self.key)
        groups_free(&self.exact)
        groups_drop_cache(&self.cache)

    def __iter__(self):
        return self

    def close(self):
        """Free the buffers; large groups cannot be read any more, since their files are closed."""
        groups_close_merge(&self.merge)
        self.merge.count = 0
        self.closed = True

    def check(self):
        """Raise the DamagedBlock or OSError that ended reading, if one did."""
        self.verify()

    cdef int verify(self) except -1:
        if self.broken:
            failed(&self.merge.failure)
        return 0

    cdef bint in_group(self):
        return groups_is_at(&self.merge, self.key.bytes, self.key.used)

    cdef int advance(self) except -1:
        if self.broken or groups_advance(&self.merge) < 0:
            self.broken = True
            failed(&self.merge.failure)
        return 0

    cdef int take(self, list values) except -1:
        """Append the values of the first record and move past it."""
        take_values(groups_first(&self.merge), &self.cache, values)
        return self.advance()

    def __next__(self):
        if not self.begin_group():
            raise StopIteration
        return self.read_group([])

    cdef bint begin_group(self) except -1:
        """Go to the next key; False if there is none."""
        cdef groups_cursor *first
        self.verify()
        while self.begun and self.in_group():  # skip the unread rest of a large group
            self.advance()
        first = groups_first(&self.merge)
        if first == NULL:
            self.begun = False
            return False
        self.begun = True
        self._group += 1
        self.key.used = self.exact.used = 0
        append(&self.key, first.key, first.key_size)
        if holds_exact_key(first):
            append(&self.exact, first.value + 2, first.value_size - 2)
        return True

    cdef object begin_key(self):
        """Return the key of the group, and show it on the progress page."""
        cdef groups_bytes *key = &self.exact if self.exact.used else &self.key
        found = decoded(self.codec, key.bytes, key.used)
        self.page.begin_key(self._group, self.codec, key.bytes, key.used)
        return found

    cdef bint add_integers(self, int64_t *total) except -1:
        """Add up the records of the group while each is one int; return whether that was all."""
        cdef groups_cursor *first
        cdef int64_t number
        while True:
            first = groups_first(&self.merge)
            if groups_get_integer(first.value, first.value_size, &number):
                if __builtin_add_overflow(total[0], number, &number):
                    return False
                total[0] = number
                self.added += 1
            elif not holds_exact_key(first):
                return False
            self.advance()
            if not self.in_group():
                return True

    cdef tuple read_group(self, list values):
        """Return the key, and `values` with the rest of the group."""
        cdef size_t size = 0
        key = self.begin_key()
        while True:
            size += groups_first(&self.merge).value_size
            self.take(values)
            if not self.in_group():
                return key, values
            if size + READ_VALUE_COST * <size_t>PyList_GET_SIZE(values) > self.group_bytes:
                self.taken = 0
                return key, LargeGroup(values, Rest(self, PyList_GET_SIZE(values)))


@cython.final
@cython.no_gc
cdef class Rest:
    """The records of a large group that are not in memory: where they begin in each segment."""

    cdef GroupReader reader
    cdef uint64_t group
    cdef bytes key
    cdef groups_place *places
    cdef size_t count
    cdef Py_ssize_t held    # values in memory, which come before them
    cdef Py_ssize_t length  # of the whole group; -1: not counted yet

    def __cinit__(self, GroupReader reader, Py_ssize_t held):
        self.reader, self.group, self.held, self.length = reader, reader._group, held, -1
        self.key = PyBytes_FromStringAndSize(<const char *>reader.key.bytes, reader.key.used)
        self.places = <groups_place *>PyMem_Malloc((reader.merge.count + 1) * sizeof(groups_place))
        if self.places == NULL:
            raise MemoryError("no memory for the places of a large group")
        self.count = groups_find_places(
            &reader.merge, reader.key.bytes, reader.key.used, self.places)

    def __dealloc__(self):
        PyMem_Free(self.places)


@cython.final
@cython.no_gc
cdef class GroupPass:
    """Iterator over the values of a large group, independent of other iterators.

    It takes its records from the reader's merge as long as that stands at the record it needs, so a
    single iteration reads the files once. Otherwise it reads them by itself, segment after segment,
    which is the order of the values; that takes one window of memory.
    """

    cdef Rest rest
    cdef list values           # of the record at hand, or those that the group has in memory
    cdef Py_ssize_t position   # of the next value in them
    cdef Py_ssize_t begin      # index of their first value in the group
    cdef uint64_t record       # number of the next record of the rest
    cdef groups_merge again    # its one cursor reads the files by itself
    cdef size_t place          # of the segment to open next
    cdef bint own, ended

    def __cinit__(self, list values, Rest rest, bint own):
        self.values, self.rest = values, rest
        if own:
            self.begin = rest.held
            self.open()

    def __dealloc__(self):
        groups_close_merge(&self.again)

    def __iter__(self):
        return self

    def __next__(self):
        while self.position == PyList_GET_SIZE(self.values):
            if not self.move(0):
                raise StopIteration
        value = self.values[self.position]
        self.position += 1
        return value

    cdef bint move(self, Py_ssize_t wanted) except -1:
        """Go on to the next record; read its values if one with index >= `wanted` is among them.

        False at the end of the group.
        """
        cdef GroupReader reader = self.rest.reader
        cdef Py_ssize_t count
        if self.ended:
            return False
        if reader.closed:
            raise RuntimeError(
                "the values of a key can be read only until its part of the output is written; "
                "to keep them longer, keep list(values)")
        reader.verify()
        self.begin += PyList_GET_SIZE(self.values)
        self.values, self.position = [], 0
        if not self.own and (self.rest.group != reader._group or self.record != reader.taken):
            self.open()
        if not (self.find() if self.own else reader.in_group()):
            self.ended = True
            self.rest.length = self.begin
            return False
        self.record += 1
        if not self.own:
            reader.taken += 1
            reader.take(self.values)
            return True
        count = groups_count_values(self.again.cursors)
        if count < 0 or self.begin + count > wanted or holds_exact_key(self.again.cursors):
            take_values(self.again.cursors, &reader.cache, self.values)
        else:
            self.begin += count
        return self.step()

    # --- reading by itself ---

    cdef int open(self) except -1:
        """Begin to read the files, and skip the records that were read from the reader's merge."""
        cdef GroupReader reader = self.rest.reader
        cdef uint64_t record
        self.own = True
        if groups_open_merge(
                &self.again, 1, reader.merge.identity.job, reader.merge.identity.partition) < 0:
            self.fail()
        for record in range(self.record):
            self.find()
            self.step()
        return 0

    cdef bint find(self) except -1:
        """Return whether there is another record. Opens the next segment at the end of each."""
        cdef Rest rest = self.rest
        while not groups_is_record(
                self.again.cursors, <const uint8_t *>PyBytes_AS_STRING(rest.key),
                PyBytes_GET_SIZE(rest.key)):
            if self.place == rest.count:
                return False
            self.place += 1
            if groups_open_place(&self.again, &rest.places[self.place - 1], WINDOW_BYTES_MAX) < 0:
                self.fail()
        return True

    cdef bint step(self) except -1:
        if groups_next_record(&self.again, self.again.cursors) < 0:
            self.fail()
        return True

    cdef int fail(self) except -1:
        """Damage also ends the reader, so it is reported even if the job's code catches this."""
        cdef GroupReader reader = self.rest.reader
        reader.merge.failure = self.again.failure
        reader.broken = True
        return failed(&self.again.failure)


@cython.final
@cython.no_gc
cdef class LargeGroup:
    """The values of a group that is larger than memory allows: a list that cannot be changed.

    The first of them are in memory, the others are read from the runs by every iteration.
    """

    cdef list values
    cdef Rest rest
    cdef GroupPass seeker  # where the last index was found: the next one may be near

    def __cinit__(self, list values, Rest rest):
        self.values, self.rest = values, rest

    def __iter__(self):
        return GroupPass(self.values, self.rest, False)

    def __bool__(self):
        return True

    def __len__(self):
        # list(values) and sorted(values) call this too; to count takes little beside what they do.
        cdef GroupPass counting
        if self.rest.length < 0:
            counting = GroupPass([], self.rest, True)
            while counting.move(PY_SSIZE_T_MAX):
                pass
        return self.rest.length

    def __getitem__(self, index):
        if isinstance(index, slice):
            return self.cut(index)
        at = operator.index(index)
        if at < 0:
            at += len(self)
        if 0 <= at < PyList_GET_SIZE(self.values):
            return self.values[at]
        if at < 0 or not self.seek(at):
            raise IndexError("list index out of range")
        return self.seeker.values[at - self.seeker.begin]

    cdef bint seek(self, Py_ssize_t at) except -1:
        """Have the seeker hold the value at this index; False if there is none."""
        if self.seeker is None or at < self.seeker.begin:
            self.seeker = GroupPass([], self.rest, True)
        while at >= self.seeker.begin + PyList_GET_SIZE(self.seeker.values):
            if not self.seeker.move(at):
                return False
        return True

    cdef list cut(self, index):
        start, stop, step = index.indices(len(self))
        if step > 0:
            return list(itertools.islice(self, start, max(start, stop), step))
        return list(self)[index]

    def __reversed__(self):
        return reversed(list(self))

    def __eq__(self, other):
        if not isinstance(other, (list, LargeGroup)):
            return NotImplemented
        return len(self) == len(other) and all(map(operator.eq, self, other))

    def __repr__(self):
        return repr(list(self))

    def index(self, value, start=0, stop=PY_SSIZE_T_MAX):
        """Return the index of a value, like `list.index`."""
        start, stop, _ = slice(start, stop).indices(len(self))
        for at, other in enumerate(itertools.islice(self, start, max(start, stop)), start):
            if other is value or other == value:
                return at
        raise ValueError(f"{shown(value)} is not in the values")

    def count(self, value):
        """Count a value, like `list.count`."""
        return sum(1 for other in self if other is value or other == value)

    def copy(self):
        """Return a list of all values."""
        return list(self)

    # --- what only a list can do: the same advice for all of it ---

    def __getattr__(self, name):
        if hasattr(list, name):
            raise AttributeError(unchangeable(f".{name}()", name == "sort"))
        raise AttributeError(f"the values of a key have no attribute {name!r}")

    def __setitem__(self, index, value):
        raise TypeError(unchangeable("[...] = ...", False))

    def __delitem__(self, index):
        raise TypeError(unchangeable("del", False))

    def __add__(self, other):
        raise TypeError(unchangeable("+", False))

    def __radd__(self, other):
        raise TypeError(unchangeable("+", False))

    def __mul__(self, other):
        raise TypeError(unchangeable("*", False))

    def __rmul__(self, other):
        raise TypeError(unchangeable("*", False))


cdef str unchangeable(str what, bint sorting):
    instead = "sorted(values)" if sorting else "list(values)"
    return (
        f"{what} needs a list, but this key has more values than fit into memory at once, and they "
        f"are read from disk: use {instead}"
    )


collections.abc.Sequence.register(LargeGroup)


def merge_to_section(
    segments, int out, int64_t offset, *, job, task, attempt, partition, memory, page=None
):
    """Merge into one segment, for multi-pass merges: (offset, length, records)."""
    cdef groups_merge merge
    cdef groups_builder builder
    cdef Page words = Page(page)
    memset(&merge, 0, sizeof(merge))
    memset(&builder, 0, sizeof(builder))
    try:
        open_segments(&merge, segments, job, partition, memory)
        if groups_open_builder(
                &builder, out, offset, described(job, task, attempt, partition),
                &merge.failure) < 0:
            failed(&merge.failure)
        with nogil:
            result = groups_merge_all(&merge, &builder, words.words)
        if result < 0:
            failed(&merge.failure)
        return offset, <int64_t>blocks_size(&builder.output), <int64_t>builder.total
    finally:
        groups_close_merge(&merge)
        groups_close_builder(&builder)
