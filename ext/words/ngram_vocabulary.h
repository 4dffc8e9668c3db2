/* The vocabulary of an n-gram table: it gives each distinct word a number of 29 bits, its id.
 *
 * Words are appended to an arena, and the id of a word is its position there. A hash table finds
 * them. If case is folded, each spelling is folded only once: it is stored with the id of its
 * folded form. Each new word is also looked up in a second vocabulary, that of the stop words,
 * which is never cleared. */
#ifndef ENGINE_NGRAM_VOCABULARY_H
#define ENGINE_NGRAM_VOCABULARY_H
#include <stdlib.h>

#include "word_counter.h"
#include "word_sort.h"

#define ID_BITS 29
#define STOP_WORD 0            /* the id of all stop words, and the rank of the empty word */
#define RANK_BITS_MAX 24       /* so that a partition and two ranks fit in 64 bits */
#define VOCABULARY_UNIT 8      /* words are aligned to this, and padded with zeros */
#define VOCABULARY_SLACK 16    /* readable bytes behind the last word */
#define VOCABULARY_SLOTS_MIN ((size_t)1 << 12)
#define VOCABULARY_BYTES_MIN ((size_t)64 << 10)
#define VOCABULARY_BYTES_MAX ((size_t)VOCABULARY_UNIT << ID_BITS)

typedef struct {
    size_t mapped, limit;
} ngram_budget;

static inline size_t budget_left(const ngram_budget *budget) {
    return budget->mapped < budget->limit ? budget->limit - budget->mapped : 0;
}

/* Give back the end of a region of `bytes`, so that `kept` bytes remain. */
static void budget_shrink(ngram_budget *budget, void *region, size_t bytes, size_t kept) {
    if (kept < bytes) memory_unmap((uint8_t *)region + kept, bytes - kept);
    budget->mapped -= bytes - kept;
}

typedef struct {
    uint32_t length;
    uint32_t id; /* its own, that of its folded form, or STOP_WORD; after sorting, its rank */
    uint8_t text[];
} vocabulary_word;

typedef struct {
    /* The word itself if it has up to 8 bytes, or else a hash whose lowest byte is 0. An empty slot
     * has the tag 0. */
    uint64_t tag;
    uint32_t position; /* of the spelling in the arena */
    uint32_t id;
} vocabulary_slot;

/* A word after sorting. If it is too long for `text`, then `length` is RANKED_LONG, and `text`
 * holds the word's id. */
#define RANKED_LONG 128
typedef struct {
    uint8_t text[15], length;
} ranked_word;

typedef struct ngram_vocabulary {
    vocabulary_slot *slots;
    size_t slot_count; /* a power of two; at most half are used, and sorting uses all */
    size_t words;
    uint8_t *arena;
    size_t arena_bytes, used;
    const struct ngram_vocabulary *stop_words; /* or NULL */
    size_t longest;
    int fold_case;
    ngram_budget *budget;
} ngram_vocabulary;

static inline vocabulary_word *vocabulary_at(const ngram_vocabulary *vocabulary, size_t id) {
    return (vocabulary_word *)(vocabulary->arena + id * VOCABULARY_UNIT);
}

static inline size_t vocabulary_word_bytes(size_t length) {
    return sizeof(vocabulary_word) + ((length + VOCABULARY_UNIT - 1) & -(size_t)VOCABULARY_UNIT);
}

static inline uint64_t load_eight(const void *from) {
    uint64_t eight;
    memcpy(&eight, from, 8);
    return eight;
}

/* --- looking up ------------------------------------------------------------------------------- */

static inline uint64_t ngram_mix(uint64_t value) {
    __uint128_t product = (__uint128_t)value * 0x9E3779B97F4A7C15u;
    return (uint64_t)product ^ (uint64_t)(product >> 64);
}

