"""Parser for the valid lines of a history file. `engine.verify.history` documents the format."""

from json.decoder import scanstring

from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcmp

cdef enum:
    CLIENT, KIND, KEY, ARGUMENT, CALLED, RETURNED, RESULT, OUTCOME, FIELDS

cdef enum:
    REQUIRED = (1 << FIELDS) - 1 - (1 << RETURNED) - (1 << RESULT)
    DIGITS_MAX = 19

cdef object UNUSUAL = NotImplemented
cdef object new_tuple = tuple.__new__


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
        cdef list values = [None] * FIELDS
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
