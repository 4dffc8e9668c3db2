/* Groups the rows of Arrow columns by their keys, and aggregates the numbers of each group. */
#ifndef ENGINE_ROW_GROUPS_H
#define ENGINE_ROW_GROUPS_H
#include "shuffle_folds.h"

enum { COLUMN_INTEGER, COLUMN_FLOAT, COLUMN_TEXT };
enum { ROWS_NO_MEMORY = -1, ROWS_REFUSED, ROWS_DONE };

typedef struct {
    const uint8_t *validity; /* NULL without nulls */
    const uint8_t *items;    /* numbers, or the offsets of texts */
    const uint8_t *text;
    size_t offset, text_size;
    int kind, width;
} column;

typedef struct {
    uint32_t *of_row; /* each row's group; groups are numbered in the order of their first rows */
    uint32_t *first_rows;
    size_t rows, count, limit;
} row_groups;

static inline int column_has(const column *from, size_t row) {
    row += from->offset;
    return !from->validity || (from->validity[row >> 3] >> (row & 7) & 1);
}

/* A ROWS_LOOP function is always inlined. Its caller tests for the most common layout of a column
 * (COLUMN_IS) and passes that layout as constants (COLUMN_AS), so that the compiler removes the
 * branches on it. */
#define ROWS_LOOP static inline __attribute__((always_inline))
#define COLUMN_IS(from, kind_, width_) (!from.validity && from.kind == kind_ && from.width == width_)
#define COLUMN_AS(from, kind, width) \
    (column){NULL, from.items, from.text, from.offset, from.text_size, kind, width}

#define COLUMN_LOAD(type)                                                             \
    do {                                                                              \
        type item;                                                                    \
        memcpy(&item, from->items + (from->offset + row) * sizeof item, sizeof item); \
        return item;                                                                  \
    } while (0)

static inline __int128 column_integer(const column *from, size_t row) {
    if (from->width == 4)
        COLUMN_LOAD(int32_t);
    if (from->width == 8)
        COLUMN_LOAD(int64_t);
    COLUMN_LOAD(__int128);
}

static inline double column_float(const column *from, size_t row) { COLUMN_LOAD(double); }

/* Return an integer that sorts like the number in a row. As among the keys of a job, -0.0 equals
 * 0.0, and NaN is the largest. */
static inline __int128 column_rank(const column *from, size_t row) {
    if (from->kind != COLUMN_FLOAT)
        return column_integer(from, row);
    int64_t bits = (int64_t)column_integer(from, row);
    return isnan(column_float(from, row)) ? INT64_MAX : bits < 0 ? -(bits & INT64_MAX) : bits;
}

/* Set `*code` to a number that is equal for two rows only if their items are equal. A short item is
 * its own code. A longer one is added to the index `seen`, and its number there gives the code. */
ROWS_LOOP int column_code(const column *from, size_t row, key_index *seen, uint64_t *code) {
    const uint8_t *data = from->items + (from->offset + row) * (size_t)from->width;
    size_t size = (size_t)from->width;
    if (from->kind == COLUMN_TEXT) {
        size_t start = (size_t)column_integer(from, row), end = (size_t)column_integer(from, row + 1);
        if (start > end || end > from->text_size)
            return ROWS_REFUSED;
        data = from->text + start, size = end - start;
    } else if (size <= 8) {
        *code = (uint64_t)column_rank(from, row);
        return ROWS_DONE;
    }
    if (size == 1) {
        *code = 1 << 8 | *data;
        return ROWS_DONE;
    }
    if (size < 8) {
        for (*code = 1; size--;)
            *code = *code << 8 | *data++;
        return ROWS_DONE;
    }
    int64_t number = index_number(seen, data, size);
    *code = ~(uint64_t)number;
    return number < 0 ? ROWS_NO_MEMORY : ROWS_DONE;
}

/* Split the groups by one more key column, so that the rows of each group are equal in it too.
 * Returns ROWS_REFUSED if that gives more than `limit` groups, or if the column is damaged. */
