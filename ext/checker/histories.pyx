"""Fast loops over the operations of a history: validate them, group them by key, and convert them
to steps.

An operation is a tuple with the fields of `engine.verify.history.Operation`, in that order. A
*step* is an operation reduced to three numbers, which the search in `linearizability.h` applies to
the state of a model.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t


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

cdef enum:
    CLIENT, KIND, KEY, ARGUMENT, CALLED, RETURNED, RESULT, FIELDS

cdef enum:
    VALUES_MAX = 8  # items of the longest tuple that `types_of` encodes
    PREFETCH_DISTANCE = 8
    CACHE_LINE = 64

VERSION_MAX = (1 << 31) - 1
NO_ARGUMENT = ((), "", None)


cdef inline bint is_operation(object value) noexcept:
    return isinstance(value, tuple) and PyTuple_GET_SIZE(value) == FIELDS


cdef inline object field(object operation, int index):
    if not is_operation(operation):
        raise TypeError("an operation is a tuple of seven fields")
    return <object>PyTuple_GET_ITEM(operation, index)


# --- validation ----------------------------------------------------------------------------------


cdef int64_t types_of(object value, bint may_be_tuple) noexcept:
    """Encode the type of a value, or the types of a tuple's items, as a number below 2^31.

    Empty and other strings count as different types. Returns -1 for a type without a code.
    """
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
    """Cache for a function that validates operations. Its verdict must depend only on an
    operation's kind, on the types of its argument and result, and on whether it has returned."""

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


@cython.binding(True)  # a public function needs its signature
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
    return {key: tuple(by_key[key]) for key in sorted(by_key)}


def times(tuple operations not None):
    """Return two lists: the time at which each operation was called, and at which it returned."""
    cdef list called = [], returned = []
    cdef Py_ssize_t i
    for i in range(len(operations)):
        prefetch_ahead(operations, i)
        called.append(field(operations[i], CALLED))
        returned.append(field(operations[i], RETURNED))
    return called, returned


cdef inline void prefetch_ahead(tuple operations, Py_ssize_t i) noexcept:
    """Load later operations and their values into the cache.

    The operations of one key are scattered in memory, and the first loop over them would spend most
    of its time on cache misses.
    """
    cdef const char *address
    cdef int index
    if i + 2 * PREFETCH_DISTANCE >= len(operations):
        return
    address = <const char *>PyTuple_GET_ITEM(operations, i + 2 * PREFETCH_DISTANCE)
    prefetch(address)
    prefetch(address + CACHE_LINE)
    operation = <object>PyTuple_GET_ITEM(operations, i + PREFETCH_DISTANCE)
    if is_operation(operation):
        for index in range(ARGUMENT, FIELDS):
            address = <const char *>PyTuple_GET_ITEM(operation, index)
            prefetch(address)
            if index == ARGUMENT or index == RESULT:
                prefetch(address + CACHE_LINE)


# --- steps ---------------------------------------------------------------------------------------


ctypedef struct Step:
    uint64_t kind, a, b

ctypedef Step (*StepFunction)(dict, object) except *

cdef Step ALWAYS_LEGAL = Step(LINEAR_COMPARE_AND_SET_UNKNOWN, UINT64_MAX, UINT64_MAX)
cdef Step NEVER_LEGAL = Step(LINEAR_READ, UINT64_MAX, 0)


cdef bytes pack_steps(tuple operations, StepFunction step_of, dict numbers):
    cdef bytes steps = PyBytes_FromStringAndSize(NULL, len(operations) * sizeof(Step))
    cdef Py_ssize_t i
    for i in range(len(operations)):
        (<Step *>PyBytes_AS_STRING(steps))[i] = step_of(numbers, operations[i])
    return steps


cdef inline uint64_t number_of(dict numbers, object value) except? 0:
    return numbers.setdefault(value, len(numbers))


cdef Step compare_and_set(object operation, uint64_t expected, uint64_t new) except *:
    """Return the step of a compare-and-set, whose result is true if it found `expected`."""
    if field(operation, RETURNED) is None:
        return Step(LINEAR_COMPARE_AND_SET_UNKNOWN, expected, new)
    if field(operation, RESULT):
        return Step(LINEAR_COMPARE_AND_SET, expected, new)
    return Step(LINEAR_COMPARE_FAILED, expected, new)


