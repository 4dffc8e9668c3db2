"""Faults that last for a while: outages, expiring leases and delayed writes.

While such a fault is active, it decides for each message of every client whether the message is
passed, dropped or held back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import inf

from engine.testing.chaos.client_faults.aim import OUTAGE_AFTER
from engine.testing.chaos.client_faults.leases import Lease, Leases
from engine.testing.chaos.client_faults.requests import GRANT, Client, Reply, Request

PASS, DROP, HOLD, BREAK = range(4)
"""What a fault can do with a message: deliver it, drop it, hold it back until the fault ends, or
reset its connection."""
OUTAGE_SECONDS = 11.0
"""Longest outage by default: a little more than the default timeout of `Store`."""
SILENCE_SECONDS = 4.5
"""Time without a retry after which a native client counts as having given up. A client that is
still waiting retries within 3.8 s."""
WAITING_ATTEMPTS = 4
REDIS_RETRIES = 11
"""Number of refused attempts of one Redis command after which an outage ends. redis-py retries 10
times."""
TAKEOVER_SECONDS = 1.5
"""Time for which a fault continues after a lease has expired, so that another client can take the
lock and use it."""
OVERTAKING_WRITES = 3


class Window:
    """Base class of faults that last until `ends_at`. By default all messages pass."""

    def __init__(self, cause: str, ends_at: float) -> None:
        self.cause, self.ends_at = cause, ends_at
        self.held: dict[Client, list[bytes]] = {}
        """Requests that are held back, by client. They are delivered to the store when the fault
        ends."""
        self.broken: set[Client] = set()
        """Redis connections that have lost a message. They are reset when the fault ends."""

    def on_requests(self, client: Client, requests: Sequence[Request], now: float) -> int:
        return PASS

    def on_replies(self, replies: Sequence[Reply], now: float) -> int:
        return PASS

    def on_store_recovered(self, now: float) -> None:
        """Handle the store's recovery from a fault of its replicas."""

    def is_over(self, now: float) -> bool:
        return now >= self.ends_at


class Outage(Window):
    """Fault during which no client gets an answer. It lasts until the client that sent the request
    `target` has given up, or at most until `ends_at`.

    A Redis client first runs into its timeout, and then its retries are refused.
    """

    def __init__(self, cause: str, ends_at: float = inf, target: Request | None = None) -> None:
        super().__init__(cause, ends_at)
        self.target, self._refusals = target, Counter[object]()

    def on_requests(self, client: Client, requests: Sequence[Request], now: float) -> int:
        target = self.target
        if target and target in requests and target.fault == OUTAGE_AFTER:
            return DROP if target.answers_dropped else PASS
        if target and target.is_settled and client.is_redis and requests:
            self._refusals[requests[0].site] += 1
            return BREAK
        return DROP if requests else PASS

    def on_replies(self, replies: Sequence[Reply], now: float) -> int:
        return DROP

    def is_abandoned(self, now: float) -> bool:
        """Return whether `target` is a write that its native client no longer retries."""
        return bool((one := self.target) and one.session and now > one.sent_at + SILENCE_SECONDS)

    def is_over(self, now: float) -> bool:
        if self.target and self.target.session:
            return self.target.is_settled or self.target.sent_at >= self.ends_at
        return now >= self.ends_at or REDIS_RETRIES in self._refusals.values()


class ReadOutage(Outage):
    """Outage that is aimed at a read, or another request without a session, of a `Store` or
    `AsyncStore` client.

    At first it drops only requests with the same operation and key prefix as that request. Once
    several of these have shown that a client is really waiting, it drops all. The first request
    alone does not show that: it may be a retry whose answer the client has just received.
    """

    def __init__(self, cause: str, ends_at: float, target: Request) -> None:
        super().__init__(cause, ends_at)
        self._site, self._seconds = target.site, ends_at - target.sent_at
        self.attempts_left = WAITING_ATTEMPTS

    def on_requests(self, client: Client, requests: Sequence[Request], now: float) -> int:
        if self.attempts_left:
            if all(one.site != self._site for one in requests):
                return PASS
            self.attempts_left, self.ends_at = self.attempts_left - 1, now + self._seconds
        return DROP if requests else PASS

    def on_replies(self, replies: Sequence[Reply], now: float) -> int:
        is_spared = self.attempts_left and all(one.request.site != self._site for one in replies)
        return PASS if is_spared else DROP


class LeaseExpiry(Window):
    """Fault that lasts until the leases in `expiring`, which are not being renewed, have expired
    and other clients have had time to take over their locks."""

    def __init__(self, cause: str, expiring: Sequence[Lease], now: float) -> None:
        super().__init__(cause, now)
        self.expiring = expiring
        self.on_store_recovered(now)
        for lease in expiring:
            lease.cause = cause

    def on_store_recovered(self, now: float) -> None:
        """Restart the wait for the expiry, because leases do not expire while the store has no
        leader."""
        self.ends_at = now + max(lease.ttl for lease in self.expiring) + TAKEOVER_SECONDS


class LateWrite(LeaseExpiry):
    """Fault that holds back a write, and the renewals of the writer's leases, until the leases
    expire.

    The effect is as if only the writing thread were paused. The fault ends early once other clients
    have written the same key a few times.
    """

    def __init__(
        self, target: Request, expiring: Sequence[Lease], leases: Leases, now: float
    ) -> None:
        super().__init__(target.cause, expiring, now)
        self._target, self._leases, self._overtaken = target, leases, 0

    def on_requests(self, client: Client, requests: Sequence[Request], now: float) -> int:
        is_behind = client.is_redis and client in self.held
        return HOLD if is_behind or any(map(self._is_of_holder, requests)) else PASS

    def _is_of_holder(self, request: Request) -> bool:
        target, leases = self._target, self._leases
        if request is target or (request.session and request.session == target.session):
            return True
        if request.words and request.words == target.words:  # a retry, unless the lock has passed
            return all(lease in leases.by_id.values() for lease in self.expiring)
        return request.lease_use != GRANT and leases.used_by(request) in self.expiring

    def on_replies(self, replies: Sequence[Reply], now: float) -> int:
        if any(now >= lease.expires_at for lease in self.expiring):
            written = [one.request.key for one in replies if one.request.is_write and one.succeeded]
            self._overtaken += written.count(self._target.key)
        return PASS

    def is_over(self, now: float) -> bool:
        return self._overtaken >= OVERTAKING_WRITES or now >= self.ends_at
