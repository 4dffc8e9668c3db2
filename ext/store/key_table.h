/* Ordered hash table of the store's keys: entries by their hash (`key_table_hash.h`) and in key order
 * (`key_table_order.h`).
 *
 * Each modification allocates all memory before it changes anything, so a failed allocation leaves
 * the table unchanged. Addresses of entries are valid until the next modification. */
#ifndef ENGINE_KEY_TABLE_H
#define ENGINE_KEY_TABLE_H
#include "key_table_hash.h"
#include "key_table_order.h"

typedef struct {
    table_places places;
    table_order order;
    size_t count;
    int64_t bytes; /* total size of keys and records */
} key_table;

static inline int table_begin(key_table *impl, const uint64_t secret[2]) {
    memset(impl, 0, sizeof *impl);
    return table_places_begin(&impl->places, secret);
}

static inline void table_end(key_table *impl) {
    for (size_t n = 0; n < impl->order.count; n++)
        for (size_t at = 0; at < impl->order.used[n]; at++)
            PyMem_Free(impl->order.leaves[n]->entries[at]);
    table_order_end(&impl->order);
    table_places_end(&impl->places);
}

static inline uint64_t table_hashed(const key_table *impl, const uint8_t *key, size_t size) {
    return table_hash(impl->places.secret, key, size);
}

/* Return the entry of a key, or NULL. */
static inline table_entry *table_get(const key_table *impl, const uint8_t *key, size_t size) {
    uint64_t *slot = table_find(&impl->places, table_hashed(impl, key, size), key, size);
    return slot ? table_slot_entry(*slot) : NULL;
}

/* Insert a key that does not exist. Returns -1 if an allocation fails. */
static inline int table_add(
    key_table *impl, uint64_t hash, const uint8_t *key, size_t key_size, const uint8_t *record,
    size_t record_size
) {
    table_entry *entry = table_entry_new(key, key_size, record, record_size);
    if (!entry || table_reserve(&impl->places, hash)) {
        PyMem_Free(entry);
        return -1;
    }
    table_spot spot = table_seek(&impl->order, key, key_size);
    if (table_order_reserve(&impl->order, &spot)) {
        PyMem_Free(entry);
        return -1;
    }
    table_order_add(&impl->order, spot, entry);
    table_place(&impl->places, hash, entry);
    impl->count++;
    impl->bytes += (int64_t)(key_size + record_size);
    return 0;
}

/* Write a record. `slot` is the result of `table_find` for the key; `record` must not point into the
 * table. Returns -1 if an allocation fails. */
static inline int table_put(
    key_table *impl, uint64_t hash, uint64_t *slot, const uint8_t *key, size_t key_size,
    const uint8_t *record, size_t record_size
) {
    if (!slot) return table_add(impl, hash, key, key_size, record, record_size);
    table_entry *old = table_slot_entry(*slot);
    int64_t grown = (int64_t)record_size - old->record_size;
    if (!table_rewrite(old, record, record_size)) {
        table_entry *new = table_entry_new(key, key_size, record, record_size);
        if (!new) return -1;
        table_spot spot = table_seek(&impl->order, key, key_size);
        impl->order.leaves[spot.leaf]->entries[spot.at] = new;
        *slot = table_slot(new, hash);
        PyMem_Free(old);
    }
    impl->bytes += grown;
    return 0;
}

/* Remove a key. Returns whether it existed. */
static inline int table_remove(key_table *impl, const uint8_t *key, size_t size) {
    uint64_t hash = table_hashed(impl, key, size), *slot = table_find(&impl->places, hash, key, size);
    if (!slot) return 0;
    table_entry *entry = table_slot_entry(*slot);
    table_order_remove(&impl->order, table_seek(&impl->order, key, size));
    table_unplace(&impl->places, hash, slot);
    impl->count--;
    impl->bytes -= (int64_t)(entry->key_size + (size_t)entry->record_size);
    PyMem_Free(entry);
    return 1;
}

/* Memory layout of `engine.kernels.key_table.OrderedHashTable`, for other kernels. */
typedef struct {
    PyObject_HEAD
    key_table impl;
} table_object;

#endif
