/* Records of counted words: keys, a cursor over one sorted segment, and the *sink*, which writes
 * the output of a merge.
 *
 * Keys are compared by their first 16 bytes, padded with zeros, as two big-endian numbers. If these
 * are equal, memcmp of the remaining bytes decides, and then the length.
 *
 * The cursor does not trust a block even if its checksum is correct: lengths are checked against
 * the block, and keys must ascend, also across blocks. The sink writes a key to its final place in
 * the output at once, and appends the count when it is known. So the key stays available after its
 * input block is gone. */
#ifndef ENGINE_COUNT_MERGE_H
#define ENGINE_COUNT_MERGE_H
#include <fcntl.h>

#include "run_blocks.h"

#define COUNTS_LIKELY(x) __builtin_expect(!!(x), 1)
#define COUNTS_UNLIKELY(x) __builtin_expect(!!(x), 0)

#define COUNTS_UVARINT_MAX 10 /* bytes of the longest uvarint */
#define COUNTS_DECIMAL_MAX 20 /* digits of the largest count */

typedef struct {
    const uint8_t *bytes;
    size_t length;
} counts_stop_word;

/* The *row* of a merge that counts documents: the word whose records are being added up to one line
 * of output. See count_rows.h. */
typedef struct {
    uint8_t *key, *next; /* the row's group and word; a spare buffer for the next key */
    size_t capacity;     /* of each of these two buffers */
    size_t length, group_length;
    uint64_t count, documents;
    uint8_t *packed;                      /* the group's words that came packed in one key */
    const uint8_t *unpacked, *packed_end; /* the part of `packed` that is not written yet */
    int is_grouped, is_table;
    int needs_heading; /* no line of the word's group has been written */
} counts_row;

/* State that the cursors and the sink of a merge share. */
typedef struct {
    blocks_identity expected;
    blocks_failure failure;
    uint64_t *page; /* or NULL */
    blocks_output output;
    int text;           /* write lines `key count` instead of blocks */
    /* template for the output blocks; `records` counts those of the open block */
    runs_header header;
    int writeback;      /* see counts_start_writeback */
    uint64_t submitted; /* bytes whose writeback has been started */
    uint64_t keys;
    uint64_t total;
    int filtered; /* lines are left out by `min_count` or by stop words */
    uint64_t min_count;
    const counts_stop_word *stop_words, *stop_words_end; /* ascending */
    const counts_stop_word *stop_word;                   /* the first that may still match a key */
    counts_row *row;                                     /* or NULL */
} counts_merge;

static inline int counts_overflow(counts_merge *merge) {
    merge->failure = (blocks_failure){.kind = BLOCKS_OVERFLOW};
    return -1;
}

/* --- keys ------------------------------------------------------------------------------------- */

#define COUNTS_END SIZE_MAX
#define COUNTS_READABLE 48 /* at most BLOCKS_SLACK */

typedef struct {
    uint64_t high, low;   /* bytes 0-7 and 8-15, big-endian, zeros behind the end */
    size_t length;        /* or COUNTS_END after the last key, which sorts after all keys */
    const uint8_t *bytes; /* the whole key; at least COUNTS_READABLE bytes can be read here */
} counts_key;

typedef struct {
    counts_key word;
    uint64_t count, documents;
} counts_entry;

static const counts_key counts_end = {UINT64_MAX, UINT64_MAX, COUNTS_END, NULL};

static inline uint64_t counts_big_endian(const uint8_t *bytes) {
    uint64_t word;
    memcpy(&word, bytes, sizeof word);
    return __builtin_bswap64(word);
}

/* Return the key for `length` bytes. Lengths are unpredictable, so the bytes after the key are
 * masked out without a branch. */
static inline counts_key counts_make_key(const uint8_t *bytes, size_t length) {
    static const uint64_t ones_then_zeros[4] = {UINT64_MAX, UINT64_MAX};
    const uint8_t *mask = (const uint8_t *)ones_then_zeros + 16 - (length < 16 ? length : 16);
    return (counts_key){counts_big_endian(bytes) & counts_big_endian(mask),
                        counts_big_endian(bytes + 8) & counts_big_endian(mask + 8), length, bytes};
}

static inline __uint128_t counts_prefix(const counts_key *key) {
    return (__uint128_t)key->high << 64 | key->low;
}

/* Compare keys whose first 16 bytes, padded, are equal: negative, 0 or positive. */
static inline int counts_compare_tails(const counts_key *a, const counts_key *b) {
    size_t shorter = a->length < b->length ? a->length : b->length;
    size_t longer = a->length < b->length ? b->length : a->length;
    if (shorter > 16 && longer != COUNTS_END) {
        int order = memcmp(a->bytes + 16, b->bytes + 16, shorter - 16);
        if (order) return order;
    }
    return (a->length > b->length) - (a->length < b->length);
}

