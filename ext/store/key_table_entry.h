/* Entry of the key table: a key and its record, adjacent in memory; and the hash of a key.
 *
 *     entry = record_size:u32 key_size:u24 spare:u8 key record
 *
 * The key comes first because comparing keys is the most frequent operation, and header and key then
 * usually share a cache line. Sizes are rounded up to 16, as allocators do. A new record that fits,
 * and does not waste much, overwrites the old one in place. `spare` counts the free 16-byte blocks
 * behind the record. */
#ifndef ENGINE_KEY_TABLE_ENTRY_H
#define ENGINE_KEY_TABLE_ENTRY_H
#include <Python.h>
#include <stdint.h>
#include <string.h>

typedef struct {
    uint32_t record_size;
    uint32_t key_size : 24, spare : 8;
    uint8_t bytes[];
} table_entry;

#define TABLE_KEY_MAX (((size_t)1 << 24) - 1)
#define TABLE_RECORD_MAX ((size_t)1 << 31)
#define TABLE_SPARE_MAX ((size_t)255)
/* Declares a function that only prefetches. It must be inlined: GCC sees no effect in such a
 * function, and would remove the calls to it. */
#define TABLE_PREFETCHER static inline __attribute__((always_inline)) void

static inline const uint8_t *table_key(const table_entry *entry) { return entry->bytes; }

static inline uint8_t *table_record(table_entry *entry) { return entry->bytes + entry->key_size; }

static inline size_t table_bytes(size_t key_size, size_t record_size) {
    return (sizeof(table_entry) + key_size + record_size + 15) & ~(size_t)15;
}

/* Allocate an entry. Returns NULL if that fails, or if the address does not fit in a slot
 * (`key_table_hash.h`). */
static inline table_entry *
table_entry_new(const uint8_t *key, size_t key_size, const uint8_t *record, size_t record_size) {
    table_entry *entry = PyMem_Malloc(table_bytes(key_size, record_size));
    if (!entry) return NULL;
    if ((uint64_t)(uintptr_t)entry >> 48) {
        PyMem_Free(entry);
        return NULL;
    }
    entry->record_size = (uint32_t)record_size;
    entry->key_size = (uint32_t)key_size & TABLE_KEY_MAX;
    entry->spare = 0;
    memcpy(entry->bytes, key, key_size);
    memcpy(entry->bytes + key_size, record, record_size);
    return entry;
}

/* Overwrite the record in place. Returns 0, without a change, if it does not fit or if more than a
 * quarter of the entry would be unused. */
static inline int table_rewrite(table_entry *entry, const uint8_t *record, size_t record_size) {
    size_t has = table_bytes(entry->key_size, entry->record_size) + 16 * (size_t)entry->spare;
    size_t needs = table_bytes(entry->key_size, record_size);
    if (needs > has || has - needs > has / 4 || has - needs > 16 * TABLE_SPARE_MAX) return 0;
    memcpy(table_record(entry), record, record_size);
    entry->record_size = (uint32_t)record_size;
    entry->spare = (uint32_t)((has - needs) / 16) & TABLE_SPARE_MAX;
    return 1;
}

/* Compare a key with the entry's, like memcmp. */
static inline int table_compare(const uint8_t *key, size_t size, const table_entry *entry) {
    size_t both = size < entry->key_size ? size : entry->key_size;
    int order = memcmp(key, table_key(entry), both);
    return order ? order : (size > entry->key_size) - (size < entry->key_size);
}

static inline int table_same(const uint8_t *key, size_t size, const table_entry *entry) {
    return size == entry->key_size && !memcmp(key, table_key(entry), size);
}

/* --- SipHash-1-3 --------------------------------------------------------------------------------
 * Keyed with a secret of the table, so that clients cannot choose keys that collide. */

#define TABLE_TURN(x, n) ((x) << (n) | (x) >> (64 - (n)))

static inline void table_sip(uint64_t v[4]) {
    v[0] += v[1], v[2] += v[3];
    v[1] = TABLE_TURN(v[1], 13) ^ v[0], v[3] = TABLE_TURN(v[3], 16) ^ v[2];
    v[0] = TABLE_TURN(v[0], 32);
    v[2] += v[1], v[0] += v[3];
    v[1] = TABLE_TURN(v[1], 17) ^ v[2], v[3] = TABLE_TURN(v[3], 21) ^ v[0];
    v[2] = TABLE_TURN(v[2], 32);
}

static inline uint64_t table_hash(const uint64_t secret[2], const uint8_t *key, size_t size) {
    uint64_t v[4] = {
        secret[0] ^ UINT64_C(0x736f6d6570736575), secret[1] ^ UINT64_C(0x646f72616e646f6d),
        secret[0] ^ UINT64_C(0x6c7967656e657261), secret[1] ^ UINT64_C(0x7465646279746573),
    };
    uint64_t last = (uint64_t)size << 56, word;
    for (; size >= 8; key += 8, size -= 8) {
        memcpy(&word, key, 8);
        v[3] ^= word;
        table_sip(v);
        v[0] ^= word;
    }
    for (size_t n = 0; n < size; n++) last |= (uint64_t)key[n] << (8 * n);
    v[3] ^= last;
    table_sip(v);
    v[0] ^= last;
    v[2] ^= 0xff;
    table_sip(v), table_sip(v), table_sip(v);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}

#endif
