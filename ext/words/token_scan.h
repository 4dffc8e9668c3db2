/* Turns a text into a token text (token_text.h).
 *
 * In most text, whether a character belongs to a word depends only on it and its two neighbours,
 * and the token text has the same length as the text. So the text is copied one vector at a time,
 * with zeros in place of the ASCII characters that are not letters or digits. Then the *odd*
 * characters are corrected one by one: those beyond ASCII, and punctuation that may join two words.
 * If one cannot be corrected, token_segments.h redoes the whole *span*, the text between two
 * spaces.
 *
 * For n-grams, only spaces become zeros. The other bytes between words become the marks of
 * token_text.h. */
#ifndef ENGINE_TOKEN_SCAN_H
#define ENGINE_TOKEN_SCAN_H
#include "token_segments.h"

#define VECTOR_BEHIND 2       /* bytes that are read before the start of a vector */
#define VECTOR_REACH (32 + 8) /* bytes that are read from the start of a vector on */
#define RULE_PROPERTIES (KIND_MASK | IS_LETTER | IN_DICTIONARY | MAY_COMPOSE | IS_JOINER)
#define PLAIN_LETTER (KIND_LETTER | IS_LETTER)
#define UNKNOWN (KIND_MASK | MAY_COMPOSE) /* properties that no shortcut accepts */

/* Decode the character at `at` into `*code` and its length `*bytes`, and return its properties.
 * Returns UNKNOWN if it is malformed or has four bytes. */
static inline __attribute__((always_inline)) uint32_t
peek(const tokenizer *self, const uint8_t *at, uint32_t *code, size_t *bytes) {
    uint32_t word = text_word(at);
    if ((word & 0xC0E0) == 0x80C0 && word & 0x1E) {
        *code = (word & 31) << 6 | (word >> 8 & 63), *bytes = 2;
    } else if (!(word & 0x80)) {
        *code = word & 127, *bytes = 1;
    } else {
        *code = (word & 15) << 12 | (word >> 2 & 0xFC0) | (word >> 16 & 63), *bytes = 3;
        if ((word & 0xC0C0F0) != 0x8080E0 || *code < 0x800 || *code >> 11 == 0xD800 >> 11) return UNKNOWN;
    }
    return self->direct[*code];
}

#define MOVED_BYTES_MAX 32

/* Replace the curly quote at `to`, inside a word of the output, by an ASCII apostrophe. That is two
 * bytes shorter, so the part of the word before it moves two bytes to the right. Returns 0 if that
 * part has more than MOVED_BYTES_MAX bytes. */
static inline int straighten(const tokenizer *self, uint8_t *to) {
    const uint8_t *first = self->out.bytes + self->out.used;
    to[2] = '\'';
    for (size_t moved = 0; to > first && to[-1] >= TOKEN_BYTE_MIN; to--) {
        if (++moved > MOVED_BYTES_MAX) return 0;
        to[1] = to[-1];
    }
    to[0] = to[1] = 0;
    return 1;
}

/* Correct the output at `to` for the character at `at`, which the vector copy cannot handle: change
 * its case, keep it as part of a word, or replace it by separators. `before` has the properties of
 * the previous character. Returns 0 if the span must be left to `put_span` instead. */
static inline __attribute__((always_inline)) int
correct(tokenizer *self, const uint8_t *at, uint8_t *to, uint32_t code, size_t bytes,
        uint32_t properties, uint32_t before, int for_ngrams) {
    uint32_t plain = properties & (RULE_PROPERTIES | IS_NUMBER | IS_NONSTARTER), joins = 0;
    if (plain == PLAIN_LETTER && bytes > 1) {
        if (self->letter_case == CASE_FOLD) return letter_encode(to, letter_fold(code)) == bytes;
        return code != CAPITAL_SIGMA && !is_ligature(code) && letter_encode(to, lower_case(code)) == bytes;
    }
    if (plain == (KIND_HEBREW | IS_LETTER)) return at[bytes] != '\'' && at[bytes] != '"';
    if (plain != KIND_OTHER) {
        if (plain < KIND_CONNECTOR || plain > KIND_MID_BOTH) return 0;
        uint32_t its_code, kind = before & KIND_MASK;
        size_t its_bytes;
        uint32_t next = peek(self, at + bytes, &its_code, &its_bytes) & KIND_MASK;
        /* a mark after a non-letter has already stopped the copy */
        if (kind == KIND_EXTEND) kind = KIND_LETTER;
        if (plain == KIND_CONNECTOR) joins = (1u << kind | 1u << next) & ALPHANUMERIC;
        if (plain == KIND_CONNECTOR && !joins) return 0;
        joins |= joins_across(kind, plain) >> next & 1;
        if (self->is_prose && is_curly_quote(code)) {
            if (kind == KIND_HEBREW) return 0; /* an apostrophe may end a Hebrew word */
            if (joins) return straighten(self, to);
        }
    }
    uint8_t mark = properties & ENDS_SENTENCE && self->ends_sentences ? TOKEN_BREAK : TOKEN_VISIBLE;
    for (size_t i = 0; i < bytes; i++) to[i] = joins ? at[i] : for_ngrams ? mark : 0;
    return 1;
}