static inline int counts_before(const counts_key *a, const counts_key *b) {
    if (COUNTS_UNLIKELY(counts_prefix(a) == counts_prefix(b))) return counts_compare_tails(a, b) < 0;
    return counts_prefix(a) < counts_prefix(b);
}

static inline int counts_equal(const counts_key *a, const counts_key *b) {
    return !((a->high ^ b->high) | (a->low ^ b->low) | (a->length ^ b->length)) &&
           (a->length <= 16 || counts_compare_tails(a, b) == 0);
}

static inline void counts_copy(uint8_t *to, const counts_key *key) {
    memcpy(to, key->bytes, COUNTS_READABLE); /* enough for most keys; both sides have slack */
    if (COUNTS_UNLIKELY(key->length > COUNTS_READABLE)) memcpy(to, key->bytes, key->length);
}

/* --- uvarints --------------------------------------------------------------------------------- */

static inline uint8_t *counts_put_uvarint(uint8_t *to, uint64_t value) {
    for (; value > 127; value >>= 7) *to++ = (uint8_t)(value | 128);
    *to++ = (uint8_t)value;
    return to;
}

/* Read a uvarint. Returns the address behind it, or NULL if it exceeds `limit` or 64 bits. */
static inline const uint8_t *counts_get_uvarint(const uint8_t *from, const uint8_t *limit,
                                                uint64_t *value) {
    *value = 0;
    for (int shift = 0; from < limit && shift < 64; shift += 7) {
        uint64_t bits = *from & 127;
        if (shift == 63 && bits > 1) return NULL;
        *value |= bits << shift;
        if (*from++ < 128) return from;
    }
    return NULL;
}

/* --- cursor ----------------------------------------------------------------------------------- */

typedef struct {
    counts_key key; /* of the current record */
    uint64_t count; /* of the current record */
    const uint8_t *next, *limit;
    uint32_t left; /* records of the block not yet read */
    blocks_reader reader;
    uint8_t *last; /* copy of the previous block's last key, since that block is overwritten */
    size_t last_capacity;
} counts_cursor;

/* Close a cursor. This is safe if its memory is zeroed, and after a failed open. */
static inline void counts_close_cursor(counts_cursor *cursor) {
    blocks_close_reader(&cursor->reader);
    free(cursor->last);
    cursor->last = NULL;
}

static inline int counts_read_record(counts_cursor *cursor, counts_merge *merge) {
    const uint8_t *from = cursor->next;
    uint64_t length = *from;
    if (COUNTS_LIKELY(length < 128))
        from++;
    else if (!(from = counts_get_uvarint(from, cursor->limit, &length)))
        return blocks_damaged(&cursor->reader, "a length is malformed", &merge->failure);
    if (COUNTS_UNLIKELY(length >= (uint64_t)(cursor->limit - from) || cursor->left == 0))
        return blocks_damaged(&cursor->reader, "a record runs past the block", &merge->failure);
    counts_key key = counts_make_key(from, (size_t)length);
    from += length;
    if (COUNTS_LIKELY(*from < 128))
        cursor->count = *from++;
    else if (!(from = counts_get_uvarint(from, cursor->limit, &cursor->count)))
        return blocks_damaged(&cursor->reader, "a count is malformed", &merge->failure);
    if (COUNTS_UNLIKELY(!counts_before(&cursor->key, &key)))
        return blocks_damaged(&cursor->reader, "the keys do not ascend", &merge->failure);
    cursor->key = key;
    cursor->next = from;
    cursor->left--;
    return 0;
}

static inline int counts_keep_last(counts_cursor *cursor, counts_merge *merge) {
    size_t need = cursor->key.length + COUNTS_READABLE;
    if (cursor->last_capacity < need) {
        free(cursor->last);
        cursor->last_capacity = 0;
        cursor->last = calloc(need, 1);
        if (!cursor->last) return blocks_failed(&merge->failure, ENOMEM);
        cursor->last_capacity = need;
    }
    if (cursor->key.length) memcpy(cursor->last, cursor->key.bytes, cursor->key.length);
    cursor->key.bytes = cursor->last;
    return 0;
}

/* Start the writeback of the output so far, so that its sync finds little left to write. This is
 * only a hint: it makes nothing durable, and that sync reports the errors. */
static inline void counts_start_writeback(counts_merge *merge) {
#ifdef SYNC_FILE_RANGE_WRITE
    uint64_t ready = merge->output.written - merge->output.written % BLOCKS_OUTPUT_BYTES;
    if (!merge->writeback || ready == merge->submitted) return;
    sync_file_range(merge->output.fd, (off_t)merge->submitted, (off_t)(ready - merge->submitted),
                    SYNC_FILE_RANGE_WRITE);
    merge->submitted = ready;
#endif
}

