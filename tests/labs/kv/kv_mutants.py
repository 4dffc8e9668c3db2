"""Mutants for the KV labs' tests: those of the store's simulation and the Raft labs, and more.

`SERVER_BUGS` are bugs of replicas (`kv_mutant_server`), `CLERK_BUGS` of clients.
"""

from __future__ import annotations

from typing import Any

from labs.raft.raft_mutants import CORE_BUGS, PROCESS_BUGS

from engine.kv.client.core import ClientCore
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.messages import LOCAL, READ, Watch
from engine.kv.server import request_handler
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.sessions import SessionTable
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND
from engine.testing.simulations.kv.mutants import MUTANTS
from engine.testing.simulator.mutation import Patch


def _keep_responses(original: Any) -> Any:
    """Store the responses to reads like those to writes."""
    kept: list[Any] = []

    def answer(self: KvRequestHandler, what: str, part: Any, answers: list[bytes]) -> Any:
        kept.extend(answers)
        return original(self, what, part, answers)

    return answer


def _discard_snapshot(_: Any) -> Any:
    """Read a snapshot without changing the state."""
    return lambda self, found: list(found) and None


def _add_session_data(original: Any) -> Any:
    """Add unnecessary data to each session."""

    def keep(
        self: SessionTable, session: bytes, sequence: int, time: int, answer: bytes, *of: Any
    ) -> None:
        original(self, session, sequence, time, answer + b"." * 200, *of)

    return keep


def _register_watch_once(original: Any) -> Any:
    """Register a watch once and never retry."""
    sent: set[int] = set()

    def send(self: ClientCore, server: str, message: Any) -> None:
        if type(message) is Watch:
            if message.number in sent:
                return
            sent.add(message.number)
        original(self, server, message)

    return send


def _read_locally(original: Any) -> Any:
    """Read from any replica without a consistency check."""

    def add_request(self: ClientCore, request: PendingRequest) -> None:
        request.mode = LOCAL if request.mode == READ else request.mode
        original(self, request)

    return add_request


def _forget_send_count(original: Any) -> Any:
    """Forget in a client that it has sent a request before."""

    def end(self: ClientCore, ticket: PendingRequest) -> None:
        original(self, ticket)
        ticket.send_count = min(ticket.send_count, 1)

    return end


def _pause_after_response(original: Any) -> Any:
    """Wait for half a heartbeat interval before the next request."""

    def end(self: ClientCore, request: PendingRequest) -> None:
        original(self, request)
        self._backoff_until = self.now + SECOND // 20

    return end


def _back_off_for_long(original: Any) -> Any:
    """Wait for five seconds before a retry of a request that has waited for nearly one."""

    def retry(self: ClientCore, frame: Any, *, maybe_executed: bool) -> None:
        original(self, frame, maybe_executed=maybe_executed)
        if self.now - frame.requests[0].submitted_at > 0.8 * SECOND:
            self._backoff_until = self.now + 5 * SECOND

    return retry


_CLERKS = (
    "retry_with_new_sequence_number",
    "session_ends_with_connection",
    "timeout_reported_as_failure",
)
CLERK_BUGS: dict[str, tuple[Patch, ...]] = {name: MUTANTS[name] for name in _CLERKS} | {
    "reads_locally": (Patch(ClientCore, "add_request", _read_locally),),
    "watches_once": (Patch(ClientCore, "_send", _register_watch_once),),
    "send_count_forgotten": (Patch(ClientCore, "_finish", _forget_send_count),),
    "pause_after_response": (Patch(ClientCore, "_finish", _pause_after_response),),
    "long_backoff": (Patch(ClientCore, "_retry", _back_off_for_long),),
}
SERVER_BUGS: dict[str, tuple[Patch, ...]] = {
    **CORE_BUGS,
    "waiters_not_woken": PROCESS_BUGS["waiters_not_woken"],
    "entry_term_ignored": PROCESS_BUGS["entry_term_ignored"],
    **{name: bug for name, bug in MUTANTS.items() if name not in CLERK_BUGS},
    "unknown_reported_as_failed": MUTANTS["deposed_leader_reports_failure"],
    "responses_kept": (Patch(KvRequestHandler, "_answer", _keep_responses),),
    "state_not_loaded": (Patch(KvStateMachine, "restore", _discard_snapshot),),
    "responses_in_one_message": (
        Patch(request_handler, "ANSWER_BYTES_MAX", lambda _: 1 << 40),
        Patch(request_handler, "ITERATION_ANSWER_BYTES", lambda _: 1 << 40),
    ),
    "large_sessions": (Patch(SessionTable, "record", _add_session_data),),
}