/* Return the tag of a word of up to 8 bytes, or any number for a longer one. */
static inline uint64_t vocabulary_short_tag(const uint8_t *text, size_t length) {
    return load_eight(text) & UINT64_MAX >> (-8 * length & 63);
}

/* Return the tag of a word. At least 8 bytes are readable at `text`. */
static inline uint64_t vocabulary_tag(const uint8_t *text, size_t length) {
    if (length <= 8) return vocabulary_short_tag(text, length);
    uint64_t hash = load_eight(text);
    for (size_t at = 8; at + 8 < length; at += 8) hash = ngram_mix(hash) ^ load_eight(text + at);
    return ngram_mix(ngram_mix(hash + length) ^ load_eight(text + length - 8)) << 9 | 256;
}

static inline uint32_t vocabulary_home(uint64_t tag, size_t slot_count) {
    return (uint32_t)(ngram_mix(tag) >> 24 & (slot_count - 1));
}

static inline int vocabulary_is(const vocabulary_word *word, const uint8_t *text, size_t length) {
    if (word->length != length) return 0;
    uint64_t differs = load_eight(word->text) ^ load_eight(text);
    for (size_t at = 8; at + 8 < length; at += 8)
        differs |= load_eight(word->text + at) ^ load_eight(text + at);
    return !differs && load_eight(word->text + length - 8) == load_eight(text + length - 8);
}

/* Return the slot of a word, or the empty slot where it belongs. */
static inline vocabulary_slot *vocabulary_find(const ngram_vocabulary *vocabulary, uint64_t tag,
                                               const uint8_t *text, size_t length) {
    for (size_t at = vocabulary_home(tag, vocabulary->slot_count);; at++) {
        vocabulary_slot *slot = &vocabulary->slots[at & (vocabulary->slot_count - 1)];
        if (!slot->tag) return slot;
        if (slot->tag != tag) continue;
        if (length <= 8 || vocabulary_is(vocabulary_at(vocabulary, slot->position), text, length))
            return slot;
    }
}

/* --- adding ----------------------------------------------------------------------------------- */

/* Insert all words of the arena into the hash table, which must be empty. Frequent words tend to
 * come first, and so get their home slots. */
static void vocabulary_index(ngram_vocabulary *vocabulary) {
    for (size_t at = VOCABULARY_UNIT; at < vocabulary->used;) {
        const vocabulary_word *word = (const vocabulary_word *)(vocabulary->arena + at);
        uint64_t tag = vocabulary_tag(word->text, word->length);
        *vocabulary_find(vocabulary, tag, word->text, word->length) =
            (vocabulary_slot){tag, (uint32_t)(at / VOCABULARY_UNIT), word->id};
        at += vocabulary_word_bytes(word->length);
    }
}

/* Make room for a word and its folded form. `force` ignores the budget. */
static count_result vocabulary_reserve(ngram_vocabulary *vocabulary, size_t length, int force) {
    ngram_budget *budget = vocabulary->budget;
    size_t need = vocabulary->used + vocabulary_word_bytes(length) + VOCABULARY_SLACK;
    if (vocabulary->fold_case) need += vocabulary_word_bytes(FOLDED_BYTES_MAX(length));
    if (need > vocabulary->arena_bytes) {
        size_t bytes = memory_round(need + vocabulary->arena_bytes);
        if (bytes > VOCABULARY_BYTES_MAX || (!force && bytes > budget_left(budget)))
            return COUNT_FULL;
        uint8_t *arena = memory_map(bytes);
        if (!arena) return COUNT_NO_MEMORY;
        memcpy(arena, vocabulary->arena, vocabulary->used);
        budget_shrink(budget, vocabulary->arena, vocabulary->arena_bytes, 0);
        budget->mapped += bytes;
        vocabulary->arena = arena;
        vocabulary->arena_bytes = bytes;
    }
    if (2 * (vocabulary->words + 2) > vocabulary->slot_count) {
        size_t bytes = vocabulary->slot_count * sizeof(vocabulary_slot);
        if (!force && bytes > budget_left(budget)) return COUNT_FULL;
        vocabulary_slot *slots = memory_map(2 * bytes);
        if (!slots) return COUNT_NO_MEMORY;
        memory_unmap(vocabulary->slots, bytes);
        budget->mapped += bytes;
        vocabulary->slots = slots;
        vocabulary->slot_count *= 2;
        vocabulary_index(vocabulary);
    }
    return (vocabulary->words + 3) >> RANK_BITS_MAX ? COUNT_FULL : COUNT_DONE;
}

