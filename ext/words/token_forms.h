/* Replaces the words of a token text, for example by their stems.
 *
 * A *form* is a distinct word of the input. A callback finds the replacement of each new form, and
 * a hash table caches the two. Most forms fit in their slot together with their replacement, so
 * that no branch depends on their lengths. The others are kept in an arena. Words are handled in
 * batches, so that the processor fetches many slots at the same time. */
#ifndef ENGINE_TOKEN_FORMS_H
#define ENGINE_TOKEN_FORMS_H
#include "ngram_levels.h"
#include "token_characters.h"

#define FORM_BYTES_MAX 256 /* a longer word stays as it is: some stemmers take quadratic time */
#define FORM_EDGES 1024    /* starts and ends of the words of a batch */
#define FORM_SLOTS_MIN ((size_t)1 << 13)
#define FORM_SLOTS_LARGE ((size_t)1 << 19) /* from here on, the table only doubles */
#define INLINE_BYTES 15    /* of a form or a replacement in a slot */
#define IN_ARENA 255

/* Append the replacement of a form to `out`, or nothing to keep it. Returns -1 after an error. */
typedef int form_callback(void *owner, const uint8_t *form, size_t length, token_buffer *out);

/* The key of a form in the hash table. A form of up to INLINE_BYTES is its own key, padded with
 * zeros. For a longer one, `low` is a hash and `high` is all ones. */
typedef struct {
    uint64_t low, high;
} form_key;

typedef struct {
    form_key key;
    uint8_t text[INLINE_BYTES]; /* the replacement, or the position of a form_entry in the arena */
    uint8_t length;             /* of the replacement, or IN_ARENA; 0 if the slot is empty */
} form_slot;

/* Header of an entry in the arena. The bytes of the form and of its replacement follow it. */
typedef struct {
    size_t form_length, length;
} form_entry;

typedef struct {
    form_slot *slots;
    /* `slot_count` is a power of two; at most 3/4 of the slots are used */
    size_t slot_count, forms;
    size_t memory; /* budget: half for the slots, the rest for growing and the arena */
    token_buffer arena, out;
    ngram_list_edges *list_edges;
    form_callback *replace;
    void *owner;
} form_cache;

static int form_cache_open(form_cache *cache, size_t memory, const char *level,
                           form_callback *replace, void *owner) {
    *cache = (form_cache){.slots = memory_map(FORM_SLOTS_MIN * sizeof(form_slot)),
                          .slot_count = FORM_SLOTS_MIN, .memory = memory, .replace = replace,
                          .list_edges = ngram_find_level(level).list_edges, .owner = owner};
    return cache->slots != NULL;
}

static void form_cache_close(form_cache *cache) {
    memory_unmap(cache->slots, cache->slot_count * sizeof(form_slot));
    free(cache->arena.bytes);
    free(cache->out.bytes);
}

/* --- the table -------------------------------------------------------------------------------- */

static inline uint64_t form_mix(uint64_t one, uint64_t other) {
    __uint128_t product = (__uint128_t)(one ^ 0x9E3779B97F4A7C15u) * (other ^ 0xC2B2AE3D27D4EB4Fu);
    return (uint64_t)product ^ (uint64_t)(product >> 64);
}

/* Return the key of a form. The form must be followed by 16 readable bytes. */
static inline form_key form_key_of(const uint8_t *form, size_t length) {
    static const uint64_t ones_then_zeros[4] = {UINT64_MAX, UINT64_MAX, 0, 0};
    form_key key, mask;
    uint64_t hash = length;
    int is_long = length > INLINE_BYTES;
    for (; rarely(length > INLINE_BYTES); form += sizeof key, length -= sizeof key) {
        memcpy(&key, form, sizeof key);
        hash = form_mix(key.low ^ hash, key.high);
    }
    memcpy(&key, form, sizeof key);
    memcpy(&mask, (const uint8_t *)ones_then_zeros + sizeof mask - length, sizeof mask);
    key = (form_key){key.low & mask.low, key.high & mask.high};
    return rarely(is_long) ? (form_key){form_mix(key.low ^ hash, key.high), UINT64_MAX} : key;
}

