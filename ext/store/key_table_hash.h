/* Hash index of the key table: extendible hashing with a directory of segments.
 *
 * The highest bits of a hash select the segment. A full segment grows by a quarter; a full segment of
 * maximum size is split in two. A put therefore rehashes one segment at most, which bounds its
 * latency, and the load factor stays at about 80 % for any number of keys.
 *
 * A slot has 64 bits: 48 for the entry's address, and the lowest 16 bits of the hash as a tag. The
 * tag determines the home position within the segment and filters out nearly all other entries.
 * Collisions are resolved by linear probing; removal shifts the following slots back, so there are no
 * tombstones. */
#ifndef ENGINE_KEY_TABLE_HASH_H
#define ENGINE_KEY_TABLE_HASH_H
#include "key_table_entry.h"

typedef struct {
    uint32_t capacity, used, depth; /* depth: leading hash bits that all its entries share */
    uint64_t slots[];           /* 0: free */
} table_segment;

typedef struct {
    table_segment **segments; /* 1 << depth pointers; several may point to one segment */
    size_t deepest;           /* number of segments with the depth of the directory */
    uint32_t depth;
    uint64_t secret[2];
    /* A bulk load is running, so segments get their maximum size at once, and keep it. */
    int is_loading;
} table_places;

enum {
    TABLE_SEGMENT_MIN = 8,
    TABLE_SEGMENT_MAX = 1024, /* a segment that needs more slots is split */
    TABLE_MERGED_MAX = 384,   /* two segments are merged if they have at most this many entries */
    TABLE_DEPTH_MAX = 26,
    TABLE_AHEAD = 12,
};

static inline table_entry *table_slot_entry(uint64_t slot) {
    return (table_entry *)(uintptr_t)(slot >> 16);
}

static inline uint64_t table_slot(const table_entry *entry, uint64_t hash) {
    return (uint64_t)(uintptr_t)entry << 16 | (hash & 0xffff);
}

static inline size_t table_home(const table_segment *segment, uint64_t slot) {
    return (size_t)((slot & 0xffff) * segment->capacity >> 16);
}

static inline size_t table_segment_at(const table_places *places, uint64_t hash) {
    return (size_t)(hash >> 1 >> (63 - places->depth));
}

static inline table_segment *table_segment_new(uint32_t capacity, uint32_t depth) {
    table_segment *segment = PyMem_Calloc(1, sizeof(table_segment) + capacity * sizeof(uint64_t));
    if (segment) segment->capacity = capacity, segment->depth = depth;
    return segment;
}

/* Insert a slot into a segment that has a free one. */
static inline void table_settle(table_segment *segment, uint64_t slot) {
    size_t at = table_home(segment, slot);
    while (segment->slots[at]) at = at + 1 == segment->capacity ? 0 : at + 1;
    segment->slots[at] = slot;
    segment->used++;
}

static inline void table_settle_all(table_segment *to, const table_segment *from) {
    for (size_t at = 0; at < from->capacity; at++)
        if (from->slots[at]) table_settle(to, from->slots[at]);
}

static inline int table_full(uint32_t capacity, uint32_t used) {
    return used + capacity / 8 >= capacity;
}

static inline int table_places_begin(table_places *places, const uint64_t secret[2]) {
    places->segments = PyMem_Malloc(sizeof(table_segment *));
    table_segment *only = table_segment_new(TABLE_SEGMENT_MIN, 0);
    if (!places->segments || !only) {
        PyMem_Free(places->segments);
        PyMem_Free(only);
        places->segments = NULL;
        return -1;
    }
    places->segments[0] = only;
    places->deepest = 1;
    places->depth = 0;
    memcpy(places->secret, secret, sizeof places->secret);
    return 0;
}

static inline void table_places_end(table_places *places) {
    if (!places->segments) return;
    for (size_t at = 0; at < (size_t)1 << places->depth;) {
        table_segment *segment = places->segments[at];
        at += (size_t)1 << (places->depth - segment->depth);
        PyMem_Free(segment);
    }
    PyMem_Free(places->segments);
    places->segments = NULL;
}

/* Prefetch the first `size` bytes or so of the entry that probably has this hash. Call it for
 * several keys before looking them up, so that their cache misses overlap. */
