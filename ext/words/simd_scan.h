/* Find the edges of runs of word characters in a text, for one instruction set. simd_count.h includes
 * this file once per level.
 *
 * 1. 64 bytes become a mask of those that belong to word characters; for ASCII that is a few
 *    instructions.
 * 2. Where the mask changes, runs begin and end: these *edges* are listed without a jump per byte.
 */

static inline int LEVEL(ones)(uint64_t mask) {
#if LEVEL_POPCOUNT
    return __builtin_popcountll(mask);
#else /* else a call into the compiler's library */
    mask -= mask >> 1 & 0x5555555555555555u;
    mask = (mask & 0x3333333333333333u) + (mask >> 2 & 0x3333333333333333u);
    return (int)(((mask + (mask >> 4)) & 0x0F0F0F0F0F0F0F0Fu) * 0x0101010101010101u >> 56);
#endif
}

/* --- stage 1: word characters ----------------------------------------------------------------- */

/* Return a mask of the ASCII letters among 64 bytes, and set `*high` to a mask of the bytes that
 * are not ASCII. Bit i stands for text[i]. */
#if LEVEL_AVX512
static inline uint64_t LEVEL(ascii_letters)(const uint8_t *text, uint64_t *high) {
    __m512i bytes = _mm512_loadu_si512(text);
    __m512i lower = _mm512_or_si512(bytes, _mm512_set1_epi8(0x20));
    *high = _mm512_movepi8_mask(bytes);
    return _mm512_cmplt_epu8_mask(_mm512_sub_epi8(lower, _mm512_set1_epi8('a')),
                                  _mm512_set1_epi8(26));
}
#elif LEVEL_AVX2
static inline uint64_t LEVEL(ascii_letters)(const uint8_t *text, uint64_t *high) {
    uint64_t letters = 0, wide = 0;
    for (int half = 0; half < 2; half++) {
        __m256i bytes = _mm256_loadu_si256((const __m256i *)(text + 32 * half));
        __m256i lower = _mm256_or_si256(bytes, _mm256_set1_epi8(0x20));
        __m256i rank = _mm256_sub_epi8(lower, _mm256_set1_epi8('a'));
        __m256i is_letter = _mm256_cmpeq_epi8(_mm256_min_epu8(rank, _mm256_set1_epi8(25)), rank);
        wide |= (uint64_t)(uint32_t)_mm256_movemask_epi8(bytes) << 32 * half;
        letters |= (uint64_t)(uint32_t)_mm256_movemask_epi8(is_letter) << 32 * half;
    }
    *high = wide;
    return letters;
}
#elif LEVEL_SSE2
static inline uint64_t LEVEL(ascii_letters)(const uint8_t *text, uint64_t *high) {
    uint64_t letters = 0, wide = 0;
    for (int part = 0; part < 4; part++) {
        __m128i bytes = _mm_loadu_si128((const __m128i *)(text + 16 * part));
        __m128i lower = _mm_or_si128(bytes, _mm_set1_epi8(0x20));
        __m128i rank = _mm_sub_epi8(lower, _mm_set1_epi8('a'));
        __m128i is_letter = _mm_cmpeq_epi8(_mm_min_epu8(rank, _mm_set1_epi8(25)), rank);
        wide |= (uint64_t)(uint32_t)_mm_movemask_epi8(bytes) << 16 * part;
        letters |= (uint64_t)(uint32_t)_mm_movemask_epi8(is_letter) << 16 * part;
    }
    *high = wide;
    return letters;
}
#elif LEVEL_NEON
/* Turn 64 bytes of comparison results into a mask of 64 bits. Each byte keeps only the bit for its
 * position modulo 8, and then neighbours are added. */
static inline uint64_t LEVEL(mask)(const uint8x16_t are[4]) {
    const uint8x16_t places = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
    uint8x16_t low = vpaddq_u8(vandq_u8(are[0], places), vandq_u8(are[1], places));
    uint8x16_t top = vpaddq_u8(vandq_u8(are[2], places), vandq_u8(are[3], places));
    uint8x16_t sums = vpaddq_u8(low, top);
    return vgetq_lane_u64(vreinterpretq_u64_u8(vpaddq_u8(sums, sums)), 0);
}

static inline uint64_t LEVEL(ascii_letters)(const uint8_t *text, uint64_t *high) {
    uint8x16_t wide[4], letters[4];
    for (int part = 0; part < 4; part++) {
        uint8x16_t bytes = vld1q_u8(text + 16 * part);
        uint8x16_t rank = vsubq_u8(vorrq_u8(bytes, vdupq_n_u8(0x20)), vdupq_n_u8('a'));
        wide[part] = vcgeq_u8(bytes, vdupq_n_u8(0x80));
        letters[part] = vcltq_u8(rank, vdupq_n_u8(26));
    }
    *high = LEVEL(mask)(wide);
    return LEVEL(mask)(letters);
}
#else
/* Gather the top bits of the eight bytes of `tops` into one byte, with a multiplication. The
 * portable code tests eight bytes at a time in one register, and leaves each result in the top
 * bit. */
