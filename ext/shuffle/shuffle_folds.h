/* Accumulators of the built-in aggregations, one for each key of a table.
 *
 * A sum is exact: an integer of 128 bits times a power of two. A number that does not fit is
 * refused; the caller then takes the sum out as exact parts, and begins a new one. So no result
 * depends on the order of the numbers.
 */
#ifndef ENGINE_SHUFFLE_FOLDS_H
#define ENGINE_SHUFFLE_FOLDS_H
#include <math.h>
#include "shuffle_index.h"

/* No sum of 2^64 such floats overflows. */
#define FOLD_FLOAT_MAX 0x1p900
/* Integers up to this are exact as doubles. */
#define FOLD_RANKED_MAX ((int64_t)1 << 53)
enum { FOLD_SUM_BITS = 125, FOLD_PART_BITS = 53 };

typedef struct {
    double number;
    int is_float; /* an int comes before the equal float, as among keys */
} fold_item;

typedef struct {
    union {
        __int128 sum;
        struct {
            fold_item *items; /* a heap of the largest numbers, with the least of them first */
            size_t capacity;
        };
    };
    uint64_t count;
    int32_t exponent;
    uint8_t has_float;
    uint8_t is_logged; /* the key has a value in the log of its table */
} fold;

typedef struct {
    fold *folds;
    size_t count, capacity;
} fold_array;

/* Return the accumulator of a key, whose number is at most `count`; NULL without memory. */
static inline fold *fold_of(fold_array *array, size_t number) {
    if (number == array->count) {
        if (index_reserve((void **)&array->folds, &array->capacity, number + 1, sizeof(fold)) < 0)
            return NULL;
        array->folds[array->count++] = (fold){0};
    }
    return array->folds + number;
}

static inline void fold_reset(fold *one, int has_items) {
    if (has_items)
        PyMem_RawFree(one->items);
    *one = (fold){.is_logged = one->is_logged};
}

static inline void fold_free(fold_array *array, int has_items) {
    for (size_t number = 0; has_items && number < array->count; number++)
        PyMem_RawFree(array->folds[number].items);
    PyMem_RawFree(array->folds);
    *array = (fold_array){0};
}

/* --- sums --------------------------------------------------------------------------------------- */

static inline int fold_can_shift(__int128 value, int shift) {
    unsigned __int128 size = value < 0 ? -(unsigned __int128)value : (unsigned __int128)value;
    return shift < FOLD_SUM_BITS && !(size >> (FOLD_SUM_BITS - shift));
}

static inline __int128 fold_shifted(__int128 value, int shift) {
    return (__int128)((unsigned __int128)value << shift);
}

/* Add mantissa * 2^exponent; returns 0, without a change, if the sum would not fit. */
static inline int fold_add(fold *one, int64_t mantissa, int exponent) {
    if (!one->sum) {
        one->sum = mantissa;
        one->exponent = exponent;
    } else if (mantissa) {
        int up = exponent > one->exponent ? exponent - one->exponent : 0;
        int down = exponent < one->exponent ? one->exponent - exponent : 0;
        if (!fold_can_shift(one->sum, down) || !fold_can_shift(mantissa, up))
            return 0;
        one->sum = fold_shifted(one->sum, down) + fold_shifted(mantissa, up);
        one->exponent -= down;
    }
    one->count++;
    return 1;
}

static inline int fold_add_integer(fold *one, int64_t number) {
    if (one->has_float)
        return fold_add(one, number, 0);
    one->sum += number; /* 2^60 of them fit */
    one->count++;
    return 1;
}

static inline int fold_add_float(fold *one, double number) {
    uint64_t bits;
    memcpy(&bits, &number, 8);
    int biased = (int)(bits >> 52 & 0x7ff);
    uint64_t size = (bits & (((uint64_t)1 << 52) - 1)) | (uint64_t)(biased != 0) << 52;
    int zeros = size ? __builtin_ctzll(size) : 0;
    int64_t mantissa = (int64_t)(size >> zeros);
    if (!fold_add(one, bits >> 63 ? -mantissa : mantissa, (biased ? biased : 1) - 1075 + zeros))
        return 0;
    return one->has_float = 1;
}

/* Remove the lowest bits from a sum with floats, and return them exactly. */
static inline double fold_take_float(fold *one) {
    int64_t part = (int64_t)(one->sum % ((__int128)1 << FOLD_PART_BITS));
    one->sum /= (__int128)1 << FOLD_PART_BITS;
    one->exponent += FOLD_PART_BITS;
    return ldexp((double)part, one->exponent - FOLD_PART_BITS);
}

static inline int fold_is_zero(const fold *one) { return !one->sum; }
static inline int fold_is_small(const fold *one) { return one->sum == (int64_t)one->sum; }
static inline int64_t fold_high(const fold *one) { return (int64_t)(one->sum >> 64); }
static inline uint64_t fold_low(const fold *one) { return (uint64_t)one->sum; }

/* --- the largest numbers ------------------------------------------------------------------------ */

static inline int fold_is_less(fold_item a, fold_item b) {
    return a.number < b.number || (a.number == b.number && a.is_float < b.is_float);
}

/* Keep an item if it is among the `most` largest; returns the bytes of new memory, or -1. */
static inline int64_t fold_rank(fold *one, fold_item item, size_t most) {
    size_t at = 0, before = one->capacity;
    if (one->count == most) {
        if (!fold_is_less(one->items[0], item))
            return 0;
        for (size_t child; (child = 2 * at + 1) < most; at = child) {
            child += child + 1 < most && fold_is_less(one->items[child + 1], one->items[child]);
            if (!fold_is_less(one->items[child], item))
                break;
            one->items[at] = one->items[child];
        }
    } else {
        if (one->count == before) {
            size_t capacity = 2 * before + 1 < most ? 2 * before + 1 : most;
            fold_item *items = PyMem_RawRealloc(one->items, capacity * sizeof item);
            if (!items)
                return -1;
            one->items = items;
            one->capacity = capacity;
        }
        for (at = one->count++; at && fold_is_less(item, one->items[(at - 1) / 2]); at = (at - 1) / 2)
            one->items[at] = one->items[(at - 1) / 2];
    }
    one->items[at] = item;
    return (int64_t)((one->capacity - before) * sizeof item);
}

#endif
