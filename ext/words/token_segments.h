/* Turns one *span*, a text between ASCII spaces or controls, into a token text, character by
 * character. No rule looks beyond a span.
 *
 * A *segment* is the text between two word boundaries. The boundaries are those of UAX #29, whose
 * rules are called WB1, WB2 and so on. As in ICU's root rules, Hangul syllables only join each
 * other. */
#ifndef ENGINE_TOKEN_SEGMENTS_H
#define ENGINE_TOKEN_SEGMENTS_H
#include "token_italics.h"

/* Placeholder in the output for a span that a dictionary must split. The span itself is kept as a
 * line of `deferred`. */
#define TOKEN_DEFERRED 3

typedef enum { CASE_KEEP, CASE_FOLD, CASE_LOWER, CASE_LOWER_TURKIC } token_case;

typedef struct {
    const word_rule *letters; /* the rule "marks" or "letters"; NULL for word boundaries */
    token_case letter_case;
    int keeps_numbers, has_dictionary, is_prose;
    elision_list elided_before, elided_after;
    int for_ngrams, ends_sentences; /* whether TOKEN_VISIBLE and TOKEN_BREAK are needed */
    int malformed;                  /* a text had bytes that are not UTF-8 */
    token_buffer out, deferred;
    token_buffer normal, parts, lowered, upright; /* scratch space */
    uint16_t direct[DIRECT_CODES];
} tokenizer;

static inline void put_mark(tokenizer *self, uint8_t mark) { buffer_put(&self->out, &mark, 1); }

/* Append a text to the output, with its case changed as `letter_case` requires. */
static void put_cased(tokenizer *self, const uint8_t *at, const uint8_t *end) {
    token_buffer *out = &self->out, *lowered = &self->lowered;
    size_t size = (size_t)(end - at), before = out->used;
    if (self->letter_case == CASE_KEEP) {
        buffer_put(out, at, size);
    } else if (self->letter_case == CASE_FOLD) {
        while (at < end) {
            uint32_t code = next_code(&at, end);
            buffer_put_code(out, properties_of(self->direct, code) & IS_LETTER ? letter_fold(code) : code);
        }
    } else {
        uint32_t all = put_lower(self->direct, at, end, self->letter_case == CASE_LOWER_TURKIC, out);
        if (usually(!(all & MAY_COMPOSE)) || self->letters || out->failed) return;
        lowered->used = 0; /* some marks compose only with the small letter */
        buffer_put(lowered, out->bytes + before, out->used - before);
        out->used = before;
        normalize(self->direct, lowered->bytes, lowered->bytes + lowered->used, &self->parts, out);
    }
}

/* Append a segment to the output as a word, if it is one. Otherwise append a mark if n-grams need
 * one. `all` is the union of the properties of the segment's characters. */
static void put_segment(tokenizer *self, const uint8_t *at, const uint8_t *end, uint32_t all) {
    if (all & IS_LETTER || (all & IS_NUMBER && self->keeps_numbers)) {
        while (end - at > 3 && text_ends_with_joiner(end)) end -= 3;
        put_cased(self, at, end);
        put_mark(self, 0);
    } else if (self->for_ngrams) {
        int breaks = all & IS_NUMBER || (all & ENDS_SENTENCE && self->ends_sentences);
        put_mark(self, breaks ? TOKEN_BREAK : TOKEN_VISIBLE);
    }
}

/* --- word boundaries -------------------------------------------------------------------------- */

#define KINDS(kind) (1u << KIND_##kind)
#define ANY_LETTER (KINDS(LETTER) | KINDS(HEBREW))
#define ALPHANUMERIC (ANY_LETTER | KINDS(NUMERIC))
#define IGNORED (KINDS(EXTEND) | KINDS(ZWJ))

/* For each kind of character, the set of kinds that may follow it in the same segment. These are
 * the rules WB5, WB7a, WB8 to WB10, WB13 to WB13b and WB15. */
static const uint32_t joins_after[KIND_MASK + 1] = {
    [KIND_LETTER] = ALPHANUMERIC | KINDS(CONNECTOR),
    [KIND_HEBREW] = ALPHANUMERIC | KINDS(CONNECTOR) | KINDS(APOSTROPHE),
    [KIND_NUMERIC] = ALPHANUMERIC | KINDS(CONNECTOR),
    [KIND_KATAKANA] = KINDS(KATAKANA) | KINDS(CONNECTOR),
    [KIND_CONNECTOR] = ALPHANUMERIC | KINDS(KATAKANA) | KINDS(CONNECTOR),
    [KIND_HANGUL] = KINDS(HANGUL),
    [KIND_REGION] = KINDS(REGION),
};

/* Return the set of kinds that continue a segment after a character of the kind `before` and one of
 * the kind `middle`, as "t" does in "don't". These are the rules WB6, WB7, WB7b, WB7c, WB11 and
 * WB12. */
static inline uint32_t joins_across(uint32_t before, uint32_t middle) {
    const uint32_t both = KINDS(APOSTROPHE) | KINDS(MID_BOTH);
    if (1u << before & ANY_LETTER && 1u << middle & (both | KINDS(MID_LETTER))) return ANY_LETTER;
    if (before == KIND_NUMERIC && 1u << middle & (both | KINDS(MID_NUMBER))) return KINDS(NUMERIC);
    return before == KIND_HEBREW && middle == KIND_QUOTE ? KINDS(HEBREW) : 0;
}

/* Return 1 << kind for the first character of a text that rule WB4 does not ignore, or 0 if there
 * is none. */