static inline uint64_t LEVEL(gather)(uint64_t tops) {
    return (tops >> 7) * 0x0102040810204080u >> 56;
}

static inline uint64_t LEVEL(ascii_letters)(const uint8_t *text, uint64_t *high) {
    const uint64_t every = 0x0101010101010101u;
    uint64_t letters = 0, wide = 0;
    for (int part = 0; part < 8; part++) {
        uint64_t bytes;
        memcpy(&bytes, text + 8 * part, 8);
        uint64_t lower = (bytes | 0x20 * every) & 0x7F * every;
        uint64_t from_a = lower + (0x80 - 'a') * every;
        uint64_t past_z = lower + (0x80 - 'z' - 1) * every;
        letters |= LEVEL(gather)(from_a & ~past_z & ~bytes & 0x80 * every) << 8 * part;
        wide |= LEVEL(gather)(bytes & 0x80 * every) << 8 * part;
    }
    *high = wide;
    return letters;
}
#endif

/* Return a mask of the bytes that belong to words, among 64 bytes of a token text. */
static inline uint64_t LEVEL(token_bytes)(const uint8_t *text) {
#if LEVEL_AVX512
    return _mm512_cmpge_epu8_mask(_mm512_loadu_si512(text), _mm512_set1_epi8(TOKEN_BYTE_MIN));
#elif LEVEL_NEON
    uint8x16_t are[4];
    for (int part = 0; part < 4; part++)
        are[part] = vcgeq_u8(vld1q_u8(text + 16 * part), vdupq_n_u8(TOKEN_BYTE_MIN));
    return LEVEL(mask)(are);
#else
    uint64_t words = 0;
#if LEVEL_SSE2
    for (int at = 0; at < 64; at += 16) {
        __m128i bytes = _mm_loadu_si128((const __m128i *)(text + at));
        bytes = _mm_adds_epu8(bytes, _mm_set1_epi8(0x80 - TOKEN_BYTE_MIN));
        words |= (uint64_t)(uint32_t)_mm_movemask_epi8(bytes) << at;
    }
#else
    for (int at = 0; at < 64; at++) words |= (uint64_t)(text[at] >= TOKEN_BYTE_MIN) << at;
#endif
    return words;
#endif
}

/* Find the UTF-8 lead bytes among 64 bytes: set `*two` to a mask of those that begin a sequence of
 * two bytes (110xxxxx), and `*more` for longer ones (111xxxxx). Masks are taken from the top bit of
 * each byte, and doubling a byte moves its next bit there. */
static inline void LEVEL(leads)(const uint8_t *text, uint64_t *two, uint64_t *more) {
    uint64_t leads = 0, tall = 0;
#if LEVEL_AVX512
    __m512i bytes = _mm512_loadu_si512(text);
    leads = _mm512_cmpge_epu8_mask(bytes, _mm512_set1_epi8((char)0xC0));
    tall = _mm512_cmpge_epu8_mask(bytes, _mm512_set1_epi8((char)0xE0));
#elif LEVEL_AVX2
    for (int half = 0; half < 2; half++) {
        __m256i bytes = _mm256_loadu_si256((const __m256i *)(text + 32 * half));
        __m256i twice = _mm256_and_si256(_mm256_add_epi8(bytes, bytes), bytes);
        __m256i thrice = _mm256_and_si256(_mm256_slli_epi16(bytes, 2), twice);
        leads |= (uint64_t)(uint32_t)_mm256_movemask_epi8(twice) << 32 * half;
        tall |= (uint64_t)(uint32_t)_mm256_movemask_epi8(thrice) << 32 * half;
    }
#elif LEVEL_SSE2
    for (int part = 0; part < 4; part++) {
        __m128i bytes = _mm_loadu_si128((const __m128i *)(text + 16 * part));
        __m128i twice = _mm_and_si128(_mm_add_epi8(bytes, bytes), bytes);
        __m128i thrice = _mm_and_si128(_mm_slli_epi16(bytes, 2), twice);
        leads |= (uint64_t)(uint32_t)_mm_movemask_epi8(twice) << 16 * part;
        tall |= (uint64_t)(uint32_t)_mm_movemask_epi8(thrice) << 16 * part;
    }
#elif LEVEL_NEON
    uint8x16_t lead[4], more_than_two[4];
    for (int part = 0; part < 4; part++) {
        uint8x16_t bytes = vld1q_u8(text + 16 * part);
        lead[part] = vcgeq_u8(bytes, vdupq_n_u8(0xC0));
        more_than_two[part] = vcgeq_u8(bytes, vdupq_n_u8(0xE0));
    }
    leads = LEVEL(mask)(lead);
    tall = LEVEL(mask)(more_than_two);
#else
    for (int part = 0; part < 8; part++) {
        uint64_t bytes;
        memcpy(&bytes, text + 8 * part, 8);
        uint64_t tops = bytes & bytes << 1 & 0x8080808080808080u;
        leads |= LEVEL(gather)(tops) << 8 * part;
        tall |= LEVEL(gather)(tops & bytes << 2) << 8 * part;
    }
#endif
    *two = leads & ~tall;
    *more = tall;
}

