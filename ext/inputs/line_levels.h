/* The functions of the line kernel for each instruction set, slowest first. */
#ifndef ENGINE_LINE_LEVELS_H
#define ENGINE_LINE_LEVELS_H
#include "line_bytes.h"
#include "line_filter.h"

#if defined(__x86_64__)
#include <immintrin.h>

/* `flatten` inlines the portable code, and so compiles it for AVX2. */
#define LINE_AVX2 __attribute__((target("avx2"), flatten))

LINE_AVX2 static size_t line_count_avx2(const uint8_t *text, size_t size) {
    return line_count(text, size);
}

LINE_AVX2 static inline __m256i line_load(const uint8_t *at) {
    return _mm256_loadu_si256((const __m256i *)at);
}

/* Look up the low nibble of each byte in a table of 16 entries. */
LINE_AVX2 static inline __m256i line_by_low(const uint8_t *table, __m256i bytes) {
    __m256i entries = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)table));
    return _mm256_shuffle_epi8(entries, bytes & _mm256_set1_epi8(15));
}

LINE_AVX2 static inline __m256i line_by_high(const uint8_t *table, __m256i bytes) {
    return line_by_low(table, _mm256_srli_epi16(bytes, 4));
}

/* Kinds of suspect pairs of bytes. A pair is of a kind if three of its nibbles have that bit in the
 * tables below (the method of Keiser and Lemire). Only LINE_TWO_TRAILS can be well-formed. */
enum {
    LINE_NO_TRAIL = 1, /* C0..FF, not 80..BF */
    LINE_NO_LEAD = 2, /* 00..7F, 80..BF */
    LINE_C0 = 4, /* C0..C1, 80..BF */
    LINE_E0 = 8, /* E0, 80..9F */
    LINE_ED = 16, /* ED, A0..BF */
    LINE_F0 = 32, /* F0 or F5..FF, 80..8F */
    LINE_F4 = 64, /* F4..FF, 90..BF */
    LINE_TWO_TRAILS = 128, /* 80..BF, 80..BF */
    LINE_ANY_LOW = LINE_NO_TRAIL | LINE_NO_LEAD | LINE_TWO_TRAILS,
    LINE_ANY_TRAIL = LINE_NO_LEAD | LINE_C0 | LINE_TWO_TRAILS,
};

static const uint8_t line_first_high[16] = {
    [0x0 ... 0x7] = LINE_NO_LEAD,
    [0x8 ... 0xB] = LINE_TWO_TRAILS,
    [0xC] = LINE_NO_TRAIL | LINE_C0,
    [0xD] = LINE_NO_TRAIL,
    [0xE] = LINE_NO_TRAIL | LINE_E0 | LINE_ED,
    [0xF] = LINE_NO_TRAIL | LINE_F0 | LINE_F4,
};

static const uint8_t line_first_low[16] = {
    [0x0] = LINE_ANY_LOW | LINE_C0 | LINE_E0 | LINE_F0,
    [0x1] = LINE_ANY_LOW | LINE_C0,
    [0x2 ... 0x3] = LINE_ANY_LOW,
    [0x4] = LINE_ANY_LOW | LINE_F4,
    [0x5 ... 0xC] = LINE_ANY_LOW | LINE_F0 | LINE_F4,
    [0xD] = LINE_ANY_LOW | LINE_F0 | LINE_F4 | LINE_ED,
    [0xE ... 0xF] = LINE_ANY_LOW | LINE_F0 | LINE_F4,
};

static const uint8_t line_second_high[16] = {
    [0x0 ... 0x7] = LINE_NO_TRAIL,
    [0x8] = LINE_ANY_TRAIL | LINE_E0 | LINE_F0,
    [0x9] = LINE_ANY_TRAIL | LINE_E0 | LINE_F4,
    [0xA ... 0xB] = LINE_ANY_TRAIL | LINE_ED | LINE_F4,
    [0xC ... 0xF] = LINE_NO_TRAIL,
};

