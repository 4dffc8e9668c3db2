"""Mutants for Raft and its log: the classic implementation mistakes, each as a small patch.

The invariant checker finds them from outside; the core's own `check` is off.
"""

from __future__ import annotations

from typing import Any

from engine.raft.candidate import Candidate
from engine.raft.follower import Follower
from engine.raft.leader import Leader
from engine.raft.membership import LEAVING, Membership
from engine.raft.membership_change import MembershipChange
from engine.raft.messages import AppendEntries, AppendReply, Message, VoteReply, VoteRequest
from engine.raft.node import Raft
from engine.raft.progress import Progress
from engine.raft.read_index import ReadIndexQueue
from engine.raft.snapshot_transfer import SnapshotTransfer
from engine.raft.snapshots import SnapshotTracker
from engine.raft.vote_requests import VoteRequestHandler
from engine.replica.snapshots import SnapshotTaker
from engine.sansio import Link
from engine.storage.entries import HardState
from engine.storage.recovery import Recovery
from engine.testing.simulations.raft.cluster import NodeGroup
from engine.testing.simulations.raft.faults import FaultSchedule
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()

# --- votes and terms -----------------------------------------------------------------------------


@MUTANTS.patch(Raft, "_collect_writes")
def vote_not_persisted(original: Any, self: Raft) -> Any:
    """Persist the term but not the vote."""
    return tuple([w._replace(record=_without_vote(w.record)) for w in original(self)])


def _without_vote(record: object) -> object:
    return record._replace(vote=0) if isinstance(record, HardState) else record


@MUTANTS.patch(NodeGroup, "replace_disk")
def wiped_node_keeps_id(original: Any, self: NodeGroup, name: str) -> None:
    """Let a node whose disk was replaced vote as the member that it was."""
    member = self.member_ids[name]
    original(self, name)
    self.member_ids[name] = member
    # Forget the old disk, so that the checker reports only the effects of the lost vote.
    self.checker.disks.pop(member, None)


@MUTANTS.patch(FaultSchedule, "_kill_node", "wiped_node_keeps_id")
def lose_disk_with_process(_: object, self: FaultSchedule) -> None:
    """Replace each kill by the loss of a disk, so that a recorded vote is lost often enough to
    reveal the bug."""
    self._wipe_disk()


@MUTANTS.patch(Raft, "set_state")
def term_not_persisted(original: Any, self: Raft, term: int, vote: int) -> None:
    """Persist a new term only together with a vote."""
    dirty = self._dirty
    original(self, term, vote)
    if vote == 0:
        self._dirty = dirty


@MUTANTS.patch(Raft, "state_is_synced")
def term_persisted_after_reply(*_: object) -> bool:
    """Send replies before the new term is synced."""
    return True


@MUTANTS.patch(VoteRequestHandler, "is_up_to_date")
def no_up_to_date_check(*_: object) -> bool:
    """Grant votes to candidates with any log."""
    return True


@MUTANTS.patch(VoteRequestHandler, "is_up_to_date")
def length_before_term(_: object, self: VoteRequestHandler, request: VoteRequest) -> bool:
    """Compare logs by their length first, and by the last term second."""
    log = self.raft.log
    return (request.last_index, request.last_term) >= (log.last, log.last_term)


@MUTANTS.patch(Raft, "_receive")
def later_term_in_reply_ignored(original: Any, self: Raft, link: Link, message: Message) -> None:
    """Ignore a later term in the replies that candidates and leaders receive."""
    refused = type(message) is VoteReply and not message.granted
    if (type(self.role) is Candidate and refused) or type(message) is AppendReply:
        message = message._replace(term=min(message.term, self.term))
    original(self, link, message)


@MUTANTS.patch(Raft, "_reply_to_stale_term")
def stale_leader_accepted(original: Any, self: Raft, link: Link, message: Message) -> None:
    """Accept a leader of an earlier term."""
    if type(message) is AppendEntries and type(self.role) is Follower:
        self.role._on_leader_message(message.sender)
    original(self, link, message)


@MUTANTS.patch(VoteRequestHandler, "_grant")
def vote_forgotten(original: Any, self: VoteRequestHandler, candidate: int) -> None:
    """Forget the vote once it is granted."""
    original(self, candidate)
    self.raft.vote = 0


# --- entries -------------------------------------------------------------------------------------


@MUTANTS.patch(Leader, "_advance_commit")
def commit_old_term_by_counting(_: object, self: Leader) -> None:
    """Commit entries of earlier terms by counting replicas (figure 8 of the Raft paper)."""
    self.raft.commit_to(self.raft.membership.quorum_index(self.match_index))


@MUTANTS.patch(Follower, "_matching_count")
def matching_tail_truncated(*_: object) -> int:
    """Truncate the log at every AppendEntries, even if the entries are equal."""
    return 0


@MUTANTS.patch(Follower, "_log_matches")
def no_previous_term_check(_: object, self: Follower, request: AppendEntries) -> bool:
    """Accept entries without comparing the term of the previous entry."""
    return request.previous <= self.raft.log.last


@MUTANTS.patch(Follower, "_new_commit_index")
def commit_past_matched(_: object, self: Follower, request: AppendEntries, verified: int) -> int:
    """Let a follower commit entries of its log that it has not yet matched against the leader's."""
    return min(request.commit, self.raft.log.last)


@MUTANTS.patch(Leader, "match_index")
def leader_counts_itself_unsynced(original: Any, self: Leader, member: int) -> Any:
    """Count the leader's own entries before they are synced."""
    return self.raft.log.last if member == self.raft.node_id else original(self, member)


