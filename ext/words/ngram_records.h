/* Turning the log of an n-gram table into records, whose order is that of (partition, bytes).
 *
 * A space is smaller than every byte of a word, so n-grams are in the order of their words' ranks.
 * The partition needs the FNV hash of all bytes. The hashes of a group of n-grams are computed side
 * by side, 8 bytes of each word at a time, in a loop that compilers vectorize. The padding of a word
 * is hashed too: a zero byte only multiplies the hash, which is undone afterwards.
 */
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
} ngram_group;

static void ngram_group_load(ngram_group *group, const ngram_vocabulary *vocabulary,
                             const uint32_t *ids, size_t count) {
    size_t longs = 0;
    for (size_t i = 0; i < count; i++)
        __builtin_prefetch(group->words[i] = vocabulary_at(vocabulary, ids[i] & ~NGRAM_ENDS_HERE));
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

/* Write a record for each n-gram of the log, and garbage to one more. The vocabulary is sorted. */
static void ngram_make_records(const ngram_counter *counter, ngram_layout layout, uint32_t *record) {
    const ngram_log *log = &counter->log;
    size_t size = counter->size, tail = layout.width - 2;
    uint64_t partitions = counter->partitions;
    uint64_t reciprocal = UINT64_MAX / partitions + 1; /* gives fnv_partition without a division */
    for (size_t at = NGRAM_SIZE_MAX; at < log->words; at += NGRAM_GROUP) {
        size_t count = log->words - at < NGRAM_GROUP ? log->words - at : NGRAM_GROUP;
        ngram_group group;
        uint32_t hashes[NGRAM_GROUP];
        uint64_t heads[NGRAM_GROUP];
        ngram_group_load(&group, &counter->vocabulary, log->ids + at + 1 - size, count + size - 1);
        for (size_t word = 0; word < size; word++) {
            for (size_t i = 0; i < count; i++)
                hashes[i] = word ? (hashes[i] ^ ' ') * FNV_PRIME : FNV_BASIS;
            ngram_group_hash(&group, counter->level.hash_eight, word, count, hashes);
        }
        for (size_t i = 0; i < count; i++)
            heads[i] = (__uint128_t)(reciprocal * (hashes[i] & 0x7FFFFFFF)) * partitions >> 64;
        for (size_t word = 0; word < layout.head_ranks; word++)
            for (size_t i = 0; i < count; i++)
                heads[i] = heads[i] << layout.rank_bits | group.ranks[i + word];
        for (size_t i = 0; i < count; i++) {
            __builtin_prefetch(record + NGRAM_GROUP * layout.width, 1);
            for (size_t field = 0; field < tail; field++)
                record[field] = group.ranks[i + size - 1 - field];
            memcpy(record + tail, &heads[i], sizeof *heads);
            record += layout.width * (log->ids[at + i] / NGRAM_ENDS_HERE);
        }
    }
}

static inline uint32_t ngram_partition(const uint32_t *record, const ngram_layout *layout) {
    uint64_t head = load_eight(record + layout->width - 2);
    return (uint32_t)(head >> layout->head_ranks * layout->rank_bits);
}

static inline uint32_t ngram_rank(const uint32_t *record, const ngram_layout *layout, size_t word) {
    size_t tail = layout->width - 2, in_head = layout->head_ranks;
    if (word >= 2 && word >= in_head) return record[tail - 1 - (word - in_head)];
    uint64_t ranks = load_eight(record + tail) >> (in_head - 1 - word) * layout->rank_bits;
    return (uint32_t)ranks & ((1u << layout->rank_bits) - 1);
}

#endif
