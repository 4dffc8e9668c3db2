/* The rule "prose", which finds the same words however a text was typeset.
 *
 * Before the word boundaries are found, `simplify_typography` gives all apostrophes one form, and
 * token_italics.h removes the marks of italics. Afterwards, `split_elisions` can cut l'eau in two.
 */
#ifndef ENGINE_TOKEN_TYPOGRAPHY_H
#define ENGINE_TOKEN_TYPOGRAPHY_H
#include "token_characters.h"
#include "token_text.h"

enum { NO_BREAK_SPACE = 0xA0, NARROW_NO_BREAK_SPACE = 0x202F };
enum { ACUTE_ACCENT = 0xB4, APOSTROPHE_LETTER = 0x2BC, FULLWIDTH_APOSTROPHE = 0xFF07 };
enum { LEFT_SINGLE_QUOTE = 0x2018, RIGHT_SINGLE_QUOTE = 0x2019 };

static inline int is_curly_quote(uint32_t code) { return (code | 1) == RIGHT_SINGLE_QUOTE; }

/* Return whether a character stands for the apostrophe of ASCII. */
static inline int is_other_apostrophe(uint32_t code) {
    return is_curly_quote(code) || code == ACUTE_ACCENT || code == APOSTROPHE_LETTER ||
           code == FULLWIDTH_APOSTROPHE;
}

/* Give the characters that `simplify_typography` changes the property MAY_COMPOSE, so that their spans
 * are normalized. Curly quotes are too frequent for that: token_scan.h replaces them as it copies. */
static void mark_typography(uint16_t *direct) {
    const uint32_t codes[] = {ACUTE_ACCENT, APOSTROPHE_LETTER, FULLWIDTH_APOSTROPHE, NARROW_NO_BREAK_SPACE};
    for (size_t i = 0; i < ROWS(codes); i++) direct[codes[i]] |= MAY_COMPOSE;
}

/* Rewrite a normalized text in place: make all apostrophes ASCII, and turn each narrow no-break
 * space into an ordinary no-break space. French puts a narrow one before ! and ?, and Unicode would
 * count it as part of the word. */
static void simplify_typography(token_buffer *text) {
    const uint8_t *at = text->bytes, *end = at + text->used;
    uint8_t *to = text->bytes;
    while (at < end) {
        uint32_t code = next_code(&at, end);
        if (is_other_apostrophe(code)) code = '\'';
        if (code == NARROW_NO_BREAK_SPACE) code = NO_BREAK_SPACE;
        to += letter_encode(to, code);
    }
    text->used = (size_t)(to - text->bytes);
}

/* --- elisions --------------------------------------------------------------------------------- */

#define ELISION_BYTES_MAX 8
#define ELISIONS_MAX 64

/* The elided words of a language, as their `elision_key`s. */
typedef struct {
    uint64_t keys[ELISIONS_MAX];
    size_t count;
} elision_list;

/* Pack a word of up to ELISION_BYTES_MAX bytes into a number, ignoring the case of ASCII letters
 * and of ç. */
static inline uint64_t elision_key(const uint8_t *word, size_t length) {
    uint64_t key = 0;
    for (size_t i = 0; i < length; i++) key = key << 8 | word[i] | 0x20;
    return key;
}

static inline int is_elided(const elision_list *list, const uint8_t *word, const uint8_t *end) {
    if (end - word > ELISION_BYTES_MAX) return 0;
    uint64_t key = elision_key(word, (size_t)(end - word));
    for (size_t i = 0; i < list->count; i++)
        if (list->keys[i] == key) return 1;
    return 0;
}

/* Split the words of a token text at elisions. An apostrophe becomes a separator if the part of the
 * word before it is in the list `before`, as in l'eau, or the part after it is in the list
 * `after`. */
static void split_elisions(const elision_list *before, const elision_list *after, uint8_t *text,
                           size_t size) {
    uint8_t *end = text + size;
    for (uint8_t *at = text; at < end && (at = memchr(at, '\'', (size_t)(end - at))); at++) {
        const uint8_t *first = at, *last = at + 1;
        while (first > text && first[-1] >= TOKEN_BYTE_MIN && at - first <= ELISION_BYTES_MAX) first--;
        if (is_elided(before, first, at)) {
            *at = 0;
        } else if (after->count) {
            while (last < end && *last >= TOKEN_BYTE_MIN && last - at <= ELISION_BYTES_MAX + 1) last++;
            if (is_elided(after, at + 1, last)) *at = 0;
        }
    }
}

#endif
