/* Writing an n-gram table as one section of a run file, in the format of word_section.h. */
#ifndef ENGINE_NGRAM_SECTION_H
#define ENGINE_NGRAM_SECTION_H
#include "ngram_records.h"
#include "ngram_sort.h"
#include "word_section.h"

/* With a group name of up to this many bytes, a key without long words always fits in a block. */
#define NGRAM_GROUP_NAME_MAX 8192

/* The sorted records of one partition. */
typedef struct {
    const uint32_t *records;
    size_t count;
    ngram_layout layout;
    const ranked_word *ranked;
    const ngram_vocabulary *vocabulary;
    /* The number of the *open* document, of which other sections may have a part, or UINT64_MAX. */
    uint64_t open_document;
} ngram_run;

/* A distinct n-gram. */
typedef struct {
    const ranked_word *words[NGRAM_SIZE_MAX];
    uint32_t count, documents;
    int is_open; /* it occurs in the open document */
} ngram_entry;

/* Combine the first records of a run into at most NGRAM_GROUP entries, and remove them from the run.
 * Returns the number of entries. */
SPECIALIZED size_t ngram_take_entries(ngram_run *run, ngram_entry *entries, int has_documents, size_t size) {
    const ngram_layout layout = run->layout;
    const size_t width = layout.width, tail = width - 2, count = run->count;
    const uint32_t *const records = run->records;
    /* For each series of equal n-grams: the running totals of records and of documents at its
     * end. */
    uint32_t ends[NGRAM_GROUP + 1] = {0}, documents[NGRAM_GROUP + 1] = {0}, seen = 0;
    size_t distinct = 0, at = 0;
    for (const uint32_t *record = records; at < count && distinct < NGRAM_GROUP; record += width) {
        const uint32_t *next = record + width; /* the log has room for one more record */
        uint64_t differs = load_eight(record + tail) ^ load_eight(next + tail);
        uint32_t is_last = (++at == count) | (differs >> layout.document_bits != 0);
        for (size_t field = layout.document_fields; field < tail; field++)
            is_last |= record[field] != next[field];
        ends[distinct + 1] = (uint32_t)at;
        if (has_documents) documents[distinct + 1] = seen += is_last | (record[0] != next[0]);
        distinct += is_last;
    }
    for (size_t i = 0; i < distinct; i++) {
        const uint32_t *last = records + (ends[i + 1] - 1) * width;
        for (size_t word = 0; word < size; word++)
            __builtin_prefetch(entries[i].words[word] = run->ranked + ngram_rank(last, &layout, word));
        entries[i].count = ends[i + 1] - ends[i];
        if (!has_documents) continue;
        entries[i].documents = documents[i + 1] - documents[i];
        entries[i].is_open = (last[0] & layout.document_mask) == run->open_document;
    }
    run->records += at * width;
    run->count -= at;
    return distinct;
}

/* Return the length of an n-gram in bytes. If one of its words is too long for a `ranked_word`, the
 * result is not exact, but at least RANKED_LONG. */
SPECIALIZED size_t ngram_entry_length(const ngram_entry *entry, size_t size) {
    size_t length = 0;
    for (size_t i = 0; i < size; i++) length += entry->words[i]->length + !!entry->words[i]->length;
    return length - 1;
}

/* Copy the text of an n-gram whose words all fit in a `ranked_word`. Up to 17 bytes after the text
 * are overwritten. */
SPECIALIZED void ngram_entry_copy(uint8_t *to, const ngram_entry *entry, size_t size) {
    for (size_t i = 0; i < size; i++) {
        size_t length = entry->words[i]->length;
        memcpy(to, entry->words[i], sizeof(ranked_word));
        to[length] = ' ';
        to += length + !!length;
    }
}

/* Fill `pieces` with the words of an n-gram and the spaces between them, and return the number of
 * pieces. The words may have any length. */
