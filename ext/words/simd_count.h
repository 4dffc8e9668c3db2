/* Finds, hashes and counts the words of a text, for one instruction set (*level*).
 *
 * simd_dispatch.h includes this file once per level. It defines LEVEL(name) to give each level its
 * own names, and LEVEL_* for the instructions that the level may use. simd_scan.h lists the *edges*
 * of words, which are their start and end offsets. simd_keys.h loads a batch of words as keys, this
 * file reserves room for them in the table, and simd_slots.h adds their counts. */
#include "simd_keys.h"
#include "simd_scan.h"
#include "simd_slots.h"

/* Set `*bytes` to the most arena space that the first `count` words of counter->longer can need. */
static count_result LEVEL(measure_texts)(word_counter *counter, size_t count, size_t *bytes) {
    *bytes = 0;
    for (size_t i = 0; i < count; i++) {
        const uint32_t *edge = counter->longer + 2 * i;
        size_t length = edge[1] - edge[0];
        if (rarely(length > WORD_BYTES_MAX)) {
            counter->stop = edge[0];
            return COUNT_TOO_LONG;
        }
        *bytes += record_bytes(length);
    }
    return COUNT_DONE;
}

/* Count a batch of `count` words. If the table has no room for all of them, count none. */
static count_result LEVEL(count_batch)(word_counter *counter, const uint8_t *text,
                                       const uint32_t *edges, size_t count, int force) {
    size_t shorts = LEVEL(split_words)(counter, text, edges, count), longer = count - shorts, bytes;
    size_t pairs = LEVEL(split_longer)(counter, text, longer), texts = longer - pairs;
    count_result result = LEVEL(measure_texts)(counter, texts, &bytes);
    if (result != COUNT_DONE) return result;
    switch (word_table_reserve(&counter->table, shorts, longer, bytes, force, LEVEL(rehash_shorts),
                               LEVEL(rehash_longs))) {
    case RESERVE_OVER_BUDGET: return COUNT_FULL;
    case RESERVE_NO_MEMORY: return COUNT_NO_MEMORY;
    case RESERVE_DONE: break;
    }
    LEVEL(count_shorts)(counter, shorts);
    LEVEL(count_pairs)(counter, pairs);
    if (texts) LEVEL(count_texts)(counter, text, texts);
    counter->words += count;
    return COUNT_DONE;
}

/* Count one *misfit*: a word that could not be case-folded in place, because that changes the
 * length of one of its letters. */
static count_result LEVEL(count_misfit)(word_counter *counter, const uint8_t *text, size_t length,
                                        int force) {
    uint8_t small[256], *folded = small;
    size_t size = memory_round(FOLDED_BYTES_MAX(length) + TEXT_SLACK);
    if (FOLDED_BYTES_MAX(length) + TEXT_SLACK > sizeof small) folded = memory_map(size);
    if (!folded) return COUNT_NO_MEMORY;
    uint32_t edges[2] = {0, (uint32_t)text_fold(folded, text, length)};
    count_result result = LEVEL(count_batch)(counter, folded, edges, 1, force);
    if (folded != small) memory_unmap(folded, size);
    return result;
}

/* Return how many of the next `count` words come before the first misfit (see `count_misfit`). If
 * the very next word is a misfit, return 1 and set `*alone`. */
static size_t LEVEL(words_until_misfit)(word_counter *counter, const uint32_t *edges, size_t count,
                                        int *alone) {
    misfit_list *misfits = &counter->misfits;
    *alone = 0;
    while (misfits->next < misfits->count && misfits->at[misfits->next] < edges[0] &&
           misfits->next < MISFITS_MAX - 1)
        misfits->next++;
    if (misfits->next == misfits->count) return count;
    uint32_t misfit = misfits->at[misfits->next];
    size_t plain = 0;
    while (plain < count && edges[2 * plain + 1] <= misfit) plain++;
    *alone = !plain;
    return plain ? plain : 1;
}

/* Count `count` words, in smaller batches when the table is nearly full. After COUNT_FULL or
 * COUNT_TOO_LONG, counter->stop has the offset of the word that was refused. */
static count_result LEVEL(count_words)(word_counter *counter, const uint8_t *text,
                                       const uint32_t *edges, size_t count) {
    while (count) {
        int alone = 0;
        size_t take = count;
        if (rarely(counter->misfits.count))
            take = LEVEL(words_until_misfit)(counter, edges, count, &alone);
        count_result result;
        for (;;) {
            int force = take == 1 && !word_table_keys(&counter->table);
            size_t length = edges[1] - edges[0];
            result = alone ? LEVEL(count_misfit)(counter, text + edges[0], length, force)
                           : LEVEL(count_batch)(counter, text, edges, take, force);
            if (result != COUNT_FULL) break;
            if (take > WORDS_LEAST)
                take = WORDS_LEAST;
            else if (take > 1 && !word_table_keys(&counter->table))
                take = 1;
            else
                break;
        }
        if (result == COUNT_FULL || alone) counter->stop = edges[0];
        if (result != COUNT_DONE) return result;
        edges += 2 * take;
        count -= take;
    }
    return COUNT_DONE;
}

