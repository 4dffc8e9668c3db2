"""Find the words and n-grams of a text. `engine/kernels/tokens.pyi` has the details.

C headers do the work: token_scan.h is the fast path for ordinary text, token_segments.h applies
Unicode's word boundaries to all other text, and token_characters.h normalizes characters.
token_typography.h and token_italics.h implement the rule "prose", token_forms.h replaces words, for
example by their stems, and token_ngrams.h joins words into n-grams.
"""

from busy_flag cimport enter, leave
from libc.stdint cimport uint8_t, uint16_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memset

from engine.kernels.words import isa_levels


cdef extern from "token_scan.h" nogil:
    const char *C_UNICODE_VERSION "UNICODE_VERSION"
    const size_t TEXT_SLACK, C_ITALICS_REACH "ITALICS_REACH"
    const uint8_t TOKEN_DOCUMENT_END
    ctypedef struct word_rule:
        pass
    const word_rule rule_letters, rule_marks
    ctypedef struct token_buffer:
        uint8_t *bytes
        size_t used, capacity
        bint failed
    ctypedef enum token_case:
        pass
    ctypedef enum token_vectors:
        VECTORS_NONE
        VECTORS_PORTABLE
        VECTORS_AVX2
    const size_t ELISIONS_MAX, ELISION_BYTES_MAX
    ctypedef struct elision_list:
        uint64_t *keys
        size_t count
    ctypedef struct tokenizer:
        const word_rule *letters
        token_case letter_case
        bint keeps_numbers, has_dictionary, for_ngrams, ends_sentences, malformed, is_prose
        elision_list elided_before, elided_after
        token_buffer out, deferred, normal, parts, lowered, upright
        uint16_t *direct

    bint buffer_room(token_buffer *, size_t more)
    void buffer_put(token_buffer *, const char *bytes, size_t size)
    void fill_properties(uint16_t *direct)
    void mark_typography(uint16_t *direct)
    size_t cut_outside_italics(const uint8_t *text, size_t start, size_t size)
    uint64_t elision_key(const uint8_t *word, size_t length)
    void split_elisions(elision_list *before, elision_list *after, uint8_t *text, size_t size)
    void normalize(uint16_t *direct, uint8_t *at, uint8_t *end, token_buffer *, token_buffer *out)
    void check_utf8(tokenizer *, uint8_t *at, uint8_t *end)
    void put_mark(tokenizer *, uint8_t mark)
    void put_cased(tokenizer *, uint8_t *at, uint8_t *end)
    void put_deferred(tokenizer *, uint8_t *at, uint8_t *end, uint8_t *segments, uint8_t *their_end)
    void tokenize(tokenizer *, uint8_t *text, size_t start, size_t end, size_t size, token_vectors)

cdef extern from "token_forms.h":
    ctypedef int form_callback(void *owner, const uint8_t *, size_t, token_buffer *) noexcept
    ctypedef struct form_cache:
        token_buffer out

    bint form_cache_open(form_cache *, size_t memory, char *level, form_callback *, void *owner)
    void form_cache_close(form_cache *)
    int replace_forms(form_cache *, const uint8_t *text, size_t size)

cdef extern from "token_ngrams.h" nogil:
    const size_t CHAIN_MAX
    ctypedef struct token_word:
        const uint8_t *bytes
        size_t length
    ctypedef struct ngram_rule:
        size_t shortest, longest
        bint per_line
        token_word *stop_words
        size_t stop_mask
    ctypedef struct ngram_chain:
        size_t count
        bint line_is_blank, is_complete

    token_word *stop_word_slot(ngram_rule *, token_word word)
    void put_chain(ngram_chain *, size_t size, uint8_t space, token_buffer *out)
    size_t put_ngrams(
        ngram_rule *, ngram_chain *, uint8_t *text, size_t at, size_t first, size_t end,
        token_buffer *out
    )


UNICODE_VERSION = C_UNICODE_VERSION.decode()
PADDING = bytes(TEXT_SLACK)
ITALICS_REACH = C_ITALICS_REACH
CASES = ("keep", "fold", "lower", "turkic")

cdef enum:
    KEPT_BYTES_MAX = 4 << 20


