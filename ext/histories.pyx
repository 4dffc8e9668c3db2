"""Loops over the operations of a history: parsing, grouping by key, and the steps of the models.

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order.
"""

from json.decoder import scanstring

from cpython.list cimport PyList_GET_ITEM
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport INT64_MAX, UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcmp


cdef extern from "linearizability.h":
    enum:
        LINEAR_READ
        LINEAR_WRITE
        LINEAR_COMPARE_AND_SET
        LINEAR_COMPARE_FAILED
        LINEAR_COMPARE_AND_SET_UNKNOWN
        LINEAR_APPEND
        LINEAR_PUT
        LINEAR_PUT_VERSION_MISMATCH
        LINEAR_PUT_UNKNOWN

    void prefetch "__builtin_prefetch"(const void *)

# The fields of an operation; a line has its outcome in addition.
cdef enum:
    CLIENT, KIND, KEY, ARGUMENT, CALLED, RETURNED, RESULT, OUTCOME

cdef enum:
    FIELDS = OUTCOME
    REQUIRED = (1 << FIELDS + 1) - 1 - (1 << RETURNED) - (1 << RESULT)
    DIGITS_MAX = 19
    VALUES_MAX = 8  # of a tuple whose types are remembered
    PREFETCH_DISTANCE = 8
    CACHE_LINE = 64

cdef object UNUSUAL = NotImplemented
cdef object new_tuple = tuple.__new__
cdef tuple ALWAYS_LEGAL = (LINEAR_COMPARE_AND_SET_UNKNOWN, UINT64_MAX, UINT64_MAX)
cdef tuple NEVER_LEGAL = (LINEAR_READ, UINT64_MAX, 0)

VERSION_MAX = (1 << 31) - 1
NO_ARGUMENT = ((), "", None)


cdef inline bint is_operation(object value) noexcept:
    return isinstance(value, tuple) and PyTuple_GET_SIZE(value) == FIELDS


cdef inline object field(object operation, int index):
    if not is_operation(operation):
        raise TypeError("an operation is a tuple of seven fields")
    return <object>PyTuple_GET_ITEM(operation, index)


# --- parsing -------------------------------------------------------------------------------------


cdef class LineParser:
    """Parser of valid lines. Its methods return UNUSUAL for all that they do not accept."""

    cdef type operation_class
    cdef dict names
    cdef const uint8_t *at
    cdef const uint8_t *end

    def __cinit__(self, type operation_class not None):
        if not issubclass(operation_class, tuple):
            raise TypeError("an operation is a tuple")
        self.operation_class = operation_class
        self.names = {}

    def parse(self, line):
        """Return the operation of a line, None if it failed, or NotImplemented."""
        cdef bytes data
        try:
            line = line.encode() if type(line) is str else line
            if type(line) is not bytes:
                return UNUSUAL
            data = line
            self.at = data
            self.end = self.at + len(data)
            return self.operation()
        except ValueError:  # invalid UTF-8, or an invalid escape
            return UNUSUAL

    # A bytes object ends with a zero byte. No token contains one, so no method reads beyond it.

    cdef inline uint8_t peek(self) noexcept:
        """Skip white space and return the next byte."""
        while self.at[0] in b" \t\r\n":
            self.at += 1
        return self.at[0]

    cdef inline bint accept(self, uint8_t byte) noexcept:
        if self.peek() != byte:
            return False
        self.at += 1
        return True

    cdef inline bint accept_word(self, const char *word, Py_ssize_t length) noexcept:
        if self.end - self.at < length or memcmp(self.at, word, length):
            return False
        self.at += length
        return True

    cdef int field_name(self) noexcept:
        """Return the number of the field, or -1."""
        self.peek()
        return (
            CLIENT if self.accept_word(b'"client"', 8)
            else KIND if self.accept_word(b'"op"', 4)
            else KEY if self.accept_word(b'"key"', 5)
            else ARGUMENT if self.accept_word(b'"args"', 6)
            else CALLED if self.accept_word(b'"call"', 6)
            else RETURNED if self.accept_word(b'"return"', 8)
            else RESULT if self.accept_word(b'"result"', 8)
            else OUTCOME if self.accept_word(b'"outcome"', 9)
            else -1
        )

    cdef object operation(self):
        cdef list values = [None] * (FIELDS + 1)
        cdef int seen = 0, index
        if not self.accept(b"{"):
            return UNUSUAL
        while not seen or self.accept(b","):
            index = self.field_name()
            if index < 0 or seen >> index & 1 or not self.accept(b":"):
                return UNUSUAL
            seen |= 1 << index
            value = self.value_list() if self.accept(b"[") else self.value()
            if value is UNUSUAL:
                return UNUSUAL
            values[index] = value
        if seen & REQUIRED != REQUIRED or not self.accept(b"}"):
            return UNUSUAL
        self.peek()
        return self.build(values) if self.at == self.end else UNUSUAL

    cdef object build(self, list values):
        client, kind, key, arguments, called, returned, result, outcome = values
        if not (
            (type(client) is int or type(client) is str)
            and type(kind) is str
            and type(key) is str
            and type(arguments) is tuple
            and type(called) is int
            and (type(returned) is int or returned is None)
        ):
            return UNUSUAL
        if outcome == "unknown":
            returned = result = None
        elif outcome == "fail":
            return None
        elif outcome != "ok" or returned is None or returned < called:
            return UNUSUAL
        argument = (<tuple>arguments)[0] if len(<tuple>arguments) == 1 else arguments
        # Shared texts save memory, and their hashes are computed once.
        kind, key = self.names.setdefault(kind, kind), self.names.setdefault(key, key)
        fields = client, kind, key, argument, called, returned, result
        return new_tuple(self.operation_class, fields)

    cdef object value_list(self):
        cdef list values = []
        while not self.accept(b"]"):
            if values and not self.accept(b","):
                return UNUSUAL
            value = self.value()
            if value is UNUSUAL:
                return UNUSUAL
            values.append(value)
        return tuple(values)

    cdef object value(self):
        if self.accept(b'"'):
            return "ok" if self.accept_word(b'ok"', 3) else self.text()
        if self.accept_word(b"null", 4):
            return None
        if self.accept_word(b"true", 4):
            return True
        if self.accept_word(b"false", 5):
            return False
        return self.number()

    cdef object number(self):
        cdef bint is_negative = self.accept_word(b"-", 1)
        cdef const uint8_t *first = self.at
        cdef uint64_t number = 0
        while 0 <= self.at[0] - ord("0") <= 9:
            number = 10 * number + (self.at[0] - ord("0"))
            self.at += 1
        if not 0 < self.at - first <= (1 if first[0] == ord("0") else DIGITS_MAX):
            return UNUSUAL
        if number > <uint64_t>INT64_MAX:
            return UNUSUAL
        return -<int64_t>number if is_negative else <int64_t>number

    cdef object text(self):
        """Parse a text after its opening quote."""
        cdef const uint8_t *first = self.at
        cdef const uint8_t *quote = <const uint8_t *>memchr(first, b'"', self.end - first)
        cdef uint8_t has_escape = 0
        cdef Py_ssize_t i
        if quote is NULL:
            return UNUSUAL
        for i in range(quote - first):
            has_escape |= (first[i] < 0x20) | (first[i] == ord("\\"))
        if not has_escape:
            self.at = quote + 1
            return PyUnicode_DecodeUTF8(<const char *>first, quote - first, NULL)
        quote = first
        while quote < self.end and quote[0] != ord('"'):
            quote += 2 if quote[0] == ord("\\") else 1
        if quote >= self.end:
            return UNUSUAL
        self.at = quote + 1
        return scanstring(PyUnicode_DecodeUTF8(<const char *>first, self.at - first, NULL), 0)[0]


