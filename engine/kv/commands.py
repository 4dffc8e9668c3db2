"""Commands of the store: the table of operations, result codes, the format of frames and log
entries, and functions that build commands. These functions accept text in place of bytes, and any
integer type; they raise UsageError for other arguments.

A *frame* is a batch of requests from one client, or of the answers to them. All frames are msgpack:
arrays, integers, byte strings, booleans and nil. There are no maps, and text appears only in the
reason of a failed request. Grammar::

    write    = [number, request, …]       1 to 1024 requests, answered in this order
    request  = [session, sequence, op, argument, …]
    session  = b"" | birth:u64 (big-endian, ns of replicated time) random (8 bytes)
    read     = [number, query, …]         1 to 1024 queries
    query    = [op, argument, …]
    answers  = [number, answer, …]        to a frame of either kind
    answer   = [code, …]

`number` is chosen by the client and returned with the answers. A session makes retries safe: a
duplicate request, with the same sequence (1, 2, 3 …; gaps are allowed) as the previous one, is not
carried out, but gets the same answer again. Requests with the session b"" are not checked for
duplicates, and may have any sequence from 1 on.

An empty answer frame means that the request frame was malformed: none of its requests was carried
out, and its sender does not follow the protocol. Every other frame is answered. A frame is dropped
too if one of its writes is above the group's format level (`engine.kv.format_level`). The leader
then answers that write with REFUSED, and the other requests with [TOO_LARGE, "answer"], which makes
the client resend each in a frame of its own.

`OPERATIONS` has the arguments of each op, and the fields of its successful answer, which begins
with OK and the revision. A row of RANGE is [key, value, create, mod, version, lease], and one of
LEASES is [id, ttl, remaining, keys].

A *range* is from `start` to before `end`; an `end` of b"" is past the last key, and nil means only
the key `start`. RANGE returns at most `limit` rows (0: any), 10 000 rows and 1 MiB, but at least
one row; `more` is set if there are more, which begin at `next_key` of the last key. `total` counts
the whole range. All reads of a frame, and of a transaction, share these limits: a GET that no
longer fits is answered with [TOO_LARGE, "answer"], and a RANGE is shortened and may be empty.

For a container (`engine.kv.containers`), a row of RANGE has an empty value, and the kind in the
highest byte of its version. MEMBERS returns the container's rows from `row` on, within the limits
of RANGE. For a sorted set it returns only the rows that are ordered by member. For a stream it
returns the rows of consumer groups (all but the rows "q") only if the limit has the flag
`WITH_GROUPS`. `at` is the Unix time in
milliseconds at which the key expires, or 0 if it was given none. `engine.kv.state.effects` has the
arguments of EFFECTS.

Some reads have further forms, whose answer has one more field:

* RANGE with the flag AT_REVISION reads the keys as they were at revision `flags >> 8`, which is
  appended to the answer. A transaction ignores the flag, since all replicas must give it the same
  answer.
* RANGE with the flag WITH_LEVEL appends the format level of the group, from level 3 on.
* LEASE_GET with `WITH_TIME` in the id appends `at`.
* LEASES with a limit of 0 may add the list of `engine.shards.group.old_locks` to its answer.
* LEASES lists leases in the order of granting. With `AFTER_ID + id` as its limit, it lists up to
  10 000 leases with greater ids in the order of their ids, and `id` is appended to the answer.

A *scan* (`engine.kv.state.scans`) keeps a range as it was at one revision:

* SCAN opens one, with an id that the client chooses. It answers as a RANGE with COUNT_ONLY. With
  AT_REVISION it opens the scan at that revision, and with IN_SCAN it reduces the open scan to the
  range, or closes it if that is empty; `total` is then 0.
* RANGE with the flag HOLD, and the id as its limit, does the same on the answering replica alone.
* RANGE with IN_SCAN and AT_REVISION reads from a scan, or else from the event history.
* MEMBERS_AT is MEMBERS in a scan that was opened with the flag WITH_MEMBERS. It also accepts a
  string, which has no rows.

`lease` of a write is 0 for none, or -1 to keep the one that the key has. `ttl` and `remaining` are
milliseconds; with id 0 the store chooses an unused one. CAS_VALUE with nil and CAS_REVISION with 0
expect that the key does not exist. PUT_VERSION is that of the MIT labs: 0 creates a key. PUT_TTL
gives the key a new lease of its own, which ends when it has no key. With EXPIRE, the leader records
that the Unix time `at` has passed: see `engine.kv.server.deadlines`.

In a transaction, then and else are lists of at most 128 (from format level 2 on, 1024) operations,
as [op, argument, …]; no key may be written by two of them. A compare is [key, target, operator,
operand], with targets VALUE 0 (bytes, or nil for no such key), VERSION 1, CREATE 2, MOD 3, LEASE 4
(integers, all 0 if there is no such key), operators = 0, != 1, < 2, > 3. If one of the writes is
rejected, none is carried out, and its answer is that of the transaction.

Answers of failed requests::

    1 COMPARE_FAILED  revision mod version    not as expected; 0 0 if the key does not exist
    2 NOT_FOUND       revision                the key or lease does not exist (any more)
    3 STALE                                   older than the last request of its session
    4 SESSION_EXPIRED                         not carried out now; possibly before
    5 TOO_LARGE       what                    key value request space answer
    6 TOO_MANY        what                    sessions leases lease range
    7 REFUSED         what                    lease: the id is in use
    8 INVALID         what                    invalid argument
    9 COMPACTED       revision oldest         the revision to read is before the oldest available
    10 FUTURE         revision                the revision to read does not exist yet
    11 WRONG_KIND     revision kind           the key holds a container, or for MEMBERS a string

If a write is refused with TOO_LARGE or TOO_MANY, the leader appends the size (nil if it is unknown)
and the limit.

Body of a log entry, little-endian; b"" is the empty entry of a new leader::

    entry = version:u8 0:u8 group:u16 frames:u32 time:u64  (principal:u32 size:u32) * frames
            frame * frames

Worked example: in group 1 at time 5 principal 7 writes [9, [b"", 1, PUT, b"k", b"v", 0]]::

    01 00 01 00  01 00 00 00  05 00 00 00 00 00 00 00    07 00 00 00  0e 00 00 00
    92 09  96  c4 00  01  02  c4 01 6b  c4 01 76  00

and it is answered by [9, [OK, 1, 1]]: 92 09 93 00 01 01.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.arguments import as_integer, as_list, invalid_argument
from engine.errors import UsageError
from engine.kv.containers import NoValue
from engine.record import Record

__all__ = [
    "AFTER_ID", "APPEND", "AT_REVISION", "CAS_REVISION", "CAS_VALUE", "COMPACT", "COMPACTED",
    "COMPARE_FAILED", "CONFIGURE", "COUNT_ONLY", "CREATE", "DELETE", "DELETE_RANGE", "EFFECTS",
    "END_SESSION", "ENTRY_VERSION", "EQUAL", "FRAME_REQUESTS_MAX", "FUTURE", "GET", "GREATER",
    "INFO", "INTEGER_MAX", "INVALID", "KEEP_LEASE", "KEEP_VALUE", "KEYS_ONLY", "LEASE", "LEASES",
    "LEASE_GET", "LEASE_GRANT", "LEASE_KEEP_ALIVE", "LEASE_REVOKE", "LESS", "LIMITS",
    "LONG_TXN_OPS_MAX", "MEMBERS", "MOD", "NOT_EQUAL", "NOT_FOUND", "OK", "OPERATIONS", "PUT",
    "PUT_VERSION", "RANGE", "READ_BYTES_MAX", "REFUSED", "REVERSE", "REVISION_MAX", "ROWS_MAX",
    "SESSION_BYTES", "SESSION_EXPIRED", "SLOTS", "STALE", "TIME_MAX", "TOO_LARGE", "TOO_MANY",
    "TXN", "TXN_OPS_MAX", "VALUE", "VERSION", "WITH_LEVEL",
    "WRONG_KIND", "Answer", "Command", "Entry", "Operation", "append", "at_revision",
    "cas_revision", "cas_value", "compact", "compare", "configure", "delete", "delete_all",
    "delete_range", "end_session", "get", "get_info", "get_limits", "key_range", "lease_get",
    "lease_grant", "lease_keep_alive", "lease_revoke", "leases", "leases_after", "new_session",
    "next_key", "operations_in", "operations_with", "pack_entry", "pack_frame", "prefix_end", "put",
    "put_version", "request", "revision_to_read", "txn", "unpack_answers", "unpack_entry",
]  # fmt: skip

# Op codes of writes.
PUT = 2  # 1 would be equal to True
APPEND = 3
DELETE = 4
DELETE_RANGE = 5
CAS_VALUE = 6
CAS_REVISION = 7
PUT_VERSION = 8
TXN = 9
LEASE_GRANT = 10
LEASE_REVOKE = 11
LEASE_KEEP_ALIVE = 12
CONFIGURE = 13
COMPACT = 14
END_SESSION = 15
EFFECTS = 16
PUT_TTL = 17
EXPIRE = 18
SCAN = 19
CLASS_CALL = 31  # commands of a replicated class: `engine.replicated.calls`

# Op codes of reads.
GET = 32
RANGE = 33
LEASE_GET = 34
LEASES = 35
LIMITS = 36
INFO = 37
MEMBERS = 38
MEMBERS_AT = 39

# Result codes, with which every `Answer` begins.
OK = 0
"""Result code of an operation that was carried out."""
COMPARE_FAILED = 1
NOT_FOUND = 2
"""Result code for a key or lease that does not exist."""
STALE = 3
SESSION_EXPIRED = 4
TOO_LARGE = 5
TOO_MANY = 6
REFUSED = 7
INVALID = 8
COMPACTED = 9
FUTURE = 10
WRONG_KIND = 11
"""Result code for a key that holds another kind of value, such as a Redis hash."""

KEYS_ONLY, COUNT_ONLY, REVERSE = 1, 2, 4
"""Flags of a read of a range. With KEYS_ONLY all values in the answer are b"", with COUNT_ONLY the
answer has no rows, and REVERSE begins with the last key."""
AT_REVISION, WITH_LEVEL, IN_SCAN, HOLD, WITH_MEMBERS = 8, 16, 32, 64, 128
"""Further flags of RANGE, which the module's docstring explains."""
VALUE, VERSION, CREATE, MOD, LEASE = range(5)
"""Targets of `compare`: the value of a key, its number of writes, the revisions that created and
last modified it, and its lease."""
EQUAL, NOT_EQUAL, LESS, GREATER = range(4)
"""Operators of `compare`."""
KEEP_LEASE = -1
"""As the `lease` of a write, it keeps the key's current lease."""
KEEP_VALUE = -1
"""As the kind of a write in EFFECTS, it keeps the key's value and changes only its expiry."""
AFTER_ID = 1 << 62
"""Flag in the `limit` argument of LEASES. If it is set, the other bits are a lease id, and only
leases with greater ids are listed."""
WITH_GROUPS = WITH_TIME = 1 << 62
"""Flags that extend the answers of two reads. `WITH_GROUPS`, in the `limit` of MEMBERS, adds the
consumer groups of a stream. `WITH_TIME`, in the `id` of LEASE_GET, adds the Unix time at which the
lease ends."""

