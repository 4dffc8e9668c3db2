"""Index of the keys that have expired and are not deleted yet.

A read of a long range uses it to skip those keys. The index is not replicated, and is filled only
when such a read needs it. It is built by scanning the lease deadlines in order, each of them once.
"""

from __future__ import annotations

from engine.kernels.key_table import OrderedHashTable
from engine.kv.state.leases import LeaseTable
from engine.kv.state.row_table import RowTable
from engine.sansio import Nanos


class ExpiredKeys:
    """Ordered set of the keys that have expired but are not deleted yet, which `collect` fills by
    scanning lease deadlines.

    The state calls `discard` when it deletes a key. It calls `add_lease` when a lease is revoked,
    since the scan may already have passed the new deadline.
    """

    def __init__(self) -> None:
        self.keys = OrderedHashTable()
        self.is_started = False
        self._last_deadline = self._last_unix_deadline = (0, 0)
        """Positions at which `collect` continues its two scans, each as (deadline, lease id): one
        over the deadlines in the store's replicated time, and one over those in Unix time."""

    def collect(self, leases: LeaseTable, rows: RowTable, time: Nanos, count_max: int) -> bool:
        """Add the keys of leases that have ended by `time`, continuing where the last call stopped.
        Return whether all expired keys are now in this set. One call handles up to `count_max`
        leases that ended by their ttl, and as many that ended at a Unix time."""
        self.is_started = True
        relative = leases.deadlines_until(time, self._last_deadline, count_max)
        absolute = rows.deadlines_until(rows.passed_at, self._last_unix_deadline, count_max)
        for _, lease in relative + absolute:
            self.add_lease(leases, lease)
        if relative:
            self._last_deadline = relative[-1]
        if absolute:
            self._last_unix_deadline = absolute[-1]
        return max(len(relative), len(absolute)) < count_max

    def add_lease(self, leases: LeaseTable, lease: int) -> None:
        """Add the keys of a lease that has ended."""
        if self.is_started:
            for key in leases.attached_keys(lease):
                self.keys[key] = b""

    def discard(self, key: bytes) -> None:
        """Remove a key if it is in the index."""
        if key in self.keys:
            del self.keys[key]
