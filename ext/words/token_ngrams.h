/* Turning a token text of words into one of n-grams, whose words are joined by spaces. */
#ifndef ENGINE_TOKEN_NGRAMS_H
#define ENGINE_TOKEN_NGRAMS_H
#include "fnv.h"
#include "token_characters.h"
#include "token_text.h"

#define CHAIN_MAX 8
#define NGRAM_PIECE_BYTES ((size_t)256 << 10) /* of output, after which a call returns */

typedef struct {
    const uint8_t *bytes;
    size_t length;
} token_word;

typedef struct {
    size_t shortest, longest;
    int per_line;
    token_word *stop_words; /* a hash table with `stop_mask` + 1 slots, not all in use */
    size_t stop_mask;
} ngram_rule;

/* A *chain*: the last words since the last break or stop word, as many as an n-gram can have. */
typedef struct {
    token_word words[CHAIN_MAX];
    size_t count;
    int line_is_blank;
    int is_complete; /* more text before the scanned one could not change the next n-grams */
} ngram_chain;

/* Return the slot of `word` in the table of stop words, or the empty slot where it belongs. */
static inline token_word *stop_word_slot(const ngram_rule *rule, token_word word) {
    size_t at = rule->stop_mask ? fnv_continue(FNV_BASIS, word.bytes, word.length) : 0;
    for (;; at++) {
        token_word *slot = &rule->stop_words[at & rule->stop_mask];
        if (!slot->length || (slot->length == word.length && !memcmp(slot->bytes, word.bytes, word.length)))
            return slot;
    }
}

/* Append the last `size` words of a chain, each followed by `space`. */
static inline void put_chain(const ngram_chain *chain, size_t size, uint8_t space, token_buffer *out) {
    for (size_t i = chain->count - size; i < chain->count; i++) {
        buffer_put(out, chain->words[i].bytes, chain->words[i].length);
        buffer_put(out, &space, 1);
    }
}

/* Scan the token text text[at..end), adding its words to `chain`, and append to `out` the n-grams
 * whose last word begins at `first` or later. Stops early once `out` has NGRAM_PIECE_BYTES. Returns
 * the position at which it stopped. */
static size_t put_ngrams(const ngram_rule *rule, ngram_chain *chain, const uint8_t *text, size_t at,
                         size_t first, size_t end, token_buffer *out) {
    while (at < end && out->used < NGRAM_PIECE_BYTES) {
        size_t begin = at++;
        uint8_t byte = text[begin];
        int breaks = byte == TOKEN_BREAK || byte == TOKEN_DOCUMENT_END;
        if (!byte) continue;
        if (byte == TOKEN_DOCUMENT_END) buffer_put(out, &byte, 1);
        if (byte == TOKEN_LINE_END) breaks = rule->per_line || chain->line_is_blank;
        chain->line_is_blank = byte == TOKEN_LINE_END;
        if (byte >= TOKEN_BYTE_MIN) {
            while (at < end && text[at] >= TOKEN_BYTE_MIN) at++;
            token_word word = {text + begin, at - begin};
            breaks = stop_word_slot(rule, word)->length != 0;
            if (chain->count == rule->longest)
                memmove(chain->words, chain->words + 1, --chain->count * sizeof word);
            chain->words[chain->count++] = word;
            for (size_t size = rule->shortest; size <= chain->count && begin >= first && !breaks; size++) {
                put_chain(chain, size, ' ', out);
                if (out->used) out->bytes[out->used - 1] = 0;
            }
        }
        if (breaks) chain->count = 0;
        chain->is_complete |= breaks || chain->count + 1 >= rule->longest;
    }
    return at;
}

#endif
