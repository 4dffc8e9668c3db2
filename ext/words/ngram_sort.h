/* Radix sort of the records of n-grams (see `ngram_layout`), from the top bits of their heads down
 * to their first fields. The records arrive in the order of their documents, and the sort is
 * stable, so the document numbers need no pass of their own. */
#ifndef ENGINE_NGRAM_SORT_H
#define ENGINE_NGRAM_SORT_H
#include "ngram_log.h"

#define NGRAM_DIGIT_BITS 11
#define NGRAM_INSERTION_MAX 24

/* A SPECIALIZED function is always inlined. The macros below call it with a constant as its last
 * argument, a size or a width, so that it is compiled once for each value. */
#define SPECIALIZED static inline __attribute__((always_inline))
#define SPECIALIZE_SIZE(value, function, ...) \
    switch (value) {                          \
    case 2: function(__VA_ARGS__, 2); break;  \
    case 3: function(__VA_ARGS__, 3); break;  \
    case 4: function(__VA_ARGS__, 4); break;  \
    case 5: function(__VA_ARGS__, 5); break;  \
    case 6: function(__VA_ARGS__, 6); break;  \
    case 7: function(__VA_ARGS__, 7); break;  \
    default: function(__VA_ARGS__, 8); break; \
    }
#define SPECIALIZE_WIDTH(value, function, ...)                              \
    if (value == NGRAM_WIDTH_MAX) function(__VA_ARGS__, NGRAM_WIDTH_MAX); \
    else SPECIALIZE_SIZE(value, function, __VA_ARGS__)

SPECIALIZED int ngram_before(const uint32_t *one, const uint32_t *other, size_t width) {
    size_t field = width - 2;
    uint64_t one_head = load_eight(one + field), other_head = load_eight(other + field);
    if (!field || usually(one_head != other_head)) return one_head < other_head;
    while (--field && one[field] == other[field]) continue;
    return one[field] < other[field];
}

/* Sort `count` records from `from` into `to`, which may be the same. */
SPECIALIZED void
ngram_insertion_sort(uint32_t *to, const uint32_t *from, size_t count, size_t width) {
    for (size_t i = 0; i < count; i++) {
        uint32_t moved[NGRAM_WIDTH_MAX], *at = to + i * width;
        memcpy(moved, from + i * width, width * sizeof(uint32_t));
        for (; at > to && ngram_before(moved, at - width, width); at -= width)
            memcpy(at, at - width, width * sizeof(uint32_t));
        memcpy(at, moved, width * sizeof(uint32_t));
    }
}

/* Records that remain to be sorted. They can differ only in the lowest `bits` bits of the field or
 * head at index `field`, and in the fields before it. */
typedef struct {
    uint32_t *records, *scratch;
    uint32_t *sorted; /* where the result goes: either `records` or `scratch` */
    size_t count, field;
    unsigned bits;
} ngram_range;

static void ngram_sort(ngram_range range, const ngram_layout *layout);

SPECIALIZED void ngram_radix_sort(ngram_range range, const ngram_layout *layout, size_t width) {
    const size_t count = range.count;
    uint32_t ends[1 << NGRAM_DIGIT_BITS], mask;
    const uint32_t *keys;
    do {
        int are_equal = range.bits == layout->document_bits && range.field == layout->document_fields;
        if (count <= NGRAM_INSERTION_MAX || are_equal) {
            ngram_insertion_sort(range.sorted, range.records, count, width);
            return;
        }
        if (!range.bits) range.field--, range.bits = layout->rank_bits;
        unsigned bits = bits_below(count);
        if (bits > NGRAM_DIGIT_BITS) bits = NGRAM_DIGIT_BITS;
        if (bits > range.bits - layout->document_bits) bits = range.bits - layout->document_bits;
        range.bits -= bits;
        mask = (1u << bits) - 1;
        keys = range.records + range.field;
        memset(ends, 0, sizeof *ends << bits);
        for (size_t i = 0; i < count; i++) ends[load_eight(keys + i * width) >> range.bits & mask]++;
    } while (ends[load_eight(keys) >> range.bits & mask] == count);
    uint32_t large[1 << NGRAM_DIGIT_BITS], larges = 0; /* buckets too large for insertion sort */
    for (uint32_t digit = 0, begin = 0; digit <= mask; digit++) {
        uint32_t records = ends[digit];
        large[larges] = digit;
        larges += records > NGRAM_INSERTION_MAX;
        ends[digit] = begin;
        begin += records;
    }
    for (size_t i = 0; i < count; i++) {
        size_t to = ends[load_eight(keys + i * width) >> range.bits & mask]++;
        memcpy(range.scratch + to * width, range.records + i * width, width * sizeof(uint32_t));
    }
    /* All small buckets between two large ones are finished by one insertion sort. */
    for (size_t i = 0, done = 0;; i++) {
        size_t begin = i == larges ? count : large[i] ? ends[large[i] - 1] : 0;
        ngram_insertion_sort(range.sorted + done * width, range.scratch + done * width,
                             begin - done, width);
        if (i == larges) return;
        done = ends[large[i]];
        ngram_sort((ngram_range){range.scratch + begin * width, range.records + begin * width,
                                 range.sorted + begin * width, done - begin, range.field,
                                 range.bits},
                   layout);
    }
}

static void ngram_sort(ngram_range range, const ngram_layout *layout) {
    SPECIALIZE_WIDTH(layout->width, ngram_radix_sort, range, layout)
}

#endif
