/* Find the positions at which a literal may start, 64 at a time (the "Teddy" method).
 *
 * The literals are clustered into 8 buckets. A *probe* looks at the byte at a fixed offset from a
 * position, and yields a bit for each bucket that allows both nibbles of this byte there. A
 * position is a candidate if some bucket passes all probes. Buckets and offsets are chosen from
 * estimated byte frequencies, which affect the speed but never the result.
 */
#ifndef ENGINE_LINE_PROBES_H
#define ENGINE_LINE_PROBES_H
#include <string.h>

#include "line_automaton.h"

#define LINE_BLOCK 64 /* positions of one mask */
#define LINE_REACH 16 /* offsets are below this */
#define LINE_BUCKETS 8
#define LINE_PROBES_MAX 8
#define LINE_GROUPS_MAX 1024 /* more literals are clustered in groups, to bound the time for it */
#define LINE_GAIN_MIN 1e-4f /* share of all positions that one more probe must rule out */
#define LINE_CANDIDATES_MAX 0.5f /* at a higher share, the automaton alone is faster */

typedef struct {
    uint8_t low[16], high[16]; /* buckets by nibble */
    size_t offset;
} line_probe;

typedef struct {
    line_probe probe[LINE_PROBES_MAX];
    int count; /* 0 if probes are of no use */
    uint64_t rejecting[256]; /* by byte; bit 8 * i + j: bucket j does not allow it at offset i */
} line_probes;

/* The nibbles that a bucket allows at each offset, as sets of 16 bits. */
typedef struct {
    uint16_t low[LINE_REACH], high[LINE_REACH];
} line_bucket;

/* Estimate the share of a byte in a text of the script to which the byte belongs. */
static float line_byte_share(int byte) {
    static const uint8_t per_mille[26] = {65, 12, 24, 34, 100, 18, 16, 45, 58, 2,  6, 33, 20,
                                          56, 60, 16, 1,  50,  52, 72, 23, 8,  17, 2, 15, 1};
    if (byte >= 'a' && byte <= 'z') return per_mille[byte - 'a'] / 1000.f;
    if (byte == ' ') return 0.16f;
    if (byte >= '0' && byte <= '9') return 0.03f;
    if (byte < 0x80) return byte < ' ' ? 0.002f : 0.006f;
    if (byte < 0xC0) return 0.025f;
    return byte < 0xCE || byte == 0xE1 || byte == 0xE2 ? 0.03f : 0.25f; /* accents and symbols */
}

/* Return the share of positions that pass the bucket's probe at an offset. */
static float line_pass_share(const line_bucket *bucket, int offset, const float *shares) {
    float sum = 0;
    for (unsigned high = bucket->high[offset]; high && sum < 1; high &= high - 1)
        for (unsigned low = bucket->low[offset]; low; low &= low - 1)
            sum += shares[16 * __builtin_ctz(high) + __builtin_ctz(low)];
    return sum < 1 ? sum : 1;
}

/* Return the share of positions that pass the bucket's probes at the first offsets. */
static float line_bucket_share(const line_bucket *bucket, const float *shares) {
    float product = 1;
    for (int offset = 0; offset < LINE_PROBES_MAX; offset++)
        product *= line_pass_share(bucket, offset, shares);
    return product;
}

static void line_bucket_add(line_bucket *bucket, const line_literal *literal, int ignore_case) {
    for (size_t offset = 0; offset < LINE_REACH; offset++) {
        if (offset >= literal->size) {
            bucket->low[offset] = bucket->high[offset] = UINT16_MAX;
            continue;
        }
        uint8_t byte = literal->bytes[offset];
        bucket->low[offset] |= 1 << (byte & 15);
        bucket->high[offset] |= 1 << (byte >> 4);
        if (ignore_case && byte >= 'a' && byte <= 'z')
            bucket->high[offset] |= 1 << ((byte - 32) >> 4);
    }
}

static line_bucket line_bucket_union(line_bucket one, const line_bucket *other) {
    for (int offset = 0; offset < LINE_REACH; offset++) {
        one.low[offset] |= other->low[offset];
        one.high[offset] |= other->high[offset];
    }
    return one;
}

/* The buckets, one of which is spare, and the share of candidates that a merge of two would add. */
typedef struct {
    line_bucket bucket[LINE_BUCKETS + 1];
    float share[LINE_BUCKETS + 1], loss[LINE_BUCKETS + 1][LINE_BUCKETS + 1];
    int spare;
} line_clusters;

static void line_update_losses(line_clusters *all, int changed, const float *shares) {
    all->share[changed] = line_bucket_share(&all->bucket[changed], shares);
    for (int other = 0; other <= LINE_BUCKETS; other++) {
        line_bucket both = line_bucket_union(all->bucket[changed], &all->bucket[other]);
        all->loss[changed][other] = all->loss[other][changed] =
            line_bucket_share(&both, shares) - all->share[changed] - all->share[other];
    }
}

