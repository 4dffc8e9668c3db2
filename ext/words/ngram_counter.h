/* Adds the words of a text to the log of an n-gram table (ngram_log.h), in batches. For each batch
 * it lists the *edges* of the words, which are their start and end offsets, and then looks up their
 * ids. */
#ifndef ENGINE_NGRAM_COUNTER_H
#define ENGINE_NGRAM_COUNTER_H
#include "ngram_context.h"
#include "ngram_levels.h"

#define NGRAM_TEXT_BYTES_MAX ((size_t)1 << 31) /* edges have 32 bits */
#define NGRAM_BATCH ((EDGES + EDGES_SLACK) / 2)
#define NGRAM_BUFFER_BYTES ((size_t)256 << 10) /* for writing sections, and for the end of a text */

typedef struct {
    ngram_budget budget, stop_budget; /* `stop_budget`, for the stop words, is not enforced */
    ngram_vocabulary vocabulary, stop_words;
    ngram_log log;
    size_t shortest, size; /* words of the shortest and of the longest n-grams */
    ngram_level level;
    const word_rule *rule; /* NULL for token texts; only then are documents counted */
    int per_line;
    uint32_t partitions;
    uint64_t malformed_texts; /* with bytes that are not UTF-8, since the last clearing */
    uint64_t left_out;        /* occurrences of stop words, since the last clearing */
    int error;                /* after COUNT_ERRNO */
    int document_ended;       /* a document has ended after the last word of the log */

    /* The state of one call. Positions are in `text`. */
    const uint8_t *text;
    size_t stop;     /* after COUNT_FULL and COUNT_TOO_LONG: where the word in question begins */
    size_t last_end; /* of the word before the batch */
    size_t chain;    /* words since the last break or stop word, up to the batch */
    int force;       /* the next word ignores the budget, so that every call makes progress */
    int malformed;

    uint32_t edges[EDGES + EDGES_SLACK];
    uint64_t tags[NGRAM_BATCH];
    uint32_t homes[NGRAM_BATCH], listed[NGRAM_BATCH];
    uint32_t flags[NGRAM_BATCH]; /* NGRAM_BEGINS_… for each word, from the text before it */
    uint8_t buffer[NGRAM_BUFFER_BYTES];
} ngram_counter;

static void ngram_counter_close(ngram_counter *counter) {
    vocabulary_close(&counter->vocabulary);
    vocabulary_close(&counter->stop_words);
    memory_unmap(counter->log.ids, counter->log.bytes);
    memory_unmap(counter, memory_round(sizeof *counter));
}

/* Create a counter. Returns NULL if the system has no memory. */
static ngram_counter *ngram_counter_open(size_t budget, uint32_t partitions, size_t shortest,
                                         size_t size, const word_rule *rule, int fold_case,
                                         int per_line, const char *level) {
    ngram_counter *counter = memory_map(memory_round(sizeof *counter));
    if (!counter) return NULL;
    counter->budget = (ngram_budget){memory_round(sizeof *counter), budget};
    counter->level = ngram_find_level(level);
    counter->shortest = shortest;
    counter->size = size;
    counter->rule = rule;
    counter->per_line = per_line;
    counter->partitions = partitions;
    if (vocabulary_open(&counter->vocabulary, &counter->budget, fold_case) &&
        vocabulary_open(&counter->stop_words, &counter->stop_budget, 0) &&
        ngram_log_open(&counter->log, &counter->budget, size - shortest + 1))
        return counter;
    ngram_counter_close(counter);
    return NULL;
}

/* Add a stop word; call this before adding any text. A stop word that could never match, such as an
 * empty one, is ignored. */
static count_result ngram_add_stop_word(ngram_counter *counter, const uint8_t *text, size_t length) {
    uint32_t id;
    if (!length || length > WORD_BYTES_MAX || memchr(text, 0, length)) return COUNT_DONE;
    counter->vocabulary.stop_words = &counter->stop_words;
    return vocabulary_add(&counter->stop_words, text, length, 1, &id);
}

static void ngram_counter_clear(ngram_counter *counter) {
    vocabulary_clear(&counter->vocabulary);
    ngram_log_clear(&counter->log);
    counter->malformed_texts = counter->left_out = 0;
}

/* Return the layout that the sort records need for `words` distinct words, after `more` documents
 * are added to the log. */
