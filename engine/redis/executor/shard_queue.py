"""Queue of the Redis requests to one shard, from their arrival at the leader until their answer.

One batch runs at a time. While one batch of writes is being committed, the requests for the next
one accumulate. That batch runs when the leader builds its next log entry. Its changes come first in
the entry, so that no other write can change the keys that it has read.

Other writes overtake a batch only while it waits for a slow script. If they change a key that it
has read, it runs again, and this time the shard's other writes are held back until it is complete.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter

from engine.redis.executor.batch import Batch
from engine.redis.executor.requests import ABANDONED_AFTER, READS, WAITS, Request
from engine.redis.executor.tasks import Shortage
from engine.redis.executor.waiters import Waiters
from engine.sansio import Link, Nanos


class ShardQueue:
    """Queue of the Redis requests to one shard. `link` is the sender under which the queue's
    changes are submitted to the request handler, so that their result finds its way back."""

    def __init__(self, shard: int, link: Link) -> None:
        self.shard, self.link = shard, link
        self.writes: deque[Request] = deque()
        self.reads: deque[Request] = deque()
        """Reads that may run now, because the leader has confirmed its leadership (Raft's
        ReadIndex) since they arrived."""
        self.entry_ticket = 0
        """Number that identifies the log entry for which the queued reads are waiting, because it
        removes an expired key that they use; 0 if they are not waiting. It comes from
        `Deadlines.request_entry`."""
        self.entry_requested_at: Nanos = -1
        """Time at which a log entry was last requested to expire a key. A read that arrived before
        then does not wait for another one."""
        self.waiters = Waiters()
        self.running: Batch | None = None
        self.complete: Batch | None = None
        """Batch of writes that has finished running, and waits to be put into a log entry or for
        that entry to be applied."""
        self.is_proposed = False
        self.is_contested = False
        """True if the last batch of Redis commands has to run again, because another write changed
        a key that it had read."""
        self.shortage: Shortage | None = None
        """Space that the store still has, recorded after it has refused a batch for needing more.
        When the batch runs again, only the commands that exceed it fail."""
        self.held: list[tuple[Link, bytes]] = []
        """Writes of non-Redis clients to this shard that are held back, so that a batch of Redis
        commands that is running again after a conflict cannot conflict a second time."""
        self._known: dict[tuple[bytes, int], Request] = {}
        """Write requests that have not been answered yet, by session and sequence number."""
        self._tickets = 0

    @property
    def has_writes(self) -> bool:
        """Return whether this queue has writes to run or to propose when the leader builds its next
        log entry."""
        if self.complete is not None:
            return not self.is_proposed
        return self.running is None and bool(self.writes or self.waiters.ready)

    @property
    def holds_writes(self) -> bool:
        """Return whether other writes to the shard must be held back, because a batch is running
        again after a conflict and has not been proposed yet."""
        is_unproposed = self.running is not None or (self.complete and not self.is_proposed)
        return self.is_contested and bool(is_unproposed)

    @property
    def may_have_room(self) -> bool:
        """Return whether the store may still accept changes that need more space."""
        return self.shortage is None or self.shortage.room > 0

    @property
    def is_empty(self) -> bool:
        return not (self._known or self.reads or self.running or self.complete or self.held)

    def add(self, request: Request) -> Request | None:
        """Queue a write, and return None. If it is a retry or the cancellation of an unanswered
        request, update and return that request instead."""
        known = self._known.setdefault((request.session, request.sequence), request)
        if known is request:
            request.ticket = self._tickets = self._tickets + 1
            self.writes.append(request)
            return None
        known.link, known.number, known.renewed_at = (
            request.link,
            request.number,
            request.renewed_at,
        )
        if known.kind == WAITS and request.kind != WAITS:
            known.kind, known.tasks = request.kind, known.tasks if request.tasks else ()
            if known.awaited is not None:
                self.waiters.remove(known)
                self.writes.append(known)
        elif known.awaited is not None:  # native writes do not wake waiters, so check again
            self.waiters.wake(known.names)
        return known

    def renew(self, kind: int, session: bytes, sequence: int, now: Nanos) -> Request | None:
        """Renew the unanswered write that a probe names, and return it. Return None if there is
        none, or if the frame that ends its wait has not arrived."""
        known = self._known.get((session, sequence))
        if known is None or (known.kind == WAITS and kind != WAITS):
            return None
        known.renewed_at = now
        if known.awaited is not None:  # native writes do not wake waiters, so check again
            self.waiters.wake(known.names)
        return known

    def add_own(self, request: Request) -> None:
        """Queue a request that the leader has created to put back popped elements that a gateway
        never confirmed. Skip it if that gateway has meanwhile sent one with the same session and
        sequence number."""
        if (request.session, request.sequence) not in self._known:
            self.add(request)

    def forget(self, requests: Iterable[Request]) -> None:
        """Stop tracking requests that have been answered or rejected, so that a repetition of one
        is queued as a new request."""
        for request in requests:
            self._known.pop((request.session, request.sequence), None)

    def repeat(self, batch: Batch) -> None:
        """Undo a batch of Redis commands that was not applied, and put its requests back at the
        front of the queue. After a batch of writes, waiting commands such as BLPOP are queued again
        too, since they may have seen its changes."""
        batch.cancel()
        if batch.queue is self.reads:
            self.reads.extendleft(reversed(batch.taken))
        else:
            earlier = sorted([*batch.taken, *self.waiters.take_all()], key=attrgetter("ticket"))
            self.writes.extendleft(reversed(earlier))

    def drop_abandoned(self, now: Nanos, link: Link | None = None) -> None:
        """Remove the blocking commands whose gateway is gone, since elements popped for them would
        reach no client. A gateway counts as gone if it is the disconnected `link`, or has stopped
        renewing its request."""
        for request in list(self._known.values()):
            is_gone = request.link == link or now - request.renewed_at > ABANDONED_AFTER
            if is_gone and request.awaited is not None:
                self.waiters.remove(request)
                self.forget([request])
            elif is_gone and request.kind == WAITS and request in self.writes:
                self.writes.remove(request)
                self.forget([request])

    def take_all(self) -> list[Request]:
        """Remove and return all requests, except those whose changes have already been proposed to
        Raft."""
        proposed = set(self.complete.taken) if self.complete and self.is_proposed else set()
        requests = [one for one in self._known.values() if one not in proposed] + list(self.reads)
        if self.running is not None:
            self.running.cancel()
            requests += [one for one in self.running.taken if one.kind == READS]
        self.running, self.complete = None, self.complete if self.is_proposed else None
        self.writes.clear()
        self.reads.clear()
        self.waiters.take_all()
        self.forget(requests)
        return requests