static inline size_t form_home(const form_cache *cache, form_key key) {
    return form_mix(key.low, key.high) & (cache->slot_count - 1);
}

static inline int form_keys_equal(form_key one, form_key other) {
    return !((one.low ^ other.low) | (one.high ^ other.high));
}

/* Return the form of a slot whose length is IN_ARENA, and set `entry`. */
static inline const uint8_t *form_in_arena(const form_cache *cache, const form_slot *slot,
                                           form_entry *entry) {
    size_t position;
    memcpy(&position, slot->text, sizeof position);
    memcpy(entry, cache->arena.bytes + position, sizeof *entry);
    return cache->arena.bytes + position + sizeof *entry;
}

/* Return the slot of a form, or the empty slot where it belongs. If `length` is 0, compare nothing,
 * and return the first empty slot for `key`. */
static form_slot *form_find(const form_cache *cache, form_key key, const uint8_t *form, size_t length) {
    for (size_t at = form_home(cache, key);; at++) {
        form_slot *slot = &cache->slots[at & (cache->slot_count - 1)];
        if (!slot->length) return slot;
        if (!length || !form_keys_equal(slot->key, key)) continue;
        if (length <= INLINE_BYTES) return slot;
        form_entry entry;
        const uint8_t *known = form_in_arena(cache, slot, &entry);
        if (entry.form_length == length && !memcmp(known, form, length)) return slot;
    }
}

/* Move the forms into a larger table. Returns 0, and changes nothing, if there is no memory for
 * one. */
static int form_cache_grow(form_cache *cache) {
    form_slot *old = cache->slots;
    size_t old_count = cache->slot_count, count = old_count * (old_count < FORM_SLOTS_LARGE ? 4 : 2);
    while (count > old_count && count * sizeof(form_slot) > cache->memory / 2) count /= 2;
    form_slot *slots = count > old_count ? memory_map_table(count * sizeof(form_slot)) : NULL;
    if (!slots) return 0;
    cache->slots = slots, cache->slot_count = count;
    for (size_t i = 0; i < old_count; i++)
        if (old[i].length) *form_find(cache, old[i].key, NULL, 0) = old[i];
    memory_unmap(old, old_count * sizeof(form_slot));
    return 1;
}

/* Keep a new form with its replacement. A full cache is emptied first. */
static void form_keep(form_cache *cache, form_key key, const uint8_t *form, const uint8_t *replacement,
                      form_entry entry) {
    int has_slot = 4 * cache->forms < 3 * cache->slot_count || form_cache_grow(cache);
    if (!has_slot || cache->arena.used > cache->memory / 6) {
        memset(cache->slots, 0, cache->slot_count * sizeof(form_slot));
        cache->forms = cache->arena.used = 0;
    }
    form_slot kept = {key, {0}, IN_ARENA};
    if (entry.form_length <= INLINE_BYTES && entry.length <= INLINE_BYTES) {
        memcpy(kept.text, replacement, entry.length);
        kept.length = (uint8_t)entry.length;
    } else {
        memcpy(kept.text, &cache->arena.used, sizeof(size_t));
        buffer_put(&cache->arena, &entry, sizeof entry);
        buffer_put(&cache->arena, form, entry.form_length);
        buffer_put(&cache->arena, replacement, entry.length);
        if (cache->arena.failed) return;
    }
    *form_find(cache, key, NULL, 0) = kept;
    cache->forms++;
}

/* --- replacing -------------------------------------------------------------------------------- */

/* Append the replacement of a form to `cache->out`. This is the slow path, which also handles long
 * and new forms. Returns -1 if the callback has failed. */
