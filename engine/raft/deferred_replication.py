"""Deferred replication: sends small entries to a quorum first, and to the others milliseconds
later.

A follower that is not needed for the quorum receives all entries since then in one message, and
syncs its disk once for all of them. With few clients this saves a third of the processor time per
entry. If a member of the quorum does not reply, the others receive the entries long before an
election timeout; from then on they receive entries at once, since the messages to the silent member
remain in flight. With hundreds of clients entries are large and go to all members at once: then the
fastest followers form the quorum. (Moraru et al., "There is more consensus in egalitarian
parliaments", SOSP 2013, section 6.2: thrifty.)
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.raft.progress import STREAM, Progress

if TYPE_CHECKING:
    from engine.raft.leader import Leader

LARGE_BYTES = 128 << 10
"""Entries with this many bytes in total are sent to all members at once."""


class DeferredReplication:
    """Decides which followers receive new entries later."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self.first_quorum: tuple[int, ...] = ()
        """Followers that are a quorum together with the leader. They receive entries and rounds of
        reads at once."""

    def choose_quorum(self, is_preferred: Callable[[int], bool] = lambda _: False) -> None:
        """Choose the first quorum, from preferred followers as far as possible, and move them to
        the front of the progress table. It has no follower that a quorum does not need."""
        leader, raft = self._leader, self._leader.raft
        order = sorted(leader.progress, key=is_preferred, reverse=True)
        chosen = {raft.node_id, *order}
        for member in reversed(order):
            if raft.membership.has_quorum((chosen - {member}).__contains__):
                chosen.remove(member)
        leader.progress = {member: leader.progress[member] for member in order}
        self.first_quorum = tuple([member for member in order if member in chosen])

    def defers(self, progress: Progress) -> bool:
        """Return whether to defer the pending entries of a follower that is ready to receive them,
        and is not in the first quorum."""
        raft = self._leader.raft
        until = progress.deferred_until or raft.now + raft.config.replication_delay
        defers = (
            raft.now < until
            and not self._leader.transfer_target
            and raft.log.size_after(progress.next - 1) < LARGE_BYTES
            and raft.membership.has_quorum(self._has_been_sent_all)
        )
        progress.deferred_until = until if defers else 0
        return defers

    def _has_been_sent_all(self, member: int) -> bool:
        """Return whether the leader has sent this follower its whole log."""
        leader = self._leader
        progress = leader.progress.get(member)
        if progress is None:
            return member == leader.raft.node_id
        return progress.next > leader.raft.log.last and progress.state == STREAM
