"""Extract fields from JSON lines, CSV rows and Arrow string arrays, as one text or as objects.

A *field result* has one field of many records. It is the tuple (text, end of each record in the
text, number of missing values, number of empty values); see `engine/kernels/fields.pyi`.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy


cdef extern from "Python.h":
    void Py_SET_SIZE(void *, Py_ssize_t size)
    ctypedef struct PyVarObject


cdef extern from "field_text.h" nogil:
    ctypedef enum field_status:
        FIELD_DONE
        FIELD_REFUSED
        FIELD_NO_MEMORY
    ctypedef struct field_text:
        uint8_t separator[2]
        uint8_t *text
        uint64_t *ends
        size_t separator_size, size, count, missing, empty
    bint field_append(field_text *field, size_t value_size)
    bint field_append_missing(field_text *field)
    const char *field_joiner(bint as_label)


cdef extern from "fnv.h" nogil:
    uint32_t FNV_BASIS
    uint32_t fnv_continue(uint32_t, const uint8_t *, size_t)


cdef extern from "json_documents.h" nogil:
    size_t JSON_NONE, JSON_DEPTH_MAX
    ctypedef struct json_key:
        const uint8_t *bytes
        size_t size, index
    ctypedef struct json_path:
        const json_key *keys
        size_t size
        bint as_label, refuses_objects
    ctypedef struct json_nesting:
        size_t depth
        const uint8_t *last_comma
        const uint8_t **opener
        const uint8_t **member
    size_t json_field_capacity(size_t size)
    field_status c_json_field "json_field"(
        const uint8_t *data, size_t size, json_path path, field_text *field)
    size_t json_lines_capacity(size_t size)
    size_t c_json_lines "json_lines"(
        const uint8_t *data, size_t size, bint is_last, int *in_array, uint8_t *lines,
        size_t *lines_size)
    const uint8_t *json_skip_container(const uint8_t *at, const uint8_t *end, json_nesting *open)


cdef extern from "csv_field.h" nogil:
    ctypedef struct csv_layout:
        size_t column, width, header_size
        uint8_t delimiter
        const uint8_t *header_field
        bint refuses_merged
    size_t csv_field_capacity(size_t size)
    field_status c_csv_field "csv_field"(
        const uint8_t *data, size_t size, const csv_layout *layout, field_text *field)
    const uint8_t *csv_copy_field(
        const uint8_t *at, const uint8_t *end, uint8_t delimiter, uint8_t *out, size_t *size,
        int *has_newline)


cdef extern from "arrow_field.h" nogil:
    ctypedef struct arrow_slice:
        const uint8_t *offsets
        const uint8_t *data
        const uint8_t *validity
        size_t offsets_size, data_size, validity_size, offset, length
        bint wide
    bint arrow_locate(arrow_slice *rows)
    size_t arrow_field_capacity(const arrow_slice *rows)
    field_status c_arrow_field "arrow_field"(const arrow_slice *rows, field_text *field)


# glibc never reuses a block of twice this size or more: it maps new pages for each.
cdef enum:
    REUSED_BYTES_MAX = 16 << 20

cdef enum:
    RECENT_TEXTS = 1 << 15


@cython.final
cdef class _Input:
    """The bytes of a contiguous buffer of any item type."""

    cdef Py_buffer view
    cdef const uint8_t *at
    cdef size_t size

    def __cinit__(self, source):
        PyObject_GetBuffer(source, &self.view, PyBUF_SIMPLE)
        self.at, self.size = <const uint8_t *>self.view.buf, self.view.len

    def __dealloc__(self):
        PyBuffer_Release(&self.view)


cdef size_t _size_class(size_t size) noexcept:
    """Round a size up to a power of two, but not beyond REUSED_BYTES_MAX, so that malloc can reuse
    the memory of an earlier output of similar size."""
    cdef size_t rounded = 1
    while rounded < size and rounded < REUSED_BYTES_MAX:
        rounded *= 2
    return max(rounded, size)


@cython.final
cdef class _Output:
    """A `field_text` that is written directly into a `bytes`."""

    cdef field_text field
    cdef bytes text

    def __cinit__(self, size_t capacity, bytes separator not None):
        if not 0 < len(separator) <= 2:
            raise ValueError(f"the separator {separator!r} does not have one or two bytes")
        self.field.separator_size = len(separator)
        memcpy(self.field.separator, PyBytes_AS_STRING(separator), len(separator))
        self.text = PyBytes_FromStringAndSize(NULL, _size_class(capacity))
        self.field.text = <uint8_t *>PyBytes_AS_STRING(self.text)

    def __dealloc__(self):
        free(self.field.ends)

    cdef tuple result(self, field_status status):
        if status == FIELD_NO_MEMORY:
            raise MemoryError
        if status == FIELD_REFUSED:
            return None
        cdef bytes text = self.text
        cdef size_t size = self.field.size
        if size > <size_t>len(text) // 8:
            # Shorten the bytes without realloc. glibc reuses a large block only for requests up to
            # the size at which it was freed, so after a realloc each call would map new pages.
            Py_SET_SIZE(<PyVarObject *>text, size)
            self.field.text[size] = 0
        else:
            text = text[:size]
        ends = PyBytes_FromStringAndSize(<char *>self.field.ends, 8 * self.field.count)
        return text, memoryview(ends).cast("Q"), self.field.missing, self.field.empty


@cython.final
cdef class _Values:
    """Cursor over the values of a field result. `owners` has the number of each value's record, as
    uint64. If it is None, value n belongs to record n."""

    cdef _Input text, ends, owners
    cdef size_t count, number, start, separator_size

    def __cinit__(self, result, owners, size_t separator_size):
        self.text, self.ends = _Input(result[0]), _Input(result[1])
        self.count, self.separator_size = self.ends.size // 8, separator_size
        self.owners = None if owners is None else _Input(owners)
        if owners is not None and self.owners.size < self.ends.size:
            raise ValueError("a value has no record")

    cdef bint is_at(self, size_t record) noexcept:
        """Return whether there is a next value, and it belongs to the record with this number."""
        cdef uint64_t owner = self.number
        if self.number < self.count and self.owners is not None:
            memcpy(&owner, self.owners.at + 8 * self.number, 8)
        return self.number < self.count and owner == record

    cdef Py_ssize_t take(self, const uint8_t **value) except -2:
        """Point `value` at the next value and advance. Returns its size, or -1 if it is missing."""
        cdef uint64_t end, start = self.start
        memcpy(&end, self.ends.at + 8 * self.number, 8)
        if end != start and not start + self.separator_size <= end <= self.text.size:
            raise ValueError("the ends of the values do not fit their text")
        value[0], self.start, self.number = self.text.at + start, end, self.number + 1
        return -1 if end == start else <Py_ssize_t>(end - start - self.separator_size)


def join_fields(parts, size_t records, bytes separator not None, bint as_label=False):
    """Merge several field results into one, in which all values of each record are joined."""
    cdef list readers = [_Values(result, owners, len(separator)) for result, owners in parts]
    cdef _Values values
    cdef size_t record, size, capacity = 0
    cdef Py_ssize_t length
    cdef const uint8_t *value
    cdef uint8_t *out
    for values in readers:
        capacity += values.text.size + values.count
    cdef _Output output = _Output(capacity, separator)
    for record in range(records):
        out, size = output.field.text + output.field.size, 0
        for values in readers:
            while values.is_at(record):
                length = values.take(&value)
                if length >= 0:
                    memcpy(out + size, value, length)
                    memcpy(out + size + length, field_joiner(as_label), 2)
                    size += length + 2
        if not (
            field_append(&output.field, size - 2) if size else field_append_missing(&output.field)
        ):
            raise MemoryError
    return output.result(FIELD_DONE)


def field_strings(result, bytes separator not None):
    """Return a field result as a list with a str for each record, or None for a missing value."""
    cdef _Values values = _Values(result, None, len(separator))
    cdef const uint8_t *value
    cdef Py_ssize_t size
    cdef list texts = []
    while values.number < values.count:
        size = values.take(&value)
        texts.append(None if size < 0 else PyUnicode_DecodeUTF8(<char *>value, size, "replace"))
    return texts


cdef bint _has_replacement(bytes name) except -1:
    """Return whether `name` decodes to a text with U+FFFD. Malformed input could decode to the same
    text, so comparing bytes would miss a match."""
    return "\ufffd" in name.decode("utf-8", "replace")


def json_field(data, tuple path not None, separator, bint as_label=False,
               bint refuses_objects=False):
    """Extract the values at `path` from JSON lines, as a field result. Returns None if the caller
    must parse the block with Python's `json` instead."""
    cdef _Input block = _Input(data)
    cdef _Output output = _Output(json_field_capacity(block.size), separator)
    cdef list names = [name.encode("utf-8", "surrogatepass") for name in path]
    cdef size_t depth = len(names), i
    cdef json_path steps
    cdef field_status status
    for name in names:
        if _has_replacement(name) or (name.isdigit() and len(name) > 18):
            return None
    cdef json_key *keys = <json_key *>malloc((depth + 1) * sizeof(json_key))
    if not keys:
        raise MemoryError
    for i in range(depth):
        keys[i].bytes, keys[i].size = <const uint8_t *>PyBytes_AS_STRING(names[i]), len(names[i])
        keys[i].index = int(names[i]) if names[i].isdigit() else JSON_NONE
    steps.keys, steps.size, steps.as_label = keys, depth, as_label
    steps.refuses_objects = refuses_objects
    with nogil:
        status = c_json_field(block.at, block.size, steps, &output.field)
    free(keys)
    return output.result(status)