/* --- a text ----------------------------------------------------------------------------------- */

/* Fold the case of text[0..size) in place, and list in `misfits` the letters whose length would
 * change. ASCII letters beyond `size` are folded too, up to the end of the last block of 64 bytes.
 * That is harmless: folding them again changes nothing. */
static __attribute__((noinline)) void
LEVEL(fold_in_place)(uint8_t *text, size_t size, misfit_list *misfits) {
    text_window window = {0};
    misfits->count = misfits->next = 0;
    for (size_t at = 0; at < size; at += 64) {
        uint8_t *block = text + at;
        uint64_t high;
        LEVEL(ascii_letters)(block, &high);
        uint64_t leads = high ? LEVEL(leads_to_fold)(block, high, &window) : 0;
        for (size_t i = 0; i < 64; i++) block[i] += (uint8_t)(block[i] - 'A') < 26 ? 'a' - 'A' : 0;
        if (usually(!leads)) continue;
        if (rarely(size - at < 64)) leads &= ((uint64_t)1 << (size - at)) - 1;
        for (; leads; leads &= leads - 1)
            text_fold_at(text, at + (size_t)__builtin_ctzll(leads), misfits);
    }
}

/* Count the words of text[0..size) that begin before `limit`. No run of word characters reaches
 * beyond the end; with `torn`, a run at the beginning continues a word of the text before, and is
 * left out. The text is followed by TEXT_SLACK readable bytes, and is folded in place. */
static count_result LEVEL(count_text_words)(word_counter *counter, uint8_t *text, size_t size,
                                            int torn, size_t limit) {
    uint32_t *const edges = counter->edges, *end = edges;
    text_scan scan = {.rule = counter->rule, .until = text + (size < limit ? size : limit)};
    uint64_t inside = 0, open_special = 0; /* the run left open by the last batch may need trimming */
    size_t at = 0;
    if (counter->fold_case) LEVEL(fold_in_place)(text, size, &counter->misfits);
    for (;;) {
        for (; end < edges + EDGES && at < size; at += 64) {
            uint64_t high, words = LEVEL(ascii_letters)(text + at, &high);
            if (rarely(high)) words |= LEVEL(wide_words)(text + at, high, &scan);
            if (rarely(size - at < 64)) words &= ((uint64_t)1 << (size - at)) - 1;
            end = LEVEL(list_edges)(end, words ^ (words << 1 | inside), (uint32_t)at);
            inside = words >> 63;
        }
        int finished = at >= size;
        if (finished && inside) *end++ = (uint32_t)size;
        int open = (end - edges) & 1; /* a run that continues in the next batch */
        uint32_t *edge = edges;
        size_t count = (size_t)(end - edges) / 2;
        if (torn && count && !edge[0]) edge += 2, count--;
        if (rarely(scan.special | open_special)) {
            count = text_trim_runs(text, edge, count, WORD_BYTES_MAX);
            open_special = open ? scan.special : 0;
            scan.special = 0;
        }
        while (count && edge[2 * count - 2] >= limit) count--;
        counter->malformed |= scan.malformed;
        count_result result = LEVEL(count_words)(counter, text, edge, count);
        if (result != COUNT_DONE || finished) return result;
        edges[0] = end[-1];
        end = edges + open;
    }
}

/* Count the words of the token text text[0..size). A separator and TEXT_SLACK readable bytes must
 * follow it. */
static count_result LEVEL(count_tokens)(word_counter *counter, const uint8_t *text, size_t size) {
    uint32_t *const edges = counter->edges, *end = edges;
    uint64_t inside = 0;
    for (size_t at = 0; at <= size;) {
        for (; end < edges + EDGES && at <= size; at += 64) {
            uint64_t words = LEVEL(token_bytes)(text + at);
            if (rarely(size - at < 64)) words &= ((uint64_t)1 << (size - at)) - 1;
            end = LEVEL(list_edges)(end, words ^ (words << 1 | inside), (uint32_t)at);
            inside = words >> 63;
        }
        count_result result = LEVEL(count_words)(counter, text, edges, (size_t)(end - edges) / 2);
        if (result != COUNT_DONE) return result;
        if (inside) edges[0] = end[-1];
        end = edges + inside;
    }
    return COUNT_DONE;
}
