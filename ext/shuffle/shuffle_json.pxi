# JSON of plain values, with the bytes of `json.dumps` without spaces and without `ensure_ascii`.

cdef const char *SHORT_ESCAPES = b"        btn fr                  "  # of the bytes below 32


def plain_json(value):
    """Return the JSON of a value with only the exact types of JSON and finite floats, or None."""
    cdef groups_bytes out
    memset(&out, 0, sizeof(out))
    try:
        if append_json(&out, value, 0):
            return PyBytes_FromStringAndSize(<char *>out.bytes, out.used)
    except UnicodeEncodeError:
        pass
    finally:
        groups_free(&out)
    return None


cdef bint append_json(groups_bytes *out, value, int depth) except -1:
    cdef int overflow
    cdef int64_t number
    cdef const char *word
    if type(value) is str:
        append_json_text(out, value)
    elif type(value) is int:
        number = long_or_overflow(value, &overflow)
        append_decimal(out, number)
        return not overflow
    elif type(value) is float:
        text = repr(value).encode()
        append(out, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
        return fabs(PyFloat_AS_DOUBLE(value)) < INFINITY
    elif value is None or type(value) is bool:
        word = b"null" if value is None else b"true" if value else b"false"
        append(out, word, 5 if value is False else 4)
    else:
        return depth < TUPLE_DEPTH_MAX and append_json_items(out, value, depth + 1)
    return True


cdef bint append_json_items(groups_bytes *out, value, int depth) except -1:
    cdef size_t start = out.used
    if type(value) is dict:
        for name, item in (<dict>value).items():
            if type(name) is not str:
                return False
            append_byte(out, c"{" if out.used == start else c",")
            append_json_text(out, name)
            append_byte(out, c":")
            if not append_json(out, item, depth):
                return False
        append(out, <const char *>b"{}" + (out.used > start), 2 - (out.used > start))
        return True
    if type(value) is not list and type(value) is not tuple:
        return False
    for item in value:
        append_byte(out, c"[" if out.used == start else c",")
        if not append_json(out, item, depth):
            return False
    append(out, <const char *>b"[]" + (out.used > start), 2 - (out.used > start))
    return True


cdef int append_json_text(groups_bytes *out, text) except -1:
    cdef size_t size, at, start = 0
    cdef const uint8_t *data = groups_utf8(text, &size)
    cdef uint8_t byte
    append_byte(out, c'"')
    for at in range(size):
        byte = data[at]
        if byte >= 32 and byte != c'"' and byte != c"\\":
            continue
        append(out, data + start, at - start)
        append_byte(out, c"\\")
        start = at + 1
        if byte >= 32 or SHORT_ESCAPES[byte] != c" ":
            append_byte(out, byte if byte >= 32 else SHORT_ESCAPES[byte])
        else:
            escape = b"u%04x" % byte
            append(out, PyBytes_AS_STRING(escape), 5)
    append(out, data + start, size - start)
    return append_byte(out, c'"')
