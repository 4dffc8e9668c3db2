"""Index of the keys that have expired and are not deleted yet.

It is not replicated, and is filled only when a long range is read while there are such keys. The
deadlines are read in their order, each of them once.
"""

from __future__ import annotations

from engine.kernels.key_table import OrderedHashTable
from engine.kv.state.leases import LeaseTable
from engine.kv.state.row_table import RowTable
from engine.sansio import Nanos


class ExpiredKeys:
    """Expired keys in order. The state removes a key from here when it deletes the key, and calls
    `add_lease` for a lease that ends before the deadlines that were read."""

    def __init__(self) -> None:
        self.keys = OrderedHashTable()
        self.is_started = False
        self._last_deadline = self._last_unix_deadline = (0, 0)
        """Last deadline that was read in replicated time and in Unix time, each with its lease."""

    def collect(self, leases: LeaseTable, rows: RowTable, time: Nanos, count_max: int) -> bool:
        """Add the keys of up to `count_max` ended leases of each order, and return whether the
        index is complete."""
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
