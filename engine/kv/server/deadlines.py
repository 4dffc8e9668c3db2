"""Log entries that a leader appends so that keys expire on time.

A key that expires at a Unix time, as set by Redis's EXPIREAT, has a lease whose ttl normally ends
at that time. But the store's replicated time stands still while there is no leader. So the leader
also records in the log which Unix time has passed by its own clock. Below format level 5 it revokes
the overdue leases instead. A new leader answers no read until it has ended the leases that became
due during the outage.

If a read meets a key that became due after the last entry, it requests a new entry and waits for
it: see `engine.kv.state.store_state.ReadClock`.

The leader also appends an occasional entry to an idle store, so that the replicated time does not
fall far behind. Redis gateways create their sessions with that time. If it were too old, a new
session would be expired from the start, and its commands could not be retried.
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
"""Shortest time between two checks for due leases, unless leases are overdue or a read is waiting
for an entry."""
IDLE_INTERVAL: Nanos = 600 * SECOND
"""Interval at which the leader of an idle store appends an entry, to keep the replicated time
current."""
OVERDUE_MS = 100
REVOCATIONS_MAX = 500
"""Maximum number of overdue leases that one log entry revokes. This applies below format level 5,
which has no EXPIRE operation."""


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
    """Appends the log entries that make keys expire at their Unix deadlines.

    The leader calls `step` once the time `check_at` is reached, and in every iteration until
    `caught_up_term` equals its term. Once `passes_at` is reached, it also calls `step` before it
    appends the writes of clients.
    """

    def __init__(self, handler: LeadingHandler) -> None:
        self._handler = handler
        self.wall_clock_ms: Callable[[], int] = wall_clock_ms
        self.check_at: Nanos = 0
        self.wake_at: Nanos = NEVER
        """Time at which the event loop must wake up for `step`, because a deadline is near; `NEVER`
        if none is."""
        self.passes_at: Nanos = NEVER
        """Time on the local monotonic clock at which the earliest Unix deadline, as of the last
        check, is reached."""
        self.caught_up_term, self.idle_interval = 0, IDLE_INTERVAL
        self.is_entry_wanted = False
        """Set while a read waits for a log entry that makes overdue keys expire, and that entry is
        not proposed yet."""
        self._idle = (-1, 0)
        """The applied index at the last check, and the time when it was first seen. They show for
        how long the store has been idle."""
        self._entry_count = 0
        """Number of log entries that `step` has proposed so far to make keys expire. Only one is in
        flight at a time."""
        self._proposed = (0, 0)
        """Term and index of the last entry that `step` has proposed."""

    def request_entry(self) -> int:
        """Request a log entry that advances the store's clocks to now, so that overdue keys expire.
        Return a ticket with which `is_served` checks whether it was applied."""
        self.is_entry_wanted, self.check_at = True, 0
        return self._entry_count + 1

    def is_served(self, ticket: int) -> bool:
        """Return whether a read that has met an overdue key can stop waiting for the log entry that
        expires it. That is so once the entry is applied, or if this replica cannot append it.
        `ticket` is the result of `request_entry`."""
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
        """Return whether reads must wait because this new leader has not yet expired the keys that
        became due before its election. Return False if it cannot append entries, since the reads
        would then wait for ever."""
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
        """Return the `count` earliest Unix deadlines of all served shards, each as (Unix time,
        lease id, shard)."""
        found = []
        for shard, machine in self._handler.served_machines().items():
            if machine.row_table.records:
                found += [(*one, shard) for one in machine.row_table.first_deadlines(count)]
        return sorted(found)[:count]

    def step(self, now: Nanos) -> list[Propose]:
        """Propose a log entry that ends the leases whose Unix deadline has passed, if one is
        needed, and schedule the next check. Return a list with that proposal, or []."""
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
        """Return, by shard, the requests that end the leases whose Unix deadline is not after
        `passed`."""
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
