"""Harness of the sharded store's labs in the simulator: the production controller, groups and
clients, in virtual time.

Only the case injects faults. Half of its crashes are power losses. Beyond the checks of the lab,
each group has the invariants of the Raft simulation, its replicas have equal states after every
entry, and no two groups serve the same shard.
"""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from labs.kv.kv_lab import Lab
from labs.kv.kv_simulated_lab import SHAPE, WAIT_SECONDS, SimulatedGroup, SimulatedKvLab
from labs.kv.virtual_time import ProxiedCluster, SimulatedClient, VirtualClock
from labs.shards.shardkv_lab import CONTROLLER, ShardLab

from engine.errors import EngineError
from engine.sansio import Link, Received
from engine.shards.messages import GroupShards, RequestSharding
from engine.testing.simulations.kv.simulated_replica import StoreGroup
from engine.testing.simulations.shards import simulation
from engine.testing.simulations.shards.invariants import ShardInvariantChecker
from engine.testing.simulations.shards.simulated_group import ShardGroup, ShardHost
from engine.testing.simulator.mutation import Patch, apply_patches

OPTIONS: dict[str, Any] = {"keep": False, "trace": False, "checked": False}
MUTANT_SEEDS = 20


class LabInvariants(ShardInvariantChecker):
    """Invariants 1 to 3 of the simulation, for the groups. The others need its own clients."""

    def on_applied(self, name: str, group: int, *arguments: Any) -> None:
        if group != CONTROLLER:
            super().on_applied(name, group, *arguments)

    def check_fingerprint(self, name: str, group: int, *arguments: Any) -> None:
        if group != CONTROLLER:
            super().check_fingerprint(name, group, *arguments)

    def _check_place(self, *arguments: Any) -> None:
        """Do nothing: no group is an impostor."""

    def _record_changes(self, shard: int, machine: Any) -> None:
        self.shards[shard].revision = machine.revision


class LabGroup(ShardGroup):
    """Replicas of a group or of the controller, whose messages pass the faults of the network."""

    def __init__(self, host: SimulatedNetwork, number: int, members: int) -> None:
        self.host, self.store_checker, self.number = host, host.invariants, number
        self.label, self.send, self._connect = number, host.send, host._connect
        StoreGroup.__init__(self, host.queue.seed, {"members": members}, host=host, **OPTIONS)

    def start_node(self, name: str) -> None:
        """Do nothing: only the lab starts replicas."""


class SimulatedNetwork(ProxiedCluster, ShardHost):
    """All groups, with the interface of one `SimulatedGroup`."""

    __exit__, client_address = SimulatedGroup.__exit__, SimulatedGroup.client_address
    running, statuses = SimulatedGroup.running, SimulatedGroup.statuses
    newest_snapshot = SimulatedGroup.newest_snapshot

    def __init__(self, seed: int, shards: int, sizes: Sequence[int], snapshot_bytes: int) -> None:
        shape = SHAPE | {"snapshot_bytes": snapshot_bytes}
        tables = simulation.SHAPE, simulation.FAULTS
        super().__init__(seed, *tables, shape, unsupported_fault="staged", **OPTIONS)
        self.counters["no faults"] = 1  # or groups would draw faults of their own
        self.invariants = LabInvariants(self, shards, ())
        self.groups = [LabGroup(self, number, size) for number, size in enumerate(sizes)]
        self.disks = ChainMap(*[group.disks for group in self.groups])
        self.names, self.proxy = [name for one in self.groups for name in one.member_ids], self
        self.node = self.live_process

    def nodes(self) -> list[Any]:
        return [node for group in self.groups for node in group.nodes()]

    def stop_node(self, node: Any, *, power: bool) -> None:
        node.cluster.stop_node(node, power=power)

    def restart(self, name: str) -> None:
        StoreGroup.start_node(next(one for one in self.groups if name in one.member_ids), name)


class SimulatedShardLab(ShardLab, SimulatedKvLab):
    """A sharded store whose replicas and clients are simulated."""

    def __init__(
        self,
        seed: int,
        groups: int,
        shards: int,
        *,
        replicas: int = 1,
        controllers: int = 1,
        snapshot_bytes: int = 0,
    ) -> None:
        self.set_shape(groups, shards, replicas, controllers)
        network = SimulatedNetwork(seed, shards, [*map(len, self.members.values())], snapshot_bytes)
        clock = VirtualClock(network.queue)
        Lab.__init__(self, network, clock, seed, unreliable=False, wait_seconds=WAIT_SECONDS)

    def enable_sharding(self, group: int) -> bool:
        leader = self.group.groups[group].shard_leader()
        if leader is not None and leader.handler.group_state is None:
            controllers = self.endpoints_of(CONTROLLER).peers
            request = RequestSharding(1, group, self.shards, controllers, False)
            leader.deliver(Received(Link("admin"), request))
        return leader is not None and leader.handler.group_state is not None

    def shards_of(self, group: int) -> GroupShards | None:
        leader = self.group.groups[group].shard_leader()
        return leader and leader.handler._group_shards(0)

    def connect_to(self, servers: Sequence[str], name: str, seconds: float) -> SimulatedClient:
        return SimulatedClient(self.group, self.clock, name, servers, seconds)


def check_bug_is_caught(test: Callable[[Any], None], message: str, bug: Sequence[Patch]) -> None:
    """Check that a planted bug makes a case fail with this message, at one of a few seeds."""

    def make(seed: int, labs: ExitStack, *shape: int, **options: int) -> ShardLab:
        return labs.enter_context(SimulatedShardLab(seed, *shape, **options))

    def run() -> None:
        for seed in range(MUTANT_SEEDS):
            with ExitStack() as labs:
                test(partial(make, seed, labs))

    with apply_patches(tuple(bug)), pytest.raises((AssertionError, EngineError)) as caught:
        run()
    errors = [caught.value]
    while errors[-1].__context__:  # ending the clients may have failed too
        errors.append(errors[-1].__context__)
    assert any(re.search(message, str(error)) for error in errors), errors
