"""Connection limit for libzmq's listening sockets: replaces accept4 with the one in `accept.h`."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

cdef extern from "accept.h":
    int ACCEPT_MESSAGE_MAX
    int accept_install(const char *path)
    int accept_add(
        int socket, int reserve_divisor, int reserve_max, const char *reject_message, int size)
    long accept_refused(int socket, int last)


cdef int _installed = -1


def install():
    global _installed
    if _installed < 0:
        import zmq.backend.cython._zmq as backend
        _installed = accept_install(backend.__file__.encode())
    return _installed == 1


cdef class ConnectionLimit:
    cdef int _socket
    cdef long _refused

    def __cinit__(
        self, int socket, *, int reserve_divisor, int reserve_max, bytes reject_message not None
    ):
        cdef Py_ssize_t size = PyBytes_GET_SIZE(reject_message)
        self._socket = -1
        if socket < 0 or reserve_divisor < 1 or reserve_max < 0 or size > ACCEPT_MESSAGE_MAX:
            raise ValueError("invalid connection limit")
        install()
        if accept_add(
            socket, reserve_divisor, reserve_max, PyBytes_AS_STRING(reject_message), <int> size
        ):
            self._socket = socket

    def __dealloc__(self):
        self.close()

    @property
    def refused(self):
        return self._refused if self._socket < 0 else accept_refused(self._socket, 0)

    def close(self):
        if self._socket >= 0:
            self._refused = accept_refused(self._socket, 1)
            self._socket = -1
