/* The table of counted words: two open-addressing tables, an arena for long words, one budget.
 *
 * Most words have at most eight bytes. These are stored in *short* slots of 16 bytes, which hold
 * the word itself. All other words are in *long* slots of 32 bytes, and those of more than 16 bytes
 * also have their text in the arena. Letters are never zero bytes: a zero key is an empty slot, and
 * a word's length is where its key ends.
 *
 * Load stays at or below one half, for speed, and because the free half then is the scratch space
 * that sorting needs (word_sort.h): writing a section needs no additional memory.
 *
 * Memory for growth is reserved beforehand (`word_table_reserve`), and the budget must cover the
 * old and the new table together, so a refusal leaves the table intact. */
#ifndef ENGINE_WORD_TABLE_H
#define ENGINE_WORD_TABLE_H
#include <stdint.h>
#include <string.h>

#include "memory.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "words are compared as little-endian numbers"
#endif

#define WORD_BYTES_MAX ((size_t)64 << 20)
#define WORD_COUNT_BITS 48 /* of a slot's count; the upper 16 hold its partition while sorting */
/* In a table that counts documents, a slot's count has three fields, from the lowest bits up: the
 * word's occurrences, its documents, and the *stamp* of the last document that had it. Each
 * document gets a larger stamp than the one before. So if a count is less than the table's current
 * stamp, the word has not yet occurred in the current document. Other tables have the stamp 0. */
#define OCCURRENCE_BITS 28
#define ONE_DOCUMENT ((uint64_t)1 << OCCURRENCE_BITS)
/* Replaces the stamp while sorting: set if the word occurs in the current document. */
#define IN_CURRENT_DOCUMENT ((uint64_t)1 << (WORD_COUNT_BITS - 1))
#define DOCUMENTS_MAX ((IN_CURRENT_DOCUMENT >> OCCURRENCE_BITS) - 1)
#define ONE_STAMP ((uint64_t)1 << WORD_COUNT_BITS)
#define WORD_COUNT_MASK (ONE_STAMP - 1)
#define SHORT_SLOTS_MIN ((size_t)1 << 12)
#define LONG_SLOTS_MIN ((size_t)1 << 10)
/* up to this many keys, a table is emptied without a pass over all slots */
#define WORD_LOG_MAX 512
#define ARENA_CHUNK_BYTES ((size_t)64 << 10)

typedef struct {
    uint64_t key; /* 1 to 8 bytes of text, then zeros */
    uint64_t count;
} short_slot;

typedef struct {
    uint64_t first;  /* bytes 0 to 7 */
    uint64_t second; /* bytes 8 to 15, then zeros */
    uint64_t count;
    const uint8_t *record; /* of words over 16 bytes: length as size_t, then all bytes; else NULL */
} long_slot;

typedef struct arena_chunk {
    struct arena_chunk *next;
    size_t size; /* mapped, this header included */
    size_t used;
} arena_chunk;

typedef struct {
    short_slot *shorts;
    long_slot *longs;
    size_t short_slots, long_slots; /* powers of two */
    size_t short_keys, long_keys;
    arena_chunk *arena; /* the chunk in use is the head */
    size_t mapped;      /* bytes mapped by this table and others that share its budget */
    size_t budget;
    uint64_t stamp;
    int grown; /* slots have moved since the table was empty, so the logs are out of date */
    size_t short_log[WORD_LOG_MAX], long_log[WORD_LOG_MAX]; /* indexes of the first slots filled */
} word_table;

/* Slot positions depend on the instruction set, so each level moves slots itself. */
typedef void word_rehash_shorts(short_slot *to, size_t to_slots, const short_slot *from, size_t n);
typedef void word_rehash_longs(long_slot *to, size_t to_slots, const long_slot *from, size_t n);

typedef enum {
    RESERVE_DONE,
    RESERVE_OVER_BUDGET,
    RESERVE_NO_MEMORY,
} reserve_result;

static inline size_t record_length(const uint8_t *record) {
    size_t length;
    memcpy(&length, record, sizeof length);
    return length;
}

static inline const uint8_t *record_text(const uint8_t *record) { return record + sizeof(size_t); }

static inline size_t record_bytes(size_t length) {
    return sizeof(size_t) + ((length + 7) & ~(size_t)7);
}

static inline size_t word_table_keys(const word_table *table) {
    return table->short_keys + table->long_keys;
}

