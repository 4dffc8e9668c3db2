/* Finds the underscores that mark italics in plain text, as in _Moby Dick_, for the rule "prose".
 *
 * Two successive underscores mark italics if the first begins a word, the second ends one, and the
 * text between them is a phrase of one paragraph. The search starts from the second, because few
 * names in source code end with an underscore. */
#ifndef ENGINE_TOKEN_ITALICS_H
#define ENGINE_TOKEN_ITALICS_H
#include "token_typography.h"

#define ITALICS_BYTES_MAX 1000 /* between the two underscores */
#define ITALICS_REACH 1024     /* bytes on each side of a position that decide if it is in italics */

static inline int is_one_of(uint8_t byte, const char *bytes) { return byte && strchr(bytes, byte); }

/* Return whether the character at `at` is a letter, a digit, a mark or an underscore. */
static int is_name_part(const uint8_t *at, const uint8_t *end) {
    if (at == end) return 0;
    if (*at < 0x80) return (*at | 0x20u) - 'a' < 26 || *at - 48u < 10 || *at == '_';
    uint32_t code = next_code(&at, end);
    uint32_t properties = FIELD(row_up_to(property_ranges, ROWS(property_ranges), code, 1));
    if (code == APOSTROPHE_LETTER) return 0;
    return properties & (IS_LETTER | IS_NUMBER) || (properties & KIND_MASK) == KIND_EXTEND;
}

static int follows_name(const uint8_t *text, const uint8_t *at) {
    const uint8_t *last = at;
    while (last > text && at - last < 4 && (*--last & 0xC0) == 0x80) continue;
    return (at - last < 2 || *last >= 0xC0) && is_name_part(last, at);
}

/* Return whether the text between two underscores can be in italics. It cannot if it has a blank
 * line, or an operator, a call, an index or an unmatched bracket or quote of source code. */
static int is_phrase(const uint8_t *first, const uint8_t *end) {
    int brackets = 0, is_quoted = 0, line_is_blank = 0;
    for (const uint8_t *at = first; at < end; at++) {
        if (*at == '\n' && line_is_blank) return 0;
        line_is_blank = *at == '\n' || (line_is_blank && *at <= ' ');
        if (*at > '~' || *at == ' ' || (*at | 0x20u) - 'a' < 26) continue;
        if (*at < ' ' ? !is_one_of(*at, "\t\n\r") : is_one_of(*at, "#*+<=>@\\^`{|}~")) return 0;
        int opens = *at == '(' || *at == '[' || (*at == '"' && !is_quoted);
        if (opens && follows_name(first, at)) return 0;
        is_quoted ^= *at == '"';
        brackets += (*at == '(' || *at == '[') - (*at == ')' || *at == ']');
        if (brackets < 0) return 0;
    }
    return !brackets && !is_quoted;
}

/* Return whether `at` is the end of the targets of an assignment, as in _a, b_ = f(). */
static inline int is_assigned(const uint8_t *at, const uint8_t *end) {
    return end - at > 2 && !memcmp(at, "_ =", 3);
}

/* Return the underscore that opens the italics which the underscore `last` closes, or NULL. */
static const uint8_t *italics_start(const uint8_t *text, const uint8_t *last, const uint8_t *end) {
    if (last == text || last[-1] <= ' ' || last[-1] == '_' || is_name_part(last + 1, end)) return NULL;
    const uint8_t *first = last - 1;
    int has_spaces = 0;
    for (; *first != '_'; first--) {
        if (first == text || last - first > ITALICS_BYTES_MAX) return NULL;
        has_spaces |= *first <= ' ';
    }
    if (first[1] <= ' ' || is_one_of(first[1], ",:;") || (first > text && first[-1] == '_')) return NULL;
    /* Italics that begin inside a word look like the name a_b_, unless they end as in gentle_men!_ */
    if (follows_name(text, first) && (has_spaces || !is_one_of(last[-1], ".!?"))) return NULL;
    /* self._a and f(_a, b_) are source code. */
    if (first > text && is_one_of(first[-1], ".(") && follows_name(text, first - 1)) return NULL;
    if (has_spaces && is_assigned(last, end)) return NULL;
    return is_phrase(first + 1, last) ? first : NULL;
}

typedef uint8_t italics_vector __attribute__((vector_size(16), aligned(1), may_alias));

/* Mark the underscores among 16 bytes that may close italics. */
static inline italics_vector may_close(const uint8_t *at) {
    const italics_vector text = *(const italics_vector *)at, next = *(const italics_vector *)(at + 1);
    return (italics_vector)((text == '_') & ((italics_vector)((next | 0x20) - 'a') >= 26) & (next != '_') &
                            (*(const italics_vector *)(at - 1) != '_'));
}

/* Return the first underscore from `at` on that may close italics, or `end`. at[-1] is read too. */
static inline const uint8_t *next_closing(const uint8_t *at, const uint8_t *end) {
    while ((at = memchr(at, '_', (size_t)(end - at)))) {
        if (end - at <= 65) return at;
        /* Where there is one underscore, there are often many, and a call for each is slow. */
        for (int step = 0; step < 16 && end - at > 65; step++, at += 64) {
            const italics_vector found[4] = {may_close(at), may_close(at + 16), may_close(at + 32),
                                             may_close(at + 48)};
            const italics_vector any = found[0] | found[1] | found[2] | found[3];
            uint64_t halves[2];
            memcpy(halves, &any, sizeof halves);
            if (halves[0] | halves[1])
                return at + ((const uint8_t *)memchr(found, 0xFF, sizeof found) - (const uint8_t *)found);
        }
    }
    return end;
}

/* If a text has italics, replace the content of `out` by the text without their underscores, and
 * return 1. */
static int remove_italics(const uint8_t *text, const uint8_t *end, token_buffer *out) {
    const uint8_t *copied = text;
    out->used = 0;
    for (const uint8_t *last = text; last < end && (last = next_closing(last + 1, end)) < end;) {
        const uint8_t *first = italics_start(text, last, end);
        if (!first || first < copied) continue;
        if (copied == text) buffer_room(out, (size_t)(end - text));
        buffer_put(out, copied, (size_t)(first - copied));
        buffer_put(out, first + 1, (size_t)(last - first - 1));
        copied = last + 1;
    }
    if (copied > text) buffer_put(out, copied, (size_t)(end - copied));
    return copied > text;
}

/* Return the first offset from `start` on that follows an ASCII space or control, is outside
 * italics, and has ITALICS_REACH bytes after it. Returns 0 if there is none. */
static size_t cut_outside_italics(const uint8_t *text, size_t start, size_t size) {
    for (size_t cut = start ? start : 1; cut + ITALICS_REACH <= size; cut++) {
        if (text[cut - 1] > ' ' || text[cut - 1] == 0x1B) continue; /* 0x1B begins a colour code */
        if (cut > 1 && is_assigned(text + cut - 2, text + size)) continue;
        const uint8_t *last = memchr(text + cut, '_', ITALICS_BYTES_MAX);
        if (!last || !italics_start(text, last, text + size)) return cut;
        cut = (size_t)(last - text);
    }
    return 0;
}

#endif
