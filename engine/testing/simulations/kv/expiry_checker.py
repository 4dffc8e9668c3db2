"""Checks in the store's simulation that a key with a TTL expires on time and never returns
(invariant 11).

* The key is not missing before its TTL has passed, nor before an applied log entry has advanced the
  replicated time to its deadline.
* It is missing for each read and compare that begins after such an entry.
* Without faults, it is missing for each read and compare that begins more than a TTL after the put
  was acknowledged.
"""

from __future__ import annotations

from engine.sansio import NEVER, Nanos
from engine.testing.simulator.cluster import Cluster
from engine.testing.simulator.runner import InvariantViolation

EXPIRING_PREFIX = b"ttl/"
"""Prefix of keys that are only deleted when they expire."""


def has_expiring_keys(seed: int) -> bool:
    return seed % 7 == 5


class ExpiringPut:
    """A put with a TTL, and its times. `deadline` is on the store's replicated clock, and is known
    once the put is applied."""

    def __init__(self, ttl: Nanos, requested_at: Nanos) -> None:
        self.ttl, self.requested_at = ttl, requested_at
        self.acknowledged_at = self.deadline = self.expired_at = NEVER


class ExpiryChecker:
    """Checker of the puts with a ttl, which are identified by their values."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.puts: dict[bytes, ExpiringPut] = {}
        self._pending: list[ExpiringPut] = []
        """Puts that are applied, and whose deadline no entry has reached."""

    def on_time(self, time: Nanos) -> None:
        """Mark the keys as expired whose deadline is at or before `time`. That is the reading of
        the store's clock in a log entry that was just applied."""
        for put in self._pending:
            if put.deadline <= time:
                put.expired_at = self._cluster.queue.now
        self._pending = [put for put in self._pending if put.expired_at == NEVER]

    def on_written(self, value: bytes, time: Nanos) -> None:
        """Compute the deadline of the put with a TTL that has written `value`. `time` is the
        reading of the store's clock in that put's log entry."""
        if (put := self.puts.get(value)) is not None:
            put.deadline = time + put.ttl
            self._pending.append(put)

    def check_missing(self, value: bytes, fastest_clock_rate: tuple[int, int]) -> None:
        """Check that a key with a TTL, which was deleted or which a read did not find, has really
        expired."""
        put, (shown, passed) = self.puts[value], fastest_clock_rate
        if put.expired_at == NEVER:
            raise InvariantViolation(f"11: {value!r} is missing, and a new leader would have it")
        if put.expired_at < put.requested_at + put.ttl * passed // shown:
            raise InvariantViolation(f"11: {value!r} has expired before its ttl of {put.ttl} ns")

    def check_found(self, client: str, value: bytes, requested_at: Nanos) -> None:
        """Check that a key that a linearizable read or a compare has found had not expired when the
        request began."""
        if (put := self.puts.get(value)) is None:
            return
        expired_at = put.expired_at
        if self._cluster.counters["no faults"] and put.acknowledged_at != NEVER:
            expired_at = min(expired_at, put.acknowledged_at + put.ttl)
        if expired_at < requested_at:
            raise InvariantViolation(
                f"11: {client} finds {value!r} at {requested_at}, which expired at {expired_at}"
            )
