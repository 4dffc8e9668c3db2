/* A table of records in one buffer: read from files, and sorted bytewise by an MSD radix sort.
 *
 * The bytes of the files fill the buffer from its beginning, and one item for each record fills it
 * from its end, so short and long records use all of it. The sort moves only the items, in place.
 * Nothing here needs the GIL.
 */
#ifndef ENGINE_RECORD_TABLE_H
#define ENGINE_RECORD_TABLE_H
#include "memory.h"
#include "run_blocks.h"

/* As in engine/mapreduce/inputs/record_reader.py. */
#define RECORDS_BYTES_MAX ((size_t)64 << 20)
#define RECORDS_TABLE_MIN ((size_t)64 << 10)
#define RECORDS_TABLE_MAX ((size_t)2 << 30) /* offsets have 32 bits */
/* Bytes of one read: they are still in the cache when their records are listed. */
#define RECORDS_READ_MAX ((size_t)256 << 10)
#define RECORDS_READ_MIN ((size_t)4 << 10)

typedef struct {
    uint64_t prefix; /* see records_prefix */
    uint32_t offset, size;
} records_item;

typedef struct {
    uint8_t *bytes;         /* NULL until the first read */
    size_t capacity, usual; /* of the buffer now, and when no record is huge */
    size_t used, count;     /* bytes at its beginning, items at its end */
    size_t record_bytes;    /* 0: lines */
    int error;              /* RECORDS_SYSTEM: the errno */
} records_table;

typedef enum {
    RECORDS_DONE,
    RECORDS_FULL,
    RECORDS_TOO_LONG,
    RECORDS_TRUNCATED,
    RECORDS_SYSTEM
} records_result;

static inline void records_open(records_table *table, size_t memory, size_t record_bytes) {
    memory = memory < RECORDS_TABLE_MIN ? RECORDS_TABLE_MIN : memory;
    memory = memory > RECORDS_TABLE_MAX ? RECORDS_TABLE_MAX : memory;
    *table = (records_table){.usual = memory_round(memory), .record_bytes = record_bytes};
}

/* Drop the records and free the buffer. The table can be used again. */
static inline void records_release(records_table *table) {
    memory_unmap(table->bytes, table->capacity);
    table->bytes = NULL;
    table->capacity = table->used = table->count = 0;
}

static inline void records_clear(records_table *table) {
    if (table->capacity > table->usual)
        records_release(table);
    table->used = table->count = 0;
}

static inline records_item *records_items(const records_table *table) {
    return (records_item *)(table->bytes + table->capacity) - table->count;
}

static inline size_t records_size(const records_table *table) {
    return table->used + table->count * sizeof(records_item);
}

#define RECORDS_PREFIX_BYTES 7

/* Return 7 bytes, big-endian and padded with zeros, followed by the size, or 8 if there are more.
 * Prefixes compare as their records do, and equal prefixes with a size below 8 are equal records.
 * 8 bytes can always be loaded, because an item follows the last record. */
static inline uint64_t records_prefix(const uint8_t *bytes, size_t size) {
    uint64_t word;
    memcpy(&word, bytes, 8);
    word = __builtin_bswap64(word);
    if (size > RECORDS_PREFIX_BYTES)
        return (word & ~(uint64_t)0xff) | 8;
    return (word & ~(UINT64_MAX >> 8 * size)) | size;
}

static inline int records_continue(uint64_t prefix) {
    return (prefix & 0xff) == 8;
}

/* --- reading ---------------------------------------------------------------------------------- */

static inline ssize_t records_pread(records_table *table, int fd, uint8_t *to, size_t size,
                                    uint64_t offset) {
    ssize_t got;
    do
        got = pread(fd, to, size, (off_t)offset);
    while (got < 0 && errno == EINTR);
    if (got < 0)
        table->error = errno;
    return got;
}

/* Move `position` to the first line that begins there or later, or to `end`. */
static records_result records_find_line(records_table *table, int fd, uint64_t *position,
                                        uint64_t end) {
    uint8_t bytes[4 * RECORDS_READ_MIN];
    while (*position && *position < end) {
        ssize_t got = records_pread(table, fd, bytes, sizeof bytes, *position - 1);
        if (got <= 0)
            return got ? RECORDS_SYSTEM : RECORDS_TRUNCATED;
        const uint8_t *newline = memchr(bytes, '\n', (size_t)got);
        *position += (uint64_t)(newline ? newline - bytes : got);
        if (newline)
            break;
    }
    return RECORDS_DONE;
}