/* Return the number of bytes of text in a key, which must not be 0. */
static inline size_t key_length(uint64_t key) { return 8 - ((size_t)__builtin_clzll(key) >> 3); }

/* Return a slot's count with one more occurrence. */
static inline uint64_t counted(uint64_t count, uint64_t stamp) {
    if (!stamp) return count + 1;
    return (count & WORD_COUNT_MASK) + (stamp + 1) + (count < stamp) * ONE_DOCUMENT; /* no jump */
}

/* Return whether the slot count `count` has more than twice the occurrences of `other`. */
static inline int far_more_frequent(uint64_t count, uint64_t other) {
    return (count & (ONE_DOCUMENT - 1)) > 2 * (other & (ONE_DOCUMENT - 1));
}

/* Advance the stamp for the next document. If it overflows, clear all slots' stamps and start
 * over. */
static inline void word_table_next_document(word_table *table) {
    if (usually(table->stamp += ONE_STAMP)) return;
    for (size_t i = 0; i < table->short_slots; i++) table->shorts[i].count &= WORD_COUNT_MASK;
    for (size_t i = 0; i < table->long_slots; i++) table->longs[i].count &= WORD_COUNT_MASK;
    table->stamp = ONE_STAMP;
}

/* Record that an empty slot has been filled. */
static inline void word_table_filled_short(word_table *table, const short_slot *slot) {
    table->short_log[table->short_keys++ % WORD_LOG_MAX] = (size_t)(slot - table->shorts);
}

static inline void word_table_filled_long(word_table *table, const long_slot *slot) {
    table->long_log[table->long_keys++ % WORD_LOG_MAX] = (size_t)(slot - table->longs);
}

/* Return whether the logs list all slots that are in use. */
static inline int word_table_logged(const word_table *table) {
    return !table->grown && table->short_keys <= WORD_LOG_MAX && table->long_keys <= WORD_LOG_MAX;
}

/* --- words of more than 16 bytes -------------------------------------------------------------- */

/* A word of up to this length is covered by three loads of 16 bytes, which may overlap. So hashing
 * or comparing it needs no branch on its length. */
#define THREE_PAIRS_BYTES 48

typedef struct {
    uint64_t first, second;
} word_pair;

static inline word_pair pair_at(const uint8_t *text) {
    word_pair pair;
    memcpy(&pair, text, sizeof pair);
    return pair;
}

/* Mix 16 bytes into a hash. Both constants have bytes that UTF-8 lacks, so no factor is zero. */
static inline uint64_t pair_mix(uint64_t hash, const uint8_t *text) {
    word_pair pair = pair_at(text);
    __uint128_t product =
        (__uint128_t)(pair.first ^ 0xC13FA9A902A6328Fu) * (pair.second ^ 0x91E10DA5C79E7BFDu);
    return (hash << 21 | hash >> 43) + ((uint64_t)product ^ (uint64_t)(product >> 64));
}

static inline uint64_t text_hash(const uint8_t *text, size_t length) {
    size_t last = length - 16;
    uint64_t hash = pair_mix(pair_mix(pair_mix(0, text), text + last / 2), text + last) + length;
    if (rarely(length > THREE_PAIRS_BYTES))
        for (size_t at = 16; at < last; at += 16)
            hash = pair_mix(hash * 0x9E3779B97F4A7C15u, text + at);
    return hash;
}

static inline uint64_t pair_difference(const uint8_t *one, const uint8_t *other) {
    word_pair a = pair_at(one), b = pair_at(other);
    return (a.first ^ b.first) | (a.second ^ b.second);
}

/* Return whether `record`, which may be NULL, holds this word. */
static inline int record_equals(const uint8_t *record, const uint8_t *text, size_t length) {
    if (!record || record_length(record) != length) return 0;
    const uint8_t *kept = record_text(record);
    if (rarely(length > THREE_PAIRS_BYTES)) return !memcmp(kept, text, length);
    size_t last = length - 16;
    return !(pair_difference(kept, text) | pair_difference(kept + last / 2, text + last / 2) |
             pair_difference(kept + last, text + last));
}

/* --- opening and closing -------------------------------------------------------------------- */

