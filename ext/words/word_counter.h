/* The state of a word count: the table, scratch space for one batch of words, an I/O buffer, and
 * the functions for the chosen instruction set (*level*). */
#ifndef ENGINE_WORD_COUNTER_H
#define ENGINE_WORD_COUNTER_H
#include <stdint.h>

#include "token_text.h"
#include "word_letters.h"
#include "word_table.h"

#define EDGES 2048u     /* word starts and ends in a batch, which fits the first-level cache */
#define EDGES_SLACK 128 /* extra edges that the last block of 64 bytes may add or overwrite */
#define WORDS_LEAST 128 /* the table counts as full if a batch this small does not fit */
#define LONG_DOCUMENT_WORDS ((uint64_t)1 << 20)
#define PREFETCH_AHEAD 32 /* words; at most EDGES_SLACK / 2 */

#define CHUNK_BYTES ((size_t)256 << 10) /* read at a time: in cache when its words are counted */
#define BUFFER_BYTES ((size_t)1 << 20)  /* for reading text, and for writing sections */
/* The buffer's size under a small budget. It is what reading needs: one chunk, after another one in
 * which a word has begun. */
#define BUFFER_BYTES_MIN memory_round(2 * CHUNK_BYTES + 2 * TEXT_SLACK)

typedef enum {
    COUNT_DONE,
    COUNT_FULL,
    COUNT_TOO_LONG,
    COUNT_NO_MEMORY,
    COUNT_ERRNO,
} count_result;

typedef struct word_counter word_counter;
typedef count_result word_count_text(word_counter *counter, uint8_t *text, size_t size,
                                     int torn, size_t limit);
typedef count_result word_count_tokens(word_counter *counter, const uint8_t *text, size_t size);

struct word_counter {
    word_table table;
    word_count_text *count_text_words; /* of the level */
    uint64_t words;                    /* counted since the table was last empty */
    uint64_t documents;                /* ended since the table was last empty */
    uint64_t earlier_words;            /* the words of these ended documents */
    /* Ranges of text with bytes that are not UTF-8, since the table was last empty. */
    uint64_t malformed_ranges;
    int malformed;                     /* the current range has bytes that are not UTF-8 */
    uint64_t stop; /* after COUNT_FULL and COUNT_TOO_LONG: where the word in question begins */
    int error;     /* after COUNT_ERRNO */
    int fold_case;
    const word_rule *rule;
    uint32_t partitions;
    size_t chunk;
    uint8_t *buffer;
    size_t buffer_bytes; /* mapped */
    misfit_list misfits;
    uint32_t edges[EDGES + EDGES_SLACK];
    uint32_t longer[EDGES + EDGES_SLACK]; /* edges of the words of more than 8 bytes */
    uint64_t keys[EDGES / 2 + EDGES_SLACK];
    short_slot *homes[EDGES / 2 + EDGES_SLACK];
    word_pair pairs[EDGES / 2 + EDGES_SLACK];
    long_slot *long_homes[EDGES / 2 + EDGES_SLACK];
};

/* Grow the buffer, keeping its content, until it has room for `bytes` and TEXT_SLACK. Returns 0 if
 * there is no memory. */
__attribute__((unused))
static int word_counter_room(word_counter *counter, size_t bytes) {
    if (usually(bytes + TEXT_SLACK <= counter->buffer_bytes)) return 1;
    size_t size = counter->buffer_bytes;
    while (size < bytes + TEXT_SLACK) size *= 2;
    uint8_t *buffer = memory_map(size);
    if (!buffer) return 0;
    memcpy(buffer, counter->buffer, counter->buffer_bytes);
    memory_unmap(counter->buffer, counter->buffer_bytes);
    counter->table.mapped += size - counter->buffer_bytes;
    counter->buffer = buffer;
    counter->buffer_bytes = size;
    return 1;
}

static void word_counter_close(word_counter *counter) {
    size_t size = memory_round(sizeof *counter);
    word_table_close(&counter->table);
    memory_unmap(counter->buffer, counter->buffer_bytes);
    memory_unmap(counter, size);
}

/* Create a counter. Returns NULL if the system has no memory. */
__attribute__((unused))
static word_counter *word_counter_open(size_t budget, uint32_t partitions, int fold_case,
                                       const word_rule *rule, size_t chunk,
                                       word_count_text *level) {
    size_t size = memory_round(sizeof(word_counter));
    word_counter *counter = memory_map(size);
    if (!counter) return NULL;
    counter->count_text_words = level;
    counter->fold_case = fold_case;
    counter->rule = rule;
    counter->partitions = partitions;
    counter->chunk = chunk ? chunk : CHUNK_BYTES;
    int opened = word_table_open(&counter->table, budget);
    counter->buffer_bytes = budget < 8 * BUFFER_BYTES ? BUFFER_BYTES_MIN : BUFFER_BYTES;
    counter->buffer = memory_map(counter->buffer_bytes);
    counter->table.mapped += size + counter->buffer_bytes;
    if (opened && counter->buffer) return counter;
    word_counter_close(counter);
    return NULL;
}

/* Reset the totals after the table was emptied. If a long word has enlarged the buffer, shrink
 * it. */
static void word_counter_reset(word_counter *counter) {
    counter->words = counter->documents = counter->earlier_words = counter->malformed_ranges = 0;
    if (counter->buffer_bytes > BUFFER_BYTES) {
        memory_unmap(counter->buffer + BUFFER_BYTES, counter->buffer_bytes - BUFFER_BYTES);
        counter->table.mapped -= counter->buffer_bytes - BUFFER_BYTES;
        counter->buffer_bytes = BUFFER_BYTES;
    }
}

static void word_counter_clear(word_counter *counter) {
    word_table_clear(&counter->table);
    word_counter_reset(counter);
}

/* Count the words of the token text text[start..size), and for each word the documents that have
 * it. After COUNT_FULL or COUNT_TOO_LONG, counter->stop has the offset at which counting
 * stopped. */
static inline count_result word_counter_add_tokens(word_counter *counter, word_count_tokens *level,
                                                   const uint8_t *text, size_t start, size_t size) {
    word_table *table = &counter->table;
    if (!table->stamp) word_table_next_document(table);
    for (size_t end; (counter->stop = start) < size; start = end + 1) {
        const uint8_t *mark = memchr(text + start, TOKEN_DOCUMENT_END, size - start);
        end = mark ? (size_t)(mark - text) : size;
        if (end - start >= ONE_DOCUMENT) return COUNT_TOO_LONG;
        if (counter->documents == DOCUMENTS_MAX || counter->words + (end - start) >= ONE_DOCUMENT)
            return COUNT_FULL; /* a count might overflow */
        count_result result = level(counter, text + start, end - start);
        counter->stop += start;
        if (result != COUNT_DONE) return result;
        if (!mark) break;
        word_table_next_document(table);
        counter->documents++;
        counter->earlier_words = counter->words;
    }
    return COUNT_DONE;
}

#endif
