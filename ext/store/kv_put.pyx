"""Fast path for frames that contain only puts, plain or with a ttl, in existing sessions.

`engine.kv.commands` documents frames; the Python key table and session table document records and
rows. Tests compare the resulting state with that of the Python state machine.
"""

cimport cython
from cpython.bytes cimport (
    PyBytes_AS_STRING, PyBytes_AsString, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
)
from cpython.list cimport PyList_GET_ITEM
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.ref cimport PyObject
from key_table_api cimport (
    OrderedHashTable, key_table, table_entry, table_find, table_get, table_hashed,
    table_prefetch, table_prefetch_all, table_put, table_record, table_remove, table_slot_entry
)
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy
from msgpack_buffer cimport array, binary, little, natural, put_array, put_integer, put_little

cdef extern from "Python.h":
    PyObject *PyDict_GetItemWithError(object table, object key) except? NULL
    void PyObject_GC_UnTrack(void *container)
    PyObject *item_of "PyTuple_GET_ITEM" (PyObject *items, Py_ssize_t index)
    bint is_tuple "PyTuple_CheckExact" (PyObject *value)
    Py_ssize_t size_of "Py_SIZE" (PyObject *items)
    void prefetch "__builtin_prefetch" (const void *address)

include "own_leases.pxi"
include "replaced_records.pxi"

cdef enum:
    HEAD = 24     # bytes of a record's header: create, mod, version
    ROW = 16      # bytes of a session row's header: last sequence, time of last use
    SESSION = 16
    LEASE = 8     # additional bytes in the header of a record that has a lease
    LEASE_OVERHEAD = 400  # bytes of memory that a new lease counts for; see engine.kv.state.usage
    PUT = 2
    PUT_TTL = 17
    PUT_EVENT = 1
    ANSWER = 32   # maximum bytes of a packed response
    REQUESTS_MAX = 1024
    LARGE_TABLE = 1 << 16  # keys
    AHEAD = 8     # how far `discard_events` prefetches ahead, in events

cdef struct Request:
    uint64_t sequence
    const uint8_t *session
    const uint8_t *key
    const uint8_t *value
    size_t key_size, value_size
    uint64_t ttl   # 0 in a plain put
    uint64_t hash  # of the key


# Greatest version of a string without a lease. The highest byte of the version field holds the kind
# of the value and the flag LEASED.
cdef uint64_t VERSION_MAX = (<uint64_t> 1 << 56) - 1
cdef uint64_t LEASED = <uint64_t> 1 << 63
cdef uint64_t TTL_MS_MAX = <uint64_t> 10 * 365 * 86_400_000


cdef const uint8_t *_byte(const uint8_t *at, const uint8_t *end, uint8_t byte) noexcept:
    return at + 1 if at != NULL and at < end and at[0] == byte else NULL


cdef const uint8_t *_parse(const uint8_t *at, const uint8_t *end, Request *found) noexcept:
    """Parse [session, sequence, PUT, key, value, 0] or [session, sequence, PUT_TTL, key, value,
    ttl]; NULL if it is anything else."""
    cdef size_t session = 0
    cdef bint has_ttl
    at = binary(_byte(at, end, 0x96), end, &found.session, &session)
    at = natural(at, end, &found.sequence)
    has_ttl = _byte(at, end, PUT_TTL) != NULL
    at = _byte(at, end, PUT_TTL if has_ttl else PUT)
    at = binary(at, end, &found.key, &found.key_size)
    at = binary(at, end, &found.value, &found.value_size)
    found.ttl = 0
    if not has_ttl:
        return _byte(at, end, 0) if session == SESSION else NULL
    at = natural(at, end, &found.ttl)
    return at if session == SESSION and 0 < found.ttl <= TTL_MS_MAX else NULL


cdef bytes _record(
    uint64_t create, uint64_t revision, uint64_t version, uint64_t lease, Request *request
):
    cdef size_t head = HEAD + LEASE if lease else HEAD
    cdef bytes record = PyBytes_FromStringAndSize(NULL, head + request.value_size)
    cdef uint8_t *out = <uint8_t *> PyBytes_AS_STRING(record)
    out = put_little(put_little(out, create, 8), revision, 8)
    if lease:
        out = put_little(put_little(out, version | LEASED, 8), lease, 8)
    else:
        out = put_little(out, version, 8)
    memcpy(out, request.value, request.value_size)
    return record


cdef int _answer(uint8_t *at, uint64_t revision, uint64_t version, uint64_t lease) noexcept:
    """Write the response [OK, revision, version], with the lease if there is one, and return its
    size."""
    cdef uint8_t *end = put_integer(put_integer(at + 2, revision), version)
    at[0], at[1] = 0x93, 0
    if lease:
        at[0], end = 0x94, put_integer(end, lease)
    return <int> (end - at)