FRAME_REQUESTS_MAX = 1024
"""Maximum number of requests in a frame, the batch that a client sends in one message."""
TXN_OPS_MAX = 128
"""Maximum number of compares, and of operations in a branch, of a transaction."""
LONG_TXN_OPS_MAX = 1024
"""Maximum number of compares, and of operations in a branch, of a transaction from format level 2
on. Only the Redis port sends transactions longer than `TXN_OPS_MAX`."""
ROWS_MAX = 10_000
"""Maximum number of keys that one request lists or deletes."""
READ_BYTES_MAX = 1 << 20
"""Maximum total size of the keys and values in the answers to one frame (batch) of requests."""

SLOTS = 1 << 14
"""Number of hash slots, by which keys are assigned to shards."""
SESSION_BYTES = 16
"""Size of a session id."""
INTEGER_MAX = (1 << 63) - 1
"""Greatest integer in a command."""
REVISION_MAX = INTEGER_MAX >> 8
"""Greatest revision that fits into the flags of RANGE; no store reaches it."""
TIME_MAX = 1 << 62
"""Greatest timestamp, in nanoseconds, that a log entry may have. It leaves room for lease deadlines
to fit in 64 bits."""

ENTRY_VERSION = 1
"""Version of the format of log entries."""
_HEAD = struct.Struct("<BBHIQ")

