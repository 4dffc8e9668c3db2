"""Leases of the clients, as far as the store's answers show them."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from engine.testing.chaos.client_faults.requests import (
    ATTACH,
    GRANT,
    RELEASE,
    Client,
    Reply,
    Request,
)

LEASES_MAX = 256
"""Number of leases that are followed; a cache has one for each key."""


@dataclass(eq=False, slots=True)
class Lease:
    owner: Client
    ttl: float
    expires_at: float
    lock: bytes | None
    """Name of the lock that it holds or waits for: the folder of its first key, or that key."""
    cause: str = ""
    """Description of the fault that has let it expire."""


def _lock_name(key: bytes) -> bytes:
    return key.rpartition(b"/")[0] or key


class Leases:
    """Leases that were granted and not released; those of one lock in the order of its queue."""

    def __init__(self) -> None:
        self.by_id: dict[Hashable, Lease] = {}

    def on_reply(self, client: Client, reply: Reply, now: float) -> Lease | None:
        """Follow an answer, and return the lease that it shows to be lost, if any."""
        request = reply.request
        if request.lease_use == GRANT:
            return self._on_grant(client, request, now) if reply.succeeded else None
        if (lease := self.used_by(request)) is None:
            return None
        if reply.found_nothing:
            # A script returns the same to a client that has never held the lock.
            is_lost = not client.is_redis or now >= lease.expires_at
            return self.by_id.pop(request.lease) if is_lost else None
        if not reply.succeeded:
            return None
        if request.lease_use == RELEASE:
            del self.by_id[request.lease]
        elif request.lease_use != ATTACH:
            lease.ttl = request.ttl or lease.ttl
            lease.expires_at, lease.cause = request.sent_at + lease.ttl, ""
        elif lease.lock is None:
            lease.lock = _lock_name(request.key)
            self.by_id[request.lease] = self.by_id.pop(request.lease)
        return None

    def _on_grant(self, client: Client, request: Request, now: float) -> Lease | None:
        former = self.by_id.pop(request.lease, None)
        lock = request.key if client.is_redis else (_lock_name(request.key) or None)
        self.by_id[request.lease] = Lease(client, request.ttl, request.sent_at + request.ttl, lock)
        if len(self.by_id) > LEASES_MAX:
            del self.by_id[next(iter(self.by_id))]
        is_taken_over = client.is_redis and former and former.cause and now >= former.expires_at
        return former if is_taken_over else None

    def used_by(self, request: Request) -> Lease | None:
        """Return the lease that a request names."""
        return self.by_id.get(request.lease) if request.lease_use else None

    def held_by(self, client: Client, now: float, ttl_max: float) -> list[Lease]:
        """Return the leases that hold a lock for the process of a client. Redis clients take any
        connection of a pool, so they all count as one process."""
        live = [one for one in self.by_id.values() if one.lock and now < one.expires_at]
        return [
            lease
            for lease in {one.lock: one for one in reversed(live)}.values()
            if lease.ttl <= ttl_max and lease.owner.is_redis == client.is_redis
            if client.is_redis or lease.owner.peer == client.peer
        ]
