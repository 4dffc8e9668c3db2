"""Invariants of a simulated sharded store, checked against records of all shards.

A record is updated when a group applies an entry for the first time on any of its replicas.

1. Replicas of a group that applied the same entries have the same state.
2. At most one group serves a shard.
3. The revisions of a shard only increase, whichever group serves it.
4. A write is applied once, at the acknowledged revision.
5. A write that was reported as failed is never applied.
6. Watchers receive every change once, and the changes of a shard in order.
7. A lease lasts for its TTL after the last keep-alive request, and its ID is unique.
8. The operations on each key are linearizable (`engine.verify`).
9. Keys that are only written together are equal in every read.
10. Once all faults have ended, every group serves the shards that it owns and keeps no others, and
    every client gets its responses.
11. A new group that is started under another group's number adopts no configuration and serves no
    shard.
12. Groups adopt only the configurations of their own controller.
13. While the target of a move is down, a new client reaches the shard, and the move can be called
    off or replaced by another.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.kv.client.watches.watch import Event
from engine.kv.sharding import ShardConfiguration, shard_of
from engine.kv.state.event_history import DELETE, HistoryEvent
from engine.kv.state.key_table import unpack_head, visible_fields
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Nanos
from engine.shards.group.group_state import GroupState
from engine.shards.registry import Registry
from engine.testing.simulations.kv.invariants import (
    LEASED_PREFIX,
    ExpectedLease,
    WriteChecker,
    token_of,
)
from engine.testing.simulations.redis.model import KEY_PREFIX
from engine.testing.simulator.cluster import Cluster
from engine.testing.simulator.runner import InvariantViolation


class ShardRecord:
    """Revision and changes of a shard, and the group that serves it (0 if none does)."""

    def __init__(self) -> None:
        self.group = self.revision = 0
        self.holder = 0
        """Last group that has served the shard."""
        self.events: list[Event] = []


class ShardInvariantChecker(WriteChecker):
    """Invariant checker of a sharded store."""

    def __init__(
        self, cluster: Cluster, shard_count: int, configurations: Sequence[ShardConfiguration]
    ) -> None:
        """Create the checker. `configurations` are those of the store's controller."""
        super().__init__(cluster)
        self._configurations = configurations
        self.adopted: dict[int, int] = {}
        self.registries: dict[int, Registry] = {}
        """Number of the last configuration of each group, and its copy of the registry."""
        self.shards = [ShardRecord() for _ in range(shard_count)]
        self._fingerprints: dict[int, list[tuple[Any, ...]]] = {}
        """Fingerprints of each group's state by entry index."""
        self._leased_keys: dict[bytes, int] = {}

    # --- replicas --------------------------------------------------------------------------------

    def on_applied(
        self, name: str, group: int, index: int, store: KvStateMachine, state: GroupState | None
    ) -> None:
        """Check the replica `name` after it has applied the log entry `index`. If another replica
        of its group has applied that entry already, their states must be equal. Otherwise record
        the changes, and check that the group serves only shards that it may.

        `state` is None while the group is still a plain, unsharded store.
        """
        actual = fingerprint(store, state)
        known = self._fingerprints.setdefault(group, [()])
        if index < len(known):
            self.check_fingerprint(name, group, index, actual)
            return
        assert index == len(known), (index, len(known))
        known.append(actual)
        if state is not None:
            self._check_place(group, state)
            self._on_group_changed(group, state)
        elif store.revision:
            for event in _events_after(store, self.shards[0].revision):
                self._on_event(shard_of(event[2], len(self.shards)), event)
            for record in self.shards:
                record.revision, record.group, record.holder = store.revision, group, group

    def check_fingerprint(self, name: str, group: int, index: int, actual: tuple[Any, ...]) -> None:
        """Check that a replica's state after an entry equals that of the other replicas of its
        group (invariant 1)."""
        expected = self._fingerprints[group][index]
        if actual != expected:
            raise InvariantViolation(f"1: {name} has {actual} at entry {index}, others {expected}")

    def _check_place(self, group: int, state: GroupState) -> None:
        """Check that a group has adopted only configurations of its own controller (invariant 12).

        A negative `group` is a new group that was started under another group's number. It must
        stay empty (invariant 11).
        """
        number = state.configuration.number
        if group < 0:
            if not state.is_empty:
                raise InvariantViolation(f"11: a new group acts as group {state.group}")
            return
        if number >= 0 and state.configuration not in self._configurations[number : number + 1]:
            raise InvariantViolation(f"12: group {group} has adopted {state.configuration}")
        self.adopted[group] = number
        if state.registry is not None:
            self.registries[group] = state.registry

    def _on_group_changed(self, group: int, state: GroupState) -> None:
        """Check that no other group serves this group's shards, and that their revisions have not
        decreased (invariants 2 and 3). Record their new changes."""
        for shard, record in enumerate(self.shards):
            served = state.serving.get(shard)
            if served is None:
                if record.group == group:
                    if shard in state.frozen:  # a lease may have ended in the same entry
                        self._record_changes(shard, state.frozen[shard].machine)
                    record.group = 0
                    self.cluster.counters["shards frozen"] += 1
                continue
            if record.group not in (0, group):
                raise InvariantViolation(
                    f"2: groups {record.group} and {group} both serve shard {shard}"
                )
            if record.group == 0:
                record.group = record.holder = group
                self.cluster.counters["shards taken over"] += 1
            if served.machine.revision < record.revision:
                raise InvariantViolation(
                    f"3: shard {shard} has revision {served.machine.revision} in group {group}, "
                    f"and had {record.revision}"
                )
            self._record_changes(shard, served.machine)

    def _record_changes(self, shard: int, machine: KvStateMachine) -> None:
        for event in _events_after(machine, self.shards[shard].revision):
            self._on_event(shard, event)
        self.shards[shard].revision = machine.revision

    def _on_event(self, shard: int, event: HistoryEvent) -> None:
        revision, kind, key, value_record = event
        record = self.shards[shard]
        if kind == DELETE:
            self._end_lease(self._leased_keys.pop(key, 0))
            record.events.append(Event(revision, key, True, b"", 0, 0))
            return
        value, head = visible_fields(value_record)[0], unpack_head(value_record)
        record.events.append(Event(revision, key, False, value, head.create, head.version))
        if key.startswith(LEASED_PREFIX):
            self._leased_keys[key] = head.lease
        token = token_of(value)
        is_repeated = self._write_revisions.get(token) == revision  # by the same transaction
        if not is_repeated and not key.startswith(KEY_PREFIX):
            self._on_token_written(token, revision)

    # --- leases ----------------------------------------------------------------------------------

    def on_lease_granted(self, lease: int, ttl: Nanos, requested_at: Nanos) -> None:
        """Record a new lease, and check that no other one has its id."""
        if lease in self.leases:
            raise InvariantViolation(f"7: two leases have the id {lease}")
        self.leases[lease] = ExpectedLease(ttl, requested_at)

    def on_lease_renewed(self, lease: int, requested_at: Nanos) -> None:
        """Record a keep-alive, and check that the lease had not ended before it."""
        expected = self.leases[lease]
        if expected.ended_at is not None and expected.ended_at < requested_at:
            raise InvariantViolation(f"7: lease {lease} was renewed after its end")
        expected.renewed_at = max(expected.renewed_at, requested_at)

    def _end_lease(self, lease: int) -> None:
        """Record that a lease has ended because its key was deleted, and check that it lasted for
        its TTL (invariant 7)."""
        expected = self.leases.get(lease)
        if expected is None:
            return  # the client never received its id
        if expected.ended_at is None:
            expected.ended_at = self.cluster.queue.now
            self.cluster.counters["lease expired"] += 1
        shown, passed = self.fastest_clock_rate
        if expected.ended_at < expected.renewed_at + expected.ttl * passed // shown:
            raise InvariantViolation(
                f"7: lease {lease} of {expected.ttl} ns, requested at {expected.renewed_at}, ends "
                f"at {expected.ended_at}"
            )

    def leased_keys(self) -> list[bytes]:
        """Return the keys that still exist because of a lease."""
        return list(self._leased_keys)