Text = bytes | str
Command = tuple[Any, ...]
"""A command or a compare, as the functions of this module build it: a tuple."""
Answer = tuple[Any, ...]
"""The answer to a command as a tuple: (result code, field, …)."""


# --- operations -----------------------------------------------------------------------------------


class Operation(Record):
    """Operation of the store. The names of its arguments decide how it is validated, routed to a
    shard and checked against the limits:

        key          bytes; the first argument, and the only key that the operation uses
        start end    a range; the first two arguments
        value        bytes that replace the value of the key
        addition     bytes that are added to the value of the key
        expected     bytes or nil
        row          bytes; a row of a container
        lease        the id of the key's lease, 0 or -1; without it, a transaction keeps the lease
        limits       [limit|nil, …]
        compares then else    the lists of a transaction
        guards counts writes answers messages    the lists of EFFECTS

    Any other argument is an integer from 0 on.
    """

    code: int
    name: str
    """Name in the slow log, and in the JSON of a transaction."""
    arguments: str
    answer: str
    level: int
    """First format level that has the operation: see `engine.kv.format_level`."""
    in_txn: bool = False
    """True if a transaction may contain the operation. Such an operation must take a key or a
    range."""

    @property
    def is_write(self) -> bool:
        """Return whether the operation goes through the log."""
        return self.code < GET