static ngram_layout ngram_counter_layout(const ngram_counter *counter, size_t words, size_t more) {
    size_t documents = counter->rule ? 0 : counter->log.document_ends + more + 1;
    return ngram_layout_for(counter->size, words, counter->partitions, documents);
}

/* Make room in the log for `more` words, of which `documents` begin a document. Each word may add
 * two entries to the vocabulary: its spelling and its case-folded form. */
static count_result ngram_reserve(ngram_counter *counter, size_t more, size_t documents) {
    const ngram_vocabulary *vocabulary = &counter->vocabulary;
    size_t words = vocabulary->words + 2 * more + 1;
    size_t width = ngram_counter_layout(counter, words, documents).width;
    /* Leave room for the vocabulary to double, and for one spare record after the last n-gram. */
    size_t spare = vocabulary->slot_count * sizeof(vocabulary_slot) + 2 * vocabulary->arena_bytes;
    return ngram_log_reserve(&counter->log, more + 1, width, spare);
}

/* --- a batch ---------------------------------------------------------------------------------- */

/* Look up the ids of the batch's `*count` words, adding new words to the vocabulary. The ids are
 * written after the end of the log, for `ngram_append`. A failure sets `*count` to the number of
 * ids found.
 *
 * Word lengths and collisions are unpredictable, so the loops over all words have no branch. They
 * handle short words that are in their home slots, and list the other words for separate loops. */
static __attribute__((noinline)) count_result
ngram_find_ids(ngram_counter *counter, const uint8_t *text, size_t *count) {
    ngram_vocabulary *vocabulary = &counter->vocabulary;
    const vocabulary_slot *slots = vocabulary->slots;
    const uint32_t *edges = counter->edges;
    uint32_t *ids = counter->log.ids + counter->log.words;
    uint32_t *homes = counter->homes, *listed = counter->listed;
    uint64_t *tags = counter->tags;
    size_t words = *count, longer = 0, missed = 0, slot_count = vocabulary->slot_count;
    for (size_t i = 0; i < words; i++) {
        size_t length = edges[2 * i + 1] - edges[2 * i];
        tags[i] = vocabulary_short_tag(text + edges[2 * i], length);
        __builtin_prefetch(&slots[homes[i] = vocabulary_home(tags[i], slot_count)]);
        listed[longer] = (uint32_t)i;
        longer += length > 8;
    }
    for (const uint32_t *i = listed; i < listed + longer; i++) {
        tags[*i] = vocabulary_tag(text + edges[2 * *i], edges[2 * *i + 1] - edges[2 * *i]);
        __builtin_prefetch(&slots[homes[*i] = vocabulary_home(tags[*i], slot_count)]);
    }
    for (size_t i = 0; i < words; i++) {
        const vocabulary_slot *slot = &slots[homes[i]];
        ids[i] = slot->id;
        listed[missed] = (uint32_t)i;
        missed += (slot->tag != tags[i]) | !(tags[i] & 255);
    }
    for (size_t next = 0; next < missed; next++)
        __builtin_prefetch(vocabulary_at(vocabulary, slots[homes[listed[next]]].position));
    for (size_t next = 0; next < missed; next++) {
        size_t i = listed[next], length = edges[2 * i + 1] - edges[2 * i];
        const uint8_t *word = text + edges[2 * i];
        const vocabulary_slot *slot = vocabulary_find(vocabulary, tags[i], word, length);
        ids[i] = slot->id;
        if (usually(slot->tag)) continue;
        count_result result = vocabulary_add(vocabulary, word, length, counter->force && !i, ids + i);
        if (result == COUNT_DONE) continue;
        *count = i;
        return result;
    }
    return COUNT_DONE;
}

typedef size_t ngram_search(const uint8_t *text, size_t at, size_t end, int argument);

/* Add `flags` to each of the batch's `count` words for which `search` finds a match in the gap
 * before the word. Returns the number of such words. The edges are relative to `base`. */
static inline size_t ngram_flag_words(ngram_counter *counter, size_t base, size_t count,
                                      ngram_search *search, int argument, uint32_t flags) {
    const uint32_t *edges = counter->edges;
    size_t last = base + edges[2 * count - 2];
    for (size_t i = 0, found = 0, at = counter->last_end;; at = base + edges[2 * i + 1], found++) {
        at = search(counter->text, at, last, argument);
        if (at == last) return found;
        while (base + edges[2 * i] < at) i++;
        counter->flags[i] |= flags;
    }
}

/* Set `counter->flags` for the batch's `count` words: mark those that follow a break or the end of
 * a document. Returns an upper bound of the number of words that begin a document. */
