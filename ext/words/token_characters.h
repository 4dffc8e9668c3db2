/* Characters for the tokenizer: their properties, normalization to NFC (UAX #15), and lower case. */
#ifndef ENGINE_TOKEN_CHARACTERS_H
#define ENGINE_TOKEN_CHARACTERS_H
#include <stdlib.h>

#include "unicode_words.h"
#include "word_letters.h"

#define ROWS(table) (sizeof(table) / sizeof *(table))
#define FIELD_BITS 21
#define FIELD(row) ((uint32_t)(row) & ((1u << FIELD_BITS) - 1))
#define NOT_FOUND UINT64_MAX
#define REPLACEMENT 0xFFFDu
#define HAS_LOWER (1u << 15) /* one more property bit: lower case may change the character */
#define DIRECT_CODES 0x10000u /* characters whose properties need no search */

enum { CAPITAL_SIGMA = 0x3A3, FINAL_SIGMA = 0x3C2, DOTLESS_I = 0x131, LIGATURES = 0xFB00 };
static const char *const ligature_letters[] = {"ff", "fi", "fl", "ffi", "ffl", "st", "st"};

/* A growable buffer. If an allocation fails, `failed` is set, and the buffer never grows again. */
typedef struct {
    uint8_t *bytes;
    size_t used, capacity;
    int failed;
} token_buffer;

static __attribute__((noinline)) int buffer_grow(token_buffer *buffer, size_t more) {
    size_t capacity = buffer->used + more + buffer->used / 2;
    uint8_t *bytes = buffer->failed ? NULL : realloc(buffer->bytes, capacity);
    buffer->failed = !bytes;
    if (bytes) *buffer = (token_buffer){bytes, buffer->used, capacity, 0};
    return bytes != NULL;
}

/* Return whether there is room for `more` bytes, and TEXT_SLACK behind them. */
static inline int buffer_room(token_buffer *buffer, size_t more) {
    more += TEXT_SLACK;
    return usually(buffer->capacity - buffer->used >= more) || buffer_grow(buffer, more);
}

static inline void buffer_put(token_buffer *buffer, const void *bytes, size_t size) {
    if (!buffer_room(buffer, size)) return;
    memcpy(buffer->bytes + buffer->used, bytes, size);
    buffer->used += size;
}

static inline void buffer_put_code(token_buffer *buffer, uint32_t code) {
    if (buffer_room(buffer, 4)) buffer->used += letter_encode(buffer->bytes + buffer->used, code);
}

/* Return the character at `*at`, and move behind it. A malformed byte is a REPLACEMENT of one byte. */
static inline __attribute__((always_inline)) uint32_t next_code(const uint8_t **at, const uint8_t *end) {
    const uint8_t *text = *at;
    if (usually(*text < 0x80)) return *(*at)++;
    uint8_t last[4] = {0};
    if (rarely(end - text < 4)) text = memcpy(last, text, (size_t)(end - text));
    size_t bytes = utf8_bytes(text);
    *at += bytes ? bytes : 1;
    if (bytes == 2) return (text[0] & 31u) << 6 | (text[1] & 63);
    if (bytes == 3) return (text[0] & 15u) << 12 | (text[1] & 63u) << 6 | (text[2] & 63);
    return bytes ? letter_decode(text, bytes) : REPLACEMENT;
}

/* --- properties ------------------------------------------------------------------------------- */

/* Binary search in a table of unicode_words.h. A row's key is the row without its last `rest`
 * fields. Returns the last row whose key is at most `key`, or the first row if there is none. */
static uint64_t row_up_to(const uint64_t *rows, size_t count, uint64_t key, int rest) {
    for (; count > 1; count -= count / 2)
        rows += rows[count / 2] >> FIELD_BITS * rest <= key ? count / 2 : 0;
    return *rows;
}

static uint64_t find_row(const uint64_t *rows, size_t count, uint64_t key, int rest) {
    uint64_t row = row_up_to(rows, count, key, rest);
    return row >> FIELD_BITS * rest == key ? row : NOT_FOUND;
}

static void fill_properties(uint16_t *direct) {
    for (const uint64_t *row = property_ranges; row[0] >> FIELD_BITS < DIRECT_CODES; row++)
        for (uint64_t code = row[0] >> FIELD_BITS; code < row[1] >> FIELD_BITS && code < DIRECT_CODES;)
            direct[code++] = (uint16_t)row[0];
    for (const uint64_t *row = lower_cases; *row >> FIELD_BITS < DIRECT_CODES; row++)
        direct[*row >> FIELD_BITS] |= HAS_LOWER;
    for (size_t i = 0; i < ROWS(ligature_letters); i++) direct[LIGATURES + i] |= HAS_LOWER;
}

static inline uint32_t properties_of(const uint16_t *direct, uint32_t code) {
    if (usually(code < DIRECT_CODES)) return direct[code];
    uint32_t found = FIELD(row_up_to(property_ranges, ROWS(property_ranges), code, 1));
    return found & IS_CASED ? found | HAS_LOWER : found;
}

/* --- NFC -------------------------------------------------------------------------------------- */

enum { SYLLABLES = 0xAC00, LEADS = 0x1100, VOWELS = 0x1161, TAILS = 0x11A7 };
enum { LEAD_COUNT = 19, VOWEL_COUNT = 21, TAIL_COUNT = 28, SYLLABLE_COUNT = 11172 };

/* Return whether a text may not be in NFC where a character with `properties` follows one with the
 * properties `before`. */
static inline int may_need_nfc(uint32_t before, uint32_t properties) {
    return (properties & (MAY_COMPOSE | (before & IS_NONSTARTER))) != 0;
}

