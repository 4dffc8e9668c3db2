/* Writing an n-gram table as one section of a run file, in the format of word_section.h. */
#ifndef ENGINE_NGRAM_SECTION_H
#define ENGINE_NGRAM_SECTION_H
#include "ngram_records.h"
#include "ngram_sort.h"
#include "word_section.h"

/* Write an n-gram with a word that is too long for a ranked_word. */
static __attribute__((noinline)) void
ngram_write_long(section_writer *writer, const ngram_vocabulary *vocabulary,
                 const ranked_word *const *words, size_t size, uint32_t count) {
    section_piece pieces[2 * NGRAM_SIZE_MAX];
    size_t piece_count = 2 * size - 1, length = size - 1;
    for (size_t i = 0; i < size; i++) {
        pieces[2 * i] = (section_piece){words[i]->text, words[i]->length};
        pieces[2 * i + 1] = (section_piece){(const uint8_t *)" ", 1};
        if (!words[i]->length) {
            const vocabulary_word *word = vocabulary_at(vocabulary, text_word(words[i]->text));
            pieces[2 * i] = (section_piece){word->text, word->length};
        }
        length += pieces[2 * i].length;
    }
    if (length + 2 * COUNT_BYTES_MAX > PAYLOAD_MAX) {
        section_huge(writer, pieces, piece_count, length, count);
        return;
    }
    uint8_t *to = put_uvarint(section_record(writer, length + 2 * COUNT_BYTES_MAX), length);
    for (size_t i = 0; i < piece_count; to += pieces[i++].length)
        memcpy(to, pieces[i].text, pieces[i].length);
    writer->used = (size_t)(put_uvarint(to, count) - writer->buffer);
}

SPECIALIZED void ngram_write(section_writer *writer, const ngram_vocabulary *vocabulary,
                             const ranked_word *const *words, uint32_t count, size_t size) {
    size_t length = size - 1, fit = 1;
    for (size_t i = 0; i < size; i++) {
        length += words[i]->length;
        fit &= words[i]->length != 0;
    }
    if (rarely(!fit)) {
        ngram_write_long(writer, vocabulary, words, size, count);
        return;
    }
    uint8_t *to = section_record(writer, size * sizeof **words + 2 * COUNT_BYTES_MAX);
    *to = (uint8_t)length; /* below 128 */
    for (size_t i = 0; i < size; i++) {
        size_t bytes = words[i]->length;
        memcpy(to + 1, words[i], sizeof **words);
        to += 1 + bytes;
        *to = ' ';
    }
    writer->used = (size_t)(put_uvarint(to, count) - writer->buffer);
}

/* The sorted records of one partition. */
typedef struct {
    const uint32_t *records;
    size_t count;
    ngram_layout layout;
    const ranked_word *ranked;
    const ngram_vocabulary *vocabulary;
} ngram_run;

/* Write each distinct record once, with its count, and add their number to `*keys`. */
SPECIALIZED void ngram_write_run(section_writer *writer, ngram_run run, uint64_t *keys, size_t size) {
    size_t width = run.layout.width;
    for (size_t at = 0, written = 0; at < run.count;) {
        uint32_t lasts[NGRAM_GROUP]; /* the index of the last of each series of equal records */
        const ranked_word *words[NGRAM_GROUP][NGRAM_SIZE_MAX];
        size_t distinct = 0;
        for (; at < run.count && distinct < NGRAM_GROUP; at++) {
            const uint32_t *record = run.records + at * width;
            lasts[distinct] = (uint32_t)at;
            distinct += at + 1 == run.count || ngram_before(record, record + width, width);
        }
        for (size_t i = 0; i < distinct; i++)
            for (size_t word = 0; word < size; word++) {
                uint32_t rank = ngram_rank(run.records + lasts[i] * width, &run.layout, word);
                __builtin_prefetch(words[i][word] = run.ranked + rank);
            }
        for (size_t i = 0; i < distinct; written = lasts[i++] + 1)
            ngram_write(writer, run.vocabulary, words[i], (uint32_t)(lasts[i] + 1 - written), size);
        *keys += distinct;
    }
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

/* Write all n-grams and clear the table, also if writing fails. Fills one part per partition. */
static count_result ngram_section_write(ngram_counter *counter, int fd, uint64_t offset,
                                        const runs_header *header, section_part *parts) {
    ngram_log *log = &counter->log;
    uint32_t *records = log->ids + log->bytes / 2 / sizeof *records;
    size_t words, left = log->ngrams;
    const ranked_word *ranked = vocabulary_sort(&counter->vocabulary, &words);
    ngram_layout layout = ngram_layout_for(counter->size, words, counter->partitions);
    ngram_make_records(counter, layout, records);
    ngram_sort((ngram_range){records, log->ids, records, left, layout.width - 2, layout.head_bits},
               &layout);
    section_writer writer = {.fd = fd,
                             .offset = offset,
                             .buffer = counter->buffer,
                             .room = sizeof counter->buffer,
                             .header = *header};
    ngram_run run = {records, 0, layout, ranked, &counter->vocabulary};
    for (uint32_t partition = 0; partition < counter->partitions; partition++) {
        section_part *part = parts + partition;
        *part = (section_part){.offset = writer.offset + writer.used};
        run.count = ngram_count_up_to(&run, left, partition);
        writer.header.partition = partition;
        section_begin_block(&writer);
        SPECIALIZE(counter->size, ngram_write_run, &writer, run, &part->records)
        section_end_block(&writer);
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