TABLE_PREFETCHER table_prefetch(const table_places *places, uint64_t hash, size_t size) {
    const table_segment *segment = places->segments[table_segment_at(places, hash)];
    size_t at = table_home(segment, hash);
    for (uint64_t slot; (slot = segment->slots[at]); at = at + 1 == segment->capacity ? 0 : at + 1)
        if ((slot & 0xffff) == (hash & 0xffff)) {
            for (size_t offset = 0; offset < size + 64 && offset < 512; offset += 64)
                __builtin_prefetch((const char *)table_slot_entry(slot) + offset);
            return;
        }
}

/* Prefetch the entries of `count` hashes, in a table that is too large for the CPU's caches. This
 * takes three passes (segments, slots, entries), since each address is read from the memory that
 * the previous pass has fetched. */
TABLE_PREFETCHER
table_prefetch_all(const table_places *places, const uint64_t *hashes, size_t count, size_t size) {
    for (size_t n = 0; n < count; n++)
        __builtin_prefetch(places->segments[table_segment_at(places, hashes[n])]);
    for (size_t n = 0; n < count; n++) {
        const table_segment *segment = places->segments[table_segment_at(places, hashes[n])];
        __builtin_prefetch(&segment->slots[table_home(segment, hashes[n])]);
    }
    for (size_t n = 0; n < count; n++) table_prefetch(places, hashes[n], size);
}

/* Prefetch in two stages for a loop over many hashes: the segment header for `later`, and the home
 * slot for `hash`, which was the `later` of an earlier call. */
TABLE_PREFETCHER table_prefetch_slots(const table_places *places, uint64_t later, uint64_t hash) {
    const table_segment *segment = places->segments[table_segment_at(places, hash)];
    __builtin_prefetch(places->segments[table_segment_at(places, later)]);
    __builtin_prefetch(&segment->slots[table_home(segment, hash)]);
}

/* Return the slot of a key, or NULL. */
static inline uint64_t *
table_find(const table_places *places, uint64_t hash, const uint8_t *key, size_t size) {
    table_segment *segment = places->segments[table_segment_at(places, hash)];
    size_t at = table_home(segment, hash);
    for (uint64_t slot; (slot = segment->slots[at]); at = at + 1 == segment->capacity ? 0 : at + 1)
        if ((slot & 0xffff) == (hash & 0xffff) && table_same(key, size, table_slot_entry(slot)))
            return &segment->slots[at];
    return NULL;
}

/* Point all directory entries that share the segment's leading hash bits to it. */
static inline void table_direct(table_places *places, uint64_t hash, table_segment *segment) {
    size_t count = (size_t)1 << (places->depth - segment->depth);
    size_t at = table_segment_at(places, hash) & ~(count - 1);
    for (size_t end = at + count; at < end; at++) places->segments[at] = segment;
}

static inline int table_resize(table_places *places, uint64_t hash, uint32_t capacity) {
    table_segment *old = places->segments[table_segment_at(places, hash)];
    table_segment *new = table_segment_new(capacity, old->depth);
    if (!new) return -1;
    table_settle_all(new, old);
    table_direct(places, hash, new);
    PyMem_Free(old);
    return 0;
}

static inline int table_deepen(table_places *places) {
    size_t count = (size_t)1 << places->depth;
    table_segment **segments = PyMem_Malloc(2 * count * sizeof *segments);
    if (!segments) return -1;
    for (size_t at = 0; at < count; at++)
        segments[2 * at] = segments[2 * at + 1] = places->segments[at];
    PyMem_Free(places->segments);
    places->segments = segments;
    places->depth++;
    places->deepest = 0;
    return 0;
}

/* Split a segment by the next bit of its keys' hashes. The keys are hashed again, since the tags in
 * the slots lack that bit. */
