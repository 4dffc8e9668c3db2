"""Estimate of the memory and the disk space that state machines take."""

from __future__ import annotations

from collections.abc import Iterable

from engine.kv.state.store_state import StoreState
from engine.record import Record

KEY_OVERHEAD = 48
SESSION_OVERHEAD = 160
LEASE_OVERHEAD = 400
RELEASED_LEASE_OVERHEAD = 120
EVENT_OVERHEAD = 180
"""Bytes of memory that each key, session, lease or event needs in addition to its content."""
DISK_OVERHEAD_SHARE = 8
"""In a snapshot, the overhead for each key, session, lease or event is at most 1/8 of what it is in
memory."""


class Usage(Record):
    """Memory of a replica's data in bytes."""

    size: int
    """Size of the keys, records, container rows and sessions. The quota limits this size."""
    overhead: int
    """Memory that the quota does not count: the tables' bookkeeping, the leases, and the event
    history of shards that are moving in or out."""
    history: int
    """Memory of the event history of the served shards, which compacting can free."""
    history_max: int
    """Largest value that `history` can reach under the configured limits."""

    @property
    def data(self) -> int:
        return self.size + self.overhead

    @property
    def disk_overhead(self) -> int:
        return self.overhead // DISK_OVERHEAD_SHARE


def history_bytes(state: StoreState) -> int:
    """Return the memory of the event history and of the records that its events have replaced."""
    history, replaced = state.history, state.replaced
    return history.bytes + replaced.bytes + EVENT_OVERHEAD * (len(history) + len(replaced))


def saved_history_bytes(state: StoreState) -> int:
    """Estimate the size of the event history in a snapshot. It is smaller than in memory, since a
    snapshot omits the old records that events have replaced."""
    return state.history.bytes + EVENT_OVERHEAD * len(state.history) // DISK_OVERHEAD_SHARE


def snapshot_bytes(state: StoreState) -> int:
    """Estimate the size of a snapshot of this state."""
    kept = saved_history_bytes(state) + state.scans.size
    return state.size + kept + _overhead(state) // DISK_OVERHEAD_SHARE


def usage_of(served: Iterable[StoreState], moving: Iterable[StoreState]) -> Usage:
    """Estimate the total memory of a replica's states: the `served` ones, and the `moving` copies
    of shards that are being received or were handed over."""
    size = overhead = history = history_max = 0
    for state in served:
        size += state.size
        overhead += _overhead(state)
        history += history_bytes(state)
        history_max += state.limits.history_bytes + EVENT_OVERHEAD * state.limits.history_events
    for state in moving:
        size += state.size
        overhead += _overhead(state) + history_bytes(state)
    return Usage(size, overhead, history, 2 * history_max)


def _overhead(state: StoreState) -> int:
    return (
        KEY_OVERHEAD * (len(state.key_table.records) + len(state.row_table.records))
        + SESSION_OVERHEAD * len(state.sessions.rows)
        + LEASE_OVERHEAD * len(state.leases.rows)
        + RELEASED_LEASE_OVERHEAD * len(state.leases.released)
    )
