"""Linearizability search for the history of one key.

`linearizability.h` has the search, `linearizability_positions.h` the order of calls and returns,
`linearizability_visited.h` the set of visited configurations, and `linearizability_prefix_tree.h`
the states of append-only texts. This module converts arguments and errors, releases the GIL, and
calls models that are written in Python.
"""

from cpython.exc cimport PyErr_CheckSignals
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport int64_t, uint32_t, uint64_t, uint8_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset


cdef extern from "linearizability.h" nogil:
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
        LINEAR_CALLBACK
        LINEAR_OK
        LINEAR_ILLEGAL
        LINEAR_TRIES
        LINEAR_CONFIGURATIONS
        LINEAR_SECONDS
        LINEAR_FAILED
        LINEAR_NO_MEMORY

    const uint64_t LINEAR_OUTSIDE

    ctypedef struct linear_tree:
        size_t count

    ctypedef struct linear_step:
        uint64_t a
        uint64_t b
        int kind

    ctypedef struct linear_text:
        const uint8_t *bytes
        size_t length

    ctypedef struct linear_order:
        uint32_t prefix
        uint32_t operation
        uint32_t length

    ctypedef struct linear_times:
        int64_t called
        int64_t returned
        int is_known

    ctypedef struct linear_visited:
        size_t count

    ctypedef struct linear_search:
        size_t known
        size_t unknown
        const linear_step *steps
        const uint32_t *twins
        const uint32_t *at
        const linear_tree *tree
        const linear_text *texts
        int (*call)(void *, size_t, uint64_t, uint64_t *) noexcept nogil
        int (*poll)(void *) noexcept nogil
        void *self
        uint64_t tries_max
        uint64_t configurations_max
        int64_t deadline
        int explain
        uint64_t state
        uint64_t tries
        size_t depth
        linear_order *orders
        uint32_t *longest
        linear_visited memory

    int64_t linear_now()
    int linear_tree_begin(linear_tree *)
    void linear_tree_end(linear_tree *)
    int64_t linear_tree_insert(linear_tree *, const uint8_t *, size_t)
    uint64_t linear_tree_walk(const linear_tree *, uint64_t, const uint8_t *, size_t)
    int linear_assign_positions(const linear_times *, size_t, size_t, uint32_t *, uint32_t *)
    int linear_begin(linear_search *)
    int linear_run(linear_search *)
    void linear_end(linear_search *)
    size_t linear_operation(const linear_search *, size_t)


READ, WRITE, COMPARE_AND_SET, COMPARE_FAILED, COMPARE_AND_SET_UNKNOWN = (
    LINEAR_READ, LINEAR_WRITE, LINEAR_COMPARE_AND_SET, LINEAR_COMPARE_FAILED,
    LINEAR_COMPARE_AND_SET_UNKNOWN)
APPEND, PUT = LINEAR_APPEND, LINEAR_PUT
PUT_VERSION_MISMATCH, PUT_UNKNOWN = LINEAR_PUT_VERSION_MISMATCH, LINEAR_PUT_UNKNOWN

LINEARIZABLE, NOT_LINEARIZABLE, UNDECIDED = "right", "wrong", "undecided"
REASONS = {
    LINEAR_TRIES: "tries", LINEAR_CONFIGURATIONS: "configurations", LINEAR_SECONDS: "seconds"}

PLACES_MAX = (1 << 31) - 2


cdef class PrefixTree:
    """Prefix tree of some texts. A state is one of their prefixes, or any other text."""

    cdef linear_tree tree

    def __cinit__(self, texts=()):
        if linear_tree_begin(&self.tree) < 0:
            raise MemoryError
        for text in texts:
            self.add(text)

    def __dealloc__(self):
        linear_tree_end(&self.tree)

    def add(self, bytes text not None):
        """Add a text and return its state."""
        cdef int64_t state = linear_tree_insert(&self.tree, text, len(text))
        if state < 0:
            raise MemoryError
        return state

    def state_after(self, uint64_t state, bytes text):
        """Return the state after `text` is appended."""
        if state != LINEAR_OUTSIDE and state >= self.tree.count:
            raise ValueError(f"{state} is not a state of this tree")
        return linear_tree_walk(&self.tree, state, text, len(text))


