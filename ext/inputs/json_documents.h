/* Finds the records of JSON arrays and of indented documents, and writes each as one line.
 *
 * This code only tracks strings and brackets. The records are validated later, as lines. */
#ifndef ENGINE_JSON_DOCUMENTS_H
#define ENGINE_JSON_DOCUMENTS_H
#include "json_field.h"

/* The arrays and objects that are still open at the point where the data ends. */
typedef struct {
    size_t depth;
    const uint8_t *last_comma;
    /* For each open container: its opening bracket, and the start of its current member. */
    const uint8_t *opener[JSON_DEPTH_MAX], *member[JSON_DEPTH_MAX];
} json_nesting;

/* Return the largest output of `json_lines` for `size` bytes: a record may be a single byte, and
 * gets a newline. */
static inline size_t json_lines_capacity(size_t size) { return 2 * size; }

/* Return the position after the string whose opening quote is just before `at`, or NULL if the data
 * ends inside it. */
static inline const uint8_t *json_skip_string(const uint8_t *at, const uint8_t *end) {
    while (at < end) {
        if (usually(end - at >= 2 * FIELD_VECTOR)) {
            uint64_t mask = json_special_bytes(at, 2 * FIELD_VECTOR);
            at += mask ? __builtin_ctzll(mask) : 2 * FIELD_VECTOR;
            if (!mask) continue;
        }
        if (*at == '"') return at + 1;
        at += *at == '\\' && end - at > 1 ? 2 : 1;
    }
    return NULL;
}

/* Return the position after the array or object at `at`. If the data ends inside it, return NULL;
 * `open` then describes the containers that are still open. */
static const uint8_t *json_skip_container(const uint8_t *at, const uint8_t *end,
                                          json_nesting *open) {
    open->depth = 0, open->last_comma = NULL;
    while (at && at < end) {
        uint8_t byte = *at++;
        if (byte == '"') {
            at = json_skip_string(at, end);
        } else if (byte == ',') {
            open->last_comma = at - 1;
            if (open->depth <= JSON_DEPTH_MAX) open->member[open->depth - 1] = at;
        } else if ((byte | 0x20) == '{') {
            if (open->depth < JSON_DEPTH_MAX)
                open->opener[open->depth] = at - 1, open->member[open->depth] = at;
            open->depth++;
        } else if ((byte | 0x20) == '}' && !--open->depth) {
            return at;
        }
    }
    return NULL;
}

static inline int json_is_between_records(uint8_t byte) {
    return byte == ' ' || byte == '\n' || byte == '\r' || byte == '\t' || byte == ',';
}

/* Return the position after the value at `at`, or NULL if the value may continue beyond `end`.
 * `is_last` means that no data follows `end`. */
static inline const uint8_t *json_skip_value(const uint8_t *at, const uint8_t *end, int is_last) {
    json_nesting open;
    if (*at == '"') return json_skip_string(at + 1, end);
    if ((*at | 0x20) == '{') return json_skip_container(at, end, &open);
    for (at++; at < end; at++)
        if (json_is_between_records(*at) || *at == '"' || *at == '[' || *at == ']' || *at == '{')
            return at;
    return is_last ? at : NULL;
}

/* Write each complete record at the beginning of `data` to `lines` as one line, and return the
 * number of bytes consumed. `*in_array` tracks whether the position is inside a top-level array. */
static size_t json_lines(const uint8_t *data, size_t size, int is_last, int *in_array,
                         uint8_t *restrict lines, size_t *lines_size) {
    const uint8_t *at = data, *end = data + size, *next;
    uint8_t *out = lines;
    for (; at < end; at = next) {
        if (json_is_between_records(*at) || *at == (*in_array ? ']' : '[')) {
            *in_array ^= *at == '[' || *at == ']';
            *out++ = *at == '\n' ? '\r' : ' ';
            next = at + 1;
        } else if ((next = field_skip_boms(at, end)) != at) {
            memset(out, ' ', (size_t)(next - at));
            out += next - at;
        } else if ((next = json_skip_value(at, end, is_last))) {
            for (size_t i = 0; i < (size_t)(next - at); i++)
                out[i] = at[i] == '\n' ? '\r' : at[i] == '\r' ? ' ' : at[i];
            out += next - at;
            *out++ = '\n';
        } else {
            break;
        }
    }
    *lines_size = (size_t)(out - lines);
    return (size_t)(at - data);
}

#endif
