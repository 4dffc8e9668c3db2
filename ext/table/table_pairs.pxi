# Sorts the pairs of words in one output file (*part*) of a word count by their log-likelihood. That
# score needs the counts of both words, which come from the *vocabulary*: a file of all single
# words.
#
# The pairs and the vocabulary are both sorted by word, so first words are found by reading the two
# side by side. Second words are looked up in a hash table. If that table would be too large, the
# vocabulary is divided into buckets by the hash of each word, and the pairs by the hash of their
# second word.

cdef enum:
    STAGED_PAIRS = 64  # pairs whose slots in the hash table are prefetched together
    COUNTS_BYTES_MAX = 42  # the most that two calls of `put_count` write
    VOCABULARY_BYTES_MIN = 262144
    DIRECT_RUNS_MAX = 8

cdef struct Pair:
    Row row
    size_t second_start  # offset of the second word in `row.word`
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
        """Score and sort the part's pairs, and write them as runs. The hash table of the vocabulary
        takes up to half of the sorter's memory."""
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
        """Advance to the part's next pair that reaches the minimum counts, and store it in `pair`.
        Returns whether there is one."""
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
        """Divide the pairs into `count` files by the hash of their second word, and return the path
        and number of rows of each. A pair is written as `FIRST SECOND FIRST_COUNT`."""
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
            self.second_words = None  # free the previous table before building the next
            self.second_words = Vocabulary(words_path, words)
            pairs = merge_of(whole_files([pairs_path]), WINDOW_BYTES_MAX, NULL)
            with nogil:
                self.stage_bucket(pairs.first)
                self.sort_staged()
                self.empty_sorter()  # the next bucket starts the order of words again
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
        """Queue a pair for `sort_staged`, and prefetch the slot of its second word. The pair's text
        is copied, with room to append the counts of both words."""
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
        """Score the queued pairs, and add them to the sorter. Each step has its own short loop, so
        that the processor can work on several pairs at once."""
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
        """Write out the sorter's rows. The first DIRECT_RUNS_MAX times, they become a run of the
        output, which saves a merge. After that, they go to the sorter's temporary files."""
        with gil:
            if len(self.output.runs) >= DIRECT_RUNS_MAX:
                self.sorter.spill()
                self.sorter.has_cutoff = False  # a later row may win a tie
                return 0
        self.output.add_sorted(self.sorter)
        with gil:
            return self.output.end_run()