def json_lines(data, int in_array, bint is_last):
    """Rewrite the complete JSON records at the start of `data` as one line each. Returns the lines,
    the number of bytes consumed, and whether these end inside a top-level array."""
    cdef _Input block = _Input(data)
    cdef _Output output = _Output(json_lines_capacity(block.size), b"\n")
    cdef size_t consumed
    with nogil:
        consumed = c_json_lines(
            block.at, block.size, is_last, &in_array, output.field.text, &output.field.size)
    return output.result(FIELD_DONE)[0], consumed, in_array != 0


def json_cut(bytes data not None):
    """Find how to cut an incomplete JSON array or object in two at its last comma.

    Returns the offset of the comma, the brackets that close the first part, and the brackets and
    keys that open the second part. Returns None if no such cut is possible.
    """
    cdef const uint8_t *begin = data
    cdef json_nesting nesting
    cdef size_t level, comma
    if not data.startswith((b"[", b"{")):
        return None
    if json_skip_container(begin, begin + len(data), &nesting) or not nesting.last_comma:
        return None
    comma = nesting.last_comma - begin
    json_skip_container(begin, begin + comma, &nesting)
    if nesting.depth > JSON_DEPTH_MAX:
        return None
    closers, openers = b"", []
    for level in range(nesting.depth):
        closers = (b"]" if nesting.opener[level][0] == c"[" else b"}") + closers
        openers.append(nesting.opener[level][:1])
        if level + 1 < nesting.depth:  # add the key of the next inner container
            openers.append(data[nesting.member[level] - begin : nesting.opener[level + 1] - begin])
    return comma, closers, b"".join(openers)


