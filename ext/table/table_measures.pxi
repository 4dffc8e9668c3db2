# The figures of a row that depend on totals: frequency per million, log-likelihood and log ratio,
# and the scores of a collocation.

cdef enum:
    SIZES = 8  # n-grams have 1 to 8 words, and each size can have its own total

cdef struct Measures:
    bint by_size
    bint compares
    bint collocations
    uint64_t totals[SIZES]
    uint64_t other_totals[SIZES]

cdef struct Limits:
    uint64_t min_count
    uint64_t min_documents


cdef inline bint is_within(const Limits *limits, const Row *row) noexcept nogil:
    return row.count >= limits.min_count and row.other >= limits.min_documents


cdef Measures measures_of(bint by_size, totals, other_totals, bint collocations):
    cdef Measures measures
    memset(&measures, 0, sizeof(measures))
    measures.by_size, measures.compares = by_size, other_totals is not None
    measures.collocations = collocations
    if totals is not None:
        measures.totals = totals
    if other_totals is not None:
        measures.other_totals = other_totals
    return measures


cdef inline size_t size_count(const Measures *measures) noexcept nogil:
    """Return the number of totals that are in use."""
    return <size_t>SIZES if measures.by_size else 1


cdef inline size_t size_of(const Measures *measures, const Row *row) noexcept nogil:
    """Return the index in `totals` for a row: its number of spaces with `by_size`, or else 0."""
    cdef size_t spaces = 0, at
    if measures.by_size:
        for at in range(row.length):
            spaces += row.word[at] == c' '
    return min(spaces, <size_t>SIZES - 1)


cdef inline double per_million(double count, double total) noexcept nogil:
    return count * 1e6 / total if total else 0


cdef inline double log_likelihood(double a, double b, double total_a,
                                  double total_b) noexcept nogil:
    """Return the log-likelihood G2 (Rayson and Garside, 2000) of a word with the counts `a` and `b`
    in two corpora. It is negative if the word is relatively rarer in the first."""
    cdef double share = (a + b) / (total_a + total_b), half = 0
    if a:
        half += a * log(a / (total_a * share))
    if b:
        half += b * log(b / (total_b * share))
    if half <= 0 or a * total_b == b * total_a:  # any other result would be a rounding error
        return 0
    return 2 * half if a * total_b > b * total_a else -2 * half


cdef inline double log_ratio(double a, double b, double total_a, double total_b) noexcept nogil:
    """Return Hardie's log ratio. A missing word gets half the lowest frequency that a word can have
    in the larger corpus, so that it is rarer than any word that occurs."""
    cdef double missing = 0.5 / max(total_a, total_b, 1.0)
    return log2((a / total_a if a else missing) / (b / total_b if b else missing))


cdef inline PairCounts pair_counts(uint64_t pair, uint64_t first, uint64_t second) noexcept nogil:
    return PairCounts(pair, min(first, second), max(first, second))


cdef inline size_t read_counts(const Row *row, PairCounts *counts) noexcept nogil:
    """Parse the text `FIRST SECOND RARER_COUNT COMMONER_COUNT` of a collocation. Returns the length
    of `FIRST SECOND`, or 0 if the text is malformed."""
    counts[0] = PairCounts(row.count, 0, 0)
    cdef const char *end = number_before(row.word, row.word + row.length, &counts.commoner)
    if end is not NULL:
        end = number_before(row.word, end, &counts.rarer)
    return end - row.word if end is not NULL and 0 < counts.pair <= counts.rarer else 0


cdef inline bint are_equal(const PairCounts *a, const PairCounts *b) noexcept nogil:
    return a.pair == b.pair and a.rarer == b.rarer and a.commoner == b.commoner


cdef inline double cell_term(double observed, double excess, double margins,
                             double total) noexcept nogil:
    """Return observed * log(observed / expected) for a cell of a contingency table.

    `margins` is the product of the sums of the cell's row and column, and `excess` is
    `observed * total - margins`. If observed / expected is near 1, the series of log((1 + x) / (1 -
    x)) is faster and more precise than `log`.
    """
    if fabs(excess) * 8 >= margins:
        return observed * log(observed * total / margins) if observed else 0
    cdef double x = excess / (2 * margins + excess), y = x * x
    cdef double rest = 1.0 / 7 + y * (1.0 / 9 + y * (1.0 / 11))
    return 2 * observed * x * (1 + y * (1.0 / 3 + y * (1.0 / 5 + y * rest)))


cdef inline uint64_t pair_rank(const PairCounts *counts, uint64_t words) noexcept nogil:
    """Return the sort key (*rank*) of a pair of words in a corpus of `words` words.

    The higher the pair's log-likelihood G2 (Dunning, 1993), the smaller the rank. The rank contains
    the bits of G2, and `score_of` recovers them.
    """
    # In a text such as "a a a", the count of pairs with neither word would be negative. The total
    # is then raised to make that count 0.
    cdef double total = max(words, counts.rarer + counts.commoner - counts.pair)
    cdef double a = counts.rarer, b = counts.commoner, both = counts.pair
    cdef double only_a = a - both, only_b = b - both, neither = total - a - only_b
    cdef double excess = both * neither - only_a * only_b
    cdef double score = 2 * (
        cell_term(both, excess, a * b, total)
        + cell_term(only_a, -excess, a * (total - b), total)
        + cell_term(only_b, -excess, (total - a) * b, total)
        + cell_term(neither, excess, (total - a) * (total - b), total))
    cdef uint64_t bits = 0
    if score > 0:
        memcpy(&bits, &score, 8)
    # Pairs that are rarer than chance sort after all others, and among them the highest score comes
    # last.
    return <uint64_t>INT64_MAX - bits if excess >= 0 else <uint64_t>INT64_MAX + 1 + bits


cdef inline double score_of(uint64_t rank) noexcept nogil:
    """Return the log-likelihood that `pair_rank` has encoded in a rank."""
    cdef uint64_t middle = INT64_MAX
    cdef uint64_t bits = middle - rank if rank <= middle else rank - middle - 1
    cdef double score
    memcpy(&score, &bits, 8)
    return score


cdef inline double pmi(const PairCounts *counts, double words) noexcept nogil:
    return log2(counts.pair * words / (<double>counts.rarer * counts.commoner))


cdef inline double log_dice(const PairCounts *counts) noexcept nogil:
    """Return the logDice of Rychlý (2008)."""
    return 14 + log2(2.0 * counts.pair / (counts.rarer + counts.commoner))


cdef inline uint64_t rank_of(const Measures *measures, const Row *row) noexcept nogil:
    """Return the sort key (*rank*) of a row. Within a group, rows with smaller ranks come first."""
    cdef uint64_t bits = row.count
    cdef double keyness
    cdef size_t size
    cdef PairCounts counts
    if measures.collocations:
        read_counts(row, &counts)
        return pair_rank(&counts, measures.totals[0])
    if measures.compares:
        size = size_of(measures, row)
        keyness = fabs(log_likelihood(
            row.count, row.other, measures.totals[size], measures.other_totals[size]))
        memcpy(&bits, &keyness, 8)  # positive doubles sort like their bits
    return ~bits