static __attribute__((noinline)) int replace_form(form_cache *cache, form_key key, const uint8_t *form,
                                                  size_t length) {
    token_buffer *out = &cache->out;
    const form_slot *slot = form_find(cache, key, form, length);
    if (slot->length == IN_ARENA) {
        form_entry entry;
        const uint8_t *known = form_in_arena(cache, slot, &entry);
        buffer_put(out, known + entry.form_length, entry.length);
    } else if (slot->length) {
        buffer_put(out, slot->text, slot->length);
    } else if (length > FORM_BYTES_MAX) {
        buffer_put(out, form, length);
    } else {
        size_t before = out->used;
        if (cache->replace(cache->owner, form, length, out) < 0) return -1;
        if (out->used == before) buffer_put(out, form, length);
        if (!out->failed)
            form_keep(cache, key, form, out->bytes + before, (form_entry){length, out->used - before});
    }
    return 0;
}

/* Append the replacements of `count` words, each with the separators before it. Word i reaches from
 * edges[2i + 1] to edges[2i + 2], and edges[0] is the end of the word before the first. */
static int replace_batch(form_cache *cache, const uint8_t *text, const uint32_t *edges, size_t count) {
    form_key keys[FORM_EDGES / 2 + EDGES_SLACK];
    size_t hashes[FORM_EDGES / 2 + EDGES_SLACK];
    for (size_t i = 0; i < count; i++) {
        keys[i] = form_key_of(text + edges[2 * i + 1], edges[2 * i + 2] - edges[2 * i + 1]);
        hashes[i] = form_mix(keys[i].low, keys[i].high);
        __builtin_prefetch(&cache->slots[hashes[i] & (cache->slot_count - 1)]);
    }
    token_buffer *out = &cache->out;
    for (size_t i = 0; i < count; i++, edges += 2) {
        if (!buffer_room(out, 32 * (count - i))) return 0; /* the caller checks `out->failed` */
        const form_slot *slots = cache->slots;
        const size_t mask = cache->slot_count - 1;
        uint8_t *to = out->bytes + out->used;
        for (; i < count; i++, edges += 2) { /* the usual words: short, known, and near their home */
            const form_slot *slot = &slots[hashes[i] & mask];
            size_t gap = edges[1] - edges[0];
            if (rarely(!form_keys_equal(slot->key, keys[i]))) slot = &slots[(hashes[i] + 1) & mask];
            if (rarely(!form_keys_equal(slot->key, keys[i]) || slot->length == IN_ARENA || gap > 16)) break;
            memcpy(to, text + edges[0], 16);
            memcpy(to + gap, (const uint8_t *)slot + sizeof(form_key), 16);
            to += gap + slot->length;
        }
        out->used = (size_t)(to - out->bytes);
        if (i == count) break;
        buffer_put(out, text + edges[0], edges[1] - edges[0]);
        if (replace_form(cache, keys[i], text + edges[1], edges[2] - edges[1]) < 0) return -1;
    }
    return 0;
}

/* Append text[0..size), which TEXT_SLACK zeros follow, to `out` with its words replaced. Returns -1
 * if the callback has failed. */
static int replace_forms(form_cache *cache, const uint8_t *text, size_t size) {
    uint32_t edges[FORM_EDGES + 2 * EDGES_SLACK], *end = edges + 1;
    ngram_scan scan = {.text = text, .size = size + 1}; /* so that the last word ends */
    edges[0] = 0;
    while (scan.at < scan.size) {
        end = cache->list_edges(&scan, end, edges + FORM_EDGES);
        size_t count = (size_t)(end - edges - 1) / 2;
        if (replace_batch(cache, text, edges, count) < 0) return -1;
        end -= 2 * count;
        memmove(edges, edges + 2 * count, (size_t)(end - edges) * sizeof *edges);
    }
    buffer_put(&cache->out, text + edges[0], size - edges[0]);
    return 0;
}

#endif