def csv_field(data, Py_ssize_t column, Py_ssize_t width, bytes delimiter not None, separator,
              bytes header_field not None, bint refuses_merged=False):
    """Extract a column from CSV rows, as a field result. Returns None if the caller must parse the
    block with Python's `csv` instead."""
    cdef _Input block = _Input(data)
    cdef _Output output = _Output(csv_field_capacity(block.size), separator)
    cdef csv_layout layout
    cdef field_status status
    if not 0 <= column < width:
        raise ValueError(f"a row of {width} fields has no column {column}")
    if len(delimiter) != 1 or not delimiter.isascii() or delimiter in b'"\r\n':
        return None
    if width > 1 and _has_replacement(header_field):
        return None
    layout.column, layout.width, layout.delimiter = column, width, delimiter[0]
    layout.header_field, layout.header_size = header_field, len(header_field)
    layout.refuses_merged = refuses_merged
    with nogil:
        status = c_csv_field(block.at, block.size, &layout, &output.field)
    return output.result(status)


def csv_rows(data, tuple names not None, bytes delimiter not None):
    """Return the rows of a block that `csv_field` accepts, as dicts."""
    cdef _Input block = _Input(data)
    cdef const uint8_t *at = block.at
    cdef const uint8_t *end = block.at + block.size
    cdef bytes buffer = PyBytes_FromStringAndSize(NULL, csv_field_capacity(block.size))
    cdef char *text = PyBytes_AS_STRING(buffer)
    cdef uint8_t mark = delimiter[0]
    cdef size_t size, row_size, column, width = len(names)
    cdef int has_newline = 1
    cdef dict row, empty = dict.fromkeys(names)  # a copy of `empty` already has room for all keys
    cdef list rows = []
    while at < end:
        row, row_size, column = empty.copy(), 0, 0
        while True:
            at = csv_copy_field(at, end, mark, <uint8_t *>text, &size, &has_newline)
            if at == NULL:
                raise ValueError("a quote is not closed")
            if column < width:
                row[names[column]] = PyUnicode_DecodeUTF8(text, size, "replace")
            row_size, column = row_size + size, column + 1
            if at == end or at[0] != mark:
                break
            at += 1
        if at < end:
            at += 2 if at[0] == c"\r" and end - at > 1 else 1
        if row_size:
            rows.append(row)
    return rows