static size_t ngram_entry_pieces(const ngram_run *run, const ngram_entry *entry, size_t size,
                                 section_piece *pieces) {
    size_t count = 0;
    for (size_t i = 0; i < size && entry->words[i]->length; i++) {
        section_piece piece = {entry->words[i]->text, entry->words[i]->length};
        if (piece.length == RANKED_LONG) {
            const vocabulary_word *word = vocabulary_at(run->vocabulary, text_word(piece.text));
            piece = (section_piece){word->text, word->length};
        }
        if (i) pieces[count++] = (section_piece){(const uint8_t *)" ", 1};
        pieces[count++] = piece;
    }
    return count;
}

static __attribute__((noinline)) void
ngram_write_long(section_writer *writer, const ngram_run *run, const ngram_entry *entry, size_t size,
                 section_piece group, section_piece suffix, uint32_t count) {
    section_piece pieces[2 * NGRAM_SIZE_MAX + 1] = {group};
    size_t piece_count = 1 + ngram_entry_pieces(run, entry, size, pieces + 1);
    pieces[piece_count++] = suffix;
    section_pieces(writer, pieces, piece_count, count);
}

/* Write a record whose key is `group`, the n-gram and `suffix`, in this order. 16 bytes must be
 * readable at `suffix`, unless it is empty. */
SPECIALIZED void ngram_write(section_writer *writer, const ngram_run *run, const ngram_entry *entry,
                             section_piece group, section_piece suffix, uint32_t count, size_t size) {
    size_t length = ngram_entry_length(entry, size), key_length = group.length + length + suffix.length;
    writer->records++;
    if (rarely(length >= RANKED_LONG || suffix.length > 16 || group.length > NGRAM_GROUP_NAME_MAX)) {
        ngram_write_long(writer, run, entry, size, group, suffix, count);
        return;
    }
    uint8_t *to = put_uvarint(section_record(writer, key_length + 2 * COUNT_BYTES_MAX), key_length);
    if (group.length) to = (uint8_t *)memcpy(to, group.text, group.length) + group.length;
    ngram_entry_copy(to, entry, size);
    if (suffix.length) memcpy(to + length, suffix.text, 16);
    writer->used = (size_t)(put_uvarint(to + length + suffix.length, count) - writer->buffer);
}

/* Write each distinct n-gram of a run with its count. */
SPECIALIZED void ngram_write_counts(section_writer *writer, ngram_run run, size_t size) {
    const section_piece none = {NULL, 0};
    ngram_entry entries[NGRAM_GROUP];
    while (run.count) {
        const ngram_entry *end = entries + ngram_take_entries(&run, entries, 0, size);
        for (const ngram_entry *entry = entries; entry < end; entry++)
            ngram_write(writer, &run, entry, none, none, entry->count, size);
    }
}

/* Write one or two records for each distinct n-gram of a run: one with the number of whole
 * documents that have it, and one with its remaining occurrences. engine/storage/sorted_runs.py
 * describes their keys. */
SPECIALIZED void ngram_write_documents(section_writer *writer, ngram_run run, size_t size) {
    static const uint8_t further[16] = {RUNS_FURTHER_OCCURRENCES};
    const section_piece group = writer->keys->group, none = {NULL, 0};
    const section_piece suffixes[2] = {{further, 1}, writer->keys->document};
    ngram_entry entries[NGRAM_GROUP];
    while (run.count) {
        const ngram_entry *end = entries + ngram_take_entries(&run, entries, 1, size);
        for (const ngram_entry *entry = entries; entry < end; entry++) {
            uint32_t whole = entry->documents - (uint32_t)entry->is_open, rest = entry->count - whole;
            if (whole) ngram_write(writer, &run, entry, group, none, whole, size);
            if (rest) ngram_write(writer, &run, entry, group, suffixes[entry->is_open], rest, size);
        }
    }
}

/* Write all n-grams of a run with their counts as one key (RUNS_PACKED_WORDS). Returns 0, and
 * writes nothing, if they do not fit in a block. */
