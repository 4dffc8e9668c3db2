# Key codecs: bytes whose unsigned lexicographic order is the order of the keys.
#
#   text     the UTF-8 of a str, whose order is that of its code points
#   bytes    as they are
#   integer  64 bits, big-endian, with the sign bit flipped
#   tuple    item after item, each beginning with a tag. None, bytes, str, tuples and integers of
#            64 bits have the layout of FoundationDB's tuple layer (design/tuple.md there):
#              None 00 (inside a tuple: 00 FF) · bytes 01 … 00 · str 02 … 00 · tuple 05 … 00
#              int: 14 + n, then n bytes, big-endian; if negative, 14 - n and their complement
#              larger int: 1D, n in 4 bytes, then n bytes; if negative, 0B and their complement
#              float: its floor as an int, FE, its 8 bytes in order · -inf 0A · inf 1E · nan 1F
#              Decimal: its floor as an int; unless it is whole, FE and the 8 bytes of the float
#              next to it (`decimal_parts`); then FD, the digits of the rest, 00
#              False 26 · True 27 · 28 to 2F … 00: the parts of engine/kernels/shuffle_keys.py
#            A byte 00 inside bytes or str is written as 00 FF. No FF follows the final 00, so a
#            string sorts before all longer ones that begin with it.
#   any      a str as text; another key as FF, which UTF-8 never has, and then as one item
#
# Items of different types have the order of their tags, so all numbers are in numeric order.
#
# That is the *exact* encoding, from which a key is restored. Keys are grouped by their *canonical*
# encoding, in which equal numbers have equal bytes: a whole float or Decimal ends after its floor,
# like an int, and a Decimal that a float prints with the same digits ends after that float. The
# functions below write the exact encoding if `shortened` is NULL. Otherwise they write the
# canonical one, and set `shortened` if it differs.

cdef enum:
    TEXT, BYTES, INTEGER, TUPLE, ANY
    KEY_BYTES_MAX = 64 << 20
    TUPLE_DEPTH_MAX = 32
    TAG_NONE = 0x00
    TAG_BYTES = 0x01
    TAG_TEXT = 0x02
    TAG_TUPLE = 0x05
    TAG_MINUS_INFINITY = 0x0a
    TAG_LARGE_NEGATIVE = 0x0b
    TAG_ZERO = 0x14
    TAG_LARGE_POSITIVE = 0x1d
    TAG_INFINITY = 0x1e
    TAG_NAN = 0x1f
    TAG_FALSE = 0x26
    TAG_TRUE = 0x27
    TAG_PARTS_FIRST = 0x28
    TAG_PARTS_LAST = 0x2f
    MARK_DECIMAL = 0xfd
    MARK_FLOAT = 0xfe
    MARK_ANY = 0xff

CODECS = ("text", "bytes", "integer", "tuple", "any")
_TYPES = {"text": "str", "bytes": "bytes", "integer": "int", "tuple": "tuple"}
cdef uint64_t SIGN_BIT = <uint64_t>1 << 63


class KeyTypeError(TypeError):
    """map yielded a key that the job's key codec cannot encode."""


class ValueTypeError(TypeError):
    """map or combine yielded a value that msgpack cannot encode."""


cdef int codec_number(codec) except -1:
    if codec not in CODECS:
        raise ValueError(f"keys = {codec!r}: a job's keys are one of {', '.join(CODECS)}.")
    return CODECS.index(codec)