/* Empty the spare bucket again, or another one, by the merge that adds the fewest candidates. */
static void line_merge_closest(line_clusters *all, const float *shares) {
    int kept = 0, freed = 1;
    line_update_losses(all, all->spare, shares);
    for (int one = 0; one < LINE_BUCKETS; one++)
        for (int other = one + 1; other <= LINE_BUCKETS; other++)
            if (all->loss[one][other] < all->loss[kept][freed]) kept = one, freed = other;
    all->bucket[kept] = line_bucket_union(all->bucket[kept], &all->bucket[freed]);
    all->bucket[all->spare = freed] = (line_bucket){0};
    line_update_losses(all, kept, shares);
}

static void line_probes_add(line_probes *probes, const line_bucket *buckets, int offset) {
    line_probe *probe = &probes->probe[probes->count++];
    probe->offset = (size_t)offset;
    for (int nibble = 0; nibble < 16; nibble++)
        for (int i = 0; i < LINE_BUCKETS; i++) {
            probe->low[nibble] |= (buckets[i].low[offset] >> nibble & 1) << i;
            probe->high[nibble] |= (buckets[i].high[offset] >> nibble & 1) << i;
        }
}

/* Add probes greedily, each at the offset that leaves the fewest candidates. */
static void line_probes_choose(line_probes *probes, const line_bucket *buckets,
                               const float *shares) {
    float passing[LINE_BUCKETS], candidates = 2 * LINE_BUCKETS;
    for (int i = 0; i < LINE_BUCKETS; i++) passing[i] = 1;
    for (unsigned used = 0; probes->count < LINE_PROBES_MAX;) {
        float fewest = candidates - LINE_GAIN_MIN;
        int best = -1;
        for (int offset = 0; offset < LINE_REACH; offset++) {
            float sum = 0;
            for (int i = 0; i < LINE_BUCKETS; i++)
                sum += passing[i] * line_pass_share(&buckets[i], offset, shares);
            if (sum < fewest && !(used >> offset & 1)) fewest = sum, best = offset;
        }
        if (best < 0) break;
        for (int i = 0; i < LINE_BUCKETS; i++)
            passing[i] *= line_pass_share(&buckets[i], best, shares);
        line_probes_add(probes, buckets, best);
        candidates = fewest;
        used |= 1u << best;
    }
    if (candidates > LINE_CANDIDATES_MAX) probes->count = 0;
}

/* Fill zeroed probes for sorted literals. */
static void line_probes_build(line_probes *probes, const line_literal *literals, size_t count,
                              int ignore_case) {
    float shares[256];
    for (int byte = 0; byte < 256; byte++) shares[byte] = line_byte_share(byte);
    line_clusters all = {0};
    size_t group = count / LINE_GROUPS_MAX + 1;
    for (size_t first = 0; first < count; first += group) {
        for (size_t i = first; i < first + group && i < count; i++)
            line_bucket_add(&all.bucket[all.spare], &literals[i], ignore_case);
        line_merge_closest(&all, shares);
    }
    all.bucket[all.spare] = all.bucket[LINE_BUCKETS];
    line_probes_choose(probes, all.bucket, shares);
    for (int byte = 0; byte < 256; byte++)
        for (int bit = 0; bit < 64; bit++) {
            const line_bucket *bucket = &all.bucket[bit % 8];
            int low = bucket->low[bit / 8] >> (byte & 15);
            int high = bucket->high[bit / 8] >> (byte >> 4);
            probes->rejecting[byte] |= (uint64_t)(~(low & high) & 1) << bit;
        }
}

/* Return the mask of candidates of the first block from *at on that has any, and set *at to that
 * block. Blocks start before `limit`; if none has a candidate, return 0 with *at behind the last.
 * LINE_BLOCK + LINE_REACH bytes are readable from the start of a block. */
typedef uint64_t line_scan(const line_probes *probes, const uint8_t *text, size_t *at,
                           size_t limit);

/* Without vectors, a shift-or search probes the first 8 offsets with one lookup for each byte. */
static uint64_t line_scan_portable(const line_probes *probes, const uint8_t *text, size_t *at,
                                   size_t limit) {
    uint64_t mask = 0, state = 0; /* its top byte belongs to the position 7 bytes back */
    size_t block = *at;
    for (size_t i = 0; i < 7; i++) state = state << 8 | probes->rejecting[text[block + i]];
    for (; block < limit; block += LINE_BLOCK) {
#pragma GCC unroll 64
        for (size_t i = 0; i < LINE_BLOCK; i++) {
            state = state << 8 | probes->rejecting[text[block + i + 7]];
            if (__builtin_expect(state >> 56 != UINT8_MAX, 0)) mask |= (uint64_t)1 << i;
        }
        if (mask) break;
    }
    *at = block;
    return mask;
}

#endif
