/* Counting the words of a range of a file or of a text in memory, chunk by chunk, cut outside runs of
 * word characters. */
#ifndef ENGINE_WORD_READER_H
#define ENGINE_WORD_READER_H
#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "word_counter.h"

/* Words of a progress page; engine/mapreduce/progress.py. */
enum { PAGE_BEAT = 0, PAGE_OFFSET = 5, PAGE_BYTES = 6, PAGE_KEYS = 7, PAGE_WORDS = 16 };

/* Bytes read at a time to find out whether a range begins inside a word. */
#define LOOK_BACK_FIRST 64
#define LOOK_BACK_NEXT ((size_t)64 << 10)

/* The state of one call. The buffer holds `have` bytes of the file, from `base` of the file, at
 * `lead` of the buffer. */
typedef struct {
    int fd;
    const uint8_t *source; /* if not NULL: the text in memory that stands for the file */
    uint64_t end;  /* words that begin before are counted */
    uint64_t size; /* of the file */
    uint64_t base;
    size_t lead, have;
    int torn;       /* what is at `base` continues a word that began before */
    int ended;      /* no more can be read */
    uint64_t *page; /* or NULL */
} word_reader;

/* Keep only what the buffer holds from `from` of the text on. It is moved to where the next read
 * goes to an address that is a multiple of 64: the kernel's copy takes four times as long when
 * source (often the beginning of a page) and target differ by a few bytes modulo 4096. */
static void word_reader_keep(word_reader *reader, word_counter *counter, size_t from) {
    size_t have = reader->have - from, lead = -have & 63;
    memmove(counter->buffer + lead, counter->buffer + reader->lead + from, have);
    reader->base += from;
    reader->lead = lead;
    reader->have = have;
}

/* Copy up to `want` bytes from offset `at`, like pread. A text in memory is copied too, because
 * counting folds it in place and reads TEXT_SLACK beyond it. */
static ssize_t word_reader_read(const word_reader *reader, uint8_t *to, size_t want, uint64_t at) {
    if (!reader->source) return pread(reader->fd, to, want, (off_t)at);
    if (want > reader->size - at) want = (size_t)(reader->size - at);
    memcpy(to, reader->source + at, want);
    return (ssize_t)want;
}

/* Read more behind what is there: a chunk, or beyond `end` just enough to end the last word. */
static count_result word_reader_fill(word_reader *reader, word_counter *counter) {
    uint64_t at = reader->base + reader->have;
    uint64_t wanted = TEXT_SLACK + (at < reader->end ? reader->end - at : reader->have);
    size_t want = wanted < counter->chunk ? (size_t)wanted : counter->chunk;
    size_t used = reader->lead + reader->have;
    if (!word_counter_room(counter, used + want)) return COUNT_NO_MEMORY;
    ssize_t got;
    do {
        got = word_reader_read(reader, counter->buffer + used, want, at);
    } while (got < 0 && errno == EINTR);
    if (got < 0) {
        counter->error = errno;
        return COUNT_ERRNO;
    }
    reader->have += (size_t)got;
    reader->ended = got == 0 || at + (uint64_t)got >= reader->size;
    memset(counter->buffer + used + (size_t)got, 0, TEXT_SLACK);
    return COUNT_DONE;
}

/* Handle a buffer that is a single run of word characters: drop bytes that belong to no word that
 * begins here, and refuse a word that is too long. */
static count_result word_reader_endless(word_reader *reader, word_counter *counter) {
    const uint8_t *text = counter->buffer + reader->lead;
    size_t skipped = text_skip(counter->rule, text, reader->have, reader->torn);
    if (skipped) word_reader_keep(reader, counter, skipped);
    if (reader->have > WORD_BYTES_MAX + UTF8_REACH) {
        counter->stop = reader->base;
        return COUNT_TOO_LONG;
    }
    return COUNT_DONE;
}

/* Count what lies before `cut` and move the rest to the front. */
static count_result word_reader_count(word_reader *reader, word_counter *counter, size_t cut) {
    uint64_t base = reader->base;
    uint8_t *text = counter->buffer + reader->lead;
    count_result result = counter->count_text_words(counter, text, cut, reader->torn,
                                                    (size_t)(reader->end - base));
    if (result != COUNT_DONE) {
        counter->stop += base;
        return result;
    }
    word_reader_keep(reader, counter, cut);
    reader->torn = 0;
    return COUNT_DONE;
}

