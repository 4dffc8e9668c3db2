"""Fast receive, send and poll for pyzmq sockets, through the libzmq that pyzmq has loaded."""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.ref cimport PyObject
from libc.stdint cimport uint8_t, uintptr_t
from libc.string cimport memcmp, memcpy

cdef extern from "zmq_frames.h":
    ctypedef struct frames_message:
        pass
    const char *frames_find(const char *path)
    int frames_init(frames_message *m)
    int frames_make(frames_message *m, size_t size)
    uint8_t *frames_data(frames_message *m)
    size_t frames_size(frames_message *m)
    int frames_more(frames_message *m)
    void frames_close(frames_message *m)
    const char *frames_why(int error)
    const char *frames_of(frames_message *m, const char *what)
    int frames_receive(frames_message *m, void *socket)
    int frames_send(frames_message *m, void *socket, int more)
    int frames_fd(void *socket)
    int frames_events(void *socket)
    int frames_poll(pollfd *of, int count, int milliseconds) nogil
    int frames_spin(pollfd *of, int count, long long until, int *contended) nogil
    long long frames_now()
    struct pollfd:
        int fd
        short events
        short revents
    short POLLIN
    int EAGAIN, EINTR

cdef extern from "heartbeat_thread.h":
    ctypedef struct heartbeats:
        pass
    int heartbeats_start(heartbeats *h, long long interval, long long cpu_time_max)
    void heartbeats_lock(heartbeats *h)
    void heartbeats_unlock(heartbeats *h)
    int heartbeats_set(heartbeats *h, void *socket, const char *frame, size_t size)
    long long heartbeats_turn(heartbeats *h, bint is_working)
    void heartbeats_stop(heartbeats *h)

cdef extern from "Python.h":
    PyObject *PyDict_GetItem(object table, object key)  # borrowed

cdef enum:
    PREFIX = 24
    HEADER = 28
    MILLISECOND = 1_000_000
    PAUSE_MIN = 100 * MILLISECOND

cdef long long PAUSE_MAX = 3200 * <long long> MILLISECOND  # too large for an enum


cdef bint _found = False


cdef int _find() except -1:
    global _found
    if not _found:
        import zmq.backend.cython._zmq as backend
        why = frames_find(backend.__file__.encode())
        if why != NULL:
            raise ImportError(f"{backend.__file__}: {why.decode()}: unsupported build of pyzmq?")
        _found = True
    return 0


cdef bytes _bytes(frames_message *m):
    return PyBytes_FromStringAndSize(<char *> frames_data(m), frames_size(m))


