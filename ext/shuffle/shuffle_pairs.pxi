# Interface to the functions of a job: pairs, packed values, the progress page.

cdef enum:
    # Estimates of bytes, for 64-bit CPython, checked against tracemalloc by a test.
    #
    # Per key: its slots in an index that has just grown, its end offset, and its `index_item` for
    # sorting.
    KEY_COST = 48 + 10 + 36
    # Per pair: its key number and its value in the log, both with room for growth, and a pointer to
    # the value once the log is grouped by key.
    PAIR_COST = 5 + 9 + 8
    PACKED_COST = 80         # a Packed and its bytes object
    # A value with this many references, such as a constant or a document's name, costs no memory:
    # it existed before, or is already counted. A new value has two or three references.
    SHARED_COUNT = 8

    # Levels of Parquet's maps and structs in one value. Each level takes a packer and its share of
    # the C stack, and Python's own limit of recursion is too high to protect that stack.
    STRUCT_DEPTH_MAX = 128

    # Indexes of the 64-bit words of a progress page, which engine/mapreduce/progress.py describes.
    PAGE_BEAT = 0
    PAGE_RECORD = 4
    PAGE_KEYS = 7
    PAGE_RECORD_SINCE = 8
    PAGE_KEY_SIZE = 10
    PAGE_KEY = 11
    PAGE_WORDS = 16
    PAGE_KEY_BYTES = 8 * (PAGE_WORDS - PAGE_KEY)


@cython.final
@cython.no_gc
cdef class Packed:
    """The msgpack of a value that is no plain str, bytes, int, float, bool or None."""

    cdef bytes data


cdef object ParquetMap = shuffle_values.ParquetMap, ParquetStruct = shuffle_values.ParquetStruct
cdef object MAP = shuffle_values.MAP, STRUCT = shuffle_values.STRUCT
cdef object ExtType = msgpack.ExtType, Packer = msgpack.Packer, new_tuple = tuple.__new__
cdef object to_extension = shuffle_values.to_extension
cdef object from_extension = shuffle_values.from_extension


cdef object new_packer(Py_ssize_t buffer_bytes, int depth=0):
    """Return a packer for values that lie inside `depth` maps and structs."""
    if depth > STRUCT_DEPTH_MAX:
        raise ValueError(f"it has more than {STRUCT_DEPTH_MAX} levels of maps and structs")
    convert = CONVERTER_BY_DEPTH[depth]
    # Without `strict_types`, msgpack would take the maps and structs of Parquet for plain dicts.
    return Packer(default=convert, strict_types=True, buf_size=buffer_bytes)


def _to_packable(int depth, value):
    """Convert a value whose exact type msgpack does not know to one that it can encode."""
    if isinstance(value, (tuple, list)):
        return list(value)
    if isinstance(value, dict):
        if type(value) is not ParquetMap and type(value) is not ParquetStruct:
            return dict(value)
        code = MAP if type(value) is ParquetMap else STRUCT
        return new_tuple(ExtType, (code, new_packer(256, depth + 1).pack(dict(value))))
    return to_extension(value)


cdef list CONVERTER_BY_DEPTH = [
    functools.partial(_to_packable, depth) for depth in range(STRUCT_DEPTH_MAX + 1)
]


def _from_extension(code, data):
    """Return the value of an extension type. Lists in maps and structs become tuples as well."""
    if code == MAP or code == STRUCT:
        return (ParquetMap if code == MAP else ParquetStruct)(unpack(data))
    return from_extension(code, data)


cdef object unpack(bytes data):
    return msgpack.unpackb(data, use_list=False, strict_map_key=False, ext_hook=_from_extension)