static size_t ngram_find_breaks(ngram_counter *counter, size_t base, size_t count) {
    const uint32_t chain = NGRAM_BEGINS_CHAIN, document = chain | NGRAM_BEGINS_DOCUMENT;
    memset(counter->flags, 0, count * sizeof *counter->flags);
    if (counter->rule) {
        ngram_flag_words(counter, base, count, ngram_next_break, counter->per_line, chain);
        return 0;
    }
    if (counter->document_ended) counter->flags[0] = NGRAM_BEGINS_DOCUMENT;
    ngram_flag_words(counter, base, count, token_next_break, counter->per_line, chain);
    ngram_flag_words(counter, base, count, token_next_mark, TOKEN_BREAK, chain);
    return (size_t)counter->document_ended +
           ngram_flag_words(counter, base, count, token_next_mark, TOKEN_DOCUMENT_END, document);
}

/* Return the length in bytes, with spaces, of the n-gram of `size` words whose last id is at
 * `last`. */
static size_t ngram_length(const ngram_counter *counter, const uint32_t *last, size_t size) {
    size_t length = size - 1;
    for (const uint32_t *id = last - length; id <= last; id++)
        length += vocabulary_at(&counter->vocabulary, *id & NGRAM_ID_MASK)->length;
    return length;
}

/* Extend the log by the `count` ids that `ngram_find_ids` has written after its end, and add their
 * flags. Returns how many were appended, which is fewer if an n-gram is too long. */
static size_t ngram_append(ngram_counter *counter, size_t count) {
    uint32_t *ids = counter->log.ids + counter->log.words;
    size_t shortest = counter->shortest, size = counter->size, chain = counter->chain, ngrams = 0, i;
    int has_huge_words = size * (counter->vocabulary.longest + 1) > WORD_BYTES_MAX;
    for (i = 0; i < count; i++) {
        chain &= -(size_t) !(counter->flags[i] & NGRAM_BEGINS_CHAIN);
        chain = (chain + 1) & -(size_t)(ids[i] != STOP_WORD);
        uint32_t ends = chain >= shortest;
        size_t longest = chain < size ? chain : size;
        if (rarely(has_huge_words) && ends && ngram_length(counter, ids + i, longest) > WORD_BYTES_MAX)
            break;
        ids[i] |= counter->flags[i] | (chain == 1) * NGRAM_BEGINS_CHAIN | ends * NGRAM_ENDS_HERE;
        ngrams += (longest - shortest + 1) & -(size_t)ends;
    }
    for (size_t at = 0; counter->vocabulary.stop_words && at < i; at++)
        counter->left_out += (ids[at] & NGRAM_ID_MASK) == STOP_WORD;
    counter->chain = chain;
    counter->log.words += i;
    counter->log.ngrams += ngrams;
    return i;
}

/* Add a batch of `count` words to the log. Their edges are offsets in `piece`, which holds the text
 * from offset `base` on. */
static count_result ngram_count_batch(ngram_counter *counter, const uint8_t *piece, size_t base,
                                      size_t count) {
    counter->stop = base + counter->edges[0];
    size_t documents = ngram_find_breaks(counter, base, count);
    count_result result = ngram_reserve(counter, count, documents);
    if (result != COUNT_DONE) return result;
    counter->log.document_ends += documents;
    result = ngram_find_ids(counter, piece, &count);
    if (!count) return result;
    size_t appended = ngram_append(counter, count);
    if (appended < count) result = COUNT_TOO_LONG;
    if (result != COUNT_DONE) counter->stop = base + counter->edges[2 * appended];
    if (!appended) return result;
    counter->last_end = base + counter->edges[2 * appended - 1];
    counter->force = counter->document_ended = 0;
    return result;
}

/* --- a text ----------------------------------------------------------------------------------- */

/* Add the words in piece[0..size), which holds the text from offset `base` on. The piece must not
 * end inside a word, and must be followed by TEXT_SLACK readable bytes. */