@cython.final
cdef class FrameSocket:
    cdef void *_handle
    cdef heartbeats *_shared  # set while another thread may use the socket
    cdef readonly object socket  # keeps the underlying socket alive
    cdef bint _routed, _identify_peers
    # The socket was used since the last poll, so a message may wait although its descriptor is not
    # readable.
    cdef bint _touched
    cdef public bint idle
    cdef public long malformed

    def __init__(self, socket, *, bint routed, bint identify_peers=False):
        _find()
        self.socket = socket
        self._handle = <void *> <uintptr_t> socket.underlying
        self._routed = routed
        self._identify_peers = identify_peers
        self._touched = True

    cdef int _open(self) except -1:
        if self.socket is None or self.socket.closed:
            raise ValueError("the socket is closed")
        return 0

    cdef int _touch(self) except -1:
        self._open()
        self._touched = True
        self.idle = False
        return 0

    cdef bint _readable(self) except -1:
        """Return whether a message is waiting. This clears the readiness of the descriptor."""
        cdef int events
        self._open()
        heartbeats_lock(self._shared)
        events = frames_events(self._handle)
        heartbeats_unlock(self._shared)
        if events < 0:
            raise OSError(-events, frames_why(-events).decode())
        self._touched = events & 1
        self.idle = not self._touched
        return self._touched

    cdef inline int _receive(self, frames_message *part) noexcept:
        heartbeats_lock(self._shared)
        cdef int error = frames_receive(part, self._handle)
        heartbeats_unlock(self._shared)
        return error

    cdef int _drop_rest(self) except -1:
        """Drop the remaining parts of a message that has more than one frame."""
        cdef frames_message part
        cdef bint more = True
        self.malformed += 1
        while more:
            frames_init(&part)
            if self._receive(&part):
                frames_close(&part)
                return 0
            more = frames_more(&part)
            frames_close(&part)
        return 0

    def receive(self, long frames_max, long bytes_max, dict known_senders=None):
        cdef list requests = [], others = []
        cdef frames_message part
        cdef int error
        cdef bytes route = b"", prefix, body
        cdef const uint8_t *at
        cdef size_t length
        cdef PyObject *known
        self._touch()
        while frames_max > 0 and bytes_max > 0:
            frames_init(&part)
            error = self._receive(&part)
            if error:
                frames_close(&part)
                if error == EAGAIN:
                    break
                raise OSError(error, frames_why(error).decode())
            if self._routed:
                route = _bytes(&part)
                if not frames_more(&part):  # a route without a frame
                    self.malformed += 1
                    frames_close(&part)
                    frames_max -= 1
                    continue
                frames_close(&part)
                frames_init(&part)
                error = self._receive(&part)
                if error:  # parts of one message arrive together
                    frames_close(&part)
                    raise OSError(error, frames_why(error).decode())
            length = frames_size(&part)
            frames_max -= 1
            bytes_max -= <long> length
            if frames_more(&part):
                frames_close(&part)
                self._drop_rest()
                continue
            if known_senders is not None and length >= HEADER:
                at = frames_data(&part)
                prefix = PyBytes_FromStringAndSize(<char *> at, PREFIX)
                known = PyDict_GetItem(known_senders, prefix)
                if known and length - HEADER == (
                    at[24] | <size_t> at[25] << 8 | <size_t> at[26] << 16 | <size_t> at[27] << 24
                ):
                    sender = <object> known
                    if _same(<bytes> sender[0], route):
                        body = PyBytes_FromStringAndSize(<char *> at + HEADER, length - HEADER)
                        frames_close(&part)
                        requests.append((sender[1], body))
                        continue
            body = _bytes(&part)
            if self._identify_peers:
                user, way = frames_of(&part, b"User-Id"), frames_of(&part, b"__fd")
                others.append((route, body, user, way))
                frames_close(&part)
                continue
            frames_close(&part)
            others.append((route, body) if self._routed else body)
        return requests, others

    def send(self, bytes route, bytes head not None, bytes body not None):
        cdef frames_message part
        cdef Py_ssize_t first = PyBytes_GET_SIZE(head), second = PyBytes_GET_SIZE(body)
        cdef int error
        self._touch()
        if self._routed:
            if frames_make(&part, PyBytes_GET_SIZE(route)):
                raise MemoryError
            memcpy(frames_data(&part), PyBytes_AS_STRING(route), PyBytes_GET_SIZE(route))
            error = frames_send(&part, self._handle, 1)
            if error:
                frames_close(&part)
                return error
        if frames_make(&part, first + second):
            raise MemoryError
        memcpy(frames_data(&part), PyBytes_AS_STRING(head), first)
        memcpy(frames_data(&part) + first, PyBytes_AS_STRING(body), second)
        heartbeats_lock(self._shared)
        error = frames_send(&part, self._handle, 0)
        heartbeats_unlock(self._shared)
        if error:
            frames_close(&part)
        return error

    def send_responses(
        self, int kind, unsigned long long cluster, dict routes not None, list responses not None
    ):
        cdef list failed = []
        cdef frames_message part
        cdef PyObject *found
        cdef bytes route, body
        cdef unsigned long long number
        cdef Py_ssize_t size
        cdef uint8_t *out
        cdef int error
        self._touch()
        for link, body in responses:
            found = PyDict_GetItem(routes, link)
            if not found:
                failed.append((0, 0))
                continue
            route, number = <object> found
            size = PyBytes_GET_SIZE(body)
            if frames_make(&part, PyBytes_GET_SIZE(route)):
                raise MemoryError
            memcpy(frames_data(&part), PyBytes_AS_STRING(route), PyBytes_GET_SIZE(route))
            error = frames_send(&part, self._handle, 1)
            if not error:
                if frames_make(&part, HEADER + size):
                    raise MemoryError
                out = frames_data(&part)
                _head(out, kind, cluster, number, size)
                memcpy(out + HEADER, PyBytes_AS_STRING(body), size)
                error = frames_send(&part, self._handle, 0)
            if error:
                frames_close(&part)
                failed.append((number, error))
        return failed


