"""Pending requests of a client, and the frames in which they were sent."""

from __future__ import annotations

from typing import Any

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.kv import commands
from engine.kv.commands import Answer, Command
from engine.kv.format_level import FIRST_LEVEL
from engine.kv.messages import LOCAL, READ, WRITE
from engine.sansio import NEVER, SECOND, Nanos

_SHARED = {code for code, row in commands.OPERATIONS.items() if row.level == FIRST_LEVEL}
_SHARED -= {commands.RANGE, commands.LEASES, commands.TXN}
_SHARED_READS = {code for code in _SHARED if not commands.OPERATIONS[code].is_write}
SHARED_FRAME_OPS = {
    WRITE: _SHARED - _SHARED_READS | {commands.CLASS_CALL, commands.PUT_TTL},
    READ: _SHARED_READS,
    LOCAL: _SHARED_READS,
}
"""Op codes of the requests that may be batched with others in one frame, by mode (`WRITE`, `READ`
or `LOCAL`).

Any other request is sent alone, because its response may be large.
"""
NOTHING_DONE = ": nothing was done."


class PendingRequest:
    """Pending request; `answer` or `error` is set once it is `done`."""

    __slots__ = (
        "answer",
        "command",
        "deadline",
        "done",
        "error",
        "idle_sessions",
        "mode",
        "own_frame",
        "rejection",
        "routing_key",
        "send_count",
        "session_key",
        "submitted_at",
        "timeouts",
    )  # fmt: skip
    idle_sessions: list[list[Any]]
    """The client's list of sessions that no write is using, to which this request's session is
    returned if it is abandoned. It is set when the request gets a session."""

    def __init__(
        self,
        mode: int,
        command: Command,
        now: Nanos,
        timeout: Nanos | None,
        deduplicate: bool = False,
    ) -> None:
        self.mode, self.command, self.submitted_at = mode, command, now
        self.deadline: Nanos = NEVER if timeout is None else now + timeout
        self.session_key: list[Any] | None = [b"", 0] if deduplicate else None
        """[session, sequence] of a write that the store carries out only once."""
        self.send_count = 0
        """Number of times that the request was sent, not counting attempts that were certainly not
        carried out."""
        self.timeouts = 0
        """Number of times that the request was repeated because of a probe."""
        self.rejection = ""
        """Reason of the most recent rejection."""
        self.routing_key: bytes | None = None
        """In a sharded store, the key that selects the shard for a command that names no key
        itself."""
        self.own_frame = command[0] not in SHARED_FRAME_OPS[mode]
        """True if the request must be sent alone, not batched with others, so that it cannot make
        them fail."""
        self.done = False
        self.answer: Answer = ()
        self.error: EngineError | None = None

    def abandon(self) -> None:
        """End a request whose caller no longer waits, so that it is never sent from now on. The
        next write reuses its session. Once the store has carried out that write, it refuses any
        delayed copy of this request."""
        if not self.done:
            self.done = True
            if self.session_key is not None and self.session_key[0]:
                self.idle_sessions.append(self.session_key)
                self.session_key = None

    def needs_session(self) -> bool:
        """Return whether this is a deduplicated write that has no session yet."""
        return self.session_key is not None and not self.session_key[0]

    def timeout_error(self, reachable: str, now: Nanos) -> EngineError:
        """Return the error for a deadline that has passed. `reachable` describes how many replicas
        are connected."""
        if self.rejection:
            reachable = f"{reachable}; {self.rejection}"
        waited = f"was not answered within {(now - self.submitted_at) / SECOND:.3g} s"
        if self.mode != WRITE:
            return ConnectionFailed(f"The read {waited}: {reachable}.")
        if self.send_count:
            outcome = "It may have been carried out, or may still be."
            return OutcomeUnknown(f"The write {waited}: {reachable}. {outcome}")
        return ConnectionFailed(reachable + NOTHING_DONE)


def error_of_all(requests: list[PendingRequest], error: EngineError) -> EngineError:
    """Return the error to raise for several requests that were sent together, after one has failed
    with `error`. It becomes OutcomeUnknown if any write among them may have been carried out."""
    is_sent = any(request.mode == WRITE and request.send_count for request in requests)
    if isinstance(error, OutcomeUnknown) or len(requests) == 1 or not is_sent:
        return error
    reason = str(error).removesuffix(NOTHING_DONE).removesuffix(".")
    return OutcomeUnknown(f"{reason}. Other writes of this call may have been carried out.")


def all_done(requests: list[PendingRequest]) -> bool:
    for request in requests:  # noqa: SIM110  # a generator is slower
        if not request.done:
            return False
    return True


def earliest_deadline(requests: list[PendingRequest], latest: Nanos) -> Nanos:
    """Return the first deadline of the requests that are not done, or `latest` if that is
    earlier."""
    for request in requests:
        if request.deadline < latest and not request.done:
            latest = request.deadline
    return latest


class InFlightFrame:
    """Batch of requests that was sent to the server at `address` and is not answered yet. It is
    overdue from `overdue_at` on, and a probe follows it at `follow_at` (`engine.kv.client.probes`).

    `stale` is set once its requests were queued again. A late response still counts.
    """

    __slots__ = (
        "address", "follow_at", "is_forwarded", "overdue_at", "requests", "sent_at", "size", "stale"
    )  # fmt: skip

    def __init__(
        self,
        address: str,
        sent_at: Nanos,
        timeout: Nanos,
        requests: list[PendingRequest],
        size: int,
    ) -> None:
        self.address, self.sent_at, self.requests = address, sent_at, requests
        self.overdue_at: Nanos = sent_at + timeout
        self.follow_at: Nanos = self.overdue_at + SECOND // 10
        self.size = size
        self.stale = self.is_forwarded = False

    @property
    def is_for_leader(self) -> bool:
        """Return whether only the leader itself can answer this frame."""
        return not self.is_forwarded and self.requests[0].mode != LOCAL
