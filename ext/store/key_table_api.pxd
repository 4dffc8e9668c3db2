"""C declarations of the store's key table (`key_table.h`), for kernels that access it directly."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

cdef extern from "key_table.h":
    ctypedef struct table_entry:
        uint32_t record_size, key_size

    ctypedef struct table_places:
        bint is_loading

    ctypedef struct table_order:
        pass

    ctypedef struct table_spot:
        size_t leaf, at

    ctypedef struct key_table:
        table_places places
        table_order order
        size_t count
        int64_t bytes

    size_t TABLE_KEY_MAX, TABLE_RECORD_MAX
    uint64_t table_hash(const uint64_t *secret, const uint8_t *key, size_t size) noexcept
    const uint8_t *table_key(const table_entry *entry) noexcept
    uint8_t *table_record(table_entry *entry) noexcept
    table_entry *table_slot_entry(uint64_t slot) noexcept
    void table_prefetch(const table_places *places, uint64_t hash, size_t size)
    void table_prefetch_slots(const table_places *places, uint64_t later, uint64_t hash) noexcept
    void table_prefetch_all(
        const table_places *places, const uint64_t *hashes, size_t count, size_t size
    ) noexcept
    uint64_t *table_find(
        const table_places *places, uint64_t hash, const uint8_t *key, size_t size
    ) noexcept
    table_spot table_seek(const table_order *order, const uint8_t *key, size_t size) noexcept
    table_spot table_spot_at(const table_order *order, size_t position) noexcept
    table_spot table_skip(const table_order *order, table_spot spot, size_t count) noexcept
    size_t table_distance(const table_order *order, table_spot first, table_spot last) noexcept
    size_t table_position(const table_order *order, table_spot spot) noexcept
    table_entry *table_next(const table_order *order, table_spot *spot) noexcept
    void table_prefetch_ahead(
        const table_order *order, table_spot spot, const table_entry *similar
    ) noexcept
    int table_compare(const uint8_t *key, size_t size, const table_entry *entry) noexcept
    table_entry *table_previous(const table_order *order, table_spot *spot) noexcept
    int table_begin(key_table *impl, const uint64_t *secret) noexcept
    void table_end(key_table *impl) noexcept
    uint64_t table_hashed(const key_table *impl, const uint8_t *key, size_t size) noexcept
    table_entry *table_get(const key_table *impl, const uint8_t *key, size_t size) noexcept
    int table_put(
        key_table *impl, uint64_t hash, uint64_t *slot, const uint8_t *key, size_t key_size,
        const uint8_t *record, size_t record_size
    ) noexcept
    int table_remove(key_table *impl, const uint8_t *key, size_t size) noexcept

    ctypedef class engine.kernels.key_table.OrderedHashTable [object table_object]:
        cdef key_table impl
