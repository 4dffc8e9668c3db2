"""Follower role: appends the leader's entries, and starts an election after the election timeout.

Implements the receiver of AppendEntries (figure 2). Entries that the log already has are kept: only
a conflict truncates the log, since a delayed or duplicated message may contain fewer entries. The
commit index never moves beyond the entries that the same message has verified.

A group without new entries is *idle*. Its followers mark their replies as idle, which allows the
leader a long pause before the next heartbeat. If a client or a candidate contacts a follower during
the pause, the leader may be down. The follower then repeats its last reply without the mark, and a
live leader answers with a heartbeat at once. None of this affects safety, since no read or vote
depends on a timeout.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from engine.raft.config import MILLISECOND
from engine.raft.messages import (
    IDLE,
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Message,
    Request,
    TimeoutNow,
)
from engine.raft.role import Role
from engine.sansio import Link, Nanos, Send

if TYPE_CHECKING:
    from engine.raft.node import Raft
    from engine.storage.entries import Entry

CAMPAIGN_STAGGER: Nanos = 15 * MILLISECOND
"""Delay between the campaigns of two members after the connection to the leader broke. All members
notice this at the same time; simultaneous candidates would split the vote, which costs an election
timeout."""
IDLE_AFTER = 2
"""A follower considers its group idle after this many `idle_heartbeat` intervals without new
entries, client requests or vote requests."""


class Follower(Role):
    """Follower role. The member becomes a candidate if it receives nothing from a leader until
    `election_deadline`."""

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self.election_deadline: Nanos = raft.now + raft.random_election_timeout()
        self._timeout: Nanos = 0
        self._redraw_at: Nanos = 0
        """`_timeout` is the random election timeout that each message from the leader restarts. A
        new value is drawn for the first message after `_redraw_at`."""
        self.leader_commit: int | None = None
        """Greatest commit index in the leader's messages, which shows how far this member lags."""
        self.leader_busy_at: Nanos = 0
        self._overtaken_at: Nanos = 0
        """Time since which only the control connection has brought messages of the leader, or 0."""
        self._active_at: Nanos = raft.now
        self._idle_reply: Send | None = None
        """Message that ends the leader's long pause between heartbeats: a copy of this follower's
        last reply, without the `IDLE` hint that allowed the pause. None if that reply had no such
        hint."""

    def receive(self, link: Link, message: Message) -> None:
        if type(message) is AppendEntries:
            if message.previous or message.round or not message.commit:
                self._overtaken_at = 0
            else:
                timeout = self.raft.adaptive_timeout
                self._overtaken_at = timeout.record_overtaking(self._overtaken_at, self.raft.now)
            self._on_leader_message(message.sender)
            if not message.commit and self.leader_commit:
                self.leader_busy_at = self.raft.now
            self.leader_commit = max(self.leader_commit or 0, message.commit)
            self._handle_append(link, message)
        elif type(message) is InstallSnapshot:
            self._overtaken_at = 0
            self._on_leader_message(message.sender)
            self.raft.snapshots.handle_chunk(link, message)
        elif type(message) is TimeoutNow and self.raft.promotable():
            self.raft.campaign(pre_vote=False, transfer=True)

    def _on_leader_message(self, leader: int) -> None:
        """Restart the election timer after a message from the leader. A new random timeout is drawn
        at most twice per heartbeat interval."""
        raft = self.raft
        raft.on_leader_contact(leader)
        self._idle_reply = None
        if raft.now >= self._redraw_at:
            self._timeout = raft.random_election_timeout()
            self._redraw_at = raft.now + raft.heartbeat // 2
        self.election_deadline = raft.now + self._timeout

    def _reset_election_timer(self) -> None:
        raft = self.raft
        self.election_deadline = max(raft.now, raft.quiet_until) + raft.random_election_timeout()

    def is_behind(self) -> bool:
        return (self.leader_commit or 0) > self.raft.commit_index

    def handle_request(self, request: Request) -> None:
        self.on_leader_missed()
        super().handle_request(request)

    def on_leader_missed(self) -> None:
        """End the long heartbeat pause of an idle group, because the leader may be down. Ask the
        leader for a heartbeat now, and return to the normal election timeout."""
        raft, withdrawal = self.raft, self._idle_reply
        self._active_at, self._idle_reply = raft.now, None
        if withdrawal is not None:
            raft.send_now(withdrawal.link, withdrawal.message)  # type: ignore[arg-type]
            raft.quiet_until = min(raft.quiet_until, raft.now - raft.heartbeat)
            self.election_deadline = min(self.election_deadline, raft.quiet_until + self._timeout)

    def on_vote_granted(self) -> None:
        """Reset the election timer after granting a vote, to give the candidate time (figure 2)."""
        self._reset_election_timer()

    def on_loop_stalled(self, delay: Nanos) -> None:
        """Reset the election timer after this member's event loop has stalled, since messages from
        the leader may be waiting unread."""
        self._reset_election_timer()

    def busy_heartbeats(self) -> list[Send]:
        raft = self.raft
        if (link := raft.link(raft.leader)) is None:
            return []
        heartbeat = AppendEntries(raft.term, raft.leader, raft.node_id, 0, 0, 0, 0, ())
        return [Send(link, raft.append_reply(heartbeat, True, 0))]

    def on_link_change(self, link: Link, up: bool) -> None:
        """Campaign soon when the connection to the leader breaks, which detects a crash earlier
        than the election timeout. If the leader is alive, the other members refuse the pre-vote."""
        raft = self.raft
        if not up and link == raft.link(raft.leader):
            others = [member for member in raft.membership.all_voters if member != raft.leader]
            rank = others.index(raft.node_id) if raft.node_id in others else len(others)
            raft.leader = 0
            hint = rank * CAMPAIGN_STAGGER + raft.rng.randint(0, CAMPAIGN_STAGGER // 4)
            self.election_deadline = min(self.election_deadline, raft.now + hint)

    # --- entries ---------------------------------------------------------------------------------

    def _handle_append(self, link: Link, request: AppendEntries) -> None:
        raft = self.raft
        if request.previous < raft.log.base:
            request = self._skip_compacted(request)
        if not self._log_matches(request):
            self._active_at = raft.now
            raft.send_when_state_is_synced(link, raft.append_reply(request, False, 0))
            return
        verified, new = request.previous, request.entries
        if new and verified < raft.log.last:
            matching = self._matching_count(verified, new)
            verified, new = verified + matching, new[matching:]
        if new and not raft.entries_fit:
            # A full disk still accepts the empty entry of a new leader, so that reads continue.
            new = tuple(takewhile(lambda entry: not entry.body, new))
        if new:
            if verified < raft.log.last:
                raft.truncate(verified + 1)
            raft.append(new)
            verified += len(new)
        if request.commit > raft.commit_index:
            raft.commit_to(self._new_commit_index(request, verified))
        if new:
            self._active_at = raft.now
            raft.send_after_sync(link, raft.append_reply(request, True, verified))
        else:
            # A heartbeat reply does not wait for the disk. Entries in a snapshot are committed.
            match = raft.synced_index
            if verified < match:
                match = min(max(verified, raft.log.base), match)
            self._reply_to_heartbeat(link, raft.append_reply(request, True, match))

    def _reply_to_heartbeat(self, link: Link, reply: AppendReply) -> None:
        raft = self.raft
        pause = raft.config.idle_heartbeat
        if pause and raft.now - self._active_at >= IDLE_AFTER * pause and raft.may_rest():
            self._idle_reply, reply = Send(link, reply), reply._replace(hint=IDLE)
            raft.quiet_until = raft.now + pause
            self.election_deadline += pause
        raft.send_when_state_is_synced(link, reply)

    def _skip_compacted(self, request: AppendEntries) -> AppendEntries:
        """Return a copy of `request` without the entries that this member's snapshot already
        covers. They need no check, since they are committed and so match the leader's log."""
        log = self.raft.log
        skipped = log.base - request.previous
        if skipped > len(request.entries):
            # The snapshot covers all entries: keep only the last index of the message.
            reach = request.previous + len(request.entries)
            return request._replace(previous=reach, previous_term=log.term(reach), entries=())
        return request._replace(
            previous=log.base, previous_term=log.base_term, entries=request.entries[skipped:]
        )

    def _log_matches(self, request: AppendEntries) -> bool:
        """Run the consistency check of AppendEntries (5.3): return whether the log has an entry
        with the request's previous index and term. If so, it equals the leader's log up to that
        entry."""
        return self.raft.log.term(request.previous) == request.previous_term

    def _matching_count(self, previous: int, entries: tuple[Entry, ...]) -> int:
        """Return how many of `entries`, counted from the first, the log already has. They follow
        the index `previous`."""
        log = self.raft.log
        for count, entry in enumerate(entries):
            if log.term(previous + 1 + count) != entry.term:
                return count
        return len(entries)

    def _new_commit_index(self, request: AppendEntries, verified: int) -> int:
        return min(request.commit, verified)

    # --- time ------------------------------------------------------------------------------------

    def on_timer(self) -> None:
        raft = self.raft
        if raft.now >= self.election_deadline:
            if raft.promotable():
                raft.campaign(pre_vote=True)
            else:
                raft.leader = 0
                self._reset_election_timer()

    def wake_at(self) -> Nanos | None:
        return self.election_deadline