@cython.final
@cython.no_gc
cdef class Page:
    """Writer of a worker's progress page. If `page` is None, it writes to a private dummy."""

    cdef Py_buffer view
    cdef uint64_t *words
    cdef uint64_t nowhere[PAGE_WORDS]

    def __cinit__(self, page):
        self.words = self.nowhere
        if page is not None:
            PyObject_GetBuffer(page, &self.view, PyBUF_WRITABLE)
            if self.view.len < 8 * PAGE_WORDS:
                PyBuffer_Release(&self.view)
                raise ValueError(f"a progress page has {8 * PAGE_WORDS} bytes")
            self.words = <uint64_t *>self.view.buf

    def __dealloc__(self):
        if self.words != self.nowhere and self.words != NULL:
            PyBuffer_Release(&self.view)

    cdef void begin(self, Py_ssize_t record, Py_ssize_t keys) noexcept:
        """Note on the page that user code is about to be called with this record."""
        self.words[PAGE_KEYS] = keys
        self.enter(record + 1)

    cdef void begin_key(
        self, uint64_t number, int codec, const uint8_t *key, size_t size
    ) noexcept:
        """Note on the page that user code is about to be called with the `number`-th key, and copy
        the first bytes of that key there."""
        cdef uint8_t *room = <uint8_t *>(self.words + PAGE_KEY)
        self.words[PAGE_KEY_SIZE] = size << 8 | <size_t>(codec + 1)
        memcpy(room, key, min(size, <size_t>PAGE_KEY_BYTES))
        self.enter(number)

    cdef void enter(self, uint64_t number) noexcept:
        cdef timespec now
        clock_gettime(CLOCK_MONOTONIC, &now)
        self.words[PAGE_RECORD_SINCE] = now.tv_sec * <uint64_t>1000000000 + now.tv_nsec
        self.words[PAGE_RECORD] = number
        self.words[PAGE_BEAT] += 1

    cdef void end(self, Py_ssize_t keys) noexcept:
        self.words[PAGE_RECORD] = 0
        self.words[PAGE_KEYS] = keys
        self.words[PAGE_BEAT] += 1


cdef object pairs_of(result):
    """Return an iterator over the result of map, combine or reduce. Raises TypeError if the result
    cannot be a series of pairs."""
    if result is None:
        raise TypeError(
            "it returned None, not pairs: is a `yield` missing? Write `yield key, value`")
    # A tuple of two items whose first is not a pair: the function returned a pair instead of
    # yielding it.
    if PyTuple_CheckExact(result) and len(result) == 2 and not is_pair(result[0]):
        raise TypeError(f"it returned {shown(result)}; write `yield key, value` instead")
    try:
        return iter(result)
    except TypeError:
        raise TypeError(
            f"it returned {shown(result)}, which is not iterable; write `yield key, value` instead"
        ) from None


cdef bint is_pair(item):
    """Return whether this is a (key, value) pair. A str of two characters is not."""
    return isinstance(item, (tuple, list)) and len(item) == 2


cdef int check_pair(item) except -1:
    if not is_pair(item):
        raise TypeError(f"it yielded {shown(item)}, not a pair; write `yield key, value` instead")
    return 0


cdef inline str text_of(value):
    """Format a value for a line of output. NumPy arrays are converted first, since NumPy would
    round, wrap and shorten them."""
    if type(value) is str or type(value) is int or type(value) is float:
        return f"{value}"
    if not hasattr(value, "ndim"):
        text = key_text_of(value)
        if "array(" not in text:
            return text
    return f"{numpy_values.without_arrays(value)}"


cdef inline str key_text_of(key):
    """Format a key for a line of output."""
    if type(key) is str or type(key) is int or type(key) is tuple or not hasattr(key, "nanosecond"):
        return f"{key}"
    return numpy_values.time_text(key)


cdef inline str one_line(str row):
    """Return a pair's line in the format "text", or raise ValueError if it would be several."""
    if PyUnicode_FindChar(row, 10, 0, len(row), 1) >= 0:
        raise ValueError(
            f"the output {shown(row)} has a line break, but the format text has one line for "
            "each pair; write it to --out with --format jsonl"
        )
    return row


cdef object line_of(iterator):
    """Return the source line at which a generator is paused, or 0 if it has ended or is another
    kind of iterator."""
    frame = getattr(iterator, "gi_frame", None)
    return 0 if frame is None else frame.f_lineno


cdef object bad_value(key, value, why):
    return ValueTypeError(
        f"The value of type {type(value).__name__} for key {shown(key)} cannot be stored: {why}; "
        "use text, bytes, numbers, None, dates, UUIDs, NumPy arrays, or lists, tuples, sets, dicts "
        "and dataclasses of these."
    )
