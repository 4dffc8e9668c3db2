"""Handle client request frames in batches: split them into writes and reads, pack them into log
entries, and pack their responses into messages.

`engine.kv.commands` documents frames and entries, and `engine.kv.messages` documents the messages
that carry frames.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from frame_numbers cimport frame_shard
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy
from msgpack_buffer cimport (
    array, big, binary, integer, little, put_array, put_bytes, put_integer, put_little, skip
)

cdef extern from "key_slots.h":
    unsigned int key_slot(const uint8_t *key, size_t size) noexcept nogil

cdef enum:
    VERSION = 1
    HEAD = 16      # bytes of an entry's header
    ROW = 8        # bytes for each frame in the entry's table
    WRITE = 0
    READ = 1
    TXN = 9
    FIRST_READ = 32
    BIN_HEAD = 5   # maximum bytes of a msgpack byte string's header
    FRAMES_MAX = 1 << 20  # per message, which is the codec's limit for an array

cdef uint64_t TIME_MAX = <uint64_t> 1 << 62


# --- requests ------------------------------------------------------------------------------------


cdef inline const uint8_t *_skip_values(
    const uint8_t *at, const uint8_t *end, uint64_t count
) noexcept:
    while at != NULL and count:
        at, count = skip(at, end, 0), count - 1
    return at


cdef inline const uint8_t *_operation(
    const uint8_t *at, const uint8_t *end, bint has_session, uint64_t operations, uint64_t *op,
    uint64_t *arguments
) noexcept:
    """Parse a request up to its op code, set `op` and the number of `arguments`, and return where
    these begin. Returns NULL if it is malformed, or if bit `op` of the mask `operations` is 0."""
    cdef uint64_t count = 0, before = 2 if has_session else 0
    cdef const uint8_t *session = NULL
    cdef size_t size = 0
    at = array(at, end, &count)
    if has_session:
        # skip the session and the sequence number
        at = integer(binary(at, end, &session, &size), end, op)
    at = integer(at, end, op)
    if at == NULL or count <= before or op[0] > 63 or not operations >> op[0] & 1:
        return NULL
    arguments[0] = count - before - 1
    return at


cdef bint _has_only(bytes frame, int mode, uint64_t operations) noexcept:
    """Return whether all requests of a frame, including those inside transactions, fit `mode` and
    have op codes in the bit mask `operations`. Returns False if the frame cannot be parsed."""
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(frame)
    cdef uint64_t count = 0, op = 0, arguments = 0, in_branch = 0
    cdef int _branch
    at = integer(array(at, end, &count), end, &op)  # skip the frame's number
    while at != NULL and count > 1:
        at = _skip_values(at, end, arguments)  # of the previous request
        at = _operation(at, end, mode == WRITE, operations, &op, &arguments)
        if at == NULL or (op < FIRST_READ) != (mode == WRITE):
            return False
        if op == TXN:
            at = skip(at, end, 0) if arguments == 3 else NULL
            for _branch in range(2):
                at = array(at, end, &in_branch)
                while at != NULL and in_branch:
                    at = _operation(at, end, False, operations, &op, &arguments)
                    at, in_branch = _skip_values(at, end, arguments), in_branch - 1
            arguments = 0
        count -= 1
    return at != NULL


cdef bint _may_queue(
    link, bytes frame, uint64_t mode, Py_ssize_t frame_max, bint sharded, uint64_t operations,
    set delayed
) except -1:
    """Return whether a frame can go straight to the queue of writes or reads.

    If not, the caller's Python code must examine it first. If that is because a write has an
    operation outside of `operations`, its link is added to `delayed`, so that later writes from
    that link do not overtake it.
    """
    if mode > READ or PyBytes_GET_SIZE(frame) > frame_max:
        return False
    if operations and not _has_only(frame, <int> mode, operations):
        if mode == WRITE:
            delayed.add(link)
        return False
    if mode == WRITE and delayed and link in delayed:
        return False
    return sharded or frame_shard(frame) < 0


cdef bytes _single_request(uint64_t mode, bytes frame):
    """Encode one frame as the body of a `ClientRequest`."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(frame)
    cdef bytes body = PyBytes_FromStringAndSize(NULL, 1 + 9 + BIN_HEAD + size)
    cdef uint8_t *start = <uint8_t *> PyBytes_AS_STRING(body)
    cdef uint8_t *out = put_integer(put_array(start, 2), mode)
    return body[: put_bytes(out, PyBytes_AS_STRING(frame), size) - start]


