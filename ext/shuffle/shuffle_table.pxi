# The table of a map worker: feed it from a generator, combine it, write it as a section.
#
# Equal keys such as 7 and 7.0 are one group, whose key is the first of them in the input. If that
# key's exact encoding is not the canonical one, it is written in a record of its own before the
# group's values: an array of one item, which is MARK_EXACT and the encoding.

cdef enum:
    PREFETCH_ITEMS = 8
    MARK_EXACT = 0xc1  # msgpack does not use this byte
    EXACT_COST = 160   # an entry of a dict and two bytes objects

cdef extern from *:
    void __builtin_prefetch(const void *)


cdef int64_t values_cost(list values) except -1:
    """Return the estimated size of values. Shared objects are not counted."""
    cdef PyObject **items = PySequence_Fast_ITEMS(values)
    cdef int64_t cost = 0
    cdef Py_ssize_t i
    for i in range(PyList_GET_SIZE(values)):
        if Py_REFCNT(items[i]) > 1:
            continue
        value = <object>items[i]
        if type(value) is Packed:
            cost += PACKED_COST + PyBytes_GET_SIZE((<Packed>value).data)
        else:
            cost += groups_cost(value)
    return cost


cdef uint32_t range_of(tuple ranges, const uint8_t *key, size_t size) except? 0xffffffff:
    """Return how many of the ascending `ranges` are at most the key."""
    cdef size_t low = 0, high = PyTuple_GET_SIZE(ranges), middle
    cdef bytes first
    while low < high:
        middle = (low + high) // 2
        first = ranges[middle]
        if groups_compare_keys(<const uint8_t *><char *>first, len(first), key, size) <= 0:
            low = middle + 1
        else:
            high = middle
    return <uint32_t>low


@cython.final
@cython.no_gc
cdef class Pairs:
    """Pairs in insertion order: an index of the keys, and a log of their numbers and values."""

    cdef key_index index
    cdef index_log log
    cdef list values
    cdef int64_t used         # estimate of the bytes
    cdef PyObject **grouped   # after `group`: the values, sorted by the number of their key
    cdef uint32_t *ends       # of the values of each key in `grouped`

    def __cinit__(self):
        self.values = []

    def __dealloc__(self):
        index_free(&self.index)
        index_free_log(&self.log)
        self.ungroup()

    cdef uint32_t number(self, const uint8_t *key, size_t size) except? 0xffffffff:
        """Return the number of a key, which is added if it is new."""
        return self.find(key, size, index_hash(key, size))

    cdef inline uint32_t find(
        self, const uint8_t *key, size_t size, uint64_t key_hash
    ) except? 0xffffffff:
        cdef size_t before = self.index.count
        cdef int64_t number = index_find(&self.index, key, size, key_hash)
        if number < 0:
            raise MemoryError("no memory for a key")
        if self.index.count != before:
            self.used += KEY_COST + size + size // 4
        return <uint32_t>number

    cdef int append(self, uint32_t number, value, int64_t cost) except -1:
        if index_reserve_log(&self.log) < 0:
            raise MemoryError("no memory for a pair")
        PyList_Append(self.values, value)
        self.log.numbers[self.log.count] = number
        self.log.count += 1
        self.used += PAIR_COST + cost
        return 0

    cdef int group(self) except -1:
        self.grouped = <PyObject **>PyMem_Malloc((self.log.count + 1) * sizeof(PyObject *))
        self.ends = <uint32_t *>PyMem_Calloc(self.index.count + 1, sizeof(uint32_t))
        if self.grouped == NULL or self.ends == NULL:
            raise MemoryError("no memory to group a table")
        index_group(
            &self.log, PySequence_Fast_ITEMS(self.values), self.index.count, self.ends,
            self.grouped)
        return 0

    cdef void ungroup(self) noexcept:
        PyMem_Free(self.grouped)
        PyMem_Free(self.ends)
        self.grouped, self.ends = NULL, NULL

    cdef uint32_t first(self, size_t number) noexcept:
        return self.ends[number - 1] if number else 0

    # --- replacing the values, so that the old ones are freed as the new ones are made ---

    cdef int take_out(self) except -1:
        """Empty the log. The caller must `take` each key's values, which `grouped` owns."""
        cdef size_t at
        try:
            self.group()
        except MemoryError:
            self.ungroup()
            raise
        for at in range(self.log.count):
            Py_INCREF(<object>PySequence_Fast_ITEMS(self.values)[at])
        self.values = []
        index_free_log(&self.log)
        return 0

    cdef list take(self, size_t number):
        cdef size_t at, first = self.first(number)
        cdef list values = PyList_New(self.ends[number] - first)
        for at in range(first, self.ends[number]):
            PyList_SET_ITEM(values, at - first, <object>self.grouped[at])
        return values

    cdef int put_back(self, size_t number, list values) except -1:
        """Move values to the log."""
        for value in values:
            self.append(<uint32_t>number, value, 0)
        del values[:]
        return 0

    cdef Pairs without_empty_keys(self):
        cdef Pairs kept = Pairs()
        cdef size_t at, size
        for at in range(self.log.count):
            key = index_key(&self.index, self.log.numbers[at], &size)
            kept.append(kept.number(key, size), self.values[at], 0)
        return kept

    cdef int estimate(self) except -1:
        """Compute the estimate of the bytes anew."""
        self.used = KEY_COST * self.index.count + self.index.used + self.index.used // 4
        self.used += PAIR_COST * self.log.count + values_cost(self.values)
        return 0


