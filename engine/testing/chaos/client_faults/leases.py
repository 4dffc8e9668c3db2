"""Tracks which client holds which lease, by observing the store's replies."""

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
"""Maximum number of tracked leases. A program that uses the store as a cache has one for each
key."""


@dataclass(eq=False, slots=True)
class Lease:
    owner: Client
    ttl: float
    expires_at: float
    lock: bytes | None
    """Name of the lock that the lease holds or waits for; None until a key is attached to the
    lease.

    For a native client it is the lease's first key up to the last slash, or the whole key if that
    has no slash. For a Redis client it is the key.
    """
    cause: str = ""
    """Description of the fault that made the lease expire; empty if there is none."""


def _lock_name(key: bytes) -> bytes:
    return key.rpartition(b"/")[0] or key


class Leases:
    """Table of the leases that were granted and not released. Leases of the same lock are in the
    order in which they queued for it."""

    def __init__(self) -> None:
        self.by_id: dict[Hashable, Lease] = {}

    def on_reply(self, client: Client, reply: Reply, now: float) -> Lease | None:
        """Update the table from a reply of the store. Return the lease that the reply shows to be
        lost, if any."""
        request = reply.request
        if request.lease_use == GRANT:
            return self._on_grant(client, request, now) if reply.succeeded else None
        if (lease := self.used_by(request)) is None:
            return None
        if reply.found_nothing:
            # A Redis script also finds nothing for a client that has never held the lock.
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
        """Return the leases with a TTL up to `ttl_max` through which a client's process holds a
        lock.

        All Redis clients count as one process, because they may use any connection of a pool.
        """
        live = [one for one in self.by_id.values() if one.lock and now < one.expires_at]
        return [
            lease
            for lease in {one.lock: one for one in reversed(live)}.values()
            if lease.ttl <= ttl_max and lease.owner.is_redis == client.is_redis
            if client.is_redis or lease.owner.peer == client.peer
        ]
