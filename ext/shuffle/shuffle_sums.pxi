# The accumulators of shuffle_folds.h, and their sums as Python numbers.

cdef extern from "shuffle_folds.h" nogil:
    const double FOLD_FLOAT_MAX
    const int64_t FOLD_RANKED_MAX
    ctypedef struct fold_item:
        double number
        int is_float
    ctypedef struct fold:
        fold_item *items
        uint64_t count
        uint8_t has_float, is_logged
    ctypedef struct fold_array:
        fold *folds
        size_t count
    fold *fold_of(fold_array *, size_t)
    bint fold_add_integer(fold *, int64_t)
    void fold_reset(fold *, bint)
    void fold_free(fold_array *, bint)
    bint fold_add_float(fold *, double)
    double fold_take_float(fold *)
    bint fold_is_zero(const fold *)
    bint fold_is_small(const fold *)
    int64_t fold_high(const fold *)
    uint64_t fold_low(const fold *)
    int64_t fold_rank(fold *, fold_item, size_t)
    bint __builtin_add_overflow(int64_t, long long, int64_t *)


cdef list exact_parts(fold *one):
    """Return one or more numbers that add up to the exact sum of an accumulator.

    If only ints were added, that is one int. Otherwise they are floats, and the accumulator's sum
    is left at zero.
    """
    if not one.has_float:
        return [(<object>fold_high(one) << 64) + fold_low(one)]
    cdef list parts = [fold_take_float(one)]
    while not fold_is_zero(one):
        parts.append(fold_take_float(one))
    return parts
