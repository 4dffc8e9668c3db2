/* The values of a slice of an Arrow string array, whose buffers may be unaligned or damaged. */
#ifndef ENGINE_ARROW_FIELD_H
#define ENGINE_ARROW_FIELD_H
#include "field_text.h"

typedef struct {
    const uint8_t *offsets, *data, *validity; /* without `validity`, no value is null */
    size_t offsets_size, data_size, validity_size;
    int wide;
    size_t offset, length; /* each is at most SIZE_MAX / 2 */
    uint64_t begin, end;   /* the slice's bytes in `data`, set by arrow_locate */
} arrow_slice;

/* Return the offset in `data` at which a row begins. A negative offset is returned as a huge one,
 * which fails the callers' checks of bounds. */
static inline uint64_t arrow_offset(const arrow_slice *slice, size_t row) {
    int32_t narrow;
    uint64_t wide;
    if (slice->wide) return memcpy(&wide, slice->offsets + 8 * row, 8), wide;
    return memcpy(&narrow, slice->offsets + 4 * row, 4), (uint64_t)narrow;
}

/* Set `begin` and `end` of a slice, and return whether the slice lies within its buffers. */
static int arrow_locate(arrow_slice *slice) {
    size_t rows = slice->offset + slice->length;
    slice->begin = slice->end = 0;
    if (!slice->length) return 1;
    if (rows >= slice->offsets_size / (slice->wide ? 8 : 4)) return 0;
    if (slice->validity && (rows + 7) / 8 > slice->validity_size) return 0;
    slice->begin = arrow_offset(slice, slice->offset);
    slice->end = arrow_offset(slice, rows);
    return slice->begin <= slice->end && slice->end <= slice->data_size;
}

static inline size_t arrow_field_capacity(const arrow_slice *slice) {
    return (size_t)(slice->end - slice->begin) + 2 * slice->length;
}

/* Append the values of a slice to `field`. `arrow_locate` must have accepted the slice. Returns
 * FIELD_REFUSED if its offsets do not ascend. */
static field_status arrow_field(const arrow_slice *slice, field_text *field) {
    uint64_t begin = slice->begin;
    for (size_t row = slice->offset; row < slice->offset + slice->length; row++) {
        uint64_t end = arrow_offset(slice, row + 1);
        if (end < begin || end > slice->end) return FIELD_REFUSED;
        if (slice->validity && !(slice->validity[row / 8] >> row % 8 & 1)) {
            if (!field_append_missing(field)) return FIELD_NO_MEMORY;
        } else {
            if (end > begin) memcpy(field->text + field->size, slice->data + begin, end - begin);
            if (!field_append(field, end - begin)) return FIELD_NO_MEMORY;
        }
        begin = end;
    }
    return FIELD_DONE;
}

#endif