# --- validation ----------------------------------------------------------------------------------


cdef int64_t types_of(object value, bint may_be_tuple) noexcept:
    """Return a number below 2^31 for the types in a value, or -1 if there is none."""
    cdef int64_t types = 1, one
    cdef Py_ssize_t i
    if value is None or type(value) is bool or type(value) is int:
        return 0 if value is None else 1 if type(value) is bool else 2
    if type(value) is str:
        return 3 if <str>value else 4
    if type(value) is not tuple or not may_be_tuple or PyTuple_GET_SIZE(value) > VALUES_MAX:
        return -1
    for i in range(PyTuple_GET_SIZE(value)):
        one = types_of(<object>PyTuple_GET_ITEM(value, i), False)
        if one < 0:
            return -1
        types = types << 3 | one
    return types << 3


cdef class TypeCache:
    """Cache for a validation that depends only on the kind of an operation and on types."""

    cdef object validate
    cdef set valid

    def __cinit__(self, validate):
        self.validate, self.valid = validate, set()

    def problem(self, operation):
        """Return why an operation is invalid, or ""."""
        cdef int64_t argument = types_of(field(operation, ARGUMENT), True)
        cdef int64_t result = types_of(field(operation, RESULT), True)
        cdef bint is_unknown = field(operation, RETURNED) is None
        if argument < 0 or result < 0:
            return self.validate(operation)
        types = field(operation, KIND), argument << 32 | result << 1 | is_unknown
        if types in self.valid:
            return ""
        problem = self.validate(operation)
        if not problem:
            self.valid.add(types)
        return problem


# --- keys and times ------------------------------------------------------------------------------


def group_by_key(operations):
    """Return the operations of each key, sorted by key."""
    cdef dict by_key = {}
    for operation in operations:
        key = field(operation, KEY)
        group = by_key.get(key)
        if group is None:
            by_key[key] = [operation]
        else:
            (<list>group).append(operation)
    return {key: by_key[key] for key in sorted(by_key)}


def times(list operations not None):
    """Return the times of the calls and those of the returns."""
    cdef list called = [], returned = []
    cdef Py_ssize_t i
    for i in range(len(operations)):
        prefetch_ahead(operations, i)
        called.append(field(operations[i], CALLED))
        returned.append(field(operations[i], RETURNED))
    return called, returned


