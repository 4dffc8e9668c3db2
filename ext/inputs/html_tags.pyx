"""Rewrite tags of HTML by their names. `engine/kernels/html_tags.pyi` has the documentation."""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memchr, memcpy, memset

cpdef enum:
    KEEP, REMOVE, LINE, BLOCK, PREFORMATTED, INLINE, LINK, SUPERSCRIPT

cdef enum:
    RULES_MAX = 64
    HINTS_MAX = 32
    # The output is at most this many times as long as the input. A tag has at least three bytes. A
    # marker character adds three, and the attribute `hinted` or an empty comment adds seven.
    GROWTH_MAX = 5

LINE_END = b"\xef\xb7\x90"
HINTED = "hinted"


cdef struct Hint:
    uint64_t key  # hash of the attribute's name, from `scan_name`
    const uint8_t *text
    uint64_t letters  # `letters_of` the text, to rule out most values quickly


cdef struct State:
    bint is_preformatted
    bint is_raised
    bint begins_link  # no text has followed the start tag of a link yet
    bint keeps_inline
    bint has_hints
    uint64_t kept  # a bit for each rule whose tag may remain in the output
    # For each inline rule: how many elements are open, counted from one that matches a hint.
    size_t depths[RULES_MAX]


cdef struct Tag:
    const uint8_t *start
    const uint8_t *attributes
    const uint8_t *end
    bint is_end
    bint is_hinted
    # The tag follows a "<" or "&". If the tag is removed, that byte must not form markup with the
    # text after the tag.
    bint follows_markup


cdef inline bint is_letter(uint8_t byte) noexcept nogil:
    return <uint8_t>((byte | 32) - c'a') < 26


cdef inline bint is_space(uint8_t byte) noexcept nogil:
    return byte in b" \t\n\r\f"


cdef inline const uint8_t *scan_name(
    const uint8_t *at, const uint8_t *end, uint64_t *key
) noexcept nogil:
    """Return the end of the tag or attribute name at `at`. Set `key` to a hash of the name that
    ignores case."""
    key[0] = 0
    while at < end and (is_letter(at[0]) or c'0' <= at[0] <= c'9' or at[0] in b"-:"):
        key[0] = key[0] * 131 + (at[0] | 32)
        at += 1
    return at


cdef inline const uint8_t *scan_rest(const uint8_t *at, const uint8_t *end) noexcept nogil:
    """Return the position after the tag whose name ends at `at`. Returns NULL if the tag is
    malformed or not closed, or contains "<" or a quote that does not follow "="."""
    cdef const uint8_t *quote
    cdef const uint8_t *next_tag
    if at == end or at[0] not in b"> /\t\n\r\f":
        return NULL
    next_tag = <const uint8_t *>memchr(at, c'<', end - at)
    if next_tag:
        end = next_tag
    while at < end:
        if at[0] == c'>':
            return at + 1
        if at[0] in b"\"'":
            if at[-1] != c'=':
                return NULL
            quote = <const uint8_t *>memchr(at + 1, at[0], end - at - 1)
            if quote == NULL:
                return NULL
            at = quote
        at += 1
    return NULL


cdef inline uint64_t letters_of(const uint8_t *at, const uint8_t *end) noexcept nogil:
    """Return the set of letters in a text as a bit mask, ignoring case. A byte that is not a letter
    also sets one of the 32 bits."""
    cdef uint64_t letters = 0
    while at < end:
        letters |= <uint64_t>1 << (at[0] & 31)
        at += 1
    return letters


cdef inline bint contains(
    const uint8_t *at, const uint8_t *end, const uint8_t *text
) noexcept nogil:
    """Return whether the bytes from `at` to `end` contain `text`, ignoring their case and white
    space. `text` is in lower case and ends with a NUL."""
    cdef const uint8_t *found
    cdef const uint8_t *wanted
    while at < end:
        if at[0] | 32 == text[0]:
            found, wanted = at + 1, text + 1
            while wanted[0] and found < end and (is_space(found[0]) or found[0] | 32 == wanted[0]):
                wanted += not is_space(found[0])
                found += 1
            if not wanted[0]:
                return True
        at += 1
    return not text[0]