@cython.final
@cython.no_gc
cdef class GroupTable:
    """Map from key to list of values in insertion order, bounded by an estimate of its memory."""

    cdef Pairs held
    cdef Folds folds          # None without an aggregation
    cdef dict exact_keys      # by canonical encoding, for the held keys in which the two differ
    cdef int64_t exact_cost
    cdef int codec
    cdef uint32_t partitions
    cdef int64_t memory_max
    cdef readonly int64_t limit
    cdef object packer        # made when needed: it holds 256 KiB
    cdef object last          # the value added last: the same object again costs nothing
    cdef groups_bytes scratch, key_scratch
    # The next call of feed resumes the record during which the table became full.
    cdef object suspended, suspended_records
    cdef Py_ssize_t suspended_at
    cdef readonly object failed_line, failed_key

    def __cinit__(self, partitions, memory, codec="text", aggregation=None):
        if not 0 < partitions < 1 << 31:
            raise ValueError(f"{partitions} partitions: there must be at least one")
        self.partitions = partitions
        self.memory_max = min(memory, PAIR_COST * 2 ** 31)  # pairs are numbered with 32 bits
        self.limit = self.memory_max
        self.codec = codec_number(codec)
        self.held, self.exact_keys = Pairs(), {}
        self.folds = None if aggregation is None else Folds(aggregation)
        self.failed_line = 0

    def __dealloc__(self):
        groups_free(&self.scratch)
        groups_free(&self.key_scratch)

    @property
    def keys(self):
        """Distinct keys held."""
        return self.held.index.count

    @property
    def pairs(self):
        """Pairs held."""
        return self.held.log.count

    @property
    def memory(self):
        """Estimate of the bytes held."""
        return self.held.used

    @property
    def full(self):
        """Return whether the estimate exceeds the limit."""
        return self.held.used > self.limit

    @property
    def can_combine(self):
        """Return whether `combine` may have something to do."""
        return self.folds is None or self.folds.has_partials

    def reserve(self, int64_t size):
        """Leave this many bytes of the limit to the caller, but at most half of it."""
        self.limit = self.memory_max - min(size, self.memory_max // 2)

    # --- adding ---

    cdef object pack(self, key, value):
        """A Packed of any value, or ValueTypeError."""
        cdef Packed packed = Packed.__new__(Packed)
        self.scratch.used = 0
        try:
            if groups_put(&self.scratch, value, 0) != GROUPS_OTHER:
                packed.data = PyBytes_FromStringAndSize(
                    <char *>self.scratch.bytes, self.scratch.used)
            else:
                if self.packer is None:
                    self.packer = new_packer(256 << 10)
                packed.data = self.packer.pack(value)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            self.packer = None  # one that raised may keep half a value
            raise bad_value(key, value, str(error)) from error
        return packed

    cdef object kept(self, key, value, int64_t *cost):
        """Return a value in the form that the table stores, and its estimated size."""
        cdef Py_ssize_t size
        if value is self.last:
            cost[0] = 0
            return value
        try:
            size = groups_cost(value)
        except UnicodeEncodeError:
            raise bad_value(key, value, "it holds a lone surrogate") from None
        if size < 0:
            value = self.pack(key, value)
            size = PACKED_COST + PyBytes_GET_SIZE((<Packed>value).data)
        if size > <Py_ssize_t>GROUPS_VALUE_MAX:
            why = f"it takes {size} bytes, and 1 GiB is the most"
            raise bad_value(key, value, why)
        if type(value) is not Packed:
            self.last = value
            if Py_REFCNT(<PyObject *>value) > SHARED_COUNT:
                size = 0
        cost[0] = size
        return value

    cdef inline const uint8_t *checked_key(self, key, size_t *size, bint *shortened) except NULL:
        """Return a key's canonical encoding, valid until the next call. Raises KeyTypeError."""
        cdef const uint8_t *data
        if PyUnicode_CheckExact(key) and PyUnicode_IS_ASCII(key) and self.codec in (TEXT, ANY):
            data = groups_utf8(key, size)
        else:
            data = key_bytes(self.codec, key, &self.key_scratch, size, shortened)
        if size[0] > KEY_BYTES_MAX:
            start = key[:20] if isinstance(key, (str, bytes)) else (<char *>data)[:20]
            raise wrong_key(start, f"it has {size[0]} bytes, and 64 MiB is the most")
        return data

    cdef bint add_key(self, const uint8_t *data, size_t size) except -1:
        """Add a key without a value, and return whether it is new."""
        self.flush()
        cdef size_t before = self.held.index.count
        cdef uint32_t number = self.held.number(data, size)
        if self.folds is not None:
            self.folds.of(self.held, number)
        return self.held.index.count != before

    cdef int keep_exact(self, bytes canonical, bytes exact) except -1:
        cdef int64_t cost = EXACT_COST + len(canonical) + len(exact)
        self.exact_keys[canonical] = exact
        self.exact_cost += cost
        self.held.used += cost
        return 0

    cdef object first_key(self, const uint8_t *data, size_t size):
        """Return the first key that was added with this canonical encoding."""
        exact = self.exact_keys.get((<char *>data)[:size]) if self.exact_keys else None
        if exact is not None:
            data, size = <const uint8_t *>PyBytes_AS_STRING(exact), PyBytes_GET_SIZE(exact)
        return decoded(self.codec, data, size)

    cdef inline int put(self, key, value) except -1:
        cdef int64_t cost
        cdef size_t size
        cdef bint shortened = False
        cdef const uint8_t *data = self.checked_key(key, &size, &shortened)
        cdef Number number
        if self.folds is None:
            value = self.kept(key, value, &cost)
            if shortened and self.add_key(data, size):
                self.keep_exact((<char *>data)[:size], encoded(self.codec, key, True))
            return self.held.append(self.held.number(data, size), value, cost)
        if data != self.key_scratch.bytes and self.folds.takes(value, &number):
            return self.folds.enqueue(self.held, key, data, size, &number)
        value = self.admitted(key, value, &cost)
        if shortened and self.add_key(data, size):
            self.keep_exact((<char *>data)[:size], encoded(self.codec, key, True))
        return self.store(PyBytes_FromStringAndSize(<const char *>data, size), value, cost)

    cdef inline object admitted(self, key, value, int64_t *cost):
        """Return a value of map in the form for `store`, and its estimated size."""
        cdef Number number
        if self.folds is not None and self.folds.takes(value, &number):
            cost[0] = 0
            return value
        return self.kept(key, value if self.folds is None else self.folds.partial(value), cost)

    cdef int store(self, bytes encoded, value, int64_t cost) except -1:
        cdef const uint8_t *key = <const uint8_t *>PyBytes_AS_STRING(encoded)
        cdef size_t size = PyBytes_GET_SIZE(encoded)
        cdef Number number
        if self.folds is None:
            return self.held.append(self.held.number(key, size), value, cost)
        if self.folds.takes(value, &number):
            return self.folds.enqueue(self.held, encoded, key, size, &number)
        return self.folds.log(self.held, self.held.number(key, size), value, cost)

    cdef int flush(self) except -1:
        return 0 if self.folds is None else self.folds.flush(self.held)

    cdef int put_whole(self, iterator) except -1:
        """Add the pairs of a record once all of them are there and can be added."""
        cdef int64_t cost
        cdef size_t size
        cdef list ready = []
        cdef bytes key
        cdef bint shortened
        for item in iterator:
            check_pair(item)
            shortened = False
            data = self.checked_key(item[0], &size, &shortened)
            key = PyBytes_FromStringAndSize(<const char *>data, size)
            value = self.admitted(item[0], item[1], &cost)
            exact = encoded(self.codec, item[0], True) if shortened else None
            ready.append((key, exact, value, cost))
        for key, exact, value, cost in ready:
            if exact is not None and self.add_key(<const uint8_t *><char *>key, len(key)):
                self.keep_exact(key, exact)
            self.store(key, value, cost)
        return 0

    def add(self, key, value):
        """Add one pair."""
        self.put(key, value)
        self.flush()

    # --- feeding ---

    cdef object resume(self, records, Py_ssize_t index):
        """The iterator of a record that filled the table, or None."""
        if self.suspended is None:
            return None
        if records is not self.suspended_records or index != self.suspended_at:
            raise RuntimeError(
                f"record {self.suspended_at} is half done: feed the same records from it on")
        iterator = self.suspended
        self.suspended = self.suspended_records = None
        return iterator

    def feed(
        self, map_function, str document, records, Py_ssize_t first=0, page=None, atomic=False,
        Py_ssize_t base=0,
    ):
        """Call map(document, record) for records[first:], adding what it yields; the next index."""
        cdef Page words = Page(page)
        cdef Py_ssize_t index = first, count = len(records)
        cdef bint all_or_nothing = atomic
        iterator = self.resume(records, first)
        try:
            while index < count:
                words.begin(base + index, self.held.index.count)
                if iterator is None:
                    iterator = pairs_of(map_function(document, records[index]))
                if all_or_nothing:
                    self.put_whole(iterator)
                elif not self.drain(iterator):
                    self.suspended, self.suspended_records = iterator, records
                    self.suspended_at = index
                    break
                iterator = None
                index += 1
                if self.held.used > self.limit:
                    break
        except BaseException:
            self.failed_line = line_of(iterator)
            raise
        finally:
            self.flush()
        words.end(self.held.index.count)
        return index

    cdef bint drain(self, iterator) except -1:
        """Add pairs until the iterator ends (True) or the table is full (False)."""
        for item in iterator:
            if PyTuple_CheckExact(item) and PyTuple_GET_SIZE(item) == 2:
                self.put(<object>PyTuple_GET_ITEM(item, 0), <object>PyTuple_GET_ITEM(item, 1))
            else:
                check_pair(item)
                self.put(item[0], item[1])
            if self.held.used > self.limit:
                return False
        return True

    # --- combining ---

    cdef list combined(self, function, size_t number, list values):
        """Call the job's combine for a key; return the new values in stored form."""
        cdef int64_t cost
        cdef size_t size
        cdef const uint8_t *data = index_key(&self.held.index, number, &size)
        cdef list result = []
        iterator = None
        key = self.first_key(data, size)
        values = [unpack((<Packed>v).data) if type(v) is Packed else v for v in values]
        try:
            iterator = pairs_of(function(key, values))
            for item in iterator:
                check_pair(item)
                if item[0] is not key and item[0] != key:
                    raise ValueError(
                        f"it yielded a pair of another key, {shown(item[0])}, but can only change "
                        f"values; write `yield key, value` with the key {shown(key)} that it "
                        "was called with"
                    )
                result.append(self.kept(key, item[1], &cost))
        except BaseException:
            self.failed_key, self.failed_line = (key,), line_of(iterator)
            raise
        return result

    def combine(self, function):
        """Replace the values of every key by what function(key, values) yields, key by key.

        A key with one value is left as it is: combine may be called any number of times.
        """
        cdef Pairs held = self.held
        cdef size_t number = 0
        cdef list values = []
        cdef bint emptied = False
        self.failed_key = None
        if self.folds is not None:
            self.folds.settle(held)
            self.folds.has_partials = False
        held.take_out()
        try:
            while number < held.index.count:
                values = held.take(number)
                number += 1
                if PyList_GET_SIZE(values) > 1:
                    values = self.combined(function, number - 1, values)
                emptied = emptied or PyList_GET_SIZE(values) == 0
                held.put_back(number - 1, values)
        finally:
            if number:
                held.put_back(number - 1, values)  # of the key that failed
            for number in range(number, held.index.count):
                held.put_back(number, held.take(number))
            held.ungroup()
            self.last = None
            if emptied:
                self.held = held.without_empty_keys()
            held = self.held
            held.estimate()
            held.used += self.exact_cost
            if self.folds is not None:
                held.used += self.folds.cost()

    # --- writing ---

    cdef int fill(self, index_item *items, partition, tuple ranges) except -1:
        """Describe every key: its encoding, its partition, its values."""
        cdef index_item *item
        cdef size_t number, size
        for number in range(self.held.index.count):
            item = items + number
            item.key = index_key(&self.held.index, number, &size)
            item.size = <uint32_t>size
            item.prefix = groups_prefix(item.key, size)
            item.first = self.held.first(number)
            item.count = self.held.ends[number] - item.first
            if ranges is not None:
                item.partition = range_of(ranges, item.key, size)
            elif partition is None:
                item.partition = fnv_partition(
                    fnv_continue(FNV_BASIS, item.key, size), self.partitions)
            else:
                item.partition = self.chosen(partition, item)
        return 0

    cdef uint32_t chosen(self, partition, index_item *item) except? 0xffffffff:
        key = PyBytes_FromStringAndSize(<const char *>item.key, item.size)
        try:
            number = partition(key, self.partitions)
            if not isinstance(number, int) or not 0 <= number < self.partitions:
                raise ValueError(
                    f"it returned {shown(number)}; return an int from 0 to {self.partitions - 1}, "
                    "for example `key[0] % partitions`"
                )
        except BaseException:
            self.failed_key, self.failed_line = (self.first_key(item.key, item.size),), 0
            raise
        return number

    cdef int write_exact(
        self, groups_builder *to, index_item *item, blocks_failure *failure
    ) except -1:
        """Append the record with the exact encoding of a key, if that is not the canonical one."""
        cdef bytes exact = self.exact_keys.get((<char *>item.key)[:item.size])
        if exact is None:
            return 0
        if groups_open_record(to, item.key, item.size, 1, failure) < 0:
            failed(failure)
        cdef size_t at = to.values.used
        append_byte(&to.values, MARK_EXACT)
        append(&to.values, <char *>exact, len(exact))
        if groups_count_value(to, at, 1, failure) < 0 or groups_close_record(to, failure) < 0:
            failed(failure)
        return 0

    cdef int write_item(
        self, groups_builder *to, index_item *item, blocks_failure *failure
    ) except -1:
        """Append the records of one key."""
        cdef PyObject **values = self.held.grouped + item.first
        cdef size_t i, count = item.count
        cdef size_t at
        if self.exact_keys:
            self.write_exact(to, item, failure)
        if groups_open_record(to, item.key, item.size, count, failure) < 0:
            failed(failure)
        for i in range(count):
            value = <object>values[i]
            at = to.values.used
            if type(value) is Packed:
                append(
                    &to.values, PyBytes_AS_STRING((<Packed>value).data),
                    PyBytes_GET_SIZE((<Packed>value).data))
            else:
                groups_put(&to.values, value, 0)
            if groups_count_value(to, at, count - i, failure) < 0:
                failed(failure)
        if groups_close_record(to, failure) < 0:
            failed(failure)
        return 0

    cdef list write_items(
        self, groups_builder *to, index_item *items, int64_t offset, blocks_failure *failure
    ):
        cdef index_item *item = items
        cdef index_item *end = items + self.held.index.count
        cdef uint32_t partition
        cdef int64_t begin
        cdef list segments = []
        for partition in range(self.partitions):
            begin = blocks_size(&to.output)
            to.header.partition = partition
            to.total = 0
            while item < end and item.partition == partition:
                if end - item > PREFETCH_ITEMS:
                    __builtin_prefetch(item[PREFETCH_ITEMS].key)
                    __builtin_prefetch(self.held.grouped + item[PREFETCH_ITEMS].first)
                self.write_item(to, item, failure)
                item += 1
            if groups_end_block(to, failure) < 0:
                failed(failure)
            size = <int64_t>blocks_size(&to.output) - begin
            segments.append((offset + begin, size, to.total))
        if blocks_flush(&to.output, failure) < 0:
            failed(failure)
        return segments

    def write_section(
        self, int fd, int64_t offset, job, task, attempt, partition=None, tuple ranges=None
    ):
        """Write all groups sorted by (partition, encoded key), and clear the table."""
        cdef size_t count = self.held.index.count
        cdef blocks_failure failure
        cdef groups_builder builder
        cdef index_item *items = <index_item *>PyMem_Malloc((count + 1) * sizeof(index_item))
        memset(&builder, 0, sizeof(builder))
        self.failed_key = None
        try:
            if items == NULL:
                raise MemoryError("no memory to sort a table")
            if ranges is not None and len(ranges) >= self.partitions:
                raise ValueError(f"{len(ranges)} ranges for {self.partitions} partitions")
            if self.folds is not None:
                self.folds.settle(self.held)
            self.held.group()
            self.fill(items, partition, ranges)
            with nogil:
                index_sort(items, count, 0)
            if groups_open_builder(
                    &builder, fd, offset, described(job, task, attempt, 0), &failure) < 0:
                failed(&failure)
            segments = self.write_items(&builder, items, offset, &failure)
        finally:
            groups_close_builder(&builder)
            PyMem_Free(items)
            self.held.ungroup()
        self.held, self.last, self.exact_keys, self.exact_cost = Pairs(), None, {}, 0
        if self.folds is not None:
            self.folds.clear()
        return segments
