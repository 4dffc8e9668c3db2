/* Finds the *breaks* in a text, which no n-gram crosses, and the *context* of a position: the words
 * before it with which a later n-gram can begin. The functions `ngram_…` work on plain text, and
 * the functions `token_…` on a token text (token_text.h). */
#ifndef ENGINE_NGRAM_CONTEXT_H
#define ENGINE_NGRAM_CONTEXT_H
#include "ngram_log.h"

static inline int is_line_space(uint8_t byte) {
    return byte == ' ' || byte == '\t' || byte == '\r' || byte == '\f' || byte == '\v';
}

/* Return the position of the first break in text[at..end), or `end`. A break is a blank line or,
 * with `per_line`, a line end. */
static size_t ngram_next_break(const uint8_t *text, size_t at, size_t end, int per_line) {
    for (const uint8_t *found; at < end && (found = memchr(text + at, '\n', end - at));) {
        at = (size_t)(found - text) + 1;
        if (per_line) return at - 1;
        while (at < end && is_line_space(text[at])) at++;
        if (at < end && text[at] == '\n') return at;
    }
    return end;
}

/* Return the position of the first blank line or, with `per_line`, the first line end in the token
 * text text[at..end). Returns `end` if there is none. */
static size_t token_next_break(const uint8_t *text, size_t at, size_t end, int per_line) {
    for (const uint8_t *found; at < end && (found = memchr(text + at, TOKEN_LINE_END, end - at));) {
        at = (size_t)(found - text) + 1;
        if (per_line) return at - 1;
        while (at < end && !text[at]) at++;
        if (at < end && text[at] == TOKEN_LINE_END) return at;
    }
    return end;
}

/* Return the position of the first `mark` in the token text text[at..end), or `end`. */
static size_t token_next_mark(const uint8_t *text, size_t at, size_t end, int mark) {
    const uint8_t *found = at < end ? memchr(text + at, mark, end - at) : NULL;
    return found ? (size_t)(found - text) : end;
}

/* Return the length of the word character that ends just before text[at], or 0 if there is none.
 * Reads no byte from `at` on. */
static size_t word_bytes_before(const word_rule *rule, const uint8_t *text, size_t at) {
    size_t bytes = 1;
    uint8_t character[4] = {0};
    while (bytes < at && bytes <= UTF8_REACH && (text[at - bytes] & 0xC0) == 0x80) bytes++;
    for (size_t i = 0; i < bytes; i++) character[i] = text[at - bytes + i];
    return word_bytes(rule, character) == bytes ? bytes : 0;
}

typedef struct {
    size_t words;
    size_t begins[NGRAM_SIZE_MAX], ends[NGRAM_SIZE_MAX]; /* the last word comes first */
    int line_is_blank; /* only spaces follow the last line end */
    int complete;      /* more text before text[0] could not change these words */
} ngram_context;

/* Find the last `wanted` words of text[0..at), or as many as follow the last break. */
static void ngram_look_back(ngram_context *context, const word_rule *rule, const uint8_t *text,
                            size_t at, size_t wanted, int per_line) {
    size_t line = at;
    while (line && is_line_space(text[line - 1])) line--;
    *context = (ngram_context){.line_is_blank = line && text[line - 1] == '\n'};
    int before_line_end = 0;
    while (at && context->words < wanted) {
        size_t bytes = word_bytes_before(rule, text, at), begin = 0, end = 0, letters = 0;
        if (!bytes) {
            uint8_t byte = text[--at];
            context->complete = byte == '\n' && (per_line || before_line_end);
            if (context->complete) return;
            before_line_end = byte == '\n' || (before_line_end && is_line_space(byte));
            continue;
        }
        for (; bytes; at -= bytes, bytes = at ? word_bytes_before(rule, text, at) : 0) {
            if (!end && !(bytes == 3 && text_ends_with_joiner(text + at))) end = at;
            if (word_bytes_before(&rule_letters, text, at)) begin = at - bytes, letters++;
        }
        context->begins[context->words] = begin;
        context->ends[context->words] = end;
        context->words += letters > 0;
        before_line_end = 0;
    }
    /* Continuation bytes at the very beginning could be the end of a letter. */
    for (size_t i = 0; i < at && !context->complete; i++)
        context->complete = i == UTF8_REACH || (text[i] & 0xC0) != 0x80;
}

/* Find the last `wanted` words of the token text text[0..at), or as many as follow the last
 * break. */
static void token_look_back(ngram_context *context, const uint8_t *text, size_t at, size_t wanted,
                            int per_line) {
    *context = (ngram_context){0};
    for (int before_line_end = 0; at && context->words < wanted;) {
        uint8_t byte = text[--at];
        if (byte == TOKEN_BREAK || byte == TOKEN_DOCUMENT_END) return;
        if (byte == TOKEN_LINE_END && (per_line || before_line_end)) return;
        if (byte) before_line_end = byte == TOKEN_LINE_END;
        if (byte < TOKEN_BYTE_MIN) continue;
        context->ends[context->words] = at + 1;
        while (at && text[at - 1] >= TOKEN_BYTE_MIN) at--;
        context->begins[context->words++] = at;
    }
}

#endif
