/* Block headers of run files. engine/storage/sorted_runs.py documents the format. */
#ifndef ENGINE_RUN_FORMAT_H
#define ENGINE_RUN_FORMAT_H
#include <stdint.h>

#define RUNS_MAGIC 0x4c424e45u /* "ENBL" */
#define RUNS_VERSION 1
#define RUNS_KIND_COUNTS 1
#define RUNS_KIND_GROUPS 2
#define RUNS_BLOCK_BYTES 65536
/* Marker bytes in the keys of a word count that also counts documents. They follow the word. */
#define RUNS_FURTHER_OCCURRENCES 1
#define RUNS_PARTIAL_DOCUMENT 2
#define RUNS_PACKED_WORDS 3 /* replaces the word; a list of words with their counts follows */

typedef struct {
    uint32_t magic;
    uint16_t version;
    uint16_t kind;
    uint64_t job;
    uint32_t task;
    uint32_t attempt;
    uint32_t partition;
    uint32_t records;
    uint32_t keys;
    uint32_t payload;
    uint32_t crc;
    uint32_t zero;
} runs_header; /* 48 bytes, little-endian */

#endif