cdef inline bint to_int64(object number, int64_t *converted) except -1:
    cdef int overflow = 0
    if type(number) is not int:
        return False
    converted[0] = PyLong_AsLongLongAndOverflow(number, &overflow)
    return not overflow


cdef class Problem:
    """Input of one search: calls and returns in the order of their times, and the model."""

    cdef linear_search search
    cdef linear_step *steps
    cdef linear_text *texts
    cdef uint32_t *at
    cdef uint32_t *twins
    cdef uint32_t *order
    cdef linear_times *times
    cdef object tree, texts_kept, step, error
    cdef list states
    cdef dict numbers

    def __cinit__(self, list called, list returned):
        cdef size_t count = len(called), i
        memset(&self.search, 0, sizeof(self.search))
        if len(returned) != <Py_ssize_t>count:
            raise ValueError("an operation has a call and a return, or None")
        if 2 * count > PLACES_MAX:
            raise ValueError(f"more than {PLACES_MAX // 2} operations of one key")
        self.at = <uint32_t *>malloc((2 * count + 1) * sizeof(uint32_t))
        self.steps = <linear_step *>calloc(count + 1, sizeof(linear_step))
        self.twins = <uint32_t *>malloc((count + 1) * sizeof(uint32_t))
        self.order = <uint32_t *>malloc((count + 1) * sizeof(uint32_t))
        self.times = <linear_times *>malloc((count + 1) * sizeof(linear_times))
        if not (self.at and self.steps and self.twins and self.order and self.times):
            raise MemoryError
        if not self.copy_times(called, returned):
            ranks = {None: None}
            for time in sorted({*called, *returned} - {None}):
                ranks[time] = len(ranks)
            self.copy_times([ranks[time] for time in called], [ranks[time] for time in returned])
        if linear_assign_positions(self.times, count, self.search.known, self.order, self.at) < 0:
            raise MemoryError
        self.search.at = self.at
        self.search.steps = self.steps
        self.search.twins = self.twins
        for i in range(self.search.unknown):
            self.twins[i] = i
        self.search.poll = poll
        self.search.self = <void *>self

    def __dealloc__(self):
        free(self.at)
        free(self.steps)
        free(self.texts)
        free(self.twins)
        free(self.order)
        free(self.times)

    cdef bint copy_times(self, list called, list returned) except -1:
        """Copy the times and count the operations. Returns False unless all times are whole numbers
        of 64 bits."""
        cdef size_t count = len(called), known = 0, i
        cdef linear_times *times
        for i in range(count):
            times = self.times + i
            times.is_known = returned[i] is not None
            if not to_int64(called[i], &times.called):
                if called[i] is None:
                    raise TypeError(f"operation {i} has no call")
                return False
            if times.is_known and not to_int64(returned[i], &times.returned):
                return False
            if times.is_known and times.returned < times.called:
                raise ValueError(f"operation {i} returned before it was called")
            known += times.is_known
        self.search.known, self.search.unknown = known, count - known
        return True

    cdef use_table(self, bytes steps, uint64_t initial, PrefixTree tree, list texts):
        """Use a table as the model: `steps` has (kind, a, b) for each operation."""
        cdef bytes text
        cdef size_t i
        cdef uint64_t kind, a, b
        cdef uint64_t words[3]
        cdef dict last = {}
        self.search.state = initial
        if tree is not None:
            self.tree, self.texts_kept = tree, texts
            self.search.tree = &tree.tree
            self.texts = <linear_text *>calloc(len(texts) + 1, sizeof(linear_text))
            if self.texts is NULL:
                raise MemoryError
            for i, text in enumerate(texts):
                self.texts[i].bytes = text
                self.texts[i].length = len(text)
            self.search.texts = self.texts
        for i in range(self.search.known + self.search.unknown):
            memcpy(words, <const char *>steps + self.order[i] * sizeof(words), sizeof(words))
            kind, a, b = words[0], words[1], words[2]
            if kind >= LINEAR_CALLBACK:
                raise ValueError(f"{kind} is not a kind of step")
            if kind == LINEAR_APPEND and (tree is None or a >= <size_t>len(texts)):
                raise ValueError(f"there is no text {a}")
            self.steps[i] = linear_step(a, b, kind)
            if i >= self.search.known:
                row = (kind, a, b)
                self.twins[i - self.search.known] = last.get(row, i - self.search.known)
                last[row] = i - self.search.known

    cdef use_callback(self, step, initial):
        """Use the callback `step(operation, state)` as the model; number states as they occur."""
        cdef size_t i
        self.step, self.states, self.numbers = step, [initial], {initial: 0}
        self.search.call = call
        for i in range(self.search.known + self.search.unknown):
            self.steps[i].kind = LINEAR_CALLBACK

    cdef check_step(self, size_t operation, uint64_t state, uint64_t *after):
        right, then = self.step(self.order[operation], self.states[state])
        if not right:
            return False
        number = self.numbers.setdefault(then, len(self.states))
        if number == len(self.states):
            self.states.append(then)
        after[0] = number
        return True

    cdef run(self, tries, configurations, seconds, explain):
        cdef int64_t deadline = 0
        cdef int found
        if seconds is not None:
            deadline = linear_now() + <int64_t>(min(max(seconds, 0.0), 1e9) * 1e9)
        self.search.deadline = deadline
        self.search.tries_max = (1 << 63) if tries is None else tries
        self.search.configurations_max = (1 << 63) if configurations is None else configurations
        self.search.explain = bool(explain)
        try:
            with nogil:
                found = linear_begin(&self.search)
                if found == 0:
                    found = linear_run(&self.search)
            return self.result(found)
        finally:
            linear_end(&self.search)

    cdef result(self, int found):
        cdef size_t depth
        if found == LINEAR_NO_MEMORY:
            raise MemoryError
        if found == LINEAR_FAILED:
            raise self.error
        tries, configurations = self.search.tries, self.search.memory.count
        if found == LINEAR_OK:
            order = [self.order[linear_operation(&self.search, depth)]
                     for depth in range(self.search.depth)]
            return LINEARIZABLE, tries, configurations, "", [order], {}
        if found == LINEAR_ILLEGAL:
            orders, longest = self.longest() if self.search.explain else ([], {})
            return NOT_LINEARIZABLE, tries, configurations, "", orders, longest
        return UNDECIDED, tries, configurations, REASONS[found], [], {}

    cdef longest(self):
        """Return the longest orders, and for each operation the index of its longest one."""
        cdef size_t i
        cdef uint32_t number
        cdef dict seen = {}, longest = {}
        cdef list orders = []
        for i in range(self.search.known + self.search.unknown):
            number = self.search.longest[i]
            if not number:
                continue
            if number not in seen:
                seen[number] = len(orders)
                orders.append(self.operations_of(number))
            longest[self.order[i]] = seen[number]
        return orders, longest

    cdef list operations_of(self, uint32_t number):
        """Return the operations of a recorded order."""
        cdef list operations = []
        while number:
            operations.append(self.order[self.search.orders[number].operation])
            number = self.search.orders[number].prefix
        operations.reverse()
        return operations


