"""Flag of a table that serves one call at a time. It is atomic, so it needs no GIL."""

cdef extern from *:
    int __ATOMIC_ACQUIRE, __ATOMIC_RELEASE
    bint __atomic_exchange_n(bint *flag, bint value, int order)
    void __atomic_store_n(bint *flag, bint value, int order)


cdef inline int enter(bint *busy) except -1:
    if __atomic_exchange_n(busy, True, __ATOMIC_ACQUIRE):
        raise RuntimeError("this table is being used by another thread")
    return 0


cdef inline void leave(bint *busy) noexcept:
    __atomic_store_n(busy, False, __ATOMIC_RELEASE)