/* Return a mask of the bytes of all non-ASCII word characters among 64 bytes. `high` has the bytes
 * that are not ASCII. The caller has already looked up the characters that begin at the bits of
 * `known`. Of these, `known_words` are word characters, and the caller handles their marks.
 *
 * Each character is looked up without checking that its lead byte has its continuation bytes.
 * Instead the masks are compared once: continuation bytes must be where the lead bytes announce
 * them. The rare blocks with a sequence of four bytes go to `text_scan_slowly`. That leaves this
 * function fewer registers to save, which matters for prose with quotation marks. */
static inline __attribute__((always_inline)) uint64_t
LEVEL(look_up_rest)(const uint8_t *text, uint64_t high, text_scan *scan, uint64_t known,
                    uint64_t known_words) {
    const word_rule *rule = scan->rule;
    uint64_t leads, more; /* by the length that the lead byte announces */
    LEVEL(leads)(text, &leads, &more);
    uint64_t second = known_words, third = known_words & more, special = 0;
    for (uint64_t left = more & ~known; left; left &= left - 1) {
        int at = __builtin_ctzll(left);
        uint32_t word = text_word(text + at), bit = word >> 16 & 63;
        if (rarely((word & 0xF0) != 0xE0)) return text_scan_slowly(text, high, scan);
        const word_page *page = page_three(rule, word);
        third |= (page->word >> bit & 1) << at;
        special |= (page->special >> bit & 1) << at;
    }
    for (uint64_t left = leads & ~known; left; left &= left - 1) {
        int at = __builtin_ctzll(left);
        uint32_t word = text_word(text + at), bit = word >> 8 & 63;
        const word_page *page = &rule->two[word & 31];
        second |= (page->word >> bit & 1) << at;
        special |= (page->special >> bit & 1) << at;
    }
    leads |= more;
    second |= third;
    uint64_t announced = scan->due | leads << 1 | more << 2;
    uint64_t due = leads >> 63 | more >> 62;
    uint64_t malformed = (announced ^ (high & ~leads)) | (special & ~second);
    malformed |= (text_word(text + 64) ^ 0x8080u) & ((due & 1) * 0xC0 | (due & 2) * 0x6000);
    if (rarely(malformed)) return text_scan_slowly(text, high, scan);
    uint64_t words = scan->due_word | second | second << 1 | third << 2;
    scan->special |= special;
    scan->due = due;
    scan->due_word = second >> 63 | third >> 62;
    return words;
}

static __attribute__((noinline)) uint64_t
LEVEL(sparse_words)(const uint8_t *text, uint64_t high, text_scan *scan) {
    return LEVEL(look_up_rest)(text, high, scan, 0, 0);
}

#if LEVEL_AVX2 || LEVEL_NEON
#include "simd_window.h"

/* Return whether a window (word_letters.h) is open for this block. If none is, try to open one. */
static inline int
LEVEL(window_ready)(text_window *window, const word_rule *rule, const uint8_t *text) {
    if (usually(window->bytes)) return 1;
    uint64_t two, more;
    LEVEL(leads)(text, &two, &more);
    return window_open(window, rule, text, two | more);
}

/* Close the window if its characters make up less than half of the block's non-ASCII bytes
 * (`high`). `known` has the first byte of each of these characters. */
static inline void LEVEL(window_review)(text_window *window, uint64_t known, uint64_t high) {
    if (rarely(2 * (int)window->bytes * LEVEL(ones)(known) < LEVEL(ones)(high))) window->bytes = 0;
}