/* Define a function that copies text from `at` to `to` as token text, WIDTH bytes at a time. It
 * returns where it has stopped: at or after `stop`, or at a character that it cannot correct.
 * `BITS` turns a vector of comparison results into a mask with one bit for each byte. */
#define DEFINE_COPY_PLAIN(name, WIDTH, BITS, FOR_NGRAMS)                                           \
    static const uint8_t *name(tokenizer *self, const uint8_t *at, const uint8_t *stop,            \
                               uint8_t *to) {                                                      \
        typedef uint8_t vector __attribute__((vector_size(WIDTH), aligned(1), may_alias));         \
        typedef int8_t mask __attribute__((vector_size(WIDTH)));                                   \
        const int has_boundaries = !self->letters;                                                 \
        const mask none = {0}, boundaries = none - (int8_t)has_boundaries;                         \
        const mask odd_digits = boundaries & (none - (int8_t) !self->keeps_numbers);               \
        const mask odd_ends = none - (int8_t)(FOR_NGRAMS && self->ends_sentences);                 \
        const mask lower = none + (int8_t)(self->letter_case ? 0x20 : 0);                          \
        const mask odd_letter = none + (int8_t)(self->letter_case == CASE_LOWER_TURKIC ? 'I' : -1); \
        const uint32_t cased = self->letter_case == CASE_FOLD ? IS_CASED : HAS_LOWER;              \
        const uint32_t checked = RULE_PROPERTIES | (self->letter_case ? cased : 0);                \
        const uint8_t *last_end = NULL; /* of the last odd character */                            \
        uint32_t last = 0;              /* its properties */                                       \
        while (at < stop) {                                                                        \
            const vector text = *(const vector *)at, next = *(const vector *)(at + 1);             \
            const mask letter = (mask)((text | 0x20) + (0x80 - 'a')) < -128 + 26;                  \
            const mask digit = (mask)(text + (0x80 - '0')) < -128 + 10, wide = (mask)text < 0;     \
            const mask middle = ((text | 2) == '.') | ((text | 1) == ';') | (text == '\'');        \
            const mask joiner = (middle & ((mask)(next ^ 0x80) >= (int8_t)('0' ^ 0x80))) | (text == '_'); \
            const mask kept = letter | wide | (digit & boundaries), line_end = text == '\n';       \
            const mask space = (text == ' ') | ((mask)(text + (0x80 - '\t')) < -128 + 5);          \
            const mask marks = (~(kept | space) & TOKEN_VISIBLE) | (line_end & TOKEN_LINE_END);    \
            const mask ends = (text == '.') | (text == '!') | (text == '?');                       \
            *(vector *)to = (vector)((((mask)text | (letter & lower)) & kept) |                    \
                                     (FOR_NGRAMS ? marks : none));                                 \
            uint32_t odd = BITS(wide | (joiner & boundaries) | (digit & odd_digits) |              \
                                (ends & odd_ends) | ((mask)text == odd_letter));                   \
            if (usually(!odd)) {                                                                   \
                at += WIDTH, to += WIDTH;                                                          \
                continue;                                                                          \
            }                                                                                      \
            const vector second = *(const vector *)(at - 1), third = *(const vector *)(at - 2);    \
            const mask announced = (second >= 0xC0) | ((third >= 0xE0) & ((mask)second < 0));      \
            memcpy(to + WIDTH, at + WIDTH, 2); /* the last character may reach this far */         \
            odd &= ~BITS(announced & ((mask)text < -64));                                          \
            for (; odd; odd &= odd - 1) {                                                          \
                const uint8_t *here = at + __builtin_ctz(odd);                                     \
                size_t bytes;                                                                      \
                uint32_t code, properties = peek(self, here, &code, &bytes);                       \
                uint32_t before = here == last_end ? last : 0, plain = properties & checked;       \
                uint32_t attaches = (KINDS(LETTER) | KINDS(EXTEND)) >> (before & KIND_MASK) &      \
                                    !(before & properties & IS_NONSTARTER);                        \
                int is_done = (plain == PLAIN_LETTER) | ((plain == KIND_EXTEND) & attaches);       \
                if (!(is_done & has_boundaries & (bytes > 1))) {                                   \
                    before = here == last_end ? last : self->direct[here[-1] & 127];               \
                    if (!has_boundaries || !correct(self, here, to + (here - at), code, bytes,     \
                                                    properties, before, FOR_NGRAMS))               \
                        return here;                                                               \
                }                                                                                  \
                last = properties, last_end = here + bytes;                                        \
            }                                                                                      \
            size_t step = last_end > at + WIDTH ? (size_t)(last_end - at) : WIDTH;                 \
            at += step, to += step;                                                                \
        }                                                                                          \
        return at;                                                                                 \
    }

