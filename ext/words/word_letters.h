/* Word characters: finding them in UTF-8 text, and folding the case of letters.
 *
 * A word begins with a letter and continues through letters and, by `rule_marks`, through marks and
 * joiners. So a maximal run of word characters holds at most one word: from its first letter to its
 * last character that is no joiner. Kernels find runs first, and trim those with marks afterwards.
 *
 * UTF-8 synchronises locally: a sequence is one lead byte and the continuation bytes right behind
 * it, so sequences never overlap, and whether a byte belongs to a word character depends on it and
 * on at most three bytes to either side. Sequences are looked up one by one, in any order. All other
 * characters, forbidden forms and stray bytes separate words.
 */
#ifndef ENGINE_WORD_LETTERS_H
#define ENGINE_WORD_LETTERS_H
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "unicode_letters.h"
#include "memory.h"
#include "utf8.h"

/* Text is followed by this many readable bytes, zero at the end of what is known of a file: then no
 * sequence is completed by bytes that are not there. A block of 64 and a word behind it fit. */
#define TEXT_SLACK 72
#define JOINERS_PAGE (0x200Cu >> 6)

static inline uint32_t text_word(const uint8_t *at) {
    uint32_t word;
    memcpy(&word, at, 4);
    return word;
}

/* The pages of sequences of 3 and 4 bytes, given the first four as a little-endian number. */
static inline const word_page *page_three(const word_rule *rule, uint32_t word) {
    return &rule->pages[page_of_three[(word & 15) << 6 | (word >> 8 & 63)]];
}

static inline const word_page *page_four(const word_rule *rule, uint32_t word) {
    size_t block = block_of_four[(word & 7) << 6 | (word >> 8 & 63)];
    return &rule->pages[page_of_four[block << 6 | (word >> 16 & 63)]];
}

/* Length of the word character that begins at `at`; 0 if there is none. */
static inline size_t word_bytes(const word_rule *rule, const uint8_t *at) {
    uint32_t word = text_word(at);
    uint32_t lead = word & 255;
    if (lead < 0x80) return (uint8_t)((lead | 0x20) - 'a') < 26;
    if (lead < 0xC0) return 0;
    if (lead < 0xE0) {
        uint64_t page = rule->two[lead & 31].word;
        return (word & 0xC000u) == 0x8000u && page >> (word >> 8 & 63) & 1 ? 2 : 0;
    }
    if (lead < 0xF0) {
        uint64_t page = page_three(rule, word)->word;
        return (word & 0xC0C000u) == 0x808000u && page >> (word >> 16 & 63) & 1 ? 3 : 0;
    }
    if ((word & 0xC0C0C008u) != 0x80808000u) return 0;
    return page_four(rule, word)->word >> (word >> 24 & 63) & 1 ? 4 : 0;
}

/* Length of the letter that begins at `at`; 0 if there is none. */
static inline size_t letter_bytes(const uint8_t *at) { return word_bytes(&rule_letters, at); }

static inline uint32_t letter_decode(const uint8_t *at, size_t bytes) {
    if (bytes == 1) return at[0];
    uint32_t code = at[0] & (0x7Fu >> bytes);
    for (size_t i = 1; i < bytes; i++) code = code << 6 | (at[i] & 63);
    return code;
}

/* --- runs of word characters ------------------------------------------------------------------ */

/* Return whether text[at..size) could be the beginning of a character that the next bytes complete. */
static int text_cut_short(const uint8_t *text, size_t at, size_t size) {
    static const uint8_t least[3] = {0xC2, 0xE0, 0xF0}; /* leads that announce 1, 2, 3 more */
    size_t known = size - at;
    if (known > UTF8_REACH || text[at] < least[known - 1]) return 0;
    for (size_t i = at + 1; i < size; i++)
        if ((text[i] & 0xC0) != 0x80) return 0;
    return 1;
}

/* The largest position in (from, size] that is inside no run of word characters, whatever follows;
 * `from` if there is none. It is right behind a byte that is part of no word character. The bytes
 * before `from` are known. */
static size_t
text_last_cut(const word_rule *rule, const uint8_t *text, size_t from, size_t size) {
    size_t at = size;
    while (at > from) {
        size_t lead = at - 1; /* of the sequence that the byte before `at` would belong to */
        while ((text[lead] & 0xC0) == 0x80 && lead > 0 && at - lead <= UTF8_REACH) lead--;
        size_t bytes = word_bytes(rule, text + lead);
        int inside = bytes && lead + bytes == at;
        if (!inside && !(at == size && text_cut_short(text, lead, size))) return at;
        at = lead;
    }
    return from;
}