/* Report on the progress page that all before `done` is counted. */
static void word_reader_report(word_reader *reader, const word_counter *counter, uint64_t *reported,
                               uint64_t done) {
    uint64_t *page = reader->page;
    if (done > reader->end) done = reader->end;
    uint64_t more = done > *reported ? done - *reported : 0;
    *reported += more;
    if (!page) return;
    page[PAGE_OFFSET] = *reported;
    page[PAGE_BYTES] += more;
    page[PAGE_KEYS] = word_table_keys(&counter->table);
    __atomic_store_n(&page[PAGE_BEAT], page[PAGE_BEAT] + 1, __ATOMIC_RELEASE);
}

static count_result
word_reader_run(word_reader *reader, word_counter *counter, uint64_t start, uint64_t *done) {
    uint64_t reported = start;
    for (;;) {
        size_t before = reader->have > UTF8_REACH + 1 ? reader->have - (UTF8_REACH + 1) : 0;
        count_result result = word_reader_fill(reader, counter);
        if (result != COUNT_DONE) return result;
        const uint8_t *text = counter->buffer + reader->lead;
        size_t cut = reader->ended ? reader->have : text_last_cut(counter->rule, text, before, reader->have);
        if (cut > before || reader->ended)
            result = word_reader_count(reader, counter, cut);
        else
            result = word_reader_endless(reader, counter);
        *done = result == COUNT_FULL ? counter->stop : reader->base;
        word_reader_report(reader, counter, &reported, *done);
        if (result != COUNT_DONE || reader->ended || reader->base >= reader->end) return result;
        if (counter->words >> (WORD_COUNT_BITS - 1)) return COUNT_FULL; /* a count might overflow */
    }
}

/* Find out what is at `start`: where the first character at or behind it begins (reader->base), and
 * whether that continues a word (reader->torn). This depends on the character before it or, if that is
 * a mark or a joiner, on earlier ones. */
static count_result word_reader_begin(word_reader *reader, word_counter *counter, uint64_t start) {
    uint8_t *text = counter->buffer;
    size_t window = LOOK_BACK_FIRST;
    reader->base = start;
    for (uint64_t known = start; known; window = LOOK_BACK_NEXT) {
        size_t at = known < window ? (size_t)known : window;
        uint64_t base = known - at;
        ssize_t got = utf8_read(reader->fd, text, at + UTF8_REACH, base);
        if (got < 0) {
            counter->error = errno;
            return COUNT_ERRNO;
        }
        memset(text + got, 0, TEXT_SLACK);
        if (known == start) {
            at = utf8_boundary(text, at);
            reader->base = base + at;
        }
        while (at > UTF8_REACH || (at && !base)) {
            size_t lead = at - 1;
            while ((text[lead] & 0xC0) == 0x80 && lead > 0 && at - lead <= UTF8_REACH) lead--;
            size_t bytes = word_bytes(counter->rule, text + lead);
            if (lead + bytes != at) return COUNT_DONE;
            reader->torn = letter_bytes(text + lead) != 0;
            if (reader->torn) return COUNT_DONE;
            at = lead;
        }
        known = base + at;
    }
    return COUNT_DONE;
}

/* Count the words from reader->base on. *done is where to continue after COUNT_FULL, and where the
 * word begins after COUNT_TOO_LONG. */
static count_result
word_reader_count_range(word_reader *reader, word_counter *counter, uint64_t start, uint64_t *done) {
    *done = reader->end;
    if (reader->base >= reader->end) return COUNT_DONE;
    counter->malformed = 0;
    count_result result = word_reader_run(reader, counter, start, done);
    counter->malformed_ranges += (uint64_t)counter->malformed;
    if (result == COUNT_DONE) *done = reader->end;
    if (result == COUNT_TOO_LONG) *done = counter->stop;
    return result;
}

/* Count the words of the open file that begin in [start, end); see engine/kernels/words.pyi. */
static count_result word_reader_count_file(word_counter *counter, int fd, uint64_t start,
                                           uint64_t end, uint64_t *page, uint64_t *done) {
    struct stat status;
    if (fstat(fd, &status)) {
        counter->error = errno;
        return COUNT_ERRNO;
    }
    uint64_t size = (uint64_t)status.st_size;
    if (end > size) end = size;
    *done = end;
    if (start >= end) return COUNT_DONE;
    word_reader reader = {.fd = fd, .end = end, .size = size, .page = page};
    count_result result = word_reader_begin(&reader, counter, start);
    return result == COUNT_DONE ? word_reader_count_range(&reader, counter, start, done) : result;
}

/* Count the words of text[start..size), which begins and ends outside of a word. */
static inline count_result word_reader_count_memory(word_counter *counter, const uint8_t *text,
                                                    size_t start, size_t size, uint64_t *done) {
    word_reader reader = {.source = text, .end = size, .size = size, .base = start};
    return word_reader_count_range(&reader, counter, start, done);
}

#endif