static uint32_t next_kind(const tokenizer *self, const uint8_t *at, const uint8_t *end) {
    while (at < end) {
        uint32_t bit = 1u << (properties_of(self->direct, next_code(&at, end)) & KIND_MASK);
        if (!(bit & IGNORED)) return bit;
    }
    return 0;
}

typedef enum { SPAN_DONE, SPAN_NOT_NORMAL, SPAN_NEEDS_DICTIONARY } span_result;

/* Append the segments of a span. Stops early if the span must first be normalized or split by a
 * dictionary; the caller then discards the partial output. `is_normal` means that the span is
 * already normalized. */
static span_result put_segments(tokenizer *self, const uint8_t *at, const uint8_t *end, int is_normal) {
    const uint8_t *begin = at;
    uint32_t all = 0, last = 0;            /* properties of the segment, and of its last character */
    uint32_t kind = KIND_OTHER, joins = 0; /* of its last character that is not ignored */
    while (at < end) {
        const uint8_t *here = at;
        uint32_t code = next_code(&at, end), properties = properties_of(self->direct, code);
        uint32_t next = properties & KIND_MASK, across = 0;
        if (rarely(may_need_nfc(last, properties) || next == KIND_INVISIBLE || code == REPLACEMENT) &&
            !is_normal)
            return SPAN_NOT_NORMAL;
        if (rarely(is_curly_quote(code)) && self->is_prose) return SPAN_NOT_NORMAL;
        if (rarely(properties & IN_DICTIONARY) && self->has_dictionary)
            return is_normal ? SPAN_NEEDS_DICTIONARY : SPAN_NOT_NORMAL;
        if (1u << next & IGNORED) {
            joins &= ~KINDS(HANGUL);
        } else {
            if ((across = joins_across(kind, next))) across &= next_kind(self, at, end);
            int is_joined = joins >> next & 1 || across;
            if (!is_joined && !((last & KIND_MASK) == KIND_ZWJ && properties & IS_PICTURE)) {
                if (begin < here) put_segment(self, begin, here, all);
                begin = next == KIND_SPACE ? at : here;
                all = 0;
                if (next == KIND_SPACE) put_segment(self, at, at, 0);
            }
            joins = across ? across : next == KIND_REGION && is_joined ? 0 : joins_after[next];
            kind = next;
        }
        all |= last = properties;
    }
    if (begin < end) put_segment(self, begin, end, all);
    return SPAN_DONE;
}

/* --- the other rules -------------------------------------------------------------------------- */

/* Append the words of a span by the rule "marks" or "letters". */
static void put_letter_runs(tokenizer *self, const uint8_t *at, const uint8_t *end) {
    const uint8_t *begin = NULL;
    while (at < end) {
        const uint8_t *here = at;
        uint8_t bytes[4] = {0};
        uint32_t code = next_code(&at, end);
        letter_encode(bytes, code);
        if (word_bytes(begin ? self->letters : &rule_letters, bytes)) {
            begin = begin ? begin : here;
            continue;
        }
        if (begin) put_segment(self, begin, here, IS_LETTER);
        put_segment(self, here, at, properties_of(self->direct, code) & ENDS_SENTENCE);
        begin = NULL;
    }
    if (begin) put_segment(self, begin, end, IS_LETTER);
}

/* --- spans ------------------------------------------------------------------------------------ */

static void check_utf8(tokenizer *self, const uint8_t *at, const uint8_t *end) {
    for (const uint8_t *here; (here = at) < end;)
        self->malformed |= next_code(&at, end) == REPLACEMENT && at - here == 1;
}

static void put_span(tokenizer *self, const uint8_t *at, const uint8_t *end) {
    size_t before = self->out.used;
    token_buffer *normal = &self->normal;
    if (usually(!self->letters && put_segments(self, at, end, 0) == SPAN_DONE)) return;
    check_utf8(self, at, end);
    if (self->letters) return put_letter_runs(self, at, end);
    self->out.used = before;
    normal->used = 0;
    normalize(self->direct, at, end, &self->parts, normal);
    if (self->is_prose) simplify_typography(normal);
    if (!normal->used || put_segments(self, normal->bytes, normal->bytes + normal->used, 1) == SPAN_DONE)
        return;
    self->out.used = before;
    put_mark(self, TOKEN_DEFERRED);
    buffer_put(&self->deferred, normal->bytes, normal->used);
    buffer_put(&self->deferred, "\n", 1);
}

/* Append the token text from `at` to `end`, and replace each TOKEN_DEFERRED in it by the words of
 * the next deferred span. `segments` has these spans as the dictionary has split them: a tab
 * follows each segment, and the segment "\n" ends each span. */
static void put_deferred(tokenizer *self, const uint8_t *at, const uint8_t *end,
                         const uint8_t *segments, const uint8_t *segments_end) {
    for (const uint8_t *mark; (mark = memchr(at, TOKEN_DEFERRED, (size_t)(end - at))); at = mark + 1) {
        buffer_put(&self->out, at, (size_t)(mark - at));
        uint32_t all = 0;
        for (const uint8_t *begin = segments; segments < segments_end && *segments != '\n';) {
            uint32_t properties = properties_of(self->direct, next_code(&segments, segments_end));
            all |= properties;
            if ((properties & KIND_MASK) != KIND_SPACE) continue;
            if (segments[-1] == '\t') put_segment(self, begin, segments - 1, all);
            begin = segments;
            all = 0;
        }
        segments += segments_end - segments >= 2 ? 2 : 0;
    }
    buffer_put(&self->out, at, (size_t)(end - at));
}

#endif
