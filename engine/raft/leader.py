"""Leader role: appends and replicates entries, and advances the commit index.

Only entries of the leader's own term are committed by counting copies; earlier entries are
committed together with them (Raft, 5.4.2 and figure 8). The leader counts itself only once an entry
is on its own disk. It steps down if it has had no contact with a quorum for an election timeout
(check-quorum), so that clients learn of it and its log does not grow in vain.

Reads are confirmed in rounds (ReadIndex, thesis 6.4): all reads since the last round wait for one
round of messages that *begins* after them, and only one round is in progress at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from engine.kernels.checksum import crc32c
from engine.raft import membership
from engine.raft.deferred_replication import DeferredReplication
from engine.raft.membership_change import MembershipChange
from engine.raft.messages import (
    Appended,
    AppendEntries,
    AppendReply,
    ChangeMembers,
    InstallSnapshot,
    Propose,
    RequestReadIndex,
    SnapshotReply,
    TimeoutNow,
    TransferLeadership,
    WithChunk,
    WithEntries,
)
from engine.raft.progress import PROBE, SNAPSHOT, STREAM, Progress
from engine.raft.read_index import ReadIndexQueue
from engine.raft.role import Role
from engine.sansio import Link, Nanos
from engine.storage.entries import COMMAND, CONFIG, NOOP, Entry

if TYPE_CHECKING:
    from engine.raft.node import Raft

COMMIT_NOTICE_DIVISOR = 8
"""A new commit index that no entries carry is sent after this fraction of a heartbeat interval."""


class Leader(Role):
    """Leader role: replicates entries and sends heartbeats.

    `progress` tracks the replication state of each other member. Followers that come first in it
    are the first to receive entries and rounds of reads.
    """

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self.progress: dict[int, Progress] = {}
        self.term_start_index = raft.log.last + 1
        """Index of the first entry of this term. Until it is committed, the leader does not know
        which earlier entries are."""
        self.reads, self.deferred = ReadIndexQueue(self), DeferredReplication(self)
        self.membership_change = MembershipChange(self)
        self._commit_may_advance = True
        """True if the commit index may have advanced since the last iteration."""
        self.transfer_target = 0
        """Member that leadership is being transferred to, until `_transfer_deadline`; 0 if none."""
        self._transfer_deadline: Nanos = 0
        self._timeout_now_sent = False
        """True if TimeoutNow was sent. Until the target has started its election, or the deadline
        has passed, no proposal is accepted: followers with one more entry would not vote for the
        target."""
        self._elected_at = raft.now
        self._quorum_check_at = raft.now + raft.config.timeouts.election_max

    def begin(self) -> None:
        self._update_progress_table()
        self.raft.append((Entry(self.raft.term, NOOP, 0, b""),))

    def on_exit(self) -> None:
        self.reads.refuse_all()
        self.membership_change.cancel()

    def _update_progress_table(self) -> None:
        """Track the progress of the current members after a membership change."""
        raft = self.raft
        self._commit_may_advance = True
        previous, self.progress = self.progress, {}
        for member in raft.membership.peers:
            self.progress[member] = previous.get(member) or Progress(raft.log.last, raft.now)
        self.reads.choose_quorum()

    def prefer_followers(self, is_preferred: Callable[[int], bool]) -> None:
        """Move these followers to the front of the progress table."""
        order = sorted(self.progress, key=is_preferred, reverse=True)
        self.progress = {member: self.progress[member] for member in order}
        self.reads.choose_quorum()

    # --- requests --------------------------------------------------------------------------------

    def handle_request(self, request: Any) -> None:
        kind = type(request)
        if kind is Propose:
            self.propose(request)
        elif kind is RequestReadIndex:
            self.reads.add(request.context)
        elif kind is ChangeMembers:
            self.membership_change.start(request)
        else:
            self._transfer_leadership(request)

    def propose(self, request: Propose) -> None:
        raft = self.raft
        if reason := self.refusal_reason():
            raft.refuse(request.context, reason)
            return
        first = raft.log.last + 1
        raft.append(tuple([Entry(raft.term, COMMAND, crc, body) for crc, body in request.commands]))
        raft.add_result(Appended(request.context, first, raft.term))

    def refusal_reason(self) -> str:
        """Return the reason to refuse proposals, "" if there is none. Refusing them when too many
        bytes are uncommitted is the backpressure towards clients."""
        raft = self.raft
        if raft.disk_full:
            return "the disk of the leader is full"
        if not raft.membership.has_quorum(self._has_disk_space):
            return "the disks of too many members are full"
        if self.transfer_target:
            return "a leadership transfer is in progress"
        if raft.log.size_after(raft.commit_index) > raft.config.uncommitted_max:
            return "too many bytes are uncommitted"
        return ""

    def _has_disk_space(self, member: int) -> bool:
        """Return whether a member has disk space, according to its last reply."""
        progress = self.progress.get(member)
        return progress is None or not progress.disk_full

    def _transfer_leadership(self, request: TransferLeadership) -> None:
        raft = self.raft
        target = request.target or self._most_up_to_date_voter()
        if target == raft.node_id or target not in raft.membership.voters or self.transfer_target:
            raft.refuse(request.context, f"member {target} cannot become leader")
        else:
            self._start_transfer(target)

    def _most_up_to_date_voter(self) -> int:
        """Return the live voter with the highest match index; 0 if there is none."""
        candidates = [
            (progress.match, member)
            for member, progress in self.progress.items()
            if member in self.raft.membership.voters
            and not progress.disk_full
            and self.is_alive(member)
            # It has replied to this leader, not only to an earlier one.
            and (progress.match > 0 or progress.last_response_at > self._elected_at)
        ]
        return max(candidates, default=(0, 0))[1]

    def on_disk_space_changed(self) -> None:
        """Transfer leadership to another member when the disk is full."""
        if self.raft.disk_full and not self.transfer_target:
            self._start_transfer(self._most_up_to_date_voter())

    def _start_transfer(self, target: int) -> None:
        """Stop accepting proposals, and let this voter start an election once it has the whole
        log."""
        self.transfer_target, self._timeout_now_sent = target, False
        self._transfer_deadline = self.raft.now + self.raft.config.timeouts.election_max

    # --- members ---------------------------------------------------------------------------------

    def append_configuration(self, configuration: membership.Configuration) -> int:
        """Append a configuration to the log, and return its index."""
        body = membership.encode_configuration(configuration)
        self.raft.append((Entry(self.raft.term, CONFIG, crc32c(body), body),))
        self._update_progress_table()
        return self.raft.log.last

    def leave_after_removal(self) -> None:
        """Step down after the removal of this member is committed (4.2.2); the most up-to-date
        voter may start an election at once."""
        raft = self.raft
        for member in self.progress:
            self._send_heartbeat(member)  # with the commit index
        self._send_timeout_now(self._most_up_to_date_voter())
        raft.become_follower(raft.term, 0)

    def _send_timeout_now(self, member: int) -> None:
        raft = self.raft
        link = raft.link(member)
        if link is not None:
            raft.send_now(link, TimeoutNow(raft.term, raft.node_id, member))

    # --- replies ---------------------------------------------------------------------------------

    def receive(self, link: Link, message: Any) -> None:
        progress = self.progress.get(message.sender)
        if progress is None:
            return
        kind = type(message)
        if kind is AppendReply:
            # Before it was connected, it may have been down.
            silent_since = max(progress.last_response_at, progress.connected_at)
            self.raft.adaptive_timeout.record_silence(self.raft.now - silent_since, self.raft.now)
            progress.last_response_at, progress.chunk_retries = self.raft.now, 0
            progress.read_round_acked = max(progress.read_round_acked, message.round)
            progress.disk_full = message.full
            self._handle_append_reply(progress, message)
        elif kind is SnapshotReply:
            progress.last_response_at = self.raft.now
            ours = progress.state == SNAPSHOT and message.last == progress.snapshot
            # Ignore repeated requests: the chunk was sent already, or will be sent again after the
            # retry interval. Otherwise duplicated messages would multiply the chunks.
            if ours and message.offset != progress.offset:
                progress.offset, progress.paused = message.offset, False

    def _handle_append_reply(self, progress: Progress, reply: AppendReply) -> None:
        if reply.lost and not reply.accepted and reply.hint < progress.match:
            # The follower lost entries that it had acknowledged. Entries committed with its help
            # stay committed, since it does not vote until it has them again.
            progress.match = 0
            progress.probe(reply.hint + 1)
        elif reply.accepted:
            self._on_append_accepted(progress, reply)
        elif reply.previous > progress.match and progress.state != SNAPSHOT:
            self._on_append_rejected(progress, reply)

    def _on_append_accepted(self, progress: Progress, reply: AppendReply) -> None:
        agreed = reply.previous >= progress.next - 1
        progress.advance_match(reply.match, self.raft.now)
        self._commit_may_advance = True
        if progress.state == SNAPSHOT:
            if progress.match < progress.snapshot:
                return
            progress.probe(progress.match + 1)
        if progress.state == PROBE and agreed:
            # The logs match up to the next entry: stream all entries from there.
            progress.state, progress.paused = STREAM, False

    def _on_append_rejected(self, progress: Progress, reply: AppendReply) -> None:
        """Back up by one term (end of 5.3). Ignore replies to earlier probes."""
        if progress.state == PROBE and reply.previous != progress.next - 1:
            return
        hint = self.raft.log.find_conflict_by_term(reply.hint, reply.hint_term)
        progress.probe(min(hint + 1, reply.previous))

    def on_synced(self) -> None:
        self._commit_may_advance = True

    def on_link_change(self, link: Link, up: bool) -> None:
        """Send a heartbeat soon after a member reconnects: it has missed earlier messages."""
        member = self.raft.membership.member_at(link)
        if up and member in self.progress:
            progress = self.progress[member]
            progress.last_sent_at -= self.raft.config.timeouts.heartbeat
            progress.connected_at = self.raft.now

    # --- commit ----------------------------------------------------------------------------------

    def match_index(self, member: int) -> int:
        """Return the last index up to which this voter is known to have the log on its disk."""
        if member == self.raft.node_id:
            return self.raft.synced_index
        progress = self.progress.get(member)
        return 0 if progress is None else progress.match

    def _advance_commit(self) -> None:
        """Advance the commit index to the last entry of this term that a quorum has on disk."""
        raft = self.raft
        index = raft.membership.quorum_index(self.match_index)
        if index > raft.commit_index and raft.log.term(index) == raft.term:
            raft.commit_to(index)

    # --- quorum contact --------------------------------------------------------------------------

    def is_alive(self, member: int) -> bool:
        if member == self.raft.node_id:
            return True
        progress = self.progress.get(member)
        timeout = self.raft.extended_timeout(self.raft.config.timeouts.election_max)
        return progress is not None and self.raft.now - progress.last_response_at < timeout

    def has_quorum_contact(self) -> bool:
        """Return whether a quorum has replied recently, so that it would not elect another
        leader."""
        return self.raft.membership.has_quorum(self.is_alive)

    def on_timer(self) -> None:
        raft = self.raft
        if raft.now >= self._quorum_check_at:
            self._quorum_check_at = raft.now + raft.config.timeouts.election_min // 2
            if not self.has_quorum_contact():
                raft.become_follower(raft.term, 0)
                return
        if raft.now >= self._transfer_deadline:
            self.transfer_target = 0
            self.on_disk_space_changed()

    # --- sending ---------------------------------------------------------------------------------

    def send_pending(self) -> None:
        """Commit, confirm reads and send messages; called once per iteration of the event loop."""
        raft = self.raft
        self.membership_change.advance()
        if self._commit_may_advance:
            self._advance_commit()
            self.membership_change.continue_transition()
            if raft.role is not self:
                return
            self._commit_may_advance = False
        self.reads.start_round()
        last, since = raft.log.last, raft.now - raft.config.timeouts.heartbeat
        commit, read_round = raft.commit_index, self.reads.round
        for member, progress in self.progress.items():
            idle = progress.state == STREAM and progress.next > last
            up_to_date = progress.commit_sent >= commit and progress.read_round_sent >= read_round
            if not (idle and up_to_date and progress.last_sent_at > since):
                self._replicate_to(member, progress)
        target = self.transfer_target
        if target and not self._timeout_now_sent and self.match_index(target) == last:
            self._send_timeout_now(target)
            self._timeout_now_sent = True

    def _replicate_to(self, member: int, progress: Progress) -> None:
        raft = self.raft
        heartbeat = raft.config.timeouts.heartbeat
        heartbeat_due = raft.now - progress.last_sent_at >= heartbeat
        if progress.state != SNAPSHOT and progress.next <= raft.log.base:
            progress.begin_snapshot(raft.snapshots.retained[0].last)
        if progress.state == PROBE:
            if not progress.paused or heartbeat_due:
                self._send_entries(member, progress)
                progress.paused = True
        elif progress.state == STREAM:
            while self.can_stream(progress) and not self.deferred.defers(member, progress):
                self._send_entries(member, progress)
        elif not progress.paused or raft.now >= progress.chunk_retry_at(heartbeat):
            self._send_snapshot_chunk(member, progress)
        silent = progress.last_sent_at != raft.now
        due = silent and (heartbeat_due or self._must_send_commit(progress))
        if due or progress.read_round_sent < progress.read_round_due:
            self._send_heartbeat(member)

    def can_stream(self, progress: Progress) -> bool:
        raft = self.raft
        if progress.next > raft.log.last:
            return False
        if progress.disk_full and raft.log.last_without_body(progress.next) < progress.next:
            return False
        limit = progress.inflight_limit(raft.sync_time, raft.config.inflight_max)
        return len(progress.in_flight) < limit

    def _must_send_commit(self, progress: Progress) -> bool:
        """Return whether to send the commit index now, because no entries will carry it soon."""
        delay = self.raft.config.timeouts.heartbeat // COMMIT_NOTICE_DIVISOR
        idle = self.raft.now - progress.last_sent_at >= delay
        return idle and self._has_unsent_commit(progress)

    def _has_unsent_commit(self, progress: Progress) -> bool:
        if progress.state != STREAM or progress.commit_sent >= self.raft.commit_index:
            return False
        return progress.commit_sent < progress.next - 1

    def _send_entries(self, member: int, progress: Progress) -> None:
        """Send entries from `next` on; the message may be empty when it is a probe."""
        raft, previous = self.raft, progress.next - 1
        if progress.disk_full:  # a full disk still accepts entries without data
            last = raft.log.last_without_body(progress.next)
        else:
            last = raft.log.batch_end(progress.next, raft.config.entries_max, raft.config.bytes_max)
        self._send_append(member, progress, previous, last)
        if progress.state == STREAM:
            progress.in_flight.append((last, raft.now))
            progress.next = last + 1

    def _send_heartbeat(self, member: int) -> None:
        """Send a heartbeat: an empty message. It refers to the last entry sent, so that the reply
        shows whether that entry was lost."""
        progress = self.progress[member]
        previous = progress.next - 1
        if progress.state == SNAPSHOT or previous < self.raft.log.base:
            previous = 0  # every log contains index 0
        self._send_append(member, progress, previous, previous)

    def _send_append(self, member: int, progress: Progress, previous: int, last: int) -> None:
        raft = self.raft
        term = raft.log.term(previous)
        assert term >= 0, (raft, previous)
        message = AppendEntries(
            raft.term, raft.node_id, member, previous, term, raft.commit_index, self.reads.round, ()
        )
        progress.last_sent_at, progress.read_round_sent = raft.now, self.reads.round
        progress.commit_sent = min(raft.commit_index, last)
        link = raft.link(member)
        assert link is not None
        raft.send_now(link, WithEntries(message, last) if last > previous else message)

    # --- snapshots -------------------------------------------------------------------------------

    def _send_snapshot_chunk(self, member: int, progress: Progress) -> None:
        raft, link = self.raft, self.raft.link(member)
        snapshot = raft.snapshots.find(progress.snapshot)
        if snapshot is None:  # it was replaced by a newer one
            snapshot = raft.snapshots.retained[0]
            progress.begin_snapshot(snapshot.last)
        last, term, _, size = snapshot
        offset = min(progress.offset, size)
        message = InstallSnapshot(raft.term, raft.node_id, member, last, term, size, offset, b"")
        assert link is not None
        raft.send_now(link, WithChunk(message, min(raft.config.chunk_bytes, size - offset)))
        progress.on_chunk_sent(raft.now)

    # --- time ------------------------------------------------------------------------------------

    def wake_at(self) -> Nanos | None:
        raft, wake_at = self.raft, self._quorum_check_at
        heartbeat = raft.config.timeouts.heartbeat
        for progress in self.progress.values():
            deadline = progress.last_sent_at + heartbeat
            if progress.state == SNAPSHOT:
                deadline = min(deadline, progress.chunk_retry_at(heartbeat))
            if self._has_unsent_commit(progress):
                deadline = progress.last_sent_at + heartbeat // COMMIT_NOTICE_DIVISOR
            wake_at = min(wake_at, deadline)
        wake_at = min(wake_at, self.deferred.next_wakeup, self.membership_change.deadline)
        wake_at = min(wake_at, self.reads.ask_all_at)
        if self.transfer_target or raft.disk_full:
            wake_at = min(wake_at, max(self._transfer_deadline, raft.now + heartbeat))
        return wake_at

    def check(self) -> None:
        raft = self.raft
        assert raft.vote == raft.node_id, raft
        assert raft.log.last >= self.term_start_index, raft
        for progress in self.progress.values():
            assert progress.match < progress.next <= raft.log.last + 1, (raft, progress.match)