static int word_table_open(word_table *table, size_t budget) {
    memset(table, 0, sizeof *table);
    table->budget = budget;
    table->short_slots = SHORT_SLOTS_MIN;
    table->long_slots = LONG_SLOTS_MIN;
    table->shorts = memory_map_table(table->short_slots * sizeof(short_slot));
    table->longs = memory_map_table(table->long_slots * sizeof(long_slot));
    table->mapped = SHORT_SLOTS_MIN * sizeof(short_slot) + LONG_SLOTS_MIN * sizeof(long_slot);
    return table->shorts && table->longs;
}

static void arena_drop(word_table *table, arena_chunk *chunk) {
    table->mapped -= chunk->size;
    memory_unmap(chunk, chunk->size);
}

static void word_table_close(word_table *table) {
    while (table->arena) {
        arena_chunk *next = table->arena->next;
        arena_drop(table, table->arena);
        table->arena = next;
    }
    memory_unmap(table->shorts, table->short_slots * sizeof(short_slot));
    memory_unmap(table->longs, table->long_slots * sizeof(long_slot));
    table->shorts = NULL;
    table->longs = NULL;
}

/* --- growing -------------------------------------------------------------------------------- */

static int word_table_allows(const word_table *table, size_t more) {
    return table->mapped <= table->budget && more <= table->budget - table->mapped;
}

/* Return `slots`, doubled until `keys` keys fill at most half of them. */
static size_t slots_for(size_t slots, size_t keys) {
    while (slots < 2 * keys) slots *= 2;
    return slots;
}

static reserve_result
word_table_grow_shorts(word_table *table, size_t slots, word_rehash_shorts *rehash) {
    short_slot *grown = memory_map_table(slots * sizeof(short_slot));
    if (!grown) return RESERVE_NO_MEMORY;
    rehash(grown, slots, table->shorts, table->short_slots);
    memory_unmap(table->shorts, table->short_slots * sizeof(short_slot));
    table->mapped += (slots - table->short_slots) * sizeof(short_slot);
    table->grown = 1;
    table->shorts = grown;
    table->short_slots = slots;
    return RESERVE_DONE;
}

static reserve_result
word_table_grow_longs(word_table *table, size_t slots, word_rehash_longs *rehash) {
    long_slot *grown = memory_map_table(slots * sizeof(long_slot));
    if (!grown) return RESERVE_NO_MEMORY;
    rehash(grown, slots, table->longs, table->long_slots);
    memory_unmap(table->longs, table->long_slots * sizeof(long_slot));
    table->mapped += (slots - table->long_slots) * sizeof(long_slot);
    table->grown = 1;
    table->longs = grown;
    table->long_slots = slots;
    return RESERVE_DONE;
}

static reserve_result arena_grow(word_table *table, size_t size) {
    arena_chunk *chunk = memory_map(size);
    if (!chunk) return RESERVE_NO_MEMORY;
    chunk->size = size;
    chunk->used = sizeof *chunk;
    chunk->next = table->arena;
    table->arena = chunk;
    table->mapped += size;
    return RESERVE_DONE;
}

/* Make room for `shorts` and `longs` new words, and for `arena_bytes` of arena records. `force`
 * ignores the budget: a table must take at least one word, however small its budget. */
static reserve_result
word_table_reserve(word_table *table, size_t shorts, size_t longs, size_t arena_bytes, int force,
                   word_rehash_shorts *rehash_shorts, word_rehash_longs *rehash_longs) {
    size_t short_slots = slots_for(table->short_slots, table->short_keys + shorts);
    size_t long_slots = slots_for(table->long_slots, table->long_keys + longs);
    size_t room = table->arena ? table->arena->size - table->arena->used : 0;
    size_t chunk = 0, more = 0;
    if (arena_bytes > room) {
        chunk = memory_round(sizeof(arena_chunk) + arena_bytes);
        if (chunk < ARENA_CHUNK_BYTES) chunk = ARENA_CHUNK_BYTES;
        more += chunk;
    }
    if (short_slots > table->short_slots) more += short_slots * sizeof(short_slot);
    if (long_slots > table->long_slots) more += long_slots * sizeof(long_slot);
    if (usually(!more)) return RESERVE_DONE;
    if (!force && !word_table_allows(table, more)) return RESERVE_OVER_BUDGET;

    reserve_result result = RESERVE_DONE;
    if (chunk) result = arena_grow(table, chunk);
    if (result == RESERVE_DONE && short_slots > table->short_slots)
        result = word_table_grow_shorts(table, short_slots, rehash_shorts);
    if (result == RESERVE_DONE && long_slots > table->long_slots)
        result = word_table_grow_longs(table, long_slots, rehash_longs);
    return result;
}