cdef Step register_step(dict numbers, object operation) except *:
    kind = field(operation, KIND)
    if kind == "write" or kind == "put":
        return Step(LINEAR_WRITE, 0, number_of(numbers, field(operation, ARGUMENT)))
    if kind == "cas":
        expected, new = field(operation, ARGUMENT)
        return compare_and_set(operation, number_of(numbers, expected), number_of(numbers, new))
    if field(operation, RETURNED) is None:
        return ALWAYS_LEGAL
    return Step(LINEAR_READ, number_of(numbers, field(operation, RESULT)), 0)


def register_steps(tuple operations not None):
    """Convert the operations on a register to an array of `Step`s, as bytes."""
    return pack_steps(operations, register_step, {None: 0})


cdef inline bytes encode(object text):
    """Encode a text so that equality and prefixes are preserved."""
    if not text:
        return b""
    try:
        return (<str?>text).encode("utf-8")
    except UnicodeEncodeError:
        return text.encode("utf-8", "surrogatepass")


def append_steps(tuple operations not None, tree):
    """Convert the operations on a string (append, put, get) to an array of `Step`s, as bytes.

    Also returns the distinct appended strings, in the order in which the steps number them. Each
    string that a get has returned is added to the prefix tree `tree`.
    """
    cdef bytes packed = PyBytes_FromStringAndSize(NULL, len(operations) * sizeof(Step))
    cdef Step *steps = <Step *>PyBytes_AS_STRING(packed)
    cdef dict texts = {}
    cdef Py_ssize_t i
    add = tree.add
    for i, operation in enumerate(operations):
        kind = field(operation, KIND)
        if kind == "append":
            steps[i] = Step(LINEAR_APPEND, number_of(texts, encode(field(operation, ARGUMENT))), 0)
        elif kind == "put":
            steps[i] = Step(LINEAR_WRITE, 0, 0)
        elif field(operation, RETURNED) is None:
            steps[i] = ALWAYS_LEGAL
        else:
            steps[i] = Step(LINEAR_READ, add(encode(field(operation, RESULT))), 0)
    for i in range(len(operations)):  # the state of a put is known only when the tree is complete
        if steps[i].kind == LINEAR_WRITE:
            steps[i].b = tree.state_after(0, encode(field(operations[i], ARGUMENT)))
    return packed, list(texts)


cdef uint64_t versioned_state(dict numbers, object value, object version) except 0:
    if not 0 < version <= VERSION_MAX + 1:
        raise ValueError(f"{version} is not a version")
    return <uint64_t>version << 32 | number_of(numbers, value)


cdef Step versioned_step(dict numbers, object operation) except *:
    cdef bint is_unknown = field(operation, RETURNED) is None
    result = field(operation, RESULT)
    if field(operation, KIND) != "put":
        if is_unknown:
            return ALWAYS_LEGAL
        if result is None:
            return Step(LINEAR_READ, 0, 0)
        value, version = result
        return Step(LINEAR_READ, versioned_state(numbers, value, version), 0)
    value, version = field(operation, ARGUMENT)
    cdef uint64_t after = versioned_state(numbers, value, version + 1)
    if is_unknown or result == "maybe":
        return Step(LINEAR_PUT_UNKNOWN, version, after)
    if result == "ok":
        return Step(LINEAR_PUT, version, after)
    if result == "version":
        return Step(LINEAR_PUT_VERSION_MISMATCH, version, 0)
    return Step(LINEAR_READ, 0, 0) if result == "nokey" and version else NEVER_LEGAL


def versioned_steps(tuple operations not None):
    """Convert the operations on a versioned value to an array of `Step`s, as bytes."""
    return pack_steps(operations, versioned_step, {})


cdef Step lock_step(dict numbers, object operation) except *:
    holder = field(operation, ARGUMENT)
    if holder in NO_ARGUMENT:
        holder = "client", field(operation, CLIENT)
    if field(operation, KIND) == "acquire":
        return compare_and_set(operation, 0, number_of(numbers, holder))
    return compare_and_set(operation, number_of(numbers, holder), 0)


def lock_steps(tuple operations not None):
    """Convert the operations on a lock to an array of `Step`s, as bytes."""
    return pack_steps(operations, lock_step, {None: 0})
