"""Mutants for the key/value store: the classic mistakes of replicated stores, each as a small
patch.

The invariant checker finds them. Two are taken from `engine.testing.simulations.raft.mutants`. They
break Raft's read index, and this simulation shows that clients then get stale reads.
"""

from __future__ import annotations

from typing import Any, cast

import msgpack  # type: ignore[import-untyped]

from engine.errors import ConnectionFailed
from engine.kv import commands
from engine.kv.client.core import ClientCore
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.watches.watch import Event, WatchState
from engine.kv.messages import Watch, WatchEvents
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.server.watchers import Watchers
from engine.kv.state import state_machine
from engine.kv.state.event_history import EventHistory
from engine.kv.state.key_table import KeyTable, SnapshotIterator
from engine.kv.state.leases import LeaseTable
from engine.kv.state.sessions import NEW, REPEATED, STALE, SessionTable
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import StoreState
from engine.raft.messages import Appended
from engine.raft.read_probes import ReadProbes
from engine.replica.request_handler import RequestHandler
from engine.replica.server import RaftServer
from engine.sansio import Link, Nanos
from engine.storage.entries import Entry
from engine.testing.simulations.raft.mutants import MUTANTS as RAFT_MUTANTS
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable(
    {name: RAFT_MUTANTS[name] for name in ("read_without_quorum", "read_confirmed_by_old_round")}
)

# --- duplicate requests --------------------------------------------------------------------------


@MUTANTS.patch(KvStateMachine, "restore")
def snapshot_without_sessions(original: Any, self: KvStateMachine, chunks: Any) -> None:
    """Omit the duplicate-request table from snapshots."""
    original(self, chunks)
    self.sessions.restore(())


@MUTANTS.patch(KvStateMachine, "replace_state")
def old_sessions_kept_after_snapshot(
    original: Any, self: KvStateMachine, other: KvStateMachine
) -> None:
    """Keep a replica's old sessions when it loads a snapshot."""
    before = self.sessions.rows
    original(self, other)
    self.sessions.restore({**before, **self.sessions.rows}.items())


@MUTANTS.patch(SessionTable, "classify")
def duplicate_request_executed(original: Any, *arguments: Any) -> Any:
    """Execute repeated requests again."""
    verdict = original(*arguments)
    return NEW if verdict == REPEATED else verdict


@MUTANTS.patch(SessionTable, "classify")
def delayed_request_executed(original: Any, *arguments: Any) -> Any:
    """Execute a delayed request after later ones of its session."""
    verdict = original(*arguments)
    return NEW if verdict == STALE else verdict


@MUTANTS.patch(SessionTable, "record")
def failed_compare_not_recorded(original: Any, *arguments: Any) -> None:
    """Leave the result of a failed compare out of the duplicate-request table."""
    _table, _session, _sequence, _time, response, *_ = arguments
    if response[1] != 1:
        original(*arguments)


@MUTANTS.patch(ClientCore, "_pack_request")
def retry_with_new_sequence_number(original: Any, self: ClientCore, request: PendingRequest) -> Any:
    """Give a retried request a new sequence number."""
    if request.session_key is not None and request.send_count:
        request.session_key = [b"", 0]
    return original(self, request)


@MUTANTS.patch(ClientCore, "_on_link_change")
def session_ends_with_connection(original: Any, self: ClientCore, link: Link, up: bool) -> None:
    """End a session when its connection breaks."""
    if not up:
        for batch in self._in_flight.values():
            for request in batch.requests:
                if batch.address == link.principal and request.session_key is not None:
                    request.session_key = [b"", 0]
    original(self, link, up)


# --- responses -----------------------------------------------------------------------------------


@MUTANTS.patch(KvRequestHandler, "add_requests")
def read_on_any_replica(original: Any, self: KvRequestHandler, batch: Any) -> None:
    """Serve reads on any replica from its local state."""
    original(self, batch)
    reads, self._pending_reads = self._pending_reads, []
    self._answer("read_requests", reads, [self.state_machine.read(batch) for _, batch in reads])