ROWS_LOOP int rows_divide_loop(row_groups *groups, column from) {
    typedef struct {
        uint64_t code;
        /* the row's group before the split, times 2, plus 1 unless the item is null */
        uint32_t parent;
    } group_key;
    int bits = 65 - __builtin_clzll(groups->limit), status = ROWS_DONE;
    size_t mask = ((size_t)1 << bits) - 1, count = 0;
    /* group number + 1, or 0 if empty */
    uint32_t *slots = PyMem_RawCalloc(mask + 1, sizeof *slots);
    group_key *keys = PyMem_RawMalloc((groups->limit + 1) * sizeof *keys);
    key_index seen = {0};
    if (!slots || !keys)
        status = ROWS_NO_MEMORY;
    uint32_t *of_row = groups->of_row;
    for (size_t row = 0, end = groups->rows; row < end && status == ROWS_DONE; row++) {
        group_key key = {0, of_row[row] << 1 | (uint32_t)column_has(&from, row)};
        if (key.parent & 1)
            status = column_code(&from, row, &seen, &key.code);
        uint64_t mixed = (key.code ^ key.code >> 32) + key.parent * 0xc2b2ae3d27d4eb4fu;
        size_t at = mixed * 0x9e3779b97f4a7c15u >> (64 - bits);
        while (slots[at] && (keys[slots[at]].code != key.code || keys[slots[at]].parent != key.parent))
            at = (at + 1) & mask;
        if (!slots[at]) {
            if (count == groups->limit) {
                status = ROWS_REFUSED;
                break;
            }
            groups->first_rows[count++] = (uint32_t)row;
            keys[slots[at] = (uint32_t)count] = key;
        }
        of_row[row] = slots[at] - 1;
    }
    groups->count = count;
    if (status != ROWS_DONE)
        groups->rows = groups->count = 0;
    index_free(&seen);
    PyMem_RawFree(slots);
    PyMem_RawFree(keys);
    return status;
}

static int rows_divide(row_groups *groups, column from) {
    if (COLUMN_IS(from, COLUMN_TEXT, 4))
        return rows_divide_loop(groups, COLUMN_AS(from, COLUMN_TEXT, 4));
    return rows_divide_loop(groups, from);
}

/* Add the number of each row from `row` on to the sum of its group. Stops at the first number that
 * does not fit in that sum, and returns its row, or else the number of rows. */
ROWS_LOOP size_t rows_add_loop(const row_groups *groups, column from, size_t row, fold *sums) {
    const uint32_t *of_row = groups->of_row;
    for (size_t end = groups->rows; row < end; row++) {
        fold *one = sums + of_row[row];
        __int128 sum;
        if (!column_has(&from, row))
            continue;
        if (from.kind == COLUMN_FLOAT) {
            double number = column_float(&from, row);
            if (!(fabs(number) <= FOLD_FLOAT_MAX) || !fold_add_float(one, number))
                break;
        } else {
            if (__builtin_add_overflow(one->sum, column_integer(&from, row), &sum))
                break;
            one->sum = sum;
            one->count++;
        }
    }
    return row;
}

static size_t rows_add(const row_groups *groups, column from, size_t row, fold *sums) {
    if (COLUMN_IS(from, COLUMN_INTEGER, 16))
        return rows_add_loop(groups, COLUMN_AS(from, COLUMN_INTEGER, 16), row, sums);
    return rows_add_loop(groups, from, row, sums);
}

/* For each group, set best[group] to the first row with the largest item, or the smallest unless
 * `largest`. Nulls are ignored. On entry, best[group] must be the first row of the group. */
static void rows_select(const row_groups *groups, column from, int largest, uint32_t *best) {
    for (size_t row = 0; row < groups->rows; row++) {
        uint32_t *one = best + groups->of_row[row];
        __int128 rank = column_rank(&from, row), other = column_rank(&from, *one);
        if (column_has(&from, row) && (!column_has(&from, *one) || (largest ? rank > other : rank < other)))
            *one = (uint32_t)row;
    }
}

#endif