/* Return where the text of the next word goes. */
static inline uint8_t *vocabulary_next(const ngram_vocabulary *vocabulary) {
    return vocabulary->arena + vocabulary->used + sizeof(vocabulary_word);
}

/* Return the slot of the word that was written to `vocabulary_next`. Keep the word if it is new. */
static vocabulary_slot *vocabulary_keep(ngram_vocabulary *vocabulary, size_t length) {
    uint32_t id = (uint32_t)(vocabulary->used / VOCABULARY_UNIT);
    vocabulary_word *word = vocabulary_at(vocabulary, id);
    memset(word->text + length, 0, VOCABULARY_UNIT);
    uint64_t tag = vocabulary_tag(word->text, length);
    vocabulary_slot *slot = vocabulary_find(vocabulary, tag, word->text, length);
    if (slot->tag) return slot;
    const ngram_vocabulary *stop_words = vocabulary->stop_words;
    word->length = (uint32_t)length;
    word->id = stop_words && vocabulary_find(stop_words, tag, word->text, length)->tag ? STOP_WORD : id;
    *slot = (vocabulary_slot){tag, id, word->id};
    vocabulary->used += vocabulary_word_bytes(length);
    vocabulary->words++;
    if (length > vocabulary->longest) vocabulary->longest = length;
    return slot;
}

/* Find the id of a word, which may be new. No byte behind the word is read. */
static __attribute__((noinline)) count_result vocabulary_add(
    ngram_vocabulary *vocabulary, const uint8_t *text, size_t length, int force, uint32_t *id) {
    if (length > WORD_BYTES_MAX) return COUNT_TOO_LONG;
    count_result result = vocabulary_reserve(vocabulary, length, force);
    if (result != COUNT_DONE) return result;
    size_t known = vocabulary->words;
    memcpy(vocabulary_next(vocabulary), text, length);
    vocabulary_slot *slot = vocabulary_keep(vocabulary, length);
    if (vocabulary->fold_case && vocabulary->words > known) {
        vocabulary_word *word = vocabulary_at(vocabulary, slot->position);
        size_t folded = text_fold(vocabulary_next(vocabulary), word->text, length);
        slot->id = word->id = vocabulary_keep(vocabulary, folded)->id;
    }
    *id = slot->id;
    return COUNT_DONE;
}

/* --- sorting ---------------------------------------------------------------------------------- */

/* Compare two slots whose keys are addresses of words. */
static int vocabulary_compare(const void *one_slot, const void *other_slot) {
    const vocabulary_word *one = (const void *)(uintptr_t)((const short_slot *)one_slot)->key;
    const vocabulary_word *other = (const void *)(uintptr_t)((const short_slot *)other_slot)->key;
    int order = memcmp(one->text, other->text,
                       one->length < other->length ? one->length : other->length);
    return order ? order : (one->length > other->length) - (one->length < other->length);
}

/* Sort the words that n-grams can contain, and the empty word. Replace the id of each by its
 * *rank*, which is its position in that order. Returns the sorted words and sets `*count`. They
 * overwrite the hash table, so the vocabulary must be cleared afterwards. */