static int ngram_write_packed(section_writer *writer, ngram_run run, size_t size) {
    uint8_t packed[PAYLOAD_MAX], *to = packed;
    const size_t taken = writer->keys->group.length + 5 * COUNT_BYTES_MAX;
    ngram_entry entries[NGRAM_GROUP];
    *to++ = RUNS_PACKED_WORDS;
    while (run.count) {
        const ngram_entry *end = entries + ngram_take_entries(&run, entries, 1, size);
        for (const ngram_entry *entry = entries; entry < end; entry++) {
            section_piece pieces[2 * NGRAM_SIZE_MAX];
            size_t length = ngram_entry_length(entry, size), piece_count = 0;
            if (length >= RANKED_LONG) {
                piece_count = ngram_entry_pieces(&run, entry, size, pieces);
                length = pieces_length(pieces, piece_count);
            }
            if ((size_t)(to - packed) + length + taken > PAYLOAD_MAX) return 0;
            to = put_uvarint(to, length);
            if (piece_count)
                pieces_copy(to, pieces, piece_count);
            else
                ngram_entry_copy(to, entry, size);
            to = put_uvarint(put_uvarint(to + length, entry->count), entry->documents);
        }
    }
    section_pieces(writer, (section_piece[]){writer->keys->group, {packed, (size_t)(to - packed)}}, 2, 1);
    writer->records = 1;
    return 1;
}

/* Return how many of `count` sorted records are in partitions up to `partition`. */
static size_t ngram_count_up_to(const ngram_run *run, size_t count, uint32_t partition) {
    size_t low = 0;
    while (low < count) {
        size_t middle = (low + count) / 2;
        if (ngram_partition(run->records + middle * run->layout.width, &run->layout) <= partition)
            low = middle + 1;
        else
            count = middle;
    }
    return low;
}

/* Write all n-grams as one section at `offset` of `fd`, and clear the table, even if writing fails.
 * `parts` receives the position of each partition. Partitions are numbered from `header->partition`
 * on. `keys` is needed if the table counts documents. */
static count_result ngram_section_write(ngram_counter *counter, int fd, uint64_t offset,
                                        const runs_header *header, const section_keys *keys,
                                        section_part *parts) {
    ngram_log *log = &counter->log;
    uint32_t *records = log->ids + log->bytes / 2 / sizeof *records;
    size_t words, left = log->ngrams;
    const ranked_word *ranked = vocabulary_sort(&counter->vocabulary, &words);
    ngram_layout layout = ngram_counter_layout(counter, words, 0);
    uint32_t last_document = ngram_make_records(counter, layout, records);
    int is_open = layout.document_mask && keys->document.length && !counter->document_ended;
    ngram_sort((ngram_range){records, log->ids, records, left, layout.width - 2, layout.head_bits},
               &layout);
    section_writer writer = {.fd = fd,
                             .offset = offset,
                             .buffer = counter->buffer,
                             .room = sizeof counter->buffer,
                             .header = *header,
                             .keys = keys};
    ngram_run run = {records, 0, layout, ranked, &counter->vocabulary, is_open ? last_document : UINT64_MAX};
    for (uint32_t partition = 0; partition < counter->partitions; partition++) {
        section_part *part = parts + partition;
        *part = (section_part){.offset = writer.offset + writer.used};
        run.count = ngram_count_up_to(&run, left, partition);
        writer.header.partition = header->partition + partition;
        writer.records = 0;
        section_begin_block(&writer);
        if (!layout.document_mask) {
            SPECIALIZE_SIZE(counter->size, ngram_write_counts, &writer, run)
        } else if (!(keys->packs && run.count && ngram_write_packed(&writer, run, counter->size))) {
            SPECIALIZE_SIZE(counter->size, ngram_write_documents, &writer, run)
        }
        section_end_block(&writer);
        part->records = writer.records;
        part->length = writer.offset + writer.used - part->offset;
        run.records += run.count * layout.width;
        left -= run.count;
    }
    section_flush(&writer);
    ngram_counter_clear(counter);
    counter->error = writer.error;
    return writer.error ? COUNT_ERRNO : COUNT_DONE;
}

#endif
