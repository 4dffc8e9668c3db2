"""Incremental RESP parser and reply writer, as inline C. The input may be split anywhere."""

from cpython.mem cimport PyMem_Free, PyMem_Realloc
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memchr, memcpy

from msgpack_buffer cimport Buffer, space, take

cdef enum:
    LINE_MAX = 1 << 16
    ARGS_MAX = 1 << 20
    PLAIN_MAX = 8 << 20   # maximum bytes of a fast-path command, which must fit in a frame
    UNAUTHENTICATED_ARGS = 10       # limits before AUTH, as in Redis
    UNAUTHENTICATED_BULK = 16384

# Protocol errors; the connection cannot be parsed any further.
cdef enum:
    NOT_BAD, LONG_LINE, LONG_MBULK, LONG_BULK, BAD_MBULK, BAD_BULK, NO_DOLLAR
    UNAUTHENTICATED_MBULK_BAD, UNAUTHENTICATED_BULK_BAD

# The kinds of fast-path ("plain") commands; those up to APPEND are writes. CALL stands for any
# other request in a frame.
cdef enum:
    SET, DEL, SETNX, APPEND, GET, EXISTS, STRLEN, CALL, NOT_PLAIN


cdef struct Parser:
    Buffer buffer
    size_t *args          # offset and length of each argument of the current command
    size_t count, args_capacity
    size_t at             # bytes of the buffer parsed so far
    int64_t missing       # arguments still to be read; -1 between commands
    size_t bulk_max
    bint whole, line
    bint unauthenticated, read_only
    int bad
    uint8_t found         # byte received instead of "$"


cdef inline void consume(Parser *parser) noexcept:
    """Remove the current command from the buffer."""
    take(&parser.buffer, parser.at)
    parser.at, parser.missing, parser.whole, parser.count = 0, -1, False, 0
    if parser.args_capacity > 64:
        PyMem_Free(parser.args)
        parser.args, parser.args_capacity = NULL, 0


cdef inline int _add_argument(Parser *parser, size_t where, size_t size) except -1:
    cdef size_t capacity = 8 if parser.args_capacity < 4 else 2 * parser.args_capacity
    cdef size_t *args
    if parser.count == parser.args_capacity:
        args = <size_t *> PyMem_Realloc(parser.args, capacity * 2 * sizeof(size_t))
        if not args:
            raise MemoryError
        parser.args, parser.args_capacity = args, capacity
    parser.args[2 * parser.count], parser.args[2 * parser.count + 1] = where, size
    parser.count += 1
    return 0


cdef inline int _read_number(Parser *parser, int too_long, int64_t *value) noexcept:
    """Read the number behind the type byte of the line at `at`.

    Returns 1 for a number, 2 for anything else, and 0 if the line is incomplete.
    """
    cdef const uint8_t *base = parser.buffer.at + parser.buffer.begin
    cdef size_t size = parser.buffer.end - parser.buffer.begin, at = parser.at + 1, digits, n
    cdef const uint8_t *end
    cdef int64_t found = 0
    cdef bint minus
    if at > size:
        return 0
    end = <const uint8_t *> memchr(base + at, 13, size - at)
    if end == NULL or end + 1 >= base + size:
        if size - at > LINE_MAX:
            parser.bad = too_long
        return 0
    minus = base[at] == 45
    at += minus
    digits = end - base - at
    if not 1 <= digits <= 18 or (base[at] == 48 and (digits > 1 or minus)):
        return 2
    for n in range(digits):
        if not 48 <= base[at + n] <= 57:
            return 2
        found = 10 * found + base[at + n] - 48
    value[0] = -found if minus else found
    return 1


cdef inline size_t _next_line(Parser *parser) noexcept:
    """Return the offset of the line after the one at `at`, which must be complete."""
    cdef const uint8_t *base = parser.buffer.at + parser.buffer.begin
    cdef size_t size = parser.buffer.end - parser.buffer.begin
    return <const uint8_t *> memchr(base + parser.at, 13, size - parser.at) + 2 - base


cdef inline bint _read_line(Parser *parser) except -1:
    cdef const uint8_t *base = parser.buffer.at + parser.buffer.begin
    cdef size_t size = parser.buffer.end - parser.buffer.begin
    cdef const uint8_t *end = <const uint8_t *> memchr(base, 10, size)
    if end == NULL:
        if size > LINE_MAX:
            parser.bad = LONG_LINE
        return False
    parser.count = 0
    _add_argument(parser, 0, end - base - (end > base and end[-1] == 13))
    parser.at = end - base + 1
    parser.whole = parser.line = True
    return True


