"""Deferred replication: sends small entries to a quorum first, and to the others milliseconds
later.

A follower that is not needed for the quorum receives all entries since then in one message, and
syncs its disk once for all of them. With few clients this saves a third of the processor time per
entry. If a member of the quorum does not reply, the others receive the entries long before an
election timeout; from then on they receive entries at once, since the messages to the silent member
remain in flight. With many clients entries are large and are sent to all members at once: then the
fastest followers form the quorum. (Moraru et al., "There is more consensus in egalitarian
parliaments", SOSP 2013, section 6.2: thrifty.)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.config import NEVER
from engine.raft.progress import STREAM, Progress
from engine.sansio import Nanos

if TYPE_CHECKING:
    from engine.raft.leader import Leader

LARGE_BYTES = 8 << 10
"""Entries with this many bytes in total are sent to all members at once."""


class DeferredReplication:
    """Decides which followers receive new entries later."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._deferred_since: dict[int, Nanos] = {}
        """Time since when entries for each member have been deferred."""

    def defers(self, member: int, progress: Progress) -> bool:
        """Return whether to defer the pending entries of this follower, which is ready to receive
        them."""
        leader, log, now = self._leader, self._leader.raft.log, self._leader.raft.now
        wait = leader.raft.config.replication_delay
        if wait and not leader.transfer_target and log.size_after(progress.next - 1) < LARGE_BYTES:
            since = self._deferred_since.setdefault(member, now)
            if now - since < wait and leader.raft.membership.has_quorum(
                lambda one: self._has_been_sent_all(one, member)
            ):
                return True
        self._deferred_since.pop(member, None)
        return False

    def _has_been_sent_all(self, member: int, deferred: int) -> bool:
        """Return whether the leader has sent this follower its whole log."""
        if member == self._leader.raft.node_id:
            return True
        progress = self._leader.progress.get(member)
        if progress is None or member == deferred or progress.state != STREAM:
            return False
        return progress.next > self._leader.raft.log.last

    @property
    def next_wakeup(self) -> Nanos:
        """Return the time at which the next deferred entries are due."""
        if not self._deferred_since:
            return NEVER
        leader = self._leader
        times = [
            since + leader.raft.config.replication_delay
            for member, since in self._deferred_since.items()
            if (progress := leader.progress.get(member)) is not None
            and progress.state == STREAM
            and leader.can_stream(progress)
        ]
        return min(times, default=NEVER)