/* Append the canonical decomposition of a character to `parts`. Each part is a 64-bit number with
 * the fields (combining class, position, character), so that sorting the marks is stable. Hangul
 * syllables are not decomposed, since composition would restore them. */
static void decompose(const uint16_t *direct, uint32_t code, token_buffer *parts) {
    uint64_t row = code < 0xC0 ? NOT_FOUND : find_row(decompositions, ROWS(decompositions), code, 2);
    if (row != NOT_FOUND) {
        decompose(direct, FIELD(row >> FIELD_BITS), parts);
        if (FIELD(row)) decompose(direct, FIELD(row), parts);
        return;
    }
    uint64_t part = (uint64_t)parts->used << FIELD_BITS | code;
    if (properties_of(direct, code) & IS_NONSTARTER)
        part |= find_row(combining_classes, ROWS(combining_classes), code, 1) << 56;
    buffer_put(parts, &part, sizeof part);
}

/* Return the canonical composition of two characters, or 0 if there is none. */
static uint32_t compose(uint32_t first, uint32_t second) {
    uint32_t syllable = first - SYLLABLES;
    if (first - LEADS < LEAD_COUNT && second - VOWELS < VOWEL_COUNT)
        return SYLLABLES + ((first - LEADS) * VOWEL_COUNT + second - VOWELS) * TAIL_COUNT;
    if (syllable < SYLLABLE_COUNT && !(syllable % TAIL_COUNT) && second - TAILS - 1 < TAIL_COUNT - 1)
        return first + second - TAILS;
    uint64_t row = find_row(compositions, ROWS(compositions), (uint64_t)first << FIELD_BITS | second, 1);
    return row == NOT_FOUND ? 0 : FIELD(row);
}

static int compare_parts(const void *one, const void *other) {
    return *(const uint64_t *)one < *(const uint64_t *)other ? -1 : 1;
}

/* Order the marks of decomposed characters, compose them, and move them to `out`. */
static void recompose(token_buffer *decomposed, token_buffer *out) {
    uint64_t *parts = (uint64_t *)decomposed->bytes, *starter = NULL;
    size_t count = decomposed->used / sizeof *parts, kept = 0;
    for (size_t first = 0, end; first < count; first = end + 1) {
        for (end = first; end < count && parts[end] >> 56;) end++;
        if (end - first > 1) qsort(parts + first, end - first, sizeof *parts, compare_parts);
    }
    for (size_t i = 0; i < count; i++) {
        uint64_t part = parts[i];
        int reaches = starter && (starter == parts + kept - 1 || parts[kept - 1] >> 56 < part >> 56);
        uint32_t composed = reaches ? compose(FIELD(*starter), FIELD(part)) : 0;
        if (composed) {
            *starter = composed;
            continue;
        }
        if (!(part >> 56)) starter = parts + kept;
        parts[kept++] = part;
    }
    for (size_t i = 0; i < kept; i++) buffer_put_code(out, FIELD(parts[i]));
    decomposed->used = 0;
}

/* Append a text in NFC, without its invisible characters. `parts` is scratch space. */
static void normalize(const uint16_t *direct, const uint8_t *at, const uint8_t *end,
                      token_buffer *parts, token_buffer *out) {
    uint32_t held = UINT32_MAX; /* a character that stays as it is unless a mark follows */
    while (at < end) {
        uint32_t code = next_code(&at, end), properties = properties_of(direct, code);
        if ((properties & KIND_MASK) == KIND_INVISIBLE) continue;
        if (properties & (MAY_COMPOSE | IS_NONSTARTER)) {
            if (held != UINT32_MAX) decompose(direct, held, parts);
            decompose(direct, code, parts);
            held = UINT32_MAX;
            continue;
        }
        if (parts->used) recompose(parts, out);
        if (held != UINT32_MAX) buffer_put_code(out, held);
        held = code;
    }
    recompose(parts, out);
    if (held != UINT32_MAX) buffer_put_code(out, held);
}

/* --- lower case ------------------------------------------------------------------------------- */

static inline int is_ligature(uint32_t code) { return code - LIGATURES < ROWS(ligature_letters); }

static inline uint32_t lower_case(uint32_t code) {
    if (code < 0x80) return code + (code - 'A' < 26 ? 'a' - 'A' : 0);
    uint64_t row = find_row(lower_cases, ROWS(lower_cases), code, 1);
    return row == NOT_FOUND ? code : FIELD(row);
}

static int begins_cased(const uint16_t *direct, const uint8_t *at, const uint8_t *end) {
    uint32_t properties = IGNORES_CASE;
    while (at < end && properties & IGNORES_CASE) properties = properties_of(direct, next_code(&at, end));
    return (properties & (IS_CASED | IGNORES_CASE)) == IS_CASED;
}

/* Append a text in lower case, as Python's str.lower gives it, except that İ is i, and that Latin
 * ligatures become their letters. Returns the union of the properties of its characters. */
static uint32_t put_lower(const uint16_t *direct, const uint8_t *at, const uint8_t *end, int turkic,
                          token_buffer *out) {
    uint32_t all = 0, after_cased = 0;
    while (at < end) {
        uint32_t code = next_code(&at, end), properties = properties_of(direct, code);
        if (rarely(is_ligature(code)))
            buffer_put(out, ligature_letters[code - LIGATURES], strlen(ligature_letters[code - LIGATURES]));
        else if (rarely(code == CAPITAL_SIGMA) && after_cased && !begins_cased(direct, at, end))
            buffer_put_code(out, FINAL_SIGMA);
        else if (properties & HAS_LOWER)
            buffer_put_code(out, turkic && code == 'I' ? DOTLESS_I : lower_case(code));
        else
            buffer_put_code(out, code);
        if (!(properties & IGNORES_CASE)) after_cased = properties & IS_CASED;
        all |= properties;
    }
    return all;
}

#endif
