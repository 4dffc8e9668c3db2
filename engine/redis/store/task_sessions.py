"""Sessions for the frames that a gateway sends to one shard's executor, and the confirmation of
popped elements.

An answer that contains popped elements (`engine.redis.executor.deliveries`) is confirmed by the
next frame of its session that reaches the log. Under load, that is simply the next frame of writes.
That frame skips one sequence number. The skipped number is reserved for an empty frame, which is
sent to confirm the answer if no other frame has done so in time.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial

from engine.kv import commands
from engine.redis.executor.requests import OUTSTANDING, OUTSTANDING_ROW, PASSED_ON, WRITES
from engine.redis.store.in_flight_frame import RENEW_AFTER
from engine.redis.store.jobs import Job
from engine.redis.store.store_part import StorePart
from engine.redis.store.task_frames import TaskFrame
from engine.sansio import NEVER, SECOND, Nanos

CONFIRM_AFTER: Nanos = SECOND // 20
"""Time for which the confirmation of a pop waits to travel with another frame, before it is sent
alone. If this gateway dies during that time, the popped element is delivered twice."""


class _Answer:
    """Answer from a leader that contains popped elements, as from LPOP. The gateway has yet to
    confirm that they reached their clients. `jobs` are the commands that popped them."""

    __slots__ = ("answered_at", "jobs", "renew_at", "sequence", "session")

    def __init__(self, frame: TaskFrame, jobs: Sequence[Job], now: Nanos) -> None:
        self.session, self.sequence = frame.session
        self.jobs, self.answered_at, self.renew_at = jobs, now, now + RENEW_AFTER


class TaskSessions:
    """Pool of the sessions that a gateway uses for one shard. It also confirms to the leader which
    popped elements have reached their clients. It implements `engine.redis.store.forwarder.Sender`.
    """

    def __init__(self, part: StorePart) -> None:
        self._part, self._forwarder = part, part.forwarder
        self._free: list[tuple[bytes, int, Nanos]] = []
        """Unused sessions, each with its last sequence and the time of that request."""
        self._unwritten: list[_Answer] = []
        """Answers with popped elements whose replies may not have been written to the clients'
        sockets yet."""
        self._owed: dict[bytes, tuple[int, bytes | None, Nanos]] = {}
        """Reports of which popped elements have reached their clients, by session, that the gateway
        still has to send to the leader as requests without commands. Each is (sequence number, one
        byte per pop that is 0 if it must be undone or None if none must, time at which to send it).
        """
        self._owed_in_flight = 0
        self._check_at: Nanos = NEVER

    @property
    def owes_confirmations(self) -> bool:
        """Return whether this gateway still has to report to the leader whether some popped
        elements have reached their clients."""
        return bool(self._unwritten or self._owed or self._owed_in_flight)

    def take(self, now: Nanos) -> tuple[bytes, int]:
        """Take a session from the pool, or create one, and return it with the sequence number for
        its next frame."""
        if self._unwritten:
            self._check_answers(now)
        if self._free:
            session, sequence, used_at = self._free.pop()
            if now - used_at <= self._part.buffer.session_idle_max * SECOND:
                return session, sequence + 1
            self._free.clear()  # the others are older
        return commands.new_session(self._part.time, os.urandom(8)), 1

    def forget_free(self) -> None:
        """Discard the pooled sessions, because the store has expired them. New sessions are used
        from now on."""
        self._free.clear()

    def on_answered(self, frame: TaskFrame, pops: Sequence[Job], now: Nanos) -> None:
        """Handle the answer to a request (`frame`) by returning its session to the pool of unused
        sessions. If the request has commands that popped elements (`pops`), keep the session until
        it is known whether their replies were written to the clients."""
        self._owed.pop(frame.session[0], None)
        if pops:
            self._unwritten.append(_Answer(frame, pops, now))
            self._check_soon(now + CONFIRM_AFTER // 4)
        else:
            self._free.append((*frame.session, now))

    def on_lost(self, frame: TaskFrame, now: Nanos) -> None:
        """End the session of a frame that was never answered, by scheduling an empty frame with the
        next sequence number. After that, no delayed copy of the lost frame can run, and any
        elements that it has popped are put back."""
        self._owe(frame.session[0], frame.session[1] + 1, b"", now)

    def _owe(self, session: bytes, sequence: int, passed_on: bytes | None, at: Nanos) -> None:
        self._owed[session] = sequence, passed_on, at
        self._check_soon(at)

    def _check_soon(self, at: Nanos) -> None:
        if at < self._check_at:
            self._check_at = at
            self._forwarder.wake(self)

    def _check_answers(self, now: Nanos) -> None:
        answers, self._unwritten = self._unwritten, []
        for answer in answers:
            session, sequence = answer.session, answer.sequence
            fates = [job.was_passed_on() for job in answer.jobs]
            if all(fates):
                self._free.append((session, sequence + 1, now))
                self._owe(session, sequence + 1, None, answer.answered_at + CONFIRM_AFTER)
            elif None not in fates:
                self._owe(session, sequence + 1, bytes(map(bool, fates)), now)
            else:
                self._unwritten.append(answer)
                self._check_soon(now + CONFIRM_AFTER)
                if now >= answer.renew_at:  # a client reads slowly, and the leader has to wait
                    answer.renew_at = now + RENEW_AFTER
                    self._send(session, sequence, None, now, is_needed=False)

    def due_at(self, now: Nanos) -> Nanos:
        return self._check_at

    def send_due(self, now: Nanos) -> None:
        self._check_at = NEVER
        self._check_answers(now)
        for session, (sequence, passed_on, at) in list(self._owed.items()):
            if at <= now:
                del self._owed[session]
                self._send(session, sequence, passed_on, now, is_needed=True)
            else:
                self._check_soon(max(at, now + CONFIRM_AFTER // 4))

    def _send(
        self, session: bytes, sequence: int, passed_on: bytes | None, now: Nanos, *, is_needed: bool
    ) -> None:
        forwarder, route = self._forwarder, self._part.route
        notes = {} if passed_on is None else {PASSED_ON: passed_on}
        if not is_needed:  # a renewal, which would otherwise fetch the stored answer again
            notes[OUTSTANDING] = OUTSTANDING_ROW.pack(0, WRITES, session, sequence)
        on_done = partial(self._on_done, passed_on, is_needed)
        frame = TaskFrame(forwarder, route, WRITES, (session, sequence), (), notes, on_done)
        forwarder.add(frame, now)
        if is_needed:
            self._owed_in_flight += 1

    def _on_done(
        self, passed_on: bytes | None, is_needed: bool, frame: TaskFrame, error: bytes, now: Nanos
    ) -> None:
        if is_needed:
            self._owed_in_flight -= 1
        if error and is_needed and frame.session[0] not in self._owed:
            self._owe(*frame.session, passed_on, now + CONFIRM_AFTER)
