/* Merge of sorted segments of counted words: direct comparison for two, a loser tree or a scan for
 * more.
 *
 * In a loser tree every inner node stores the loser of the match played there. When the winner
 * advances, only the matches on its path to the root are repeated: log2(k) comparisons a record, each
 * of which waits for the one before.
 *
 * A scan looks at all k segments once for each distinct key. That is cheaper if many of them have the
 * key, as the runs of many workers do. The merge chooses between the two after every MERGE_ROUND keys.
 */
#ifndef ENGINE_LOSER_TREE_H
#define ENGINE_LOSER_TREE_H
#include "count_merge.h"

#define MERGE_ROUND 1024
#define MERGE_SCAN_SHARE 8 /* scan if a key is in at least one of so many segments, on average */

/* Both cursors may be at their end. */
static int merge_two(counts_cursor *a, counts_cursor *b, counts_merge *merge) {
    for (;;) {
        if (counts_equal(&a->key, &b->key)) {
            if (a->key.length == COUNTS_END) return 0;
            uint64_t count;
            if (COUNTS_UNLIKELY(__builtin_add_overflow(a->count, b->count, &count)))
                return counts_overflow(merge);
            if (counts_put_record(merge, &a->key, count) < 0) return -1;
            if (counts_advance(a, merge) < 0 || counts_advance(b, merge) < 0) return -1;
        } else {
            counts_cursor *const both[2] = {b, a}, *first = both[counts_before(&a->key, &b->key)];
            if (counts_put_record(merge, &first->key, first->count) < 0) return -1;
            if (counts_advance(first, merge) < 0) return -1;
        }
    }
}

/* Play all matches below `node`: losers stay in `losers`, the winner is returned. Leaf i of k is
 * node k + i, so any k makes a tree, and only its depth differs by one. */
static size_t merge_play(const counts_cursor *cursors, size_t *losers, size_t count, size_t node) {
    if (node >= count) return node - count;
    size_t left = merge_play(cursors, losers, count, 2 * node);
    size_t right = merge_play(cursors, losers, count, 2 * node + 1);
    int swap = counts_before(&cursors[right].key, &cursors[left].key);
    losers[node] = swap ? left : right;
    return swap ? right : left;
}

/* Return the new winner after cursor `moved`, the last winner, has advanced.
 *
 * Matches are unpredictable, so they have no jumps except for keys that share 16 bytes. The winner's
 * prefix stays in registers, and so no match waits for a load. */
static inline size_t merge_replay(const counts_cursor *cursors, size_t *losers, size_t count,
                                  size_t moved) {
    size_t winner = moved;
    uint64_t high = cursors[moved].key.high, low = cursors[moved].key.low;
    for (size_t node = (count + moved) / 2; node; node /= 2) {
        size_t loser = losers[node];
        const counts_key *key = &cursors[loser].key;
        uint64_t swap = -(uint64_t)(counts_prefix(key) < ((__uint128_t)high << 64 | low));
        uint64_t high_change = key->high ^ high, low_change = key->low ^ low;
        if (COUNTS_UNLIKELY(!(high_change | low_change)))
            swap = -(uint64_t)(counts_compare_tails(key, &cursors[winner].key) < 0);
        size_t change = (loser ^ winner) & swap;
        losers[node] = loser ^ change;
        winner ^= change;
        high ^= high_change & swap;
        low ^= low_change & swap;
    }
    return winner;
}

/* Merge the next MERGE_ROUND keys. Returns the number of records read: 0 at the end, -1 on failure. */
static int64_t merge_by_tree(counts_cursor *cursors, size_t *losers, size_t count,
                             counts_merge *merge) {
    int64_t records = 0;
    size_t winner = merge_play(cursors, losers, count, 1);
    for (int keys = 0; keys < MERGE_ROUND && cursors[winner].key.length != COUNTS_END; keys++) {
        counts_key key;
        uint64_t sum = 0;
        if (counts_begin_record(merge, &cursors[winner].key, &key) < 0) return -1;
        do {
            if (COUNTS_UNLIKELY(__builtin_add_overflow(sum, cursors[winner].count, &sum)))
                return counts_overflow(merge);
            if (counts_advance(cursors + winner, merge) < 0) return -1;
            winner = merge_replay(cursors, losers, count, winner);
            records++;
        } while (counts_equal(&cursors[winner].key, &key));
        if (counts_end_record(merge, &key, sum) < 0) return -1;
    }
    return records;
}

