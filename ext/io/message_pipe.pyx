"""Messages over a pair of pipes. Each is preceded by its length, as a little-endian u32."""

cimport cython
import os

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from cpython.mem cimport PyMem_Free
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport UINT32_MAX, uint8_t
from posix.unistd cimport read, write

from msgpack_buffer cimport Buffer, little, put, put_little, space, take

cdef extern from "<poll.h>" nogil:
    cdef struct pollfd:
        int fd
        short events, revents
    int poll(pollfd *descriptors, unsigned long count, int timeout)
    short POLLIN, POLLOUT

cdef enum:
    LENGTH_BYTES = 4
    READ_BYTES_MIN = 512
    STEPS_MAX = 32  # of one `receive`; each moves what a pipe holds, usually 64 KiB


cdef int _check(Py_ssize_t result, int code) except -1:
    """Raise the error of a system call, unless it only has to be repeated."""
    if result >= 0 or code == EAGAIN:
        return 0
    if code == EINTR:
        return PyErr_CheckSignals()
    raise OSError(code, os.strerror(code))


@cython.final
cdef class MessagePipe:
    cdef int _input, _output
    cdef Buffer _received, _unsent

    def __cinit__(self, int reading, int writing):
        self._input, self._output = reading, writing

    def __dealloc__(self):
        PyMem_Free(self._received.at)
        PyMem_Free(self._unsent.at)

    def send(self, bytes message not None):
        cdef uint8_t[LENGTH_BYTES] length
        cdef size_t size = PyBytes_GET_SIZE(message)
        if size > UINT32_MAX:
            raise OverflowError("a message has less than 4 GiB")
        space(&self._unsent, LENGTH_BYTES + size)
        put_little(length, size, LENGTH_BYTES)
        put(&self._unsent, length, LENGTH_BYTES)
        put(&self._unsent, PyBytes_AS_STRING(message), size)
        self._write()

    def is_ready(self):
        return not self._missing() or self._poll(0) != 0

    def receive(self, int patience_ms):
        cdef int events, steps = 0
        while self._missing():
            events = self._poll(max(patience_ms, steps > 0)) if steps < STEPS_MAX else 0
            if not events:
                return None
            steps += 1
            if events & POLLOUT:
                self._write()
            if events & POLLIN:
                self._read()
        return self._take()

    def wait(self):
        while self._missing():
            self._read()
        return self._take()

    cdef size_t _missing(self) noexcept:
        """Return the bytes that the next message lacks, as far as its length is known."""
        cdef size_t size = self._received.end - self._received.begin, needed = LENGTH_BYTES
        if size >= LENGTH_BYTES:
            needed += little(self._received.at + self._received.begin, LENGTH_BYTES)
        return needed - size if needed > size else 0

    cdef bytes _take(self):
        cdef uint8_t *at = self._received.at + self._received.begin
        cdef size_t size = little(at, LENGTH_BYTES)
        cdef bytes message = PyBytes_FromStringAndSize(<char *> at + LENGTH_BYTES, size)
        take(&self._received, LENGTH_BYTES + size)
        return message

    cdef int _poll(self, int timeout_ms) except -1:
        """Return POLLIN if reading would not block, and POLLOUT if there is more to write now."""
        cdef pollfd[2] polled = [pollfd(self._input, POLLIN, 0), pollfd(self._output, POLLOUT, 0)]
        cdef int result, code
        with nogil:
            result = poll(polled, 1 + (self._unsent.end > self._unsent.begin), timeout_ms)
            code = errno
        _check(result, code)
        return (POLLIN if polled[0].revents else 0) | (POLLOUT if polled[1].revents else 0)

    cdef int _read(self) except -1:
        cdef Buffer *buffer = &self._received
        cdef uint8_t *at = space(buffer, max(self._missing(), READ_BYTES_MIN))
        cdef Py_ssize_t size
        cdef int code
        with nogil:
            size = read(self._input, at, buffer.capacity - buffer.end)
            code = errno
        if size == 0:
            raise ConnectionResetError("the other process has closed its pipe")
        buffer.end += max(size, 0)
        return _check(size, code)

    cdef int _write(self) except -1:
        """Write until nothing is left, or until a non-blocking pipe is full."""
        cdef Buffer *buffer = &self._unsent
        cdef Py_ssize_t size
        cdef int code
        while buffer.end > buffer.begin:
            with nogil:
                size = write(self._output, buffer.at + buffer.begin, buffer.end - buffer.begin)
                code = errno
            if size < 0 and code == EAGAIN:
                break
            _check(size, code)
            take(buffer, max(size, 0))
        return 0
