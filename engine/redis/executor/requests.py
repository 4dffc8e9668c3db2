"""Request frames (of mode `EXECUTE`) that gateways send to the executor at the leader, and their
answers. Grammar, in msgpack::

    frame   = [number, kind, session, sequence, [task, …], {digest: script, note: bytes, …}]
    task    = [database, resp3, slot, [[word, …], …], watched]
    watched = nil | [[database, key, mod], …]     nil: a single command, without MULTI
    answers = [number, [OK, [result, …], pops?]] | [number, [PENDING, words|nil] | failure]
    pops    = [[position of a result, database, [[word, …], …]], …]
    result  = reply | [reply, …] | key:{"key": key} | nil

A *task* is a single command, a transaction or a script, and is atomic. Scripts are called by their
digest. The result of a task is one of these:

* an encoded reply, or for a transaction a list with one reply per command;
* a key, if the task declared no keys and then used this one: it must be sent to that key's shard;
* nil if the task was not run, because the batch was full. Later tasks were not run either.

Sessions, sequence numbers and failures are those of `engine.kv.commands`. So a frame runs at most
once, and a repeated one gets the same results. `SESSION_EXPIRED` is followed by a duration in
nanoseconds: no session that was used within that time has expired. The kinds of frame are:

* `WRITES`: the results are recorded in the log, together with the changes.
* `READS` has no session, and writes nothing.
* `WAITS` has one blocking command, and is answered when that finds something. The gateway renews
  the frame while it waits, by `OUTSTANDING` or by repeating it. It gets PENDING for a repetition,
  and if the command's arguments have changed. To end the wait, it sends the same sequence number as
  `TIMED_OUT`, or as `WRITES` without a task. That uses up the number, so no late copy of the frame
  can pop an element.
* `FEED` polls for published messages. `sequence` is 1 + the index of a log entry, or 0 for the
  latest entry. The answer is [OK, [index, complete, [[channel, message], …], reported]], with the
  messages after that entry and up to `index`. It is sent when there are messages, or when the
  frame is renewed. `reported` is false if the leader lacks the report of subscriptions that the
  note `REPORTED` names.
* `KILL` ends a slow script. The answer is [OK, [whether there was one]].
* `SUBSCRIPTIONS` reports a gateway's subscribers. In place of each task it has [whether it is a
  pattern, name, subscribers]. From `sequence` 1 on, the reports list all subscriptions, and then
  only changes. The answer is [OK, [whether the leader has all reports up to this one]].
* `FIGURES`: the answer is [OK, [bytes, [[keys, keys that expire], … of each database]]].

*Notes* are optional fields. They are sent in the map of scripts:

* `CONFIRMS`: the gateway will confirm the answer, so the executor lists its pops (`deliveries`).
* `PASSED_ON`, in a frame without tasks, has one byte for each pop in the session's previous
  answer. A pop is undone if its byte is 0 or missing. A frame without this note confirms all.
* `REPORTED` is the sequence number of the gateway's last `SUBSCRIPTIONS`, big-endian.
* `COUNTS_SUBSCRIBERS`: a new leader rejects the frame until the gateways have had time to report.
* `OUTSTANDING` makes the frame a probe, which is not run. It has an `OUTSTANDING_ROW` for each of
  some frames of the same shard. Their waits and unconfirmed pops are renewed, as if they had been
  repeated. The answer is [OK, [[number, …]]], and lists those that the executor is yet to answer.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import msgpack  # type: ignore[import-untyped]

from engine.kv.commands import SESSION_BYTES
from engine.kv.validation import UNPACK_ERRORS
from engine.sansio import SECOND, Link, Nanos

WRITES, READS, WAITS, TIMED_OUT, FEED, KILL, SUBSCRIPTIONS, FIGURES = range(8)
PENDING = 126
"""Result code by which the executor says that it has received a frame and will answer it later."""
CONFIRMS, PASSED_ON, REPORTED = b"confirms", b"passed on", b"reported"
COUNTS_SUBSCRIBERS, OUTSTANDING = b"counts subscribers", b"outstanding"
OUTSTANDING_ROW = struct.Struct(f">QB{SESSION_BYTES}sQ")
"""Number, kind, session and sequence number of a frame."""
LOW_LEVEL = "the group has too low a format level"
"""Reason with which a leader rejects all frames until its group's format level has risen."""
ABANDONED_AFTER: Nanos = 3 * SECOND
"""Time after which the executor drops a gateway's blocking command or its subscriber counts, if the
gateway has stopped renewing them."""