/* Return the offset of the first letter of the run text[0..size). Without a letter, or with `all`,
 * return the end of its last whole character. */
static size_t text_skip(const word_rule *rule, const uint8_t *text, size_t size, int all) {
    size_t at = 0;
    while (at < size && (all || !letter_bytes(text + at))) {
        size_t bytes = word_bytes(rule, text + at);
        if (!bytes || at + bytes > size) break;
        at += bytes;
    }
    return at;
}

static inline int text_ends_with_joiner(const uint8_t *end) {
    return end[-3] == 0xE2 && end[-2] == 0x80 && (end[-1] & 0xFE) == 0x8C;
}

/* Turn runs of word characters into words, in place: `edges` has the beginning and end of each.
 * Returns how many are left. A run longer than `most` from its first letter keeps its joiners, so
 * that it is too long however the text was cut. */
static size_t text_trim_runs(const uint8_t *text, uint32_t *edges, size_t count, size_t most) {
    uint32_t *to = edges;
    for (const uint32_t *edge = edges; edge < edges + 2 * count; edge += 2) {
        uint32_t begin = edge[0], end = edge[1];
        begin += (uint32_t)text_skip(&rule_marks, text + begin, end - begin, 0);
        if (begin == end) continue;
        if (usually(end - begin <= most))
            while (end - begin > 3 && text_ends_with_joiner(text + end)) end -= 3;
        *to++ = begin;
        *to++ = end;
    }
    return (size_t)(to - edges) / 2;
}

/* --- windows ---------------------------------------------------------------------------------- */

/* A window is two neighbouring pages: 128 code points of two or three bytes. Nearly all letters of a
 * text in Cyrillic, Greek, Arabic, Hebrew, Thai or an Indic script are in one window, which
 * simd_window.h looks up for a whole block at once. Results never depend on which window is open. */
typedef struct {
    size_t bytes;            /* of each character; 0: no window is open */
    uint8_t lead, lead_mask; /* first byte & lead_mask == lead */
    uint8_t page;            /* the last byte but one, without its lowest bit */
    uint64_t word[2], special[2], folded[2]; /* as in word_page and fold_changes */
} text_window;

#define WINDOW_BYTES_MIN 16 /* with fewer bytes beyond ASCII in a block, single lookups are faster */

/* Open the window of the first of the `leads` of a block if the last one is in it too, which is
 * unlikely in scripts of many windows, like Chinese. Returns whether it is open. */
static inline int
window_open(text_window *window, const word_rule *rule, const uint8_t *text, uint64_t leads) {
    if (!leads) return 0;
    const uint8_t *first = text + __builtin_ctzll(leads), *last = text + 63 - __builtin_clzll(leads);
    size_t bytes = first[0] < 0xE0 ? 2 : 3;
    if ((text_word(first) ^ text_word(last)) & (bytes == 2 ? 0xFE : 0xFEFF)) return 0;
    if (utf8_bytes(first) != bytes) return 0;
    uint32_t number = letter_decode(first, bytes) >> 6 & ~1u; /* of the first page */
    if (number == JOINERS_PAGE) return 0; /* so that all special characters of a window are marks */
    window->bytes = bytes;
    window->lead_mask = bytes == 2 ? 0xFE : 0xFF;
    window->lead = first[0] & window->lead_mask;
    window->page = first[bytes - 2] & 0xFE;
    for (int i = 0; i < 2; i++, number++) {
        const word_page *page = &rule->pages[page_of_three[number]];
        if (bytes == 2) page = &rule->two[number];
        window->word[i] = page->word;
        window->special[i] = page->special;
        window->folded[i] = number < FOLD_END >> 6 ? fold_changes[fold_pages[number]] : 0;
    }
    return 1;
}

/* --- scanning by blocks ------------------------------------------------------------------------ */

/* State that a scan carries from one block of 64 bytes to the next. */
typedef struct {
    const word_rule *rule;
    const uint8_t *until; /* malformed bytes are of interest before this place */
    uint64_t due;         /* first bits: continuation bytes that the next block begins with ... */
    uint64_t due_word;    /* ... and those of them that belong to a word character */
    uint64_t special;     /* not 0: a run may begin with a mark or hold a joiner: trim the runs */
    int malformed;
    const uint8_t *continued; /* the block here, if any, follows a byte of a word character */
    text_window window;
} text_scan;

