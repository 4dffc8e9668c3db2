/* Hash set of visited configurations: the set of linearized operations, and the state.
 *
 * Operations of known outcome are numbered by their calls. The linearized ones are all operations
 * below `low`, and some of those called before operation `low` returned. So a configuration consists
 * of `low`, a window of bits from there, the bits of the operations of unknown outcome, and the state.
 * Its size does not grow with the history, as a bit for every operation would. */
#ifndef ENGINE_LINEARIZABILITY_VISITED_H
#define ENGINE_LINEARIZABILITY_VISITED_H
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

typedef struct {
    uint64_t *slots; /* `words` per slot; the first word of a free slot is 0 */
    size_t words, mask, count;
} linear_visited;

/* Create a set that holds `expected` configurations without growing. */
static inline int linear_visited_begin(linear_visited *memory, size_t words, size_t expected) {
    memory->words = words;
    memory->mask = 15;
    while (memory->mask < 2 * expected) memory->mask = 2 * memory->mask + 1;
    memory->count = 0;
    memory->slots = calloc((memory->mask + 1) * words, sizeof(uint64_t));
    return memory->slots ? 0 : -1;
}

static inline void linear_visited_end(linear_visited *memory) {
    free(memory->slots);
    memory->slots = NULL;
}

static inline uint64_t linear_hash(const uint64_t *key, size_t words) {
    uint64_t hash = 0;
    for (size_t i = 0; i < words; i++) {
        hash = (hash ^ key[i]) * UINT64_C(0x9E3779B97F4A7C15);
        hash ^= hash >> 32;
    }
    return hash * UINT64_C(0xD6E8FEB86659FD93) >> 20;
}

static inline uint64_t *linear_slot(const linear_visited *memory, const uint64_t *key) {
    size_t at = linear_hash(key, memory->words) & memory->mask;
    for (;;) {
        uint64_t *slot = memory->slots + at * memory->words;
        if (!slot[0] || !memcmp(slot, key, memory->words * sizeof *key)) return slot;
        at = (at + 1) & memory->mask;
    }
}

static inline int linear_visited_grow(linear_visited *memory) {
    linear_visited larger = *memory;
    larger.mask = 2 * memory->mask + 1;
    larger.slots = calloc(larger.mask + 1, memory->words * sizeof(uint64_t));
    if (!larger.slots) return -1;
    for (size_t at = 0; at <= memory->mask; at++) {
        const uint64_t *key = memory->slots + at * memory->words;
        if (key[0]) memcpy(linear_slot(&larger, key), key, memory->words * sizeof *key);
    }
    free(memory->slots);
    *memory = larger;
    return 0;
}

/* Add a configuration. Returns 1 if it is new, 0 if it was visited before, < 0 without memory. */
static inline int linear_visited_add(linear_visited *memory, const uint64_t *key) {
    uint64_t *slot = linear_slot(memory, key);
    if (slot[0]) return 0;
    if (2 * (memory->count + 1) > memory->mask + 1) {
        if (linear_visited_grow(memory) < 0) return -1;
        slot = linear_slot(memory, key);
    }
    memcpy(slot, key, memory->words * sizeof *key);
    memory->count++;
    return 1;
}

#endif
