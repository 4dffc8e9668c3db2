# The *vocabulary* has the counts of single words, which are needed to score pairs of words.
# `Vocabulary` is its hash table. If that would exceed the memory, `Buckets` divides the words into
# several files.

cdef enum:
    PREFIX_BYTES = 16
    SLOT_BYTES_PER_WORD = 64  # half of the slots stay empty

cdef struct Slot:
    Key prefix  # the whole word, if that is shorter than PREFIX_BYTES
    uint64_t count  # 0 if the slot is empty
    size_t offset  # where a word of PREFIX_BYTES or more is in `long_words`


cdef inline size_t first_word_length(const char *text, size_t length) noexcept nogil:
    return table_find_any(text, text + length, b"    ") - text


cdef inline bint is_same_word(const Row *a, const Row *b) noexcept nogil:
    if a.length != b.length or table_prefix(a.word, a.length) != table_prefix(b.word, b.length):
        return False
    return a.length <= PREFIX_BYTES or not memcmp(a.word, b.word, a.length)


cdef inline uint64_t hash_of(const Row *word) noexcept nogil:
    cdef uint64_t mixed = 0
    cdef size_t at = 0
    while at < word.length:
        mixed = table_mix(mixed, table_prefix(word.word + at, word.length - at))
        at += PREFIX_BYTES
    return mixed


@cython.final
cdef class Vocabulary:
    """Hash table from word to count, loaded from a file with `words` rows. Most lookups touch only
    one cache line."""

    cdef Bytes slots
    cdef size_t slot_count
    cdef Bytes long_words  # the words that do not fit in a slot, each followed by a newline

    def __cinit__(self, path, size_t words):
        cdef Merge lines = merge_of(whole_files([path]), WINDOW_BYTES_MAX, NULL)
        self.slots, self.long_words = Bytes(), Bytes()
        self.slot_count = words * SLOT_BYTES_PER_WORD // sizeof(Slot) + 2
        self.slots.map(self.slot_count * sizeof(Slot))  # filled with zeros
        with nogil:
            while lines.first.line == ROW and words:
                self.insert(&lines.first.row)
                advance(lines.first)
                words -= 1
        if lines.first.line != END:
            damaged(lines.first)

    cdef inline int insert(self, const Row *word) except -1 nogil:
        cdef Slot *slot = self.find(word, self.home_of(word))
        slot[0] = Slot(table_prefix(word.word, word.length), word.count, self.long_words.size)
        if word.length >= PREFIX_BYTES:
            self.long_words.add_padded(word.word, word.length)
            self.long_words.add_byte(c'\n')
        return 0

    cdef inline Slot *home_of(self, const Row *word) noexcept nogil:
        """Return the slot at which the search for a word begins."""
        return <Slot *>self.slots.data + <size_t>(<Key>hash_of(word) * self.slot_count >> 64)

    cdef inline Slot *find(self, const Row *word, Slot *slot) noexcept nogil:
        """Return the slot of a word, or an empty one. The search begins at `slot`, its home."""
        cdef Key prefix = table_prefix(word.word, word.length)
        cdef Slot *first = <Slot *>self.slots.data
        while slot.count:
            if slot.prefix == prefix and (word.length < PREFIX_BYTES or self.has_long(slot, word)):
                break
            slot = first if slot + 1 == first + self.slot_count else slot + 1
        return slot

    cdef bint has_long(self, const Slot *slot, const Row *word) noexcept nogil:
        cdef const char *text = self.long_words.data + slot.offset
        cdef Row stored = Row(text, table_line_end(text) - text, 0, 0)
        return is_same_word(&stored, word)


@cython.final
cdef class Buckets:
    """Divides rows by a hash into the files `PATH-0`, `PATH-1` and so on. Each file keeps the order
    in which its rows were added."""

    cdef list paths
    cdef list buffers
    cdef Bytes addresses  # of the buffers, for use without the GIL
    cdef Bytes row_counts
    cdef size_t count
    cdef size_t buffer_bytes

    def __cinit__(self, path, size_t count, uint64_t memory):
        self.count, self.paths = count, [f"{path}-{number}" for number in range(count)]
        self.buffer_bytes = min(max(memory // 4 // count, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
        self.buffers = [Bytes() for _ in self.paths]
        self.addresses, self.row_counts = Bytes(), Bytes()
        for buffer in self.buffers:
            (<void **>self.addresses.extend(sizeof(void *)))[0] = <void *>buffer
        memset(self.row_counts.extend(count * sizeof(size_t)), 0, count * sizeof(size_t))

    cdef inline int add(self, const Row *row, const Row *word) except -1 nogil:
        """Add `row` to the file that the hash of `word` selects. This uses the low half of the
        hash, because `Vocabulary` selects its slots by the high half."""
        cdef size_t bucket = <uint64_t><uint32_t>hash_of(word) * self.count >> 32
        cdef void *buffer = (<void **>self.addresses.data)[bucket]
        (<size_t *>self.row_counts.data)[bucket] += 1
        add_line(<Bytes>buffer, row)
        return self.flush(bucket) if (<Bytes>buffer).size >= self.buffer_bytes else 0

    cdef int flush(self, size_t bucket) except -1 with gil:
        with open(self.paths[bucket], "ab") as file:
            file.write(self.buffers[bucket])
        self.buffers[bucket] = buffer = Bytes()  # a long word may have enlarged the old one
        (<void **>self.addresses.data)[bucket] = <void *>buffer
        return 0

    cdef list finish(self):
        """Return the path and the number of rows of each file."""
        for bucket in range(self.count):
            self.flush(bucket)
        return [(path, (<size_t *>self.row_counts.data)[at]) for at, path in enumerate(self.paths)]
