"""Harness of the sharded store's lab tests: the shard controller and several groups as real
processes.

All links run through one fault proxy: those between replicas, groups, controllers and clients. A
new configuration takes effect some time after it was written, so tests wait until the groups have
settled, which means that each serves exactly the shards that it owns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from time import monotonic
from typing import Any, Self

import pytest
from labs.kv.kv_process_lab import Clerk, KvLab
from labs.shards.shardctrler_lab import ControllerClerk
from support import eventually, scaled_timeout

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.client import operations
from engine.kv.sharding import GroupEndpoints, ShardConfiguration, shard_of
from engine.kv.state.limits import Limits
from engine.shards.group_client import GroupClient, enable_sharding
from engine.shards.messages import GroupShards

CONTROLLER = 0
"""Number of the shard controller among the groups, which are 1, 2, 3, …"""
SECONDS = 120.0
"""Limit of every wait: far longer than it takes on a busy computer."""
REQUEST_SECONDS = 2 * SECONDS
"""Limit of every request. Some wait until the test restarts a group."""
STATUS_SECONDS = 5.0
SEGMENT_BYTES = 4096
POLL_SECONDS = 0.06


def is_settled(found: GroupShards | None, configuration: ShardConfiguration) -> bool:
    """Return whether a group serves exactly the shards that it owns by this configuration."""
    if found is None or found.configuration != configuration.number:
        return False
    owned = [shard for shard, owner in enumerate(configuration.owners) if owner == found.group]
    return [(one.shard, one.state) for one in found.shards] == [(s, "serving") for s in owned]


class Operator(ControllerClerk):
    """Client of the shard controller, which can also ask the groups what they serve."""

    refused: Collection[tuple[str, str]] = ()

    def __init__(self, lab: ShardLab, name: str) -> None:
        self._lab = lab
        self._group_clients: dict[int, GroupClient] = {}
        super().__init__(lab.controller_network, name, REQUEST_SECONDS)

    def add(self, *groups: int) -> ShardConfiguration:
        """Let these groups join."""
        return self.join({group: self._lab.endpoints_of(group) for group in groups})

    def shards_of(self, group: int) -> GroupShards | None:
        """Return the shards of a group as its leader knows them, or None without a leader."""
        if group not in self._group_clients:
            clients, timeout = self._lab.endpoints_of(group).clients, scaled_timeout(STATUS_SECONDS)
            self._group_clients[group] = GroupClient(clients, timeout=timeout)
        found = self._group_clients[group].shards()
        return found if found is not None and found.leads else None

    def has_settled(self, group: int) -> bool:
        """Return whether a group serves exactly the shards that it owns."""
        return is_settled(self.shards_of(group), self.query())

    def settle(self) -> ShardConfiguration:
        """Wait until all groups have settled, and return the newest configuration."""
        deadline, newest = monotonic() + scaled_timeout(SECONDS), self.query()
        while True:
            found = [self.shards_of(group) for group in self._lab.groups]
            if all(is_settled(one, newest) for one in found):
                return newest
            assert monotonic() < deadline, f"groups have not settled on {newest}: {found}"
            if any(one is not None and one.configuration > newest.number for one in found):
                newest = self.query()  # another client has changed it
            self._lab.run_for(POLL_SECONDS)

    def wait_until_adopted(self, *groups: int) -> None:
        """Wait until these groups follow the newest configuration."""
        number = self.query().number

        def adopted() -> bool:
            found = [self.shards_of(group) for group in groups]
            return all(one is not None and one.configuration == number for one in found)

        eventually(adopted, f"configuration {number} in {groups}")

    def close(self) -> None:
        super().close()
        for client in self._group_clients.values():
            client.close()
        self._group_clients.clear()


class ControllerNetwork:
    """The controller's addresses for its clients."""

    def __init__(self, lab: ShardLab) -> None:
        self._lab = lab
        self.via = lab.via

    def endpoints(self) -> Sequence[str]:
        return self._lab.endpoints_of(CONTROLLER).clients


