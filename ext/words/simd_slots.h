/* Hash words and add their counts to the slots of a table, for one instruction set. simd_count.h
 * includes this file once per level.
 *
 * Words come in three batches by length: shorts (up to 8 bytes), pairs (up to 16) and texts. Each has
 * a loop that prefetches slots, and whose only jump is on whether a word is in its home slot.
 */

/* --- hashing -------------------------------------------------------------------------------- */

static inline uint64_t LEVEL(hash_key)(uint64_t key) {
#if LEVEL_CRC
    return __builtin_ia32_crc32di(0, key);
#else
    uint64_t product = key * 0x9E3779B97F4A7C15u;
    return product ^ product >> 32;
#endif
}

static inline uint64_t LEVEL(hash_pair)(word_pair pair) {
    const uint64_t first = pair.first, second = pair.second;
#if LEVEL_CRC
    return __builtin_ia32_crc32di(__builtin_ia32_crc32di(0, first), second);
#else
    uint64_t product = (first ^ (second << 29 | second >> 35)) * 0x9E3779B97F4A7C15u;
    product = (product ^ product >> 32 ^ second) * 0xD6E8FEB86659FD93u;
    return product ^ product >> 32;
#endif
}

/* --- counting ------------------------------------------------------------------------------- */

static void LEVEL(rehash_shorts)(short_slot *to, size_t slots, const short_slot *from, size_t n) {
    for (const short_slot *slot = from; slot < from + n; slot++) {
        if (!slot->key) continue;
        size_t at = LEVEL(hash_key)(slot->key) & (slots - 1);
        while (to[at].key) at = (at + 1) & (slots - 1);
        to[at] = *slot;
    }
}

static void LEVEL(rehash_longs)(long_slot *to, size_t slots, const long_slot *from, size_t n) {
    for (const long_slot *slot = from; slot < from + n; slot++) {
        if (from + n - slot > PREFETCH_AHEAD) __builtin_prefetch(slot[PREFETCH_AHEAD].record);
        if (!slot->first) continue;
        const uint8_t *record = slot->record;
        uint64_t hash = record ? text_hash(record_text(record), record_length(record))
                               : LEVEL(hash_pair)((word_pair){slot->first, slot->second});
        size_t at = hash & (slots - 1);
        while (to[at].first) at = (at + 1) & (slots - 1);
        to[at] = *slot;
    }
}

/* Count a word that is not in `home`, the slot it hashes to. The more frequent of the two words gets
 * that slot, which saves mispredicted jumps. The other one can still be found: all slots between
 * them are in use. */
static __attribute__((noinline)) void
LEVEL(probe_short)(word_table *table, uint64_t key, short_slot *home) {
    short_slot *slot = home, *const end = table->shorts + table->short_slots;
    while (slot->key != key) {
        if (!slot->key) {
            *slot = (short_slot){key, counted(0, table->stamp)};
            word_table_filled_short(table, slot);
            return;
        }
        if (++slot == end) slot = table->shorts;
    }
    slot->count = counted(slot->count, table->stamp);
    if (rarely(far_more_frequent(slot->count, home->count))) {
        short_slot frequent = *slot;
        *slot = *home;
        *home = frequent;
    }
}

/* Count a word of more than 8 bytes that is not in `home`, the slot it hashes to. If it is far more
 * frequent than the word there, the two swap slots. A word of 9 to 16 bytes must be padded with
 * zeros, and passed with the length 16. */
static __attribute__((noinline)) void
LEVEL(probe_long)(word_table *table, const uint8_t *text, size_t length, long_slot *home) {
    const word_pair key = pair_at(text);
    long_slot *slot = home, *const end = table->longs + table->long_slots;
    while (slot->first != key.first || slot->second != key.second ||
           (length > 16 ? !record_equals(slot->record, text, length) : slot->record != NULL)) {
        if (!slot->first) {
            const uint8_t *record = length > 16 ? arena_keep(table, text, length) : NULL;
            *slot = (long_slot){key.first, key.second, counted(0, table->stamp), record};
            word_table_filled_long(table, slot);
            return;
        }
        if (++slot == end) slot = table->longs;
    }
    slot->count = counted(slot->count, table->stamp);
    if (rarely(far_more_frequent(slot->count, home->count))) {
        long_slot frequent = *slot;
        *slot = *home;
        *home = frequent;
    }
}

/* Count words of up to 8 bytes: the first `count` of counter->keys. Each slot is prefetched
 * PREFETCH_AHEAD words before it is used. That also reads keys after the last one, which are stale
 * or zero. A word whose slot has a count below `least` is left to `probe_short`. */