/* Give an empty table its buffer, or a larger one for the `pending` bytes of a huge record. */
static int records_grow(records_table *table, size_t pending) {
    size_t capacity = table->bytes ? 2 * table->capacity : table->usual;
    uint8_t *bytes = memory_map(capacity);
    if (!bytes) {
        table->error = ENOMEM;
        return -1;
    }
    if (pending)
        memcpy(bytes, table->bytes, pending);
    records_release(table);
    table->bytes = bytes;
    table->capacity = capacity;
    return 0;
}

/* Add the record of `size` bytes that follows the used bytes, and takes `taken` of the buffer. */
static inline void records_add(records_table *table, size_t size, size_t taken) {
    uint64_t prefix = records_prefix(table->bytes + table->used, size);
    table->count++;
    *records_items(table) = (records_item){prefix, (uint32_t)table->used, (uint32_t)size};
    table->used += taken;
}

/* Add the records that begin in [*position, end). `position` follows them, so it is that of the
 * next record if the table is full, and that of the line which is too long. */
static records_result records_read(records_table *table, int fd, uint64_t *position, uint64_t end,
                                   uint64_t *page) {
    const size_t fixed = table->record_bytes;
    records_result found = fixed ? RECORDS_DONE : records_find_line(table, fd, position, end);
    if (found != RECORDS_DONE)
        return found;
    size_t pending = 0;  /* bytes that are read, after the used ones */
    size_t searched = 0; /* those of them that have no newline */
    while (*position < end) {
        size_t room = table->capacity - records_size(table) - pending;
        if (table->count && room < 2 * RECORDS_READ_MIN)
            return RECORDS_FULL;
        const uint8_t *record = table->bytes + table->used, *newline = NULL;
        if (!fixed && pending)
            newline = memchr(record + searched, '\n', pending - searched);
        size_t size = fixed ? fixed : newline ? (size_t)(newline - record) : pending;
        if (rarely(size > RECORDS_BYTES_MAX))
            return RECORDS_TOO_LONG;
        if (fixed ? pending >= fixed : newline != NULL) {
            size_t taken = size + !fixed;
            records_add(table, size, taken);
            *position += taken;
            pending -= taken;
            searched = 0;
            continue;
        }
        searched = pending;
        if (room < 2 * RECORDS_READ_MIN) {
            if (records_grow(table, pending) < 0)
                return RECORDS_SYSTEM;
            continue;
        }
        /* Half of the room stays free for items. Little is read beyond the end of the split. */
        uint64_t next = *position + pending;
        uint64_t wanted = (next < end ? end - next : pending) + RECORDS_READ_MIN;
        wanted = wanted < RECORDS_READ_MAX ? wanted : RECORDS_READ_MAX;
        wanted = wanted < room / 2 ? wanted : room / 2;
        ssize_t got = records_pread(table, fd, table->bytes + table->used + pending, wanted, next);
        if (got < 0)
            return RECORDS_SYSTEM;
        if (got == 0) {
            if (fixed || next < end)
                return RECORDS_TRUNCATED;
            records_add(table, pending, pending); /* a last line without a newline */
            *position = next;
        }
        pending += (size_t)got;
        blocks_move_page(page, next);
    }
    return RECORDS_DONE;
}

/* --- sorting ---------------------------------------------------------------------------------- */

#define RECORDS_FEW 24
/* Common bytes that are skipped at once. Without a limit, the search could be repeated in vain. */
#define RECORDS_SKIP_MAX 256

/* Show that the worker is alive, without a change of its offset. */
static inline void records_beat(uint64_t *page) {
    if (page)
        blocks_move_page(page, page[BLOCKS_PAGE_OFFSET]);
}

