"""Request messages (frames) with Redis commands that a gateway has sent to a shard's leader, and
that are not answered yet. `engine.redis.executor.requests` defines their format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv.commands import OK
from engine.kv.messages import EXECUTE
from engine.redis.executor.requests import (
    FEED,
    FIGURES,
    PENDING,
    TIMED_OUT,
    WAITS,
    WRITES,
    Scripts,
    Task,
    pack_request,
)
from engine.redis.store.forwarder import Forwarder
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT, InFlightFrame, Route
from engine.sansio import NEVER, SECOND, Nanos

NO_SESSION = b"", 0
FIGURES_TIMEOUT: Nanos = SECOND // 2
"""Time for which INFO waits for a group's key counts. It is short because client libraries send
INFO before they use a new connection."""
PAUSE_MAX: Nanos = 2 * SECOND
"""Longest time without a renewal, as when this process is paused, after which the gateway still
trusts an answer with popped elements, as from LPOP. After a longer one, the leader may have put the
elements back for lack of a confirmation, so the request is sent again."""
TIMEOUT_GRACE: Nanos = SECOND // 2
"""Time past its own timeout after which a blocking command ends even though no leader can be
reached."""


class TaskFrame(InFlightFrame):
    """In-flight request from a gateway to the executor at a leader. `kind` is one of the kinds in
    `engine.redis.executor.requests`, and `session` is (session ID, sequence number).

    `on_done` is called with the frame once its `answer` is set, or with an error reply if no answer
    came in time. A blocking command waits until `timeout_at`, even while there is no leader.
    """

    __slots__ = (
        "_forwarder", "_on_done", "_seen_at", "_was_paused", "answer", "kind", "scripts", "session",
        "tasks", "timeout_at",
    )  # fmt: skip

    def __init__(
        self,
        forwarder: Forwarder,
        route: Route,
        kind: int,
        session: tuple[bytes, int],
        tasks: Sequence[Task],
        scripts: Scripts,
        on_done: Callable[[TaskFrame, bytes, Nanos], None],
    ) -> None:
        number = forwarder.next_number(route)
        frame = pack_request(number, kind, *session, tasks, scripts)
        super().__init__(route, number, EXECUTE, frame, bool(session[0]))
        self.kind, self.session, self.tasks, self._on_done = kind, session, tasks, on_done
        self.may_wait, self.timeout_at = kind in (WAITS, FEED), NEVER
        self.scripts, self._forwarder = scripts, forwarder
        self._seen_at, self._was_paused = NEVER, False
        self.answer: Sequence[Any] = ()

    @property
    def ends_request(self) -> bool:
        return self.kind == WRITES and not self.tasks

    @property
    def resend_at(self) -> Nanos:
        return self.timeout_at if self.kind == WAITS else NEVER

    @property
    def outstanding(self) -> tuple[int, int, bytes, int]:
        return self.number, self.kind, *self.session

    def first_deadline(self, now: Nanos) -> Nanos:
        if self.kind != WAITS:
            return now + (FIGURES_TIMEOUT if self.kind == FIGURES else FRAME_TIMEOUT)
        return min(max(now, self.timeout_at) + FRAME_TIMEOUT, NEVER)

    def on_unreachable(self, now: Nanos) -> None:
        if self.kind == TIMED_OUT and now >= self.timeout_at + TIMEOUT_GRACE:
            self.deadline = now

    def cancel(self, now: Nanos) -> None:
        """Turn a blocking command's frame into one that cancels the wait without running the
        command. The caller must send the frame again."""
        self._rewrite(WRITES, ())
        self.deadline = min(self.deadline, now + FRAME_TIMEOUT)

    def set_notes(self, notes: Scripts) -> None:
        """Replace the optional fields, such as `REPORTED`, of a frame that carries no Redis
        commands. The new values apply from the next time that the frame is sent."""
        self.frame = pack_request(self.number, self.kind, *self.session, (), notes)

    def _rewrite(self, kind: int, tasks: Sequence[Task]) -> None:
        self.kind, self.tasks, self.may_wait = kind, tasks, kind == WAITS
        self.frame = pack_request(self.number, kind, *self.session, tasks, self.scripts)

    def _note_pause(self, now: Nanos) -> None:
        self._was_paused |= now - self._seen_at > PAUSE_MAX
        self._seen_at = now

    def on_alive(self, now: Nanos, *, is_renewed: bool) -> None:
        if self.kind != FIGURES:
            self.heard_at = now
        if is_renewed:
            self._note_pause(now)

    def refresh(self, now: Nanos) -> Nanos:
        self._note_pause(now)
        if now >= self.resend_at:
            self._rewrite(TIMED_OUT, self.tasks)
        return self.next_probe_at(now)

    def on_response(self, response: bytes, now: Nanos) -> bool:
        _, self.answer = msgpack.unpackb(response, use_list=False)
        self._note_pause(now)
        # After a pause of this process, the leader may have put the popped elements back. Send the
        # frame again to find out.
        if self._was_paused and self.answer[0] == OK and len(self.answer) > 2:
            self._was_paused, self.deadline = False, max(self.deadline, now + FRAME_TIMEOUT)
            if self.retry_at:
                self._forwarder.retry(self, now)
            return False
        if self.answer[0] != PENDING:
            return True
        self.deadline = max(self.deadline, now + FRAME_TIMEOUT)
        if self.kind == WAITS and self.answer[1] is not None:
            database, resp3, slot, _, watched = self.tasks[0]
            self._rewrite(WAITS, [(database, resp3, slot, [self.answer[1]], watched)])
        self.may_wait = True
        if self.kind == WAITS and self.retry_at and self.target:
            self._forwarder.probe_later(self, now)
        return False

    def finish(self, error: bytes, now: Nanos) -> None:
        self._on_done(self, error, now)

    @property
    def results(self) -> Sequence[Any] | None:
        """Return the list of results in the leader's answer; None if there is no answer yet, or if
        it reports a failure."""
        return self.answer[1] if self.answer and self.answer[0] == OK else None
