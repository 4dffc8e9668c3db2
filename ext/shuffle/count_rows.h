/* Output of a merge of word counts that also count documents. count_merge.h includes this file.
 *
 * A word may have several keys, which engine/storage/sorted_runs.py describes. Their records are
 * added up in a *row* (`counts_row`), which becomes one line. A small group of words may instead
 * come *packed*: as one key that lists all its words with their counts. */

/* Return whether two strings of `length` bytes differ. Both must have 16 readable bytes after them.
 * Most keys need only one iteration. */
static inline int counts_differ(const uint8_t *one, const uint8_t *other, size_t length) {
    for (size_t at = 0;; at += 16) {
        counts_key a = counts_make_key(one + at, length - at), b = counts_make_key(other + at, length - at);
        if (counts_prefix(&a) != counts_prefix(&b)) return 1;
        if (length - at <= 16) return 0;
    }
}

/* Return where the word in a key ends: at the first marker byte (up to RUNS_PARTIAL_DOCUMENT) from
 * `at` on, or at `size` if there is none. */
static inline size_t counts_word_end(const uint8_t *key, size_t at, size_t size) {
    const uint64_t every = 0x0101010101010101u;
    for (uint64_t bytes;; at += sizeof bytes) {
        memcpy(&bytes, key + at, sizeof bytes);
        uint64_t low = (bytes - every * (RUNS_PARTIAL_DOCUMENT + 1)) & ~bytes & every * 0x80;
        size_t end = at + (low ? (size_t)__builtin_ctzll(low) / 8 : sizeof bytes);
        if ((low != 0) | (end >= size)) return end < size ? end : size;
    }
}

/* Write the line of a word, unless it is filtered out. The line is `[group TAB]word count`. With
 * `is_table` it is `word count documents`, and a line `TAB group` precedes the first word of each
 * group. */
static inline int counts_write_line(counts_merge *merge, const counts_entry *entry) {
    counts_row *row = merge->row;
    const counts_key *word = &entry->word;
    if (merge->filtered &&
        (entry->count < merge->min_count || counts_is_stop_word(merge, word->bytes, word->length)))
        return 0;
    size_t size = row->group_length + word->length + 2 * COUNTS_DECIMAL_MAX + 4;
    uint8_t *to = blocks_room(&merge->output, size, &merge->failure);
    if (!to) return -1;
    if (row->is_grouped && (row->needs_heading || !row->is_table)) {
        if (row->is_table) *to++ = '\t';
        to = (uint8_t *)memcpy(to, row->key, row->group_length) + row->group_length;
        if (row->is_table) to[-1] = '\n';
        row->needs_heading = 0;
    }
    counts_copy(to, word);
    *(to += word->length) = ' ';
    to = counts_put_decimal(to + 1, entry->count);
    if (row->is_table) {
        *to = ' ';
        to = counts_put_decimal(to + 1, entry->documents);
    }
    *to++ = '\n';
    merge->output.used = (size_t)(to - merge->output.buffer);
    merge->keys++;
    return __builtin_add_overflow(merge->total, entry->count, &merge->total) ? counts_overflow(merge) : 0;
}

/* --- packed words ----------------------------------------------------------------------------- */

/* Read one packed word with its counts into `entry`, and return the position after it. If no
 * complete one is left, set the word to `counts_end`, which sorts after all words, and return
 * `end`. */
static inline const uint8_t *counts_unpack(const uint8_t *at, const uint8_t *end, counts_entry *entry) {
    uint64_t length;
    if ((at = counts_get_uvarint(at, end, &length)) && length < (uint64_t)(end - at)) {
        entry->word = counts_make_key(at, (size_t)length);
        if ((at = counts_get_uvarint(at + length, end, &entry->count)) &&
            (at = counts_get_uvarint(at, end, &entry->documents)))
            return at;
    }
    entry->word = counts_end;
    return end;
}

/* Merge the packed words from `at` to `end` into those that the row already holds for its group.
 * Their counts are multiplied by `times`. */