static const ranked_word *vocabulary_sort(ngram_vocabulary *vocabulary, size_t *count) {
    short_slot *sorted = (short_slot *)vocabulary->slots; /* `key`: first 8 bytes; `count`: id */
    size_t words = 1;
    sorted[0] = (short_slot){0, STOP_WORD};
    for (size_t at = VOCABULARY_UNIT; at < vocabulary->used;) {
        const vocabulary_word *word = (const vocabulary_word *)(vocabulary->arena + at);
        sorted[words] = (short_slot){text_order(load_eight(word->text)), word->id};
        words += word->id == at / VOCABULARY_UNIT;
        at += vocabulary_word_bytes(word->length);
    }
    short_sort(sorted, sorted + words, words, 0, 0);
    for (size_t first = 0, end; first < words; first = end) {
        for (end = first + 1; end < words && sorted[end].key == sorted[first].key;) end++;
        if (end - first == 1) continue;
        for (size_t i = first; i < end; i++)
            sorted[i].key = (uintptr_t)vocabulary_at(vocabulary, sorted[i].count);
        qsort(sorted + first, end - first, sizeof *sorted, vocabulary_compare);
    }
    ranked_word *ranked = (ranked_word *)sorted;
    for (size_t rank = 0; rank < words; rank++) {
        uint32_t id = (uint32_t)sorted[rank].count;
        vocabulary_word *word = vocabulary_at(vocabulary, id);
        int fits = word->length <= sizeof ranked->text;
        word->id = (uint32_t)rank;
        memcpy(ranked[rank].text, word->text, sizeof ranked->text);
        ranked[rank].length = fits ? (uint8_t)word->length : RANKED_LONG;
        if (!fits) memcpy(ranked[rank].text, &id, sizeof id);
    }
    *count = words;
    return ranked;
}

/* --- opening, clearing and closing ------------------------------------------------------------ */

static int vocabulary_open(ngram_vocabulary *vocabulary, ngram_budget *budget, int fold_case) {
    *vocabulary = (ngram_vocabulary){
        .slots = memory_map(VOCABULARY_SLOTS_MIN * sizeof(vocabulary_slot)),
        .slot_count = VOCABULARY_SLOTS_MIN,
        .arena = memory_map(VOCABULARY_BYTES_MIN),
        .arena_bytes = VOCABULARY_BYTES_MIN,
        .used = VOCABULARY_UNIT, /* an empty word is at the position STOP_WORD */
        .fold_case = fold_case,
        .budget = budget,
    };
    budget->mapped += VOCABULARY_SLOTS_MIN * sizeof(vocabulary_slot) + VOCABULARY_BYTES_MIN;
    return vocabulary->slots && vocabulary->arena;
}

/* Forget all words. Memory is kept as far as it was used and the budget allows. */
static void vocabulary_clear(ngram_vocabulary *vocabulary) {
    ngram_budget *budget = vocabulary->budget;
    int over = budget->mapped > budget->limit;
    size_t slots = slots_for(VOCABULARY_SLOTS_MIN, over ? 0 : vocabulary->words);
    size_t bytes = over ? 0 : memory_round(2 * vocabulary->used);
    if (bytes < VOCABULARY_BYTES_MIN) bytes = VOCABULARY_BYTES_MIN;
    if (bytes > vocabulary->arena_bytes) bytes = vocabulary->arena_bytes;
    budget_shrink(budget, vocabulary->arena, vocabulary->arena_bytes, bytes);
    budget_shrink(budget, vocabulary->slots, vocabulary->slot_count * sizeof(vocabulary_slot),
                  slots * sizeof(vocabulary_slot));
    memset(vocabulary->slots, 0, slots * sizeof(vocabulary_slot));
    vocabulary->slot_count = slots;
    vocabulary->arena_bytes = bytes;
    vocabulary->used = VOCABULARY_UNIT;
    vocabulary->words = vocabulary->longest = 0;
}

static void vocabulary_close(ngram_vocabulary *vocabulary) {
    memory_unmap(vocabulary->slots, vocabulary->slot_count * sizeof(vocabulary_slot));
    memory_unmap(vocabulary->arena, vocabulary->arena_bytes);
}

#endif