/* Copy `text` into the arena, and return its record. Room for it must have been reserved. */
static const uint8_t *arena_keep(word_table *table, const uint8_t *text, size_t length) {
    arena_chunk *chunk = table->arena;
    uint8_t *record = (uint8_t *)chunk + chunk->used;
    memcpy(record, &length, sizeof length);
    memcpy(record + sizeof length, text, length);
    chunk->used += record_bytes(length);
    return record;
}

/* --- clearing ------------------------------------------------------------------------------- */

/* Return how many slots to keep when a table is cleared: a quarter if its `keys` filled less than
 * an eighth, and else all, but never fewer than `least`. */
static size_t slots_to_keep(size_t slots, size_t keys, size_t least) {
    size_t kept = keys * 8 < slots ? slots / 4 : slots;
    return kept < least ? least : kept;
}

static void arena_clear(word_table *table) {
    while (table->arena && table->arena->next) {
        arena_chunk *next = table->arena->next;
        arena_drop(table, table->arena);
        table->arena = next;
    }
    if (table->arena && table->arena->size > ARENA_CHUNK_BYTES) {
        arena_drop(table, table->arena);
        table->arena = NULL;
    }
    if (table->arena) table->arena->used = sizeof(arena_chunk);
}

/* Remove all words. Memory that was well used is kept for the next words, since touching fresh
 * memory costs more than counting the words that go there. */
static void word_table_clear(word_table *table) {
    size_t shorts = slots_to_keep(table->short_slots, table->short_keys, SHORT_SLOTS_MIN);
    size_t longs = slots_to_keep(table->long_slots, table->long_keys, LONG_SLOTS_MIN);
    if (table->short_keys) memset(table->shorts, 0, shorts * sizeof(short_slot));
    if (table->long_keys) memset(table->longs, 0, longs * sizeof(long_slot));
    memory_unmap(shorts < table->short_slots ? table->shorts + shorts : NULL,
                 (table->short_slots - shorts) * sizeof(short_slot));
    memory_unmap(longs < table->long_slots ? table->longs + longs : NULL,
                 (table->long_slots - longs) * sizeof(long_slot));
    table->mapped -= (table->short_slots - shorts) * sizeof(short_slot);
    table->mapped -= (table->long_slots - longs) * sizeof(long_slot);
    table->short_slots = shorts;
    table->long_slots = longs;
    table->short_keys = table->long_keys = 0;
    table->grown = 0;
    arena_clear(table);
}

/* --- taking the words out --------------------------------------------------------------------- */

/* Receives a word; returns 0, or -1 to stop. */
typedef int word_visitor(void *context, const uint8_t *text, size_t length);

/* Pass each word to `visit`, then clear the table. If `visit` fails, return -1 and keep all words.
 *
 * The cost is proportional to the number of words. If there are few, `short_log` and `long_log`
 * list their slots. Otherwise all slots are scanned, and a table that is mostly empty shrinks. */
static inline int word_table_take(word_table *table, word_visitor *visit, void *context) {
    const int logged = word_table_logged(table);
    const size_t shorts = logged ? table->short_keys : table->short_slots;
    const size_t longs = logged ? table->long_keys : table->long_slots;
    for (size_t i = 0; i < shorts; i++) {
        const short_slot *slot = &table->shorts[logged ? table->short_log[i] : i];
        if (slot->key && visit(context, (const uint8_t *)slot, key_length(slot->key))) return -1;
    }
    for (size_t i = 0; i < longs; i++) {
        const long_slot *slot = &table->longs[logged ? table->long_log[i] : i];
        if (!slot->first) continue;
        const uint8_t *text = slot->record ? record_text(slot->record) : (const uint8_t *)slot;
        size_t length = slot->record ? record_length(slot->record) : 8 + key_length(slot->second);
        if (visit(context, text, length)) return -1;
    }
    if (!logged) {
        word_table_clear(table);
        return 0;
    }
    for (size_t i = 0; i < shorts; i++) table->shorts[table->short_log[i]] = (short_slot){0};
    for (size_t i = 0; i < longs; i++) table->longs[table->long_log[i]] = (long_slot){0};
    table->short_keys = table->long_keys = 0;
    arena_clear(table);
    return 0;
}

#endif
