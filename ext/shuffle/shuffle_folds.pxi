# Built-in aggregations, such as sums. A number that map yields is added to the accumulator (`fold`)
# of its key, instead of being appended to the table's log of pairs.
#
# `settle` moves the accumulators to the log, as the partial results that
# engine/mapreduce/aggregations.py defines. That module also handles the values that no accumulator
# can take.

cdef enum:
    NO_FOLD, FOLD_SUM, FOLD_COUNT, FOLD_MEAN, FOLD_LARGEST, FOLD_SMALLEST, FOLD_DISTINCT
    FOLD_COST = 40 + PAIR_COST + 32  # bytes of an accumulator and of the pair that it becomes
    # factor on a heap's bytes, to cover the pairs that its items become
    ITEM_COST_FACTOR = 5
    QUEUE_PAIRS = 32

cdef enum:
    NO_NUMBER, WHOLE, REAL

cdef struct Number:
    int kind
    int64_t integer
    double real

cdef struct QueuedPair:
    const uint8_t *key
    size_t size
    uint64_t key_hash
    Number number

FOLDS = ("", "sum", "count", "mean", "largest", "smallest", "distinct")


@cython.final
@cython.no_gc
cdef class Folds:
    """Accumulators of the keys of one `Pairs`."""

    cdef fold_array array
    cdef key_index seen       # for FOLD_DISTINCT: each (key number, value) that is in the log
    cdef groups_bytes scratch
    cdef int kind
    cdef size_t most
    cdef int64_t expansion
    cdef bint has_items
    cdef object partial
    cdef bint has_partials    # the log may have values that `combine` can join
    cdef QueuedPair queue[QUEUE_PAIRS]
    cdef list queued_keys     # keeps alive the keys that `queue` points to
    cdef size_t queued

    def __cinit__(self, aggregation):
        self.kind, self.most = FOLDS.index(aggregation.kernel), aggregation.size
        self.expansion = aggregation._engine_expansion
        self.has_items = self.kind in (FOLD_LARGEST, FOLD_SMALLEST)
        self.partial, self.queued_keys = aggregation.partial, [None] * QUEUE_PAIRS

    def __dealloc__(self):
        self.clear()
        groups_free(&self.scratch)

    cdef void clear(self) noexcept:
        fold_free(&self.array, self.has_items)
        index_free(&self.seen)
        self.has_partials = False

    cdef int64_t cost(self) noexcept:
        """Return the estimated bytes of the accumulators after `settle`."""
        return FOLD_COST * self.array.count + KEY_COST * self.seen.count + self.seen.used

    cdef inline bint takes(self, value, Number *number) noexcept:
        """Return whether an accumulator can take `value`. If so, convert it into `number`."""
        cdef int overflow
        if value is None or self.kind == FOLD_COUNT:
            number.kind = NO_NUMBER
            return True
        if self.kind == NO_FOLD or self.kind == FOLD_DISTINCT:
            return False
        if type(value) is float:
            number.kind, number.real = REAL, PyFloat_AS_DOUBLE(value)
            return fabs(number.real) <= FOLD_FLOAT_MAX
        if type(value) is not int:
            return False
        number.kind, number.integer = WHOLE, long_or_overflow(value, &overflow)
        return not overflow and (
            not self.has_items or -FOLD_RANKED_MAX <= number.integer <= FOLD_RANKED_MAX)

    cdef inline fold *of(self, Pairs held, uint32_t key) except NULL:
        if key == self.array.count:
            held.used += FOLD_COST
        cdef fold *one = fold_of(&self.array, key)
        if one == NULL:
            raise MemoryError("no memory for a key")
        return one

    cdef inline int enqueue(
        self, Pairs held, owner, const uint8_t *key, size_t size, const Number *number
    ) except -1:
        """Queue a pair for its accumulator. Pairs are added in batches, so that their cache misses
        overlap.

        `owner` is the object that holds the bytes of the key.
        """
        cdef QueuedPair *pair = self.queue + self.queued
        pair.key, pair.size, pair.number = key, size, number[0]
        pair.key_hash = index_prefetch(&held.index, key, size)
        self.queued_keys[self.queued] = owner
        self.queued += 1
        if self.queued == QUEUE_PAIRS or size > RUNS_BLOCK_BYTES:
            self.flush(held)
        return 0

    cdef int flush(self, Pairs held) except -1:
        """Add the queued pairs to their accumulators, and empty the queue."""
        cdef uint32_t keys[QUEUE_PAIRS]
        cdef size_t at, count = self.queued
        self.queued = 0
        for at in range(count):
            keys[at] = held.find(self.queue[at].key, self.queue[at].size, self.queue[at].key_hash)
            __builtin_prefetch(self.of(held, keys[at]))
        for at in range(count):
            self.add(held, keys[at], &self.queue[at].number)
        return 0

    cdef inline int add(self, Pairs held, uint32_t key, const Number *number) except -1:
        cdef fold *one = self.array.folds + key
        if number.kind == NO_NUMBER:
            one.count += self.kind == FOLD_COUNT
        elif self.has_items:
            self.rank(held, one, number)
        else:
            while not (
                fold_add_float(one, number.real) if number.kind == REAL
                else fold_add_integer(one, number.integer)
            ):
                self.take_out(held, key)
                self.has_partials = True
        return 0

    cdef int rank(self, Pairs held, fold *one, const Number *number) except -1:
        cdef int sign = 1 if self.kind == FOLD_LARGEST else -1
        cdef fold_item item
        item.number = sign * (number.real if number.kind == REAL else <double>number.integer)
        item.is_float = sign * (number.kind == REAL)
        cdef int64_t grown = fold_rank(one, item, self.most)
        if grown < 0:
            raise MemoryError("no memory for a value")
        held.used += ITEM_COST_FACTOR * grown
        return 0

    cdef int log(self, Pairs held, uint32_t number, value, int64_t cost) except -1:
        """Append a partial result to the log, for the key with this `number`. With FOLD_DISTINCT,
        skip a value that the key already has."""
        cdef size_t before = self.seen.count
        self.of(held, number).is_logged = True
        if self.kind != FOLD_DISTINCT:
            self.has_partials = True
            if type(value) is Packed:
                cost += self.expansion * PyBytes_GET_SIZE((<Packed>value).data)
            return held.append(number, value, cost)
        self.scratch.used = 0
        append(&self.scratch, &number, sizeof(number))
        append(&self.scratch, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
        if index_number(&self.seen, self.scratch.bytes, self.scratch.used) < 0:
            raise MemoryError("no memory for a value")
        if self.seen.count != before:
            held.append(number, value, cost + KEY_COST + self.scratch.used)
        return 0

    # --- partial results ---

    cdef int settle(self, Pairs held) except -1:
        """Move the accumulators to the log, so that each key has a value there."""
        cdef size_t number
        cdef int64_t used = held.used  # restored below, since it already includes these values
        for number in range(self.array.count):
            if self.array.folds[number].count:
                self.take_out(held, number)
            elif not self.array.folds[number].is_logged:
                held.append(number, None, 0)
                self.array.folds[number].is_logged = True
        held.used = used
        return 0

    cdef int take_out(self, Pairs held, uint32_t number) except -1:
        cdef fold *one = self.array.folds + number
        cdef size_t at
        cdef double item
        if self.kind == FOLD_COUNT:
            held.append(number, one.count, 0)
        elif self.has_items:
            for at in range(one.count):
                item = one.items[at].number * (1 if self.kind == FOLD_LARGEST else -1) + 0.0
                if one.items[at].is_float:
                    held.append(number, item, 0)
                else:
                    held.append(number, <int64_t>item, 0)
        elif self.kind == FOLD_MEAN:
            held.append(number, self.packed((one.count, *exact_parts(one))), PACKED_COST)
        elif not one.has_float and fold_is_small(one):
            held.append(number, <int64_t>fold_low(one), 0)
        else:
            for part in exact_parts(one):
                held.append(number, part if type(part) is float else self.packed(part), PACKED_COST)
        one.is_logged = True
        fold_reset(one, self.has_items)
        return 0

    cdef Packed packed(self, value):
        cdef Packed packed = Packed.__new__(Packed)
        self.scratch.used = 0
        if groups_put(&self.scratch, value, 0) == GROUPS_OTHER:
            packed.data = new_packer(256).pack(value)
        else:
            packed.data = PyBytes_FromStringAndSize(<char *>self.scratch.bytes, self.scratch.used)
        return packed
