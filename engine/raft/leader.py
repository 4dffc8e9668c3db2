"""Leader role: appends and replicates entries, and advances the commit index.

Only entries of the leader's own term are committed by counting copies; earlier entries are
committed together with them (Raft, 5.4.2 and figure 8). The leader counts itself only once an entry
is on its own disk. It steps down if it has had no contact with a quorum for an election timeout
(check-quorum), so that clients learn of it and its log does not grow in vain.

Reads are confirmed in rounds (ReadIndex, thesis 6.4): all reads since the last round wait for one
round of messages that *begins* after them, and only one round is in progress at a time.

Entries are repeated only after a follower has rejected a later message. On a slow link, heartbeats
wait behind large entries and chunks. So while data is unacknowledged, the follower also gets
heartbeats over the control connection (`engine.sansio.control`), which only show that both are
alive.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.kernels.checksum import crc32c
from engine.raft import membership
from engine.raft.deferred_replication import DeferredReplication
from engine.raft.membership_change import MembershipChange
from engine.raft.messages import (
    DISKS_FULL,
    IDLE,
    Appended,
    AppendEntries,
    AppendReply,
    ChangeMembers,
    InstallSnapshot,
    Message,
    Propose,
    Request,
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
from engine.sansio import NEVER, Link, Nanos, Send, control
from engine.storage.entries import COMMAND, CONFIG, NOOP, Entry

if TYPE_CHECKING:
    from engine.raft.node import Raft

COMMIT_NOTICE_DIVISOR = 8
"""Divisor of the heartbeat interval for announcing a new commit index. If the leader has no entries
to send along with that index, it sends a heartbeat after this shorter interval."""
PROBE_BYTES_MAX = 1 << 10
"""Size up to which entries go along with a probe, which saves a round trip if the logs agree. An
unanswered probe is repeated with each heartbeat, so it has to be small."""


class Leader(Role):
    """Leader role: replicates entries and sends heartbeats.

    `progress` tracks the replication state of each other member.
    """

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self.progress: dict[int, Progress] = {}
        self.term_start_index = raft.log.last + 1
        """Index of the first entry of this term. Until that entry is committed, the leader does not
        know which earlier entries are committed."""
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
        self._saw_full_disk = False
        """True if any follower has reported a full disk in this term."""
        self._handover_at: Nanos = 0
        """Earliest time at which the leader asks a follower to take over, if full disks keep it
        from committing the first entry of its term."""
        self._offered_index = 0
        """Last index of the log at the previous call of `_send_to_followers`. It shows whether the
        log has grown since."""
        self._wake_at: Nanos = raft.now
        self._elected_at: Nanos = raft.now
        self._quorum_check_at: Nanos = raft.now + raft.config.timeouts.election_max

    def begin(self) -> None:
        self._update_progress_table()
        self.raft.append((Entry(self.raft.term, NOOP, 0, b""),))

    def on_exit(self) -> None:
        self.reads.refuse_all("this member is no longer the leader")
        self.membership_change.cancel()

    def _update_progress_table(self) -> None:
        """Track the progress of the current members after a membership change."""
        raft = self.raft
        self._commit_may_advance = True
        previous, self.progress = self.progress, {}
        for member in raft.membership.peers:
            self.progress[member] = previous.get(member) or Progress(raft.log.last, raft.now)
        self.deferred.choose_quorum()

    # --- requests --------------------------------------------------------------------------------

    def handle_request(self, request: Request) -> None:
        if type(request) is Propose:
            self.propose(request)
        elif type(request) is RequestReadIndex:
            self.reads.add(request.context)
        elif type(request) is ChangeMembers:
            self.membership_change.start(request)
        elif type(request) is TransferLeadership:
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
        """Return the reason why the leader must refuse proposals now; "" if there is none. One
        reason is that too many bytes are uncommitted, which applies backpressure to clients."""
        raft = self.raft
        if (raft.disk_full or self._saw_full_disk) and self._quorum_lacks_space():
            return DISKS_FULL
        if raft.disk_full:
            return "the disk of the leader is full"
        if self.transfer_target:
            return "a leadership transfer is in progress"
        log, commit = raft.log, raft.commit_index
        limit = raft.config.uncommitted_max
        if commit < log.last and (size := log.size_after(commit)) > limit:
            return f"too many bytes are uncommitted ({size:,}, and the limit is {limit:,})"
        return ""

    def lacks_disk_space(self) -> bool:
        return self.raft.disk_full or (self._saw_full_disk and self._quorum_lacks_space())

    def _quorum_lacks_space(self) -> bool:
        """Return whether a quorum responds, but too few of those members have disk space."""
        return not self.raft.membership.has_quorum(self._has_disk_space) and self.has_live_leader()

    def _has_disk_space(self, member: int) -> bool:
        """Return whether a member responds, and had disk space at its last reply."""
        progress = self.progress.get(member)
        is_full = self.raft.disk_full if progress is None else progress.disk_full
        return not is_full and self.is_alive(member)

    def _is_stuck(self, member: int) -> bool:
        """Return whether a follower cannot advance because its disk is full: it has no space for
        its next entry, or for the snapshot that it needs."""
        progress, log = self.progress.get(member), self.raft.log
        if progress is None or not progress.disk_full or progress.state == PROBE:
            return False
        if progress.state == SNAPSHOT:
            return True
        first = progress.next
        return log.base < first <= log.last and log.last_without_body(first) < first

    def _check_blocked(self) -> None:
        """Set `is_blocked` if the followers' full disks keep the last entry from being committed.

        If even the first entry of this term cannot be committed, the leader cannot serve reads
        either. If the followers with full disks then form a quorum, the leader asks one of them to
        start an election: as leader, that follower replaces the entries that do not fit, and can
        serve reads. If they form no quorum, another leader would not help, so waiting reads are
        refused with `DISKS_FULL`.
        """
        raft, has_quorum = self.raft, self.raft.membership.has_quorum
        stuck = [one for one in self.progress if self._is_stuck(one) and self.is_alive(one)]
        self.is_blocked = bool(stuck) and not has_quorum(
            lambda member: member not in stuck and self.is_alive(member)
        )
        if raft.commit_index >= self.term_start_index:
            return
        if self.is_blocked and not has_quorum(stuck.__contains__):
            self.reads.refuse_all(DISKS_FULL)
        if raft.now < self._handover_at:
            return
        stuck.sort(key=lambda member: self.progress[member].next)
        for count, member in enumerate(stuck, 1):
            if has_quorum(stuck[:count].__contains__):  # all of these would vote for the last one
                self._handover_at = raft.now + raft.config.timeouts.election_max
                self._send_timeout_now(member)
                return

    def _transfer_leadership(self, request: TransferLeadership) -> None:
        raft = self.raft
        target = request.target or self._most_up_to_date_voter()
        if target == raft.node_id or target not in raft.membership.voters or self.transfer_target:
            raft.refuse(request.context, f"member {target} cannot become leader")
        else:
            self._start_transfer(target)

    def _most_up_to_date_voter(self) -> int:
        """Return the voting follower with the highest match index, among those that are alive, have
        replied to this leader, and have disk space. Return 0 if there is none."""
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
        """If this leader's disk has become full, start to transfer leadership to the most
        up-to-date voter that has space, unless a transfer is already under way."""
        if self.raft.disk_full and not self.transfer_target:
            self._start_transfer(self._most_up_to_date_voter())

    def _start_transfer(self, target: int) -> None:
        """Begin to transfer leadership to the voter `target`, which is asked to start an election
        once it has the whole log. Proposals are refused during the transfer."""
        self.transfer_target, self._timeout_now_sent = target, False
        self._offered_index = 0  # no entries are deferred during a transfer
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

    def receive(self, link: Link, message: Message) -> None:
        progress = self.progress.get(message.sender)
        if progress is None:
            return
        if type(message) is AppendReply:
            self._on_append_reply(progress, message)
        elif type(message) is SnapshotReply:
            progress.last_response_at = self.raft.now
            if progress.transfer is not None and message.last == progress.transfer.last:
                progress.transfer.on_reply(message.offset, progress.read_round_acked)

    def _on_append_reply(self, progress: Progress, reply: AppendReply) -> None:
        raft, now = self.raft, self.raft.now
        if (silence := progress.silence(now)) > raft.heartbeat:
            # Time before the follower connected is no delay: it may have been down.
            raft.adaptive_timeout.record_silence(min(silence, now - progress.connected_at), now)
        progress.last_response_at = progress.quiet_until = now
        if reply.previous or reply.round:
            progress.overtaken_at = 0
        else:
            progress.overtaken_at = raft.adaptive_timeout.record_overtaking(
                progress.overtaken_at, now
            )
        if reply.hint == IDLE and reply.accepted and reply.match == raft.log.last:
            self._rest(progress)
        if progress.read_round_acked < reply.round <= progress.read_round_sent:
            progress.read_round_acked = reply.round
        progress.disk_full = reply.full
        self._saw_full_disk = self._saw_full_disk or progress.disk_full
        if reply.accepted:
            self._on_append_accepted(progress, reply)
        else:
            self._on_append_rejected(progress, reply)

    def _rest(self, progress: Progress) -> None:
        """Pause the heartbeats to an idle follower, if pauses are enabled and the leader has no
        work pending. The pause ends at a multiple of `idle_heartbeat`, so that the leader wakes up
        only once for all followers."""
        pause = self.raft.config.idle_heartbeat
        if pause and self.raft.may_rest():
            progress.quiet_until = (self.raft.now // pause + 1) * pause

    def _on_append_accepted(self, progress: Progress, reply: AppendReply) -> None:
        self._commit_may_advance = True
        if progress.state == STREAM:
            progress.advance_match(reply.match, self.raft.now)
            return
        agreed = reply.previous >= progress.next - 1
        progress.advance_match(reply.match, self.raft.now)
        if progress.transfer is not None:
            if progress.match < progress.transfer.last:
                return
            progress.probe(progress.match + 1)
        if agreed:
            # The logs match up to the next entry: stream all entries from there.
            progress.state, progress.paused = STREAM, False

    def _on_append_rejected(self, progress: Progress, reply: AppendReply) -> None:
        """Handle a follower's rejection of entries: probe its log again, one whole term further
        back (Raft, end of 5.3). Rejections of earlier probes are ignored."""
        if reply.lost and reply.hint < progress.match:
            # The follower lost entries that it had acknowledged. Entries committed with its help
            # stay committed, since it does not vote until it has them again.
            progress.match = 0
            progress.probe(reply.hint + 1)
        elif reply.previous > progress.match and progress.state != SNAPSHOT:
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
            progress.last_sent_at -= self.raft.heartbeat
            progress.connected_at = self.raft.now
            if progress.transfer is not None:
                progress.transfer.rewind()
            progress.quiet_until = min(progress.quiet_until, self.raft.now)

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
        return progress is not None and progress.silence(self.raft.now) < timeout

    def has_live_leader(self) -> bool:
        """Return whether a quorum has replied to this leader recently, and so would not elect
        another one."""
        return self.raft.membership.has_quorum(self.is_alive)

    def on_loop_stalled(self, delay: Nanos) -> None:
        """Subtract a stall of the leader's own event loop from the time that each follower has been
        silent, since their replies may be waiting unread."""
        now = self.raft.now
        for progress in self.progress.values():
            if (silence := progress.silence(now)) > 0:
                progress.quiet_until = now - max(0, silence - delay)

    def busy_heartbeats(self) -> list[Send]:
        raft, links = self.raft, self.raft.membership.links
        return [
            Send(links[member], AppendEntries(raft.term, raft.node_id, member, 0, 0, 0, 0, ()))
            for member in raft.membership.all_voters
            if member != raft.node_id
        ]

    def on_timer(self) -> None:
        raft = self.raft
        if raft.now >= self._quorum_check_at:
            self._quorum_check_at = raft.now + raft.config.timeouts.election_min // 2
            if not self.has_live_leader():
                raft.become_follower(raft.term, 0)
                return
        if (self.transfer_target or raft.disk_full) and raft.now >= self._transfer_deadline:
            self.transfer_target = 0
            self.on_disk_space_changed()

    # --- sending ---------------------------------------------------------------------------------

    def send_pending(self) -> None:
        """Commit, confirm reads and send messages; called once per iteration of the event loop."""
        raft, reads, change = self.raft, self.reads, self.membership_change
        wake_at = max(self._quorum_check_at, self._quiet_until())
        if change.requested is not None:
            change.advance()
            wake_at = min(wake_at, change.deadline)
        if self._commit_may_advance:
            if raft.commit_index < raft.log.last:
                self._advance_commit()
            if raft.membership.in_transition:
                change.continue_transition()
                if raft.role is not self:
                    return
            self._commit_may_advance = False
        if self._saw_full_disk:
            self._check_blocked()
        if reads.has_pending:
            reads.start_round()
            if reads.ask_all_at < wake_at:
                wake_at = reads.ask_all_at
        if self.transfer_target or raft.disk_full:
            retry_at = raft.now + raft.heartbeat
            wake_at = min(wake_at, max(self._transfer_deadline, retry_at))
        self._wake_at = self._send_to_followers(wake_at)
        target = self.transfer_target
        if target and not self._timeout_now_sent and self.match_index(target) == raft.log.last:
            self._send_timeout_now(target)
            self._timeout_now_sent = True

    def _quiet_until(self) -> Nanos:
        """Return the time until which no follower is expected to reply, because heartbeats are
        paused. The quorum check need not run before then."""
        until = self.raft.now + self.raft.config.idle_heartbeat
        for progress in self.progress.values():
            until = min(until, progress.quiet_until)
        return until

    def _send_to_followers(self, wake_at: Nanos) -> Nanos:
        """Send the entries, snapshot chunks and heartbeats that are due. Return the time at which
        the next message is due, or `wake_at` if that is earlier."""
        raft = self.raft
        now, last, heartbeat = raft.now, raft.log.last, raft.heartbeat
        has_grown, self._offered_index = last != self._offered_index, last
        for member, progress in self.progress.items():
            if progress.state != STREAM or progress.next <= raft.log.base:
                wake_at = min(wake_at, self._catch_up(member, progress))
            elif progress.next <= last and (has_grown or now >= progress.deferred_until):
                self._stream(member, progress)
            due_at = max(progress.last_sent_at + heartbeat, progress.quiet_until)
            if now < progress.deferred_until:  # these entries will carry the commit index
                if progress.deferred_until < wake_at:
                    wake_at = progress.deferred_until
            elif progress.commit_sent < raft.commit_index and progress.awaits_commit():
                due_at = progress.last_sent_at + heartbeat // COMMIT_NOTICE_DIVISOR
            if now >= due_at or progress.read_round_sent < progress.read_round_due:
                self._send_heartbeat(member)
                due_at = now + heartbeat
            if due_at < wake_at:
                wake_at = due_at
            if progress.in_flight or progress.transfer is not None:
                wake_at = min(wake_at, self._show_liveness(member, progress))
        return wake_at

    def _show_liveness(self, member: int, progress: Progress) -> Nanos:
        """Send a heartbeat over the control connection, once data has been unacknowledged for a
        heartbeat interval. Return the time of the next one."""
        raft = self.raft
        since = progress.in_flight[0][1] if progress.in_flight else 0
        if raft.now < (due_at := max(since, progress.control_sent_at) + raft.heartbeat):
            return due_at
        progress.control_sent_at = raft.now
        heartbeat = AppendEntries(raft.term, raft.node_id, member, 0, 0, raft.commit_index, 0, ())
        raft.send_now(control(raft.membership.links[member].principal), heartbeat)
        return raft.now + raft.heartbeat

    def _catch_up(self, member: int, progress: Progress) -> Nanos:
        """Send a follower that lags behind what is due: a probe (an `AppendEntries` that looks for
        the point where the two logs diverge), or snapshot chunks if the entries that it needs are
        compacted. Return when to call this again, apart from the time of the next heartbeat."""
        raft = self.raft
        if progress.state == SNAPSHOT or progress.next <= raft.log.base:
            return self._send_snapshot(member, progress)
        if not progress.paused or raft.now - progress.last_sent_at >= raft.heartbeat:
            self._send_entries(member, progress)
            progress.paused = True
        return NEVER

    def _stream(self, member: int, progress: Progress) -> None:
        """Send a follower the entries that it has not been sent yet. Stop early if too many
        messages to it are unanswered, if its disk is full, or if `DeferredReplication` holds the
        entries back."""
        raft, in_flight = self.raft, progress.in_flight
        while progress.next <= raft.log.last:
            if progress.disk_full and raft.log.last_without_body(progress.next) < progress.next:
                return
            if in_flight and len(in_flight) >= progress.inflight_limit(
                raft.sync_time, raft.config.inflight_max
            ):
                return
            if member not in self.deferred.first_quorum and self.deferred.defers(progress):
                return
            self._send_entries(member, progress)

    def _send_entries(self, member: int, progress: Progress) -> None:
        """Send a follower one message with the entries from `progress.next` on. While the leader
        searches for the point where the two logs diverge, the message may have no entries."""
        raft, previous = self.raft, progress.next - 1
        if progress.disk_full:  # a full disk still accepts entries without data
            last = raft.log.last_without_body(progress.next)
        else:
            last = raft.log.batch_end(progress.next, raft.config.entries_max, raft.config.bytes_max)
        if progress.state == PROBE and raft.log.size_between(previous, last) > PROBE_BYTES_MAX:
            last = previous
        self._send_append(member, progress, previous, last)
        if progress.state == STREAM:
            progress.in_flight.append((last, raft.now))
            progress.next, progress.deferred_until = last + 1, 0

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
        term, commit, read_round = raft.log.term(previous), raft.commit_index, self.reads.round
        assert term >= 0, (raft, previous)
        message = AppendEntries(
            raft.term, raft.node_id, member, previous, term, commit, read_round, ()
        )
        progress.last_sent_at, progress.read_round_sent = raft.now, read_round
        progress.quiet_until = min(progress.quiet_until, raft.now)  # a reply is due
        progress.commit_sent = commit if commit < last else last
        link = raft.membership.links[member]
        raft.send_now(link, WithEntries(message, last) if last > previous else message)

    # --- snapshots -------------------------------------------------------------------------------

    def _send_snapshot(self, member: int, progress: Progress) -> Nanos:
        """Send the chunks that are due, and return when to call this again."""
        raft, transfer = self.raft, progress.transfer
        snapshot = None if transfer is None else raft.snapshots.find(transfer.last)
        if transfer is None or snapshot is None:  # a newer snapshot may have replaced it
            snapshot = raft.snapshots.retained[0]
            transfer = progress.begin_snapshot(snapshot.last, snapshot.size)
        last, term, _, size = snapshot

        def send(length: int) -> None:
            offset = transfer.sent
            chunk = InstallSnapshot(raft.term, raft.node_id, member, last, term, size, offset, b"")
            raft.send_now(raft.membership.links[member], WithChunk(chunk, length))

        while transfer.may_send(raft.config.chunk_bytes):
            send(length := min(raft.config.chunk_bytes, size - transfer.sent))
            transfer.on_chunk_sent(length, self.reads.next_round())
            progress.last_sent_at = raft.now
        if transfer.must_ask(progress.read_round_acked, raft.now, raft.heartbeat):
            send(0)
        return transfer.ask_at

    # --- time ------------------------------------------------------------------------------------

    def wake_at(self) -> Nanos | None:
        return self._wake_at

    def check(self) -> None:
        raft = self.raft
        assert raft.vote == raft.node_id, raft
        assert raft.log.last >= self.term_start_index, raft
        for progress in self.progress.values():
            assert progress.match < progress.next <= raft.log.last + 1, (raft, progress.match)