/* In these functions, all records agree in `depth` bytes, after which their prefixes begin. */
static inline int records_before(const uint8_t *bytes, records_item a, records_item b,
                                 size_t depth) {
    if (usually(a.prefix != b.prefix) || !records_continue(a.prefix))
        return a.prefix < b.prefix;
    size_t shorter = a.size < b.size ? a.size : b.size;
    int order = memcmp(bytes + a.offset + depth, bytes + b.offset + depth, shorter - depth);
    return order ? order < 0 : a.size < b.size;
}

static inline void records_insertion_sort(const uint8_t *bytes, records_item *items, size_t count,
                                          size_t depth) {
    for (size_t i = 1; i < count; i++) {
        records_item item = items[i];
        size_t to = i;
        for (; to && records_before(bytes, item, items[to - 1], depth); to--)
            items[to] = items[to - 1];
        items[to] = item;
    }
}

/* Replace equal prefixes by those after the common bytes of all records. Returns the new depth. */
static size_t records_descend(const uint8_t *bytes, records_item *items, size_t count,
                              size_t depth) {
    depth += RECORDS_PREFIX_BYTES;
    const uint8_t *first = bytes + items[0].offset + depth;
    size_t common = RECORDS_SKIP_MAX;
    for (size_t i = 0; i < count && common; i++) {
        const uint8_t *other = bytes + items[i].offset + depth;
        if (common > items[i].size - depth)
            common = items[i].size - depth;
        if (memcmp(first, other, common))
            for (common = 0; first[common] == other[common];)
                common++;
    }
    depth += common;
    for (size_t i = 0; i < count; i++)
        items[i].prefix = records_prefix(bytes + items[i].offset + depth, items[i].size - depth);
    return depth;
}

/* Order the items by 8 bits of their prefixes, in place; `ends` gets the end of each bucket.
 *
 * Each step swaps an item into its bucket and continues with the next place, not with the item that
 * it got in return. So the steps do not depend on each other, and their cache misses overlap. */
static void records_distribute(records_item *items, size_t count, int shift, uint32_t ends[256]) {
    uint32_t next[256];
    uint8_t unfinished[256];
    size_t left = 0;
    memset(ends, 0, 256 * sizeof *ends);
    for (size_t i = 0; i < count; i++)
        ends[(uint8_t)(items[i].prefix >> shift)]++;
    for (uint32_t bucket = 0, total = 0; bucket < 256; bucket++) {
        unfinished[left] = (uint8_t)bucket;
        left += ends[bucket] != 0;
        next[bucket] = total;
        ends[bucket] = total += ends[bucket];
    }
    while (left > 1) {
        size_t kept = 0;
        for (size_t i = 0; i < left; i++) {
            uint8_t bucket = unfinished[i];
            for (uint32_t at = next[bucket], end = ends[bucket]; at < end; at++) {
                records_item item = items[at];
                uint32_t to = next[(uint8_t)(item.prefix >> shift)]++;
                items[at] = items[to];
                items[to] = item;
            }
            unfinished[kept] = bucket;
            kept += next[bucket] != ends[bucket];
        }
        left = kept;
    }
}

/* The loop continues with the largest bucket, so the recursion is at most log2(count) deep. */
static void records_sort(const uint8_t *bytes, records_item *items, size_t count, size_t depth,
                         uint64_t *page) {
    while (count > RECORDS_FEW) {
        records_beat(page);
        uint64_t differing = 0;
        for (size_t i = 1; i < count; i++)
            differing |= items[i].prefix ^ items[0].prefix;
        if (!differing) {
            if (!records_continue(items[0].prefix))
                return;
            depth = records_descend(bytes, items, count, depth);
            continue;
        }
        uint32_t ends[256];
        int shift = differing < 256 ? 0 : 56 - __builtin_clzll(differing);
        records_distribute(items, count, shift, ends);
        size_t largest = 0, largest_count = 0;
        for (size_t bucket = 0, start = 0; bucket < 256; start = ends[bucket++]) {
            size_t other = start, other_count = ends[bucket] - start;
            if (other_count > largest_count) {
                other = largest;
                other_count = largest_count;
                largest = start;
                largest_count = ends[bucket] - start;
            }
            if (other_count > 1)
                records_sort(bytes, items + other, other_count, depth, page);
        }
        items += largest;
        count = largest_count;
    }
    records_insertion_sort(bytes, items, count, depth);
}

#endif
