/* Look up the characters of one window (word_letters.h) in 64 bytes at once, for one instruction set.
 * simd_scan.h includes this file once per level that has a byte shuffle.
 *
 * A set of 128 code points is a table of 16 bytes: one shuffle selects the byte of each character, and
 * another its bit.
 */

#if LEVEL_AVX2
#define VECTOR_BYTES 32
#else
#define VECTOR_BYTES 16
#endif

typedef uint8_t LEVEL(bytes) __attribute__((vector_size(VECTOR_BYTES)));

static inline LEVEL(bytes) LEVEL(load)(const uint8_t *text) {
    LEVEL(bytes) bytes;
    memcpy(&bytes, text, sizeof bytes);
    return bytes;
}

/* The bytes of a table of 16 at `indexes`. */
static inline LEVEL(bytes) LEVEL(shuffle)(const void *table, LEVEL(bytes) indexes) {
#if LEVEL_AVX2
    __m256i both = _mm256_broadcastsi128_si256(_mm_loadu_si128(table));
    return (LEVEL(bytes))_mm256_shuffle_epi8(both, (__m256i)indexes);
#else
    return (LEVEL(bytes))vqtbl1q_u8(vld1q_u8(table), (uint8x16_t)indexes);
#endif
}

/* One bit for each of 64 results of comparisons. */
static inline uint64_t LEVEL(bits)(const LEVEL(bytes) *are) {
#if LEVEL_AVX2
    return (uint32_t)_mm256_movemask_epi8((__m256i)are[0]) |
           (uint64_t)(uint32_t)_mm256_movemask_epi8((__m256i)are[1]) << 32;
#else
    const uint8x16_t parts[4] = {(uint8x16_t)are[0], (uint8x16_t)are[1], (uint8x16_t)are[2],
                                 (uint8x16_t)are[3]};
    return LEVEL(mask)(parts);
#endif
}

/* Return the bits of the lead bytes of the window's characters; continuation bytes are not checked.
 * Those that are in `set` go to *found. */
static inline __attribute__((always_inline)) uint64_t
LEVEL(window_find)(const text_window *window, const uint64_t set[2], const uint8_t *text,
                   uint64_t *found) {
    static const uint8_t bit_of[16] = {1, 2, 4, 8, 16, 32, 64, 128};
    LEVEL(bytes) inside[64 / VECTOR_BYTES], in_set[64 / VECTOR_BYTES];
    for (int part = 0; part < 64 / VECTOR_BYTES; part++, text += VECTOR_BYTES) {
        LEVEL(bytes) page = LEVEL(load)(text + window->bytes - 2);
        LEVEL(bytes) last = LEVEL(load)(text + window->bytes - 1);
        LEVEL(bytes) odd = page & 1, bit = LEVEL(shuffle)(bit_of, last & 7);
        LEVEL(bytes) index = ((LEVEL(bytes))(odd != 0) & 8) | (last >> 3 & 7);
        LEVEL(bytes) lead = LEVEL(load)(text) & window->lead_mask;
        inside[part] = (LEVEL(bytes))((lead == window->lead) & ((page ^ odd) == window->page));
        in_set[part] = (LEVEL(bytes))((LEVEL(shuffle)(set, index) & bit) == bit);
    }
    uint64_t leads = LEVEL(bits)(inside);
    *found = leads & LEVEL(bits)(in_set);
    return leads;
}

#undef VECTOR_BYTES