OPERATIONS = {row.code: row for row in (
    Operation(PUT, "put", "key value lease", "version", 1, in_txn=True),
    Operation(APPEND, "append", "key addition", "version size", 1, in_txn=True),
    Operation(DELETE, "delete", "key", "deleted", 1, in_txn=True),
    Operation(DELETE_RANGE, "delete range", "start end", "deleted", 1, in_txn=True),
    Operation(CAS_VALUE, "cas", "key expected value lease", "version", 1),
    Operation(CAS_REVISION, "cas", "key mod value lease", "version", 1),
    Operation(PUT_VERSION, "put version", "key value version", "version", 1),
    Operation(TXN, "txn", "compares then else", "succeeded answers", 1),
    Operation(LEASE_GRANT, "lease grant", "ttl id", "id ttl", 1),
    Operation(LEASE_REVOKE, "lease revoke", "id", "deleted", 1),
    Operation(LEASE_KEEP_ALIVE, "lease alive", "id", "ttl", 1),
    Operation(CONFIGURE, "configure", "limits", "", 1),
    Operation(COMPACT, "compact", "revision", "compacted", 1),
    Operation(END_SESSION, "end session", "", "", 1),
    Operation(EFFECTS, "effects", "guards counts writes answers messages growth", "", 3),
    Operation(PUT_TTL, "put", "key value ttl", "version lease", 5),
    Operation(EXPIRE, "expire", "at", "", 5),
    Operation(SCAN, "scan", "start end id flags", "more total rows", 6),
    Operation(GET, "get", "key", "value create mod version lease", 1, in_txn=True),
    Operation(RANGE, "range", "start end limit flags", "more total rows", 1, in_txn=True),
    Operation(LEASE_GET, "lease get", "id", "ttl remaining keys", 1),
    Operation(LEASES, "leases", "limit", "more rows", 1),
    Operation(LIMITS, "limits", "", "limits", 1),
    Operation(INFO, "info", "", "time keys bytes sessions leases compacted", 1),
    Operation(MEMBERS, "members", "key row limit",
              "container create mod version lease remaining at more rows values", 3),
    Operation(MEMBERS_AT, "members", "key row limit revision",
              "container create mod version lease remaining at more rows values", 6),
)}  # fmt: skip
"""The `Operation` of each op code."""


