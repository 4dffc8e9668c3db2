/* Load words as keys and separate them by length, for one instruction set. simd_count.h includes this
 * file once per level.
 *
 * Lengths are unpredictable, so there is no jump per word. Vectors are filled by single loads: gather
 * instructions are slower on AMD processors, and on Intel's with the microcode against Downfall.
 */

#if LEVEL_AVX2
/* The first 8 bytes of each of four words. */
static inline __m256i LEVEL(four_words)(const uint8_t *text, const uint32_t *edges) {
    __m256i words[4];
    for (int i = 0; i < 4; i++)
        words[i] = _mm256_broadcastq_epi64(_mm_loadl_epi64((const void *)(text + edges[2 * i])));
    return _mm256_blend_epi32(_mm256_blend_epi32(words[0], words[1], 0x0C),
                              _mm256_blend_epi32(words[2], words[3], 0xC0), 0xF0);
}
#endif

/* Write the keys of the words of up to 8 bytes to counter->keys, and the edges of the others to
 * counter->longer. Returns the number of keys. Writes up to 8 entries more: EDGES_SLACK. */
static inline size_t LEVEL(split_words)(word_counter *counter, const uint8_t *text,
                                        const uint32_t *edges, size_t count) {
    uint64_t *keys = counter->keys;
    uint32_t *longer = counter->longer;
    const uint32_t *const end = edges + 2 * count;
#if LEVEL_AVX512
    for (; end - edges >= 16; edges += 16) {
        __m512i spans = _mm512_loadu_si512(edges);
        __m512i lengths = _mm512_maskz_sub_epi32(0x5555, _mm512_srli_epi64(spans, 32), spans);
        __m512i beyond = _mm512_sllv_epi64(_mm512_set1_epi64(-1), _mm512_slli_epi64(lengths, 3));
        __m512i words = _mm512_inserti64x4(_mm512_castsi256_si512(LEVEL(four_words)(text, edges)),
                                           LEVEL(four_words)(text, edges + 8), 1);
        __mmask8 fit = _mm512_cmple_epu64_mask(lengths, _mm512_set1_epi64(8));
        words = _mm512_andnot_si512(beyond, words);
        _mm512_storeu_si512(keys, _mm512_mask_compress_epi64(words, fit, words));
        _mm512_storeu_si512(longer, _mm512_mask_compress_epi64(spans, (__mmask8)~fit, spans));
        size_t shorts = (size_t)__builtin_popcount(fit);
        keys += shorts;
        longer += 16 - 2 * shorts;
    }
#elif LEVEL_AVX2
    for (; end - edges >= 8; edges += 8) {
        __m256i spans = _mm256_loadu_si256((const void *)edges);
        __m256i lengths = _mm256_sub_epi32(spans, _mm256_slli_epi64(spans, 32));
        lengths = _mm256_srli_epi64(lengths, 32);
        __m256i beyond = _mm256_sllv_epi64(_mm256_set1_epi64x(-1), _mm256_slli_epi64(lengths, 3));
        __m256i words = _mm256_andnot_si256(beyond, LEVEL(four_words)(text, edges));
        __m256i over = _mm256_cmpgt_epi64(lengths, _mm256_set1_epi64x(8));
        unsigned are_long = (unsigned)_mm256_movemask_pd(_mm256_castsi256_pd(over));
        const __m256i *orders = (const void *)lanes_to_front;
        _mm256_storeu_si256((void *)keys, _mm256_permutevar8x32_epi32(words, orders[are_long ^ 15]));
        _mm256_storeu_si256((void *)longer, _mm256_permutevar8x32_epi32(spans, orders[are_long]));
        size_t longs = (size_t)__builtin_popcount(are_long);
        keys += 4 - longs;
        longer += 2 * longs;
    }
#endif
    for (; edges < end; edges += 2) {
        uint32_t length = edges[1] - edges[0];
        uint64_t key;
        memcpy(&key, text + edges[0], 8);
        *keys = key & (~(uint64_t)0 >> ((64 - 8 * length) & 63));
        memcpy(longer, edges, 2 * sizeof *edges);
        size_t fits = length <= 8;
        keys += fits;
        longer += 2 - 2 * fits;
    }
    return (size_t)(keys - counter->keys);
}

/* Write the keys of the words of up to 16 bytes among the first `count` of counter->longer to
 * counter->pairs, and keep the edges of the others. Returns the number of keys. */
static inline size_t LEVEL(split_longer)(word_counter *counter, const uint8_t *text, size_t count) {
    word_pair *pairs = counter->pairs;
    uint32_t *texts = counter->longer;
    for (const uint32_t *edge = texts, *end = edge + 2 * count; edge < end; edge += 2) {
        uint32_t length = edge[1] - edge[0];
        word_pair pair = pair_at(text + edge[0]);
        pair.second &= ~(uint64_t)0 >> (-8 * length & 63);
        *pairs = pair;
        memmove(texts, edge, 2 * sizeof *edge);
        size_t fits = length <= 16;
        pairs += fits;
        texts += 2 - 2 * fits;
    }
    return (size_t)(pairs - counter->pairs);
}
