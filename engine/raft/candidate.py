"""Candidate role: requests pre-votes first, then votes.

A pre-vote changes no state: it keeps a partitioned member from incrementing its term in vain
(thesis, 9.6). In the real election the candidate's own vote counts once it is on disk, as the votes
of the others do, and only then the election timeout starts. Requests are repeated with every
heartbeat interval, since messages may be lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.messages import AppendEntries, InstallSnapshot, Message, VoteReply, VoteRequest
from engine.raft.role import Role
from engine.sansio import Link, Nanos

if TYPE_CHECKING:
    from engine.raft.node import Raft


class Candidate(Role):
    """Candidate role, in a pre-vote or an election; `votes` holds the replies received so far."""

    def __init__(self, raft: Raft, *, pre_vote: bool, transfer: bool) -> None:
        super().__init__(raft)
        self.is_pre_vote, self.is_transfer = pre_vote, transfer
        self.votes: dict[int, bool] = {}
        self.election_deadline = raft.now + raft.random_election_timeout()
        self._retry_at = raft.now + raft.heartbeat

    def begin(self) -> None:
        raft = self.raft
        if not self.is_pre_vote:
            raft.set_state(raft.term + 1, raft.node_id)
        self._request_votes()
        self.on_synced()  # a pre-vote needs no sync

    def on_synced(self) -> None:
        """Count this member's own vote once it is synced."""
        raft = self.raft
        if raft.node_id not in self.votes and self._is_synced():
            self.votes[raft.node_id] = True
            self.election_deadline = raft.now + raft.random_election_timeout()
            self._check_result()

    def _is_synced(self) -> bool:
        """Return whether the candidate's new term and its own vote are on disk. This is always True
        in a pre-vote, which changes neither."""
        return self.is_pre_vote or self.raft.state_is_synced()

    def on_vote_granted(self) -> None:
        """Give up a pre-vote campaign after granting this member's vote to another candidate."""
        if self.is_pre_vote:
            self.raft.become_follower(self.raft.term, 0)

    def on_pre_vote_granted(self, request: VoteRequest) -> None:
        """Give way to a member with a lower ID. When an outage ends, all members request pre-votes
        at once, and would split the vote. Give way only once in a term, since the other member may
        be unable to receive replies."""
        raft = self.raft
        if self.is_pre_vote and request.sender < raft.node_id and request.term > raft.yielded_term:
            raft.yielded_term = request.term
            raft.become_follower(raft.term, 0)

    def _requested_term(self) -> int:
        """Return the term for which votes are requested. A pre-vote asks about the next term."""
        return self.raft.term + 1 if self.is_pre_vote else self.raft.term

    def _request_votes(self) -> None:
        raft = self.raft
        for member in raft.membership.all_voters:
            if member != raft.node_id and member not in self.votes:
                self._request_vote(member)

    def _request_vote(self, member: int) -> None:
        raft = self.raft
        link = raft.link(member)
        if link is None:
            return
        pre, log = self.is_pre_vote, raft.log
        request = VoteRequest(
            self._requested_term(),
            raft.node_id,
            member,
            log.last_term,
            log.last,
            pre,
            self.is_transfer,
        )
        send = raft.send_now if pre else raft.send_when_state_is_synced
        send(link, request)

    def on_link_change(self, link: Link, up: bool) -> None:
        """Repeat the vote request to a member that has just connected, since requests that were
        sent before the connection existed are lost."""
        member = self.raft.membership.member_at(link)
        may_vote = member in self.raft.membership.all_voters and member not in self.votes
        if up and may_vote and self._is_synced():
            self._request_vote(member)

    def receive(self, link: Link, message: Message) -> None:
        raft = self.raft
        if type(message) is VoteReply and message.pre == self.is_pre_vote:
            self._handle_vote_reply(message)
        elif type(message) is AppendEntries or type(message) is InstallSnapshot:
            # Another member won the election of this term.
            raft.become_follower(message.term, message.sender)
            raft.role.receive(link, message)

    def _handle_vote_reply(self, reply: VoteReply) -> None:
        if reply.granted and reply.term != self._requested_term():
            return  # from an earlier campaign
        self.votes[reply.sender] = reply.granted
        self._check_result()

    def _check_result(self) -> None:
        raft = self.raft
        if raft.membership.has_quorum(lambda member: self.votes.get(member, False)):
            if self.is_pre_vote:
                raft.campaign(pre_vote=False)
            else:
                raft.become_leader()
        elif raft.membership.has_quorum(lambda member: self.votes.get(member) is False):
            if not self.is_pre_vote:
                raft.failed_campaigns += 1
            raft.become_follower(raft.term, 0)

    def on_timer(self) -> None:
        raft = self.raft
        if raft.now >= self.election_deadline and (self.is_pre_vote or raft.node_id in self.votes):
            if not self.is_pre_vote:
                raft.failed_campaigns += 1
            if raft.promotable():
                raft.campaign(pre_vote=True)
            else:
                raft.become_follower(raft.term, 0)
        elif raft.now >= self._retry_at:
            self._retry_at = raft.now + raft.heartbeat
            if self._is_synced():
                self._request_votes()

    def wake_at(self) -> Nanos | None:
        if not self.is_pre_vote and self.raft.node_id not in self.votes:
            return self._retry_at
        return min(self.election_deadline, self._retry_at)

    def check(self) -> None:
        assert self.is_pre_vote or self.raft.vote == self.raft.node_id, self.raft