@MUTANTS.patch(Progress, "probe")
def next_index_underflows(_: object, self: Progress, first: int) -> None:
    """Let the leader move a follower's next index one entry too far back, so that it can fall below
    its lower bound."""
    self.state, self.next, self.paused = "probe", first - 1, False
    self.in_flight.clear()


@MUTANTS.patch(Raft, "_last_applicable")
def applied_before_commit(original: Any, self: Raft) -> Any:
    """Apply entries on the leader before they are committed."""
    return self.synced_index if type(self.role) is Leader else original(self)


@MUTANTS.patch(Raft, "send_after_sync")
def acknowledged_before_fsync(original: Any, self: Raft, link: Link, message: Message) -> None:
    """Acknowledge entries on a follower before they are synced."""
    if type(message) is AppendReply:
        self.send_now(link, message)
    else:
        original(self, link, message)


@MUTANTS.patch(Leader, "_on_append_accepted")
def stale_reply_moves_match(
    original: Any, self: Leader, progress: Progress, reply: AppendReply
) -> None:
    """Treat every acknowledgement, however old, as one for the latest message."""
    original(self, progress, reply._replace(match=progress.next - 1))


# --- quorums and members -------------------------------------------------------------------------


@MUTANTS.patch(Membership, "quorum_index", "half_counts_as_quorum")
def _commit_with_half(_: object, self: Membership, value: Any) -> int:
    halves = [half for half in (self.voters, self.outgoing) if half]
    matches = [sorted(map(value, half), reverse=True)[(len(half) - 1) // 2] for half in halves]
    return int(min(matches))


@MUTANTS.patch(Membership, "has_quorum", "half_counts_as_quorum")
def _elect_with_half(_: object, self: Membership, agreeing: Any) -> bool:
    halves = [half for half in (self.voters, self.outgoing) if half]
    return bool(halves) and all(2 * sum(map(agreeing, half)) >= len(half) for half in halves)


@MUTANTS.patch(Membership, "quorum_index")
def old_configuration_counted(original: Any, self: Membership, value: Any) -> Any:
    """Count replicas by the previous configuration."""
    latest = self._history.pop() if len(self._history) > 1 else None
    self._apply_latest()
    index = original(self, value)
    if latest is not None:
        self._history.append(latest)
        self._apply_latest()
    return index


@MUTANTS.patch(Membership, "_apply_latest")
def learner_counted(original: Any, self: Membership) -> None:
    original(self)
    self.voters = tuple([m.id for m in self.current.members if m.role != LEAVING])


@MUTANTS.patch(Membership, "_apply_latest")
def removed_leader_counts_itself(original: Any, self: Membership) -> None:
    """Count the leader as a voter after it was removed."""
    original(self)
    if self.node_id not in self.voters and self.voters:
        self.voters = (*self.voters, self.node_id)


@MUTANTS.patch(MembershipChange, "_pending_change_reason")
def change_before_own_term(_: object, self: MembershipChange) -> str:
    """Let a new leader change members before it has committed an entry of its own term."""
    raft = self._leader.raft
    members = raft.membership
    return "" if members.index <= raft.commit_index and not members.current.joint else "busy"


# --- snapshots -----------------------------------------------------------------------------------


@MUTANTS.patch(SnapshotTaker, "_position")
def snapshot_off_by_one(original: Any, self: SnapshotTaker) -> Any:
    """Record a snapshot's last index as one lower than it is."""
    last, _, config = original(self)
    return last - 1, max(0, self._raft.log.term(last - 1)), config


@MUTANTS.patch(SnapshotTaker, "_position")
def snapshot_without_members(original: Any, self: SnapshotTaker) -> Any:
    last, term, _ = original(self)
    return last, term, b""


@MUTANTS.patch(Raft, "reset_log")
def log_kept_after_install(original: Any, self: Raft, index: int, term: int, config: bytes) -> None:
    """Keep log entries after installing a snapshot that does not match them."""
    terms, sizes = list(self.log.terms), list(self.log.sizes)
    original(self, index, term, config)
    self.log.terms, self.log.sizes = terms, sizes
    self.log.last = self.log.base + len(terms)


@MUTANTS.patch(SnapshotTracker, "_restart_after")
def suffix_discarded_at_install(_: object, self: SnapshotTracker, snapshot: Any) -> None:
    """Discard the whole log when a snapshot is installed, even entries after it that match."""
    self.raft.reset_log(snapshot.last, snapshot.term, snapshot.config)
    self.raft.restore_snapshot(snapshot.last)


@MUTANTS.patch(SnapshotTracker, "_is_stale")
def stale_snapshot_accepted(*_: object) -> bool:
    """Install a snapshot even if later entries are committed."""
    return False


@MUTANTS.patch(Recovery, "_classify_tail")
def damage_treated_as_torn_write(*_: object) -> None:
    """Treat damage in the middle of the log as a torn write at its end."""


@MUTANTS.patch(SnapshotTransfer, "must_ask")
def lost_chunk_resent_late(*_: object) -> bool:
    """Repeat a lost snapshot chunk only after a reconnect."""
    return False


# --- reads ---------------------------------------------------------------------------------------


@MUTANTS.patch(ReadIndexQueue, "start_round")
def read_without_quorum(_: object, self: ReadIndexQueue) -> None:
    """Serve reads on a leader without confirming its leadership."""
    for context in self._waiting:
        self._leader.raft.confirm_read(context, self._leader.raft.commit_index)
    self._waiting = []


@MUTANTS.patch(ReadIndexQueue, "start_round")
def read_confirmed_by_old_round(original: Any, self: ReadIndexQueue) -> None:
    """Confirm a read by responses that arrived before it."""
    if self._waiting and not self._unconfirmed and self.round:
        self.round -= 1
    original(self)
