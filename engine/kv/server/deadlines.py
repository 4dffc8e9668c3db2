"""Expiry at a Unix time, as EXPIREAT of Redis sets it.

Such a key has a lease that normally ends at that time. But the replicated time stands still without
a leader, so the leader also revokes these leases by its own clock. A new leader answers no read
before it has revoked those whose time has passed during the outage.

The leader also keeps the replicated time of an idle store from falling far behind. Gateways begin
their sessions at that time, and cannot repeat a plain command whose session is born expired.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import time_ns
from typing import Any, Protocol

from engine.kv import commands
from engine.kv.sharding import UNSHARDED, number_for
from engine.kv.state.leases import MILLISECOND
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import Appended, Propose, RequestRefused
from engine.replica.request_handler import Replica
from engine.sansio import NEVER, SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND // 2
PAUSE: Nanos = SECOND // 20
"""Shortest time between two checks, unless leases are overdue."""
IDLE_INTERVAL: Nanos = 600 * SECOND
"""Time between the entries of an idle store."""
OVERDUE_MS = 100
REVOCATIONS_MAX = 500
"""Number of leases that one entry revokes."""


def wall_clock_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time_ns() // MILLISECOND


class LeadingHandler(Protocol):
    """Part of the request handler that `Deadlines` uses."""

    replica: Replica

    def served_machines(self) -> Mapping[int, KvStateMachine]: ...
    def replicated_time(self, now: Nanos) -> Nanos: ...
    def make_proposal(self, body: bytes, callback: Any, argument: Any) -> Propose: ...


class Deadlines:
    """A leader calls `step` from `check_at` on, and while `caught_up_term` is not its term."""

    def __init__(self, handler: LeadingHandler) -> None:
        self._handler = handler
        self.wall_clock_ms: Callable[[], int] = wall_clock_ms
        self.check_at: Nanos = 0
        self.wake_at: Nanos = NEVER
        """Time of the next check that has something to do."""
        self.caught_up_term, self.idle_interval = 0, IDLE_INTERVAL
        self._idle = (-1, 0)
        """Last applied index that was seen, and since when."""
        self._proposed = (0, 0)
        """Term and index of the last entry with revocations."""

    def are_overdue(self) -> bool:
        """Return whether this leader still has to make up for an outage, and can do so."""
        raft = self._handler.replica.raft
        if self.caught_up_term == raft.term or raft.leader != raft.node_id:
            return False
        if raft.role.lacks_disk_space():  # reads must not wait for entries that are refused
            return False
        first = self._first_deadlines(1)
        if first and first[0][0] < self.wall_clock_ms() - OVERDUE_MS:
            return True
        if raft.log.term(self._handler.replica.applied_index) == raft.term:
            self.caught_up_term = raft.term
        return False

    def _first_deadlines(self, count: int) -> list[tuple[int, int, int]]:
        """Return Unix time, lease and shard of the earliest deadlines."""
        found = []
        for shard, machine in self._handler.served_machines().items():
            if machine.row_table.records:
                found += [(*one, shard) for one in machine.row_table.first_deadlines(count)]
        return sorted(found)[:count]

    def step(self, now: Nanos) -> list[Propose]:
        """Return the entry that revokes the leases whose time has passed, if one is due."""
        replica, (term, index) = self._handler.replica, self._proposed
        if term == replica.raft.term and index > replica.applied_index:
            self.check_at = self.wake_at = now + MILLISECOND
            return []
        is_overdue, first = self.are_overdue(), self._first_deadlines(1)
        left = (first[0][0] - self.wall_clock_ms()) * MILLISECOND if first else CHECK_INTERVAL
        self.check_at = now + (MILLISECOND if is_overdue else min(max(left, PAUSE), CHECK_INTERVAL))
        self.wake_at = self.check_at if left < CHECK_INTERVAL else NEVER
        if self._idle[0] != replica.applied_index:
            self._idle = replica.applied_index, now
        if (left > 0 and now - self._idle[1] < self.idle_interval) or replica.has_backlog:
            return []
        by_shard: dict[int, list[commands.Command]] = {}
        passed = self.wall_clock_ms()
        for at, lease, shard in self._first_deadlines(REVOCATIONS_MAX):
            if at <= passed:
                revocation = commands.request(b"", 1, commands.lease_revoke(lease))
                by_shard.setdefault(shard, []).append(revocation)
        frames = [
            (0, commands.pack_frame(0 if shard == UNSHARDED else number_for(0, shard), *requests))
            for shard, requests in by_shard.items()
        ]
        body = commands.pack_entry(replica.group, self._handler.replicated_time(now), frames)
        return [self._handler.make_proposal(body, self._on_result, None)]

    def _on_result(self, answer: Appended | RequestRefused, _: None) -> None:
        if isinstance(answer, Appended):
            self._proposed = answer.term, answer.first