/* Move to the first record of the next block, or to the end. */
static __attribute__((noinline)) int counts_turn_block(counts_cursor *cursor, counts_merge *merge) {
    if (cursor->left)
        return blocks_damaged(&cursor->reader, "records are missing", &merge->failure);
    if (counts_keep_last(cursor, merge) < 0) return -1;
    int more = blocks_next(&cursor->reader, &merge->expected, &merge->failure);
    if (more < 0) return -1;
    blocks_move_page(merge->page, blocks_size(&merge->output));
    counts_start_writeback(merge);
    if (!more) {
        cursor->key = counts_end;
        return 0;
    }
    if (cursor->reader.header.keys)
        return blocks_damaged(&cursor->reader, "the block's lengths disagree", &merge->failure);
    cursor->next = cursor->reader.payload;
    cursor->limit = cursor->next + cursor->reader.header.payload;
    cursor->left = cursor->reader.header.records;
    return counts_read_record(cursor, merge);
}

/* Move to the next record. At the end, `key` is `counts_end`. */
static inline int counts_advance(counts_cursor *cursor, counts_merge *merge) {
    if (COUNTS_UNLIKELY(cursor->next == cursor->limit)) return counts_turn_block(cursor, merge);
    return counts_read_record(cursor, merge);
}

/* --- sink ------------------------------------------------------------------------------------- */

static inline uint8_t *counts_put_decimal(uint8_t *to, uint64_t value) {
    if (COUNTS_LIKELY(value < 10)) {
        *to = (uint8_t)('0' + value);
        return to + 1;
    }
    uint8_t digits[COUNTS_DECIMAL_MAX];
    int first = COUNTS_DECIMAL_MAX;
    do {
        digits[--first] = (uint8_t)('0' + value % 10);
        value /= 10;
    } while (value);
    memcpy(to, digits + first, (size_t)(COUNTS_DECIMAL_MAX - first));
    return to + (COUNTS_DECIMAL_MAX - first);
}

static inline void counts_seal(counts_merge *merge) {
    blocks_seal(&merge->output, merge->header);
    merge->header.records = 0;
}

/* Reserve space for a record whose key has `length` bytes, in this block or a new one. */
static inline int counts_make_room(counts_merge *merge, size_t length) {
    blocks_output *output = &merge->output;
    size_t size = length + 2 * COUNTS_UVARINT_MAX;
    if (!merge->text && output->open != BLOCKS_NONE &&
        blocks_payload(output) + size > RUNS_BLOCK_BYTES)
        counts_seal(merge);
    if (!merge->text && output->open == BLOCKS_NONE && blocks_begin(output, &merge->failure) < 0)
        return -1;
    return blocks_room(output, size + COUNTS_DECIMAL_MAX, &merge->failure) ? 0 : -1;
}

/* Write the key. `written` points to it in the output and is valid until `counts_end_record`. */
static inline int counts_begin_record(counts_merge *merge, const counts_key *key,
                                      counts_key *written) {
    if (counts_make_room(merge, key->length) < 0) return -1;
    uint8_t *to = merge->output.buffer + merge->output.used;
    if (!merge->text) to = counts_put_uvarint(to, key->length);
    counts_copy(to, key);
    *written = *key;
    written->bytes = to;
    merge->output.used = (size_t)(to + key->length - merge->output.buffer);
    return 0;
}

/* Return whether a key is a stop word. Keys must be passed in ascending order, since the search
 * continues where the previous one ended. */
static int counts_is_stop_word(counts_merge *merge, const uint8_t *bytes, size_t length) {
    for (; merge->stop_word != merge->stop_words_end; merge->stop_word++) {
        const counts_stop_word *word = merge->stop_word;
        int order = memcmp(word->bytes, bytes, word->length < length ? word->length : length);
        if (order > 0 || (!order && word->length >= length)) return !order && word->length == length;
    }
    return 0;
}

#include "count_rows.h"

/* Finish the record that `counts_begin_record` began with the key `written`: append its count, or
 * remove the key from the output if it is filtered out. If documents are counted, the record goes
 * to `counts_add_to_row` instead. */
static inline int counts_end_record(counts_merge *merge, const counts_key *written, uint64_t count) {
    if (merge->row) return counts_add_to_row(merge, written, count);
    if (COUNTS_UNLIKELY(merge->filtered) &&
        (count < merge->min_count || counts_is_stop_word(merge, written->bytes, written->length))) {
        merge->output.used -= written->length;
        return 0;
    }
    uint8_t *to = merge->output.buffer + merge->output.used;
    if (merge->text) {
        *to++ = ' ';
        to = counts_put_decimal(to, count);
        *to++ = '\n';
    } else {
        to = counts_put_uvarint(to, count);
        merge->header.records++;
    }
    merge->output.used = (size_t)(to - merge->output.buffer);
    merge->keys++;
    if (COUNTS_UNLIKELY(__builtin_add_overflow(merge->total, count, &merge->total)))
        return counts_overflow(merge);
    return 0;
}

static inline int counts_put_record(counts_merge *merge, const counts_key *key, uint64_t count) {
    counts_key written;
    if (counts_begin_record(merge, key, &written) < 0) return -1;
    return counts_end_record(merge, &written, count);
}

#endif