cdef void _head(
    uint8_t *at, int kind, unsigned long long cluster, unsigned long long number, Py_ssize_t size
) noexcept:
    """Write the header of an envelope."""
    cdef int n
    memcpy(at, b"ENGW", 4)
    at[4], at[5], at[6], at[7] = 1, <uint8_t> kind, 0, 0
    for n in range(8):
        at[8 + n] = <uint8_t> (cluster >> (8 * n))
        at[16 + n] = <uint8_t> (number >> (8 * n))
    for n in range(4):
        at[24 + n] = <uint8_t> (size >> (8 * n))


cdef bint _same(bytes one, bytes other):
    cdef Py_ssize_t size = PyBytes_GET_SIZE(one)
    return (
        size == PyBytes_GET_SIZE(other)
        and memcmp(PyBytes_AS_STRING(one), PyBytes_AS_STRING(other), size) == 0
    )


@cython.no_gc_clear
cdef class HeartbeatThread:
    cdef heartbeats _state
    cdef set _sockets  # None unless the thread runs

    def __cinit__(self, long long interval, long long cpu_time_max):
        _find()
        cdef int error = heartbeats_start(&self._state, interval, cpu_time_max)
        if error:
            raise OSError(error, "cannot start a thread")
        self._sockets = set()

    def __dealloc__(self):
        self._close()

    def set_frame(self, FrameSocket socket not None, bytes frame not None):
        if self._sockets is None:
            return
        if frame:
            socket._open()
            if socket._routed:
                raise ValueError("the socket is routed")
            self._sockets.add(socket)
            socket._shared = &self._state
        if heartbeats_set(&self._state, socket._handle, frame, len(frame)):
            raise MemoryError
        if not frame:
            self._sockets.discard(socket)
            socket._shared, socket._touched = NULL, True

    def begin_work(self):
        heartbeats_turn(&self._state, True)

    def end_work(self):
        cdef long long beats = heartbeats_turn(&self._state, False)
        if beats:
            for socket in self._sockets or ():
                (<FrameSocket> socket)._touched = True
        return beats

    def close(self):
        self._close()

    cdef int _close(self) except -1:
        if self._sockets is not None:
            heartbeats_stop(&self._state)
            for socket in self._sockets:
                (<FrameSocket> socket)._shared, (<FrameSocket> socket)._touched = NULL, True
            self._sockets = None
        return 0


