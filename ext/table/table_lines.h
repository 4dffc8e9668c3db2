/* Operations on short lines and words, eight bytes at a time. Every text that is passed to them
 * must be followed by 16 readable bytes. */
#ifndef ENGINE_TABLE_LINES_H
#define ENGINE_TABLE_LINES_H
#include <stdint.h>
#include <string.h>

static inline uint64_t table_load(const char *bytes) {
    uint64_t value;
    memcpy(&value, bytes, 8);
    return __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__ ? value : __builtin_bswap64(value);
}

/* Return the first 16 bytes of a word, padded with zeros, as a number that sorts like the words. */
static inline __uint128_t table_prefix(const char *word, size_t length) {
    static const char ones[33] = "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff";
    const char *mask = ones + 16 - (length < 16 ? length : 16);
    uint64_t high = __builtin_bswap64(table_load(word) & table_load(mask));
    return (__uint128_t)high << 64 | __builtin_bswap64(table_load(word + 8) & table_load(mask + 8));
}

/* Return the eight decimal digits of a number below 10^8, one in each byte, as values from 0 to 9.
 * The most significant digit is in the lowest byte. */
static inline uint64_t table_digits(uint64_t number) {
    uint64_t halves = number / 10000 | number % 10000 << 32;
    uint64_t hundreds = halves * 10486 >> 20 & 0x0000007F0000007FULL;
    uint64_t pairs = hundreds | (halves - 100 * hundreds) << 16;
    uint64_t tens = pairs * 103 >> 10 & 0x000F000F000F000FULL;
    return tens | (pairs - 10 * tens) << 8;
}

/* Write a result of `table_digits` as eight ASCII digits. */
static inline void table_put_digits(char *place, uint64_t digits) {
    uint64_t text = digits | 0x3030303030303030ULL;
    text = table_load((char *)&text); /* in the byte order of this machine */
    memcpy(place, &text, 8);
}

/* Write a number and return its end. Up to 7 bytes after it are overwritten. */
static inline char *table_put_decimal(char *place, uint64_t number) {
    if (number >= 100000000) {
        place = table_put_decimal(place, number / 100000000);
        table_put_digits(place, table_digits(number % 100000000));
        return place + 8;
    }
    uint64_t digits = table_digits(number);
    int zeros = __builtin_ctzll(digits | 1ULL << 56) / 8;
    table_put_digits(place, digits >> 8 * zeros);
    return place + 8 - zeros;
}

/* Continue a hash with 16 bytes. */
static inline uint64_t table_mix(uint64_t hash, __uint128_t bytes) {
    for (int shift = 64; shift >= 0; shift -= 64) {
        __uint128_t product = (__uint128_t)(hash ^ (uint64_t)(bytes >> shift)) * 0x9E3779B97F4A7C15ULL;
        hash = (uint64_t)(product >> 64) ^ (uint64_t)product;
    }
    return hash;
}

/* Search eight bytes for a newline. Returns 0 if there is none; otherwise the lowest set bit of the
 * result lies in the byte of the first newline. */
static inline uint64_t table_newlines(const char *bytes) {
    uint64_t value = table_load(bytes) ^ 0x0A0A0A0A0A0A0A0AULL;
    return (value - 0x0101010101010101ULL) & ~value & 0x8080808080808080ULL;
}

/* Return the position of the first newline from `at` on. There must be one. */
static inline const char *table_line_end(const char *at) {
    for (;; at += 16) {
        uint64_t first = table_newlines(at), second = table_newlines(at + 8);
        uint64_t in_second = -(uint64_t)!first, found = first | (second & in_second);
        if (found) return at + (8 & in_second) + (__builtin_ctzll(found) >> 3);
    }
}

/* Return the position of the first byte that equals one of the four `wanted` ones, or `end`. */
static inline const char *table_find_any(const char *at, const char *end, const char wanted[4]) {
    typedef char bytes __attribute__((vector_size(16)));
    for (; at < end; at += 16) {
        bytes text;
        memcpy(&text, at, 16);
        bytes equal = (bytes)((text == wanted[0]) | (text == wanted[1]) | (text == wanted[2]) |
                              (text == wanted[3]));
        uint64_t first = table_load((char *)&equal), second = table_load((char *)&equal + 8);
        if (!(first | second)) continue;
        at += first ? __builtin_ctzll(first) / 8 : 8 + __builtin_ctzll(second) / 8;
        break;
    }
    return at < end ? at : end;
}

#endif
