"""Raft node for tests on real processes (`--timing fixed`), whose leader is never replaced because
of a timeout.

Once all members follow a leader, it stays the leader however long any process is stopped or cut
off. It is replaced only after a transfer, when connections to it close, or when a test forces an
election. A test does that by asking another member to transfer leadership to itself. A group
without a leader elects one as usual.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.raft.candidate import Candidate
from engine.raft.config import LAN_TIMEOUTS
from engine.raft.messages import RaftEvent, TransferLeadership, VoteRequest
from engine.raft.node import NO_NODE
from engine.raft.validation import ValidatingRaft
from engine.sansio import Link, LinkChanged, Nanos


class FixedLeaderRaft(ValidatingRaft):
    """Raft node for `FIXED_TIMEOUTS`. Its election timer is short, but starts no election while the
    node is connected to its leader or to the target of a leadership transfer."""

    def __init__(self, *arguments: Any) -> None:
        self._connected: set[Link] = set()
        self._transfer = (0, NO_NODE)
        """Term and candidate of the last election that was started by a leadership transfer."""
        super().__init__(*arguments)

    def step(self, now: Nanos, events: Sequence[RaftEvent]) -> None:
        passed, is_fired = [], False
        for event in events:
            if type(event) is TransferLeadership and event.target == self.node_id != self.leader:
                is_fired = True
                continue
            if type(event) is LinkChanged and event.up:
                self._connected.add(event.link)
            elif type(event) is LinkChanged:
                self._connected.discard(event.link)
            passed.append(event)
        super().step(now, passed)
        if is_fired and self.promotable() and self._awaited() != self.node_id:
            self.campaign(pre_vote=False, transfer=True)

    def _receive(self, link: Link, message: object) -> None:
        if type(message) is VoteRequest and message.to == self.node_id and message.term > self.term:
            if message.transfer:
                self._transfer = message.term, message.sender
            elif message.sender == self._awaited() != self.node_id:
                # The expected leader campaigns, so it has stepped down or lost its election.
                self.leader, self._transfer = NO_NODE, (0, NO_NODE)
        super()._receive(link, message)

    def _awaited(self) -> int:
        """Return the leader of the current term, or else the member that a leadership transfer is
        about to make the leader; `NO_NODE` if there is neither."""
        term, candidate = self._transfer
        has_lost = candidate == self.node_id and not isinstance(self.role, Candidate)
        return self.leader or (candidate if term == self.term and not has_lost else NO_NODE)

    def campaign(self, *, pre_vote: bool, transfer: bool = False) -> None:
        awaited = self._awaited()
        if pre_vote and (awaited == self.node_id or self.link(awaited) in self._connected):
            role: Any = self.role
            role.election_deadline = self.now + self.random_election_timeout()
            return
        self._transfer = self.term + 1, self.node_id if transfer else NO_NODE
        super().campaign(pre_vote=pre_vote, transfer=transfer)

    def random_election_timeout(self) -> Nanos:
        timeout = self.rng.randint(LAN_TIMEOUTS.election_min, LAN_TIMEOUTS.election_max)
        doublings = min(self.failed_campaigns, self.config.backoff_max)
        if self.disk_full:  # a member with a full disk campaigns last
            doublings += 1
        return timeout << doublings