cdef inline const uint8_t *scan_value(const uint8_t *at, const uint8_t *end) noexcept nogil:
    """Return the end of the `=value` after the name of an attribute, or `at` if it has none."""
    cdef const uint8_t *value = at
    cdef const uint8_t *quote
    while value < end and is_space(value[0]):
        value += 1
    if value == end or value[0] != c'=':
        return at
    value += 1
    while value < end and is_space(value[0]):
        value += 1
    if value < end and value[0] in b"\"'":
        quote = <const uint8_t *>memchr(value + 1, value[0], end - value - 1)
        return quote + 1 if quote else end
    while value < end and not is_space(value[0]):
        value += 1
    return value


cdef inline uint8_t *put(uint8_t *out, const void *data, size_t size) noexcept nogil:
    memcpy(out, data, size)
    return out + size


cdef inline uint8_t *put_text(
    uint8_t *out, const uint8_t *at, const uint8_t *end, bint is_preformatted
) noexcept nogil:
    if not is_preformatted:
        return put(out, at, end - at)
    while at < end:
        if at[0] == c'\n':
            out = put(out, b"\xef\xb7\x90", 3)
        else:
            out[0] = c' ' if at[0] == c'\t' else at[0]
            out += 1
        at += 1
    return out


cdef inline uint8_t *put_tag(uint8_t *out, const Tag *tag, bint as_div) noexcept nogil:
    if as_div:
        out = put(out, b"</div", 5) if tag.is_end else put(out, b"<div", 4)
    else:
        out = put(out, tag.start, tag.attributes - tag.start)
    if tag.is_hinted:
        out = put(out, b" hinted", 7)
    return put(out, tag.attributes, tag.end - tag.attributes)


cdef inline uint8_t *put_inline(
    uint8_t *out, const Tag *tag, int rule, int action, State *state
) noexcept nogil:
    if action == LINK:
        state.begins_link = not tag.is_end
    elif action == SUPERSCRIPT:
        state.is_raised = not tag.is_end
        out = put(out, b"\xef\xb7\x93" if tag.is_end else b"\xef\xb7\x92", 3)
    if tag.is_hinted or state.depths[rule]:
        state.depths[rule] += -1 if tag.is_end else 1
    elif not state.keeps_inline:
        return put(out, b"<!---->", 7) if tag.follows_markup else out
    return put_tag(out, tag, False)


cdef inline uint8_t *put_ruled(
    uint8_t *out, const Tag *tag, int rule, int action, State *state
) noexcept nogil:
    """Apply the `action` of a rule to a tag: write the result at `out`, and return its end."""
    if action == LINE:
        return put(out, b"\xef\xb7\x90", 3)
    if action == BLOCK:
        return put_tag(out, tag, True)
    if action == REMOVE or tag.end[-2] == c'/':
        return put(out, b"<!---->", 7) if tag.follows_markup else out
    if action in (INLINE, LINK, SUPERSCRIPT):
        return put_inline(out, tag, rule, action, state)
    if action == PREFORMATTED:
        state.is_preformatted = not tag.is_end
    state.kept |= <uint64_t>1 << rule
    return put_tag(out, tag, False)


cdef bint has_open_hint(const State *state) noexcept nogil:
    cdef int rule
    for rule in range(RULES_MAX):
        if state.depths[rule]:
            return True
    return False


