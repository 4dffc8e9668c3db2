/* Sorted index of the key table: a two-level B-tree, which is an array of leaves with sorted entries.
 *
 * A full leaf is split in two, except when a key is appended at the end: snapshots are loaded in key
 * order, and then all leaves stay full. Leaves have about an eighth of spare capacity, so a key takes
 * about 9 bytes here. The sizes of all leaves are in one array, whose prefix sums give positions. */
#ifndef ENGINE_KEY_TABLE_ORDER_H
#define ENGINE_KEY_TABLE_ORDER_H
#include "key_table_entry.h"

typedef struct {
    uint32_t capacity;
    table_entry *entries[];
} table_leaf;

typedef struct {
    table_leaf **leaves;
    uint32_t *used; /* number of entries of each leaf, never 0 */
    size_t count, capacity;
} table_order;

typedef struct {
    size_t leaf, at; /* the end is `leaf` == count, or `at` == used of the last leaf */
} table_spot;

enum {
    TABLE_LEAF_MIN = 8,
    TABLE_LEAF_MAX = 512,
    TABLE_LEAF_FEW = TABLE_LEAF_MAX / 4,        /* a leaf with fewer entries is merged with a */
    TABLE_LEAF_JOINED = TABLE_LEAF_MAX / 4 * 3, /* neighbour if both have no more than this */
};

static inline void table_order_end(table_order *order) {
    for (size_t n = 0; n < order->count; n++) PyMem_Free(order->leaves[n]);
    PyMem_Free(order->leaves);
    PyMem_Free(order->used);
    memset(order, 0, sizeof *order);
}

static inline table_entry *table_first(const table_order *order, size_t leaf) {
    return order->leaves[leaf]->entries[0];
}

/* Find the first key that is not less than this one. The result is in the leaf where the key would be
 * inserted. */
static inline table_spot table_seek(const table_order *order, const uint8_t *key, size_t size) {
    table_spot spot = {0, 0};
    if (!order->count) return spot;
    size_t last = order->count - 1, low = 0, high = order->used[last];
    if (table_compare(key, size, order->leaves[last]->entries[high - 1]) > 0) {
        spot.leaf = last, spot.at = high;
        return spot;
    }
    for (size_t end = last; low < end;) { /* find the last leaf whose first key is not greater */
        size_t middle = (low + end + 1) / 2;
        /* Cache misses dominate, so both possible next entries are prefetched. */
        __builtin_prefetch(order->leaves[(low + middle) / 2]);
        __builtin_prefetch(order->leaves[(middle + end + 1) / 2]);
        if (table_compare(key, size, table_first(order, middle)) < 0) end = middle - 1;
        else low = middle;
    }
    spot.leaf = low;
    table_entry **entries = order->leaves[spot.leaf]->entries;
    for (low = 0, high = order->used[spot.leaf]; low < high;) {
        size_t middle = (low + high) / 2;
        __builtin_prefetch(entries[(low + middle) / 2]);
        __builtin_prefetch(entries[(middle + high) / 2]); /* an approximation that stays in bounds */
        if (table_compare(key, size, entries[middle]) > 0) low = middle + 1;
        else high = middle;
    }
    spot.at = low;
    return spot;
}

/* Return the number of entries from `first` up to `last`, or 0 if `last` comes before `first`. */
static inline size_t table_distance(const table_order *order, table_spot first, table_spot last) {
    if (last.leaf < first.leaf) return 0;
    size_t position = last.at;
    for (size_t n = first.leaf; n < last.leaf; n++) position += order->used[n];
    return position > first.at ? position - first.at : 0;
}

static inline size_t table_position(const table_order *order, table_spot spot) {
    return table_distance(order, (table_spot){0, 0}, spot);
}

static inline table_spot table_skip(const table_order *order, table_spot spot, size_t count) {
    spot.at += count;
    while (spot.leaf < order->count && spot.at >= order->used[spot.leaf])
        spot.at -= order->used[spot.leaf++];
    return spot;
}

static inline table_spot table_spot_at(const table_order *order, size_t position) {
    return table_skip(order, (table_spot){0, 0}, position);
}

/* Return the entry at the spot and advance; NULL at the end. */
static inline table_entry *table_next(const table_order *order, table_spot *spot) {
    while (spot->leaf < order->count && spot->at >= order->used[spot->leaf])
        spot->leaf++, spot->at = 0;
    return spot->leaf < order->count ? order->leaves[spot->leaf]->entries[spot->at++] : NULL;
}

/* Prefetch the entry that is 8 after `spot`, for a scan. Its size is guessed from `similar`. */
TABLE_PREFETCHER
table_prefetch_ahead(const table_order *order, table_spot spot, const table_entry *similar) {
    size_t at = spot.at + 8, size = table_bytes(similar->key_size, similar->record_size);
    if (spot.leaf >= order->count || at >= order->used[spot.leaf]) return;
    for (size_t offset = 0; offset < size && offset < 512; offset += 64)
        __builtin_prefetch((const char *)order->leaves[spot.leaf]->entries[at] + offset);
}

/* Move back and return the entry there; NULL at the beginning. */
static inline table_entry *table_previous(const table_order *order, table_spot *spot) {
    if (!spot->at) {
        if (!spot->leaf) return NULL;
        spot->at = order->used[--spot->leaf];
    }
    return order->leaves[spot->leaf]->entries[--spot->at];
}

