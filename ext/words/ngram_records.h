/* Turns the log of an n-gram table into records (see `ngram_layout`), which sort by partition and
 * then by the bytes of their n-grams.
 *
 * A space is smaller than every byte of a word, so n-grams sort like the ranks of their words. The
 * partition depends on the FNV hash of all bytes of the n-gram. The hashes of a group of n-grams
 * are computed side by side, 8 bytes of each word at a time, in a loop that compilers vectorize.
 * The zeros that pad a word are hashed too. Each only multiplies the hash by a constant, which is
 * undone afterwards. */
#ifndef ENGINE_NGRAM_RECORDS_H
#define ENGINE_NGRAM_RECORDS_H
#include "ngram_counter.h"

#define NGRAM_GROUP 256 /* n-grams that become records, or are written, together */
#define GROUP_WORDS (NGRAM_GROUP + NGRAM_SIZE_MAX)

#define FNV_INVERSE 0x359C449Bu /* times FNV_PRIME is 1 */
#define FNV_INVERSE_2 (FNV_INVERSE * FNV_INVERSE)
#define FNV_INVERSE_4 (FNV_INVERSE_2 * FNV_INVERSE_2)

/* For each number of zero bytes behind a word, the factor that undoes their effect on its hash. */
static const uint32_t fnv_undo[8] = {
    1, FNV_INVERSE, FNV_INVERSE_2, FNV_INVERSE_2 * FNV_INVERSE,
    FNV_INVERSE_4, FNV_INVERSE_4 * FNV_INVERSE, FNV_INVERSE_4 * FNV_INVERSE_2,
    FNV_INVERSE_4 * FNV_INVERSE_2 * FNV_INVERSE};

/* Consecutive words of the log. */
typedef struct {
    const vocabulary_word *words[GROUP_WORDS];
    uint32_t ranks[GROUP_WORDS], low[GROUP_WORDS], high[GROUP_WORDS], undo[GROUP_WORDS];
    uint32_t longer[GROUP_WORDS]; /* indexes of the words of more than 8 bytes */
    size_t longs;
    /* For each word at which an n-gram of the group may end: */
    uint32_t chains[NGRAM_GROUP]; /* an n-gram of each size up to this ends there; 0 if none does */
    uint32_t documents[NGRAM_GROUP];
} ngram_group;

static void ngram_group_load(ngram_group *group, const ngram_vocabulary *vocabulary,
                             const uint32_t *ids, size_t count) {
    size_t longs = 0;
    for (size_t i = 0; i < count; i++)
        __builtin_prefetch(group->words[i] = vocabulary_at(vocabulary, ids[i] & NGRAM_ID_MASK));
    for (size_t i = 0; i < count; i++) {
        const vocabulary_word *word = group->words[i];
        uint32_t length = word->length;
        group->ranks[i] = word->id;
        group->low[i] = text_word(word->text);
        group->high[i] = text_word(word->text + 4);
        group->undo[i] = fnv_undo[-length & 7];
        group->longer[longs] = (uint32_t)i;
        longs += length > 8;
    }
    group->longs = longs;
}

/* Continue hashes[i] with word `first` + i of the group, for each i below `count`. */
static void ngram_group_hash(const ngram_group *group, ngram_hash_eight *hash_eight, size_t first,
                             size_t count, uint32_t *restrict hashes) {
    hash_eight(hashes, group->low + first, group->high + first, count);
    for (size_t next = 0; next < group->longs; next++) {
        const vocabulary_word *word = group->words[group->longer[next]];
        size_t i = group->longer[next] - first;
        for (size_t at = 8; i < count && at < word->length; at += 8)
            hashes[i] = fnv_continue(hashes[i], word->text + at, 8);
    }
    for (size_t i = 0; i < count; i++) hashes[i] *= group->undo[first + i];
}

/* For each i below `count`, set heads[i] to the partition of the n-gram of `size` words that begins
 * at word `first` + i of the group. */
