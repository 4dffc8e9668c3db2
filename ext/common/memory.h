/* Memory by the page: zeroed, counted by its owner, given back at once. */
#ifndef ENGINE_MEMORY_H
#define ENGINE_MEMORY_H
#include <stddef.h>
#include <stdint.h>
#include <sys/mman.h>

/* For the compiler's layout of hot loops. */
#define usually(condition) __builtin_expect(!!(condition), 1)
#define rarely(condition) __builtin_expect(!!(condition), 0)

/* Pages of 2 MB save a third of the time on large tables, but their first touch is slow and
 * erratic, so small buffers do without. */
#define MEMORY_HUGE_BYTES ((size_t)4 << 20)
#define MEMORY_PAGE_BYTES ((size_t)16 << 10) /* a multiple of every platform's page */

static inline size_t memory_round(size_t bytes) {
    return (bytes + MEMORY_PAGE_BYTES - 1) & ~(MEMORY_PAGE_BYTES - 1);
}

/* `bytes` zeroed bytes, or NULL if the system refuses; `bytes` is a result of memory_round. */
static inline void *memory_map(size_t bytes) {
    void *region = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (region == MAP_FAILED) return NULL;
#ifdef MADV_HUGEPAGE
    if (bytes >= MEMORY_HUGE_BYTES) madvise(region, bytes, MADV_HUGEPAGE);
#endif
    return region;
}

/* Like memory_map, for a hash table. Its pages are read before they are written, which costs two
 * faults each, so those of a small table are allocated at once. */
static inline void *memory_map_table(size_t bytes) {
#ifdef MAP_POPULATE
    if (bytes < MEMORY_HUGE_BYTES) {
        int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE;
        void *region = mmap(NULL, bytes, PROT_READ | PROT_WRITE, flags, -1, 0);
        return region == MAP_FAILED ? NULL : region;
    }
#endif
    return memory_map(bytes);
}

static inline void memory_unmap(void *region, size_t bytes) {
    if (region) munmap(region, bytes);
}

#endif