def fingerprint(store: KvStateMachine, state: GroupState | None) -> tuple[Any, ...]:
    """Return a cheap fingerprint that distinguishes two states of a group."""
    if state is None:
        return store.digest, store.revision, store.time
    arriving = [
        (shard, one.since, one.copy, one.position, one.machine.digest)
        for shard, one in sorted(state.arriving.items())
    ]
    return (
        state.digest,
        state.time,
        state.configuration.number,
        [
            (shard, _machine(one.machine), one.offset)
            for shard, one in sorted(state.serving.items())
        ],
        [(shard, _machine(one.machine), one.since) for shard, one in sorted(state.frozen.items())],
        arriving,
        sorted(state.received.items()),
        tuple(state.owner_history),
        state.identity,
        state.registry,
    )


def _machine(machine: KvStateMachine) -> tuple[int, ...]:
    """Return a fingerprint of one shard's state. It leaves out the shard's time, which reads
    advance on individual replicas."""
    return (
        machine.digest,
        machine.revision,
        len(machine.key_table.records),
        machine.key_table.size,
        machine.sessions.bytes,
        len(machine.history),
        len(machine.leases.rows),
    )


def _events_after(machine: KvStateMachine, revision: int) -> list[HistoryEvent]:
    history = machine.history
    if history.compacted > revision:
        raise InvariantViolation("6: changes were compacted before they were recorded")
    return history.events[history.position_after(revision) :]
