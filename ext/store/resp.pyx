"""Redis connections: turn simple commands on one key, such as GET and SET, into store requests
without creating Python objects. `engine/kernels/resp.pyi` has the details."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.ref cimport Py_DECREF, Py_INCREF, PyObject
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from msgpack_buffer cimport (
    Buffer, array, binary, integer, put, put_big, put_binary, skip, skip_arrays, space, take,
)
from resp_codec cimport (
    CALL, DEL, EXISTS, GET, NO_DOLLAR, NOT_PLAIN, SET, SETNX, STRLEN, Parser, consume, kind_of,
    read_command, put_number_reply, put_bulk_reply,
)

cdef enum:
    WRITE = 0
    READ = 1
    FRAME_HEADER_MAX = 12     # maximum bytes of an array header and a frame number
    SESSION_ID_BYTES = 16
    NO_SESSION = 0xFFFFFFFF

# Operation codes of `engine.kv.commands`.
cdef enum:
    OP_PUT = 2
    OP_APPEND = 3
    OP_DELETE = 4
    OP_CAS_REVISION = 7
    OP_GET = 32
    OP_RANGE = 33

# Result codes of `engine.kv.commands`.
cdef enum:
    OK = 0
    COMPARE_FAILED = 1
    NOT_FOUND = 2
    SESSION_EXPIRED = 4
    TOO_LARGE = 5


cdef tuple _PROTOCOL_ERRORS = (
    "", "too big inline request", "too big mbulk count string", "too big bulk count string",
    "invalid multibulk length", "invalid bulk length", "expected '$', got '%s'",
    "unauthenticated multibulk length", "unauthenticated bulk length",
)


class ProtocolError(Exception):
    """See `resp.pyi`."""


def response_number(bytes frame not None):
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
    cdef uint64_t count = 0, number = 0
    return number if integer(array(at, end, &count), end, &number) != NULL else None


# --- connections ---------------------------------------------------------------------------------


cdef class RespStream:
    cdef Parser _in
    cdef Buffer _out
    cdef bint _truncated
    cdef uint64_t _frame
    cdef readonly long pending_count
    cdef readonly object owner
    cdef public bint resp3, no_fast_path, closed

    def __cinit__(self, owner, size_t bulk_max):
        self.owner, self._in.bulk_max, self._in.missing = owner, bulk_max, -1

    def __dealloc__(self):
        PyMem_Free(self._in.buffer.at)
        PyMem_Free(self._in.args)
        PyMem_Free(self._out.at)

    def restrict(self, bint unauthenticated, bint read_only):
        self._in.unauthenticated, self._in.read_only = unauthenticated, read_only

    @property
    def unread(self):
        return self._in.buffer.end - self._in.buffer.begin

    @property
    def unsent(self):
        return self._out.end - self._out.begin

    @property
    def memory_bytes(self):
        cdef size_t args = self._in.args_capacity * 2 * sizeof(size_t)
        return self._in.buffer.capacity + self._out.capacity + args

    def feed(self, bytes data not None):
        put(&self._in.buffer, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))

    def reply(self, bytes data not None):
        if not self.closed:
            put(&self._out, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))

    def output(self, size_t size_max):
        return PyBytes_FromStringAndSize(
            <char *> self._out.at + self._out.begin, min(size_max, self._out.end - self._out.begin)
        )

    def discard_output(self, size_t size):
        take(&self._out, min(size, self._out.end - self._out.begin))

    def next_command(self, RequestBuffer requests not None):
        cdef Parser *parser = &self._in
        cdef int kind
        while read_command(parser):
            kind = NOT_PLAIN if self.no_fast_path or parser.unauthenticated else kind_of(parser)
            if kind == NOT_PLAIN:
                return None if self.pending_count else self._take_command()
            if not requests._add_plain(self, kind):
                return None
            consume(parser)
        if parser.bad and not self.pending_count:
            error = _PROTOCOL_ERRORS[parser.bad]
            raise ProtocolError(error % chr(parser.found) if parser.bad == NO_DOLLAR else error)
        return None

    cdef object _take_command(self):
        cdef Parser *parser = &self._in
        cdef char *base = <char *> parser.buffer.at + parser.buffer.begin
        cdef size_t n
        if parser.line:
            taken = PyBytes_FromStringAndSize(base, parser.args[1])
        else:
            taken = [
                PyBytes_FromStringAndSize(base + parser.args[2 * n], parser.args[2 * n + 1])
                for n in range(parser.count)
            ]
        consume(parser)
        return taken


# --- frames --------------------------------------------------------------------------------------


cdef struct Entry:
    PyObject *owner
    size_t start              # offset of the request in the frame
    uint32_t session
    uint8_t kind


cdef struct Session:
    uint8_t id[SESSION_ID_BYTES]
    uint64_t sequence
    double used


cdef class CommandBatch:
    cdef readonly int mode
    cdef readonly uint64_t number
    cdef Buffer _body
    cdef Entry *_entries
    cdef size_t _count, _capacity
    cdef RequestBuffer _buffer

    def __cinit__(self, RequestBuffer requests, int mode):
        requests._last_number += 1
        self._buffer, self.mode, self.number = requests, mode, requests._last_number
        space(&self._body, FRAME_HEADER_MAX)
        self._body.end = FRAME_HEADER_MAX

    def __dealloc__(self):
        self._release_owners()
        PyMem_Free(self._entries)
        PyMem_Free(self._body.at)

    def __len__(self):
        return self._count

    cdef void _release_owners(self) noexcept:
        cdef size_t n
        for n in range(self._count):
            Py_DECREF(<object> self._entries[n].owner)
        self._count = 0

    cdef int _add_entry(self, object owner, int kind, uint32_t session) except -1:
        cdef size_t capacity = max(16, 2 * self._capacity)
        cdef Entry *entries
        if self._count == self._capacity:
            entries = <Entry *> PyMem_Realloc(self._entries, capacity * sizeof(Entry))
            if not entries:
                raise MemoryError
            self._entries, self._capacity = entries, capacity
        Py_INCREF(owner)
        self._entries[self._count] = Entry(<PyObject *> owner, self._body.end, session, kind)
        self._count += 1
        return 0

    cdef int _put_header(self, int field_count) except -1:
        """Write the header of a request with `field_count` fields besides its session."""
        cdef uint32_t slot = self._entries[self._count - 1].session
        cdef Session *session
        cdef uint8_t *at = space(&self._body, 32)
        if self.mode == READ:
            at[0] = <uint8_t> (0x90 | field_count)
            self._body.end += 1
            return 0
        session = self._buffer._sessions + slot
        session.sequence += 1
        at[0], at[1], at[2] = <uint8_t> (0x90 | (field_count + 2)), 0xC4, SESSION_ID_BYTES
        memcpy(at + 3, session.id, SESSION_ID_BYTES)
        at[3 + SESSION_ID_BYTES] = 0xCF
        put_big(at + 4 + SESSION_ID_BYTES, session.sequence, 8)
        self._body.end += 12 + SESSION_ID_BYTES
        return 0

    def frame(self):
        cdef size_t count = self._count + 1
        cdef size_t size = 1 if count < 16 else 3
        cdef uint8_t *at = self._body.at + FRAME_HEADER_MAX - 9 - size
        if count < 16:
            at[0] = <uint8_t> (0x90 | count)
        else:
            at[0] = 0xDC
            put_big(at + 1, count, 2)
        at[size] = 0xCF
        put_big(at + size + 1, self.number, 8)
        return PyBytes_FromStringAndSize(<char *> at, self._body.at + self._body.end - at)

    def on_response(self, bytes frame not None):
        cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
        cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
        cdef const uint8_t *start
        cdef uint64_t count = 0, number = 0
        cdef list idle_owners = [], calls = []
        cdef dict missing = {}
        cdef Entry *entry
        cdef size_t n
        at = integer(array(at, end, &count), end, &number)
        if at == NULL or count != self._count + 1 or skip_arrays(at, end, self._count) != end:
            raise ValueError("these are no answers to this frame")
        for n in range(self._count):
            start, at, entry = at, skip(at, end, 0), self._entries + n
            if self.mode == WRITE:
                self._update_session(entry.session, start, at)
            if entry.kind == CALL:
                raw = PyBytes_FromStringAndSize(<char *> start, at - start)
                calls.append((<object> entry.owner, raw))
            elif not _write_reply(
                <RespStream> <object> entry.owner, entry.kind, start, at, self._buffer
            ):
                self._retry(n, missing)
            else:
                _request_done(<RespStream> <object> entry.owner, idle_owners)
        for stream in missing:
            (<RespStream> stream)._truncated = False
        self._end()
        return idle_owners, calls, [(stream.owner, batch) for stream, batch in missing.items()]

    cdef void _update_session(self, uint32_t slot, const uint8_t *at, const uint8_t *end) noexcept:
        cdef uint64_t count = 0, code = OK
        integer(array(at, end, &count), end, &code)
        self._buffer._sessions[slot].used = 0 if code == SESSION_EXPIRED else self._buffer.now

    cdef int _retry(self, size_t n, dict missing) except -1:
        """Retry a request whose response was truncated, and all later ones of its connection."""
        cdef CommandBatch batch
        cdef Entry *entry = self._entries + n
        cdef size_t end = self._entries[n + 1].start if n + 1 < self._count else self._body.end
        cdef RespStream stream = <RespStream> <object> entry.owner
        batch = missing.get(stream)
        if batch is None:
            batch = missing[stream] = CommandBatch(self._buffer, self.mode)
        stream._frame = batch.number
        batch._add_entry(stream, entry.kind, NO_SESSION)
        put(&batch._body, self._body.at + entry.start, end - entry.start)
        return 0

    def fail(self, bytes reply not None):
        cdef list idle_owners = [], calls = []
        cdef size_t n
        for n in range(self._count):
            owner = <object> self._entries[n].owner
            if self._entries[n].kind == CALL:
                calls.append((owner, None))
            else:
                (<RespStream> owner).reply(reply)
                _request_done(<RespStream> owner, idle_owners)
        self._end()
        return idle_owners, calls, []

    cdef int _end(self) except -1:
        """Release the sessions and owners of all requests."""
        cdef size_t n
        if self.mode == WRITE:
            for n in range(self._count):
                self._buffer._release(self._entries[n].session)
        self._release_owners()
        return 0


cdef int _request_done(RespStream stream, list idle_owners) except -1:
    stream.pending_count -= 1
    if not stream.pending_count:
        idle_owners.append(stream.owner)
    return 0


cdef bint _write_reply(
    RespStream stream, int kind, const uint8_t *at, const uint8_t *end, RequestBuffer requests
) except -1:
    """Write the reply for a response. Returns False if the request must be sent again."""
    cdef const uint8_t *start = at
    cdef const uint8_t *value = NULL
    cdef uint64_t count = 0, code = 99, number = 0
    cdef size_t size = 0
    if stream._truncated:
        return False
    at = integer(array(at, end, &count), end, &code)
    if code == TOO_LARGE and kind >= GET:
        stream._truncated = True
        return False
    if stream.closed:
        return True
    if code == OK:
        at = skip(at, end, 0)  # the revision
        if kind == SET:
            put(&stream._out, b"+OK\r\n", 5)
            return True
        if kind == SETNX:
            put(&stream._out, b":1\r\n", 4)
            return True
        if kind in (GET, STRLEN):
            if binary(at, end, &value, &size) != NULL:
                if kind == GET:
                    put_bulk_reply(&stream._out, value, size)
                else:
                    put_number_reply(&stream._out, b":%lld\r\n", size)
                return True
        else:  # the result follows the version (APPEND) or the flag for more keys (EXISTS)
            at = at if kind == DEL else skip(at, end, 0)
            if integer(at, end, &number) != NULL:
                put_number_reply(&stream._out, b":%lld\r\n", number)
                return True
    elif code == NOT_FOUND and kind == GET:
        put(&stream._out, b"_\r\n" if stream.resp3 else b"$-1\r\n", 3 if stream.resp3 else 5)
        return True
    elif (code == NOT_FOUND and kind == STRLEN) or (code == COMPARE_FAILED and kind == SETNX):
        put(&stream._out, b":0\r\n", 4)
        return True
    stream.reply(requests._encode_error(PyBytes_FromStringAndSize(<char *> start, end - start)))
    return True


cdef class RequestBuffer:
    cdef uint64_t _last_number
    cdef object _encode_error, _random_bytes
    cdef list _open
    cdef Session *_sessions
    cdef uint32_t *_free
    cdef size_t _session_count, _free_count
    cdef size_t _requests_max, _bytes_max
    cdef public double session_idle_max, now
    cdef public uint64_t session_created_at

    def __cinit__(
        self, encode_error, random_bytes, size_t requests_max, size_t bytes_max,
        double session_idle_max,
    ):
        self._encode_error, self._random_bytes = encode_error, random_bytes
        self._requests_max, self._bytes_max = requests_max, bytes_max
        self.session_idle_max = session_idle_max
        self._open = [[], []]

    def __dealloc__(self):
        PyMem_Free(self._sessions)
        PyMem_Free(self._free)

    def pending(self, int mode):
        return sum([len(batch) for batch in self._open[mode]])

    def take(self, int mode):
        taken, self._open[mode] = self._open[mode], []
        return taken

    def submit(self, int mode, owner, list commands not None):
        cdef CommandBatch batch
        cdef bytes command
        cdef const uint8_t *at
        cdef size_t size = sum([len(one) for one in commands])
        if not 0 < <size_t> len(commands) <= self._requests_max:
            raise ValueError(f"a call has 1 to {self._requests_max} commands")
        batch = self._batch(mode, len(commands), size)
        for command in commands:
            at = <const uint8_t *> PyBytes_AS_STRING(command)
            batch._add_entry(owner, CALL, self._take_session() if mode == WRITE else NO_SESSION)
            batch._put_header(at[0] & 0x0F)
            put(&batch._body, at + 1, PyBytes_GET_SIZE(command) - 1)

    cdef CommandBatch _batch(self, int mode, size_t count, size_t size):
        """Return a batch with enough room, or a new one; an empty batch accepts any size."""
        cdef list batches = self._open[mode]
        cdef CommandBatch batch = <CommandBatch> batches[-1] if batches else None
        if batch is None or batch._count + count > self._requests_max or (
            batch._count and batch._body.end + size > self._bytes_max
        ):
            batch = CommandBatch(self, mode)
            batches.append(batch)
        return batch

    cdef bint _add_plain(self, RespStream stream, int kind) except -1:
        """Add a plain command to a batch. False if its connection waits for another batch."""
        cdef size_t *args = stream._in.args
        cdef int mode = READ if kind >= GET else WRITE
        cdef size_t size = args[3] + (args[5] if stream._in.count > 2 else 0)
        cdef CommandBatch batch = self._batch(mode, 1, size)
        cdef const uint8_t *base
        if stream.pending_count and stream._frame != batch.number:
            return False
        base = stream._in.buffer.at + stream._in.buffer.begin
        batch._add_entry(stream, kind, self._take_session() if mode == WRITE else NO_SESSION)
        stream._frame = batch.number
        stream.pending_count += 1
        batch._put_header(_FIELD_COUNTS[kind])
        put(&batch._body, &_OPERATIONS[kind], 1)
        put_binary(&batch._body, base + args[2], args[3])
        if kind == EXISTS:  # a range request for one key that only returns the count
            put(&batch._body, b"\xc0\x00\x02", 3)
        elif kind == SETNX:  # expects revision 0: the key is absent
            put(&batch._body, b"\x00", 1)
        if mode == WRITE and kind != DEL:
            put_binary(&batch._body, base + args[4], args[5])
        if kind in (SET, SETNX):  # no lease
            put(&batch._body, b"\x00", 1)
        return True

    cdef uint32_t _take_session(self) except? 0xFFFFFFFF:
        cdef Session *session
        cdef size_t capacity
        if self._free_count:
            self._free_count -= 1
            session = self._sessions + self._free[self._free_count]
            if self.now - session.used > self.session_idle_max:
                self._start_session(session)
            return self._free[self._free_count]
        if self._session_count & (self._session_count - 1) == 0:
            capacity = max(16, 2 * self._session_count)
            self._sessions = <Session *> PyMem_Realloc(self._sessions, capacity * sizeof(Session))
            self._free = <uint32_t *> PyMem_Realloc(self._free, capacity * sizeof(uint32_t))
            if not self._sessions or not self._free:
                raise MemoryError
        self._start_session(self._sessions + self._session_count)
        self._session_count += 1
        return <uint32_t> (self._session_count - 1)

    cdef int _start_session(self, Session *session) except -1:
        cdef bytes random_part = self._random_bytes(8)
        put_big(session.id, self.session_created_at, 8)
        memcpy(session.id + 8, PyBytes_AS_STRING(random_part), 8)
        session.sequence, session.used = 0, self.now
        return 0

    cdef void _release(self, uint32_t slot) noexcept:
        self._free[self._free_count] = slot
        self._free_count += 1


# Requests for SET, DEL, SETNX, APPEND, GET, EXISTS and STRLEN. The operation is a field too.
cdef uint8_t _OPERATIONS[7]
cdef uint8_t _FIELD_COUNTS[7]
_OPERATIONS[:] = [OP_PUT, OP_DELETE, OP_CAS_REVISION, OP_APPEND, OP_GET, OP_RANGE, OP_GET]
_FIELD_COUNTS[:] = [4, 2, 5, 3, 2, 5, 2]