@cython.final
cdef class TagRewriter:
    cdef list names
    cdef int count
    cdef uint64_t keys[RULES_MAX]
    cdef int actions[RULES_MAX]
    cdef list hint_texts  # keeps alive the bytes that `hints` points to
    cdef int hint_count
    cdef Hint hints[HINTS_MAX]

    def __cinit__(self, dict rules, hints=()):
        cdef bytes encoded
        cdef const uint8_t *first
        if len(rules) > RULES_MAX or len(hints) > HINTS_MAX:
            raise ValueError(f"at most {RULES_MAX} rules and {HINTS_MAX} hints")
        self.names, self.count = list(rules), len(rules)
        for number, name in enumerate(self.names):
            encoded = name.encode("ascii")
            first = encoded
            scan_name(first, first + len(encoded), &self.keys[number])
            self.actions[number] = rules[name]
        self.hint_texts, self.hint_count = [text.encode("ascii") for _, text in hints], len(hints)
        for number, (name, _) in enumerate(hints):
            encoded = name.encode("ascii")
            first = encoded
            scan_name(first, first + len(encoded), &self.hints[number].key)
            encoded = self.hint_texts[number]
            first = self.hints[number].text = encoded
            self.hints[number].letters = letters_of(first, first + len(encoded))

    def rewrite(self, bytes source not None):
        cdef const uint8_t *first = source
        cdef State state
        cdef uint8_t *out = <uint8_t *>malloc(GROWTH_MAX * len(source) + 1)
        if out == NULL:
            raise MemoryError
        try:
            for keeps_inline in (False, True):
                memset(&state, 0, sizeof(state))
                state.keeps_inline = keeps_inline
                size = self.rewrite_into(out, first, first + len(source), &state) - out
                if not has_open_hint(&state):
                    break
            result = PyBytes_FromStringAndSize(<char *>out, size)
        finally:
            free(out)
        names = [self.names[rule] for rule in range(self.count) if state.kept >> <int>rule & 1]
        return result, [*names, HINTED] if state.has_hints else names

    cdef bint has_hint(self, const uint8_t *at, const uint8_t *end) noexcept nogil:
        """Return whether one of the attributes between `at` and `end` matches one of the hints."""
        cdef const uint8_t *value
        cdef const Hint *hint
        cdef uint64_t key, letters
        cdef int number
        while at < end:
            value = scan_name(at, end, &key)
            if value == at:
                at += 1
                continue
            at, letters = scan_value(value, end), 0
            for number in range(self.hint_count):
                hint = &self.hints[number]
                if hint.key == key:
                    letters = letters or letters_of(value, at)
                    if not hint.letters & ~letters and contains(value, at, hint.text):
                        return True
        return False

    cdef uint8_t *rewrite_into(
        self, uint8_t *out, const uint8_t *at, const uint8_t *end, State *state
    ) noexcept nogil:
        cdef const uint8_t *first = at
        cdef const uint8_t *name
        cdef Tag tag
        cdef uint64_t key
        cdef int rule
        while True:
            tag.start = <const uint8_t *>memchr(at, c'<', end - at)
            if state.begins_link and at != tag.start and at < end:
                state.begins_link = False
                if state.is_raised or c'0' <= at[0] <= c'9':
                    out = put(out, b"\xef\xb7\x94", 3)
            out = put_text(out, at, tag.start if tag.start else end, state.is_preformatted)
            if tag.start == NULL:
                return out
            tag.is_end = tag.start + 1 < end and tag.start[1] == c'/'
            name, tag.end, rule = tag.start + 1 + tag.is_end, NULL, self.count
            if name < end and is_letter(name[0]):
                tag.attributes = scan_name(name, end, &key)
                tag.end, rule = scan_rest(tag.attributes, end), 0
                while rule < self.count and self.keys[rule] != key:
                    rule += 1
            if tag.end == NULL:
                if rule < self.count:
                    state.kept |= <uint64_t>1 << rule
                    if state.depths[rule] and not tag.is_end:
                        state.depths[rule] += 1
                out, at = put(out, b"<", 1), tag.start + 1
                continue
            at = tag.end
            tag.follows_markup = tag.start > first and tag.start[-1] in b"<&"
            tag.is_hinted = (
                not tag.is_end and at[-2] != c'/' and self.has_hint(tag.attributes, at - 1)
            )
            state.has_hints |= tag.is_hinted
            if rule < self.count:
                out = put_ruled(out, &tag, rule, self.actions[rule], state)
            else:
                out = put_tag(out, &tag, False)