static inline __attribute__((always_inline)) void
LEVEL(count_stamped_shorts)(word_counter *counter, size_t count, uint64_t stamp, uint64_t least) {
    word_table *table = &counter->table;
    const uint64_t *keys = counter->keys;
    short_slot *const slots = table->shorts; /* stays where it is: room has been reserved */
    short_slot **homes = counter->homes;
    const size_t mask = table->short_slots - 1;
    for (size_t i = 0; i < PREFETCH_AHEAD; i++)
        __builtin_prefetch(homes[i] = &slots[LEVEL(hash_key)(keys[i]) & mask], 1);
#pragma GCC unroll 4
    for (size_t i = 0; i < count; i++) {
        size_t next = i + PREFETCH_AHEAD;
        __builtin_prefetch(homes[next] = &slots[LEVEL(hash_key)(keys[next]) & mask], 1);
        if (usually(homes[i]->key == keys[i] && homes[i]->count >= least))
            homes[i]->count = counted(homes[i]->count, stamp);
        else
            LEVEL(probe_short)(table, keys[i], homes[i]);
    }
}

/* Count the first `count` of counter->keys, with one of three versions of the loop. If documents
 * are not counted, the loop has no code for stamps (word_table.h). Otherwise it stamps every word,
 * without a branch. But far into a long document, few words are new to it, so it is cheaper to
 * branch and stamp only these. */
static __attribute__((noinline)) void LEVEL(count_shorts)(word_counter *counter, size_t count) {
    const uint64_t stamp = counter->table.stamp;
    if (!stamp)
        LEVEL(count_stamped_shorts)(counter, count, 0, 0);
    else if (counter->words - counter->earlier_words < LONG_DOCUMENT_WORDS)
        LEVEL(count_stamped_shorts)(counter, count, stamp, 0);
    else
        LEVEL(count_stamped_shorts)(counter, count, 0, stamp);
}

/* Count words of 9 to 16 bytes: the first `count` of counter->pairs. */
static __attribute__((noinline)) void LEVEL(count_pairs)(word_counter *counter, size_t count) {
    word_table *table = &counter->table;
    const word_pair *pairs = counter->pairs;
    long_slot *const slots = table->longs, **homes = counter->long_homes;
    const size_t mask = table->long_slots - 1;
    for (size_t next = 0; next < count + PREFETCH_AHEAD; next++) {
        if (next < count)
            __builtin_prefetch(homes[next] = &slots[LEVEL(hash_pair)(pairs[next]) & mask], 1);
        if (next < PREFETCH_AHEAD) continue;
        size_t i = next - PREFETCH_AHEAD;
        long_slot *home = homes[i];
        if (usually(home->first == pairs[i].first && home->second == pairs[i].second && !home->record))
            home->count = counted(home->count, table->stamp);
        else
            LEVEL(probe_long)(table, (const uint8_t *)&pairs[i], 16, home);
    }
}

/* Count words of more than 16 bytes: the first `count` of counter->longer. A comparison reads a slot
 * and then its record, so the record is prefetched halfway between the two. */
static __attribute__((noinline)) void
LEVEL(count_texts)(word_counter *counter, const uint8_t *text, size_t count) {
    word_table *table = &counter->table;
    const uint32_t *edges = counter->longer;
    long_slot *const slots = table->longs, **homes = counter->long_homes;
    const size_t mask = table->long_slots - 1;
    for (size_t next = 0; next < count + PREFETCH_AHEAD; next++) {
        /* In the first iterations, these wrap around and so exceed `count`. */
        size_t soon = next - PREFETCH_AHEAD / 2, i = next - PREFETCH_AHEAD;
        if (next < count) {
            uint64_t hash = text_hash(text + edges[2 * next], edges[2 * next + 1] - edges[2 * next]);
            __builtin_prefetch(homes[next] = &slots[hash & mask], 1);
        }
        if (soon < count) {
            const uint8_t *record = homes[soon]->record ? homes[soon]->record : text;
            __builtin_prefetch(record);
            __builtin_prefetch(record + 31);
        }
        if (i >= count) continue;
        const uint8_t *word = text + edges[2 * i];
        size_t length = edges[2 * i + 1] - edges[2 * i];
        if (usually(record_equals(homes[i]->record, word, length)))
            homes[i]->count = counted(homes[i]->count, table->stamp);
        else
            LEVEL(probe_long)(table, word, length, homes[i]);
    }
}