static void ngram_group_partitions(const ngram_counter *counter, const ngram_group *group, size_t first,
                                   size_t size, size_t count, uint64_t *heads) {
    uint64_t partitions = counter->partitions;
    uint64_t reciprocal = UINT64_MAX / partitions + 1; /* gives fnv_partition without a division */
    uint32_t hashes[NGRAM_GROUP];
    if (partitions == 1) {
        memset(heads, 0, count * sizeof *heads);
        return;
    }
    for (size_t word = 0; word < size; word++) {
        for (size_t i = 0; i < count; i++) hashes[i] = word ? (hashes[i] ^ ' ') * FNV_PRIME : FNV_BASIS;
        ngram_group_hash(group, counter->level.hash_eight, first + word, count, hashes);
    }
    for (size_t i = 0; i < count; i++)
        heads[i] = (__uint128_t)(reciprocal * (hashes[i] & 0x7FFFFFFF)) * partitions >> 64;
}

/* Write a record for each n-gram of `size` words that ends in the group, and return the end of
 * these records. One more record after them may be overwritten with garbage. */
static uint32_t *ngram_group_records(const ngram_counter *counter, const ngram_group *group, size_t size,
                                     size_t count, ngram_layout layout, uint32_t *record) {
    static const uint32_t empty_words[NGRAM_GROUP];
    const size_t first = counter->size - size, tail = layout.width - 2;
    const uint32_t *fields[NGRAM_WIDTH_MAX] = {layout.document_fields ? group->documents : empty_words};
    uint64_t heads[NGRAM_GROUP];
    ngram_group_partitions(counter, group, first, size, count, heads);
    for (size_t word = 0; word < counter->size; word++) {
        const uint32_t *ranks = word < size ? group->ranks + first + word : empty_words;
        if (word >= layout.head_ranks)
            fields[tail - 1 - (word - layout.head_ranks)] = ranks;
        else
            for (size_t i = 0; i < count; i++) heads[i] = heads[i] << layout.rank_bits | ranks[i];
    }
    for (size_t i = 0; layout.document_bits && i < count; i++)
        heads[i] = heads[i] << layout.document_bits | group->documents[i];
    for (size_t i = 0; i < count; i++) {
        __builtin_prefetch(record + NGRAM_GROUP * layout.width, 1);
        record[0] = fields[0][i]; /* or a part of the head */
        for (size_t field = 1; field < tail; field++) record[field] = fields[field][i];
        memcpy(record + tail, &heads[i], sizeof *heads);
        record += layout.width * (group->chains[i] >= size);
    }
    return record;
}

/* Write a record for each n-gram of the log, and return the number of the last document. The
 * vocabulary must be sorted. One more record after the last may be overwritten with garbage. Equal
 * n-grams are written in the order of their documents. */
static uint32_t ngram_make_records(const ngram_counter *counter, ngram_layout layout, uint32_t *record) {
    const ngram_log *log = &counter->log;
    uint32_t document = 0, chain = 0;
    for (size_t at = NGRAM_SIZE_MAX; at < log->words; at += NGRAM_GROUP) {
        size_t count = log->words - at < NGRAM_GROUP ? log->words - at : NGRAM_GROUP;
        size_t before = counter->size - 1;
        ngram_group group;
        ngram_group_load(&group, &counter->vocabulary, log->ids + at - before, before + count);
        const uint32_t *ids = log->ids + at;
        for (size_t i = 0; i < count; i++) group.chains[i] = -(ids[i] / NGRAM_ENDS_HERE);
        for (size_t i = 0; log->sizes > 1 && i < count; i++) {
            chain = (chain & -(uint32_t) !(ids[i] & NGRAM_BEGINS_CHAIN)) + 1;
            group.chains[i] &= chain;
        }
        for (size_t i = 0; layout.document_mask && i < count; i++)
            group.documents[i] = document += !!(ids[i] & NGRAM_BEGINS_DOCUMENT);
        for (size_t size = counter->shortest; size <= counter->size; size++)
            record = ngram_group_records(counter, &group, size, count, layout, record);
    }
    return document;
}

static inline uint32_t ngram_partition(const uint32_t *record, const ngram_layout *layout) {
    uint64_t head = load_eight(record + layout->width - 2);
    return (uint32_t)(head >> (layout->head_ranks * layout->rank_bits + layout->document_bits));
}

static inline uint32_t ngram_rank(const uint32_t *record, const ngram_layout *layout, size_t word) {
    size_t tail = layout->width - 2, in_head = layout->head_ranks;
    if (word >= 2 && word >= in_head) return record[tail - 1 - (word - in_head)];
    uint64_t ranks = load_eight(record + tail) >> layout->document_bits;
    ranks >>= (in_head - 1 - word) * layout->rank_bits;
    return (uint32_t)ranks & ((1u << layout->rank_bits) - 1);
}

#endif
