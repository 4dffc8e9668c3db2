"""Deferred replication: the leader sends small entries to a quorum first, and to the other
followers a few milliseconds later.

A follower that is not needed for the quorum receives all entries of those milliseconds in one
message, and syncs its disk once for all of them. With few clients this saves a third of the
processor time per entry.

If a member of the quorum does not reply, the other followers still receive the entries long before
an election timeout. From then on they receive entries at once, because the messages to the silent
member remain in flight. With hundreds of clients, entries are large and go to all members at once,
so the fastest followers form the quorum.

Moraru et al. call this "thrifty" ("There is more consensus in egalitarian parliaments", SOSP 2013,
section 6.2).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.raft.progress import STREAM, Progress

if TYPE_CHECKING:
    from engine.raft.leader import Leader

LARGE_BYTES = 128 << 10
"""Total size of a follower's unsent entries at which the leader sends them at once, even if it does
not need that follower for a quorum."""


class DeferredReplication:
    """Policy of a leader that decides which followers receive new entries after a delay."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self.first_quorum: tuple[int, ...] = ()
        """Followers that form a quorum together with the leader. They receive new entries, and the
        heartbeats that confirm reads, without delay."""

    def choose_quorum(self, is_preferred: Callable[[int], bool] = lambda _: False) -> None:
        """Choose the followers that receive new entries without delay (`first_quorum`): as few as a
        quorum needs, and if possible ones for which `is_preferred` is true. The preferred followers
        also move to the front of `Leader.progress`."""
        leader, raft = self._leader, self._leader.raft
        order = sorted(leader.progress, key=is_preferred, reverse=True)
        chosen = {raft.node_id, *order}
        for member in reversed(order):
            if raft.membership.has_quorum((chosen - {member}).__contains__):
                chosen.remove(member)
        leader.progress = {member: leader.progress[member] for member in order}
        self.first_quorum = tuple([member for member in order if member in chosen])

    def defers(self, progress: Progress) -> bool:
        """Return whether new entries should be held back from a follower for now, and record until
        when. Call it only for a follower that is ready to receive entries and is not among those
        that always get them without delay (`first_quorum`)."""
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
        """Return whether the leader is streaming entries to this member, and has sent it the whole
        log. This is True for the leader itself."""
        leader = self._leader
        progress = leader.progress.get(member)
        if progress is None:
            return member == leader.raft.node_id
        return progress.next > leader.raft.log.last and progress.state == STREAM
