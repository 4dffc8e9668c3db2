# Sorts the pairs of a part by their log-likelihood, for which it joins them with the vocabulary.
#
# Pairs and vocabulary have the same order, so first words are found by reading both side by side.
# Second words are looked up in a hash table. If that would be too large, the vocabulary is divided
# into buckets by the hashes of its words, and the pairs by those of their second words.

cdef enum:
    STAGED_PAIRS = 64  # whose slots are prefetched together
    COUNTS_BYTES_MAX = 42  # that `put_count` writes for two numbers
    VOCABULARY_BYTES_MIN = 262144
    DIRECT_RUNS_MAX = 8

cdef struct Pair:
    Row row
    size_t second_start  # in its text
    uint64_t first_count

cdef struct StagedPair:
    Pair pair
    size_t offset  # of its text in `staged_text`
    Slot *home
    PairCounts counts


cdef inline Row second_word(const Pair *pair) noexcept nogil:
    return Row(pair.row.word + pair.second_start, pair.row.length - pair.second_start, 0, 0)


cdef inline char *put_count(char *place, uint64_t count) noexcept nogil:
    place[0] = c' '
    return put_decimal(place + 1, count)


@cython.final
cdef class PairSorter:
    cdef Limits limits
    cdef Sorter sorter
    cdef RunWriter output
    cdef Progress progress
    cdef Merge part
    cdef Merge first_words
    cdef Vocabulary second_words
    cdef StagedPair staged[STAGED_PAIRS]
    cdef size_t staged_count
    cdef Bytes staged_text

    cdef int sort(self, vocabulary, uint64_t words) except -1:
        """Write the runs. The hash table takes up to half of the memory of the sorter."""
        cdef Pair pair
        needed = words * SLOT_BYTES_PER_WORD + os.path.getsize(vocabulary)
        count = 1 + needed // max(self.sorter.memory // 2, VOCABULARY_BYTES_MIN)
        self.sorter.memory -= min(needed // count, self.sorter.memory // 2)
        self.first_words = merge_of(whole_files([vocabulary]), WINDOW_BYTES_MAX, NULL)
        self.staged_text = Bytes()
        if count > 1:
            self.sort_buckets(self.divide_words(vocabulary, count), self.divide_pairs(count))
        else:
            self.second_words = Vocabulary(vocabulary, words)
            with nogil:
                while self.find_pair(&pair):
                    self.stage(&pair)
                    self.leave_row()
                self.sort_staged()
        with nogil:
            return self.output.add_sorted(self.sorter)

    cdef inline int find_pair(self, Pair *pair) except -1 nogil:
        """Go to the part's next pair within the limits; return whether there is one."""
        cdef Reader *reader = self.part.first
        cdef Row first
        while reader.line == ROW:
            first = reader.row
            first.length = first_word_length(first.word, first.length)
            if first.length < reader.row.length and is_within(&self.limits, &reader.row):
                pair[0] = Pair(reader.row, first.length + 1, self.count_of_first(&first))
                return True
            self.leave_row()
        return damaged(reader) if reader.line == GROUP else 0

    cdef inline int leave_row(self) except -1 nogil:
        advance(self.part.first)
        return self.progress.add_row()

    cdef inline uint64_t count_of_first(self, const Row *word) except? 0 nogil:
        cdef Reader *reader = self.first_words.first
        while reader.line == ROW and not is_same_word(&reader.row, word):
            advance(reader)
        return reader.row.count if reader.line == ROW else damaged(self.part.first)

    cdef list divide_words(self, vocabulary, size_t count):
        cdef Buckets buckets = Buckets(f"{self.sorter.folder}/words", count, self.sorter.memory)
        cdef Merge words = merge_of(whole_files([vocabulary]), WINDOW_BYTES_MAX, NULL)
        with nogil:
            while words.first.line == ROW:
                buckets.add(&words.first.row, &words.first.row)
                advance(words.first)
        return buckets.finish()

    cdef list divide_pairs(self, size_t count):
        """Write the buckets of the pairs, whose texts are `FIRST SECOND FIRST_COUNT` there."""
        cdef Buckets buckets = Buckets(f"{self.sorter.folder}/pairs", count, self.sorter.memory)
        cdef Bytes text = Bytes()
        cdef Pair pair
        cdef Row second
        with nogil:
            while self.find_pair(&pair):
                second, text.size = second_word(&pair), 0
                text.add_padded(pair.row.word, pair.row.length)
                text.add_byte(c' ')
                text.add_decimal(pair.first_count)
                pair.row.word, pair.row.length = text.data, text.size
                buckets.add(&pair.row, &second)
                self.leave_row()
        return buckets.finish()

    cdef int sort_buckets(self, list word_files, list pair_files) except -1:
        cdef Merge pairs
        for (words_path, words), (pairs_path, _) in zip(word_files, pair_files):
            self.second_words = None  # frees its memory first
            self.second_words = Vocabulary(words_path, words)
            pairs = merge_of(whole_files([pairs_path]), WINDOW_BYTES_MAX, NULL)
            with nogil:
                self.stage_bucket(pairs.first)
                self.sort_staged()
                self.empty_sorter()  # it needs its rows in the order of their words
            os.unlink(words_path)
            os.unlink(pairs_path)
            self.progress.send()
        return 0

    cdef int stage_bucket(self, Reader *reader) except -1 nogil:
        cdef Pair pair
        cdef const char *end
        while reader.line == ROW:
            pair.row = reader.row
            end = number_before(pair.row.word, pair.row.word + pair.row.length, &pair.first_count)
            if end is NULL:
                return damaged(reader)
            pair.row.length = end - pair.row.word
            pair.second_start = first_word_length(pair.row.word, pair.row.length - 1) + 1
            self.stage(&pair)
            advance(reader)
        return 0

    cdef inline int stage(self, const Pair *pair) except -1 nogil:
        """Keep a pair, with room for both counts, until its second word's slot is in the cache."""
        cdef Row second = second_word(pair)
        cdef StagedPair *staged = self.staged + self.staged_count
        staged.pair, staged.offset = pair[0], self.staged_text.size
        staged.home = self.second_words.home_of(&second)
        __builtin_prefetch(staged.home)
        self.staged_text.add_padded(pair.row.word, pair.row.length)
        self.staged_text.extend(COUNTS_BYTES_MAX)
        self.staged_count += 1
        if self.staged_count == STAGED_PAIRS or self.staged_text.size >= RUN_BUFFER_BYTES:
            self.sort_staged()
        return 0

    cdef int sort_staged(self) except -1 nogil:
        """Add the staged pairs to the sorter. Short loops let the processor overlap them."""
        cdef uint64_t ranks[STAGED_PAIRS]
        cdef size_t at
        for at in range(self.staged_count):
            self.add_counts(self.staged + at)
        for at in range(self.staged_count):
            ranks[at] = pair_rank(&self.staged[at].counts, self.sorter.measures.totals[0])
        for at in range(self.staged_count):
            if self.sorter.store(&self.staged[at].pair.row, ranks[at]):
                self.empty_sorter()
        self.staged_count = self.staged_text.size = 0
        return 0

    cdef inline int add_counts(self, StagedPair *staged) except -1 nogil:
        """Look up the second word of a pair, and add the counts of both words to its text."""
        cdef Row *row = &staged.pair.row
        cdef char *text = self.staged_text.data + staged.offset
        row.word = text
        cdef Row second = second_word(&staged.pair)
        cdef uint64_t second_count = self.second_words.find(&second, staged.home).count
        if not second_count:
            return damaged(self.part.first)
        cdef PairCounts counts = pair_counts(row.count, staged.pair.first_count, second_count)
        staged.counts = counts
        row.length = put_count(put_count(text + row.length, counts.rarer), counts.commoner) - text
        return 0

    cdef int empty_sorter(self) except -1 nogil:
        """Write its rows. The first few times they are runs of the table, which saves a merge."""
        with gil:
            if len(self.output.runs) >= DIRECT_RUNS_MAX:
                self.sorter.spill()
                self.sorter.has_cutoff = False  # a later row may win a tie
                return 0
        self.output.add_sorted(self.sorter)
        with gil:
            return self.output.end_run()