def operations_with(argument: str) -> dict[int, int]:
    """Find the operations that have an argument of this name, and return its position in their
    command tuples, by op code."""
    names = {code: row.arguments.split() for code, row in OPERATIONS.items()}
    return {code: 1 + names[code].index(argument) for code in names if argument in names[code]}


def operations_in(command: Command) -> Sequence[Command]:
    """Return the operations in both branches of a transaction, or the command itself if it is not a
    transaction."""
    return (*command[2], *command[3]) if command[0] == TXN else (command,)


# --- entries --------------------------------------------------------------------------------------


def pack_entry(group: int, time: int, frames: Sequence[tuple[int, bytes]]) -> bytes:
    """Encode the body of a log entry. `frames` has a pair for each frame (batch of writes from one
    client): the number that identifies its sender (the principal), and the encoded frame."""
    sizes: list[int] = []
    for principal, frame in frames:
        sizes += (principal, len(frame))
    head = _HEAD.pack(ENTRY_VERSION, 0, group, len(frames), time)
    table = struct.pack(f"<{len(sizes)}I", *sizes)
    return b"".join([head, table, *[frame for _, frame in frames]])


class Entry(Record):
    """Decoded body of a log entry: its group, its timestamp, and its frames, each a batch of writes
    from one client. `principals[n]` is the number of the sender of `frames[n]`."""

    group: int
    time: int
    principals: tuple[int, ...]
    frames: list[bytes]


def unpack_entry(body: bytes) -> Entry | None:
    """Decode the body of a log entry. Returns None for an invalid one, which only a faulty program
    could have appended."""
    if len(body) < _HEAD.size:
        return None
    version, zero, group, frames, time = _HEAD.unpack_from(body)
    offset = _HEAD.size + 8 * frames
    if version != ENTRY_VERSION or zero or time > TIME_MAX or offset > len(body):
        return None
    table = struct.unpack_from(f"<{2 * frames}I", body, _HEAD.size)
    sizes = table[1::2]
    if offset + sum(sizes) != len(body):
        return None
    decoded = []
    for size in sizes:
        decoded.append(body[offset : offset + size])
        offset += size
    return Entry(group, time, table[::2], decoded)


# --- client requests ------------------------------------------------------------------------------


def new_session(birth: int, random_bytes: bytes) -> bytes:
    """Return a new session id, made of `birth` (the store's current time in nanoseconds) and 8
    random bytes."""
    if len(random_bytes) != 8:
        raise ValueError("a session has 8 random bytes")
    return birth.to_bytes(8, "big") + random_bytes


def request(session: bytes, sequence: int, command: Command) -> Command:
    """Prefix a write command with the session and the sequence number by which the store recognizes
    its retries."""
    return (session, sequence, *command)


def pack_frame(number: int, *requests: Command) -> bytes:
    """Encode a batch of `requests` as one frame. They are either all writes, each made by
    `request`, or all read commands. The answers come back with the same `number`."""
    packed: bytes = msgpack.packb((number, *requests))
    return packed


def unpack_answers(frame: bytes) -> tuple[int, list[Answer]]:
    """Decode a frame of answers into (number, answers). Raises ValueError for invalid data."""
    try:
        message = msgpack.unpackb(frame, use_list=False, max_ext_len=0)
        number, *answers = message
    except (ValueError, TypeError) as error:
        raise ValueError(f"invalid answer frame: {error}") from error
    if type(number) is not int or not all(type(answer) is tuple and answer for answer in answers):
        raise ValueError("invalid answer frame")
    return number, answers


def as_bytes(text: Text) -> bytes:
    """Return text as UTF-8, and bytes unchanged. Raises UsageError for other types."""
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        try:
            return text.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError:
            raise UsageError(f"{text[:40]!a} cannot be encoded as UTF-8.") from None
    if isinstance(text, NoValue):
        raise UsageError(f"A {text.kind} has no value to write: copy it with `engine kv export`.")
    if isinstance(text, bytes | bytearray | memoryview):
        return bytes(text)  # kernels take no subclass
    raise UsageError(f"Keys and values must be bytes or text, not {type(text).__name__}.")