Words: TypeAlias = Sequence[bytes]
Task: TypeAlias = tuple[int, bool, int, Sequence[Words], Sequence[tuple[int, bytes, int]] | None]
Result: TypeAlias = bytes | Sequence[bytes] | dict[str, bytes] | None
Scripts: TypeAlias = Mapping[bytes, bytes]

_FIELD_TYPES = int, int, bytes, int, tuple, dict
_packer = msgpack.Packer()


def pack_request(
    number: int, kind: int, session: bytes, sequence: int, tasks: Sequence[Task], scripts: Scripts
) -> bytes:
    packed: bytes = _packer.pack((number, kind, session, sequence, tasks, scripts))
    return packed


class Request:
    """Request frame from a gateway, decoded, with its state at the executor. Requests run in the
    order of `ticket`, which numbers them as they arrive."""

    __slots__ = (
        "answer", "awaited", "condition", "has_pops", "kind", "link", "names", "number",
        "renewed_at", "scripts", "sequence", "session", "tasks", "ticket", "words",
    )  # fmt: skip

    def __init__(self, link: Link, fields: tuple[Any, ...], now: Nanos) -> None:
        self.number: int
        self.kind: int
        self.session: bytes
        self.sequence: int
        self.tasks: Sequence[Task]
        self.scripts: Scripts
        self.number, self.kind, self.session, self.sequence, self.tasks, self.scripts = fields
        self.link, self.renewed_at, self.ticket = link, now, 0
        self.answer, self.has_pops = b"", False
        self.awaited: int | None = None
        """Type of value, such as a list or a stream, for which this blocking request is waiting;
        None if it is not waiting."""
        self.condition = b""
        """Arguments, besides the keys, that determine what a blocked command waits for. If one
        command finds nothing, the others with the same keys and condition need not be tried. Empty
        if unknown."""
        self.names: Words = ()
        """Keys on which this request is or was blocked, including their database prefix."""
        self.words: Words | None = None
        """New arguments of a blocked command, if they have changed, as when XREAD's `$` is replaced
        by an ID. The gateway must use them when it repeats the request."""

    @property
    def origin(self) -> tuple[Link, bytes]:
        """Return what the replica needs to address a reply to this request: the sender's
        connection, and an otherwise empty request message that holds the request's number."""
        return self.link, b"\x91\xcf" + self.number.to_bytes(8)

    def answer_frame(self, answer: bytes) -> bytes:
        return b"\x92\xcf%b%b" % (self.number.to_bytes(8), answer)


def unpack_request(link: Link, frame: bytes, now: Nanos) -> Request | None:
    """Decode a gateway's request frame, or return None if it is malformed. The Redis commands in it
    are checked only when they run."""
    try:
        fields = msgpack.unpackb(frame, use_list=False, raw=True, max_ext_len=0)
    except UNPACK_ERRORS:
        return None
    if type(fields) is not tuple or tuple(map(type, fields)) != _FIELD_TYPES:
        return None
    number, kind, session, sequence, tasks, scripts = fields
    if not (0 <= number < 1 << 63 and WRITES <= kind <= FIGURES and 0 <= sequence < 1 << 63):
        return None
    if scripts and (
        set(map(type, scripts.values())) != {bytes} or (tasks and PASSED_ON in scripts)
    ):
        return None
    if scripts and len(scripts.get(OUTSTANDING, b"")) % OUTSTANDING_ROW.size:
        return None
    if kind in (WRITES, WAITS, TIMED_OUT) and (len(session) != SESSION_BYTES or not sequence):
        return None
    return None if kind == WAITS and len(tasks) != 1 else Request(link, fields, now)