class ShardLab(KvLab):
    """A sharded store that several tests use one after the other, as a context manager.

    After `begin_test` the store is empty, and all shards belong to group 1. The methods of `KvLab`
    for single replicas use the numbers in `members`.
    """

    operator: Operator

    def __init__(
        self,
        folder: Path,
        seed: int,
        groups: int,
        shards: int,
        *,
        replicas: int = 1,
        controllers: int = 1,
        **how: Any,
    ) -> None:
        """`replicas` is the number in each group; the other options are those of `KvLab`."""
        flags = ("--segment-bytes", str(SEGMENT_BYTES), *how.pop("flags", ()))
        self.groups, self.shards = range(1, groups + 1), shards
        begins = [0, *range(controllers, controllers + replicas * groups + 1, replicas)]
        self.members = {
            group: range(begins[group], begins[group + 1]) for group in (CONTROLLER, *self.groups)
        }
        """Replicas of each group and of the controller."""
        super().__init__(folder, seed, begins[-1], flags=flags, **how)
        self.controller_network: Any = ControllerNetwork(self)

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self.operator = self.new_operator()
            self.operator.create(self.shards, self.endpoints_of(CONTROLLER).peers)
            for group in self.groups:
                self.leader(self.members[group], SECONDS)
                eventually(lambda group=group: self._enable_sharding(group))  # type: ignore[misc]
        except BaseException:
            self.close()
            raise
        return self

    def _enable_sharding(self, group: int) -> bool:
        """Make a store a group of the sharded one. Returns False if it has lost its leader."""
        addresses = [self.group.cluster.address(self.names[at]) for at in self.members[group]]
        store = resolve_cluster(",".join(f"{address}.a" for address in addresses))
        controllers = self.endpoints_of(CONTROLLER).peers
        try:
            enable_sharding(store, group, self.shards, controllers)
        except (ConnectionFailed, OutcomeUnknown):
            return False
        return True

    # --- tests ------------------------------------------------------------------------------------

    def begin_test(self) -> None:
        """End all faults, let all groups but the first leave, and delete all keys."""
        self._began = monotonic()
        for recorded in self._history.values():
            recorded.clear()
        self._end_faults()
        self.operator = self.new_operator()
        others = self.operator.add(1).groups.keys() - {1}
        if others:
            self.operator.leave(others)
        self.operator.settle()
        self._clerk_for_all_shards().store.delete_prefix(b"")

    def end_test(self) -> None:
        """End all clients."""
        self._end_clerks()

    def _end_faults(self) -> None:
        """Heal the network, and restart replicas that are down."""
        self.proxy.heal()
        self.proxy.delay("*", "*", "both", 0)
        self.set_unreliable(False)
        running = self.group.running()
        self.restart(*[at for at, name in enumerate(self.names) if name not in running])

    def finish(self) -> None:
        """End all faults. Check that the groups settle, and what `KvLab` checks."""
        self._end_faults()
        self.operator.settle()
        super().finish()

    def wait_until_equal(self, *servers: int, seconds: float = SECONDS) -> None:
        """Wait until these replicas have the same state; without any, those of each group."""
        for members in [servers] if servers else self.members.values():
            super().wait_until_equal(*members, seconds=seconds)

    # --- processes --------------------------------------------------------------------------------

    def restart(self, *servers: int) -> None:
        """Start replicas from their disks, all at the same time. Running ones are killed first."""
        running, group = self.group.running(), self.group
        self.kill(*[at for at in servers if self.names[at] in running])
        for at in servers:
            members = next(members for members in self.members.values() if at in members)
            names = [self.names[member] for member in members]
            initial = ",".join(f"{group.ids[name]}={group.cluster.address(name)}" for name in names)
            flags = ("--initial", initial, "--snapshot-bytes", str(self.snapshot_bytes))
            group.start(self.names[at], flags=flags, wait=False)
        for at in servers:
            group.cluster.await_start(self.names[at])

    def kill_groups(self, *groups: int) -> None:
        """Kill all replicas of these groups at once."""
        self.kill(*[at for group in groups for at in self.members[group]])

    def restart_groups(self, *groups: int) -> None:
        """Start all replicas of these groups. Running ones are killed first."""
        self.restart(*[at for group in groups for at in self.members[group]])

    def set_snapshot_bytes(self, limit: int) -> None:
        """Restart all replicas with another limit for snapshots, unless they have it already."""
        if limit != self.snapshot_bytes:
            self.snapshot_bytes = limit
            self.restart(*range(self.servers))

    def stored_bytes(self) -> int:
        """Return the size of all files of the groups."""
        controllers = self.members[CONTROLLER]
        return sum(one.disk_bytes for at, one in self.statuses().items() if at not in controllers)

    # --- clients ----------------------------------------------------------------------------------

    def endpoints_of(self, group: int) -> GroupEndpoints:
        names = [self.names[at] for at in self.members[group]]
        clients = tuple(map(self.group.client_address, names))
        return GroupEndpoints(clients, tuple(map(self.group.cluster.address, names)))

    def endpoints(self) -> list[str]:
        return [address for group in self.groups for address in self.endpoints_of(group).clients]

    def clerk(self, seconds: float = REQUEST_SECONDS) -> Clerk:
        return super().clerk(seconds)

    def _clerk_for_all_shards(self) -> Clerk:
        """Return a clerk that knows that the store is sharded. The outcome of a write to all shards
        may be unknown if the clerk only learns this from the response."""
        clerk = self.clerk()
        clerk.get("k")
        return clerk

    def configure(self, **limits: int) -> None:
        values = [limits.get(name) for name in Limits._fields]
        self._clerk_for_all_shards().store.run(operations.configure(values))

    def new_operator(self) -> Operator:
        operator: Any = Operator(self, f"operator{len(self._clerks)}")
        self._clerks.append(operator)
        return operator

    def cut_off(self, client: Clerk | Operator, group: int, direction: str = "both") -> None:
        """Let no message of this direction pass between a client and a group, until
        `proxy.heal`."""
        for at in self.members[group]:
            self.proxy.cut(client.name, self.names[at], direction)

    # --- shards -----------------------------------------------------------------------------------

    def shard_of(self, key: str) -> int:
        return shard_of(key.encode(), self.shards)

    def keys(self, number: int) -> list[str]:
        """Return this many keys, spread evenly over all shards."""
        names = [f"k{counter}" for counter in range(40 * self.shards)]
        by_shard = [[n for n in names if self.shard_of(n) == at] for at in range(self.shards)]
        return [by_shard[at % self.shards][at // self.shards] for at in range(number)]

    def join(self, *groups: int) -> ShardConfiguration:
        """Let groups join, and wait until all groups have settled."""
        self.operator.add(*groups)
        return self.operator.settle()

    def leave(self, *groups: int) -> ShardConfiguration:
        """Let groups leave, and wait until all groups have settled."""
        self.operator.leave(groups)
        return self.operator.settle()


def run_test(lab: ShardLab, request: pytest.FixtureRequest) -> Iterator[ShardLab]:
    """Return the lab for one test, as a fixture. If the test passes, the final checks follow."""
    failures = request.session.testsfailed
    try:
        lab.begin_test()
        yield lab
        if request.session.testsfailed == failures:
            lab.finish()
    finally:
        lab.end_test()
