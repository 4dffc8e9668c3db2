"""Session table: it stores the last answer of each client session, so that a retried request is not
carried out again (Ongaro, "Consensus: Bridging Theory and Practice", section 6.3).

A session id begins with the replicated time of its creation, its birth. The *horizon* is a time
that only increases. A session that was created and last used before the horizon has expired: its
requests are rejected whether or not it still has a row, so rows may be removed at any time after
that. An unknown session with a later birth is new. So a row is needed until the horizon has passed
the session's birth, even if the client has ended the session.

Expired rows are removed by a sweep that examines a few rows for every entry.

Invariants, which `SessionTable.check` asserts: each row is in the sweep once, `bytes` is the size
of all ids and rows, and no row was last used before the birth of its session.

Grammar of a row, little-endian; a single bytes object, as the records of `key_table`::

    row = last:u64 used:u64 answer

The highest bit of `last` (`ENDED`) marks an ended session. Worked example: the answer [OK, 7, 1]
to request 3, at time 9::

    03 00 00 00 00 00 00 00  09 00 00 00 00 00 00 00  93 00 07 01
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable

from engine.kernels.kv_put import remove_expired_rows
from engine.sansio import SECOND, Nanos

BIRTH_AHEAD_MAX: Nanos = 60 * SECOND
"""How far the creation time in a new session id may lie ahead of this state's time. Some slack is
needed, since the client may have got the time from a replica that was ahead."""
SWEEP_ROWS = 4
"""Number of sessions that are checked for expiry with each log entry."""
SWEEP_ROWS_NEW_SESSION = 2
"""Number of sessions that are checked for expiry whenever a new session starts, so that expired
ones cannot fill the table and keep new ones out."""

ROW_HEAD = struct.Struct("<QQ")
ROW_HEAD_BYTES = 16
ENDED = 1 << 63

NEW, REPEATED, STALE, EXPIRED, FULL = "new", "repeated", "late", "expired", "full"


def session_birth(session: bytes) -> Nanos:
    return int.from_bytes(session[:8], "big")


class SessionTable:
    """Client sessions with their last answers, which detect a duplicate request.

    The same sequence of calls gives the same table on every replica."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.sweep_order: deque[bytes] = deque()
        """Ids of all stored sessions, in the order in which they are checked for expiry."""
        self.horizon: Nanos = 0
        self.bytes = 0
        """Size of session ids and rows."""

    def advance_time(self, time: Nanos, retention: Nanos) -> None:
        """Advance to the `time` of a new log entry: sessions unused for longer than `retention`
        expire, and a few expired ones are removed."""
        if time - retention > self.horizon:
            self.horizon = time - retention
        self.bytes -= remove_expired_rows(self.sweep_order, self.rows, self.horizon, SWEEP_ROWS)

    def classify(self, session: bytes, sequence: int, time: Nanos, sessions_max: int) -> str:
        """Classify a request as `NEW`, `REPEATED` (a duplicate request), `STALE` (older than the
        last one), `EXPIRED`, or `FULL` if there are `sessions_max` sessions."""
        found = self.peek(session, sequence, time)
        if found != NEW or session in self.rows:
            return found
        count = SWEEP_ROWS_NEW_SESSION
        self.bytes -= remove_expired_rows(self.sweep_order, self.rows, self.horizon, count)
        return NEW if len(self.rows) < sessions_max else FULL

    def peek(self, session: bytes, sequence: int, time: Nanos) -> str:
        """Classify a request as `NEW`, `REPEATED`, `STALE` or `EXPIRED`. Unlike `classify`, this
        changes nothing, and ignores the limit on the number of sessions."""
        row = self.rows.get(session)
        if row is None:
            is_valid = self.horizon <= session_birth(session) <= time + BIRTH_AHEAD_MAX
            return NEW if is_valid else EXPIRED
        last_sequence, last_used = ROW_HEAD.unpack_from(row)
        if last_used < self.horizon:
            return EXPIRED
        ended = last_sequence >= ENDED
        last_sequence &= ENDED - 1
        if sequence == last_sequence:
            return REPEATED
        if sequence < last_sequence:
            return STALE
        return EXPIRED if ended else NEW

    def answer(self, session: bytes) -> bytes:
        """Return the answer to the last request of a session."""
        return self.rows[session][ROW_HEAD_BYTES:]

    def record(self, session: bytes, sequence: int, time: Nanos, answer: bytes, ends: bool) -> None:
        """Store the answer to a new request, also if it is an error, so that a retry gets the same
        answer. If `ends` is set, the request has ended its session."""
        old_row = self.rows.get(session)
        birth = session_birth(session)
        if old_row is None:
            self.sweep_order.append(session)
            self.bytes += len(session)
        else:
            self.bytes -= len(old_row)
        # Backdate the row to the session's birth, so that it expires as early as is safe.
        if ends:
            sequence, time = sequence | ENDED, birth
        row = ROW_HEAD.pack(sequence, max(time, birth)) + answer
        self.rows[session] = row
        self.bytes += len(row)

    def restore(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Replace all sessions by these pairs of (session id, encoded row), whose order becomes
        `sweep_order`. The caller sets `horizon`."""
        self.rows, self.sweep_order, self.bytes = {}, deque(), 0
        self.extend(rows)

    def copy_sessions(self, other: SessionTable) -> None:
        """Replace all sessions by copies of those in `other`."""
        self.horizon, self.bytes = other.horizon, other.bytes
        self.rows, self.sweep_order = other.rows.copy(), other.sweep_order.copy()

    def extend(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add sessions that were read from a snapshot, each as (session id, encoded row)."""
        added = dict(rows)
        self.rows |= added
        self.sweep_order.extend(added)
        self.bytes += sum(map(len, added)) + sum(map(len, added.values()))

    def check(self) -> None:
        """Assert the invariants."""
        rows = self.rows
        assert sorted(self.sweep_order) == sorted(rows), "the sweep differs from the sessions"
        size = sum(map(len, rows)) + sum(map(len, rows.values()))
        assert self.bytes == size, "the size of the sessions is wrong"
        for session, row in rows.items():
            assert ROW_HEAD.unpack_from(row)[1] >= session_birth(session), "used before its birth"
