/* Writes a table of words as one section of a run file: for each partition, blocks of the kind
 * RUNS_KIND_COUNTS with its words in sorted order.
 *
 * engine/storage/sorted_runs.py documents the format. Blocks are built in the counter's buffer and
 * written to the file about a megabyte at a time. Only a record that fills more than a block by
 * itself goes from the arena straight to the file, so a word of any length takes no memory to
 * write. */
#ifndef ENGINE_WORD_SECTION_H
#define ENGINE_WORD_SECTION_H
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>

#include "crc32c.h"
#include "run_format.h"
#include "word_counter.h"
#include "word_sort.h"

#define COUNT_BYTES_MAX 10  /* of a 64-bit uvarint */
#define RECORD_SHORT_MAX (1 + 16 + COUNT_BYTES_MAX)
#define PAYLOAD_MAX (RUNS_BLOCK_BYTES - sizeof(runs_header))

typedef struct {
    const uint8_t *text;
    size_t length;
} section_piece;

/* What a table that counts documents adds to its words to form the keys of a run file, which
 * engine/storage/sorted_runs.py describes. Both pieces must be followed by 16 readable bytes. */
typedef struct {
    section_piece group;    /* comes before each word */
    /* Follows each word of the current document, if other sections may have a part of that
     * document. Otherwise it is empty. */
    section_piece document;
    int packs;              /* the words may be written as one key, if they fit into a block */
} section_keys;

typedef struct {
    int fd;
    uint64_t offset; /* file offset at which buffer[0] will be written */
    uint8_t *buffer;
    size_t room;  /* bytes of the buffer that may be used */
    size_t used;  /* bytes of the buffer that are filled */
    size_t block; /* where the block being built begins */
    runs_header header;
    const section_keys *keys; /* NULL unless the table counts documents */
    uint64_t records;
    int error; /* errno of the first failure; nothing is written after it */
} section_writer;

/* File position of each partition of a section. */
typedef struct {
    uint64_t offset, length, records;
} section_part;

static void section_put(section_writer *writer, const uint8_t *bytes, size_t size) {
    while (size && !writer->error) {
        ssize_t put = pwrite(writer->fd, bytes, size, (off_t)writer->offset);
        if (put > 0) {
            bytes += put;
            size -= (size_t)put;
            writer->offset += (uint64_t)put;
        } else if (put == 0 || errno != EINTR) {
            writer->error = put == 0 ? EIO : errno;
        }
    }
}

static void section_flush(section_writer *writer) {
    section_put(writer, writer->buffer, writer->used);
    writer->used = writer->block = 0;
}

static void section_begin_block(section_writer *writer) {
    if (writer->room - writer->used < RUNS_BLOCK_BYTES) section_flush(writer);
    writer->block = writer->used;
    writer->used += sizeof(runs_header);
    writer->header.records = 0;
}

/* Finish the current block. If it has no records, remove it from the buffer. */
static void section_end_block(section_writer *writer) {
    runs_header *header = &writer->header;
    uint8_t *block = writer->buffer + writer->block;
    if (!header->records) {
        writer->used = writer->block;
        return;
    }
    header->payload = (uint32_t)(writer->used - writer->block - sizeof *header);
    header->crc = 0;
    memcpy(block, header, sizeof *header);
    header->crc = crc32c(0, block, sizeof *header + header->payload);
    memcpy(block, header, sizeof *header);
}

static uint8_t *put_uvarint(uint8_t *to, uint64_t value) {
    for (; value > 127; value >>= 7) *to++ = (uint8_t)(value | 128);
    *to++ = (uint8_t)value;
    return to;
}

/* Return where to write one more record of up to `size` bytes. Begins a new block if the current
 * one lacks the room. */
static uint8_t *section_record(section_writer *writer, size_t size) {
    if (rarely(writer->used - writer->block + size > RUNS_BLOCK_BYTES)) {
        section_end_block(writer);
        section_begin_block(writer);
    }
    writer->header.records++;
    return writer->buffer + writer->used;
}

static void section_short(section_writer *writer, const short_slot *slot) {
    uint8_t *record = section_record(writer, RECORD_SHORT_MAX);
    uint64_t key = text_order(slot->key);
    size_t length = key_length(key);
    record[0] = (uint8_t)length;
    memcpy(record + 1, &key, 8);
    writer->used = (size_t)(put_uvarint(record + 1 + length, slot->count) - writer->buffer);
}

/* Write a record that is too large for a normal block, as a block of its own. Its key has `length`
 * bytes, and is the concatenation of `pieces`. */
