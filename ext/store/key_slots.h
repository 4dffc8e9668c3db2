/* Hash slots of keys, as in Redis Cluster: the CRC16 (XMODEM) of a key, or of its {tag} if it has a
 * non-empty one, modulo the number of slots. */
#ifndef ENGINE_KEY_SLOTS_H
#define ENGINE_KEY_SLOTS_H
#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { KEY_SLOT_BITS = 14 };

static inline uint16_t key_slot(const uint8_t *key, size_t size) {
    static const uint16_t table[16] = {0x0000, 0x1021, 0x2042, 0x3063, 0x4084, 0x50a5, 0x60c6, 0x70e7,
                                       0x8108, 0x9129, 0xa14a, 0xb16b, 0xc18c, 0xd1ad, 0xe1ce, 0xf1ef};
    const uint8_t *begin = size ? memchr(key, '{', size) : NULL;
    if (begin) {
        size_t left = size - (size_t)(begin + 1 - key);
        const uint8_t *end = left ? memchr(begin + 1, '}', left) : NULL;
        if (end && end > begin + 1) key = begin + 1, size = (size_t)(end - key);
    }
    uint16_t crc = 0;
    for (size_t n = 0; n < size; n++) {
        crc = (uint16_t)(crc << 4) ^ table[(crc >> 12) ^ (key[n] >> 4)];
        crc = (uint16_t)(crc << 4) ^ table[(crc >> 12) ^ (key[n] & 15)];
    }
    return crc & ((1 << KEY_SLOT_BITS) - 1);
}

#endif
