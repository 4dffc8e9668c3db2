/* One column of CSV. Accepts only rows that Python's `csv.reader(strict=True)` accepts.
 *
 * Every field is copied to the end of the text, and kept there only if it is in the column. */
#ifndef ENGINE_CSV_FIELD_H
#define ENGINE_CSV_FIELD_H
#include "field_text.h"

typedef struct {
    size_t column, width;
    uint8_t delimiter; /* ASCII, but no quote, CR or LF */
    const uint8_t *header_field;
    size_t header_size;
    int refuses_merged; /* a quoted field whose lines all look like rows */
} csv_layout;

/* The text grows most if each row is one byte and a newline, and the separator has two bytes. */
static inline size_t csv_field_capacity(size_t size) { return size + size / 2 + 2; }

/* Copy up to the first byte that is `a`, `b` or `c`, or to the end; return the number of bytes. */
static inline size_t csv_copy_until(uint8_t *out, const uint8_t *at, const uint8_t *end, uint8_t a,
                                    uint8_t b, uint8_t c) {
    size_t size = 0, left = (size_t)(end - at);
    for (; size + FIELD_VECTOR <= left; size += FIELD_VECTOR) {
        field_vector bytes = field_load(at + size);
        memcpy(out + size, &bytes, FIELD_VECTOR);
        uint64_t mask = field_mask((field_vector)((bytes == a) | (bytes == b) | (bytes == c)));
        if (mask) return size + (size_t)__builtin_ctzll(mask);
    }
    for (; size < left && at[size] != a && at[size] != b && at[size] != c; size++)
        out[size] = at[size];
    return size;
}

/* Copy a field without its quotes; return the position after it, or NULL if it is not closed.
 * Sets `has_newline` if it has one. */
static inline const uint8_t *csv_copy_field(const uint8_t *at, const uint8_t *end,
                                            uint8_t delimiter, uint8_t *out, size_t *size,
                                            int *has_newline) {
    if (at == end || *at != '"') {
        *size = csv_copy_until(out, at, end, delimiter, '\r', '\n');
        return at + *size;
    }
    for (*size = 0;; out[(*size)++] = *at) {
        size_t plain = *has_newline ? csv_copy_until(out + *size, ++at, end, '"', '"', '"')
                                    : csv_copy_until(out + *size, ++at, end, '"', '\n', '\n');
        at += plain, *size += plain;
        if (at == end) return NULL;
        if (*at == '\n') *has_newline = 1;
        else if (++at == end || *at != '"') return at;
    }
}

/* Return whether the lines from `line` up to that with the byte before `last` are empty or have as
 * many delimiters as a row. */
static int csv_lines_are_rows(const uint8_t *line, const uint8_t *last, const uint8_t *end,
                              const csv_layout *layout) {
    while (line < last) {
        const uint8_t *line_end = memchr(line, '\n', (size_t)(end - line)), *at = line;
        size_t width = 1;
        if (!line_end) line_end = end;
        while (width <= layout->width &&
               (at = memchr(at, layout->delimiter, (size_t)(line_end - at))))
            at++, width++;
        if (width != layout->width && line + (*line == '\r') < line_end) return 0;
        line = line_end + (line_end < end);
    }
    return 1;
}

static inline int csv_equals_header(const csv_layout *layout, const uint8_t *value, size_t size) {
    if (size < layout->header_size) return 0;
    const uint8_t *name = value + size - layout->header_size;
    return field_skip_boms(value, name) == name &&
           !memcmp(name, layout->header_field, layout->header_size);
}

/* Append the field of each row that has a field that is not empty. */
static field_status csv_field(const uint8_t *data, size_t data_size, const csv_layout *layout,
                              field_text *field) {
    const uint8_t *at = data, *end = data + data_size;
    const uint8_t delimiter = layout->delimiter;
    while (at < end) {
        uint8_t *value = field->text + field->size;
        size_t width = 0, value_size = 0, row_size = 0, size;
        for (const uint8_t *line = at;; at++) {
            int has_newline = 0;
            at = csv_copy_field(at, end, delimiter, value + value_size, &size, &has_newline);
            if (!at) return FIELD_REFUSED;
            if (has_newline && layout->refuses_merged) {
                if (csv_lines_are_rows(line, at, end, layout)) return FIELD_REFUSED;
                for (line = at; line[-1] != '\n';) line--;
            }
            if (width++ == layout->column) value_size = size;
            row_size += size;
            if (at == end || *at != delimiter) break;
        }
        if (end - at > 1 && *at == '\r') at++;
        if (at < end && *at++ != '\n') return FIELD_REFUSED;
        if (!row_size) continue;
        if (width != layout->width) return FIELD_REFUSED;
        if (width > 1 && csv_equals_header(layout, value, value_size)) return FIELD_REFUSED;
        if (!field_append(field, value_size)) return FIELD_NO_MEMORY;
    }
    return FIELD_DONE;
}

#endif
