/* The log of an n-gram table: the ids of all words in the order of the text.
 *
 * Most n-grams of a section are distinct, so a hash table would cost a cache miss for each and save
 * little. Instead they are counted when the table is written as a section of a run file: each
 * n-gram becomes a record, and sorting brings equal ones together. The log's memory has two halves.
 * The ids are in the first half, and the records go to the second. The first half then serves as
 * scratch space for sorting. */
#ifndef ENGINE_NGRAM_LOG_H
#define ENGINE_NGRAM_LOG_H
#include "ngram_vocabulary.h"

#define NGRAM_SIZE_MAX 8
#define NGRAM_WIDTH_MAX (NGRAM_SIZE_MAX + 1)
#define NGRAM_LOG_BYTES_MIN ((size_t)128 << 10) /* enough for one batch, if n-grams have one size */

/* Flags that are added to the id of a word. A *chain* is a series of words without a break. */
#define NGRAM_BEGINS_DOCUMENT (1u << ID_BITS)
#define NGRAM_BEGINS_CHAIN (2u << ID_BITS)
#define NGRAM_ENDS_HERE (4u << ID_BITS) /* the word is the last one of an n-gram */
#define NGRAM_ID_MASK (NGRAM_BEGINS_DOCUMENT - 1)

/* The layout of the record by which an n-gram is sorted. A word is represented by its *rank*: its
 * position in the sorted vocabulary.
 *
 * A record has `width` fields of 32 bits. The last two fields are its 64-bit *head*, which holds
 * the partition and then the ranks of the first `head_ranks` words, at least two. The other ranks
 * have a field each, in reverse order before the head. A shorter n-gram is padded with the empty
 * word.
 *
 * If documents are counted, the number of the n-gram's document is the least significant part of
 * the record. It takes the lowest `document_bits` of the head if the whole record fits there, and
 * otherwise an extra first field. */
typedef struct {
    size_t width, head_ranks, document_fields;
    unsigned rank_bits, head_bits, document_bits;
    uint32_t document_mask; /* for the first field; 0 if documents are not counted */
} ngram_layout;

/* Return how many bits are needed for any number below `count`, but at least 1. */
static inline unsigned bits_below(size_t count) {
    return count > 2 ? 64 - (unsigned)__builtin_clzll(count - 1) : 1;
}

/* Return the layout for n-grams of up to `size` words, with `words` distinct words and `documents`
 * documents. `documents` is 0 if they are not counted. Larger counts never give a smaller width. */
static ngram_layout ngram_layout_for(size_t size, size_t words, uint32_t partitions, size_t documents) {
    unsigned rank_bits = bits_below(words), partition_bits = bits_below(partitions);
    if (rank_bits > RANK_BITS_MAX) rank_bits = RANK_BITS_MAX;
    unsigned ranks = (64 - partition_bits) / rank_bits;
    if (ranks > size) ranks = (unsigned)size;
    ngram_layout layout = {2 + size - ranks, ranks, 0, rank_bits, partition_bits + ranks * rank_bits};
    if (!documents) return layout;
    unsigned document_bits = bits_below(documents);
    if (ranks == size && layout.head_bits + document_bits <= 64 && document_bits < 32) {
        layout.head_bits += layout.document_bits = document_bits;
        layout.document_mask = (1u << document_bits) - 1;
    } else {
        layout.width += layout.document_fields = 1;
        layout.document_mask = UINT32_MAX;
    }
    return layout;
}

typedef struct {
    uint32_t *ids; /* begins with NGRAM_SIZE_MAX stop words, so looking back is always safe */
    size_t bytes;  /* of both halves */
    size_t sizes;  /* number of n-gram sizes, and so the most n-grams that end at one word */
    size_t words, ngrams;
    size_t document_ends; /* upper bound of the number of words that begin a document */
    size_t needed; /* bytes that the last successful reservation needed */
    ngram_budget *budget;
} ngram_log;

/* Make room for `more` words and their records of `width`, and leave `spare` bytes of the budget
 * to others. Growing touches only the pages that the ids need, so the budget need not cover both
 * the old and the new memory. */
static count_result ngram_log_reserve(ngram_log *log, size_t more, size_t width, size_t spare) {
    size_t records = (log->ngrams + more * log->sizes) * width, words = log->words + more;
    size_t needed = 2 * sizeof *log->ids * (records > words ? records : words);
    if (words * log->sizes > UINT32_MAX) return COUNT_FULL;
    if (needed > log->bytes) {
        size_t left = budget_left(log->budget), most = log->bytes + (left > spare ? left - spare : 0);
        size_t bytes = (4 * needed < most ? 4 * needed : most) & -MEMORY_PAGE_BYTES;
        if (bytes < needed + needed / 4) return COUNT_FULL; /* not worth the move */
        uint32_t *ids = memory_map(bytes);
        if (!ids) return COUNT_NO_MEMORY;
        memcpy(ids, log->ids, log->words * sizeof *ids);
        budget_shrink(log->budget, log->ids, log->bytes, 0);
        log->budget->mapped += bytes;
        log->ids = ids;
        log->bytes = bytes;
    }
    log->needed = needed;
    return COUNT_DONE;
}

static int ngram_log_open(ngram_log *log, ngram_budget *budget, size_t sizes) {
    size_t bytes = sizes * NGRAM_LOG_BYTES_MIN;
    *log = (ngram_log){memory_map(bytes), bytes, sizes, .words = NGRAM_SIZE_MAX, .budget = budget};
    budget->mapped += log->bytes;
    return log->ids != NULL;
}

/* Release an eighth of the log's memory, so that the vocabulary can grow. Returns 0, and does
 * nothing, if the log needs that memory. */
static int ngram_log_shrink(ngram_log *log) {
    size_t bytes = (log->bytes - log->bytes / 8) & -MEMORY_PAGE_BYTES;
    if (bytes < log->needed || bytes < log->sizes * NGRAM_LOG_BYTES_MIN) return 0;
    budget_shrink(log->budget, log->ids, log->bytes, bytes);
    log->bytes = bytes;
    return 1;
}

/* Forget all words. The memory is kept, because touching fresh pages is slow. */
static void ngram_log_clear(ngram_log *log) {
    memset(log->ids, 0, NGRAM_SIZE_MAX * sizeof *log->ids);
    log->words = NGRAM_SIZE_MAX;
    log->ngrams = log->document_ends = log->needed = 0;
}

#endif
