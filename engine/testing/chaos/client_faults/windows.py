"""Faults that last: each decides on the messages of all clients until it has had its effect."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import inf

from engine.testing.chaos.client_faults.aim import OUTAGE_AFTER
from engine.testing.chaos.client_faults.leases import Lease, Leases
from engine.testing.chaos.client_faults.requests import GRANT, Client, Reply, Request

PASS, DROP, HOLD, BREAK = range(4)
"""Decisions on a message; BREAK resets its connection."""
OUTAGE_SECONDS = 11.0
"""Longest outage by default: a little more than the default timeout of `Store`."""
SILENCE_SECONDS = 4.0
"""A native client that still waits repeats its request within 3.2 s."""
WAITING_ATTEMPTS = 4
REDIS_RETRIES = 11
"""Number of refusals of a command that end an outage; redis-py retries 10 times."""
TAKEOVER_SECONDS = 1.5
"""Time after the end of a lease in which another client can use the lock."""
OVERTAKING_WRITES = 3


class Window:
    """A fault until `ends_at`, which lets all messages pass."""

    def __init__(self, cause: str, ends_at: float) -> None:
        self.cause, self.ends_at = cause, ends_at
        self.held: dict[Client, list[bytes]] = {}
        """Messages that the store gets at the end."""
        self.broken: set[Client] = set()
        """Redis connections that have lost a message, and are reset at the end."""

    def on_requests(self, client: Client, requests: Sequence[Request], now: float) -> int:
        return PASS

    def on_replies(self, replies: Sequence[Reply], now: float) -> int:
        return PASS

    def on_store_recovered(self, now: float) -> None:
        """Handle the end of a fault of the replicas."""

    def is_over(self, now: float) -> bool:
        return now >= self.ends_at


class Outage(Window):
    """No client gets an answer until the sender of `target` has given up, or up to `ends_at`.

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
        """Return whether the target is a native write that its client no longer repeats."""
        return bool((one := self.target) and one.session and now > one.sent_at + SILENCE_SECONDS)

    def is_over(self, now: float) -> bool:
        if self.target and self.target.session:
            return self.target.is_settled or self.target.sent_at >= self.ends_at
        return now >= self.ends_at or REDIS_RETRIES in self._refusals.values()


class ReadOutage(Outage):
    """An outage for a native request without a session. That may be a repetition whose answer the
    client has just got, so only its site is cut off until a client is seen to wait there."""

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
    """Lasts until leases that are not renewed have expired, and other clients could take over."""

    def __init__(self, cause: str, expiring: Sequence[Lease], now: float) -> None:
        super().__init__(cause, now)
        self.expiring = expiring
        self.on_store_recovered(now)
        for lease in expiring:
            lease.cause = cause

    def on_store_recovered(self, now: float) -> None:
        """Wait anew, since leases do not expire without a leader."""
        self.ends_at = now + max(lease.ttl for lease in self.expiring) + TAKEOVER_SECONDS


class LateWrite(LeaseExpiry):
    """Holds back a write and the renewals of its sender's leases, as if only that thread were
    paused. It ends early once other clients have written the same key a few times."""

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