cdef bint _split_frames(
    link, bytes body, list writes, list reads, list rest, Py_ssize_t frame_max, bint sharded,
    uint64_t operations, set delayed
) except -1:
    """Distribute the frames in the body of a `ClientRequests` to `writes`, `reads` and `rest`.
    Returns False, without any effect, if `body` is not such a message."""
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(body)
    cdef const uint8_t *end = at + PyBytes_GET_SIZE(body)
    cdef const uint8_t *first
    cdef const uint8_t *found = NULL
    cdef uint64_t fields = 0, mode = 0, count = 0, _
    cdef size_t size = 0
    cdef bytes frame
    first = at = array(integer(array(at, end, &fields), end, &mode), end, &count)
    if at == NULL or fields != 2 or count > min(<uint64_t> FRAMES_MAX, <uint64_t> (end - at)):
        return False
    for _ in range(count):
        at = binary(at, end, &found, &size)
    if at != end:
        return False
    at = first
    for _ in range(count):
        at = binary(at, end, &found, &size)
        frame = PyBytes_FromStringAndSize(<const char *> found, size)
        if _may_queue(link, frame, mode, frame_max, sharded, operations, delayed):
            (writes if mode == WRITE else reads).append((link, frame))
        else:
            rest.append((link, _single_request(mode, frame)))
    return True


def split_requests(
    batch, list writes not None, list reads not None, Py_ssize_t frame_max, bint sharded=False,
    uint64_t operations=0
):
    cdef list rest = []
    cdef set delayed = set()
    cdef const uint8_t *at
    cdef Py_ssize_t size, head
    cdef bytes body
    cdef int wide
    for pair in batch:
        link, body = pair
        at, size = <const uint8_t *> PyBytes_AS_STRING(body), PyBytes_GET_SIZE(body)
        # [WRITE or READ, byte string] in the shortest msgpack form, without trailing bytes
        if size >= 4 and at[0] == 0x92 and at[1] <= READ and 0xC4 <= at[2] <= 0xC6:
            wide = 1 << (at[2] - 0xC4)
            head = 3 + wide
            if size >= head and <uint64_t> (size - head) == big(at + 3, wide):
                frame = PyBytes_FromStringAndSize(<const char *> at + head, size - head)
                if _may_queue(link, frame, at[1], frame_max, sharded, operations, delayed):
                    (writes if at[1] == WRITE else reads).append((link, frame))
                    continue
        if not _split_frames(
            link, body, writes, reads, rest, frame_max, sharded, operations, delayed
        ):
            rest.append(pair)
    return rest


# --- entries -------------------------------------------------------------------------------------


def encode_entry(
    unsigned int group, uint64_t time, list batch not None, Py_ssize_t first, Py_ssize_t bytes_max
):
    cdef Py_ssize_t end = first, size = 0, count = len(batch), n
    cdef bytes entry, frame
    cdef uint8_t *row
    cdef uint8_t *out
    while end < count:
        frame = batch[end][1]
        if end > first and size + PyBytes_GET_SIZE(frame) > bytes_max:
            break
        size += PyBytes_GET_SIZE(frame)
        end += 1
    count = end - first
    entry = PyBytes_FromStringAndSize(NULL, HEAD + ROW * count + size)
    out = <uint8_t *> PyBytes_AS_STRING(entry)
    out = put_little(out, VERSION, 2)
    out = put_little(out, group, 2)
    out = put_little(out, count, 4)
    row = put_little(out, time, 8)
    out = row + ROW * count
    for n in range(first, end):
        frame = batch[n][1]
        size = PyBytes_GET_SIZE(frame)
        row = put_little(row, 0, 4)  # principal
        row = put_little(row, size, 4)
        memcpy(out, PyBytes_AS_STRING(frame), size)
        out += size
    return entry, end


