/* Well-formed UTF-8 (Unicode, table 3-7): the sequences that Python's strict decoder accepts. */
#ifndef ENGINE_UTF8_H
#define ENGINE_UTF8_H
#include <errno.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <sys/types.h>
#include <unistd.h>

#define UTF8_REACH 3 /* continuation bytes of the longest sequence */
#define UTF8_BLOCK 128 /* bytes checked at once */

/* Length of the well-formed sequence that begins at `at`, 0 if there is none. UTF8_REACH more bytes
 * are readable; zeros at the end of a text complete no sequence. */
static inline size_t utf8_bytes(const uint8_t *at) {
    uint8_t lead = at[0], second = at[1];
    if (lead < 0x80) return 1;
    if (lead < 0xC2 || lead > 0xF4 || (second & 0xC0) != 0x80) return 0;
    if (lead < 0xE0) return 2;
    if ((at[2] & 0xC0) != 0x80) return 0;
    if (lead < 0xF0) {
        int overlong = lead == 0xE0 && second < 0xA0, surrogate = lead == 0xED && second >= 0xA0;
        return overlong || surrogate ? 0 : 3;
    }
    if ((at[3] & 0xC0) != 0x80) return 0;
    int overlong = lead == 0xF0 && second < 0x90, beyond = lead == 0xF4 && second >= 0x90;
    return overlong || beyond ? 0 : 4;
}

/* `at`, or the end of the well-formed sequence that begins before it and reaches beyond it. */
static inline size_t utf8_boundary(const uint8_t *text, size_t at) {
    for (size_t back = 1; back <= UTF8_REACH && back <= at; back++) {
        size_t bytes = utf8_bytes(text + at - back);
        if (bytes > back) return at - back + bytes;
        if ((text[at - back] & 0xC0) != 0x80) break;
    }
    return at;
}

/* Return whether the UTF8_BLOCK bytes at `text` are well-formed, given the three bytes before them. The
 * loop has no branches, so the compiler vectorizes it. */
static inline int utf8_block_valid(const uint8_t *text) {
    uint8_t wrong = 0;
    for (const uint8_t *at = text; at < text + UTF8_BLOCK; at++) {
        uint8_t byte = at[0], before = at[-1];
        uint8_t announced = (before >= 0xC0) | (at[-2] >= 0xE0) | (at[-3] >= 0xF0);
        wrong |= announced ^ ((byte & 0xC0) == 0x80);
        wrong |= (byte == 0xC0) | (byte == 0xC1) | (byte > 0xF4);
        wrong |= ((before == 0xE0) & (byte < 0xA0)) | ((before == 0xED) & (byte >= 0xA0));
        wrong |= ((before == 0xF0) & (byte < 0x90)) | ((before == 0xF4) & (byte >= 0x90));
    }
    return !wrong;
}

static inline int utf8_block_ascii(const uint8_t *text) {
    uint8_t seen = 0;
    for (size_t i = 0; i < UTF8_BLOCK; i++) seen |= text[i];
    return seen < 0x80;
}

/* Read bytes of a file until the buffer is full or the file ends; -1 sets errno. */
static inline ssize_t utf8_read(int fd, uint8_t *buffer, size_t size, uint64_t offset) {
    size_t have = 0;
    while (have < size) {
        ssize_t got = pread(fd, buffer + have, size - have, (off_t)(offset + have));
        if (got < 0 && errno == EINTR) continue;
        if (got < 0) return -1;
        if (got == 0) break;
        have += (size_t)got;
    }
    return (ssize_t)have;
}

#endif
