"""Requests to one shard, from their arrival at the leader until their answer.

One batch runs at a time, and one batch of writes is in the log while the next one collects. It runs
when the leader builds an entry, and its effects come first in that entry, so that no other write
breaks their guards. Only a batch that has to wait for a slow script lets other writes pass. If they
change what it has read, it runs again and holds back the shard's writes until it is complete.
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
    """Requests to one shard. `link` names their effects to the request handler."""

    def __init__(self, shard: int, link: Link) -> None:
        self.shard, self.link = shard, link
        self.writes: deque[Request] = deque()
        self.reads: deque[Request] = deque()
        """Reads that a read-index round has confirmed."""
        self.entry_ticket = 0
        """Ticket of `Deadlines` while the reads wait for an entry that lets a key expire."""
        self.entry_requested_at: Nanos = -1
        """Time of the last such request. A read that has arrived by then needs no further entry."""
        self.waiters = Waiters()
        self.running: Batch | None = None
        self.complete: Batch | None = None
        """Batch of writes that waits for the next entry, or for that entry to be applied."""
        self.is_proposed = False
        self.is_contested = False
        """Set if the last batch has lost against another write."""
        self.shortages: dict[str, Shortage] = {}
        """See `TaskRunner`; for the batch after one that the store has refused."""
        self.held: list[tuple[Link, bytes]] = []
        """Frames of other writes that wait for a contested batch."""
        self._known: dict[tuple[bytes, int], Request] = {}
        """Unanswered writes by session and sequence."""
        self._tickets = 0

    @property
    def has_writes(self) -> bool:
        """Return whether the next entry has work for this queue."""
        if self.complete is not None:
            return not self.is_proposed
        return self.running is None and bool(self.writes or self.waiters.ready)

    @property
    def holds_writes(self) -> bool:
        """Return whether other writes to the shard have to wait."""
        is_unproposed = self.running is not None or (self.complete and not self.is_proposed)
        return self.is_contested and bool(is_unproposed)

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

    def add_own(self, request: Request) -> None:
        """Add a write of the leader, unless a gateway has sent one with its sequence."""
        if (request.session, request.sequence) not in self._known:
            self.add(request)

    def forget(self, requests: Iterable[Request]) -> None:
        """Note that requests were answered or rejected."""
        for request in requests:
            self._known.pop((request.session, request.sequence), None)

    def repeat(self, batch: Batch) -> None:
        """Queue the requests of a batch that had no effect again. The waiters look at their keys
        again too, since they may have seen its changes."""
        batch.cancel()
        if batch.queue is self.reads:
            self.reads.extendleft(reversed(batch.taken))
        else:
            earlier = sorted([*batch.taken, *self.waiters.take_all()], key=attrgetter("ticket"))
            self.writes.extendleft(reversed(earlier))

    def drop_abandoned(self, now: Nanos, link: Link | None = None) -> None:
        """Remove the waiters of a gateway that is gone, whose elements would be lost."""
        for request in list(self._known.values()):
            is_gone = request.link == link or now - request.renewed_at > ABANDONED_AFTER
            if is_gone and request.awaited is not None:
                self.waiters.remove(request)
                self.forget([request])
            elif is_gone and request.kind == WAITS and request in self.writes:
                self.writes.remove(request)
                self.forget([request])

    def take_all(self) -> list[Request]:
        """Give up all requests whose effects are not proposed, and return them."""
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
