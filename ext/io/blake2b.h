/* BLAKE2b-256 (RFC 7693) with AVX2, for the digest of snapshots. Hashing is most of the cost of a
 * snapshot, and this code is faster than Python's hashlib. Each of the four rows of the state is
 * one vector. */
#ifndef ENGINE_BLAKE2B_H
#define ENGINE_BLAKE2B_H
#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { BLAKE2B_BLOCK = 128, BLAKE2B_DIGEST = 32 };

typedef struct {
    uint64_t chain[8], total;
    /* Bytes in `block`. A full block waits for more input, because the last one is compressed
     * differently. */
    size_t used;
    uint8_t block[BLAKE2B_BLOCK];
} blake2b_state;

static const uint64_t blake2b_iv[8] = {
    0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
    0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
};

#if defined(__x86_64__)
#include <immintrin.h>

static int blake2b_is_supported(void) {
    __builtin_cpu_init();
    return __builtin_cpu_supports("avx2") != 0;
}

static const uint8_t blake2b_sigma[10][16] = {
    {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
    {14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
    {11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4},
    {7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
    {9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13},
    {2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
    {12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11},
    {13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
    {6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5},
    {10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0},
};

#define BLAKE2B_LOAD(at) _mm256_loadu_si256((const __m256i *)(at))
#define BLAKE2B_WORDS(i, j, k, l) _mm256_setr_epi64x(m[s[i]], m[s[j]], m[s[k]], m[s[l]])
/* Mask for a byte shuffle that rotates each 64-bit word to the right by whole bytes. `low` is the
 * part of the mask for the first word. */
#define BLAKE2B_BYTES(low) _mm256_setr_epi64x(low, low + 0x0808080808080808, low, low + 0x0808080808080808)
/* The function G on four columns. The message is added first, since `b` is the last to be ready. */
#define BLAKE2B_MIX(x, y)                                                        \
    a = _mm256_add_epi64(_mm256_add_epi64(a, x), b);                             \
    d = _mm256_shuffle_epi32(d ^ a, 0xb1);                                       \
    c = _mm256_add_epi64(c, d);                                                  \
    b = _mm256_shuffle_epi8(b ^ c, BLAKE2B_BYTES(0x0201000706050403));           \
    a = _mm256_add_epi64(_mm256_add_epi64(a, y), b);                             \
    d = _mm256_shuffle_epi8(d ^ a, BLAKE2B_BYTES(0x0100070605040302));           \
    c = _mm256_add_epi64(c, d);                                                  \
    b = _mm256_srli_epi64(b ^ c, 63) | _mm256_add_epi64(b ^ c, b ^ c)
/* Rotate the rows so that diagonals become columns, or back. Row `b` is the last to be ready, so it
 * stays in place and the other three move. */
#define BLAKE2B_TURN(of_a, of_c)                                                 \
    a = _mm256_permute4x64_epi64(a, of_a);                                       \
    c = _mm256_permute4x64_epi64(c, of_c);                                       \
    d = _mm256_permute4x64_epi64(d, 0x4e)

__attribute__((target("avx2"))) static void
blake2b_compress(blake2b_state *state, const uint8_t *block, int is_last) {
    int64_t m[16];
    memcpy(m, block, sizeof m);
    __m256i a = BLAKE2B_LOAD(state->chain), b = BLAKE2B_LOAD(state->chain + 4);
    __m256i c = BLAKE2B_LOAD(blake2b_iv), d = BLAKE2B_LOAD(blake2b_iv + 4);
    d ^= _mm256_setr_epi64x((int64_t)state->total, 0, -(int64_t)is_last, 0);
#pragma GCC unroll 12
    for (int round = 0; round < 12; round++) {
        const uint8_t *s = blake2b_sigma[round % 10];
        BLAKE2B_MIX(BLAKE2B_WORDS(0, 2, 4, 6), BLAKE2B_WORDS(1, 3, 5, 7));
        BLAKE2B_TURN(0x93, 0x39);
        BLAKE2B_MIX(BLAKE2B_WORDS(14, 8, 10, 12), BLAKE2B_WORDS(15, 9, 11, 13));
        BLAKE2B_TURN(0x39, 0x93);
    }
    _mm256_storeu_si256((__m256i *)state->chain, BLAKE2B_LOAD(state->chain) ^ a ^ c);
    _mm256_storeu_si256((__m256i *)(state->chain + 4), BLAKE2B_LOAD(state->chain + 4) ^ b ^ d);
}
#else
static int blake2b_is_supported(void) { return 0; }
static void blake2b_compress(blake2b_state *state, const uint8_t *block, int is_last) {}
#endif

static void blake2b_begin(blake2b_state *state) {
    memcpy(state->chain, blake2b_iv, sizeof state->chain);
    state->chain[0] ^= 0x01010000 | BLAKE2B_DIGEST;
    state->total = state->used = 0;
}

static void blake2b_update(blake2b_state *state, const uint8_t *bytes, size_t size) {
    while (size) {
        if (state->used == BLAKE2B_BLOCK) {
            blake2b_compress(state, state->block, 0);
            state->used = 0;
        }
        size_t part = size < BLAKE2B_BLOCK - state->used ? size : BLAKE2B_BLOCK - state->used;
        state->total += part;
        if (part == BLAKE2B_BLOCK && size > part) {
            blake2b_compress(state, bytes, 0);
        } else {
            memcpy(state->block + state->used, bytes, part);
            state->used += part;
        }
        bytes += part, size -= part;
    }
}

/* Write the digest of all bytes so far. The state is passed by value, so the caller can add
 * more. */
static void blake2b_digest(blake2b_state state, uint8_t *digest) {
    memset(state.block + state.used, 0, BLAKE2B_BLOCK - state.used);
    blake2b_compress(&state, state.block, 1);
    memcpy(digest, state.chain, BLAKE2B_DIGEST);
}

#endif