cdef int call(void *self, size_t operation, uint64_t state, uint64_t *after) noexcept with gil:
    try:
        return (<Problem>self).check_step(operation, state, after)
    except BaseException as error:
        (<Problem>self).error = error
        return LINEAR_FAILED


cdef int poll(void *self) noexcept with gil:
    """Check for signals, so that Ctrl-C ends a search."""
    try:
        PyErr_CheckSignals()
        return 0
    except BaseException as error:
        (<Problem>self).error = error
        return LINEAR_FAILED


def search(list called, list returned, bytes steps, tries=None, configurations=None, seconds=None,
           explain=False, uint64_t initial=0, PrefixTree tree=None, list texts=None):
    """Search with a table as the model: see the `.pyi`."""
    if <size_t>len(steps) != 3 * sizeof(uint64_t) * len(called):
        raise ValueError("an operation has a step")
    cdef Problem problem = Problem(called, returned)
    problem.use_table(steps, initial, tree, [] if texts is None else texts)
    return problem.run(tries, configurations, seconds, explain)


def search_with_callback(list called, list returned, step, initial, tries=None,
                         configurations=None, seconds=None, explain=False):
    """Search with a function as the model: see the `.pyi`."""
    cdef Problem problem = Problem(called, returned)
    problem.use_callback(step, initial)
    return problem.run(tries, configurations, seconds, explain)
