/* Select the lines that contain a literal: probes skip text, and the automaton checks candidates.
 * The automaton reads no byte twice, so the time is linear in the size of the text. */
#ifndef ENGINE_LINE_FILTER_H
#define ENGINE_LINE_FILTER_H
#include "line_automaton.h"
#include "line_probes.h"

typedef struct {
    line_automaton automaton;
    line_probes probes;
} line_filter;

/* Fill a zeroed filter. The literals are sorted, none is a prefix of another, and none has a line
 * feed before its last byte. Returns 0 if memory is lacking. */
static int line_filter_build(line_filter *filter, const line_literal *literals, size_t count,
                             int ignore_case) {
    line_probes_build(&filter->probes, literals, count, ignore_case);
    return line_automaton_build(&filter->automaton, literals, count, ignore_case);
}

static void line_filter_free(line_filter *filter) { free(filter->automaton.next); }

/* Append the line that holds text[at] at *out, and return where the line ends. */
static inline size_t line_copy(const uint8_t *text, size_t size, size_t at, uint8_t **out) {
    const uint8_t *feed = memchr(text + at, '\n', size - at);
    size_t end = feed ? (size_t)(feed - text) + 1 : size;
    while (at && text[at - 1] != '\n') at--;
    memcpy(*out, text + at, end - at);
    *out += end - at;
    return end;
}

/* Copy the selected lines to `selected`, which has room for the text. Returns their size. */
static size_t line_select(const line_filter *filter, line_scan *scan, const uint8_t *text,
                          size_t size, uint8_t *selected) {
    const uint32_t *next = filter->automaton.next, root = filter->automaton.root;
    const uint16_t *class_of = filter->automaton.class_of;
    const size_t margin = LINE_BLOCK + LINE_REACH;
    const size_t limit = filter->probes.count && size > margin ? size - margin : 0;
    uint8_t *out = selected;
    size_t at = 0; /* matches that start before it are done */
    while (at < size) {
        size_t block = at;
        uint64_t candidates = at < limit ? scan(&filter->probes, text, &block, limit) : 0;
        /* The automaton stops at its root if probes can take over, otherwise only at a match. */
        const uint32_t stop = candidates ? root : LINE_MATCH;
        const size_t end = candidates ? block + LINE_BLOCK : block;
        for (candidates += !candidates; candidates; candidates &= candidates - 1) {
            size_t start = block + (size_t)__builtin_ctzll(candidates);
            if (start < at) continue;
            uint32_t state = root;
            at = start;
            do state = next[state + class_of[text[at++]]];
            while (state > stop && at < size);
            if (state == LINE_MATCH) at = line_copy(text, size, at - 1, &out);
        }
        if (at < end) at = end;
    }
    return (size_t)(out - selected);
}

#endif
