"""Frames of mode `EXECUTE`, which gateways send to the executor, and their answers. Grammar, in
msgpack::

    frame   = [number, kind, session, sequence, [task, …], {digest: script, note: bytes, …}]
    task    = [database, resp3, slot, [[word, …], …], watched]
    watched = nil | [[database, key, mod], …]     nil: a single command, without MULTI
    answers = [number, [OK, [result, …], pops?]] | [number, [PENDING, words|nil] | failure]
    pops    = [[position of a result, database, [[word, …], …]], …]
    result  = reply | [reply, …] | key:{"key": key} | nil

A task is atomic. Its result is an encoded reply; one for each command of a transaction; the key
that shows to which shard a task without keys belongs; or nil if the task was not run, because the
batch was full. The tasks after such a one were not run either. Scripts are called by their digest.

Session, sequence and failures are those of `engine.kv.commands`. So a frame runs at most once, and
a repeated one gets the same results. The kinds are:

* `WRITES`: the results are recorded in the log, together with the effects.
* `READS`, without a session: nothing is written.
* `WAITS`: one blocking command, which is answered when it finds something. The gateway repeats the
  frame as long as it waits, and gets PENDING, with the words to use from then on if they have
  changed. It ends the wait by sending the same sequence as `TIMED_OUT`, or as `WRITES` without a
  task. That uses up the sequence, so no late copy of the frame can take an element.
* `FEED`: `sequence` is 1 + the index of a log entry, or 0 for the latest one. The answer is
  [OK, [index, complete, [[channel, message], …], reported]] with the messages after that entry and
  up to `index`. It waits until there are some, or until the frame is repeated. `reported`, which
  0.3 does not send, is false if the leader lacks the report that the note `REPORTED` names.
* `KILL` ends a slow script. The answer is [OK, [whether there was one]].
* `SUBSCRIPTIONS` has [whether it is a pattern, name, subscribers] in place of each task: all that
  the gateway has, from `sequence` 1 on, and then the changes. The answer is [OK, [whether the
  leader has all reports up to this one]].
* `FIGURES`: the answer is [OK, [bytes, [[keys, keys that expire], … of each database]]].

Notes stand among the scripts, where 0.3 ignores them:

* `CONFIRMS`: the gateway will confirm the answer, so the executor lists its pops (`deliveries`).
* `PASSED_ON`, in a frame without tasks, has a byte for each pop in the answer to the sequence
  before. Those with 0, or without a byte, are undone. Without this note, a frame confirms all.
* `REPORTED` is the sequence of the gateway's last `SUBSCRIPTIONS`, big-endian.
* `COUNTS_SUBSCRIBERS`: a new leader rejects the frame until the gateways have had time to report.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import msgpack  # type: ignore[import-untyped]

from engine.kv.commands import SESSION_BYTES
from engine.kv.validation import UNPACK_ERRORS
from engine.sansio import SECOND, Link, Nanos

WRITES, READS, WAITS, TIMED_OUT, FEED, KILL, SUBSCRIPTIONS, FIGURES = range(8)
PENDING = 126
"""Result code of a frame that the executor has, and will answer later."""
CONFIRMS, PASSED_ON, REPORTED = b"confirms", b"passed on", b"reported"
COUNTS_SUBSCRIBERS = b"counts subscribers"
ABANDONED_AFTER: Nanos = 3 * SECOND
"""Time after which the executor forgets a frame that the gateway has not repeated."""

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
    """A frame at the executor. Requests are run in the order of their `ticket`."""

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
        """Kind of container for which it waits now."""
        self.condition = b""
        """Equal for waiters that all find nothing if one of them does; empty if unknown."""
        self.names: Words = ()
        """Names of the keys for which it waits or has waited."""
        self.words: Words | None = None
        """Words of a waiting command that the gateway has to use from now on."""

    @property
    def origin(self) -> tuple[Link, bytes]:
        """Return the sender's link, and a stub frame with only the number that a reply needs."""
        return self.link, b"\x91\xcf" + self.number.to_bytes(8)

    def answer_frame(self, answer: bytes) -> bytes:
        return b"\x92\xcf%b%b" % (self.number.to_bytes(8), answer)


def unpack_request(link: Link, frame: bytes, now: Nanos) -> Request | None:
    """Decode a frame, or return None if it is malformed. Its tasks are checked as they run."""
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
    if kind in (WRITES, WAITS, TIMED_OUT) and (len(session) != SESSION_BYTES or not sequence):
        return None
    return None if kind == WAITS and len(tasks) != 1 else Request(link, fields, now)
