"""Raft node without I/O: term, vote, log, and synced, committed and applied indexes.

The modules `follower`, `candidate` and `leader` contain the behavior that depends on the role; this
module contains what all roles share, with the input and output of the node. Section and figure
numbers refer to the paper (Ongaro and Ousterhout, "In search of an understandable consensus
algorithm", 2014).

Messages that depend on a write go into `_sends_after_sync`; the server holds them until all earlier
writes are synced. Two kinds are sent at once: messages of a leader, whose term is already synced,
and heartbeat replies, which promise nothing beyond the synced state.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from typing import Any

from engine.raft.adaptive_timeout import AdaptiveTimeout
from engine.raft.candidate import Candidate
from engine.raft.config import RaftConfig
from engine.raft.follower import Follower
from engine.raft.leader import Leader
from engine.raft.log import LogView
from engine.raft.membership import Membership, decode_configuration
from engine.raft.messages import (
    Appended,
    AppendEntries,
    AppendReply,
    DiskSpace,
    FinishSnapshot,
    InstallSnapshot,
    LeaderMissed,
    Message,
    Propose,
    RaftEvent,
    Request,
    RequestRefused,
    SnapshotReply,
    SnapshotSaved,
    StoreChunk,
    VoteReply,
    VoteRequest,
    WithChunk,
    WithEntries,
)
from engine.raft.role import Role
from engine.raft.snapshots import SnapshotMetadata, SnapshotTracker
from engine.raft.vote_requests import VoteRequestHandler
from engine.sansio import (
    ApplyRange,
    Job,
    JobFinished,
    Link,
    LinkChanged,
    LoopStalled,
    Nanos,
    ReadState,
    Ready,
    Received,
    Send,
    Synced,
    Write,
)
from engine.storage.entries import (
    CONFIG,
    Append,
    Entry,
    HardState,
    LogEnd,
    LogWrite,
    RecoveredLog,
    SnapshotMarker,
)

NO_NODE = 0
LONG_AGO: Nanos = -(1 << 62)


class Raft:
    """Raft node, a sans-I/O core (`engine.sansio.Core`).

    Invariants, asserted by `check` (names as in the paper's figure 3):

    * base <= applied <= commit <= last, and no synced index is beyond the last entry;
    * terms never decrease, along the log and over time, and no entry has a later term than the
      node;
    * election safety: a leader or candidate has voted for itself, durably, in its term;
    * leader append-only: no entry up to the commit index is ever truncated (asserted in
      `truncate`);
    * the entry at a leader's commit index is synced on a quorum, and of its own term when it
      advances.
    """

    def __init__(
        self,
        config: RaftConfig,
        recovered: RecoveredLog,
        snapshots: Sequence[SnapshotMetadata],
        rng: random.Random,
    ) -> None:
        """Start from the recovered log and the verified snapshots, newest first."""
        self.config, self.node_id, self.rng = config, config.node_id, rng
        self.heartbeat: Nanos = config.timeouts.heartbeat
        self.now: Nanos = 0
        self.term, self.vote = recovered.term, recovered.vote
        base = recovered.base
        self.log = LogView(base.last, base.term, recovered.terms, recovered.sizes)
        self.membership = Membership(self.node_id, decode_configuration(base.config))
        for index, body in recovered.configs:
            self.membership.append(index, decode_configuration(body))
        self.commit_index = self.applied_index = base.last
        self.synced_index = self.log.last
        """Index up to which the log is synced to disk."""
        self.missing_until: LogEnd | None = recovered.missing_until
        """If disk damage has destroyed entries: the term and index at which the log ended before.
        The member does not vote until its log reaches that point again. None if nothing is missing.
        """
        self.disk_full = False
        self.entries_fit = True
        """False while this member's disk is too full to accept the entries that the leader
        sends."""
        self.leader = NO_NODE
        self.leader_seen_at: Nanos = LONG_AGO
        """Time of the last message from the leader."""
        self.quiet_until: Nanos = LONG_AGO
        """Time until which the leader of an idle group need not send anything."""
        self.failed_campaigns = 0
        """Number of failed campaigns since the last contact with a leader."""
        self.yielded_term = 0
        """Last term for which this member gave up its pre-vote in favour of another member's."""
        self.write_ticket = self.synced_ticket = 0
        """Sequence numbers of the last batch of disk writes that was submitted, and of the last
        that was synced."""
        self.state_ticket = 0
        """Sequence number of the batch of disk writes that contains the current term and vote."""
        self.sync_time: Nanos = 0
        """Smoothed duration of a disk sync."""
        self.adaptive_timeout = AdaptiveTimeout(config.timeouts)
        self._started = self._dirty = False
        self._unsynced_writes: deque[list[int]] = deque()
        self._writes: list[LogWrite] = []
        # Parts of the next `Ready`. Most are empty or have one item, so tuples are the cheapest.
        self._sends: tuple[Send, ...] = ()
        self._sends_after_sync: tuple[Send, ...] = ()
        self._jobs: tuple[Job, ...] = ()
        self._applies: tuple[ApplyRange, ...] = ()
        self._reads: tuple[ReadState, ...] = ()
        self._results: tuple[Appended | RequestRefused, ...] = ()
        self._job = 0
        self.vote_requests = VoteRequestHandler(self)
        self.role: Role = Follower(self)
        self.snapshots = SnapshotTracker(self, snapshots)

    # --- input -----------------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[RaftEvent]) -> None:
        self.now = now
        if not self._started:
            self._started = True
            self.role.on_loop_stalled(0)  # start the election timer at the first clock reading
        for event in events:
            if type(event) is Received:
                message: Any = event.message  # trusted here; `ValidatingRaft` checks it
                self._receive(event.link, message)
            elif type(event) is Synced:
                self._on_synced(event.ticket)
            elif type(event) is Propose or isinstance(event, Request):
                self.role.handle_request(event)
            elif type(event) is JobFinished:
                self.snapshots.on_job_finished(event)
            elif type(event) is LinkChanged:
                self.role.on_link_change(event.link, event.up)
            elif type(event) is SnapshotSaved:
                self.snapshots.on_snapshot_saved(event)
            elif type(event) is DiskSpace:
                self.disk_full = not event.available
                self.entries_fit = event.available or event.entries_fit
                self.role.on_disk_space_changed()
                self.snapshots.on_disk_space_changed()
            elif type(event) is LeaderMissed:
                self.role.on_leader_missed()
            elif type(event) is LoopStalled:
                self.role.on_loop_stalled(event.delay)
        self.role.on_timer()

    def _receive(self, link: Link, message: Message) -> None:
        """Handle a message from another member by the rules for all servers (figure 2 of the
        paper). If its term is later, adopt that term, with exceptions for pre-votes and ignored
        vote requests. If its term is earlier, ignore it or reply with the current term. Otherwise
        pass it on to the role or to the handler of vote requests."""
        if message.to != self.node_id or message.sender == self.node_id:
            return
        term = message.term
        if term > self.term:
            if type(message) is VoteRequest and (
                message.pre or not self.vote_requests.may_consider(message)
            ):
                pass  # pre-votes and ignored requests do not change the term
            elif type(message) is VoteReply and message.pre and message.granted:
                pass  # the requested term, which has not started yet
            else:
                leads = type(message) is AppendEntries or type(message) is InstallSnapshot
                self.become_follower(message.term, message.sender if leads else NO_NODE)
        elif term < self.term:
            self._reply_to_stale_term(link, message)
            return
        if type(message) is VoteRequest:
            self.vote_requests.handle(link, message)
        else:
            self.role.receive(link, message)

    def _reply_to_stale_term(self, link: Link, message: Message) -> None:
        """Reply with the current term, so that a stale leader or candidate steps down."""
        if type(message) is VoteRequest:
            if self.vote_requests.may_consider(message):
                self.send_when_state_is_synced(
                    link, VoteReply(self.term, self.node_id, message.sender, message.pre, False)
                )
        elif type(message) is AppendEntries:
            # The sender may also lead the current term, in which read rounds are numbered anew.
            # Repeating the old round could confirm a new read, so the reply has round 0.
            reply = self.append_reply(message._replace(round=0), False, 0)
            self.send_when_state_is_synced(link, reply)
        elif type(message) is InstallSnapshot:
            self.send_when_state_is_synced(
                link, SnapshotReply(self.term, self.node_id, message.sender, message.last, 0)
            )

    # --- terms and roles -------------------------------------------------------------------------

    def set_state(self, term: int, vote: int) -> None:
        """Set the term and vote, which must survive a restart; see `state_is_synced`."""
        self.term, self.vote = term, vote
        self._dirty = True

    def state_is_synced(self) -> bool:
        """Return whether the current term and vote are on disk."""
        return not self._dirty and self.synced_ticket >= self.state_ticket

    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower, of the given leader if it is known."""
        if term > self.term:
            self.set_state(term, NO_NODE)
        previous, self.role = self.role, Follower(self)
        previous.on_exit()
        self.leader = NO_NODE
        if leader != NO_NODE:
            self.on_leader_contact(leader)

    def on_leader_contact(self, leader: int) -> None:
        """Record contact with the leader of the current term."""
        assert self.leader in (NO_NODE, leader), (self.term, self.leader, leader)
        silence = self.leader_silence()
        if silence > self.heartbeat and self.leader == leader:
            self.adaptive_timeout.record_silence(silence, self.now)
        self.leader, self.leader_seen_at, self.failed_campaigns = leader, self.now, 0
        self.quiet_until = LONG_AGO

    def leader_silence(self) -> Nanos:
        """Return the time since the last message from the leader, not counting the agreed heartbeat
        pause of an idle group."""
        return self.now - max(self.leader_seen_at, self.quiet_until)

    def campaign(self, *, pre_vote: bool, transfer: bool = False) -> None:
        """Start a campaign: request votes, or pre-votes."""
        self.leader = NO_NODE
        role = Candidate(self, pre_vote=pre_vote, transfer=transfer)
        previous, self.role = self.role, role
        previous.on_exit()
        role.begin()

    def become_leader(self) -> None:
        """Become leader after a quorum has granted its votes."""
        self.leader = self.node_id
        self.failed_campaigns = 0
        self.role = role = Leader(self)
        role.begin()

    def random_election_timeout(self) -> Nanos:
        """Return a random election timeout. It is longer after failed campaigns, since a slow disk
        may have caused them. Measured message delays and a full disk also lengthen it."""
        timing = self.config.timeouts
        spread = self.rng.randint(timing.election_min, timing.election_max)
        longer = spread << min(self.failed_campaigns, self.config.backoff_max)
        timeout = max(longer, self.extended_timeout(spread))
        # A member with a full disk campaigns last: as a leader it can only serve reads.
        return 2 * timeout if self.disk_full else timeout

    def extended_timeout(self, timeout: Nanos) -> Nanos:
        """Return `timeout`, lengthened if messages have recently been late or disk syncs slow."""
        return self.adaptive_timeout.extend(timeout, self.now, self.sync_time)

    def may_rest(self) -> bool:
        """Return whether this member has no work pending, so that heartbeats may pause: its whole
        log is committed and synced, its term and vote are synced, and its disk is not full."""
        is_complete = self.commit_index == self.synced_index == self.log.last
        return is_complete and self.state_is_synced() and not self.disk_full

    def promotable(self) -> bool:
        """Return whether this member may become a candidate."""
        return self.membership.may_campaign(self.commit_index) and self.missing_until is None

    # --- the log ---------------------------------------------------------------------------------

    def append(self, entries: tuple[Entry, ...]) -> None:
        """Append entries to the end of the log."""
        first = self.log.last + 1
        self.log.append(entries)
        for index, entry in enumerate(entries, first):
            if entry.kind == CONFIG:
                self.membership.append(index, decode_configuration(entry.body))
        self._writes.append(Append(self.config.group, first, entries))

    def truncate(self, first: int) -> None:
        """Remove the entries from this index on, which conflict with the leader's log (5.3)."""
        assert first > self.commit_index, f"truncating {first}, committed {self.commit_index}"
        self.log.truncate(first)
        self.membership.truncate(first)
        self.synced_index = min(self.synced_index, first - 1)
        # Pending writes of removed entries no longer count when they are synced.
        for pending in self._unsynced_writes:
            pending[1] = min(pending[1], first - 1)

    def reset_log(self, index: int, term: int, configuration: bytes) -> None:
        """Discard the whole log, and continue it after a snapshot whose last entry has this `index`
        and `term`. `configuration` is the encoded membership at that entry."""
        assert index > self.commit_index, (index, self.commit_index)
        self.log.reset(index, term)
        self.membership.reset(decode_configuration(configuration))
        self.synced_index = 0
        for pending in self._unsynced_writes:
            pending[1] = 0
        self.write_base(index, term, configuration)

    def write_base(self, index: int, term: int, configuration: bytes) -> None:
        self._writes.append(SnapshotMarker(self.config.group, index, term, configuration))

    def restore_snapshot(self, index: int) -> None:
        """Instruct the server to load the state machine from the snapshot that ends with entry
        `index`, and count all entries up to there as committed and applied."""
        self.commit_index = self.applied_index = max(self.commit_index, index)
        self._applies = (ApplyRange(index, index, True),)

    def initial_restore(self) -> ApplyRange | None:
        """Return the pending instruction to load the state machine from the snapshot that was found
        at start-up, and clear it. Return None if there is no snapshot."""
        spans, self._applies = self._applies, ()
        return spans[0] if spans else None

    def commit_to(self, index: int) -> None:
        """Advance the commit index to this entry (5.3, 5.4.2)."""
        if index > self.commit_index:
            assert index <= self.log.last, (index, self.log.last)
            self.commit_index = index

    def _on_synced(self, ticket: int) -> None:
        """Record that all batches of disk writes up to the sequence number `ticket` are synced."""
        if ticket > self.synced_ticket:
            self.synced_ticket = ticket
        unsynced = self._unsynced_writes
        while unsynced and unsynced[0][0] <= ticket:
            _, last, submitted_at = unsynced.popleft()
            if last > self.synced_index:
                self.synced_index = last
            self.sync_time += (self.now - submitted_at - self.sync_time) // 4
        if self.missing_until is not None:
            end = LogEnd(self.log.term(self.synced_index), self.synced_index)
            if end >= self.missing_until:
                self.missing_until = None  # all acknowledged entries are back
        self.role.on_synced()

    # --- output ----------------------------------------------------------------------------------

    def send_now(self, link: Link, message: Message | WithEntries | WithChunk) -> None:
        self._sends += (Send(link, message),)

    def send_after_sync(self, link: Link, message: Message) -> None:
        """Send a message once all writes so far are synced."""
        self._sends_after_sync += (Send(link, message),)

    def send_when_state_is_synced(self, link: Link, message: Message) -> None:
        """Send a message as soon as the current term and vote are on disk, without waiting for log
        entries to be synced."""
        if self.state_is_synced():
            self._sends += (Send(link, message),)
        else:
            self._sends_after_sync += (Send(link, message),)

    def link(self, member: int) -> Link | None:
        """Return the link to another member; None if its address is unknown."""
        return self.membership.links.get(member)

    def append_reply(self, request: AppendEntries, accepted: bool, match: int) -> AppendReply:
        hint = hint_term = 0
        if not accepted:
            hint = self.log.find_conflict_by_term(request.previous, request.previous_term)
            hint_term = max(0, self.log.term(hint))
        return AppendReply(
            self.term,
            self.node_id,
            request.sender,
            request.previous,
            request.round,
            accepted,
            match,
            hint,
            hint_term,
            self.missing_until is not None,
            self.disk_full,
        )

    def start_job(self, work: StoreChunk | FinishSnapshot) -> int:
        self._job += 1
        self._jobs += (Job(self._job, work),)
        return self._job

    def confirm_read(self, context: int, index: int) -> None:
        self._reads += (ReadState(context, index),)

    def add_result(self, answer: Appended) -> None:
        self._results += (answer,)

    def refuse(self, context: int, reason: str) -> None:
        leader = self.leader if self.leader != self.node_id else NO_NODE
        self._results += (RequestRefused(context, reason, leader),)

    def ready(self) -> Ready:
        self.role.send_pending()
        writes = self._collect_writes() if self._writes or self._dirty else ()
        last = self._last_applicable()
        if last > self.applied_index:
            self._applies += (ApplyRange(self.applied_index, last, False),)
            self.applied_index = last
        ready = Ready(
            writes,
            self._sends,
            self._sends_after_sync,
            self._jobs,
            self.role.wake_at(),
            self._applies,
            self._reads,
            self._results,
        )
        self._sends = self._sends_after_sync = self._jobs = ()
        self._applies = self._reads = self._results = ()
        return ready

    def _last_applicable(self) -> int:
        """Return the last index that may be applied: the commit index."""
        return self.commit_index

    def _collect_writes(self) -> tuple[Write, ...]:
        """Remove and return the records that have to be written to disk. A changed term and vote
        come first, since no entry on disk may have a later term than the stored current term."""
        self.write_ticket += 1
        if self._dirty:
            self._writes.insert(0, HardState(self.config.group, self.term, self.vote))
            self._dirty, self.state_ticket = False, self.write_ticket
        self._unsynced_writes.append([self.write_ticket, self.log.last, self.now])
        writes = tuple([Write(record) for record in self._writes])
        self._writes = []
        return writes

    def check(self) -> None:
        log = self.log
        last = log.last
        assert log.base <= self.applied_index <= self.commit_index <= last, self
        assert self.synced_index <= last, self
        for _, pending, _ in self._unsynced_writes:
            assert pending <= last, self
        assert log.last_term <= self.term, self
        assert len(log.sizes) == len(log.terms) == last - log.base, self
        self.role.check()

    def __repr__(self) -> str:
        role = f"{type(self.role).__name__.lower()} term {self.term} vote {self.vote}"
        log = f"{self.log.base}+{len(self.log.terms)}, stable {self.synced_index}"
        return f"<{self.node_id} {role} log {log}, commit {self.commit_index}>"
