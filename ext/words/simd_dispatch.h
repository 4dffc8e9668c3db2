/* Compiles simd_count.h for each instruction set (*level*), and lists the levels, slowest first,
 * each with a test of whether this machine can run it. */
#ifndef ENGINE_SIMD_DISPATCH_H
#define ENGINE_SIMD_DISPATCH_H
#include "word_counter.h"

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#define LEVEL_JOIN(name, level) name##_##level
#define LEVEL_NAME(name, level) LEVEL_JOIN(name, level)
#define LEVEL(name) LEVEL_NAME(name, LEVEL_IS)

#define LEVEL_IS portable
#include "simd_count.h"
#undef LEVEL_IS

#if defined(__x86_64__)

static const uint8_t word_places[64] __attribute__((aligned(64))) = {
    0,  1,  2,  3,  4,  5,  6,  7,  8,  9,  10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21,
    22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41, 42, 43,
    44, 45, 46, 47, 48, 49, 50, 51, 52, 53, 54, 55, 56, 57, 58, 59, 60, 61, 62, 63};

/* For each byte value, the positions of its set bits, packed one per byte. */
static uint64_t ones_of[256];
/* For each mask of four lanes of 64 bits, the permutation that moves its lanes to the front. */
static uint32_t lanes_to_front[16][8] __attribute__((aligned(32)));

__attribute__((constructor)) static void words_prepare_tables(void) {
    for (unsigned byte = 0; byte < 256; byte++)
        for (unsigned bit = 8; bit--;)
            if (byte >> bit & 1) ones_of[byte] = ones_of[byte] << 8 | bit;
    for (unsigned mask = 0; mask < 16; mask++)
        for (unsigned half = 0; half < 8; half++)
            lanes_to_front[mask][half] = 2 * (ones_of[mask] >> 8 * (half / 2) & 255) + half % 2;
}

/* Enable more instructions for the code between TARGET_BEGIN and TARGET_END. Clang and GCC have
 * different pragmas for this. */
#define PRAGMA(text) _Pragma(#text)
#if defined(__clang__)
#define TARGET_BEGIN(features) \
    PRAGMA(clang attribute push(__attribute__((target(features))), apply_to = function))
#define TARGET_END PRAGMA(clang attribute pop)
#else
#define TARGET_BEGIN(features) PRAGMA(GCC push_options) PRAGMA(GCC target(features))
#define TARGET_END PRAGMA(GCC pop_options)
#endif

#define LEVEL_IS sse2
#define LEVEL_SSE2 1
#include "simd_count.h"
#undef LEVEL_IS

/* Each level keeps the LEVEL_* of those before it; the code tests for the highest one first. */
TARGET_BEGIN("sse4.2,popcnt")
#define LEVEL_IS sse42
#define LEVEL_CRC 1
#define LEVEL_POPCOUNT 1
#include "simd_count.h"
#undef LEVEL_IS
TARGET_END

TARGET_BEGIN("sse4.2,popcnt,avx2,bmi,bmi2")
#define LEVEL_IS avx2
#define LEVEL_AVX2 1
#include "simd_count.h"
#undef LEVEL_IS
TARGET_END

TARGET_BEGIN("sse4.2,popcnt,avx2,bmi,bmi2,avx512f,avx512bw,avx512vl")
#define LEVEL_IS avx512
#define LEVEL_AVX512 1
#include "simd_count.h"
#undef LEVEL_IS
TARGET_END

TARGET_BEGIN("sse4.2,popcnt,avx2,bmi,bmi2,avx512f,avx512bw,avx512vl,avx512vbmi2")
#define LEVEL_IS avx512vbmi2
#define LEVEL_VBMI2 1
#include "simd_count.h"
#undef LEVEL_IS
TARGET_END

static int words_have_sse42(void) {
    return __builtin_cpu_supports("sse4.2") && __builtin_cpu_supports("popcnt");
}

static int words_have_avx2(void) {
    return words_have_sse42() && __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") &&
           __builtin_cpu_supports("bmi2");
}

static int words_have_avx512(void) {
    return words_have_avx2() && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("avx512vl");
}

static int words_have_avx512vbmi2(void) {
    return words_have_avx512() && __builtin_cpu_supports("avx512vbmi2");
}

#elif defined(__aarch64__)

#define LEVEL_IS neon
#define LEVEL_NEON 1
#include "simd_count.h"
#undef LEVEL_IS
#undef LEVEL_NEON

#endif

static int words_have_always(void) { return 1; }

typedef struct {
    const char *name;
    int (*usable)(void);
    word_count_text *count_text_words;
    word_count_tokens *count_tokens;
} words_level;

static const words_level words_levels[] = {
    {"portable", words_have_always, count_text_words_portable, count_tokens_portable},
#if defined(__x86_64__)
    {"sse2", words_have_always, count_text_words_sse2, count_tokens_sse2},
    {"sse4.2", words_have_sse42, count_text_words_sse42, count_tokens_sse42},
    {"avx2", words_have_avx2, count_text_words_avx2, count_tokens_avx2},
    {"avx512", words_have_avx512, count_text_words_avx512, count_tokens_avx512},
    {"avx512vbmi2", words_have_avx512vbmi2, count_text_words_avx512vbmi2, count_tokens_avx512vbmi2},
#elif defined(__aarch64__)
    {"neon", words_have_always, count_text_words_neon, count_tokens_neon},
#endif
};

#define WORDS_LEVELS ((int)(sizeof words_levels / sizeof *words_levels))

#endif