static __attribute__((noinline)) uint64_t
LEVEL(dense_words)(const uint8_t *text, uint64_t high, text_scan *scan) {
    text_window *window = &scan->window;
    if (!LEVEL(window_ready)(window, scan->rule, text)) return LEVEL(sparse_words)(text, high, scan);
    uint64_t found, marks, known = LEVEL(window_find)(window, window->word, text, &found);
    LEVEL(window_find)(window, window->special, text, &marks);
    LEVEL(window_review)(window, known, high);
    uint64_t words = LEVEL(look_up_rest)(text, high, scan, known, found);
    scan->special |= marks & ~(words << 1 | (scan->continued == text));
    scan->continued = words >> 63 ? text + 64 : NULL;
    return words;
}
#endif

/* Return a mask of the bytes of all non-ASCII word characters among 64 bytes. `high` is the mask of
 * the bytes that are not ASCII, and must not be 0. */
static inline uint64_t LEVEL(wide_words)(const uint8_t *text, uint64_t high, text_scan *scan) {
#if LEVEL_AVX2 || LEVEL_NEON
    if (LEVEL(ones)(high) >= WINDOW_BYTES_MIN) return LEVEL(dense_words)(text, high, scan);
#endif
    return LEVEL(sparse_words)(text, high, scan);
}

/* Return a mask of the lead bytes, among 64 bytes, of the non-ASCII characters that case folding
 * may change. */
static inline uint64_t LEVEL(leads_to_fold)(const uint8_t *text, uint64_t high, text_window *window) {
    uint64_t two, more;
    LEVEL(leads)(text, &two, &more);
#if LEVEL_AVX2 || LEVEL_NEON
    if (LEVEL(ones)(high) >= WINDOW_BYTES_MIN && LEVEL(window_ready)(window, &rule_letters, text)) {
        uint64_t found, known = LEVEL(window_find)(window, window->folded, text, &found);
        LEVEL(window_review)(window, known, high);
        return found | ((two | more) & ~known);
    }
#endif
    return two | more;
}

/* --- stage 2: edges ------------------------------------------------------------------------- */

/* Append `base` + i to the list at `edge` for each set bit i of `changes`, and return the new end
 * of the list. It may write up to 64 entries even if fewer bits are set; EDGES_SLACK leaves room
 * for that. */
static inline uint32_t *LEVEL(list_edges)(uint32_t *edge, uint64_t changes, uint32_t base) {
    int count = LEVEL(ones)(changes);
#if LEVEL_VBMI2
    const __m512i places = _mm512_load_si512(word_places);
    __m512i packed = _mm512_maskz_compress_epi8(changes, places);
    __m512i bases = _mm512_set1_epi32((int)base);
    for (int part = 0; part < 4 && (part < 2 || rarely(count > 16 * part)); part++) {
        __m512i wide = _mm512_cvtepu8_epi32(_mm512_castsi512_si128(packed));
        _mm512_storeu_si512(edge + 16 * part, _mm512_add_epi32(bases, wide));
        packed = _mm512_shuffle_i64x2(packed, packed, 0x39); /* the next 16 bytes to the front */
    }
#elif LEVEL_AVX512
    __m512i places = _mm512_cvtepu8_epi32(_mm_load_si128((const void *)word_places));
    places = _mm512_add_epi32(places, _mm512_set1_epi32((int)base));
    uint32_t *to = edge;
    for (int part = 0; part < 4; part++, changes >>= 16) {
        _mm512_storeu_si512(to, _mm512_mask_compress_epi32(places, (__mmask16)changes, places));
        to += __builtin_popcount((uint16_t)changes);
        places = _mm512_add_epi32(places, _mm512_set1_epi32(16));
    }
#elif LEVEL_AVX2
    __m256i bases = _mm256_set1_epi32((int)base);
    uint32_t *to = edge;
    for (int part = 0; part < 8; part++, changes >>= 8) {
        __m256i places = _mm256_cvtepu8_epi32(_mm_loadl_epi64((const void *)&ones_of[changes & 255]));
        _mm256_storeu_si256((void *)to, _mm256_add_epi32(bases, places));
        to += __builtin_popcount(changes & 255);
        bases = _mm256_add_epi32(bases, _mm256_set1_epi32(8));
    }
#else
    /* Words have about five letters, so a block usually has up to 16 edges. Always write 16, and
     * branch only on whether there are more, which is predictable. */
    uint32_t *to = edge;
    for (int i = 0; i < 16; i++, changes &= changes - 1)
        *to++ = base + (uint32_t)__builtin_ctzll(changes | (uint64_t)1 << 63);
    if (count > 16) {
        for (int i = 0; i < 8; i++, changes &= changes - 1)
            *to++ = base + (uint32_t)__builtin_ctzll(changes | (uint64_t)1 << 63);
        for (; rarely(changes != 0); changes &= changes - 1)
            *to++ = base + (uint32_t)__builtin_ctzll(changes);
    }
#endif
    return edge + count;
}