cdef int empty(token_buffer *buffer) except -1:
    """Empty a buffer, and free its memory if that is large. Raises MemoryError if an earlier append
    to the buffer has failed."""
    cdef bint failed = buffer.failed
    buffer.used = 0
    if failed or buffer.capacity > KEPT_BYTES_MAX:
        free(buffer.bytes)
        memset(buffer, 0, sizeof(token_buffer))
    if failed:
        raise MemoryError
    return 0


cdef bytes take(token_buffer *buffer, size_t padding):
    """Return the content of a buffer followed by `padding` zero bytes, and empty the buffer."""
    cdef bytes content = None
    if buffer_room(buffer, 0):
        memset(buffer.bytes + buffer.used, 0, padding)
        content = (<char *>buffer.bytes)[:buffer.used + padding]
    empty(buffer)
    return content


cdef int add_elision(elision_list *listed, bytes word) except -1:
    if listed.count == ELISIONS_MAX or not 0 < <size_t>len(word) <= ELISION_BYTES_MAX:
        raise ValueError(f"use up to {ELISIONS_MAX} elided words of {ELISION_BYTES_MAX} bytes")
    listed.keys[listed.count] = elision_key(word, len(word))
    listed.count += 1
    return 0


def prose_cut(bytes text not None, size_t start):
    return cut_outside_italics(text, min(start, <size_t>len(text)), len(text))


cdef class Tokenizer:
    cdef tokenizer *state
    cdef object dictionary
    cdef token_vectors vectors
    cdef bint busy

    def __cinit__(
        self, str rule="unicode", *, str case="keep", bint numbers=True, dictionary=None,
        bint for_ngrams=False, bint sentences=False, elisions=(), str isa="",
    ):
        cdef tokenizer *state = <tokenizer *>calloc(1, sizeof(tokenizer))
        if state is NULL:
            raise MemoryError
        self.state = state
        if rule not in ("unicode", "prose", "marks", "letters"):
            raise ValueError(f"rule {rule!r} is not one of unicode, prose, marks, letters")
        if rule in ("marks", "letters"):
            state.letters = &rule_marks if rule == "marks" else &rule_letters
        state.letter_case = <token_case><int>CASES.index(case)
        state.keeps_numbers, state.has_dictionary = numbers, dictionary is not None
        state.for_ngrams, state.ends_sentences = for_ngrams, sentences
        fill_properties(state.direct)
        if rule == "prose":
            state.is_prose = True
            mark_typography(state.direct)
        for word in elisions:
            if word.endswith("'"):
                add_elision(&state.elided_before, word[:-1].encode())
            else:
                add_elision(&state.elided_after, word[1:].encode())
        self.dictionary = dictionary
        self.vectors = VECTORS_NONE if isa == "none" else VECTORS_PORTABLE
        if "avx2" in isa_levels() and (not isa or isa.startswith("avx")):
            self.vectors = VECTORS_AVX2

    def __dealloc__(self):
        if self.state is not NULL:
            free(self.state.out.bytes)
            free(self.state.deferred.bytes)
            free(self.state.normal.bytes)
            free(self.state.parts.bytes)
            free(self.state.lowered.bytes)
            free(self.state.upright.bytes)
            free(self.state)

    @property
    def malformed(self):
        return self.state.malformed

    cdef int begin(self) except -1:
        enter(&self.busy)
        self.state.malformed = False
        self.state.out.used = self.state.deferred.used = 0
        return 0

    cdef bytes result(self, size_t padding):
        empty(&self.state.normal)
        empty(&self.state.parts)
        empty(&self.state.lowered)
        empty(&self.state.upright)
        return take(&self.state.out, padding)

    def tokens(self, bytes text not None, ends=None):
        cdef uint8_t *data = text
        cdef size_t start = 0, end, size = len(text)
        self.begin()
        try:
            if ends is None:
                with nogil:
                    tokenize(self.state, data, 0, size, size, self.vectors)
            else:
                for end in ends:
                    if not start <= end <= size:
                        raise ValueError(f"a document ends at {end}: use {start} to {size}")
                    tokenize(self.state, data, start, end, size, self.vectors)
                    put_mark(self.state, TOKEN_DOCUMENT_END)
                    start = end
            if self.state.deferred.used or self.state.deferred.failed:
                self.split_deferred()
            self.split_elided()
            return self.result(TEXT_SLACK)
        finally:
            leave(&self.busy)

    cdef void split_elided(self) noexcept:
        cdef tokenizer *state = self.state
        cdef token_buffer *out = &state.out
        if state.elided_before.count or state.elided_after.count:
            split_elisions(&state.elided_before, &state.elided_after, out.bytes, out.used)

    cdef int split_deferred(self) except -1:
        cdef bytes rest = take(&self.state.out, 0)
        spans = take(&self.state.deferred, 0).decode()
        cdef bytes segments = ("\t".join(self.dictionary(spans)) + "\t").encode()
        cdef uint8_t *at = rest
        cdef uint8_t *found = segments
        put_deferred(self.state, at, at + len(rest), found, found + len(segments))
        return 0

    def normalized(self, bytes text not None):
        cdef uint8_t *data = text
        cdef tokenizer *state = self.state
        self.begin()
        try:
            check_utf8(state, data, data + len(text))
            normalize(state.direct, data, data + len(text), &state.parts, &state.normal)
            if state.normal.used:
                put_cased(state, state.normal.bytes, state.normal.bytes + state.normal.used)
            return self.result(0).decode()
        finally:
            leave(&self.busy)


