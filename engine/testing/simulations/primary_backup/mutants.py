"""Mutants for the primary/backup store: the classic mistakes, each as a small patch."""

from __future__ import annotations

from typing import Any

from engine.labs.primary_backup.client import StoreCall
from engine.labs.primary_backup.key_table import KeyTable
from engine.labs.primary_backup.messages import GET, CopyChunk, Forward, ForwardAck, Operation
from engine.labs.primary_backup.store_server import StoreServer
from engine.labs.sessions import NEW, SessionTable
from engine.labs.views.messages import NO_SERVER, Ping, View
from engine.labs.views.view_service import ViewService
from engine.sansio import Link, Nanos, Send
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()


@MUTANTS.patch(StoreServer, "_handle_request")
def split_brain_gets(original: Any, self: StoreServer, link: Link, operation: Operation) -> None:
    """Serve a get from the primary's local state, without forwarding it to the backup."""
    new = self.key_table.sessions.classify(operation.client, operation.sequence) == NEW
    if self.primary and operation.verb == GET and new:
        self._sends.append(Send(link, self.key_table.apply(operation)))
        self.key_table.applied_count -= 1
    else:
        original(self, link, operation)


@MUTANTS.patch(StoreServer, "_replicate")
def split_brain_alone(original: Any, self: StoreServer, now: Nanos) -> None:
    """Let the primary treat a backup that does not respond as dead."""
    retry_due = self._queue.retry_at is not None and now >= self._queue.retry_at
    if retry_due and self._current_chunk is None and self.view.backup != NO_SERVER:
        self._apply_acknowledged(len(self._queue))
    original(self, now)


@MUTANTS.patch(StoreServer, "_replicate")
def response_before_acknowledgement(original: Any, self: StoreServer, now: Nanos) -> None:
    """Respond as soon as the operation is forwarded."""
    original(self, now)
    if self._current_chunk is None and self.acknowledged_view == self.view.number:
        self._apply_acknowledged(len(self._queue))


@MUTANTS.patch(ViewService, "_advance")
def incomplete_backup_promoted(original: Any, self: ViewService, now: Nanos) -> None:
    """Promote a backup that may lack the data; neither the view service nor the backup checks
    it."""
    self.ready_backup = True
    original(self, now)


@MUTANTS.patch(StoreServer, "_replicate")
def transfer_races_with_forward(original: Any, self: StoreServer, now: Nanos) -> None:
    """Let the primary apply operations while it transfers its state to the backup, without
    including them in the transfer."""
    if self._current_chunk is not None and self.acknowledged_view == self.view.number:
        self._apply_acknowledged(len(self._queue))
        self._current_chunk = self._current_chunk._replace(
            applied_count=self.key_table.applied_count
        )
    original(self, now)


@MUTANTS.patch(KeyTable, "import_chunk")
def sessions_not_transferred(original: Any, self: KeyTable, chunk: CopyChunk) -> None:
    """Omit the duplicate-request table when the state is transferred to a new backup."""
    original(self, chunk._replace(sessions=()))


@MUTANTS.patch(ViewService, "_advance")
def view_without_acknowledgement(original: Any, self: ViewService, now: Nanos) -> None:
    """Change the view even if its primary has not acknowledged it."""
    self.acknowledged = self.ready_backup = True
    original(self, now)


@MUTANTS.patch(ViewService, "_on_ping")
def restart_ignored(original: Any, self: ViewService, now: Nanos, ping: Ping) -> None:
    """Treat a restarted server as the same incarnation."""
    self._incarnations[ping.server] = ping.incarnation
    original(self, now, ping)
    self._crashed.clear()


@MUTANTS.patch(
    StoreServer,
    "_enter_view",
    "incomplete_backup_promoted",
    "view_without_acknowledgement",
    "restart_ignored",
)
def _claim_data(original: Any, self: StoreServer, view: View) -> None:
    self.complete_view = self.complete_view or 1
    original(self, view)


@MUTANTS.patch(StoreServer, "_apply_forwarded")
def forward_of_any_view_accepted(
    original: Any, self: StoreServer, link: Link, forward: Forward
) -> None:
    """Accept forwarded operations of any view and in any role."""
    if self.complete_view:
        for operation in forward.operations:
            if self.key_table.sessions.classify(operation.client, operation.sequence) == NEW:
                self.key_table.apply(operation)
        last = forward.first + len(forward.operations) - 1
        self._sends.append(Send(link, ForwardAck(forward.view, last)))


@MUTANTS.patch(StoreServer, "_is_serving")
def served_before_acknowledgement(_: object, self: StoreServer) -> bool:
    """Serve before the view service has recorded the primary's acknowledgement."""
    return self.primary


@MUTANTS.patch(SessionTable, "classify")
def duplicate_request_executed(*_: object) -> str:
    """Execute repeated requests again."""
    return NEW


@MUTANTS.patch(StoreCall, "send_request")
def retry_with_new_sequence_number(original: Any, self: StoreCall, now: Nanos) -> None:
    """Give a retried request a new sequence number."""
    if self._is_retry:
        client, sequence = self.client_state.request_ids.next()
        self.operation = self.operation._replace(client=client, sequence=sequence)
    original(self, now)