@MUTANTS.patch(KvRequestHandler, "add_requests")
def leader_reads_without_read_index(original: Any, self: KvRequestHandler, batch: Any) -> None:
    """Serve reads on a leader without confirming its leadership."""
    if self._is_leader:
        read_on_any_replica(original, self, batch)
    else:
        original(self, batch)


@MUTANTS.patch(ReadProbes, "result")
def probe_without_quorum(original: Any, self: ReadProbes) -> Any:
    """Let a leader serve reads without waiting for its followers to confirm that it still leads."""
    self._answered += sorted(self._unanswered)
    return original(self)


@MUTANTS.patch(RequestHandler, "on_batch_appended")
def response_before_commit(original: Any, self: KvRequestHandler, result: Any, batch: Any) -> None:
    """Respond to a put or an append once it is in the leader's log."""
    original(self, result, batch)
    if not isinstance(result, Appended):
        return
    answered_early = (commands.PUT, commands.PUT_VERSION, commands.APPEND)
    for link, frame in batch:
        number, *requests = msgpack.unpackb(frame, use_list=False)
        if all(request[2] in answered_early for request in requests):
            answers = [(commands.OK, self.state_machine.revision + 1, 1)] * len(requests)
            self._answer("write_requests", [(link, frame)], [commands.pack_frame(number, *answers)])


@MUTANTS.patch(KvRequestHandler, "reply_rejected")
def deposed_leader_reports_failure(original: Any, *arguments: Any, unknown: bool) -> None:
    """Report writes of a deposed leader as failed, although they may still be committed."""
    original(*arguments, unknown=False)


@MUTANTS.patch(ClientCore, "timeout_error")
def timeout_reported_as_failure(*_: object) -> ConnectionFailed:
    """Report timed-out requests as not executed."""
    return ConnectionFailed("not executed")


# --- watches -------------------------------------------------------------------------------------


@MUTANTS.patch(EventHistory, "events_after")
def watch_skips_events(original: Any, *arguments: Any) -> Any:
    """Advance a watch past events that did not fit into the message."""
    events, last = original(*arguments)
    return [event for event in events if event[0] == events[0][0]], last


@MUTANTS.patch(Watchers, "handle_request")
def watch_starts_at_current_revision(
    original: Any, self: Watchers, link: Link, watch: Watch
) -> None:
    """Start a watch at the current revision, whatever revision it requests."""
    after = max(watch.after, self._state_machine.revision)
    original(self, link, watch._replace(after=after))


@MUTANTS.patch(WatchState, "handle")
def watch_repeats_events(_: object, self: WatchState, message: WatchEvents) -> bool:
    """Repeat events when a watch moves to another replica."""
    self.credit -= 1
    self._events.extend(Event(*event) for event in message.events)
    return True


@MUTANTS.patch(EventHistory, "events_after")
def watch_hides_compaction(
    original: Any, self: EventHistory, revision: int, *arguments: Any
) -> Any:
    """Skip compacted events without notifying the watcher."""
    return original(self, max(revision, self.compacted), *arguments)


# --- leases --------------------------------------------------------------------------------------


@MUTANTS.patch(KvRequestHandler, "apply_entry")
def lease_expires_by_local_clock(
    original: Any, self: KvRequestHandler, index: int, entry: Entry
) -> Any:
    """Expire leases by each replica's local clock."""
    self.state_machine.time = max(self.state_machine.time, self.replica.environment.now())
    return original(self, index, entry)


@MUTANTS.patch(KvRequestHandler, "replicated_time")
def new_leader_advances_time(original: Any, self: KvRequestHandler, now: Nanos) -> Any:
    """Let a new leader advance the store's clock, by which leases expire, by the whole reading of
    its own clock instead of the time since its election."""
    result = original(self, now)
    term, started_at, _ = self._time_base
    self._time_base = term, started_at, 0
    return result


