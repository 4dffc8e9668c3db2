/* Index of a map worker's table: numbers its distinct encoded keys, and sorts them.
 *
 * A table appends each pair to a log as (number of the key, value), and groups the log only when it
 * is combined or written. So adding a pair touches one slot of this index and the end of the log,
 * where a dict of lists touches five scattered places. Keys of up to 8 bytes are in their slot.
 */
#ifndef ENGINE_SHUFFLE_INDEX_H
#define ENGINE_SHUFFLE_INDEX_H
#include <unistd.h>
#include "memory.h"
#include "shuffle_blocks.h"

/* --- arrays that grow --------------------------------------------------------------------------- */

/* Ask for large pages for a large allocation, which the allocator has mapped by itself. */
static inline void index_advise(void *items, size_t bytes) {
#ifdef MADV_HUGEPAGE
    if (bytes >= MEMORY_HUGE_BYTES) {
        size_t before = (uintptr_t)items % (size_t)sysconf(_SC_PAGESIZE);
        madvise((char *)items - before, before + bytes, MADV_HUGEPAGE);
    }
#endif
}

/* Make room for `needed` items; returns -1 without memory. Grows by a quarter, since the unused
 * part counts against the memory limit. */
static inline int index_reserve(void **items, size_t *capacity, size_t needed, size_t item_bytes) {
    if (needed <= *capacity && *items)
        return 0;
    size_t larger = needed + needed / 4 + 16;
    void *moved = PyMem_RawRealloc(*items, larger * item_bytes);
    if (!moved)
        return -1;
    index_advise(moved, larger * item_bytes);
    *items = moved;
    *capacity = larger;
    return 0;
}

typedef struct {
    uint32_t *numbers;
    size_t count, capacity;
} index_log;

static inline int index_reserve_log(index_log *log) {
    return index_reserve((void **)&log->numbers, &log->capacity, log->count + 1, sizeof(uint32_t));
}

static inline void index_free_log(index_log *log) {
    PyMem_RawFree(log->numbers);
    *log = (index_log){0};
}

/* Sort the values of a log by their key's number, stably. `ends` has `keys` zeros, and gets the end
 * of each key's values in `grouped`. */
static inline void index_group(const index_log *log, PyObject **values, size_t keys, uint32_t *ends,
                               PyObject **grouped) {
    for (size_t i = 0; i < log->count; i++)
        ends[log->numbers[i]]++;
    for (uint32_t key = 0, start = 0; key < keys; key++) {
        uint32_t count = ends[key];
        ends[key] = start;
        start += count;
    }
    for (size_t i = 0; i < log->count; i++)
        grouped[ends[log->numbers[i]]++] = values[i];
}

/* --- keys --------------------------------------------------------------------------------------- */

typedef struct {
    uint64_t head;   /* the first 8 bytes of the key, filled with zeros */
    uint32_t tag;    /* the size of a key of up to 8 bytes; else 16 | bits of its hash */
    uint32_t number; /* of the key, plus 1; 0 in a free slot */
} index_slot;

typedef struct {
    index_slot *slots; /* open addressing with linear probing */
    size_t slot_count; /* a power of two, or 0 */
    uint8_t *bytes;    /* all keys in a row */
    size_t *ends;      /* of each key in `bytes` */
    size_t count, used, ends_capacity, bytes_capacity;
} key_index;

static inline void index_free(key_index *index) {
    PyMem_RawFree(index->slots);
    PyMem_RawFree(index->bytes);
    PyMem_RawFree(index->ends);
    *index = (key_index){0};
}

static inline const uint8_t *index_key(const key_index *index, size_t number, size_t *size) {
    size_t start = number ? index->ends[number - 1] : 0;
    *size = index->ends[number] - start;
    return index->bytes + start;
}

/* Return the first 8 bytes of a key as a little-endian number, without reading beyond it. */
static inline uint64_t index_head(const uint8_t *key, size_t size) {
    uint64_t head;
    uint32_t low, high;
    if (size >= 8) {
        memcpy(&head, key, 8);
        return head;
    }
    if (size >= 4) {
        memcpy(&low, key, 4);
        memcpy(&high, key + size - 4, 4);
        return low | (uint64_t)high << 8 * (size - 4);
    }
    if (!size)
        return 0;
    return key[0] | (uint32_t)key[size / 2] << 8 * (size / 2) |
           (uint32_t)key[size - 1] << 8 * (size - 1);
}

static inline uint64_t index_mix(uint64_t hash) {
    hash = (hash ^ hash >> 32) * 0x9e3779b97f4a7c15u;
    hash = (hash ^ hash >> 29) * 0xbf58476d1ce4e5b9u;
    return hash ^ hash >> 32;
}

static inline uint64_t index_hash(const uint8_t *key, size_t size) {
    uint64_t hash = index_mix(index_head(key, size) + size), word;
    for (size_t at = 8; at < size; at += 8) {
        memcpy(&word, key + (at + 8 <= size ? at : size - 8), 8);
        hash = index_mix(hash ^ word);
    }
    return hash;
}

/* Begin to load the slot of a key that will be looked up soon; returns its hash. */
static inline uint64_t index_prefetch(const key_index *index, const uint8_t *key, size_t size) {
    uint64_t hash = index_hash(key, size);
    if (index->slot_count)
        __builtin_prefetch(index->slots + (hash & (index->slot_count - 1)));
    return hash;
}

