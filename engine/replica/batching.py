"""Adaptive batching (group commit): how long to wait for more requests before the next entry.

Closed-loop clients send the next request when the previous one is answered, so they move in step
with the entries that carry their requests. If the server never waits, they split into two groups
that take turns, and each entry carries half of the possible requests. If the server waits briefly
for the clients that it has just answered, all of them are in the next entry: there are fewer
entries, and all clients see lower latency. If those clients do not send again, the wait is wasted.
So after a useless wait, some entries are sent without waiting, and their number doubles each time.
(This is group commit with a timer: DeWitt et al., "Implementation techniques for main memory
database systems", 1984, section 5.2. Here the clients themselves are the timer.)

`deferrable_acks` finds acknowledgements that a busy leader can defer to the next iteration of its
event loop. A quorum is sufficient, so many acknowledgements arrive too late to matter: the leader's
own disk sync, when replies of followers will commit the entry anyway, and the reply of the last
follower, when all entries are committed. Nothing depends on when these are handled, so under load
they wait, which saves processor time. With few requests they are handled at once, before the next
request arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.raft.leader import Leader
from engine.raft.progress import STREAM
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.raft.node import Raft

WAIT_MIN: Nanos = SECOND // 1000
WAIT_MAX: Nanos = SECOND // 125
"""Lower and upper bound of the time to wait for more requests. Within these bounds, the wait lasts
at most as long as the last entry took from being sent to being answered."""
PAUSE_MAX = 64
"""Maximal number of entries that are sent without waiting for more requests, after such waits have
repeatedly been useless."""
NO_ACKS, DISK_ACKS, ALL_ACKS = 0, 1, 2
BUSY_BATCH = 16
"""A replica counts as busy if one log entry carries at least this many requests."""


class AdaptiveBatching:
    """Decides when to send the next log entry (group commit): it tracks how many client requests
    are expected, and until when to wait for them."""

    def __init__(self) -> None:
        self._expected = 0
        self._last_sent_at: Nanos = 0
        """Time when the last entry was sent."""
        self.deadline: Nanos = 0
        """Time at which the next entry is sent even if expected requests are still missing."""
        self._pause = 1
        self._skip = 0

    def on_replies_sent(self, answers: int, waiting: int, now: Nanos) -> None:
        """Start waiting for the next batch after `answers` requests were answered. Expect as many
        new requests, in addition to the `waiting` ones that are already queued."""
        if self._skip:
            self._skip -= 1
            self._expected = 0
        else:
            patience = min(max(now - self._last_sent_at, WAIT_MIN), WAIT_MAX)
            self._expected, self.deadline = answers + waiting, now + patience

    def should_send(self, present: int, now: Nanos) -> bool:
        """Return whether to send the next entry now, with the `present` requests that are queued,
        instead of waiting for more."""
        if self._expected and present < self._expected:
            if now < self.deadline:
                return False
            self._skip, self._pause = self._pause, min(2 * self._pause, PAUSE_MAX)
            self._expected = 0
        elif self._expected:
            self._pause = 1
        self._last_sent_at = now
        return True


def deferrable_acks(raft: Raft) -> int:
    """Return which outstanding acknowledgements a leader may handle later, because they cannot
    advance the commit index: `NO_ACKS`, `DISK_ACKS` (the sync of its own disk) or `ALL_ACKS` (also
    the replies of followers)."""
    leader, last = raft.role, raft.log.last
    if type(leader) is not Leader or not raft.state_is_synced():
        return NO_ACKS
    if raft.commit_index < last:
        expected_commit = raft.membership.quorum_index(
            lambda member: last if member == raft.node_id else leader.match_index(member)
        )
        is_useful = raft.synced_index == last or expected_commit > raft.commit_index
        return NO_ACKS if is_useful else DISK_ACKS
    if leader.reads.has_pending or leader.transfer_target:
        return NO_ACKS
    expected = raft.synced_index < last
    for progress in leader.progress.values():
        if progress.state != STREAM or progress.disk_full:
            return NO_ACKS
        expected = expected or progress.match < last
    return ALL_ACKS if expected else NO_ACKS