static inline int table_split(table_places *places, uint64_t hash) {
    table_segment *old = places->segments[table_segment_at(places, hash)], *halves[2];
    if (old->depth == places->depth && table_deepen(places)) return -1;
    uint64_t bit = UINT64_C(1) << (63 - old->depth);
    halves[0] = table_segment_new(old->capacity, old->depth + 1);
    halves[1] = table_segment_new(old->capacity, old->depth + 1);
    if (!halves[0] || !halves[1]) {
        PyMem_Free(halves[0]);
        PyMem_Free(halves[1]);
        return -1; /* the directory stays deeper than necessary, which is harmless */
    }
    for (size_t at = 0; at < old->capacity; at++) {
        table_entry *entry = table_slot_entry(old->slots[at]);
        /* Cache misses dominate here, so entries are prefetched. */
        if (at + TABLE_AHEAD < old->capacity)
            __builtin_prefetch(table_slot_entry(old->slots[at + TABLE_AHEAD]));
        if (!entry) continue;
        uint64_t other_hash = table_hash(places->secret, table_key(entry), entry->key_size);
        table_settle(halves[!!(other_hash & bit)], old->slots[at]);
    }
    table_direct(places, hash & ~bit, halves[0]);
    table_direct(places, hash | bit, halves[1]);
    if (halves[0]->depth == places->depth) places->deepest += 2;
    PyMem_Free(old);
    for (int half = 0; half < 2; half++) { /* shrink; if that fails, the segment keeps its size */
        uint32_t capacity = halves[half]->used + halves[half]->used / 4 + TABLE_SEGMENT_MIN;
        if (capacity < halves[half]->capacity && !places->is_loading)
            table_resize(places, half ? hash | bit : hash & ~bit, capacity);
    }
    return 0;
}

/* Make sure that the segment of this hash has a free slot. Returns -1 if an allocation fails. */
static inline int table_reserve(table_places *places, uint64_t hash) {
    for (;;) {
        table_segment *segment = places->segments[table_segment_at(places, hash)];
        uint32_t capacity = segment->capacity + segment->capacity / 4 + TABLE_SEGMENT_MIN;
        if (!table_full(segment->capacity, segment->used)) return 0;
        int large = capacity > TABLE_SEGMENT_MAX && segment->depth < TABLE_DEPTH_MAX;
        if (places->is_loading && places->depth && capacity < TABLE_SEGMENT_MAX)
            capacity = TABLE_SEGMENT_MAX;
        if (large ? table_split(places, hash) : table_resize(places, hash, capacity)) return -1;
    }
}

static inline void table_place(table_places *places, uint64_t hash, const table_entry *entry) {
    table_settle(places->segments[table_segment_at(places, hash)], table_slot(entry, hash));
}

/* Merge a segment with its sibling if both are small, and halve the directory if no segment needs its
 * full depth. */
static inline void table_merge(table_places *places, uint64_t hash) {
    table_segment *one = places->segments[table_segment_at(places, hash)], *other, *both;
    if (!one->depth) return;
    uint64_t twin = hash ^ UINT64_C(1) << (64 - one->depth);
    other = places->segments[table_segment_at(places, twin)];
    uint32_t used = one->used + other->used;
    if (other->depth != one->depth || used > TABLE_MERGED_MAX) return;
    if (!(both = table_segment_new(used + used / 4 + TABLE_SEGMENT_MIN, one->depth - 1))) return;
    table_settle_all(both, one);
    table_settle_all(both, other);
    table_direct(places, hash, both);
    if (one->depth == places->depth) places->deepest -= 2;
    PyMem_Free(one);
    PyMem_Free(other);
    if (places->deepest) return;
    size_t half = (size_t)1 << (places->depth - 1);
    for (size_t at = 0; at < half; at++) places->segments[at] = places->segments[2 * at];
    places->depth--;
    for (size_t at = 0; at < half; at++) places->deepest += places->segments[at]->depth == places->depth;
    void *less = PyMem_Realloc(places->segments, half * sizeof *places->segments);
    if (less) places->segments = less;
}

static inline size_t table_way(size_t from, size_t to, size_t capacity) {
    return to >= from ? to - from : to + capacity - from;
}

/* Free a used slot, and shift back the slots that follow it. */
static inline void table_unplace(table_places *places, uint64_t hash, uint64_t *slot) {
    table_segment *segment = places->segments[table_segment_at(places, hash)];
    size_t free = (size_t)(slot - segment->slots), capacity = segment->capacity, at = free;
    for (;;) {
        at = at + 1 == capacity ? 0 : at + 1;
        if (!segment->slots[at]) break;
        size_t home = table_home(segment, segment->slots[at]);
        /* This slot may move to the free one, unless its home position lies between the two. */
        if (table_way(home, at, capacity) >= table_way(free, at, capacity)) {
            segment->slots[free] = segment->slots[at];
            free = at;
        }
    }
    segment->slots[free] = 0;
    segment->used--;
    if (segment->used < capacity / 4 && capacity > 4 * TABLE_SEGMENT_MIN)
        table_resize(places, hash, (uint32_t)(segment->used + segment->used / 2 + TABLE_SEGMENT_MIN));
    table_merge(places, hash);
}

#endif