static void section_huge(section_writer *writer, const section_piece *pieces, size_t piece_count,
                         size_t length, uint64_t count) {
    uint8_t before[COUNT_BYTES_MAX], behind[COUNT_BYTES_MAX];
    size_t before_size = (size_t)(put_uvarint(before, length) - before);
    size_t behind_size = (size_t)(put_uvarint(behind, count) - behind);
    section_end_block(writer);
    section_flush(writer);
    runs_header header = writer->header;
    header.records = 1;
    header.payload = (uint32_t)(before_size + length + behind_size);
    header.crc = 0;
    uint32_t crc = crc32c(0, (const uint8_t *)&header, sizeof header);
    crc = crc32c(crc, before, before_size);
    for (size_t i = 0; i < piece_count; i++) crc = crc32c(crc, pieces[i].text, pieces[i].length);
    header.crc = crc32c(crc, behind, behind_size);
    section_put(writer, (const uint8_t *)&header, sizeof header);
    section_put(writer, before, before_size);
    for (size_t i = 0; i < piece_count; i++) section_put(writer, pieces[i].text, pieces[i].length);
    section_put(writer, behind, behind_size);
    section_begin_block(writer);
}

static inline size_t pieces_length(const section_piece *pieces, size_t piece_count) {
    size_t length = 0;
    for (size_t i = 0; i < piece_count; i++) length += pieces[i].length;
    return length;
}

/* Copy the concatenation of `pieces`, and return its end. */
static inline uint8_t *pieces_copy(uint8_t *to, const section_piece *pieces, size_t piece_count) {
    for (size_t i = 0; i < piece_count; to += pieces[i++].length)
        if (pieces[i].length) memcpy(to, pieces[i].text, pieces[i].length);
    return to;
}

/* Write a record whose key is the concatenation of `pieces`. */
static inline __attribute__((always_inline)) void
section_pieces(section_writer *writer, const section_piece *pieces, size_t piece_count, uint64_t count) {
    size_t length = pieces_length(pieces, piece_count), size = length + 2 * COUNT_BYTES_MAX;
    if (rarely(size > PAYLOAD_MAX)) {
        section_huge(writer, pieces, piece_count, length, count);
        return;
    }
    uint8_t *to = pieces_copy(put_uvarint(section_record(writer, size), length), pieces, piece_count);
    writer->used = (size_t)(put_uvarint(to, count) - writer->buffer);
}

/* Write a record whose key is the first `size` bytes of three concatenated pieces. Returns its end,
 * or `to` if `count` is 0, which discards the record. The pieces must total less than 128 bytes.
 * They are copied 16 bytes at a time, so both they and `to` need slack. */
static inline uint8_t *section_small(uint8_t *to, const section_piece *pieces, size_t size, uint64_t count) {
    uint8_t *at = to;
    *at++ = (uint8_t)size;
    for (int i = 0; i < 3; at += pieces[i++].length)
        for (size_t done = 0; !done || done < pieces[i].length; done += 16)
            memcpy(at + done, pieces[i].text + done, 16);
    at = put_uvarint(to + 1 + size, count);
    return count ? at : to;
}

/* Write the records of a word whose documents were counted: one with the number of whole documents
 * that have the word, and one with its remaining occurrences. A record with the count 0 is left
 * out. `count` is the packed count of the word's slot (word_table.h). */
static void section_documents(section_writer *writer, section_piece word, uint64_t count) {
    static const uint8_t further[16] = {RUNS_FURTHER_OCCURRENCES};
    const section_keys *keys = writer->keys;
    int is_open = count & IN_CURRENT_DOCUMENT && keys->document.length;
    uint64_t whole = (count >> OCCURRENCE_BITS & DOCUMENTS_MAX) - (uint64_t)is_open;
    uint64_t rest = (count & (ONE_DOCUMENT - 1)) - whole;
    section_piece pieces[3] = {keys->group, word, is_open ? keys->document : (section_piece){further, 1}};
    size_t size = pieces[0].length + word.length;
    writer->records += whole && rest;
    if (usually(word.length <= 16 && size + pieces[2].length < 128)) {
        /* Both records are written, and those with a count are kept: no jump depends on the word. */
        uint8_t *to = section_record(writer, 2 * (128 + COUNT_BYTES_MAX) + 16);
        to = section_small(to, pieces, size, whole);
        to = section_small(to, pieces, size + pieces[2].length, rest);
        writer->header.records += whole && rest;
        writer->used = (size_t)(to - writer->buffer);
        return;
    }
    if (whole) section_pieces(writer, pieces, 2, whole);
    if (rest) section_pieces(writer, pieces, 3, rest);
}

static void section_short_documents(section_writer *writer, const short_slot *slot) {
    uint64_t key[2] = {text_order(slot->key)};
    section_documents(writer, (section_piece){(const uint8_t *)key, key_length(key[0])}, slot->count);
}