static count_result ngram_count_piece(ngram_counter *counter, const uint8_t *piece, size_t base,
                                      size_t size) {
    ngram_scan state = {piece, .size = size, .scan = {.rule = counter->rule, .until = piece + size}};
    uint32_t *const edges = counter->edges, *end = edges;
    for (;;) {
        end = counter->level.list_edges(&state, end, edges + EDGES);
        int finished = state.at >= size;
        if (finished && state.inside) *end++ = (uint32_t)size;
        size_t count = (size_t)(end - edges) / 2, open = (end - edges) & 1;
        if (rarely(state.scan.special)) {
            count = text_trim_runs(piece, edges, count, WORD_BYTES_MAX);
            if (!open) state.scan.special = 0;
        }
        counter->malformed |= state.scan.malformed;
        count_result result = count ? ngram_count_batch(counter, piece, base, count) : COUNT_DONE;
        if (result != COUNT_DONE || finished) return result;
        edges[0] = end[-1];
        end = edges + open;
    }
}

/* Add the last words before `start` to the log as context: n-grams may begin with them, but none
 * ends at them. */
static count_result ngram_begin(ngram_counter *counter, size_t start) {
    ngram_context context;
    size_t wanted = counter->size - 1;
    if (counter->rule)
        ngram_look_back(&context, counter->rule, counter->text, start, wanted, counter->per_line);
    else
        token_look_back(&context, counter->text, start, wanted, counter->per_line);
    counter->force = !counter->log.ngrams;
    counter->last_end = context.words ? context.ends[0] : start;
    counter->stop = start;
    counter->chain = 0;
    count_result result = ngram_reserve(counter, context.words, 0);
    for (size_t i = context.words; i-- && result == COUNT_DONE;) {
        uint32_t id = STOP_WORD;
        result = vocabulary_add(&counter->vocabulary, counter->text + context.begins[i],
                                context.ends[i] - context.begins[i], counter->force, &id);
        if (result == COUNT_TOO_LONG) counter->stop = context.begins[i];
        counter->chain = id == STOP_WORD ? 0 : counter->chain + 1;
        counter->log.ids[counter->log.words++] = id | (counter->chain == 1) * NGRAM_BEGINS_CHAIN;
    }
    return result;
}

/* Count the n-grams of text[start..size). The scan reads beyond the end of its input, so the last
 * bytes are counted from a padded copy, and the others in place. */
static count_result ngram_count_from(ngram_counter *counter, size_t start, size_t size) {
    const uint8_t *text = counter->text;
    size_t cut = start;
    if (size - start > TEXT_SLACK) cut = text_last_cut(counter->rule, text, start, size - TEXT_SLACK);
    count_result result = ngram_begin(counter, start);
    if (result == COUNT_DONE) result = ngram_count_piece(counter, text + start, start, cut - start);
    if (result != COUNT_DONE) return result;
    size_t rest = size - cut, bytes = memory_round(rest + TEXT_SLACK);
    uint8_t *copy = bytes <= NGRAM_BUFFER_BYTES ? counter->buffer : memory_map(bytes);
    if (!copy) return COUNT_NO_MEMORY;
    memcpy(copy, text + cut, rest);
    memset(copy + rest, 0, TEXT_SLACK);
    result = ngram_count_piece(counter, copy, cut, rest);
    if (copy != counter->buffer) memory_unmap(copy, bytes);
    return result;
}

/* Count the token text text[start..size), which TEXT_SLACK bytes follow. */
static count_result ngram_count_tokens_from(ngram_counter *counter, size_t start, size_t size) {
    const uint8_t *text = counter->text;
    count_result result = ngram_begin(counter, start);
    if (result == COUNT_DONE) result = ngram_count_piece(counter, text + start, start, size - start);
    size_t end = result == COUNT_DONE ? size : counter->stop;
    counter->document_ended |= token_next_mark(text, counter->last_end, end, TOKEN_DOCUMENT_END) < end;
    return result;
}

/* Count the n-grams whose last word begins in text[start..size); see engine/kernels/ngrams.pyi. */
static count_result ngram_count_text(ngram_counter *counter, const uint8_t *text, size_t start,
                                     size_t size) {
    if (start == size) return COUNT_DONE;
    counter->text = text;
    counter->malformed = 0;
    count_result result;
    for (;;) {
        result = (counter->rule ? ngram_count_from : ngram_count_tokens_from)(counter, start, size);
        if (result != COUNT_FULL) break;
        start = counter->stop;
        if (ngram_log_shrink(&counter->log)) continue;
        if (counter->log.ngrams) break;
        /* Words that are in no n-gram have filled the table; no section is needed to drop them. */
        vocabulary_clear(&counter->vocabulary);
        ngram_log_clear(&counter->log);
    }
    counter->malformed_texts += (uint64_t)counter->malformed;
    return result;
}

#endif