/* Return the slot that has a key, or else the free one for it; `entry` gets its head and tag. */
static inline index_slot *index_probe(const key_index *index, const uint8_t *key, size_t size,
                                      uint64_t hash, index_slot *entry) {
    uint64_t head = index_head(key, size);
    uint32_t tag = size <= 8 ? (uint32_t)size : (uint32_t)(hash >> 32) | 16;
    *entry = (index_slot){head, tag, 0};
    for (size_t at = hash;; at++) {
        index_slot *slot = index->slots + (at & (index->slot_count - 1));
        if (!slot->number)
            return slot;
        if (slot->head != head || slot->tag != tag)
            continue;
        if (size <= 8)
            return slot;
        size_t other_size;
        const uint8_t *other = index_key(index, slot->number - 1, &other_size);
        if (other_size == size && memcmp(other, key, size) == 0)
            return slot;
    }
}

enum { INDEX_PREFETCHED = 16 };

static int index_grow(key_index *index) {
    size_t slot_count = index->slot_count ? 2 * index->slot_count : 16, size;
    index_slot *slots = PyMem_RawCalloc(slot_count, sizeof *slots), entry;
    if (!slots)
        return -1;
    PyMem_RawFree(index->slots); /* before the new pages are touched */
    index_advise(slots, slot_count * sizeof *slots);
    index->slots = slots;
    index->slot_count = slot_count;
    for (size_t number = 0; number < index->count; number++) {
        if (number + INDEX_PREFETCHED < index->count) {
            const uint8_t *later = index_key(index, number + INDEX_PREFETCHED, &size);
            index_prefetch(index, later, size);
        }
        const uint8_t *key = index_key(index, number, &size);
        index_slot *slot = index_probe(index, key, size, index_hash(key, size), &entry);
        entry.number = (uint32_t)number + 1;
        *slot = entry;
    }
    return 0;
}

/* Return the number of a key, which is added if it is new; -1 without memory. */
static inline int64_t index_find(key_index *index, const uint8_t *key, size_t size, uint64_t hash) {
    if (8 * index->count >= 5 * index->slot_count && index_grow(index) < 0)
        return -1;
    index_slot entry, *slot = index_probe(index, key, size, hash, &entry);
    if (slot->number)
        return slot->number - 1;
    size_t count = index->count + 1, used = index->used + size;
    if (index_reserve((void **)&index->bytes, &index->bytes_capacity, used, 1) < 0 ||
        index_reserve((void **)&index->ends, &index->ends_capacity, count, sizeof(size_t)) < 0)
        return -1;
    memcpy(index->bytes + index->used, key, size);
    index->ends[index->count] = index->used = used;
    entry.number = (uint32_t)(index->count = count);
    *slot = entry;
    return entry.number - 1;
}

static inline int64_t index_number(key_index *index, const uint8_t *key, size_t size) {
    return index_find(index, key, size, index_hash(key, size));
}

/* --- sorting ------------------------------------------------------------------------------------ */

typedef struct {
    uint64_t prefix; /* 8 bytes of the key, big-endian: at first its first ones */
    const uint8_t *key;
    uint32_t size, partition;
    uint32_t first, count; /* of its values */
} index_item;

enum {
    INDEX_PARTITION_DIGITS = 4,
    INDEX_DIGITS_MAX = INDEX_PARTITION_DIGITS + 64, /* limits the recursion for long keys */
    INDEX_FEW_ITEMS = 32,
};

static inline int index_compare(const void *left, const void *right) {
    const index_item *a = left, *b = right;
    if (a->partition != b->partition)
        return a->partition < b->partition ? -1 : 1;
    if (a->prefix != b->prefix)
        return a->prefix < b->prefix ? -1 : 1;
    return groups_compare_keys(a->key, a->size, b->key, b->size);
}

static inline void index_insertion_sort(index_item *items, size_t count) {
    for (size_t next = 1, at; next < count; next++) {
        index_item item = items[next];
        for (at = next; at && index_compare(&item, items + at - 1) < 0; at--)
            items[at] = items[at - 1];
        items[at] = item;
    }
}

static inline uint8_t index_digit(const index_item *item, size_t digit) {
    if (digit < INDEX_PARTITION_DIGITS)
        return (uint8_t)(item->partition >> (24 - 8 * digit));
    return (uint8_t)(item->prefix >> (56 - 8 * ((digit - INDEX_PARTITION_DIGITS) % 8)));
}

/* Sort items that agree before `digit` by (partition, key): a radix sort in place, from the most
 * significant byte on. */
static void index_sort(index_item *items, size_t count, size_t digit) {
    if (count <= INDEX_FEW_ITEMS) {
        index_insertion_sort(items, count);
        return;
    }
    if (digit == INDEX_DIGITS_MAX) {
        qsort(items, count, sizeof *items, index_compare);
        return;
    }
    if (digit > INDEX_PARTITION_DIGITS && (digit - INDEX_PARTITION_DIGITS) % 8 == 0) {
        size_t at = digit - INDEX_PARTITION_DIGITS;
        for (index_item *item = items; item < items + count; item++)
            item->prefix = item->size > at ? groups_prefix(item->key + at, item->size - at) : 0;
    }
    uint32_t ends[256] = {0}, next[256];
    for (size_t i = 0; i < count; i++)
        ends[index_digit(items + i, digit)]++;
    if (ends[index_digit(items, digit)] == count) {
        index_sort(items, count, digit + 1);
        return;
    }
    for (uint32_t byte = 0, start = 0; byte < 256; byte++) {
        next[byte] = start;
        ends[byte] = start += ends[byte];
    }
    for (uint32_t byte = 0, start = 0; byte < 256; start = ends[byte++]) {
        while (next[byte] < ends[byte]) {
            index_item item = items[next[byte]];
            for (uint8_t its; (its = index_digit(&item, digit)) != byte;) {
                index_item displaced = items[next[its]];
                items[next[its]++] = item;
                item = displaced;
            }
            items[next[byte]++] = item;
        }
        if (ends[byte] - start > 1)
            index_sort(items + start, ends[byte] - start, digit + 1);
    }
}

#endif