def as_optional_bytes(text: Text | None) -> bytes | None:
    return None if text is None else as_bytes(text)


def as_lease(lease: int) -> int:
    """Validate the `lease` argument of a write, and return it as an int. Raises UsageError."""
    if type(lease) is int and KEEP_LEASE <= lease <= INTEGER_MAX:
        return lease
    return as_integer(lease, "lease", KEEP_LEASE)


def as_revision(revision: int, name: str = "revision") -> int:
    """Validate a revision argument, and return it as an int. There is no upper limit, since a
    sharded store combines the revisions of all shards in one number. Raises UsageError."""
    return as_integer(revision, name, 0, None)


def put(key: Text, value: Text, lease: int = 0) -> Command:
    """Build a write of a key. `lease` is the id of a lease, 0 for none, or `KEEP_LEASE`."""
    return PUT, as_bytes(key), as_bytes(value), as_lease(lease)


def append(key: Text, value: Text) -> Command:
    """Build a write that adds to the end of a value, and creates a missing key."""
    return APPEND, as_bytes(key), as_bytes(value)


def delete(key: Text) -> Command:
    """Build the deletion of a key."""
    return DELETE, as_bytes(key)


def delete_range(start: Text, end: Text | None) -> Command:
    """Build the deletion of the keys from `start` to before `end`; see `key_range`. Raises
    UsageError if both are empty, which is often an accident: see `delete_all`."""
    command = DELETE_RANGE, as_bytes(start), as_optional_bytes(end)
    if command == delete_all():
        raise UsageError(
            "An empty prefix or range would delete every key: use `delete_all` if you mean that."
        )
    return command


def delete_all() -> Command:
    """Build the deletion of every key."""
    return DELETE_RANGE, b"", b""


def cas_value(key: Text, expected: Text | None, value: Text, lease: int = 0) -> Command:
    """Build a put that succeeds only if the key has the value `expected`, or with None only if the
    key does not exist."""
    return CAS_VALUE, as_bytes(key), as_optional_bytes(expected), as_bytes(value), as_lease(lease)


def cas_revision(key: Text, expected: int, value: Text, lease: int = 0) -> Command:
    """Build a put that succeeds only if the key was last changed at revision `expected`, or with 0
    only if the key does not exist."""
    revision = as_integer(expected, "expected")
    return CAS_REVISION, as_bytes(key), revision, as_bytes(value), as_lease(lease)


def put_version(key: Text, value: Text, version: int) -> Command:
    """Build a put that succeeds only if the key has this `version`, or with 0 only if the key does
    not exist."""
    return PUT_VERSION, as_bytes(key), as_bytes(value), as_integer(version, "version")


def compare(key: Text, target: int, operator: int, operand: Any) -> Command:
    """Build a condition of a transaction, such as `compare("stock", VALUE, EQUAL, "3")`.

    `operator` is EQUAL, NOT_EQUAL, LESS or GREATER. With the target VALUE, the operand is a value,
    or None for no such key. The other targets are integers, and 0 for a missing key: its VERSION,
    the revisions of its creation (CREATE) and last change (MOD), and its LEASE.
    """
    target = as_integer(target, "target", VALUE, LEASE)
    operator = as_integer(operator, "operator", EQUAL, GREATER)
    if target != VALUE:
        return as_bytes(key), target, operator, as_integer(operand, "operand")
    if operand is None and operator not in (EQUAL, NOT_EQUAL):
        raise invalid_argument("operand", "a value for LESS and GREATER", operand)
    return as_bytes(key), target, operator, as_optional_bytes(operand)


def txn(
    compares: Sequence[Command], then: Sequence[Command], otherwise: Sequence[Command] = ()
) -> Command:
    """Build a transaction, which runs `then` if all compares hold, and else `otherwise`."""
    return (
        TXN,
        tuple(as_list(compares, "compares", "a list of compares")),
        tuple(as_list(then, "then", "a list of operations")),
        tuple(as_list(otherwise, "otherwise", "a list of operations")),
    )