/* List the indexes of the smallest of `heads` in `found`; returns how many there are. */
static inline size_t merge_find_least(const uint64_t *heads, size_t count, size_t *found) {
    uint64_t least = UINT64_MAX;
    size_t ties = 0;
    for (size_t i = 0; i < count; i++) least = heads[i] < least ? heads[i] : least;
    for (size_t i = 0; i < count; i++) {
        found[ties] = i;
        ties += heads[i] == least;
    }
    return ties;
}

/* Like `merge_by_tree`. `heads` gets the first 8 bytes of each cursor's key, side by side. */
static int64_t merge_by_scan(counts_cursor *cursors, size_t *found, uint64_t *heads, size_t count,
                             counts_merge *merge) {
    int64_t records = 0;
    for (size_t i = 0; i < count; i++) heads[i] = cursors[i].key.high;
    for (int keys = 0; keys < MERGE_ROUND; keys++) {
        size_t ties = merge_find_least(heads, count, found);
        const counts_key *least = &cursors[found[0]].key;
        for (size_t i = 1; i < ties; i++)
            if (counts_before(&cursors[found[i]].key, least)) least = &cursors[found[i]].key;
        if (least->length == COUNTS_END) break;
        counts_key key;
        uint64_t sum = 0;
        if (counts_begin_record(merge, least, &key) < 0) return -1;
        for (size_t i = 0; i < ties; i++) {
            counts_cursor *cursor = cursors + found[i];
            if (!counts_equal(&cursor->key, &key)) continue;
            if (COUNTS_UNLIKELY(__builtin_add_overflow(sum, cursor->count, &sum)))
                return counts_overflow(merge);
            if (counts_advance(cursor, merge) < 0) return -1;
            heads[found[i]] = cursor->key.high;
            records++;
        }
        if (counts_end_record(merge, &key, sum) < 0) return -1;
    }
    return records;
}

/* Return whether a scan is the faster way, given the records that the last round has read. The keys
 * of n-grams are rarely repeated and often share 8 bytes, so the tree wins even for few segments. */
static inline int merge_prefers_scan(uint64_t records, uint64_t count) {
    return records * MERGE_SCAN_SHARE >= MERGE_ROUND * count && 2 * records >= 3 * MERGE_ROUND;
}

static int merge_many(counts_cursor *cursors, size_t *indexes, uint64_t *heads, size_t count,
                      counts_merge *merge) {
    int64_t records = MERGE_ROUND; /* of the last round; at first, assume that no key is repeated */
    while (records > 0)
        records = merge_prefers_scan((uint64_t)records, count)
                      ? merge_by_scan(cursors, indexes, heads, count, merge)
                      : merge_by_tree(cursors, indexes, count, merge);
    return (int)records;
}

/* Return the window size with which `count` windows and the output fit in `memory`, if possible. */
static size_t merge_window(size_t count, uint64_t memory) {
    uint64_t windows = memory > BLOCKS_OUTPUT_BYTES ? memory - BLOCKS_OUTPUT_BYTES : 0;
    uint64_t window = windows / (count ? count : 1);
    return window < 4 * RUNS_BLOCK_BYTES ? (size_t)window : 4 * RUNS_BLOCK_BYTES;
}

typedef struct {
    int fd;
    uint64_t offset, length;
} merge_segment;

static int merge_open(counts_cursor *cursor, const merge_segment *segments, size_t index,
                      size_t window, counts_merge *merge) {
    const merge_segment *segment = segments + index;
    return blocks_open_reader(&cursor->reader, index, segment->fd, segment->offset, segment->length,
                              window, &merge->failure);
}

/* Stream all segments, sorted, into the sink of `merge`. */
static int merge_stream(const merge_segment *segments, size_t count, uint64_t memory,
                        counts_merge *merge) {
    size_t places = count < 2 ? 2 : count;
    counts_cursor *cursors = calloc(places, sizeof *cursors);
    size_t *indexes = calloc(places, sizeof *indexes);
    uint64_t *heads = calloc(places, sizeof *heads);
    int result = cursors && indexes && heads ? 0 : blocks_failed(&merge->failure, ENOMEM);
    for (size_t i = 0; i < count && !result; i++) {
        result = merge_open(cursors + i, segments, i, merge_window(count, memory), merge);
        if (!result) result = counts_advance(cursors + i, merge);
    }
    if (!result && count > 2) result = merge_many(cursors, indexes, heads, count, merge);
    if (!result && count <= 2) {
        for (size_t i = count; i < 2; i++) cursors[i].key = counts_end;
        result = merge_two(cursors, cursors + 1, merge);
    }
    for (size_t i = 0; cursors && i < count; i++) counts_close_cursor(cursors + i);
    free(cursors);
    free(indexes);
    free(heads);
    return result;
}

#endif