cdef inline void prefetch_ahead(list operations, Py_ssize_t i) noexcept:
    """Load later operations and their values into the cache.

    The operations of one key are scattered in memory, and the first loop over them would spend most
    of its time on cache misses.
    """
    cdef const char *address
    cdef int index
    if i + 2 * PREFETCH_DISTANCE >= len(operations):
        return
    address = <const char *>PyList_GET_ITEM(operations, i + 2 * PREFETCH_DISTANCE)
    prefetch(address)
    prefetch(address + CACHE_LINE)
    operation = <object>PyList_GET_ITEM(operations, i + PREFETCH_DISTANCE)
    if is_operation(operation):
        for index in range(ARGUMENT, FIELDS):
            address = <const char *>PyTuple_GET_ITEM(operation, index)
            prefetch(address)
            if index == ARGUMENT or index == RESULT:
                prefetch(address + CACHE_LINE)


# --- steps ---------------------------------------------------------------------------------------


cdef inline object number_of(dict numbers, object value):
    return numbers.setdefault(value, len(numbers))


cdef tuple compare_and_set(object operation, object expected, object new):
    """Return the step of an operation whose result is whether the state was the expected one."""
    if field(operation, RETURNED) is None:
        return LINEAR_COMPARE_AND_SET_UNKNOWN, expected, new
    if field(operation, RESULT):
        return LINEAR_COMPARE_AND_SET, expected, new
    return LINEAR_COMPARE_FAILED, expected, new


def register_steps(operations):
    """Return the steps of a register."""
    cdef dict numbers = {None: 0}
    cdef list steps = []
    for operation in operations:
        kind = field(operation, KIND)
        if kind == "write" or kind == "put":
            step = LINEAR_WRITE, 0, number_of(numbers, field(operation, ARGUMENT))
        elif kind == "cas":
            expected, new = field(operation, ARGUMENT)
            step = compare_and_set(operation, number_of(numbers, expected), number_of(numbers, new))
        elif field(operation, RETURNED) is None:
            step = ALWAYS_LEGAL
        else:
            step = LINEAR_READ, number_of(numbers, field(operation, RESULT)), 0
        steps.append(step)
    return steps


cdef inline bytes encode(object text):
    """Encode a text so that equality and prefixes are preserved."""
    return str.encode(text, "utf-8", "surrogatepass") if text else b""


def append_steps(operations, tree):
    """Return the steps of a text, and the appended texts; add the read texts to the tree."""
    cdef dict texts = {}
    cdef list steps = [], puts = []
    add = tree.add
    for operation in operations:
        kind = field(operation, KIND)
        step = ALWAYS_LEGAL
        if kind == "append":
            step = LINEAR_APPEND, number_of(texts, encode(field(operation, ARGUMENT))), 0
        elif kind == "put":  # its state is known only when the tree is complete
            puts.append((len(steps), encode(field(operation, ARGUMENT))))
        elif field(operation, RETURNED) is not None:
            step = LINEAR_READ, add(encode(field(operation, RESULT))), 0
        steps.append(step)
    for index, text in puts:
        steps[index] = LINEAR_WRITE, 0, tree.state_after(0, text)
    return steps, list(texts)


cdef object versioned_state(dict numbers, object value, object version):
    if not 0 < version <= VERSION_MAX + 1:
        raise ValueError(f"{version} is not a version")
    return <uint64_t>version << 32 | <uint64_t>number_of(numbers, value)


cdef tuple versioned_step(dict numbers, object operation):
    cdef bint is_unknown = field(operation, RETURNED) is None
    result = field(operation, RESULT)
    if field(operation, KIND) != "put":
        if is_unknown:
            return ALWAYS_LEGAL
        if result is None:
            return LINEAR_READ, 0, 0
        value, version = result
        return LINEAR_READ, versioned_state(numbers, value, version), 0
    value, version = field(operation, ARGUMENT)
    after = versioned_state(numbers, value, version + 1)
    if is_unknown or result == "maybe":
        return LINEAR_PUT_UNKNOWN, version, after
    if result == "ok":
        return LINEAR_PUT, version, after
    if result == "version":
        return LINEAR_PUT_VERSION_MISMATCH, version, 0
    return (LINEAR_READ, 0, 0) if result == "nokey" and version else NEVER_LEGAL


def versioned_steps(operations):
    """Return the steps of a value with a version."""
    cdef dict numbers = {}
    return [versioned_step(numbers, operation) for operation in operations]


def lock_steps(operations):
    """Return the steps of a lock."""
    cdef dict numbers = {None: 0}
    cdef list steps = []
    for operation in operations:
        name = field(operation, ARGUMENT)
        if name in NO_ARGUMENT:
            name = "client", field(operation, CLIENT)
        if field(operation, KIND) == "acquire":
            steps.append(compare_and_set(operation, 0, number_of(numbers, name)))
        else:
            steps.append(compare_and_set(operation, number_of(numbers, name), 0))
    return steps