cdef inline bint _begin_command(Parser *parser) except -1:
    """Read the header of the next array if needed; return whether an array is being read."""
    cdef const uint8_t *base
    cdef int64_t number = 0
    cdef int found
    while parser.missing < 0:
        if parser.buffer.end == parser.buffer.begin:
            return False
        base = parser.buffer.at + parser.buffer.begin
        if base[0] != 42:
            _read_line(parser)
            return False
        found = _read_number(parser, LONG_MBULK, &number)
        if not found:
            return False
        if found == 2 or number > ARGS_MAX:
            parser.bad = BAD_MBULK
            return False
        if parser.unauthenticated and number > UNAUTHENTICATED_ARGS:
            parser.bad = UNAUTHENTICATED_MBULK_BAD
            return False
        parser.line, parser.count = False, 0
        parser.at = _next_line(parser)
        if number > 0:
            parser.missing = number
        else:
            consume(parser)
    return True


cdef inline bint read_command(Parser *parser) except -1:
    """Parse until a command is complete. After a protocol error `bad` is set."""
    cdef const uint8_t *base
    cdef size_t size, where
    cdef int64_t number = 0
    cdef int found
    if parser.whole or parser.bad or not _begin_command(parser):
        return parser.whole
    base, size = parser.buffer.at + parser.buffer.begin, parser.buffer.end - parser.buffer.begin
    while parser.missing:
        if parser.at >= size:
            return False
        found = _read_number(parser, LONG_BULK, &number)
        if not found:
            return False
        if base[parser.at] != 36:
            parser.bad, parser.found = NO_DOLLAR, base[parser.at]
            return False
        if found == 2 or number < 0 or <size_t> number > parser.bulk_max:
            parser.bad = BAD_BULK
            return False
        if parser.unauthenticated and number > UNAUTHENTICATED_BULK:
            parser.bad = UNAUTHENTICATED_BULK_BAD
            return False
        where = _next_line(parser)
        if size < where + <size_t> number + 2:
            return False
        _add_argument(parser, where, <size_t> number)
        parser.at = where + <size_t> number + 2
        parser.missing -= 1
    parser.whole = True
    return True


cdef inline int plain_kind(const uint8_t *name, size_t size, size_t count) noexcept:
    cdef uint64_t word = 0
    cdef size_t n
    if not 0 < size <= 6 or not name[0] & 0xDF:  # a leading space or zero would vanish in `word`
        return NOT_PLAIN
    for n in range(size):
        word = word << 8 | (name[n] & 0xDF)
    if count == 2:
        if word == 0x474554:
            return GET
        if word in (0x44454C, 0x554E4C494E4B):
            return DEL
        if word == 0x455849535453:
            return EXISTS
        if word == 0x5354524C454E:
            return STRLEN
    elif count == 3:
        if word == 0x534554:
            return SET
        if word == 0x5345544E58:
            return SETNX
        if word == 0x415050454E44:
            return APPEND
    return NOT_PLAIN


cdef inline int kind_of(const Parser *parser) noexcept:
    """Return the fast-path kind of the current command, or NOT_PLAIN."""
    cdef int kind = NOT_PLAIN
    cdef const uint8_t *name
    if not parser.line and parser.at <= PLAIN_MAX:
        name = parser.buffer.at + parser.buffer.begin + parser.args[0]
        kind = plain_kind(name, parser.args[1], parser.count)
    return NOT_PLAIN if parser.read_only and kind < GET else kind


cdef inline int put_number_reply(Buffer *buffer, const char *form, int64_t value) except -1:
    """Write a reply that contains a number, by a printf format."""
    cdef uint8_t *at = space(buffer, 32)
    buffer.end += snprintf(<char *> at, 32, form, <long long> value)
    return 0


cdef inline int put_bulk_reply(Buffer *buffer, const uint8_t *value, size_t size) except -1:
    """Write a bulk string reply."""
    cdef uint8_t *at
    put_number_reply(buffer, b"$%lld\r\n", size)
    at = space(buffer, size + 2)
    memcpy(at, value, size)
    at[size], at[size + 1] = 13, 10
    buffer.end += size + 2
    return 0
