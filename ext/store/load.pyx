"""Inner loops of the load generator: clients and their latencies, requests and responses.

`engine.kv.commands` documents the store's frames, and https://rfc.zeromq.org/spec/37 documents
ZMTP, the wire protocol of ZeroMQ.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Realloc
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memchr, memcpy, memset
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
    FINE_BITS = 7       # a histogram has 128 buckets for each doubling of the latency
    BUCKETS = (64 - FINE_BITS) << FINE_BITS
    WRITE = 0
    READ = 1
    PUT = 2
    GET = 32
    SHARD_BITS = 14
    COUNTER_BITS = 48
    FRAME_BYTES = 1 << 19
    FRAME_REQUESTS = 256
    CLIENT_BITS = 24    # the low bits of the counter in a frame's number hold its first client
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
    int64_t since   # when its operation began; while it is idle, when the last one ended
    int64_t key
    int mode        # READ or WRITE; a read followed by a write is recorded as a write
    bint will_write
    int next        # next client in the idle queue, or in the queue of its Redis connection
    int replies     # number of Redis replies that the client still waits for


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


cdef struct Histogram:
    int64_t counts[BUCKETS]
    int64_t longest


cdef inline void _record(Histogram *histogram, int64_t time) noexcept:
    cdef uint64_t value = max(time, 0)
    cdef int shift = max(63 - __builtin_clzll(value | 1) - FINE_BITS, 0)
    histogram.counts[(shift << FINE_BITS) + (value >> shift)] += 1
    histogram.longest = max(histogram.longest, time)


cdef dict _counts_by_bound(Histogram *histogram):
    cdef dict counts = {}
    cdef int64_t bucket, shift, bound
    for bucket in range(BUCKETS):
        if histogram.counts[bucket]:
            shift = max((bucket >> FINE_BITS) - 1, 0)
            bound = (<uint64_t> (bucket - (shift << FINE_BITS) + 1) << shift) - 1
            counts[min(bound, histogram.longest)] = histogram.counts[bucket]
    return counts


@cython.final
cdef class Clients:
    cdef Client *clients
    cdef Histogram reading, writing, delays
    cdef uint64_t state
    cdef int64_t keys, begin, end, slot
    cdef double reads, rate
    cdef bint read_first, in_order
    cdef const double[::1] cumulative
    cdef bytearray name
    cdef Queue idle
    cdef list continuing
    cdef readonly Py_ssize_t count, active
    cdef readonly int64_t started, finished, unsent, lateness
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
        """Return when the next operation is due to start, or -1 if the load is over."""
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
        cdef int64_t planned, delay
        self.continuing = []
        while self.active < self.count:
            planned = self._planned(now)
            if not 0 <= planned <= now:
                break
            number = _pop(&self.idle, self.clients)
            client = self._client(number)
            if self.rate:
                delay = now - max(planned, client.since)
                self.lateness += delay
                _record(&self.delays, delay)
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
            _record(&self.reading if client.mode == READ else &self.writing, now - client.since)
            slowest, client.since = max(slowest, now - client.since), now
            self.finished += 1
            self.active -= 1
            _push(&self.idle, self.clients, number)
        while len(self.timeline) <= slot:
            self.timeline.append((0, 0))
        count, longest = self.timeline[slot]
        self.timeline[slot] = count + self.finished - before, max(longest, slowest)

    def stop(self, int64_t now):
        cdef bint is_read
        while self.rate and 0 <= self._planned(now) <= now:
            is_read = self._random() < self.reads
            _record(&self.reading if is_read else &self.writing, now - self._planned(now))
            self.unsent += 1
        self.end = self.begin

    def histograms(self):
        reads, writes = _counts_by_bound(&self.reading), _counts_by_bound(&self.writing)
        return reads, writes, _counts_by_bound(&self.delays)

    cdef const uint8_t *_key(self, Client *client) noexcept:
        """Return the key of a client's request, which has `len(self.name)` bytes. It is valid until
        the next call."""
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


cdef struct Request:
    int route
    int next          # the next client in the same queue or frame
    int length        # requests of the frame in flight that begins with this one, or else 0
    uint64_t number   # number of the frame in flight that begins with this request
    int64_t sent_at


cdef struct Queues:
    Queue *by_name
    int *used         # indexes in `by_name` of the queues that are not empty
    int used_count


cdef int _create_queues(Queues *queues, Py_ssize_t count) except -1:
    queues.by_name = <Queue *> PyMem_Calloc(count, sizeof(Queue))
    queues.used = <int *> PyMem_Calloc(count, sizeof(int))
    if not queues.by_name or not queues.used:
        raise MemoryError
    return 0


cdef inline void _enqueue(Queues *queues, int name, Request *requests, int client) noexcept:
    cdef Queue *queue = &queues.by_name[name]
    if queue.length:
        requests[queue.last].next = client
    else:
        queue.first, queues.used[queues.used_count] = client, name
        queues.used_count += 1
    queue.last, queue.length = client, queue.length + 1


cdef inline void _clear(Queues *queues) noexcept:
    while queues.used_count:
        queues.used_count -= 1
        queues.by_name[queues.used[queues.used_count]].length = 0


@cython.final
cdef class StoreFrames:
    cdef bytes value
    cdef Py_ssize_t connections, shards
    cdef uint64_t packs
    cdef object new_session
    cdef list idle_sessions
    cdef Request *requests  # by client
    cdef list sessions      # by client: the session of its last write
    cdef Queues by_connection, by_route
    cdef int64_t sent_since  # every frame in flight was sent at this time or later
    cdef Buffer buffer
    cdef readonly list routes

    def __cinit__(
        self, bytes value not None, Py_ssize_t connections, Py_ssize_t shards,
        list idle_sessions not None, new_session,
    ):
        if connections < 1 or not 0 <= shards <= 1 << SHARD_BITS:
            raise ValueError("invalid number of connections or shards")
        self.value, self.connections, self.shards = value, connections, shards
        self.new_session, self.sessions = new_session, []
        self.routes = [None] * (2 * max(shards, 1))
        self.idle_sessions = idle_sessions
        _create_queues(&self.by_connection, connections)
        _create_queues(&self.by_route, len(self.routes))

    def __dealloc__(self):
        PyMem_Free(self.buffer.at)
        PyMem_Free(self.requests)
        PyMem_Free(self.by_connection.by_name)
        PyMem_Free(self.by_connection.used)
        PyMem_Free(self.by_route.by_name)
        PyMem_Free(self.by_route.used)

    cdef int _reserve(self, Py_ssize_t count) except -1:
        """Make room for the requests of this number of clients."""
        cdef Py_ssize_t known = len(self.sessions)
        cdef Request *requests
        if count >= 1 << CLIENT_BITS:
            raise ValueError("too many clients")
        if count > known:
            requests = <Request *> PyMem_Realloc(self.requests, count * sizeof(Request))
            if not requests:
                raise MemoryError
            memset(requests + known, 0, (count - known) * sizeof(Request))
            self.requests = requests
            self.sessions += [None] * (count - known)
        return 0

    def pack(self, Clients clients not None, list due not None, int64_t now):
        cdef Py_ssize_t size = len(clients.name)
        cdef list messages = [], unrouted = []
        cdef Client *client
        cdef int number, route, n
        self._reserve(clients.count)
        self.packs = (self.packs + 1) % (1 << COUNTER_BITS - CLIENT_BITS)
        _clear(&self.by_connection)
        for number in due:
            client = clients._client(number)
            route = client.mode
            if self.shards:
                route += 2 * (key_slot(clients._key(client), size) * self.shards >> SHARD_BITS)
            if self.routes[route] is None:
                unrouted.append((number, route))
            else:
                self.requests[number].route = route
                _enqueue(&self.by_connection, number % self.connections, self.requests, number)
        for n in range(self.by_connection.used_count):
            self._pack_connection(clients, self.by_connection.used[n], now, messages)
        return messages, unrouted

    cdef int _pack_connection(
        self, Clients clients, int index, int64_t now, list messages
    ) except -1:
        """Pack the queued requests of connection number `index` into frames, and append them to
        `messages`. The frames for the same leader and mode share a message, up to a size limit."""
        cdef int limit = FRAME_BYTES // (len(clients.name) + len(self.value) + 64)
        cdef Queue queue = self.by_connection.by_name[index]
        cdef tuple open_messages = ({}, {})  # by mode and connection: [requests, frames]
        cdef list message
        cdef int client, route, count, n, _
        limit = min(max(limit, 1), FRAME_REQUESTS)
        _clear(&self.by_route)
        for _ in range(queue.length):
            client, queue.first = queue.first, self.requests[queue.first].next
            _enqueue(&self.by_route, self.requests[client].route, self.requests, client)
        for n in range(self.by_route.used_count):
            route = self.by_route.used[n]
            queue, connection = self.by_route.by_name[route], self.routes[route][index]
            while queue.length:
                count = min(queue.length, limit)
                message = (<dict> open_messages[route & 1]).get(connection)
                if message is None or <int> message[0] + count > limit:
                    message = (<dict> open_messages[route & 1])[connection] = [0, []]
                    messages.append((connection, route & 1, message[1]))
                message[0] = <int> message[0] + count
                (<list> message[1]).append(self._frame(clients, &queue, count, now))
        return 0

    cdef bytes _frame(self, Clients clients, Queue *queue, int count, int64_t now):
        """Remove `count` requests from a queue, and return their frame, marked as in flight."""
        cdef Request *first = &self.requests[queue.first]
        cdef Py_ssize_t size = len(clients.name), shard = first.route >> 1
        cdef size_t value_size = 0 if first.route & 1 else len(self.value)
        cdef list idle = self.idle_sessions[shard], session
        cdef uint8_t *start = space(&self.buffer, 16 + count * (size + value_size + 64))
        cdef uint8_t *at
        cdef uint64_t number = self.packs << CLIENT_BITS | queue.first
        cdef int client, _
        if self.shards:
            number = SHARDED | number << SHARD_BITS | shard
        at = put_integer(put_array(start, count + 1), number)
        for _ in range(count):
            client, queue.first = queue.first, self.requests[queue.first].next
            if first.route & 1:
                at = put_integer(put_array(at, 2), GET)
                at = put_bytes(at, clients._key(clients._client(client)), size)
                continue
            session = idle.pop() if idle else [self.new_session(shard), 0]
            session[1] += 1
            self.sessions[client] = session
            if len(<bytes?> session[0]) != 16:
                raise ValueError("a session has 16 bytes")
            at = put_bytes(put_array(at, 6), _bytes(session[0]), 16)
            at = put_integer(put_integer(at, session[1]), PUT)
            at = put_bytes(at, clients._key(clients._client(client)), size)
            at = put_integer(put_bytes(at, _bytes(self.value), value_size), 0)
        queue.length -= count
        first.length, first.number, first.sent_at = count, number, now
        return start[: at - start]

    def accept(self, list frames not None, list done not None):
        cdef bint all_succeeded = True
        cdef Request *first
        cdef int client, _
        cdef list idle
        for frame in frames:
            client = self._answered_client(frame)
            if client < 0:
                all_succeeded = False
                continue
            first = &self.requests[client]
            idle = self.idle_sessions[first.route >> 1]
            for _ in range(first.length):
                done.append(client)
                if not first.route & 1:
                    idle.append(self.sessions[client])
                client = self.requests[client].next
            first.length = 0
        return all_succeeded

    cdef int _answered_client(self, bytes frame) except -2:
        """Find the request frame in flight that the response `frame` answers, and return its first
        client. Returns -1 if there is no such frame, or if any response is not OK."""
        cdef const uint8_t *end = _bytes(frame) + len(frame)
        cdef const uint8_t *code
        cdef uint64_t count = 0, number = 0, fields = 0, _
        cdef const uint8_t *at = natural(array(_bytes(frame), end, &count), end, &number)
        cdef int client = (number >> SHARD_BITS if self.shards else number) % (1 << CLIENT_BITS)
        if at == NULL or client >= len(self.sessions) or self.requests[client].number != number:
            return -1
        if count < 2 or count - 1 != <uint64_t> self.requests[client].length:
            return -1
        for _ in range(count - 1):
            code = array(at, end, &fields)
            at = skip(at, end, 0)
            if at == NULL or code == NULL or not fields or code[0]:
                return -1
        return client

    def is_overdue(self, int64_t now, int64_t timeout):
        cdef Py_ssize_t client
        if now - self.sent_since > timeout:
            self.sent_since = now
            for client in range(len(self.sessions)):
                if self.requests[client].length:
                    self.sent_since = min(self.sent_since, self.requests[client].sent_at)
        return now - self.sent_since > timeout

    def take_unanswered(self):
        cdef list unanswered = []
        cdef int first, client, route, _
        for first in range(len(self.sessions)):
            client, route = first, self.requests[first].route
            for _ in range(self.requests[first].length):
                unanswered.append((client, route, None if route & 1 else self.sessions[client]))
                client = self.requests[client].next
            self.requests[first].length = 0
        return unanswered


cdef bytes _wrap_request(Buffer *buffer, bytes header, uint8_t mode, list frames):
    """Wrap one frame in a `ClientRequest`, or several in a `ClientRequests`, and return that as a
    ZMTP message."""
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
