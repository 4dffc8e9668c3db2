"""Read probes: a fast path for ReadIndex (thesis, 6.4) on an idle leader, which bypasses the Raft
node.

Before a leader serves a read, a quorum must confirm that it is still in the leader's term. This
check changes no state on either side, so the server can run it without the node and its timers.

A *probe* is an `AppendEntries` without entries at index 0, which every log contains, with a round
number from `FIRST_ROUND` on. A follower that does not know probes treats it as a heartbeat, and
sends the same reply. Probes go to as few followers as a quorum needs. If probes cannot be used, or
a reply is late, the read goes to the node (`engine.raft.read_index`), which retries it or refuses
it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.config import MILLISECOND
from engine.raft.leader import Leader
from engine.raft.messages import AppendEntries, AppendReply, RequestReadIndex
from engine.sansio import NEVER, SECOND, Nanos, ReadState, Send

if TYPE_CHECKING:
    from engine.raft.node import Raft

FIRST_ROUND = 1 << 61
"""Lowest round number of read probes, the heartbeats with which the server confirms reads without
the Raft node. The Raft node's own ReadIndex rounds never get this high, so replies to the two
cannot be confused."""
PROBE_TIMEOUT: Nanos = 10 * MILLISECOND
PROBE_PAUSE: Nanos = SECOND
"""Time for which the leader leaves all reads to the Raft node, after it has sent read probes to all
followers and no quorum has replied in time. That happens on a network with long delays."""


class ReadProbes:
    """Fast path that confirms reads without the Raft node. On a leader it sends probes (empty
    heartbeats), one round at a time; on a follower it answers them."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.deadline: Nanos = NEVER
        """Time at which the current round expires."""
        self._round = FIRST_ROUND
        self._term = 0
        self._read = ReadState(0, 0)
        """Result to return if a quorum replies to the current probes: the number that identifies
        the waiting read, and the commit index at which it may be served."""
        self._voters: tuple[int, ...] = ()
        self._unanswered: set[int] = set()
        self._answered: list[int] = []
        """Followers that have replied to the last round of probes. If they are enough for a quorum,
        the next round asks only them."""
        self._asked_all = False
        self._paused_until: Nanos = 0

    def can_start(self, applied_index: int, now: Nanos) -> bool:
        """Return whether a round of read probes can start now. This member must be a voter and the
        leader, have committed an entry of its term, and have applied all committed entries. No
        round may be in progress, probes must not be paused, and the configuration must not be
        joint."""
        raft, role = self._raft, self._raft.role
        return (
            type(role) is Leader
            and applied_index >= raft.commit_index >= role.term_start_index
            and raft.membership.is_voter
            and not raft.membership.outgoing
            and self.deadline == NEVER
            and now >= self._paused_until
        )

    def start(self, context: int, now: Nanos) -> list[Send]:
        """Start confirming the read that `context` identifies, and return the probes (empty
        heartbeats) to send to followers. Call `result` right afterwards, since a group with a
        single voter needs no replies."""
        raft, voters, asked = self._raft, self._raft.membership.voters, self._answered
        term, node_id, links = raft.term, raft.node_id, raft.membership.links
        self._asked_all = voters != self._voters or len(asked) < len(voters) // 2
        if self._asked_all:
            asked = [member for member in voters if member != node_id]
        self._round = number = self._round + 1
        self._term, self._voters, self._unanswered, self._answered = term, voters, set(asked), []
        self._read, self.deadline = ReadState(context, raft.commit_index), now + PROBE_TIMEOUT
        sends = []
        for member in asked:
            probe = AppendEntries(term, node_id, member, 0, 0, 0, number, ())
            sends.append(Send(links[member], probe))
        return sends

    def on_reply(self, reply: AppendReply) -> None:
        """Count a follower's reply toward the current round of probes. A rejection does not count:
        it carries the follower's current term, but may answer a probe of an earlier term."""
        if (
            reply.round == self._round
            and reply.term == self._term
            and reply.accepted
            and reply.to == self._raft.node_id
            and reply.sender in self._unanswered
        ):
            self._unanswered.remove(reply.sender)
            self._answered.append(reply.sender)

    def result(self) -> ReadState | None:
        """If a quorum has replied to the current probes, which confirms that this member is still
        the leader, end their round and return the read that may now be served. Otherwise return
        None."""
        if self.deadline == NEVER or len(self._answered) < len(self._voters) // 2:
            return None
        del self._answered[len(self._voters) // 2 :]
        self._unanswered.clear()
        self.deadline = NEVER
        return self._read

    def expire(self, now: Nanos) -> RequestReadIndex:
        """End a round of probes that has timed out. Return a request with which the Raft node
        confirms the read in the normal way."""
        self._answered, self.deadline = [], NEVER
        self._unanswered.clear()
        if self._asked_all:
            self._paused_until = now + PROBE_PAUSE
        return RequestReadIndex(self._read.context)

    def reply_to(self, probe: AppendEntries) -> AppendReply | None:
        """On a follower, return the reply to a read probe from the current leader. Return None if
        the probe must go to the Raft node instead, for example because its term differs."""
        raft = self._raft
        term, sender, to = probe.term, probe.sender, probe.to
        if term != raft.term or sender != raft.leader or to != raft.node_id:
            return None
        if not raft.state_is_synced():
            return None
        return AppendReply(term, to, sender, 0, probe.round, True, 0, 0, 0, False, False)
