/* Count the line ends of a buffer, and check that it is UTF-8. The compiler vectorizes these loops.
 * No byte outside of the buffer is read. */
#ifndef ENGINE_LINE_BYTES_H
#define ENGINE_LINE_BYTES_H
#include "utf8.h"

#define LINE_LANES 64 /* counters of one byte each */

static inline size_t line_count(const uint8_t *text, size_t size) {
    size_t count = 0;
    while (size >= LINE_LANES) {
        uint8_t lanes[LINE_LANES] = {0};
        size_t rounds = size / LINE_LANES < UINT8_MAX ? size / LINE_LANES : UINT8_MAX;
        for (size -= rounds * LINE_LANES; rounds--; text += LINE_LANES)
            for (size_t i = 0; i < LINE_LANES; i++) lanes[i] += text[i] == '\n';
        for (size_t i = 0; i < LINE_LANES; i++) count += lanes[i];
    }
    while (size--) count += text[size] == '\n';
    return count;
}

/* A function like utf8_block_valid. It may report an impossible byte only at the byte behind it, so
 * all blocks of a text need the same one. */
typedef int line_block_check(const uint8_t *block);

/* Check the block at text[at], which may touch an end of the text, in a copy padded with zeros. */
static inline int line_edge_is_utf8(const uint8_t *text, size_t size, size_t at,
                                    line_block_check *block_valid) {
    uint8_t copy[UTF8_REACH + UTF8_BLOCK] = {0};
    size_t before = at ? UTF8_REACH : 0, bytes = size - at < UTF8_BLOCK ? size - at : UTF8_BLOCK;
    memcpy(copy + UTF8_REACH - before, text + at - before, before + bytes);
    return block_valid(copy + UTF8_REACH);
}

static inline int line_check_utf8(const uint8_t *text, size_t size, line_block_check *block_valid) {
    size_t at = 0;
    if (size >= UTF8_BLOCK) {
        if (!line_edge_is_utf8(text, size, 0, block_valid)) return 0;
        for (at = UTF8_BLOCK; size - at >= UTF8_BLOCK; at += UTF8_BLOCK)
            if (!block_valid(text + at)) return 0;
    }
    /* The last block has at least one zero, which reveals a sequence that is cut off. */
    return !size || line_edge_is_utf8(text, size, at, block_valid);
}

static inline int line_block_valid(const uint8_t *text) {
    return (text[-1] < 0x80 && utf8_block_ascii(text)) || utf8_block_valid(text);
}

static int line_is_utf8(const uint8_t *text, size_t size) {
    return line_check_utf8(text, size, line_block_valid);
}

#endif