static int counts_add_packed(counts_merge *merge, const uint8_t *at, const uint8_t *end, uint64_t times) {
    counts_row *row = merge->row;
    size_t size = (size_t)(end - at);
    int is_only = row->unpacked == row->packed_end && times == 1;
    size_t capacity = is_only ? size : (size_t)(row->packed_end - row->unpacked) + size * COUNTS_UVARINT_MAX;
    uint8_t *packed = malloc(capacity + COUNTS_READABLE), *to = packed;
    if (!packed) return blocks_failed(&merge->failure, ENOMEM);
    if (is_only) to = (uint8_t *)memcpy(to, at, size) + size;
    for (counts_entry one, other; !is_only;) {
        const uint8_t *after_one = counts_unpack(row->unpacked, row->packed_end, &one);
        const uint8_t *after_other = counts_unpack(at, end, &other);
        int has_one = !counts_before(&other.word, &one.word), has_other = !counts_before(&one.word, &other.word);
        const counts_key *word = has_one ? &one.word : &other.word;
        if (word->length == COUNTS_END) break;
        to = counts_put_uvarint(to, word->length);
        to = (uint8_t *)memcpy(to, word->bytes, word->length) + word->length;
        to = counts_put_uvarint(to, (has_one ? one.count : 0) + (has_other ? other.count * times : 0));
        to = counts_put_uvarint(to, (has_one ? one.documents : 0) + (has_other ? other.documents * times : 0));
        if (has_one) row->unpacked = after_one;
        if (has_other) at = after_other;
    }
    free(row->packed);
    row->unpacked = row->packed = packed;
    row->packed_end = to;
    return 0;
}

/* --- rows ------------------------------------------------------------------------------------- */

/* Finish the current row: write the lines of the packed words that sort before the row's word, and
 * then that word's line, if the row has a word. An equal packed word is added to that line. With
 * `ends_group`, also write all remaining packed words. */
static inline int counts_end_row(counts_merge *merge, int ends_group) {
    counts_row *row = merge->row;
    counts_entry own = {counts_end, row->count, row->documents}, packed;
    if (row->length > row->group_length)
        own.word = counts_make_key(row->key + row->group_length, row->length - row->group_length);
    while (row->unpacked != row->packed_end && (ends_group || own.word.length != COUNTS_END)) {
        const uint8_t *next = counts_unpack(row->unpacked, row->packed_end, &packed);
        if (counts_before(&own.word, &packed.word)) {
            if (counts_write_line(merge, &own) < 0) return -1;
            own.word = counts_end;
            continue;
        }
        row->unpacked = next;
        if (counts_equal(&own.word, &packed.word))
            own.count += packed.count, own.documents += packed.documents;
        else if (counts_write_line(merge, &packed) < 0)
            return -1;
    }
    return own.word.length == COUNTS_END ? 0 : counts_write_line(merge, &own);
}

static int counts_grow_row(counts_merge *merge, size_t capacity) {
    counts_row *row = merge->row;
    uint8_t *key = realloc(row->key, capacity), *next = key ? realloc(row->next, capacity) : NULL;
    if (key) row->key = key;
    if (!next) return blocks_failed(&merge->failure, ENOMEM);
    row->next = next;
    row->capacity = capacity;
    return 0;
}

/* Remove the key `written` from the output, and add its record to the current row. If the key has
 * another word or group, finish that row first and begin a new one. */
static int counts_add_to_row(counts_merge *merge, const counts_key *written, uint64_t count) {
    counts_row *row = merge->row;
    size_t size = written->length, group = row->group_length;
    if (size + COUNTS_READABLE > row->capacity && counts_grow_row(merge, size + 2 * COUNTS_READABLE) < 0)
        return -1;
    uint8_t *key = row->next;
    counts_copy(key, written);
    merge->output.used -= size;
    int is_new_group = row->is_grouped && (!group || size < group || counts_differ(key, row->key, group));
    if (is_new_group)
        for (group = 0; group < size && key[group++] != '\t';) continue;
    int is_packed = row->is_grouped && group < size && key[group] == RUNS_PACKED_WORDS;
    size_t length = is_packed ? group : counts_word_end(key, group, size);
    if (is_new_group | (length != row->length) | counts_differ(key + group, row->key + group, length - group)) {
        if (counts_end_row(merge, is_new_group) < 0) return -1;
        if (is_new_group) merge->stop_word = merge->stop_words;
        row->needs_heading |= is_new_group;
        row->next = row->key;
        row->key = key;
        row->length = length;
        row->group_length = group;
        row->count = row->documents = 0;
    }
    if (is_packed) return counts_add_packed(merge, key + group + 1, key + size, count);
    row->documents += length == size ? count : key[length] == RUNS_PARTIAL_DOCUMENT;
    return __builtin_add_overflow(row->count, count, &row->count) ? counts_overflow(merge) : 0;
}