cdef class FormCache:
    cdef form_cache cache
    cdef object replace, error
    cdef bint busy

    def __cinit__(self, replace, size_t memory, str isa=""):
        cdef bytes level = (isa if isa in isa_levels() else isa_levels()[-1]).encode()
        self.replace = replace
        if not form_cache_open(&self.cache, memory, level, put_replacement, <void *>self):
            raise MemoryError

    def __dealloc__(self):
        form_cache_close(&self.cache)

    def replaced(self, bytes tokens not None):
        if not tokens.endswith(PADDING) or len(tokens) >> 31:
            raise ValueError("a token text ends with PADDING, and has less than 2 GiB")
        enter(&self.busy)
        try:
            self.cache.out.used = 0
            if replace_forms(&self.cache, tokens, len(tokens) - TEXT_SLACK) < 0:
                raise self.error
            return take(&self.cache.out, TEXT_SLACK)
        finally:
            self.error = None
            leave(&self.busy)


cdef int put_replacement(void *owner, const uint8_t *form, size_t size, token_buffer *out) noexcept:
    cdef FormCache cache = <FormCache>owner
    cdef bytes found
    try:
        found = cache.replace((<const char *>form)[:size])
        buffer_put(out, found, len(found))
    except BaseException as error:
        cache.error = error
        return -1
    return 0


cdef class NgramRule:
    cdef ngram_rule rule
    cdef list stop_words

    def __cinit__(self, size_t shortest, size_t longest, *, bint per_line=False, stop_words=()):
        cdef bytes word
        cdef token_word listed
        if not 1 <= shortest <= longest <= CHAIN_MAX:
            raise ValueError(f"the sizes are {shortest} to {longest}: use 1 to {CHAIN_MAX}")
        self.stop_words = list(stop_words)
        cdef size_t slots = 1 << (4 * len(self.stop_words)).bit_length()
        self.rule = ngram_rule(
            shortest, longest, per_line, <token_word *>calloc(slots, sizeof(token_word)), slots - 1
        )
        if self.rule.stop_words is NULL:
            raise MemoryError
        for word in self.stop_words:
            listed = token_word(word, len(word))
            stop_word_slot(&self.rule, listed)[0] = listed

    def __dealloc__(self):
        free(self.rule.stop_words)

    def ngrams(self, bytes tokens not None, size_t first=0):
        cdef token_buffer out
        cdef ngram_chain chain
        cdef uint8_t *text = tokens
        cdef size_t at = 0, end = len(tokens)
        memset(&out, 0, sizeof(out))
        memset(&chain, 0, sizeof(chain))
        try:
            while at < end:
                with nogil:
                    at = put_ngrams(&self.rule, &chain, text, at, first, end, &out)
                yield take(&out, TEXT_SLACK)
        finally:
            free(out.bytes)

    def context(self, bytes tokens not None):
        cdef token_buffer out
        cdef ngram_chain chain
        cdef size_t at = 0, end = len(tokens)
        memset(&out, 0, sizeof(out))
        memset(&chain, 0, sizeof(chain))
        try:
            while at < end:
                at = put_ngrams(&self.rule, &chain, tokens, at, end, end, &out)
                empty(&out)
            put_chain(&chain, min(chain.count, self.rule.longest - 1), 0, &out)
            ending = b"\n" if chain.line_is_blank else b""
            return take(&out, 0) + ending, chain.is_complete
        finally:
            free(out.bytes)