static inline uint32_t bits_of_16(int8_t __attribute__((vector_size(16))) mask) {
    uint64_t halves[2];
    memcpy(halves, &mask, sizeof halves);
    for (int i = 0; i < 2; i++) halves[i] = (halves[i] & 0x0101010101010101u) * 0x0102040810204080u >> 56;
    return (uint32_t)(halves[0] | halves[1] << 8);
}
DEFINE_COPY_PLAIN(copy_plain_portable, 16, bits_of_16, 0)
DEFINE_COPY_PLAIN(copy_marked_portable, 16, bits_of_16, 1)

#if defined(__x86_64__)
#include <immintrin.h>
#define BITS_OF_32(mask) (uint32_t) _mm256_movemask_epi8((__m256i)(mask))
__attribute__((target("avx2,bmi,bmi2"))) DEFINE_COPY_PLAIN(copy_plain_avx2, 32, BITS_OF_32, 0)
__attribute__((target("avx2,bmi,bmi2"))) DEFINE_COPY_PLAIN(copy_marked_avx2, 32, BITS_OF_32, 1)
#else
#define copy_plain_avx2 copy_plain_portable
#define copy_marked_avx2 copy_marked_portable
#endif

typedef enum { VECTORS_NONE, VECTORS_PORTABLE, VECTORS_AVX2 } token_vectors;
typedef const uint8_t *token_copy(tokenizer *, const uint8_t *at, const uint8_t *stop, uint8_t *to);

static inline int is_line_space(uint8_t byte) { return byte == ' ' || (byte != '\n' && byte - 9u < 5); }

/* Append the token text of text[start..end) to `self->out`. Neither end may lie inside a span,
 * which is a text without ASCII spaces or controls, or for "prose" inside italics. All of
 * text[0..size) must be readable. */
static void tokenize(tokenizer *self, const uint8_t *text, size_t start, size_t end, size_t size,
                     token_vectors vectors) {
    if (self->is_prose && remove_italics(text + start, text + end, &self->upright)) {
        if (self->upright.failed) return;
        text = self->upright.bytes, start = 0, end = size = self->upright.used;
    }
    token_copy *copy = vectors == VECTORS_AVX2 ? copy_plain_avx2 : copy_plain_portable;
    if (self->for_ngrams) copy = vectors == VECTORS_AVX2 ? copy_marked_avx2 : copy_marked_portable;
    const uint8_t *at = text + start, *last = text + end;
    size_t reach = vectors == VECTORS_NONE || size < VECTOR_REACH ? 0 : size - VECTOR_REACH;
    const uint8_t *stop = text + (end < reach ? end : reach);
    token_buffer *out = &self->out;
    while (at < last && buffer_room(out, (size_t)(last - at))) {
        if (at >= text + VECTOR_BEHIND && at < stop) {
            uint8_t *to = out->bytes + out->used;
            const uint8_t *next = copy(self, at, stop, to);
            for (next = next < last ? next : last; next > at && next[-1] > ' ';) next--;
            out->used += (size_t)(next - at);
            at = next;
        }
        const uint8_t *span = at;
        while (at < last && *at > ' ') at++;
        if (span < at) put_span(self, span, at);
        if (at == last) break;
        uint8_t space = *at++;
        if (self->for_ngrams && !is_line_space(space))
            put_mark(self, space == '\n' ? TOKEN_LINE_END : TOKEN_VISIBLE);
    }
}

#endif