static void section_long(section_writer *writer, const long_slot *slot) {
    uint8_t room[16];
    section_piece word;
    word.text = long_text(slot, room, &word.length);
    if (writer->keys)
        section_documents(writer, word, slot->count);
    else
        section_pieces(writer, &word, 1, slot->count);
}

/* Write all words of a partition with their counts as one key (RUNS_PACKED_WORDS). Returns 0, and
 * writes nothing, if they do not fit in a block. */
static int section_packed(section_writer *writer, const short_slot *shorts, const short_slot *shorts_end,
                          const long_slot *longs, const long_slot *longs_end) {
    uint8_t packed[PAYLOAD_MAX + 16], room[16], *to = packed;
    const size_t taken = writer->keys->group.length + 5 * COUNT_BYTES_MAX;
    *to++ = RUNS_PACKED_WORDS;
    while (shorts < shorts_end || longs < longs_end) {
        const uint8_t *word = room;
        uint64_t count;
        size_t length;
        if (longs < longs_end && (shorts == shorts_end || shorts->key > longs->first)) {
            word = long_text(longs, room, &length);
            count = longs++->count;
        } else {
            uint64_t key = text_order(shorts->key);
            memcpy(room, &key, sizeof key);
            length = key_length(key);
            count = shorts++->count;
        }
        if (rarely((size_t)(to - packed) + length + taken > PAYLOAD_MAX)) return 0;
        to = put_uvarint(to, length);
        length <= 8 ? memcpy(to, word, 8) : memcpy(to, word, length);
        to = put_uvarint(to + length, count & (ONE_DOCUMENT - 1));
        to = put_uvarint(to, count >> OCCURRENCE_BITS & DOCUMENTS_MAX);
    }
    section_pieces(writer, (section_piece[]){writer->keys->group, {packed, (size_t)(to - packed)}}, 2, 1);
    writer->records = 1;
    return 1;
}

/* Write one partition: merge its short and long words. A short word that is a prefix of a long one
 * comes first. */
static void section_partition(section_writer *writer, const short_slot *shorts, size_t short_count,
                              const long_slot *longs, size_t long_count) {
    const short_slot *shorts_end = shorts + short_count;
    const long_slot *longs_end = longs + long_count;
    const int packs = writer->keys && writer->keys->packs && short_count + long_count;
    section_begin_block(writer);
    if (packs && section_packed(writer, shorts, shorts_end, longs, longs_end))
        shorts = shorts_end, longs = longs_end;
    while (shorts < shorts_end || longs < longs_end) {
        if (longs < longs_end && (shorts == shorts_end || shorts->key > longs->first))
            section_long(writer, longs++);
        else if (writer->keys)
            section_short_documents(writer, shorts++);
        else
            section_short(writer, shorts++);
    }
    section_end_block(writer);
}

/* Write all words as one section at `offset` of `fd`, and clear the table, even if writing fails.
 * `parts` receives the position of each partition. Partitions are numbered from `header->partition`
 * on. `keys` is needed if the table counts documents. */
__attribute__((unused))
static count_result section_write(word_counter *counter, int fd, uint64_t offset,
                                  const runs_header *header, const section_keys *keys,
                                  section_part *parts) {
    uint32_t partitions = counter->partitions;
    sorted_words sorted = {.short_ends = calloc(2 * (size_t)partitions, sizeof(size_t))};
    if (!sorted.short_ends) return COUNT_NO_MEMORY;
    sorted.long_ends = sorted.short_ends + partitions;
    sort_shorts(&counter->table, partitions, &sorted);
    sort_longs(&counter->table, partitions, &sorted);
    section_writer writer = {.fd = fd,
                             .offset = offset,
                             .buffer = counter->buffer,
                             .room = counter->buffer_bytes - TEXT_SLACK,
                             .header = *header,
                             .keys = counter->table.stamp ? keys : NULL};
    size_t short_begin = 0, long_begin = 0;
    for (uint32_t partition = 0; partition < partitions; partition++) {
        size_t shorts = sorted.short_ends[partition] - short_begin;
        size_t longs = sorted.long_ends[partition] - long_begin;
        parts[partition].offset = writer.offset + writer.used;
        writer.header.partition = header->partition + partition;
        writer.records = shorts + longs;
        section_partition(&writer, sorted.shorts + short_begin, shorts, sorted.longs + long_begin,
                          longs);
        parts[partition].length = writer.offset + writer.used - parts[partition].offset;
        parts[partition].records = writer.records;
        short_begin += shorts;
        long_begin += longs;
    }
    section_flush(&writer);
    free(sorted.short_ends);
    word_counter_clear(counter);
    counter->error = writer.error;
    return writer.error ? COUNT_ERRNO : COUNT_DONE;
}

#endif
