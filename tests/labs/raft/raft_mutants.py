"""Mutants for the Raft labs' tests: those of the simulation, and more that only the labs detect.

`CORE_BUGS` are bugs of the core and its log, in the simulator and in processes. `PROCESS_BUGS` are
bugs of a replica beyond them: its responses to clients, and the state machine.
"""

from __future__ import annotations

from typing import Any

from engine.raft.leader import Leader
from engine.raft.membership import Membership
from engine.raft.messages import AppendEntries
from engine.raft.node import Raft
from engine.raft.progress import Progress
from engine.raft.snapshots import SnapshotTracker
from engine.raft.vote_requests import VoteRequestHandler
from engine.replica import command_log
from engine.replica.command_log import CommandLogHandler
from engine.replica.request_handler import RequestHandler
from engine.storage.snapshots import SnapshotStore as SnapshotFiles
from engine.storage.wal import WriteAheadLog
from engine.testing.simulations.raft.mutants import MUTANTS
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.mutation import Patch


def _without_heartbeats(_: Any) -> Any:
    """No heartbeats are sent."""

    def heartbeat(self: Leader, member: int) -> None:
        self.progress[member].last_sent_at = self.raft.now

    return heartbeat


def _ignore_later_terms(original: Any) -> Any:
    """A leader ignores messages of later terms."""

    def receive(self: Raft, link: Any, message: Any) -> None:
        if type(self.role) is not Leader or message.term <= self.term:
            original(self, link, message)

    return receive


def _without_commit_index(original: Any) -> Any:
    """Followers do not learn the commit index."""

    def send_now(self: Raft, link: Any, message: Any) -> None:
        if type(message) is AppendEntries:
            message = message._replace(commit=0)
        elif hasattr(message, "last") and type(message[0]) is AppendEntries:
            message = message._replace(message=message.message._replace(commit=0))
        original(self, link, message)

    return send_now


def _send_three_times(original: Any) -> Any:
    """Every message with entries is sent three times."""

    def send(self: Leader, *about: Any) -> None:
        for _ in range(3):
            original(self, *about)

    return send


def _commit_with(count: int) -> Any:
    """An entry is committed once this number of servers has it."""

    def make(_: Any) -> Any:
        def reached(self: Membership, value: Any) -> int:
            return int(sorted(map(value, self.voters), reverse=True)[count - 1])

        return reached

    return make


def _ignore_rejections(_: Any) -> Any:
    """A rejection has no effect."""
    return lambda self, progress, reply: None


def _back_up_by_one(_: Any) -> Any:
    """A rejection moves the next index back by one."""

    def rejected(self: Leader, progress: Progress, reply: Any) -> None:
        progress.probe(reply.previous)

    return rejected


def _same_index(original: Any) -> Any:
    """Commands of a batch all get the index of the first one."""

    def propose(self: Leader, request: Any) -> None:
        original(self, request)
        results = self.raft._results
        self.raft._results = (*results[:-1], results[-1]._replace(first=results[0].first))

    return propose


def _frequent_heartbeats(original: Any) -> Any:
    """A heartbeat is sent every 5 ms."""

    def begin(self: Raft, settings: Any, recovered: Any, kept: Any, rng: Any) -> None:
        timing = settings.timeouts._replace(heartbeat=5 * MILLISECOND)
        original(self, settings._replace(timeouts=timing), recovered, kept, rng)

    return begin


def _drop_last_entry(original: Any) -> Any:
    """Recovery drops the last entry as if it were torn."""

    def begin(self: Raft, settings: Any, recovered: Any, kept: Any, rng: Any) -> None:
        shorter = recovered._replace(terms=recovered.terms[:-1], sizes=recovered.sizes[:-1])
        original(self, settings, shorter, kept, rng)

    return begin


def _nothing(_: Any) -> Any:
    return lambda self, *about: None


def _without_snapshot(original: Any) -> Any:
    """A member starts without loading its snapshot."""
    return lambda self, raft, kept: original(self, raft, ())


def _keep_no_snapshots(original: Any) -> Any:
    """Snapshots are removed once they are complete."""
    return lambda self, count: original(self, 0)


def _true(_: Any) -> Any:
    return lambda self: True