cpdef long long next_pause(long long pause, bint contended) noexcept:
    """Return the next length of the pause in busy polling: twice `pause` if the last busy poll had
    to compete for the CPU, and else a sixteenth less."""
    if contended:
        return min(2 * pause, PAUSE_MAX)
    return max(pause - pause // 16, PAUSE_MIN)


cdef class Poller:
    cdef list _sources
    cdef pollfd *_fds
    cdef long long _spin, _short_wait
    cdef bint _busy
    # The time at which busy polling may resume, and how long it pauses after the next contention.
    cdef long long _spin_allowed_at, _pause
    cdef readonly long spin_count
    cdef public bint may_spin

    def __init__(self, long long spin_us=0, long long short_wait_us=1000):
        self._sources = []
        self._spin, self._short_wait = spin_us * 1000, short_wait_us * 1000
        self._pause = PAUSE_MIN
        self.may_spin = True

    def __dealloc__(self):
        PyMem_Free(self._fds)

    def __len__(self):
        return len(self._sources)

    def add(self, source):
        cdef Py_ssize_t count = len(self._sources)
        cdef int fd
        cdef pollfd *fds
        if isinstance(source, FrameSocket):
            (<FrameSocket> source)._open()
            fd = frames_fd((<FrameSocket> source)._handle)
            if fd < 0:
                raise OSError(-fd, frames_why(-fd).decode())
        else:
            fd = source
        fds = <pollfd *> PyMem_Realloc(self._fds, (count + 1) * sizeof(pollfd))
        if not fds:
            raise MemoryError
        self._fds = fds
        fds[count].fd, fds[count].events, fds[count].revents = fd, POLLIN, 0
        self._sources.append(source)

    def remove(self, source):
        cdef Py_ssize_t at = self._sources.index(source), last = len(self._sources) - 1
        self._fds[at] = self._fds[last]
        self._sources[at] = self._sources[last]
        self._sources.pop()

    def descriptors(self):
        return [self._fds[at].fd for at in range(len(self._sources))]

    def poll(self, long milliseconds, excluded=()):
        cdef list ready = []
        cdef long long since = frames_now(), until = since + milliseconds * MILLISECOND
        cdef bint spin
        PyErr_CheckSignals()  # a compiled caller may loop without ever running Python code
        self._exclude(excluded)
        try:
            spin = self._busy and self.may_spin and since >= self._spin_allowed_at
            self._wait(ready, until, since + self._spin if spin else 0)
        finally:
            if excluded:
                self._include()
        if milliseconds:
            self._busy = self._spin and len(ready) > 0 and frames_now() - since < self._short_wait
        return ready

    cdef int _wait(self, list ready, long long until, long long spin) except -1:
        cdef int count = <int> len(self._sources), found, contended = 0
        cdef long long left
        while True:
            found = 0
            self._check_touched(ready)
            left = 0 if ready else max(0, until - frames_now())
            if left and spin:
                self.spin_count += 1
                with nogil:
                    found = frames_spin(self._fds, count, min(spin, until), &contended)
                self._adapt_pause(contended, found)
                spin = 0
                PyErr_CheckSignals()
            if found == 0:
                with nogil:
                    found = frames_poll(self._fds, count, <int> (-(-left // MILLISECOND)))
            if found == -EINTR:
                PyErr_CheckSignals()
                return 0
            if found < 0:
                raise OSError(-found, "poll")
            if found:
                self._check_readable(ready)
            if ready or not left:
                return 0

    cdef void _adapt_pause(self, bint contended, int found) noexcept:
        """Suspend busy polling if it had to compete for the CPU, since each such poll costs a time
        slice. The pause grows exponentially, and shrinks after each poll that succeeds."""
        if contended:
            self._spin_allowed_at = frames_now() + self._pause
            self._pause = next_pause(self._pause, True)
        elif found > 0:
            self._pause = next_pause(self._pause, False)

    cdef int _exclude(self, excluded) except -1:
        """Exclude sources from this poll: poll(2) ignores negative descriptors."""
        cdef Py_ssize_t at
        for source in excluded:
            at = self._sources.index(source)
            self._fds[at].fd = -1 - self._fds[at].fd
        return 0

    cdef int _include(self) except -1:
        cdef Py_ssize_t at
        for at in range(len(self._sources)):
            if self._fds[at].fd < 0:
                self._fds[at].fd = -1 - self._fds[at].fd
        return 0

    cdef int _check_touched(self, list ready) except -1:
        cdef Py_ssize_t at
        cdef FrameSocket frames
        for at in range(len(self._sources)):
            source = self._sources[at]
            if self._fds[at].fd >= 0 and isinstance(source, FrameSocket):
                frames = <FrameSocket> source
                if not frames._touched:
                    frames.idle = True  # until its descriptor becomes readable
                elif frames._readable():
                    ready.append(source)
        return 0

    cdef int _check_readable(self, list ready) except -1:
        """Append the readable sources to `ready`. A ZeroMQ socket is checked for a message first,
        because its descriptor also signals other events."""
        cdef Py_ssize_t at
        for at in range(len(self._sources)):
            if self._fds[at].fd < 0 or not self._fds[at].revents:
                continue
            source = self._sources[at]
            if not isinstance(source, FrameSocket):
                ready.append(source)
            elif not (<FrameSocket> source)._touched and (<FrameSocket> source)._readable():
                ready.append(source)
        return 0
