"""ReadIndex: linearizable reads, confirmed by a round of heartbeats (thesis, 6.4).

With a `replication_delay`, the leader first sends a round only to as many followers as a quorum
needs: the same ones that receive entries first. If the round is still unconfirmed after that delay,
it goes to the other followers too. The followers that then confirm it are asked first in later
rounds, so a failed follower delays only one round.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.sansio import NEVER, Nanos

if TYPE_CHECKING:
    from engine.raft.leader import Leader


class ReadIndexQueue:
    """Queue of reads that wait for the read index to be confirmed.

    Rounds are numbered. Every message to a follower carries the number of the latest round, and
    every reply repeats it. A reply to a round shows that its sender knew of no later leader *after*
    all reads of that round had arrived.
    """

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self.round = 0
        self._awaited_round = 0
        """Round that began after the unconfirmed reads."""
        self.has_pending = False
        """True if any reads are waiting for confirmation."""
        self.ask_all_at: Nanos = NEVER
        """Time at which the current round of heartbeats, if it is still unconfirmed, is sent to all
        followers instead of only a quorum."""
        self._waiting: list[int] = []
        self._unconfirmed: list[int] = []
        self._index = 0

    def add(self, context: int) -> None:
        self._waiting.append(context)
        self.has_pending = True

    def start_round(self) -> None:
        """Advance the waiting reads. If a quorum has replied to the current round of heartbeats,
        confirm that round's reads. Once no round is in progress, start one for the reads that have
        arrived since, provided that the leader has committed an entry of its term."""
        leader = self._leader
        raft = leader.raft
        if self._unconfirmed and not self._confirm():
            if raft.now >= self.ask_all_at:
                self._ask_all()
        # The commit index is unknown until an entry of the leader's own term is committed.
        elif self._waiting and raft.commit_index >= leader.term_start_index:
            self._awaited_round = self.next_round()
            self._unconfirmed, self._waiting = self._waiting, []
            self._index = raft.commit_index
            first_quorum = leader.deferred.first_quorum
            if not first_quorum and self._confirm():
                return  # a single voter needs no replies
            if delay := raft.config.replication_delay:
                self.ask_all_at = raft.now + delay
                for member in first_quorum:
                    leader.progress[member].read_round_due = self.round
            else:
                self._ask_all()

    def next_round(self) -> int:
        """Number the following messages as a new round, and return that number."""
        self.round += 1
        return self.round

    def force_round(self) -> int:
        """Start a round of heartbeats to all followers even if no reads are waiting, and return its
        number. A membership change uses this to find out which voters respond."""
        self.next_round()
        self._ask_all()
        return self.round

    def _ask_all(self) -> None:
        self.ask_all_at = NEVER
        for progress in self._leader.progress.values():
            progress.read_round_due = self.round

    def _confirm(self) -> bool:
        """Confirm the reads of the current round if a quorum has replied; return whether it has."""
        leader = self._leader
        raft = leader.raft
        if not raft.membership.has_quorum(self._has_acked):
            return False
        for context in self._unconfirmed:
            raft.confirm_read(context, self._index)
        if (
            self.ask_all_at == NEVER
            and raft.config.replication_delay
            and leader.deferred.first_quorum
        ):
            leader.deferred.choose_quorum(self._has_acked)
        self._unconfirmed, self.has_pending, self.ask_all_at = [], bool(self._waiting), NEVER
        return True

    def _has_acked(self, member: int) -> bool:
        progress = self._leader.progress.get(member)
        if progress is None:
            return member == self._leader.raft.node_id
        return progress.read_round_acked >= self._awaited_round

    def refuse_all(self, reason: str) -> None:
        """Refuse all waiting reads."""
        for context in self._unconfirmed + self._waiting:
            self._leader.raft.refuse(context, reason)
        self._unconfirmed, self._waiting, self.has_pending = [], [], False
