"""RequestVote receiver (Raft, figure 2): grants or refuses votes and pre-votes.

A member grants one vote per term, to a candidate whose log is at least as up to date as its own
(5.4.1). It ignores requests while it has contact with a leader, so that a member that returns from
a partition cannot depose the leader (thesis, 4.2.3).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.messages import VoteReply, VoteRequest
from engine.sansio import Link
from engine.storage.entries import LogEnd

if TYPE_CHECKING:
    from engine.raft.node import Raft


class VoteRequestHandler:
    """Grants or refuses the vote requests that one member receives."""

    def __init__(self, raft: Raft) -> None:
        self.raft = raft

    def handle(self, link: Link, request: VoteRequest) -> None:
        """Grant or refuse a vote or a pre-vote. Send no reply if this member may not vote, or
        ignores candidates because it is in contact with a leader."""
        raft = self.raft
        if not self.may_consider(request):
            raft.role.on_leader_missed()
            return
        if not self.may_vote():
            return
        term = raft.term
        if request.pre:
            granted = request.term > raft.term and self.is_up_to_date(request)
            if granted:
                term = request.term
                raft.role.on_pre_vote_granted(request)
        else:
            # It has not voted for another candidate in this term.
            granted = raft.vote in (0, request.sender) and self.is_up_to_date(request)
            if granted:
                self._grant(request.sender)
        reply = VoteReply(term, raft.node_id, request.sender, request.pre, granted)
        raft.send_when_state_is_synced(link, reply)

    def may_consider(self, request: VoteRequest) -> bool:
        """Return whether to consider the request. Members in contact with a leader ignore
        candidates, unless the leader itself started the election."""
        return request.transfer or not self.raft.role.has_live_leader()

    def may_vote(self) -> bool:
        """Return whether this member may vote at all.

        It may not vote while entries are missing after disk damage, or before it knows any
        configuration. In both cases it may have forgotten a vote, or an entry that it acknowledged.

        It may vote even if the last configuration in its log does not include it. That
        configuration may not be committed yet, and the group may need this member's vote to make
        progress.
        """
        return self.raft.missing_until is None and bool(self.raft.membership.current.members)

    def is_up_to_date(self, request: VoteRequest) -> bool:
        """Return whether the candidate's log is up to date (5.4.1): a later last term, or the same
        last term and at least the same length."""
        return LogEnd(request.last_term, request.last_index) >= self.raft.log.end

    def _grant(self, candidate: int) -> None:
        raft = self.raft
        if raft.vote != candidate:
            raft.set_state(raft.term, candidate)
        raft.role.on_vote_granted()
