"""Entries that a leader appends so that keys expire on time.

A key that expires at a Unix time, as EXPIREAT of Redis sets it, has a lease that normally ends at
that time. But the replicated time stands still without a leader, so the leader also records the
Unix time that has passed by its own clock. Below format level 5 it revokes these leases instead. A
new leader answers no read before it has ended those whose time has passed during the outage.

A read that meets a key whose time has come since the last entry requests the next one, and waits
for it: see `engine.kv.state.store_state.ReadClock`.

The leader also keeps the replicated time of an idle store from falling far behind. Gateways begin
their sessions at that time, and cannot repeat a plain command whose session is born expired.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import time_ns
from typing import Any, Protocol

from engine.kv import commands
from engine.kv.format_level import EXPIRY_LEVEL
from engine.kv.sharding import UNSHARDED, number_for
from engine.kv.state.leases import MILLISECOND
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import Appended, Propose, RequestRefused
from engine.replica.request_handler import Replica
from engine.sansio import NEVER, SECOND, Nanos

CHECK_INTERVAL: Nanos = SECOND // 2
PAUSE: Nanos = SECOND // 20
"""Shortest time between two checks, unless leases are overdue or a request needs an entry."""
IDLE_INTERVAL: Nanos = 600 * SECOND
"""Time between the entries of an idle store."""
OVERDUE_MS = 100
REVOCATIONS_MAX = 500
"""Number of leases that one entry revokes below format level 5."""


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
    """A leader calls `step` from `check_at` on, and while `caught_up_term` is not its term. From
    `passes_at` on, it also calls `step` before it appends the writes of clients."""

    def __init__(self, handler: LeadingHandler) -> None:
        self._handler = handler
        self.wall_clock_ms: Callable[[], int] = wall_clock_ms
        self.check_at: Nanos = 0
        self.wake_at: Nanos = NEVER
        """Time of the next check that has something to do."""
        self.passes_at: Nanos = NEVER
        """Time at which the earliest Unix time of the last check passes."""
        self.caught_up_term, self.idle_interval = 0, IDLE_INTERVAL
        self.is_entry_wanted = False
        """Set while a read waits for an entry that is not proposed yet."""
        self._idle = (-1, 0)
        """Last applied index that was seen, and since when."""
        self._entry_count = 0
        """Number of entries that were proposed, one at a time."""
        self._proposed = (0, 0)
        """Term and index of the last of them."""

    def request_entry(self) -> int:
        """Request an entry with the current times, and return a ticket for `is_served`."""
        self.is_entry_wanted, self.check_at = True, 0
        return self._entry_count + 1

    def is_served(self, ticket: int) -> bool:
        """Return whether a requested entry is applied, or whether this replica cannot append it."""
        if ticket < self._entry_count or not self._can_append():
            return True
        return ticket == self._entry_count and not self._is_in_flight()

    def _can_append(self) -> bool:
        raft = self._handler.replica.raft
        return raft.leader == raft.node_id and not raft.role.lacks_disk_space()

    def _is_in_flight(self) -> bool:
        replica, (term, index) = self._handler.replica, self._proposed
        return term == replica.raft.term and index > replica.applied_index

    def are_overdue(self) -> bool:
        """Return whether this leader still has to make up for an outage, and can do so: reads must
        not wait for entries that are refused."""
        raft = self._handler.replica.raft
        if self.caught_up_term == raft.term or not self._can_append():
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
        """Return the entry that ends the leases whose time has passed, if one is due."""
        replica = self._handler.replica
        if self._is_in_flight():
            self.check_at = self.wake_at = now + MILLISECOND
            return []
        is_urgent, first = self.are_overdue() or self.is_entry_wanted, self._first_deadlines(1)
        left = (first[0][0] - self.wall_clock_ms()) * MILLISECOND if first else CHECK_INTERVAL
        self.check_at = now + (MILLISECOND if is_urgent else min(max(left, PAUSE), CHECK_INTERVAL))
        self.wake_at = self.check_at if left < CHECK_INTERVAL else NEVER
        self.passes_at = now + left if first else NEVER
        if self._idle[0] != replica.applied_index:
            self._idle = replica.applied_index, now
        is_due = left <= 0 or self.is_entry_wanted or now - self._idle[1] >= self.idle_interval
        if not is_due or replica.has_backlog:
            return []
        frames = [
            (0, commands.pack_frame(0 if shard == UNSHARDED else number_for(0, shard), *requests))
            for shard, requests in self._requests(self.wall_clock_ms()).items()
        ]
        body = commands.pack_entry(replica.group, self._handler.replicated_time(now), frames)
        self._entry_count, self.is_entry_wanted = self._entry_count + 1, False
        self._proposed = replica.raft.term, commands.INTEGER_MAX  # until the index is known
        return [self._handler.make_proposal(body, self._on_result, None)]

    def _requests(self, passed: int) -> dict[int, list[commands.Command]]:
        """Return the requests that end the leases up to a Unix time, by shard."""
        served = self._handler.served_machines()
        by_shard: dict[int, list[commands.Command]] = {}
        if all(machine.level >= EXPIRY_LEVEL for machine in served.values()):
            for shard, machine in served.items():
                if machine.row_table.has_deadline_by(passed):
                    by_shard[shard] = [commands.request(b"", 1, (commands.EXPIRE, passed))]
            return by_shard
        for at, lease, shard in self._first_deadlines(REVOCATIONS_MAX):
            if at <= passed:
                revocation = commands.request(b"", 1, commands.lease_revoke(lease))
                by_shard.setdefault(shard, []).append(revocation)
        return by_shard

    def _on_result(self, answer: Appended | RequestRefused, _: None) -> None:
        self._proposed = (answer.term, answer.first) if isinstance(answer, Appended) else (0, 0)
