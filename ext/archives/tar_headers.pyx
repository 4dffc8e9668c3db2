"""Parse the headers of tar archives. `engine/kernels/tar_headers.pyi` has the documentation."""

from cpython.bytes cimport PyBytes_AS_STRING
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t
from libc.string cimport memchr, memcmp

ctypedef const unsigned char *text

cdef enum:
    BLOCK = 512
    EXTENDED_MAX = 1 << 20
    CHAIN_MAX = 16

cdef int64_t SIZE_MAX = (<int64_t>1) << 62
EXTENDED_BYTES_MAX, EXTENDED_HEADERS_MAX = EXTENDED_MAX, CHAIN_MAX


cdef str decoded(text start, Py_ssize_t limit):
    """Return a name that ends at a NUL or after `limit` bytes."""
    cdef text end = <text>memchr(start, 0, limit)
    return PyUnicode_DecodeUTF8(<char *>start, end - start if end else limit, "surrogateescape")


cdef int64_t number(text start, Py_ssize_t size, int base) except -1:
    """Parse a number in `base`, ignoring spaces and NULs around it. Raises ValueError."""
    cdef int64_t value = 0
    cdef Py_ssize_t at = 0
    while size and start[size - 1] in b" \0":
        size -= 1
    while at < size and start[at] in b" \0":
        at += 1
    for at in range(at, size):
        if not 0 <= start[at] - ord("0") < base or value >= SIZE_MAX // base:
            raise ValueError
        value = value * base + start[at] - ord("0")
    return value


cdef int64_t checked_size(text header) except -1:
    """Verify the checksum of a tar header, and return its size field. Raises ValueError."""
    cdef unsigned int total = 8 * ord(" ")
    cdef int64_t size = 0
    cdef int at
    for at in range(BLOCK):
        total += header[at]
    for at in range(148, 156):
        total -= header[at]
    if number(header + 148, 8, 8) != total:
        raise ValueError
    if header[124] != 0x80:
        return number(header + 124, 12, 8)
    for at in range(125, 136):  # GNU's form for 8 GiB and more
        if size >= SIZE_MAX >> 8:
            raise ValueError
        size = size << 8 | header[at]
    return size


cdef read_records(text data, Py_ssize_t size, dict records):
    """Parse a pax extended header, and add its names, size and sparse flag to `records`.

    Each pax record is "LENGTH KEY=VALUE" and a newline. Records with other keys are ignored.
    """
    cdef text space
    cdef int64_t length
    while size and data[0]:
        space = <text>memchr(data, ord(" "), size)
        length = number(data, space - data, 10) if space else 0
        if not space or not space - data + 1 < length <= size:
            raise ValueError
        key, _, value = (<bytes>space[1 : data + length - space - 1]).partition(b"=")
        if key in (b"GNU.sparse.size", b"GNU.sparse.major"):
            records[b"sparse"] = value
        elif key in (b"path", b"linkpath", b"GNU.sparse.name"):
            records[key] = decoded(value, len(value))
        elif key == b"size":
            records[key] = number(value, len(value), 10)
        data, size = data + length, size - length


cdef str kind_of(unsigned char flag, str name):
    if flag in b"0\x007S":
        return "other" if name.endswith("/") else "file"
    if flag in b"12":
        return "hard link" if flag == ord("1") else "symbolic link"
    return "other" if flag in b"3456D" else ""


cdef parse(text data, Py_ssize_t at, Py_ssize_t limit):
    cdef dict records = {}
    cdef text header
    cdef int64_t size
    cdef int chain = 0
    cdef unsigned char flag
    while True:
        header, at = data + at, at + BLOCK
        if at > limit:
            return at
        size, flag = checked_size(header), header[156]
        if flag not in b"xXLK":
            break
        chain += 1
        if size > EXTENDED_MAX or chain > CHAIN_MAX:
            raise OverflowError(size if size > EXTENDED_MAX else 0)
        at += (size + BLOCK - 1) // BLOCK * BLOCK
        if at > limit:
            return at + BLOCK
        if flag in b"LK":
            records[b"path" if flag == ord("L") else b"linkpath"] = decoded(header + BLOCK, size)
        else:
            read_records(header + BLOCK, size, records)
    cdef str name = decoded(header, 100), target = ""
    if header[345] and not memcmp(header + 257, b"ustar\0", 6):
        name = decoded(header + 345, 155) + "/" + name
    if records:
        name = records.get(b"GNU.sparse.name") or records.get(b"path") or name
        size = records.get(b"size", size)
    if flag in b"12":
        target = records.get(b"linkpath") or decoded(header + 157, 100)
    if flag in b"123456":
        size = 0
    cdef int sparse = 1 + (header[482] != 0) if flag == ord("S") else b"sparse" in records
    return kind_of(flag, name), name, target, at, size, sparse


def first_entry(bytes data not None):
    return parse(<text>PyBytes_AS_STRING(data), 0, len(data))


def whole_entries(bytes data not None, Py_ssize_t limit):
    cdef Py_ssize_t at = 0
    cdef int64_t end
    entries = []
    limit = min(limit, len(data))
    while True:
        try:
            entry = parse(<text>PyBytes_AS_STRING(data), at, limit)
        except (ValueError, OverflowError):
            return entries
        if type(entry) is not tuple or entry[5]:
            return entries
        end = <int64_t>entry[3] + (<int64_t>entry[4] + BLOCK - 1) // BLOCK * BLOCK
        if end > limit:
            return entries
        entries.append(entry)
        at = end
