# Interface to the functions of a job: pairs, packed values, the progress page.

cdef enum:
    # Estimates of bytes, for 64-bit CPython 3.11 to 3.13, checked against tracemalloc by a test.
    KEY_COST = 48 + 10 + 36  # slots of an index that may just have grown; its end; item to sort
    PAIR_COST = 5 + 9 + 8    # number and value in the log, with their share of growing; grouped
    PACKED_COST = 80         # a Packed and its bytes object
    # A value with so many references (a constant, a document's name) existed before or is already
    # counted; a new one has two or three.
    SHARED_COUNT = 8

    # Words of a progress page; engine/mapreduce/progress.py.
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


cdef object new_packer(Py_ssize_t buffer_bytes):
    # Without `strict_types`, msgpack would take the maps and structs of Parquet for plain dicts.
    return Packer(default=_to_packable, strict_types=True, buf_size=buffer_bytes)


def _to_packable(value):
    """Return a value whose exact type msgpack lacks in a form that it can encode."""
    if isinstance(value, (tuple, list)):
        return list(value)
    if isinstance(value, dict):
        if type(value) is not ParquetMap and type(value) is not ParquetStruct:
            return dict(value)
        code = MAP if type(value) is ParquetMap else STRUCT
        Py_EnterRecursiveCall(" in a map or struct")  # which may contain itself
        try:
            return new_tuple(ExtType, (code, new_packer(256).pack(dict(value))))
        finally:
            Py_LeaveRecursiveCall()
    return to_extension(value)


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
    """A worker's progress page, or nowhere."""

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
        """Show that user code is called with a record."""
        self.words[PAGE_KEYS] = keys
        self.enter(record + 1)

    cdef void begin_key(
        self, uint64_t number, int codec, const uint8_t *key, size_t size
    ) noexcept:
        """Show that user code is called with a key, the `number`-th, and how the key begins."""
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
    """An iterator over what map or combine returned; TypeError if that cannot be pairs."""
    if result is None:
        raise TypeError(
            "it returned None, not pairs: is a `yield` missing? Write `yield key, value`")
    # Two items of which the first is no pair: a pair that should have been yielded.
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
    """Return the text of a value in a line. NumPy would round, wrap and shorten its arrays."""
    if type(value) is str or type(value) is int or type(value) is float:
        return f"{value}"
    if not hasattr(value, "ndim"):
        text = f"{value}"
        if "array(" not in text:
            return text
    return f"{numpy_values.without_arrays(value)}"


cdef object line_of(iterator):
    """The line at which a generator stands; 0 for any other iterator, or when it has ended."""
    frame = getattr(iterator, "gi_frame", None)
    return 0 if frame is None else frame.f_lineno


cdef object bad_value(key, value, why):
    return ValueTypeError(
        f"The value of type {type(value).__name__} for key {shown(key)} cannot be stored: {why}; "
        "use text, bytes, numbers, None, dates, UUIDs, NumPy arrays, or lists, tuples, sets, dicts "
        "and dataclasses of these."
    )
