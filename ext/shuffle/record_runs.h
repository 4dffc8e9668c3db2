/* Sorted records in run files: write a table as segments, and merge segments into an output.
 *
 * The blocks are groups (shuffle_blocks.h). A record is a key, and its one value is the number of
 * its copies, as `map` and `combine` of engine/mapreduce/apps/sort.py yield it. No GIL is needed.
 */
#ifndef ENGINE_RECORD_RUNS_H
#define ENGINE_RECORD_RUNS_H
#include "shuffle_blocks.h"
#include "record_table.h"
#include <fcntl.h>

/* Sorted items point all over the buffer, so records are fetched this many items ahead. */
#define RECORDS_AHEAD 16
#define RECORDS_WRITEBACK_BYTES ((uint64_t)8 << 20)

enum { RECORDS_ARRAY_OF_ONE = 0x91, RECORDS_FIXINT_MAX = 0x7f, RECORDS_UINT32 = 0xce };

/* --- writing ---------------------------------------------------------------------------------- */

/* Return the number of records in a sorted table that are less than `key`. */
static size_t records_rank(const records_table *table, const uint8_t *key, size_t size) {
    size_t low = 0, high = table->count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        const records_item *item = records_items(table) + middle;
        if (groups_compare_keys(table->bytes + item->offset, item->size, key, size) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Write the records [from, end) of a sorted table as one segment. */
static int records_write_segment(const records_table *table, size_t from, size_t end,
                                 groups_builder *to, uint64_t *page, blocks_failure *failure) {
    const records_item *items = records_items(table);
    uint32_t copies = 0;
    for (size_t i = from; i < end; i++) {
        if (i + RECORDS_AHEAD < end) {
            const records_item *ahead = items + i + RECORDS_AHEAD;
            __builtin_prefetch(table->bytes + ahead->offset);
            __builtin_prefetch(table->bytes + ahead->offset + ahead->size / 2);
            __builtin_prefetch(table->bytes + ahead->offset + ahead->size);
        }
        const uint8_t *record = table->bytes + items[i].offset;
        size_t size = items[i].size;
        copies++;
        records_beat(page);
        if (i + 1 < end && items[i + 1].prefix == items[i].prefix && items[i + 1].size == size &&
            memcmp(table->bytes + items[i + 1].offset, record, size) == 0)
            continue;
        uint8_t value[6] = {RECORDS_ARRAY_OF_ONE, (uint8_t)copies};
        int result;
        if (usually(copies <= RECORDS_FIXINT_MAX)) {
            result = groups_copy_record(to, record, size, value, 2, failure);
        } else {
            value[1] = RECORDS_UINT32;
            groups_store(value + 2, copies, 4);
            result = groups_copy_record(to, record, size, value, 6, failure);
        }
        if (result < 0)
            return -1;
        copies = 0;
    }
    return groups_end_block(to, failure);
}

/* --- merging ---------------------------------------------------------------------------------- */

typedef struct {
    blocks_output output;
    int lines;          /* a newline follows each record */
    int writeback;      /* see records_start_writeback */
    uint64_t submitted; /* bytes whose writeback has been started */
    uint64_t keys, total;
    uint64_t *page;
} records_output;

/* Let the disk work during the merge, so that the sync of the output finds little left to write.
 * This is only a hint: it makes nothing durable, and that sync reports the errors. */
static inline void records_start_writeback(records_output *to) {
#ifdef SYNC_FILE_RANGE_WRITE
    uint64_t ready = to->output.written - to->output.written % RECORDS_WRITEBACK_BYTES;
    if (to->writeback && ready > to->submitted) {
        sync_file_range(to->output.fd, (off_t)to->submitted, (off_t)(ready - to->submitted),
                        SYNC_FILE_RANGE_WRITE);
        to->submitted = ready;
    }
#endif
}

/* Return the number of copies of the cursor's record, or 0 if its value is no such number. */
static inline uint64_t records_copies(const groups_cursor *cursor) {
    const uint8_t *value = cursor->value;
    if (cursor->value_size == 2 && value[0] == RECORDS_ARRAY_OF_ONE)
        return value[1] <= RECORDS_FIXINT_MAX ? value[1] : 0;
    if (cursor->value_size == 6 && value[0] == RECORDS_ARRAY_OF_ONE && value[1] == RECORDS_UINT32)
        return groups_load(value + 2, 4);
    return 0;
}

/* Write all records of a merge whose readers are open. */
static int records_merge(groups_merge *merge, records_output *to) {
    blocks_output *output = &to->output;
    const uint8_t *last = NULL; /* in the output buffer, until room for the next record is made */
    size_t last_size = 0;
    uint64_t last_prefix = 0, shown = 0;
    if (groups_start(merge) < 0)
        return -1;
    for (const groups_cursor *first; (first = groups_first(merge));) {
        uint64_t copies = records_copies(first);
        size_t size = first->key_size;
        if (rarely(!copies))
            return blocks_damaged(&first->reader, "a record has no count", &merge->failure);
        to->keys += !(last && last_prefix == first->prefix && last_size == size &&
                      memcmp(last, first->key, size) == 0);
        to->total += copies;
        last_size = size;
        last_prefix = first->prefix;
        while (copies--) {
            uint8_t *room = blocks_room(output, size + 1, &merge->failure);
            if (!room)
                return -1;
            last = memcpy(room, first->key, size);
            room[size] = '\n';
            blocks_take(output, size + to->lines);
            if (rarely(output->written != shown)) {
                shown = output->written;
                blocks_move_page(to->page, shown);
                records_start_writeback(to);
            }
        }
        if (groups_advance(merge) < 0)
            return -1;
    }
    return blocks_flush(output, &merge->failure);
}

#endif