/* Bits of the bytes of all word characters beyond ASCII in a block of any kind, also with malformed
 * bytes, one sequence at a time. `high`: the bytes that are not ASCII. */
static __attribute__((noinline)) uint64_t
text_scan_slowly(const uint8_t *text, uint64_t high, text_scan *scan) {
    uint64_t words = scan->due_word, due = 0, due_word = 0;
    uint64_t left = high & ~scan->due;
    while (left) {
        size_t at = (size_t)__builtin_ctzll(left), bytes = utf8_bytes(text + at);
        uint64_t mask = ((uint64_t)1 << bytes) - 1, beyond = at + bytes > 64 ? mask >> (64 - at) : 0;
        left &= ~((mask | 1) << at);
        due |= beyond;
        if (!bytes && text + at < scan->until) scan->malformed = 1;
        if (!bytes || !word_bytes(scan->rule, text + at)) continue;
        words |= mask << at;
        due_word |= beyond;
        scan->special |= !letter_bytes(text + at);
    }
    scan->due = due;
    scan->due_word = due_word;
    return words;
}

/* --- folding -------------------------------------------------------------------------------- */

static inline size_t letter_encode(uint8_t *to, uint32_t code) {
    if (code < 0x80) {
        to[0] = (uint8_t)code;
        return 1;
    }
    size_t bytes = code < 0x800 ? 2 : code < 0x10000 ? 3 : 4;
    for (size_t i = bytes - 1; i; i--, code >>= 6) to[i] = 0x80 | (code & 63);
    to[0] = (uint8_t)(0xF00u >> bytes) | (uint8_t)code; /* bytes ones, a zero, then the code */
    return bytes;
}

static inline uint32_t letter_fold(uint32_t code) {
    if (code >= FOLD_END) return code;
    return code + (uint32_t)fold_deltas[(size_t)fold_pages[code >> 6] << 6 | (code & 63)];
}

/* A folded letter may be longer than the letter: by a half at most (2 bytes to 3). */
#define FOLDED_BYTES_MAX(bytes) ((bytes) + ((bytes) + 1) / 2)

/* Fold all letters of text[0..size) into `to` and copy everything else; returns the bytes written.
 * Marks stay as they are, also U+0345, whose full folding is a letter: folding never changes where
 * words begin and end. */
static size_t text_fold(uint8_t *to, const uint8_t *text, size_t size) {
    size_t written = 0;
    for (size_t at = 0; at < size;) {
        size_t bytes = letter_bytes(text + at);
        if (!bytes || at + bytes > size) {
            to[written++] = text[at++];
            continue;
        }
        written += letter_encode(to + written, letter_fold(letter_decode(text + at, bytes)));
        at += bytes;
    }
    return written;
}

/* Letters whose folded form has another length cannot be folded in place. There are 35, all rare;
 * their places are kept so that only the words that hold them are folded one by one. */
#define MISFITS_MAX 1024

typedef struct {
    size_t count, next; /* next: the first that has not been passed */
    uint32_t at[MISFITS_MAX]; /* ascending; when full, the last stands for all that follows */
} misfit_list;

/* Fold the letter of `bytes` bytes at text[at] in place, or note it as a misfit. */
static inline void letter_fold_in_place(uint8_t *text, size_t at, size_t bytes,
                                        misfit_list *misfits) {
    uint8_t folded[4];
    size_t length = letter_encode(folded, letter_fold(letter_decode(text + at, bytes)));
    if (length == bytes)
        memcpy(text + at, folded, bytes);
    else if (misfits->count < MISFITS_MAX)
        misfits->at[misfits->count++] = (uint32_t)at;
}

/* Fold the letter that begins with the lead byte at text[at] in place, unless it is a misfit. */
static inline void text_fold_at(uint8_t *text, size_t at, misfit_list *misfits) {
    uint32_t word = text_word(text + at);
    if (usually((word & 255) < 0xE0)) { /* by far the most: all of Cyrillic and Greek */
        if (!letter_bytes(text + at)) return;
        uint32_t folded = letter_fold((word & 31) << 6 | (word >> 8 & 63));
        if (usually(folded >= 0x80 && folded < 0x800)) {
            text[at] = (uint8_t)(0xC0 | folded >> 6);
            text[at + 1] = (uint8_t)(0x80 | (folded & 63));
            return;
        }
    }
    size_t bytes = letter_bytes(text + at);
    if (bytes) letter_fold_in_place(text, at, bytes, misfits);
}

#endif