cdef bytes _row(uint64_t sequence, uint64_t used, const uint8_t *answer, int size):
    cdef bytes row = PyBytes_FromStringAndSize(NULL, ROW + size)
    cdef uint8_t *out = <uint8_t *> PyBytes_AS_STRING(row)
    out = put_little(put_little(out, sequence, 8), used, 8)
    memcpy(out, answer, size)
    return row


cdef int _parse_frame(
    bytes frame, size_t key_max, size_t value_max, uint64_t *number, Request *requests
) noexcept:
    """Parse a frame. Returns its number of requests if all are puts, otherwise 0."""
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
    cdef uint64_t count = 0, n
    at = natural(array(at, end, &count), end, number)
    if at == NULL or not 2 <= count <= 1 + REQUESTS_MAX:
        return 0
    count -= 1
    for n in range(count):
        at = _parse(at, end, &requests[n])
        if at == NULL or requests[n].key_size > key_max or requests[n].value_size > value_max:
            return 0
    return <int> count if at == end else 0


cdef int _prefetch_keys(list frames, key_table *table, Request *requests) except -1:
    """Prefetch the table entries of the first REQUESTS_MAX keys in `frames`.

    A single frame may have only one or two keys, which is too few to overlap their cache misses.
    """
    cdef uint64_t hashes[REQUESTS_MAX]
    cdef uint64_t number = 0
    cdef size_t total = 0, size = 0
    cdef int n
    cdef bytes frame
    for frame in frames:
        for n in range(_parse_frame(frame, <size_t> -1, <size_t> -1, &number, requests)):
            if total < REQUESTS_MAX:
                hashes[total] = table_hashed(table, requests[n].key, requests[n].key_size)
                total, size = total + 1, HEAD + requests[n].value_size
        if total == REQUESTS_MAX:
            break
    table_prefetch_all(&table.places, hashes, total, size)
    return 0


cdef bint _can_execute(
    Request *requests, int count, key_table *table, dict rows, uint64_t horizon, int64_t capacity,
    list sessions, OwnLeases leases
) except -1:
    """Return whether all requests of the frame can be executed, and list their sessions.

    The caller checks this before it executes the first request. A key that is written twice counts
    twice against `capacity`, so the growth is never underestimated.
    """
    cdef Request *request
    cdef PyObject *found
    cdef uint64_t *slot
    cdef const uint8_t *at
    cdef bytes session
    cdef uint64_t version
    cdef int64_t growth, more = 0
    cdef int n
    del sessions[:]
    for n in range(count):
        requests[n].hash = table_hashed(table, requests[n].key, requests[n].key_size)
    for n in range(count):
        table_prefetch(&table.places, requests[n].hash, HEAD + requests[n].value_size)
    for n in range(count):
        request = &requests[n]
        session = PyBytes_FromStringAndSize(<char *> request.session, SESSION)
        found = PyDict_GetItemWithError(rows, session)
        if found == NULL:
            return False
        at = <const uint8_t *> PyBytes_AS_STRING(<bytes> <object> found)
        if little(at, 8) >= request.sequence or little(at + 8, 8) < horizon:
            return False
        slot = table_find(&table.places, request.hash, request.key, request.key_size)
        growth = HEAD + request.value_size
        if slot == NULL:
            growth += request.key_size
        else:
            at = table_record(table_slot_entry(slot[0]))
            version = little(at + 16, 8)
            if version & LEASED:
                if leases is None or leases.is_expired(little(at + HEAD, 8)):
                    return False
                version ^= LEASED
            if version > VERSION_MAX - count:
                return False
            growth -= table_slot_entry(slot[0]).record_size
        if request.ttl:
            if leases is None:
                return False
            leases.prepare()
            growth = max(<int64_t> 0, growth) + LEASE + LEASE_OVERHEAD
        more += max(<int64_t> 0, growth)
        if growth > 0 and more > capacity:
            return False
        sessions.append(session)
    return count == 1 or len(set(sessions)) == count


cdef bytes _put(
    key_table *table, Request *request, bytes key, uint64_t revision, uint64_t *version, on_change,
    ReplacedRecords replaced, OwnLeases leases
):
    """Write the key and return its new record. `on_change` is called before the change, and the
    old record is added to `replaced`."""
    cdef uint64_t *slot = table_find(&table.places, request.hash, request.key, request.key_size)
    cdef table_entry *old = NULL if slot == NULL else table_slot_entry(slot[0])
    cdef uint64_t create = revision, old_lease = 0, lease = 0
    cdef bytes record, old_record = None
    version[0] = 1
    if old != NULL:
        create = little(table_record(old), 8)
        version[0] = little(table_record(old) + 16, 8) + 1
        if version[0] & LEASED:
            version[0], old_lease = version[0] ^ LEASED, little(table_record(old) + HEAD, 8)
        replaced._add(revision, request.key, request.key_size, table_record(old), old.record_size)
    if old_lease:
        leases.leave(key, old_lease)
    if request.ttl:
        lease = leases.grant(key, request.ttl)
    record = _record(create, revision, version[0], lease, request)
    if on_change is not None:
        if old != NULL:
            old_record = PyBytes_FromStringAndSize(<char *> table_record(old), old.record_size)
        on_change(key, old_record)
        # The callback may have changed the table, which invalidates addresses.
        slot = table_find(&table.places, request.hash, request.key, request.key_size)
    if table_put(
        table, request.hash, slot, request.key, request.key_size,
        <const uint8_t *> PyBytes_AS_STRING(record), PyBytes_GET_SIZE(record)
    ):
        raise MemoryError
    return record