cdef str shown(value):
    """Return the repr of a value for an error message, cut to 80 characters."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


cdef object wrong_type(int codec, key):
    declared = CODECS[codec]
    got = type(key).__name__
    fitting = [name for name, kind in _TYPES.items() if kind == got]
    other = fitting[0] if fitting else "any"
    return KeyTypeError(
        f'The job declares keys = "{declared}", but a key is {shown(key)} of type {got}: '
        f'yield {_TYPES[declared]} keys, or declare keys = "{other}".'
    )


cdef object wrong_key(key, why):
    return KeyTypeError(f"The key {shown(key)} cannot be stored: {why}.")


cdef int64_t key_integer(key) except? -1:
    cdef int overflow
    cdef int64_t number = PyLong_AsLongLongAndOverflow(key, &overflow)
    if overflow:
        raise wrong_key(key, 'keys = "integer" has 64 bits with sign; declare keys = "any"')
    return number


cdef const uint8_t *key_text(key, size_t *size) except NULL:
    try:
        return groups_utf8(key, size)
    except UnicodeEncodeError:
        raise wrong_key(
            key, 'it holds a lone surrogate, which has no UTF-8; decode with errors="replace"'
        ) from None


# --- tuples --------------------------------------------------------------------------------------

cdef inline int append(groups_bytes *out, const void *data, size_t size) except -1:
    if groups_append(out, data, size) < 0:
        raise MemoryError("no memory for a key")
    return 0


cdef inline int append_byte(groups_bytes *out, int byte) except -1:
    cdef uint8_t data = <uint8_t>byte
    return append(out, &data, 1)


cdef int append_escaped(groups_bytes *out, int tag, const uint8_t *data, size_t size) except -1:
    cdef const uint8_t *zero
    cdef size_t run
    append_byte(out, tag)
    while size:
        zero = <const uint8_t *>memchr(data, 0, size)
        if zero == NULL:
            append(out, data, size)
            break
        run = zero - data + 1
        append(out, data, run)
        append_byte(out, 0xff)
        data += run
        size -= run
    return append_byte(out, 0)


cdef int append_integer(groups_bytes *out, int64_t number) except -1:
    cdef uint64_t magnitude = -<uint64_t>number if number < 0 else <uint64_t>number
    cdef uint8_t data[9]
    cdef int size = 0
    while size < 8 and magnitude >> (8 * size):
        size += 1
    data[0] = <uint8_t>(TAG_ZERO - size if number < 0 else TAG_ZERO + size)
    groups_store(data + 1, ~magnitude if number < 0 else magnitude, size)
    return append(out, data, size + 1)


cdef int append_any_integer(groups_bytes *out, number) except -1:
    cdef int overflow
    cdef int64_t small = PyLong_AsLongLongAndOverflow(number, &overflow)
    cdef bytes data
    if not overflow:
        return append_integer(out, small)
    size = (number.bit_length() + 7) // 8
    if overflow < 0:
        data = ((size ^ 0xffffffff) << 8 * size | number + (1 << 8 * size) - 1).to_bytes(4 + size)
    else:
        data = (size << 8 * size | number).to_bytes(4 + size)
    append_byte(out, TAG_LARGE_NEGATIVE if overflow < 0 else TAG_LARGE_POSITIVE)
    return append(out, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef int append_float_bits(groups_bytes *out, double number) except -1:
    cdef uint64_t bits
    cdef uint8_t data[9]
    number += 0.0  # -0.0 is the same key as 0.0
    memcpy(&bits, &number, 8)
    data[0] = MARK_FLOAT
    groups_store(data + 1, ~bits if bits & SIGN_BIT else bits | SIGN_BIT, 8)
    return append(out, data, 9)


cdef int append_float(groups_bytes *out, double number, bint *shortened) except -1:
    cdef double whole = floor(number)
    if isnan(number):
        return append_byte(out, TAG_NAN)
    if isinf(number):
        return append_byte(out, TAG_INFINITY if number > 0 else TAG_MINUS_INFINITY)
    if fabs(whole) < 1e18:
        append_integer(out, <int64_t>whole)
    else:
        append_any_integer(out, PyLong_FromDouble(whole))
    if shortened == NULL or whole != number:
        return append_float_bits(out, number)
    shortened[0] = True
    return 0


cdef int append_decimal_item(groups_bytes *out, item, bint *shortened) except -1:
    cdef bytes digits
    cdef str text
    if shortened != NULL:
        text = str(item)
        if len(text) <= 15 and not text.strip("-.0123456789"):  # a float keeps 15 digits
            shortened[0] = True
            return append_float(out, float(text), shortened)
    try:
        whole, near, is_equal, digits = shuffle_keys.decimal_parts(item)
    except ValueError as error:
        raise wrong_key(item, error) from None
    append_any_integer(out, whole)
    if digits:
        append_float_bits(out, near)
    if shortened == NULL or not is_equal:
        return append_escaped(
            out, MARK_DECIMAL, <const uint8_t *>PyBytes_AS_STRING(digits), PyBytes_GET_SIZE(digits))
    shortened[0] = True
    return 0


cdef int append_library_item(groups_bytes *out, item, int depth, bint *shortened) except -1:
    """Append an item of a type of the standard library, or raise KeyTypeError."""
    if shuffle_values.is_instance(item, "decimal", "Decimal"):
        return append_decimal_item(out, item, shortened)
    plain = numpy_values.python_scalar(item)
    if plain is not item:
        return append_item(out, plain, depth, shortened)
    found = shuffle_keys.key_parts(item, sort_key)
    if found is None:
        raise wrong_key(
            item,
            f"{type(item).__name__} is not a type of keys; use text, bytes, numbers, None, dates, "
            "UUIDs, or tuples, sets and dataclasses of these",
        )
    append_byte(out, found[0])
    append_tuple(out, found[1], depth + 1, shortened)
    return append_byte(out, 0)


cdef int append_item(groups_bytes *out, item, int depth, bint *shortened) except -1:
    cdef size_t size
    cdef const uint8_t *text
    if isinstance(item, str):
        text = key_text(item, &size)
        return append_escaped(out, TAG_TEXT, text, size)
    if item is None:
        append_byte(out, TAG_NONE)
        return append_byte(out, 0xff) if depth else 0
    if item is False or item is True:
        return append_byte(out, TAG_TRUE if item is True else TAG_FALSE)
    if isinstance(item, int):
        return append_any_integer(out, item)
    if isinstance(item, bytes):
        return append_escaped(
            out, TAG_BYTES, <const uint8_t *>PyBytes_AS_STRING(item), PyBytes_GET_SIZE(item))
    if isinstance(item, float):
        return append_float(out, item, shortened)
    if not isinstance(item, (tuple, list)):
        return append_library_item(out, item, depth, shortened)
    append_byte(out, TAG_TUPLE)
    append_tuple(out, item, depth + 1, shortened)
    return append_byte(out, 0)


cdef int append_tuple(groups_bytes *out, items, int depth, bint *shortened) except -1:
    if depth > TUPLE_DEPTH_MAX:
        raise wrong_key(items, f"its tuples are nested more than {TUPLE_DEPTH_MAX} deep")
    for item in items:
        append_item(out, item, depth, shortened)
    return 0


cdef const uint8_t *escaped_end(const uint8_t *at, const uint8_t *end) except NULL:
    """Return the position of the zero byte that ends an escaped string, in which 00 FF is a
    zero."""
    cdef const uint8_t *zero
    while True:
        zero = <const uint8_t *>memchr(at, 0, end - at)
        if zero == NULL:
            raise ValueError("a tuple key ends inside a string")
        if zero + 1 == end or zero[1] != 0xff:
            return zero
        at = zero + 2


cdef object decode_integer(const uint8_t **at, const uint8_t *end, int tag):
    cdef int size = tag - TAG_ZERO if tag >= TAG_ZERO else TAG_ZERO - tag
    cdef uint64_t data, unused
    if end - at[0] < size:
        raise ValueError("a tuple key ends inside an integer")
    data = groups_load(at[0], size)
    at[0] += size
    if tag >= TAG_ZERO:
        return data
    unused = 0xffffffffffffffffULL << (8 * (size - 1)) << 8
    return -<object>(~(data | unused))


cdef object decode_large_integer(const uint8_t **at, const uint8_t *end, bint negative):
    cdef size_t length
    if end - at[0] < 4:
        raise ValueError("a tuple key ends inside an integer")
    length = groups_load(at[0], 4) ^ (0xffffffffULL if negative else 0)
    if <size_t>(end - at[0]) < 4 + length:
        raise ValueError("a tuple key ends inside an integer")
    number, size = int.from_bytes((<char *>at[0])[4:4 + length]), <object>length
    at[0] += 4 + length
    return number - (1 << 8 * size) + 1 if negative else number


cdef object decode_number(const uint8_t **at, const uint8_t *end, int tag):
    """Decode the number that begins with the integer tag `tag`. It is an int, unless MARK_FLOAT or
    MARK_DECIMAL follows: then the integer was the floor of a float or a Decimal."""
    cdef uint64_t bits
    cdef double number
    if tag == TAG_LARGE_NEGATIVE or tag == TAG_LARGE_POSITIVE:
        whole = decode_large_integer(at, end, tag == TAG_LARGE_NEGATIVE)
    else:
        whole = decode_integer(at, end, tag)
    result = whole
    if at[0] < end and at[0][0] == MARK_FLOAT:
        if end - at[0] < 9:
            raise ValueError("a tuple key ends inside a float")
        bits = groups_load(at[0] + 1, 8)
        bits = bits ^ SIGN_BIT if bits & SIGN_BIT else ~bits
        at[0] += 9
        memcpy(&number, &bits, 8)
        result = number
    if at[0] < end and at[0][0] == MARK_DECIMAL:
        at[0] += 1
        result = shuffle_keys.decimal_from_parts(whole, decode_escaped(at, end, False))
    return result


cdef object decode_escaped(const uint8_t **at, const uint8_t *end, bint text):
    cdef const uint8_t *start = at[0]
    cdef size_t size = escaped_end(start, end) - start
    at[0] += size + 1
    if text and memchr(start, 0, size) == NULL:
        return groups_text(start, size)
    data = (<char *>start)[:size].replace(b"\x00\xff", b"\x00")
    return data.decode() if text else data


cdef object decode_item(const uint8_t **at, const uint8_t *end, int tag, int depth):
    if tag == TAG_TEXT or tag == TAG_BYTES:
        return decode_escaped(at, end, tag == TAG_TEXT)
    if TAG_LARGE_NEGATIVE <= tag <= TAG_LARGE_POSITIVE:
        return decode_number(at, end, tag)
    if tag == TAG_TUPLE and depth < TUPLE_DEPTH_MAX:
        return decode_tuple(at, end, depth + 1)
    if TAG_PARTS_FIRST <= tag <= TAG_PARTS_LAST and depth < TUPLE_DEPTH_MAX:
        return shuffle_keys.key_from_parts(tag, decode_tuple(at, end, depth + 1))
    if tag == TAG_FALSE or tag == TAG_TRUE:
        return tag == TAG_TRUE
    if tag == TAG_MINUS_INFINITY or tag == TAG_INFINITY or tag == TAG_NAN:
        return NAN if tag == TAG_NAN else INFINITY if tag == TAG_INFINITY else -INFINITY
    raise ValueError(f"a tuple key holds the unknown tag {tag}")


cdef tuple decode_tuple(const uint8_t **at, const uint8_t *end, int depth):
    cdef int tag
    cdef list items = []
    while at[0] < end:
        tag = at[0][0]
        at[0] += 1
        if tag != TAG_NONE:
            items.append(decode_item(at, end, tag, depth))
        elif depth and (at[0] == end or at[0][0] != 0xff):
            return tuple(items)
        else:
            at[0] += 1 if depth else 0
            items.append(None)
    if depth:
        raise ValueError("a tuple key ends inside a tuple")
    return tuple(items)


# --- one key -------------------------------------------------------------------------------------

cdef object decoded(int codec, const uint8_t *data, size_t size):
    cdef const uint8_t *at = data
    if codec == ANY and size and data[0] == MARK_ANY:
        at += 1
        (key,) = decode_tuple(&at, data + size, 0)
        return key
    if codec in (TEXT, ANY):
        return groups_text(data, size)
    if codec == BYTES:
        return PyBytes_FromStringAndSize(<const char *>data, size)
    if codec == TUPLE:
        return decode_tuple(&at, data + size, 0)
    if size != 8:
        raise ValueError(f"an integer key has 8 bytes, not {size}")
    return <int64_t>(groups_load(data, 8) ^ SIGN_BIT)


cdef const uint8_t *key_bytes(
    int codec, key, groups_bytes *out, size_t *size, bint *shortened
) except NULL:
    """Encode a key: return a pointer to the bytes, and set `size`. The bytes belong either to the
    key object or to the buffer `out`. Raises KeyTypeError."""
    cdef uint8_t data[8]
    if codec in (TEXT, ANY) and isinstance(key, str):
        return key_text(key, size)
    if codec == BYTES and isinstance(key, bytes):
        size[0] = PyBytes_GET_SIZE(key)
        return <const uint8_t *>PyBytes_AS_STRING(key)
    out.used = 0
    if groups_room(out, 1) == NULL:
        raise MemoryError("no memory for a key")
    if codec == ANY:
        append_byte(out, MARK_ANY)
        append_item(out, key, 0, shortened)
    elif codec == TUPLE and isinstance(key, tuple):
        append_tuple(out, key, 0, shortened)
    elif codec == INTEGER and isinstance(key, int) and not isinstance(key, bool):
        groups_store(data, <uint64_t>key_integer(key) ^ SIGN_BIT, 8)
        append(out, data, 8)
    else:
        raise wrong_type(codec, key)
    size[0] = out.used
    return out.bytes


cdef bytes encoded(int codec, key, bint exact):
    cdef bint shortened
    cdef groups_bytes out
    cdef size_t size
    memset(&out, 0, sizeof(out))
    try:
        data = key_bytes(codec, key, &out, &size, NULL if exact else &shortened)
        return PyBytes_FromStringAndSize(<const char *>data, size)
    finally:
        groups_free(&out)


def encode_key(codec, key):
    """Return the canonical encoding of a key."""
    return encoded(codec_number(codec), key, False)


def sort_key(key):
    """Return the canonical encoding of a key of any type."""
    return encoded(ANY, key, False)


def exact_key(key):
    """Return the exact encoding of a key of any type."""
    return encoded(ANY, key, True)


def decode_key(codec, data):
    """Return the key whose encoding is `data`."""
    cdef bytes exact = bytes(data)
    return decoded(
        codec_number(codec), <const uint8_t *>PyBytes_AS_STRING(exact), PyBytes_GET_SIZE(exact))
