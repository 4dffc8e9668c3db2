/* The output of the parsers that extract one field from many records, and the SIMD helpers that
 * these parsers share. */
#ifndef ENGINE_FIELD_TEXT_H
#define ENGINE_FIELD_TEXT_H
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "memory.h"

#if defined(__SSE2__)
#include <emmintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

typedef enum { FIELD_DONE, FIELD_REFUSED, FIELD_NO_MEMORY } field_status;

/* The values of one field of many records, each followed by the separator.
 *
 * The caller sets the separator and `text`, zeroes the other members, and finally frees `ends`.
 * Each input format has a function, such as `json_field_capacity`, that gives the size to allocate
 * for `text`. A parser may use all of these bytes as scratch space. */
typedef struct {
    uint8_t separator[2];
    size_t separator_size;
    uint8_t *text;
    size_t size;
    uint64_t *ends; /* where each record ends in `text`; one that lacks the field takes no bytes */
    size_t count, ends_capacity;
    size_t missing, empty;
} field_text;

/* Note that the current record ends at `size`. Returns 0 if there is no memory. */
static inline int field_end_record(field_text *field) {
    if (rarely(field->count == field->ends_capacity)) {
        size_t capacity = field->count ? 2 * field->count : 1024;
        uint64_t *ends = realloc(field->ends, capacity * sizeof *ends);
        if (!ends) return 0;
        field->ends = ends;
        field->ends_capacity = capacity;
    }
    field->ends[field->count++] = field->size;
    return 1;
}

/* Add a record whose value the caller has written at text + size. Returns 0 if there is no
 * memory. */
static inline int field_append(field_text *field, size_t value_size) {
    memcpy(field->text + field->size + value_size, field->separator, sizeof field->separator);
    field->size += value_size + field->separator_size;
    field->empty += !value_size;
    return field_end_record(field);
}

/* Add a record that lacks the field. Returns 0 if there is no memory. */
static inline int field_append_missing(field_text *field) {
    field->missing++;
    return field_end_record(field);
}

/* Return the two bytes that join the values of a record in which the field has several. */
static inline const char *field_joiner(int as_label) { return as_label ? ", " : "\n\n"; }

static inline const uint8_t *field_skip_boms(const uint8_t *at, const uint8_t *end) {
    while (end - at >= 3 && rarely(at[0] == 0xEF) && at[1] == 0xBB && at[2] == 0xBF) at += 3;
    return at;
}

/* --- vectors ---------------------------------------------------------------------------------- */

#define FIELD_VECTOR 16
typedef uint8_t field_vector __attribute__((vector_size(FIELD_VECTOR)));

static inline field_vector field_load(const uint8_t *at) {
    field_vector bytes;
    memcpy(&bytes, at, FIELD_VECTOR);
    return bytes;
}

/* Return one bit for each byte of the result of a comparison. */
static inline uint64_t field_mask(field_vector matches) {
#if defined(__SSE2__)
    return (uint32_t)_mm_movemask_epi8((__m128i)matches);
#elif defined(__aarch64__)
    const uint8x16_t weights = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
    uint8x16_t bits = vandq_u8((uint8x16_t)matches, weights);
    return vaddv_u8(vget_low_u8(bits)) | (uint64_t)vaddv_u8(vget_high_u8(bits)) << 8;
#else
    uint64_t mask = 0;
    for (int i = 0; i < FIELD_VECTOR; i++) mask |= (uint64_t)(matches[i] & 1) << i;
    return mask;
#endif
}

#endif