CORE_BUGS: dict[str, tuple[Patch, ...]] = MUTANTS | {
    "no_heartbeats": (Patch(Leader, "_send_heartbeat", _without_heartbeats),),
    "no_votes": (Patch(VoteRequestHandler, "handle", _nothing),),
    "no_check_quorum": (Patch(Leader, "has_live_leader", _true),),
    "deposed_leader_stays": (
        Patch(Leader, "has_live_leader", _true),
        Patch(Raft, "_receive", _ignore_later_terms),
    ),
    "commit_index_not_sent": (Patch(Raft, "send_now", _without_commit_index),),
    "entries_sent_three_times": (Patch(Leader, "_send_append", _send_three_times),),
    "commit_with_one_server": (Patch(Membership, "quorum_index", _commit_with(1)),),
    "commit_with_two_servers": (Patch(Membership, "quorum_index", _commit_with(2)),),
    "rejections_ignored": (Patch(Leader, "_on_append_rejected", _ignore_rejections),),
    "backs_up_by_one": (Patch(Leader, "_on_append_rejected", _back_up_by_one),),
    "same_index_for_all": (Patch(Leader, "propose", _same_index),),
    "frequent_heartbeats": (Patch(Raft, "__init__", _frequent_heartbeats),),
    "last_entry_lost": (Patch(Raft, "__init__", _drop_last_entry),),
    "log_never_compacted": (Patch(SnapshotTracker, "_compact", _nothing),),
    "segments_never_retired": (Patch(WriteAheadLog, "_retire", _nothing),),
    "snapshot_not_loaded": (Patch(SnapshotTracker, "__init__", _without_snapshot),),
    "snapshots_removed": (Patch(SnapshotFiles, "keep_newest", _keep_no_snapshots),),
}


# --- mutants of processes -------------------------------------------------------------------------


def _ignore_entry_terms(original: Any) -> Any:
    """Each pending request is answered by any entry that is committed at its index."""

    def apply(self: RequestHandler, first: int, entries: Any) -> None:
        for at, one in enumerate(self._pending_proposals):
            if first <= one.entry_index < first + len(entries):
                self._pending_proposals[at] = one._replace(
                    term=entries[one.entry_index - first].term
                )
        original(self, first, entries)

    return apply


def _respond_before_commit(original: Any) -> Any:
    """A client gets a success response once its command is appended."""

    def batched(self: CommandLogHandler, answer: Any, batch: Any) -> None:
        original(self, answer, batch)
        while self._pending_proposals:
            self.reply_applied(self._pending_proposals.popleft().requests, self.state.commands)

    return batched


def _same_number(original: Any) -> Any:
    """The commands of an entry are all acknowledged with the number of the first one."""
    return lambda self, requests, before: sum(original(self, [one], before) for one in requests)


def _report_unknown_as_failed(original: Any) -> Any:
    """A request of unknown outcome is reported as not executed, and therefore executed again."""

    def reject(
        self: CommandLogHandler, requests: Any, why: str, leader: int, *, unknown: bool
    ) -> None:
        original(self, requests, why, leader, unknown=False)

    return reject


def _without_log(original: Any) -> Any:
    """A member without a snapshot starts with an empty log."""

    def begin(self: Raft, settings: Any, recovered: Any, kept: Any, rng: Any) -> None:
        nothing = recovered._replace(terms=[], sizes=[], configs=[])
        original(self, settings, recovered if kept else nothing, kept, rng)

    return begin


def _discard_snapshot(_: Any) -> Any:
    return lambda self, pieces: list(pieces) and None


PROCESS_BUGS: dict[str, tuple[Patch, ...]] = {
    "waiters_not_woken": (Patch(RequestHandler, "fail_pending", _nothing),),
    "entry_term_ignored": (Patch(RequestHandler, "apply", _ignore_entry_terms),),
    "response_before_commit": (Patch(RequestHandler, "on_batch_appended", _respond_before_commit),),
    "same_number_for_all": (Patch(CommandLogHandler, "reply_applied", _same_number),),
    "unknown_reported_as_failed": (
        Patch(CommandLogHandler, "reply_rejected", _report_unknown_as_failed),
    ),
    "state_not_loaded": (Patch(command_log.CommandLog, "restore", _discard_snapshot),),
    "log_lost": (Patch(Raft, "__init__", _without_log),),
}
