"""Snapshots with which new groups and new shard controllers begin."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from engine.kv.admin.backup import NewCluster
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.hosts.initial_data import InitialSnapshot
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    GroupEndpoints,
    ShardConfiguration,
    configuration_key,
    encode_sharding,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.config import GROUP
from engine.sansio import Nanos
from engine.shards.group.group_snapshot import encode_group, served_shard_head
from engine.shards.group.group_state import GroupState
from engine.shards.group.held_shards import ArrivingShard
from engine.shards.registry import OLDEST_CONFIGURATION, REGISTRY_KEY, Registry, encode_registry

FIRST_ENTRY = FIRST_TERM = 1
"""Log index and term of the snapshot with which a new group or a new shard controller starts."""

type NewPart = NewCluster | InitialSnapshot
"""New replicas of a group or of the controller, on this machine or in the folders of hosts."""


def endpoints_of_new(part: NewPart) -> GroupEndpoints:
    """Return the client and peer endpoints of the replicas of a new group or shard controller."""
    clients = tuple([replica.client for replica in part.replicas])
    return GroupEndpoints(clients, tuple([replica.peers for replica in part.replicas]))


def write_controller(
    part: NewPart, configurations: Sequence[ShardConfiguration], registry: Registry
) -> None:
    """Write and finish the first snapshot of a new shard controller, which contains
    `configurations` and the `registry` of group identities."""
    values = {configuration_key(one.number): encode_sharding(one) for one in configurations}
    values[NEWEST_CONFIGURATION] = encode_sharding(configurations[-1])
    values[REGISTRY_KEY] = encode_registry(registry)
    if configurations[0].number:
        values[OLDEST_CONFIGURATION] = encode_sharding(configurations[0])
    machine = KvStateMachine(GROUP)
    machine.format_level = CURRENT_LEVEL
    for key, value in values.items():
        machine.put(1, key, value, 0)
    for chunk in machine.snapshot_chunks():
        part.write(chunk)
    part.finish()


def first_state(
    group: int,
    configuration: ShardConfiguration,
    registry: Registry,
    holders: Mapping[int, int],
    time: Nanos,
) -> GroupState:
    """Return the initial replicated state of the new group number `group`, which has adopted
    `configuration`. `holders` maps each shard to the group that serves it now. A shard that this
    group owns but does not hold is marked as still to be copied. The keys of the shards are not
    included; the caller writes them separately."""
    state = GroupState(GROUP, group, len(configuration.owners))
    state.format_level, state.time, state.configuration = CURRENT_LEVEL, time, configuration
    state.identity, state.registry = registry.identity_of(group), registry
    state.endpoints = dict(configuration.groups)
    for shard, owner in enumerate(configuration.owners):
        state.owner_history[shard] = tuple(dict.fromkeys((owner, holders[shard])))
        if holders[shard] == group:
            state.received[shard] = configuration.since[shard]
        elif owner == group:
            since = configuration.since[shard]
            state.arriving[shard] = ArrivingShard(state.new_machine(shard), since)
    return state


class GroupWriter:
    """Writer of the first snapshot of a new group: first the group's own state (see `first_state`),
    then each shard that it serves. The clock of each shard must equal that of the group."""

    def __init__(self, part: NewPart, state: GroupState) -> None:
        self._part = part
        *chunks, self._end = encode_group(state)
        for chunk in chunks:
            part.write(chunk)

    def write_shard(self, shard: int, chunks: Iterable[bytes]) -> None:
        """Add a shard, given the chunks of its own snapshot."""
        self._part.write(served_shard_head(shard))
        for chunk in chunks:
            self._part.write(chunk)

    def finish(self) -> None:
        """Complete the snapshot, so that the group can be started."""
        self._part.write(self._end)
        self._part.finish()
