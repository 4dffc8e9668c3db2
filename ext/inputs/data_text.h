/* The text of JSON and CSV without their syntax. engine/kernels/data_text.pyi has the rules. */
#ifndef ENGINE_DATA_TEXT_H
#define ENGINE_DATA_TEXT_H
#include "json_field.h"

/* Return the size of the output buffer for `size` bytes of input. */
static inline size_t data_text_capacity(size_t size) { return 2 * size + 4 * FIELD_VECTOR; }

/* Append a blank line, which no n-gram spans. */
static inline uint8_t *data_text_break(uint8_t *out) {
    memcpy(out, "\n\n", 2);
    return out + 2;
}

static inline const uint8_t *data_skip_marks(const uint8_t *at, const uint8_t *end) {
    while (end - at >= 3 && !memcmp(at, "\xEF\xBB\xBF", 3)) at += 3;
    return at;
}

/* Append the strings of a line of JSON, except its keys, to `*out`. Returns where the JSON ends:
 * at the end of the line, at a comment, or at the first text that is no JSON. */
static inline const uint8_t *json_line_strings(const uint8_t *at, const uint8_t *end,
                                               uint8_t **out, int *has_key) {
    for (const uint8_t *next; (at = json_skip_spaces(at, end)) < end; at = next) {
        size_t size;
        if (*at == '"') {
            if (!(next = json_string(at + 1, end, *out, &size))) break;
            const uint8_t *after = next;
            while (after < end && *after <= ' ') after++;
            if (json_peek(after, end) == ':')
                *has_key = 1;
            else
                *out = data_text_break(*out + size);
        } else if (*at == ',' || *at == ':' || (*at | 0x20) == '{' || (*at | 0x20) == '}') {
            next = at + 1;
        } else if (!(next = json_scalar(at, end))) {
            break;
        }
    }
    return at;
}

/* Write the text of lines of JSON to `text`, and return its size. `*damaged` is set to the offset
 * of the first damage, and is otherwise left as it is. */
static size_t json_strings(const uint8_t *data, size_t size, uint8_t *text, ssize_t *damaged) {
    const uint8_t *at = data, *end = data + size;
    uint8_t *out = text;
    while (at < end) {
        const uint8_t *line = data_skip_marks(at, end);
        uint8_t *line_text = out;
        int has_key = 0;
        const uint8_t *rest = json_line_strings(line, end, &out, &has_key);
        const uint8_t *stop = memchr(rest, '\n', (size_t)(end - rest));
        if (!stop) stop = end;
        at = stop + (stop < end);
        if (rest == stop) continue;
        if (*rest != '/' || (json_peek(rest + 1, end) != '/' && json_peek(rest + 1, end) != '*')) {
            if (has_key || *rest == '"' || *json_skip_spaces(line, end) == '{') {
                if (*damaged < 0) *damaged = rest - data;
                continue;
            }
            rest = line, out = line_text;
        }
        memcpy(out, rest, (size_t)(stop - rest));
        out = data_text_break(out + (stop - rest));
    }
    return (size_t)(out - text);
}

/* Return the first offset from `least` on that follows a comma outside of strings, or 0. */
static size_t json_comma(const uint8_t *data, size_t size, size_t least) {
    int in_string = 0;
    for (size_t at = 0; at < size; at++) {
        uint8_t byte = data[at];
        if (byte == '\\' && in_string) at++;
        else if (byte == '"') in_string = !in_string;
        else if (byte == '\n') in_string = 0;
        else if (byte == ',' && !in_string && at + 1 >= least) return at + 1;
    }
    return 0;
}

static inline int csv_ends_cell(const uint8_t *at, const uint8_t *end, uint8_t delimiter) {
    return at == end || *at == delimiter || *at == '\n' || *at == '\r';
}

/* Return the quote that closes the cell whose text begins at `at`, or NULL if the cell is not
 * quoted properly. */
static inline const uint8_t *csv_closing_quote(const uint8_t *at, const uint8_t *end,
                                               uint8_t delimiter) {
    for (; (at = memchr(at, '"', (size_t)(end - at))); at++) {
        const uint8_t *next = at + 1;
        while (next < end && *next == ' ') next++;
        if (csv_ends_cell(next, end, delimiter)) return at;
        if (at[-1] == '\\') continue;
        if (*++at != '"') break;
    }
    return NULL;
}

/* Write the cells of CSV rows to `text`, and return its size. Quotes are copied too, since they
 * are no part of a word. */
static size_t csv_cells(const uint8_t *data, size_t size, uint8_t delimiter, int has_quoting,
                        uint8_t *text) {
    const uint8_t *at = data_skip_marks(data, data + size), *end = data + size;
    uint8_t *out = text;
    for (; at < end; at += at < end) {
        const uint8_t *first = at, *last;
        while (first < end && *first == ' ') first++;
        if (has_quoting && json_peek(first, end) == '"' &&
            (last = csv_closing_quote(first + 1, end, delimiter))) {
            memcpy(out, first, (size_t)(last - first));
            out += last - first, at = last;
        }
        for (; end - at >= FIELD_VECTOR; at += FIELD_VECTOR, out += FIELD_VECTOR) {
            field_vector bytes = field_load(at);
            if (field_mask((field_vector)((bytes == delimiter) | (bytes <= '\r')))) break;
            memcpy(out, at, FIELD_VECTOR);
        }
        while (!csv_ends_cell(at, end, delimiter)) *out++ = *at++;
        out = data_text_break(out);
    }
    return (size_t)(out - text);
}

#endif
