/* Samples a text for *signs*: bytes that ordinary prose lacks. Most texts have none, and need no
 * closer look. engine/kernels/lines.pyi explains each flag. */
#ifndef ENGINE_TEXT_SIGNS_H
#define ENGINE_TEXT_SIGNS_H
#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { SIGN_START = 1, SIGN_SHIFT = 2, SIGN_SCRIPT = 4, SIGN_CASE = 8 };

#define SIGN_WINDOWS 16
#define SIGN_WINDOW_BYTES 64

typedef uint8_t sign_vector __attribute__((vector_size(16)));

/* Return the SIGN_ flags of each of the 16 bytes at `at`. Reads 17 bytes. */
static inline sign_vector signs_at(const uint8_t *at) {
    sign_vector byte, next;
    memcpy(&byte, at, sizeof byte);
    memcpy(&next, at + 1, sizeof next);
    sign_vector shift = (sign_vector)(((byte == 0x1B) & (next == '$')) | (byte == 0x0E) |
                                      ((byte == '~') & (next == '{')) |
                                      ((byte == '+') & ((next | 0x20) - 'a' < 26)));
    sign_vector script = (sign_vector)((byte - 0xE0 < 10) & (byte != 0xE2));
    sign_vector letter = (sign_vector)((byte == 0xC4) | (byte == 0xCF));
    return (shift & (uint8_t)SIGN_SHIFT) | (script & (uint8_t)SIGN_SCRIPT) |
           (letter & (uint8_t)SIGN_CASE);
}

/* Return whether a text begins like a mail header ("Name:"), or with the "From " line of an
 * mbox. */
static inline int begins_like_mail(const uint8_t *at, const uint8_t *end) {
    if (end - at >= 5 && !memcmp(at, "From ", 5)) return 1;
    if (at == end || *at < 'A' || *at > 'Z') return 0;
    while (at < end && (*at == '-' || (uint8_t)((*at | 0x20) - 'a') < 26)) at++;
    return at < end && *at == ':';
}

static inline int begins_like_markup(const uint8_t *at, const uint8_t *end) {
    if (end - at >= 3 && !memcmp(at, "\xEF\xBB\xBF", 3)) at += 3;
    if (end - at > 1024) end = at + 1024;
    while (at < end && *at <= ' ') at++;
    if (end - at < 4) return 0;
    if (begins_like_mail(at, end)) return 1;
    switch (*at) {
    case '<': case '{': case '\\': case '%': return 1;
    case '[': return at[1] <= '"' ? at[1] != '!' : (at[1] | 0x20) == '{' || !memcmp(at, "[Scr", 4);
    case '#': return memchr(at, '\t', (size_t)(end - at)) != NULL; /* CoNLL-U, not Markdown */
    /* the number of a subtitle or of a CoNLL token */
    case '0': case '1': return at[1] < ' ' || at[2] < ' ';
    default: return !memcmp(at, "WARC", 4) || !memcmp(at, "WEBV", 4);
    }
}

static inline unsigned text_signs(const uint8_t *text, size_t size) {
    sign_vector found = {0};
    size_t step = size / SIGN_WINDOWS, at = 0;
    if (step > SIGN_WINDOW_BYTES) {
        for (size_t window = 0; window < SIGN_WINDOWS; window++)
            for (at = 0; at < SIGN_WINDOW_BYTES; at += sizeof found)
                found |= signs_at(text + window * step + at);
    } else {
        uint8_t rest[sizeof found + 1] = {0};
        for (; at + sizeof found < size; at += sizeof found) found |= signs_at(text + at);
        memcpy(rest, text + at, size - at);
        found |= signs_at(rest);
    }
    unsigned signs = begins_like_markup(text, text + size) ? SIGN_START : 0;
    for (size_t i = 0; i < sizeof found; i++) signs |= found[i];
    return signs;
}

#endif