def decode_entry(bytes entry not None):
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(entry)
    cdef const uint8_t *row
    cdef Py_ssize_t size = PyBytes_GET_SIZE(entry)
    cdef uint64_t count, n, total = 0, length, time
    cdef list frames = []
    if size < HEAD or at[0] != VERSION or at[1]:
        return None
    count, time = little(at + 4, 4), little(at + 8, 8)
    if time > TIME_MAX or HEAD + ROW * count > <uint64_t> size:
        return None
    row = at + HEAD
    for n in range(count):
        total += little(row + ROW * n + 4, 4)
    if HEAD + ROW * count + total != <uint64_t> size:
        return None
    at += HEAD + ROW * count
    for n in range(count):
        length = little(row + ROW * n + 4, 4)
        frames.append(PyBytes_FromStringAndSize(<const char *> at, <Py_ssize_t> length))
        at += length
    return <uint32_t> little(row - HEAD + 2, 2), time, frames


@cython.binding(True)  # a public function needs its signature
def slot_of(bytes key not None):
    return key_slot(<const uint8_t *> PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))


def shard_of_frame(bytes frame not None):
    return frame_shard(frame)


def group_by_shard(list frames not None):
    cdef dict found = {}
    cdef Py_ssize_t position
    cdef int shard
    cdef bytes frame
    for position in range(len(frames)):
        frame = frames[position]
        shard = frame_shard(frame)
        group = found.get(shard)
        if group is None:
            found[shard] = [position], [frame]
        else:
            (<list> (<tuple> group)[0]).append(position)
            (<list> (<tuple> group)[1]).append(frame)
    return found


# --- answers -------------------------------------------------------------------------------------


def answer_frames(read, list requests not None, Py_ssize_t bytes_max):
    cdef list answers = []
    cdef bytes answer
    for _, frame in requests:
        answer = read(frame)
        answers.append(answer)
        bytes_max -= len(answer)
        if bytes_max <= 0:
            break
    return answers


cdef bytes _message(bytes before, list frames):
    """Return `before`, followed by the frames as an array of byte strings."""
    cdef Py_ssize_t count = len(frames), length
    cdef uint8_t[BIN_HEAD] head
    cdef Py_ssize_t size = PyBytes_GET_SIZE(before) + (put_array(head, count) - head)
    cdef bytes frame, message
    cdef uint8_t *out
    for frame in frames:
        length = PyBytes_GET_SIZE(frame)
        size += length + (2 if length < 1 << 8 else 3 if length < 1 << 16 else BIN_HEAD)
    message = PyBytes_FromStringAndSize(NULL, size)
    out = <uint8_t *> PyBytes_AS_STRING(message)
    length = PyBytes_GET_SIZE(before)
    memcpy(out, PyBytes_AS_STRING(before), length)
    out += length
    out = put_array(out, count)
    for frame in frames:
        out = put_bytes(out, PyBytes_AS_STRING(frame), PyBytes_GET_SIZE(frame))
    return message


cdef Py_ssize_t _requests(bytes frame) noexcept:
    """Return the number of requests or responses in a frame, from the header of its array."""
    cdef const uint8_t *at = <const uint8_t *> PyBytes_AS_STRING(frame)
    cdef uint64_t count = 0
    if array(at, at + PyBytes_GET_SIZE(frame), &count) == NULL or at[0] == 0xDD or not count:
        return 0
    return <Py_ssize_t> count - 1


def count_requests(frames):
    cdef Py_ssize_t count = 0
    for frame in frames:
        count += _requests(<bytes?> frame)
    return count


def pack_responses(
    bytes header not None, list requests not None, list responses not None, Py_ssize_t bytes_max
):
    cdef dict frames_by_link = {}
    cdef list messages = []
    cdef Py_ssize_t n, size = 0, request_count = 0, malformed = 0
    cdef bytes response
    cdef list frames = None
    link = None
    if len(requests) != len(responses):
        raise ValueError(f"{len(responses)} responses for {len(requests)} frames")
    for n in range(len(requests)):
        response = responses[n]
        if PyBytes_GET_SIZE(response) == 0:
            malformed += 1
            continue
        size += PyBytes_GET_SIZE(response)
        request_count += _requests(response)
        if frames is None or requests[n][0] is not link:  # hashing a link is slow
            link = requests[n][0]
            frames = frames_by_link.setdefault(link, [])
        frames.append(response)
    if size <= bytes_max:
        for link, frames in frames_by_link.items():
            messages.append((link, _message(header, frames)))
    else:  # one message each: the request limits keep every response short enough
        for link, frames in frames_by_link.items():
            messages += [(link, _message(header, [response])) for response in frames]
    return messages, request_count, malformed