def lease_grant(ttl: int, lease: int = 0) -> Command:
    """Build the grant of a lease of `ttl` milliseconds. With `lease` 0 the store chooses its id."""
    return LEASE_GRANT, as_integer(ttl, "ttl"), as_integer(lease, "lease")


def lease_revoke(lease: int) -> Command:
    """Build a write that ends a lease and deletes its keys."""
    return LEASE_REVOKE, as_integer(lease, "lease")


def lease_keep_alive(lease: int) -> Command:
    """Build the renewal of a lease."""
    return LEASE_KEEP_ALIVE, as_integer(lease, "lease")


def configure(limits: Sequence[int | None]) -> Command:
    """Build a command that changes the limits of the store.

    `limits` is in the order of the fields of `engine.kv.state.limits.Limits`. None leaves a limit
    unchanged.
    """
    values = as_list(limits, "limits", "a list of integers")
    return CONFIGURE, tuple([None if one is None else as_integer(one, "limit") for one in values])


def compact(revision: int) -> Command:
    """Build a write that discards the event history up to a revision."""
    return COMPACT, as_revision(revision)


def end_session() -> Command:
    """Build a write that ends the session in which it is sent."""
    return (END_SESSION,)


def get(key: Text) -> Command:
    """Build a read of a key."""
    return GET, as_bytes(key)


def key_range(start: Text, end: Text | None, limit: int = 0, flags: int = 0) -> Command:
    """Build a read of the keys from `start` to before `end`. An `end` of b"" is past the last key,
    and None means `start` alone. `flags` combines `KEYS_ONLY`, `COUNT_ONLY` and `REVERSE`."""
    limit, flags = as_integer(limit, "limit"), as_integer(flags, "flags", maximum=None)
    if not flags & AT_REVISION:  # only the revisions of all shards take more than 64 bits
        as_integer(flags, "flags")
    return RANGE, as_bytes(start), as_optional_bytes(end), limit, flags


def at_revision(command: Command, revision: int) -> Command:
    """Return a copy of a RANGE command that reads the keys as they were at `revision`."""
    return *command[:4], command[4] & 0xFF | AT_REVISION | as_revision(revision) << 8


def revision_to_read(command: Command) -> int | None:
    """Return the past revision that a RANGE or SCAN reads (see `at_revision`). Return None for one
    of the current state, and for any other command."""
    return command[4] >> 8 if command[0] in (RANGE, SCAN) and command[4] & AT_REVISION else None


def lease_get(lease: int) -> Command:
    """Build a read of a lease's ttl, remaining time and number of keys."""
    return LEASE_GET, as_integer(lease, "lease")


def leases(limit: int) -> Command:
    """Build a read of up to `limit` leases, in the order in which they were granted."""
    return LEASES, as_integer(limit, "limit")


def leases_after(lease: int) -> Command:
    """Build a read of the leases with greater ids than `lease`, in the order of their ids."""
    return LEASES, AFTER_ID + as_integer(lease, "lease")


def get_limits() -> Command:
    """Build a read of the store's limits."""
    return (LIMITS,)


def get_info() -> Command:
    """Build a read of the store's revision, time and sizes."""
    return (INFO,)


READ_PROBE: Command = LEASE_GET, 0
WRITE_PROBE: Command = request(b"", 1, (TXN, (), (), ()))
"""Requests that change nothing, have short answers, and that every client may send: see
`engine.kv.client.probes`."""
_PROBE_ENDS = msgpack.packb(READ_PROBE), msgpack.packb(WRITE_PROBE)


def is_probe(frame: bytes) -> bool:
    """Return whether the only request of a frame is a probe."""
    return frame.startswith(b"\x92") and frame.endswith(_PROBE_ENDS) and len(frame) <= 20


# --- keys -----------------------------------------------------------------------------------------


def next_key(key: Text) -> bytes:
    """Return the smallest possible key after `key`. A range read that ended at `key` continues
    there."""
    return as_bytes(key) + b"\0"


def prefix_end(prefix: Text) -> bytes:
    """Return the `end` of the range of all keys with a prefix; b"" if no key is greater."""
    stripped = as_bytes(prefix).rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b""
