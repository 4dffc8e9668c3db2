/* The loops of n-gram counting that are compiled for each instruction set of simd_dispatch.h. */
#ifndef ENGINE_NGRAM_LEVELS_H
#define ENGINE_NGRAM_LEVELS_H
#include "fnv.h"
#include "simd_dispatch.h"

typedef struct {
    const uint8_t *text; /* followed by TEXT_SLACK readable bytes */
    size_t at, size;
    uint64_t inside; /* 1 if the byte before `at` belongs to a word character */
    text_scan scan;  /* its `rule` is NULL for a token text */
} ngram_scan;

/* Scan on, and append the start and end offsets (*edges*) of words to the list that ends at `end`.
 * Stops when the list reaches `limit`, or the text ends. Returns the new end of the list. */
typedef uint32_t *ngram_list_edges(ngram_scan *state, uint32_t *end, const uint32_t *limit);

/* For each i below `count`, continue the FNV hash hashes[i] with 8 bytes: low[i], then high[i]. */
typedef void ngram_hash_eight(uint32_t *hashes, const uint32_t *low, const uint32_t *high,
                              size_t count);

typedef struct {
    ngram_list_edges *list_edges;
    ngram_hash_eight *hash_eight;
} ngram_level;

static inline __attribute__((always_inline)) uint32_t
fnv_continue_four(uint32_t hash, uint32_t four) {
    for (int i = 0; i < 4; i++, four >>= 8) hash = (hash ^ (four & 255)) * FNV_PRIME;
    return hash;
}

#define DEFINE_NGRAM_LEVEL(level)                                                                  \
    static uint32_t *ngram_edges_##level(ngram_scan *state, uint32_t *end, const uint32_t *limit) { \
        size_t at = state->at, size = state->size;                                                 \
        uint64_t inside = state->inside;                                                           \
        for (; end < limit && at < size; at += 64) {                                               \
            uint64_t high = 0, words = state->scan.rule                                            \
                                           ? ascii_letters_##level(state->text + at, &high)        \
                                           : token_bytes_##level(state->text + at);                \
            if (high) words |= wide_words_##level(state->text + at, high, &state->scan);           \
            if (rarely(size - at < 64)) words &= ((uint64_t)1 << (size - at)) - 1;                 \
            end = list_edges_##level(end, words ^ (words << 1 | inside), (uint32_t)at);            \
            inside = words >> 63;                                                                  \
        }                                                                                          \
        state->at = at;                                                                            \
        state->inside = inside;                                                                    \
        return end;                                                                                \
    }                                                                                              \
                                                                                                   \
    static void ngram_hash_##level(uint32_t *restrict hashes, const uint32_t *low,                 \
                                   const uint32_t *high, size_t count) {                           \
        for (size_t i = 0; i < count; i++)                                                         \
            hashes[i] = fnv_continue_four(fnv_continue_four(hashes[i], low[i]), high[i]);          \
    }                                                                                              \
                                                                                                   \
    static const ngram_level ngram_level_##level = {ngram_edges_##level, ngram_hash_##level};

DEFINE_NGRAM_LEVEL(portable)
#if defined(__x86_64__)
DEFINE_NGRAM_LEVEL(sse2)
TARGET_BEGIN("sse4.2,popcnt,avx2,bmi,bmi2")
DEFINE_NGRAM_LEVEL(avx2)
TARGET_END
#elif defined(__aarch64__)
DEFINE_NGRAM_LEVEL(neon)
#endif

/* Return the loops for the instruction set `name`. These loops are a small part of the work, so
 * similar instruction sets share one version. */
static ngram_level ngram_find_level(const char *name) {
    if (!strcmp(name, "portable")) return ngram_level_portable;
#if defined(__x86_64__)
    return strncmp(name, "avx", 3) ? ngram_level_sse2 : ngram_level_avx2;
#elif defined(__aarch64__)
    return ngram_level_neon;
#else
    return ngram_level_portable;
#endif
}

#endif
