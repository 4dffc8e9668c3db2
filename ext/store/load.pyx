"""Inner loops of the load generator: clients and their latencies, requests and responses.

`engine.kv.commands` documents the store's frames, and https://rfc.zeromq.org/spec/37 ZMTP.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.mem cimport PyMem_Calloc, PyMem_Free
from libc.math cimport ceil
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcpy
from msgpack_buffer cimport (
    Buffer, array, big, binary, natural, put, put_array, put_big, put_bytes, put_integer,
    put_little, skip, space, take,
)

cdef extern from "key_slots.h":
    unsigned int key_slot(const uint8_t *key, size_t size) noexcept nogil

cdef extern from *:
    int __builtin_clzll(unsigned long long) noexcept nogil

cdef enum:
    KEY_DIGITS = 12
    FINE_BITS = 7       # a power of two of nanoseconds has 128 buckets
    BUCKETS = (64 - FINE_BITS) << FINE_BITS
    WRITE = 0
    READ = 1
    PUT = 2
    GET = 32
    SHARD_BITS = 14
    FRAME_BYTES = 1 << 19
    FRAME_REQUESTS = 256
    ENVELOPE = 28
    CLIENT_RESPONSE = 161
    CLIENT_REQUESTS = 179
    ZMTP_LONG = 2
    ZMTP_COMMAND = 4

cdef uint64_t SHARDED = <uint64_t> 1 << 62


cdef inline const uint8_t *_bytes(bytes data) noexcept:
    return <const uint8_t *> PyBytes_AS_STRING(data)


# --- clients -------------------------------------------------------------------------------------


cdef struct Client:
    int64_t since   # start of its operation, or the end of the last one while it is idle
    int64_t key
    int mode
    bint will_write
    int next        # in the queue of the idle clients, or in that of its Redis connection
    int replies     # number of replies of Redis that it waits for


cdef struct Queue:
    int first, last, length


cdef inline void _push(Queue *queue, Client *clients, int number) noexcept:
    if queue.length:
        clients[queue.last].next = number
    else:
        queue.first = number
    queue.last, queue.length = number, queue.length + 1


cdef inline int _pop(Queue *queue, Client *clients) noexcept:
    cdef int number = queue.first
    queue.first, queue.length = clients[number].next, queue.length - 1
    return number


@cython.final
cdef class Clients:
    cdef Client *clients
    cdef int64_t histogram[BUCKETS]
    cdef uint64_t state
    cdef int64_t keys, begin, end, slot
    cdef double reads, rate
    cdef bint read_first, in_order
    cdef const double[::1] cumulative
    cdef bytearray name
    cdef Queue idle
    cdef list continuing
    cdef readonly Py_ssize_t count, active
    cdef readonly int64_t started, finished, unsent, slowest, lateness
    cdef readonly list timeline

    def __cinit__(
        self, int count, bytes prefix not None, int64_t keys, *, double reads=0,
        bint read_first=False, const double[::1] cumulative=None, bint in_order=False,
        uint64_t seed=0,
    ):
        if count < 1 or keys < 1 or cumulative is not None and len(cumulative) != keys:
            raise ValueError("a load needs clients, keys, and one weight for each key")
        self.clients = <Client *> PyMem_Calloc(count, sizeof(Client))
        if not self.clients:
            raise MemoryError
        self.count, self.keys, self.reads, self.state = count, keys, reads, seed
        self.read_first, self.in_order, self.cumulative = read_first, in_order, cumulative
        self.name = bytearray(prefix + bytes(KEY_DIGITS))
        self.continuing, self.timeline, self.slot = [], [], 1
        for number in range(count):
            _push(&self.idle, self.clients, number)

    def __dealloc__(self):
        PyMem_Free(self.clients)

    def schedule(self, int64_t begin, int64_t end, double rate, int64_t slot):
        self.begin, self.end, self.rate, self.slot = begin, end, rate, max(slot, 1)

    cdef Client *_client(self, Py_ssize_t number) except NULL:
        if not 0 <= number < self.count:
            raise IndexError(number)
        return self.clients + number

    cdef double _random(self) noexcept:
        """Return a number from 0 to below 1, by SplitMix64."""
        self.state += 0x9E3779B97F4A7C15ULL
        cdef uint64_t mixed = (self.state ^ self.state >> 30) * 0xBF58476D1CE4E5B9ULL
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EBULL
        return ((mixed ^ mixed >> 31) >> 11) * (1.0 / 9007199254740992.0)

    cdef int64_t _choose_key(self) except -1:
        cdef int64_t low = 0, high = self.keys - 1, middle
        cdef double weight
        if self.in_order:
            return self.started
        if self.cumulative is None:
            return min(<int64_t> (self._random() * self.keys), high)
        weight = self._random() * self.cumulative[high]
        while low < high:
            middle = (low + high) >> 1
            if self.cumulative[middle] > weight:
                high = middle
            else:
                low = middle + 1
        return low

    cdef int64_t _planned(self, int64_t now) noexcept:
        """Return the start of the next operation, or -1 if there is none."""
        cdef double offset = now - self.begin
        if self.rate:
            offset = (self.started + self.unsent) * 1e9 / self.rate
        if offset >= self.end - self.begin or self.in_order and self.started >= self.keys:
            return -1
        return self.begin + <int64_t> offset if self.rate else now

    def next_start(self, int64_t now):
        cdef int64_t planned = self._planned(now)
        return planned if planned >= 0 and self.active < self.count else None

    def due(self, int64_t now):
        cdef list due = self.continuing
        cdef Client *client
        cdef int64_t planned
        self.continuing = []
        while self.active < self.count:
            planned = self._planned(now)
            if not 0 <= planned <= now:
                break
            number = _pop(&self.idle, self.clients)
            client = self._client(number)
            self.lateness += now - max(planned, client.since)
            client.since, client.key = planned, self._choose_key()
            client.mode = READ if self._random() < self.reads else WRITE
            client.will_write = self.read_first and client.mode == WRITE
            if client.will_write:
                client.mode = READ
            self.started += 1
            self.active += 1
            due.append(number)
        return due

    def finish(self, list done not None, int64_t now):
        cdef Client *client
        cdef int64_t slowest = 0, before = self.finished
        cdef Py_ssize_t slot = max(now - self.begin, 0) // self.slot
        for number in done:
            client = self._client(number)
            if client.will_write:
                client.mode, client.will_write = WRITE, False
                self.continuing.append(number)
                continue
            self._record(now - client.since)
            slowest, client.since = max(slowest, now - client.since), now
            self.finished += 1
            self.active -= 1
            _push(&self.idle, self.clients, number)
        while len(self.timeline) <= slot:
            self.timeline.append((0, 0))
        count, longest = self.timeline[slot]
        self.timeline[slot] = count + self.finished - before, max(longest, slowest)

    def stop(self, int64_t now):
        while self.rate and 0 <= self._planned(now) <= now:
            self._record(now - self._planned(now))
            self.unsent += 1
        self.end = self.begin

    cdef void _record(self, int64_t latency) noexcept:
        cdef uint64_t value = max(latency, 0)
        cdef int shift = max(63 - __builtin_clzll(value | 1) - FINE_BITS, 0)
        self.histogram[(shift << FINE_BITS) + (value >> shift)] += 1
        self.slowest = max(self.slowest, latency)

    def percentile(self, double share):
        cdef int64_t left = <int64_t> ceil(share * (self.finished + self.unsent))
        cdef int64_t bucket, shift
        for bucket in range(BUCKETS - 1):
            left -= self.histogram[bucket]
            if left <= 0 and self.histogram[bucket]:
                shift = max((bucket >> FINE_BITS) - 1, 0)
                return min((bucket - (shift << FINE_BITS) + 1 << shift) - 1, self.slowest)
        return self.slowest

    cdef const uint8_t *_key(self, Client *client) noexcept:
        """Return the key of a client, as long as `name`; it is valid until the next call."""
        cdef uint8_t *name = self.name
        cdef uint64_t rest = client.key
        cdef Py_ssize_t at, size = len(self.name)
        for at in range(size - 1, size - 1 - KEY_DIGITS, -1):
            name[at], rest = 48 + rest % 10, rest // 10
        return name

    def request(self, Py_ssize_t number):
        cdef Client *client = self._client(number)
        return client.mode, self._key(client)[: len(self.name)]


# --- the store's protocol ------------------------------------------------------------------------


@cython.final
cdef class StoreFrames:
    cdef bytes value
    cdef Py_ssize_t connections, shards
    cdef uint64_t counter
    cdef object new_session
    cdef list idle_sessions
    cdef Buffer buffer
    cdef readonly list routes
    cdef readonly dict in_flight

    def __cinit__(
        self, bytes value not None, Py_ssize_t connections, Py_ssize_t shards,
        list idle_sessions not None, new_session,
    ):
        if connections < 1 or not 0 <= shards <= 1 << SHARD_BITS:
            raise ValueError("invalid number of connections or shards")
        self.value, self.connections, self.shards = value, connections, shards
        self.new_session, self.in_flight = new_session, {}
        self.routes = [None] * (2 * max(shards, 1))
        self.idle_sessions = idle_sessions

    def __dealloc__(self):
        PyMem_Free(self.buffer.at)

    def pack(self, Clients clients not None, list due not None, now):
        cdef Py_ssize_t size = len(clients.name), route, place, number
        cdef Py_ssize_t limit = min(FRAME_BYTES // (size + len(self.value) + 64), FRAME_REQUESTS)
        cdef list batches = [], messages = [], unrouted = [], batch
        cdef dict open_batches = {}, open_messages = {}
        cdef Client *client
        for number in due:
            client = clients._client(number)
            route = client.mode
            if self.shards:
                route += 2 * (key_slot(clients._key(client), size) * self.shards >> SHARD_BITS)
            if self.routes[route] is None:
                unrouted.append((number, route))
                continue
            place = route * self.connections + number % self.connections
            batch = open_batches.get(place)
            if batch is None or len(batch) >= limit:
                open_batches[place] = batch = []
                batches.append((place, batch))
            batch.append(number)
        for place, batch in batches:
            route = place // self.connections
            connection = self.routes[route][place % self.connections]
            frames = [self._frame(clients, batch, route, now)]
            if self.shards:
                count, earlier = open_messages.get((connection, route & 1), (limit, None))
                if count + len(batch) <= limit:
                    open_messages[connection, route & 1] = count + len(batch), earlier
                    earlier += frames
                    continue
                open_messages[connection, route & 1] = len(batch), frames
            messages.append((connection, route & 1, frames))
        return messages, unrouted

    cdef bytes _frame(self, Clients clients, list batch, Py_ssize_t route, now):
        cdef Py_ssize_t size = len(clients.name), shard = route >> 1
        cdef size_t value_size = 0 if route & 1 else len(self.value)
        cdef list sessions = [], idle = self.idle_sessions[shard], session
        cdef uint8_t *start = space(&self.buffer, 16 + len(batch) * (size + value_size + 64))
        cdef uint8_t *at
        cdef uint64_t number
        self.counter += 1
        number = SHARDED | self.counter << SHARD_BITS | shard if self.shards else self.counter
        at = put_integer(put_array(start, len(batch) + 1), number)
        for client in batch:
            if route & 1:
                at = put_integer(put_array(at, 2), GET)
                at = put_bytes(at, clients._key(clients._client(client)), size)
                continue
            session = idle.pop() if idle else [self.new_session(shard), 0]
            session[1] += 1
            sessions.append(session)
            if len(<bytes?> session[0]) != 16:
                raise ValueError("a session has 16 bytes")
            at = put_bytes(put_array(at, 6), _bytes(session[0]), 16)
            at = put_integer(put_integer(at, session[1]), PUT)
            at = put_bytes(at, clients._key(clients._client(client)), size)
            at = put_integer(put_bytes(at, _bytes(self.value), value_size), 0)
        self.in_flight[number] = now, route, batch, sessions
        return start[: at - start]

    def accept(self, list frames not None, list done not None):
        cdef const uint8_t *at
        cdef const uint8_t *end
        cdef const uint8_t *code
        cdef uint64_t count = 0, number = 0, fields = 0
        cdef bint all_succeeded = True
        cdef Py_ssize_t route
        cdef list batch, sessions
        cdef bytes frame
        for frame in frames:
            end = _bytes(frame) + len(frame)
            at = natural(array(_bytes(frame), end, &count), end, &number)
            if at == NULL or number not in self.in_flight:
                all_succeeded = False
                continue
            _, route, batch, sessions = self.in_flight[number]
            if count != <uint64_t> len(batch) + 1:
                at = NULL
            while at != NULL and count > 1:
                code = array(at, end, &fields)
                at = skip(at, end, 0)
                if at != NULL and (code == NULL or not fields or code[0]):
                    at = NULL
                count -= 1
            if at == NULL:
                all_succeeded = False
                continue
            del self.in_flight[number]
            done.extend(batch)
            self.idle_sessions[route >> 1].extend(sessions)
        return all_succeeded


cdef bytes _wrap_request(Buffer *buffer, bytes header, uint8_t mode, list frames):
    """Return a `ClientRequest`, or for several frames `ClientRequests`, as a message of ZMTP."""
    cdef size_t size = 9 + ENVELOPE + 8
    cdef bytes frame
    for frame in frames:
        size += 5 + len(frame)
    cdef uint8_t *start = space(buffer, size)
    cdef uint8_t *body = start + 9 + ENVELOPE
    cdef uint8_t *at = put_integer(put_array(body, 2), mode)
    memcpy(start + 9, _bytes(header), ENVELOPE - 4)
    if len(frames) != 1:
        start[9 + 5], at = CLIENT_REQUESTS, put_array(at, len(frames))
    for frame in frames:
        at = put_bytes(at, _bytes(frame), len(frame))
    start[0] = ZMTP_LONG
    put_big(start + 1, ENVELOPE + (at - body), 8)
    put_little(body - 4, at - body, 4)
    return start[: at - start]


cdef bint _take_frames(const uint8_t *at, const uint8_t *end, list frames) except -1:
    """Append the frames of a message; return False if it is not a `ClientResponse`."""
    cdef uint64_t count = 0, sender = 0
    cdef const uint8_t *frame = NULL
    cdef size_t size = 0
    if end - at < ENVELOPE or at[5] != CLIENT_RESPONSE:
        return False
    at = array(natural(array(at + ENVELOPE, end, &count), end, &sender), end, &count)
    while at != NULL and count:
        at = binary(at, end, &frame, &size)
        if at != NULL:
            frames.append(frame[:size])
        count -= 1
    return at != NULL


def split_messages(list frames not None, on_other, data):
    cdef const uint8_t *start = data
    cdef const uint8_t *end = start + len(data)
    cdef const uint8_t *at = start
    cdef const uint8_t *body
    cdef uint64_t size
    cdef int head
    while at < end:
        head = 9 if at[0] & ZMTP_LONG else 2
        if end - at < head:
            break
        body, size = at + head, big(at + 1, head - 1)
        if <uint64_t> (end - body) < size:
            break
        if at[0] & ZMTP_COMMAND or not _take_frames(body, body + size, frames):
            on_other(bool(at[0] & ZMTP_COMMAND), body[:size])
        at = body + size
    return at - start


include "load_redis.pxi"
include "load_streams.pxi"