def arrow_strings(offsets, bint wide, data, Py_ssize_t offset, Py_ssize_t length):
    """Return a slice of an Arrow string array without nulls as a list."""
    cdef _Input starts = _Input(offsets), values = _Input(b"" if data is None else data)
    cdef size_t start, end, slot
    cdef Py_ssize_t row
    cdef Py_ssize_t slots = RECENT_TEXTS if length > 4096 else 256
    # values often repeat, and reusing a str is cheaper than decoding it
    cdef list texts = [], recent = [""] * slots
    cdef str text
    cdef const char *known
    cdef Py_ssize_t size
    if offset < 0 or length < 0 or <size_t>(offset + length + 1) * (8 if wide else 4) > starts.size:
        raise ValueError(f"{length} rows from row {offset} lie outside the buffers of the array")
    for row in range(offset, offset + length):
        if wide:
            start, end = (<const uint64_t *>starts.at)[row], (<const uint64_t *>starts.at)[row + 1]
        else:
            start, end = (<const uint32_t *>starts.at)[row], (<const uint32_t *>starts.at)[row + 1]
        if not start <= end <= values.size:
            raise ValueError("the offsets of the array do not ascend")
        slot = fnv_continue(FNV_BASIS, values.at + start, min(end - start, <size_t>32)) & slots - 1
        text = recent[slot]
        known = PyUnicode_AsUTF8AndSize(text, &size)
        if <size_t>size != end - start or memcmp(known, values.at + start, size):
            text = PyUnicode_DecodeUTF8(<const char *>values.at + start, end - start, NULL)
            recent[slot] = text
        texts.append(text)
    return texts


def arrow_field(offsets, bint wide, data, validity, Py_ssize_t offset, Py_ssize_t length,
                separator):
    """Return the values of a slice of an Arrow string array, as a field result."""
    cdef _Input starts = _Input(offsets), values = _Input(b"" if data is None else data)
    cdef _Input bitmap = _Input(b"" if validity is None else validity)
    cdef arrow_slice rows
    cdef field_status status
    rows.offsets, rows.offsets_size, rows.wide = starts.at, starts.size, wide
    rows.data, rows.data_size = values.at, values.size
    rows.validity, rows.validity_size = bitmap.at, bitmap.size
    if validity is None:
        rows.validity = NULL
    rows.offset, rows.length = offset, length
    if offset < 0 or length < 0 or not arrow_locate(&rows):
        raise ValueError(f"{length} rows from row {offset} lie outside the buffers of the array")
    cdef _Output output = _Output(arrow_field_capacity(&rows), separator)
    with nogil:
        status = c_arrow_field(&rows, &output.field)
    if status == FIELD_REFUSED:
        raise ValueError("the offsets of the array do not ascend")
    return output.result(status)