@MUTANTS.patch(StoreState, "expire_leases")
def lease_expires_early(original: Any, self: StoreState) -> None:
    """Expire leases up to 100 ms early."""
    time = self.time
    if self.leases.next_to_expire() is not None:
        self.time += 100_000_000
    original(self)
    self.time = time


@MUTANTS.patch(LeaseTable, "keep_alive")
def keep_alive_ignored(*_: object) -> None:
    """Acknowledge a keep-alive without extending the lease."""


@MUTANTS.patch(LeaseTable, "extend")
def snapshot_without_lease_deadlines(original: Any, self: LeaseTable, leases: Any) -> None:
    """Lose the expiry times of leases when a snapshot is loaded."""
    original(self, leases)
    vars(self)["next_to_expire"] = lambda: None


@MUTANTS.patch(KvStateMachine, "next_deadline")
def lease_expires_only_with_next_entry(*_: object) -> None:
    """Let an overdue lease live on until some other request adds an entry to the log."""


@MUTANTS.patch(StoreState, "is_expired")
def expired_key_readable_until_deleted(original: Any, self: StoreState, lease: int) -> bool:
    """Let reads find an expired key until a log entry has deleted it."""
    original(self, lease)
    return False


@MUTANTS.patch(cast("type", state_machine), "delete_expired_keys")
def expired_key_compared(*_: object) -> None:
    """Hide expired keys from reads, but not from the compares of a write."""


@MUTANTS.patch(StoreState, "is_expired")
def key_expires_by_clock_of_leader(original: Any, self: StoreState, lease: int) -> bool:
    """Hide a key as soon as the leader's clock passes its deadline, without waiting for a log
    entry. The key can then return after a failover."""
    clock = self.read_clock
    is_due = clock is not None and self.ends_by(lease, self.time + clock.idle_time, 0)
    return is_due or original(self, lease)


@MUTANTS.patch(StoreState, "has_due_lease")
def due_key_readable_until_next_entry(*_: object) -> bool:
    """Let reads find a key whose deadline has passed since the last log entry."""
    return False


# --- replicas ------------------------------------------------------------------------------------


@MUTANTS.patch(KvRequestHandler, "apply_entry")
def replica_with_different_limit(
    original: Any, self: KvRequestHandler, index: int, entry: Entry
) -> Any:
    """Give one replica a lower limit for the size of values."""
    if self.replica.raft.node_id == 1:
        self.state_machine.limits = self.state_machine.limits._replace(value_bytes=24)
    return original(self, index, entry)


@MUTANTS.patch(KeyTable, "remove")
def snapshot_without_deleted_keys(original: Any, self: KeyTable, key: bytes) -> None:
    """Omit keys from a snapshot if they are deleted while it is taken."""
    snapshots, self.snapshots = self.snapshots, []
    original(self, key)
    self.snapshots = snapshots


@MUTANTS.patch(SnapshotIterator, "preserve")
def snapshot_with_later_keys(original: Any, self: SnapshotIterator, key: bytes, old: Any) -> None:
    """Include keys in a snapshot that were created after it began."""
    if old:
        original(self, key, old)


@MUTANTS.patch(KvStateMachine, "restore")
def snapshot_without_time(original: Any, self: KvStateMachine, chunks: Any) -> None:
    """Do not restore the store's clock, by which leases expire, from a snapshot."""
    time = self.time
    original(self, chunks)
    self.time = time


@MUTANTS.patch(RaftServer, "_restore")
def overtaken_snapshot_continued(original: Any, self: RaftServer, work: object, state: Any) -> None:
    """Continue a replica's own snapshot after it has loaded another replica's state."""
    original(self, work, state)
    self.taker._state_replaced = False


@MUTANTS.patch(KvStateMachine, "restore")
def snapshot_without_event_history(original: Any, self: KvStateMachine, chunks: Any) -> None:
    """Omit the event history from snapshots, including the compacted revision."""
    original(self, chunks)
    self.history.restore(())
