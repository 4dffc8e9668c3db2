# Sockets of the load generator, included by load.pyx. With one request on each connection, the
# interpreter would spend more time on them than the system does.

from cpython.exc cimport PyErr_SetFromErrno
from libc.errno cimport EAGAIN, EINTR, errno
from posix cimport unistd

cdef extern from "<poll.h>":
    """
    #ifdef __linux__
    #define poll_nanos(fds, count, nanos) \\
        ppoll(fds, count, &(struct timespec){(nanos) / 1000000000, (nanos) % 1000000000}, NULL)
    #else
    #define poll_nanos(fds, count, nanos) poll(fds, count, (int)(((nanos) + 999999) / 1000000))
    #endif
    """
    cdef struct pollfd:
        int fd
        short events, revents
    enum:
        POLLIN
        POLLOUT
    int poll_nanos(pollfd *fds, size_t count, int64_t nanos) noexcept nogil

cdef enum:
    RECEIVE_BYTES = 1 << 16  # more than a record of TLS, so that no input stays hidden from poll


@cython.final
cdef class Selector:
    cdef dict handlers
    cdef list polled_handlers  # in the order of `polled`; None after a change
    cdef Buffer polled, message

    def __cinit__(self):
        self.handlers = {}

    def __dealloc__(self):
        PyMem_Free(self.polled.at)
        PyMem_Free(self.message.at)

    def add(self, int descriptor, handler):
        self.handlers[descriptor], self.polled_handlers = handler, None

    def remove(self, int descriptor):
        del self.handlers[descriptor]
        self.polled_handlers = None

    def wait(self, int64_t timeout):
        cdef Py_ssize_t count = len(self.handlers), at
        cdef pollfd *polled = <pollfd *> space(&self.polled, count * sizeof(pollfd))
        cdef int ready
        if self.polled_handlers is None:
            self.polled_handlers = list(self.handlers.values())
            for at, (descriptor, handler) in enumerate(self.handlers.items()):
                polled[at].fd, polled[at].events = descriptor, POLLIN
                if isinstance(handler, Stream) and (<Stream> handler).unsent:
                    polled[at].events |= POLLOUT
        cdef list handlers = self.polled_handlers
        timeout = max(timeout, 0)
        with nogil:
            ready = poll_nanos(polled, count, timeout)
        if ready < 0 and errno != EINTR:
            PyErr_SetFromErrno(OSError)
        for at in range(count if ready > 0 else 0):
            if not polled[at].revents:
                continue
            if isinstance(handlers[at], Stream):
                (<Stream> handlers[at])._on_ready()
            else:
                handlers[at]()


cdef Py_ssize_t _checked(Py_ssize_t size) except -1:
    """Return the result of a read or write, or 0 if it would have blocked."""
    if size < 0 and errno != EAGAIN and errno != EINTR:
        PyErr_SetFromErrno(OSError)
    return max(size, 0)


cdef class Stream:
    cdef object socket
    cdef int descriptor  # -1 with TLS, and after `close`
    cdef tuple tls_waits
    cdef Selector selector
    cdef bytearray unsent, unparsed
    cdef public object parse

    def __init__(self, socket, Selector selector not None, parse, tuple tls_waits=()):
        self.socket, self.selector, self.parse = socket, selector, parse
        self.descriptor, self.tls_waits = -1 if tls_waits else socket.fileno(), tls_waits
        self.unsent, self.unparsed = bytearray(), bytearray()
        socket.setblocking(False)
        selector.add(socket.fileno(), self)

    cpdef write(self, bytes data):
        cdef Py_ssize_t sent = 0 if self.unsent else self._send(data)
        if sent < len(data):
            self.unsent += data[sent:]
            self.selector.polled_handlers = None

    cdef Py_ssize_t _send(self, data) except -1:
        cdef const char *start = data
        if self.descriptor >= 0:
            return _checked(unistd.write(self.descriptor, start, len(data)))
        try:
            return self.socket.send(data)
        except self.tls_waits:
            return 0

    cdef bytes _receive(self):
        """Return the input that has arrived: None if there is none, and b"" at its end."""
        cdef char received[RECEIVE_BYTES]
        cdef Py_ssize_t size
        if self.descriptor >= 0:
            size = unistd.read(self.descriptor, received, RECEIVE_BYTES)
            return received[:size] if _checked(size) == size else None
        try:
            return self.socket.recv(RECEIVE_BYTES)
        except self.tls_waits:
            return None

    cdef _on_ready(self):
        cdef Py_ssize_t parsed
        cdef bytes data
        if self.unsent:
            del self.unsent[: self._send(self.unsent)]
            if not self.unsent:
                self.selector.polled_handlers = None
        data = self._receive()
        if data is None:
            return
        if not data:
            raise ConnectionError("it has closed the connection")
        if self.unparsed:
            self.unparsed += data
            del self.unparsed[: self.parse(self.unparsed)]
            return
        parsed = self.parse(data)
        if parsed < len(data):
            self.unparsed += data[parsed:]

    def close(self):
        self.selector.remove(self.socket.fileno())
        self.descriptor = -1
        self.socket.close()


cdef class ReplicaStream(Stream):
    cdef bytes header
    cdef list waiting

    def __cinit__(self):
        self.waiting = []

    def open(self, bytes header not None):
        if len(header) != ENVELOPE - 4:
            raise ValueError("a header without its length has 24 bytes")
        self.header = header
        while self.waiting:
            self.send(*self.waiting.pop(0))

    def send(self, uint8_t mode, list frames not None):
        if self.header is None:
            self.waiting.append((mode, frames))
        else:
            self.write(_wrap_request(&self.selector.message, self.header, mode, frames))