/* --- changes ---------------------------------------------------------------------------------- */

static inline int table_leaf_resize(table_order *order, size_t leaf, size_t capacity) {
    size_t size = sizeof(table_leaf) + capacity * sizeof(table_entry *);
    table_leaf *there = PyMem_Realloc(order->leaves[leaf], size);
    if (!there) return -1;
    there->capacity = (uint32_t)capacity;
    order->leaves[leaf] = there;
    return 0;
}

/* Insert an empty leaf at this index. The caller must fill it at once. */
static inline int table_leaf_add(table_order *order, size_t leaf, size_t capacity) {
    if (order->count == order->capacity) {
        size_t more = order->capacity + order->capacity / 2 + 4;
        table_leaf **leaves = PyMem_Realloc(order->leaves, more * sizeof *leaves);
        if (!leaves) return -1;
        order->leaves = leaves;
        uint32_t *used = PyMem_Realloc(order->used, more * sizeof *used);
        if (!used) return -1;
        order->used = used;
        order->capacity = more;
    }
    table_leaf *new = PyMem_Malloc(sizeof(table_leaf) + capacity * sizeof(table_entry *));
    if (!new) return -1;
    new->capacity = (uint32_t)capacity;
    size_t behind = order->count++ - leaf;
    memmove(order->leaves + leaf + 1, order->leaves + leaf, behind * sizeof *order->leaves);
    memmove(order->used + leaf + 1, order->used + leaf, behind * sizeof *order->used);
    order->leaves[leaf] = new;
    order->used[leaf] = 0;
    return 0;
}

/* Make room for an entry at the spot, which may move. The caller must insert the entry at once.
 * Returns -1 if an allocation fails. */
static inline int table_order_reserve(table_order *order, table_spot *spot) {
    if (!order->count) return table_leaf_add(order, 0, TABLE_LEAF_MIN);
    size_t used = order->used[spot->leaf], capacity = used + used / 8 + TABLE_LEAF_MIN;
    if (used < order->leaves[spot->leaf]->capacity) return 0;
    if (used < TABLE_LEAF_MAX)
        return table_leaf_resize(order, spot->leaf,
                                 capacity < TABLE_LEAF_MAX ? capacity : TABLE_LEAF_MAX);
    if (spot->leaf + 1 == order->count && spot->at == used) {
        if (table_leaf_add(order, order->count, TABLE_LEAF_MIN)) return -1;
        spot->leaf++, spot->at = 0;
        return 0;
    }
    size_t left = used / 2, right = used - left;
    if (table_leaf_add(order, spot->leaf + 1, right + right / 8 + TABLE_LEAF_MIN)) return -1;
    table_entry **from = order->leaves[spot->leaf]->entries + left;
    memcpy(order->leaves[spot->leaf + 1]->entries, from, right * sizeof *from);
    order->used[spot->leaf] = (uint32_t)left;
    order->used[spot->leaf + 1] = (uint32_t)right;
    (void)table_leaf_resize(order, spot->leaf, left + left / 8 + TABLE_LEAF_MIN); /* may fail */
    if (spot->at > left) spot->leaf++, spot->at -= left;
    return 0;
}

static inline void table_order_add(table_order *order, table_spot spot, table_entry *entry) {
    table_entry **there = order->leaves[spot.leaf]->entries + spot.at;
    memmove(there + 1, there, (order->used[spot.leaf]++ - spot.at) * sizeof *there);
    *there = entry;
}

static inline void table_leaf_drop(table_order *order, size_t leaf) {
    PyMem_Free(order->leaves[leaf]);
    size_t behind = --order->count - leaf;
    memmove(order->leaves + leaf, order->leaves + leaf + 1, behind * sizeof *order->leaves);
    memmove(order->used + leaf, order->used + leaf + 1, behind * sizeof *order->used);
}

/* Merge a leaf with the next one if both are small. */
static inline void table_leaf_join(table_order *order, size_t leaf) {
    if (leaf + 1 >= order->count) return;
    size_t left = order->used[leaf], right = order->used[leaf + 1], both = left + right;
    if (both > TABLE_LEAF_JOINED) return;
    if (order->leaves[leaf]->capacity < both && table_leaf_resize(order, leaf, both)) return;
    table_entry **from = order->leaves[leaf + 1]->entries;
    memcpy(order->leaves[leaf]->entries + left, from, right * sizeof *from);
    order->used[leaf] = (uint32_t)both;
    table_leaf_drop(order, leaf + 1);
}

static inline void table_order_remove(table_order *order, table_spot spot) {
    table_leaf *leaf = order->leaves[spot.leaf];
    size_t left = --order->used[spot.leaf];
    table_entry **there = leaf->entries + spot.at;
    memmove(there, there + 1, (left - spot.at) * sizeof *there);
    if (!left) return table_leaf_drop(order, spot.leaf);
    if (left < leaf->capacity / 2 && leaf->capacity > 2 * TABLE_LEAF_MIN)
        (void)table_leaf_resize(order, spot.leaf, left + left / 8 + TABLE_LEAF_MIN);
    if (left < TABLE_LEAF_FEW) {
        table_leaf_join(order, spot.leaf);
        if (spot.leaf) table_leaf_join(order, spot.leaf - 1);
    }
}

#endif