LINE_AVX2 static inline int line_block_valid_avx2(const uint8_t *text) {
    __m256i seen = line_load(text - 1), wrong = _mm256_setzero_si256();
    for (size_t at = 0; at < UTF8_BLOCK; at += 32) seen |= line_load(text + at);
    if (!_mm256_movemask_epi8(seen)) return 1;
    for (const uint8_t *at = text; at < text + UTF8_BLOCK; at += 32) {
        __m256i kinds = line_by_high(line_first_high, line_load(at - 1)) &
                        line_by_low(line_first_low, line_load(at - 1)) &
                        line_by_high(line_second_high, line_load(at));
        /* The top bit is set for the third and fourth byte of a sequence. */
        __m256i late = _mm256_subs_epu8(line_load(at - 2), _mm256_set1_epi8(0xE0 - 0x80)) |
                       _mm256_subs_epu8(line_load(at - 3), _mm256_set1_epi8(0xF0 - 0x80));
        wrong |= kinds ^ (late & _mm256_set1_epi8((char)LINE_TWO_TRAILS));
    }
    return _mm256_testz_si256(wrong, wrong);
}

LINE_AVX2 static int line_is_utf8_avx2(const uint8_t *text, size_t size) {
    return line_check_utf8(text, size, line_block_valid_avx2);
}

LINE_AVX2 static uint64_t line_scan_avx2(const line_probes *probes, const uint8_t *text, size_t *at,
                                         size_t limit) {
    const __m256i zero = _mm256_setzero_si256();
    const line_probe *end = probes->probe + probes->count;
    uint64_t mask = 0;
    size_t block = *at;
    for (; block < limit; block += LINE_BLOCK) {
        __m256i passed[2] = {~zero, ~zero};
        for (const line_probe *probe = probes->probe; probe < end; probe++)
            for (int half = 0; half < 2; half++) {
                __m256i bytes = line_load(text + block + probe->offset + 32 * half);
                passed[half] &= line_by_low(probe->low, bytes) & line_by_high(probe->high, bytes);
            }
        uint32_t first = (uint32_t)_mm256_movemask_epi8(_mm256_cmpeq_epi8(passed[0], zero));
        uint32_t second = (uint32_t)_mm256_movemask_epi8(_mm256_cmpeq_epi8(passed[1], zero));
        if ((mask = ~((uint64_t)second << 32 | first))) break;
    }
    *at = block;
    return mask;
}

#elif defined(__aarch64__)
#include <arm_neon.h>

static uint64_t line_scan_neon(const line_probes *probes, const uint8_t *text, size_t *at,
                               size_t limit) {
    const uint8x16_t bits = vreinterpretq_u8_u64(vdupq_n_u64(0x8040201008040201));
    const line_probe *end = probes->probe + probes->count;
    uint64_t mask = 0;
    size_t block = *at;
    for (; block < limit; block += LINE_BLOCK) {
        uint8x16_t passed[4];
        for (int part = 0; part < 4; part++) passed[part] = vdupq_n_u8(UINT8_MAX);
        for (const line_probe *probe = probes->probe; probe < end; probe++)
            for (int part = 0; part < 4; part++) {
                uint8x16_t bytes = vld1q_u8(text + block + probe->offset + 16 * part);
                passed[part] &= vqtbl1q_u8(vld1q_u8(probe->low), bytes & vdupq_n_u8(15)) &
                                vqtbl1q_u8(vld1q_u8(probe->high), vshrq_n_u8(bytes, 4));
            }
        for (int part = 0; part < 4; part++)
            passed[part] = vtstq_u8(passed[part], passed[part]) & bits;
        uint8x16_t sums =
            vpaddq_u8(vpaddq_u8(passed[0], passed[1]), vpaddq_u8(passed[2], passed[3]));
        if ((mask = vgetq_lane_u64(vreinterpretq_u64_u8(vpaddq_u8(sums, sums)), 0))) break;
    }
    *at = block;
    return mask;
}
#endif

typedef struct {
    const char *name;
    size_t (*count)(const uint8_t *text, size_t size);
    int (*is_utf8)(const uint8_t *text, size_t size);
    line_scan *scan;
} line_level;

static const line_level line_levels[] = {
    {"portable", line_count, line_is_utf8, line_scan_portable},
#if defined(__x86_64__)
    {"avx2", line_count_avx2, line_is_utf8_avx2, line_scan_avx2},
#elif defined(__aarch64__)
    {"neon", line_count, line_is_utf8, line_scan_neon},
#endif
};

/* Return how many of `line_levels` this processor can run. */
static int line_usable_levels(void) {
#if defined(__x86_64__)
    if (!__builtin_cpu_supports("avx2")) return 1;
#endif
    return (int)(sizeof line_levels / sizeof *line_levels);
}

#endif