def execute_puts(
    list frames not None,
    Py_ssize_t first,
    list responses not None,
    OrderedHashTable table not None,
    dict session_rows not None,
    list events not None,
    on_change,
    limits not None,
    uint64_t revision,
    uint64_t time,
    uint64_t horizon,
    int64_t bytes_left,
    ReplacedRecords replaced not None,
    state=None,
):
    cdef Request requests[REQUESTS_MAX]  # of the frame being executed
    cdef uint8_t answers[REQUESTS_MAX * ANSWER + ANSWER]
    cdef Request *request
    cdef bytes frame, session, key, record, row, new_row
    cdef list sessions = []
    cdef tuple event
    cdef uint8_t packed[ANSWER]
    cdef uint64_t version = 0, lease, used, number = 0
    cdef int64_t bytes_max = table.impl.bytes + bytes_left, event_bytes = 0, rows_grown = 0
    cdef int size, count, n, length
    cdef size_t key_max = limits[0], value_max = limits[1]
    cdef Py_ssize_t position, frame_max = limits[2]
    cdef OwnLeases leases = None if state is None else OwnLeases.__new__(OwnLeases, state)
    if first == 0 and table.impl.count >= LARGE_TABLE:
        _prefetch_keys(frames, &table.impl, requests)
    for position in range(first, len(frames)):
        frame = frames[position]
        count = 0 if PyBytes_GET_SIZE(frame) > frame_max \
            else _parse_frame(frame, key_max, value_max, &number, requests)
        if not count:
            break
        bytes_left = bytes_max - table.impl.bytes
        if not _can_execute(
            requests, count, &table.impl, session_rows, horizon, bytes_left, sessions, leases
        ):
            break
        length = <int> (put_integer(put_array(answers, count + 1), number) - answers)
        for n in range(count):
            request, session = &requests[n], sessions[n]
            row = session_rows[session]
            used = little(<const uint8_t *> PyBytes_AS_STRING(row) + 8, 8)
            revision += 1
            key = PyBytes_FromStringAndSize(<char *> request.key, request.key_size)
            record = _put(
                &table.impl, request, key, revision, &version, on_change, replaced, leases
            )
            lease = 0
            if request.ttl:
                lease, bytes_max = leases.greatest_id, bytes_max - LEASE_ROW
            event = revision, PUT_EVENT, key, record
            PyObject_GC_UnTrack(<void *> event)  # it has no cycle, so spare the collector the check
            events.append(event)
            event_bytes += <int64_t> request.key_size + PyBytes_GET_SIZE(record)
            size = _answer(packed, revision, version, lease)
            new_row = _row(request.sequence, used if used > time else time, packed, size)
            rows_grown += PyBytes_GET_SIZE(new_row) - PyBytes_GET_SIZE(row)
            session_rows[session] = new_row
            memcpy(answers + length, packed, size)
            length += size
        responses.append(PyBytes_FromStringAndSize(<char *> answers, length))
    else:
        position = len(frames)
    if leases is not None:
        leases.flush()
    return position, revision, event_bytes, rows_grown


def discard_events(list events not None, Py_ssize_t first, Py_ssize_t end, tuple filler not None):
    cdef Py_ssize_t position, size = 0
    cdef tuple event
    cdef PyObject *later
    if not 0 <= first <= end <= len(events):
        raise IndexError(f"events {first} to {end} of {len(events)}")
    for position in range(first, end):
        if position + 2 * AHEAD < end:
            prefetch(PyList_GET_ITEM(events, position + 2 * AHEAD))
            later = PyList_GET_ITEM(events, position + AHEAD)
            if is_tuple(later) and size_of(later) == 4:
                prefetch(item_of(later, 0))
                prefetch(item_of(later, 2))
                prefetch(item_of(later, 3))
        event = events[position]
        size += PyBytes_GET_SIZE(<bytes> event[2]) + PyBytes_GET_SIZE(<bytes> event[3])
        events[position] = filler
    return size


def remove_expired_rows(order not None, dict rows not None, uint64_t horizon, Py_ssize_t count):
    cdef Py_ssize_t _, size = 0
    cdef bytes row
    for _ in range(min(count, len(order))):
        session = order.popleft()
        row = rows[session]
        if little(<const uint8_t *> PyBytes_AS_STRING(row) + 8, 8) < horizon:
            del rows[session]
            size += PyBytes_GET_SIZE(<bytes> session) + PyBytes_GET_SIZE(row)
        else:
            order.append(session)
    return size
