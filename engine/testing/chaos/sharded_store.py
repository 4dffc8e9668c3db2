"""Sharded store of a chaos run: the group under test, another group, and a shard controller.

    with ReplicaGroup(folder, 5) as group, ShardedStore(group) as store:
        group.start_all(group.founders)
        store.start()
        store.move_shard(rng)
        store.settle()

Shards move from the group under test to the other group and back. The other group and the
controller have a single replica each. That is enough, because the group under test both gives and
receives shards, so its leader fails in both roles.

The processes are started with `engine kv serve`, which does not check whose folder it is given. So
only the identities that groups and controller send in their messages protect the store from empty
and swapped folders.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.kv.admin.backup import NewCluster
from engine.kv.admin.endpoints import ClusterEndpoints, resolve_cluster
from engine.kv.client.store import Store
from engine.kv.sharding import GroupEndpoints, ShardConfiguration, configuration_key
from engine.shards.admin.group_records import GroupRecords, collect_records
from engine.shards.admin.rebuild_controller import (
    complete_registry,
    connect_groups,
    first_configurations,
)
from engine.shards.controller import ShardController
from engine.shards.deployments.deployment import CONTROLLER, Deployment
from engine.shards.deployments.first_snapshots import FIRST_ENTRY, FIRST_TERM, write_controller
from engine.shards.group_client import enable_sharding
from engine.shards.messages import GroupShards
from engine.testing.chaos.replica_group import MEMBER_CHANGE_SECONDS, POLL_SECONDS, ReplicaGroup
from engine.waiting import Deadline

SHARDS = 4
FIRST, OTHER = 1, 2
"""Numbers of the groups."""
STATUS_SECONDS = 5.0
KEPT_CONFIGURATIONS = 2
"""Number of the earliest configurations that are never deleted from the controller, because a group
that starts with empty folders would begin with them."""


class ShardedStore(Deployment, Closeable):
    """A sharded store whose group 1 is `first`. All its processes belong to the cluster of that
    group. A context manager, for one thread. All methods raise EngineError.

    Create it before the replicas of `first` start, so that they can reach the others.
    """

    def __init__(self, first: ReplicaGroup) -> None:
        super().__init__(str(first.folder), {})
        self.first = first
        self.other = self._new_group(first.folder, "other")
        self.parts = {
            CONTROLLER: self._new_group(first.folder, "controller"),
            FIRST: first,
            OTHER: self.other,
        }
        self._next_controller = self._new_group(first.folder, "rebuilt")
        """Stopped replica that becomes the controller at the next rebuild. Its address differs from
        that of the lost controller."""
        self._is_controller_lost = False
        self._timeout = MEMBER_CHANGE_SECONDS * first.factor
        self._empty_folders = first.folder / "empty"
        self._misplaced: list[str] = []
        """Processes that run with another folder than their own."""
        self._connect()
        self.newest: ShardConfiguration
        """The newest configuration, from `start` on."""

    def _new_group(self, folder: Path, prefix: str, members: int = 1) -> ReplicaGroup:
        first = self.first
        return ReplicaGroup(
            folder,
            members,
            flags=first.flags,
            factor=first.factor,
            program=first.program,
            program_arguments=first.program_arguments,
            cluster=first.cluster,
            prefix=prefix,
        )

    def _connect(self) -> None:
        addresses = self.endpoints(CONTROLLER).clients
        self._controller = ShardController(addresses, timeout=self._timeout)
        self._configurations = Store(addresses, timeout=self._timeout)
        """The controller's store, to delete old configurations."""

    def _disconnect(self) -> None:
        self._controller.close()
        self._configurations.close()

    def close(self) -> None:
        """Close the connections; the processes end with those of the first group."""
        self._disconnect()
        self.other.close()

    def _retry[Result](self, attempt: Callable[[], Result]) -> Result:
        """Call `attempt`, and retry until the timeout if it fails to connect or has an unknown
        outcome, as it does during an election."""
        deadline = Deadline(self._timeout, POLL_SECONDS)
        while True:
            try:
                return attempt()
            except ConnectionFailed, OutcomeUnknown:
                if not deadline.wait():
                    raise

    # --- the interface of a deployment -----------------------------------------------------------

    def group_numbers(self) -> list[int]:
        return [FIRST, OTHER]

    def admin(self, part: int) -> ClusterEndpoints:
        group = self.parts[part]
        return resolve_cluster(",".join(map(group.admin_address, group.running() or group.names)))

    def endpoints(self, part: int) -> GroupEndpoints:
        """Return the endpoints of all replicas of a group or of the controller, including spare
        ones that may be added later."""
        group = self.parts[part]
        clients = tuple(map(group.client_address, group.names))
        return GroupEndpoints(clients, tuple(map(group.cluster.address, group.names)))

    def prepare_group(
        self, group: int, timeout: float | None = None, *, holds_all: bool = False
    ) -> None:
        controllers = self.endpoints(CONTROLLER).peers
        self._retry(
            lambda: enable_sharding(
                self.admin(group), group, SHARDS, controllers, holds_all=holds_all
            )
        )

    def remove_group(self, group: int) -> str:
        raise RefusedError("A chaos run needs both of its groups.")

    # --- processes -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the other group and the controller, and divide the shards among both groups. The
        first group must be running and empty."""
        self.restart()
        self.set_up()
        self.settle()

    def set_up(self) -> None:
        """Initialise the controller and join both groups, like a setup script that may run again at
        every start."""
        self._controller.create(SHARDS, self.endpoints(CONTROLLER).peers)
        for number in self.group_numbers():
            self.prepare_group(number)
        self.newest = self._controller.join({n: self.endpoints(n) for n in self.group_numbers()})

    def restart(self) -> None:
        """Continue paused processes of the other group and the controller, start those that are
        down, and rebuild the controller if it is lost. The first group must be running."""
        _start(self.other)
        if self._is_controller_lost:
            self._rebuild_controller()
        _start(self.parts[CONTROLLER])

    def stop(self, part: int) -> None:
        """Kill all replicas of a group, or of the controller."""
        self.parts[part].kill(*self.parts[part].running())

    def via(self, client: str, pinned_to: str = "") -> dict[str, str]:
        """Return the proxy addresses through which a client of this name reaches all replicas.

        A client that is pinned to a replica of the first group cannot reach its other replicas,
        though it learns their addresses from the configuration.
        """
        addresses = self.first.via(client)
        if pinned_to:
            own = self.first.client_address(pinned_to)
            addresses = {
                one: via if one == own else f"{one}.none" for one, via in addresses.items()
            }
        return addresses | self.other.via(client)

    def cut(self, source: int, destination: int) -> None:
        """Drop the requests that one group (or the controller) sends to another. Requests in the
        opposite direction still pass."""
        for name in self.parts[source].names:
            for other in self.parts[destination].names:
                self.first.proxy.cut(name, other)

    # --- folders ---------------------------------------------------------------------------------

    def start_empty(self, part: int) -> None:
        """Start a stopped group or controller at its usual addresses, but with empty folders. It
        runs until `stop_misplaced` is called."""
        own = self.parts[part]
        self._misplaced += own.founders
        _start(self._new_group(self._empty_folders, own.prefix, len(own.founders)))

    def start_swapped(self, name: str) -> None:
        """Start the stopped replica `name` of the first group and the stopped replica of the second
        group with each other's folders. They run until `stop_misplaced` is called."""
        (other,) = self.other.names
        self._misplaced += (name, other)
        self.first.start(name, in_place_of=other, wait=False)
        self.other.start(other, in_place_of=name, wait=False)
        for one in (name, other):
            self.first.cluster.await_start(one)

    def stop_misplaced(self) -> None:
        """Kill the processes that run with empty or swapped folders."""
        self.first.kill(*self._misplaced)
        self._misplaced.clear()
        shutil.rmtree(self._empty_folders, ignore_errors=True)

    def lose_controller(self) -> None:
        """Simulate the loss of the shard controller and of its data. `restart` then builds a new
        controller from what the groups remember."""
        self.stop(CONTROLLER)
        self._is_controller_lost = True
        self._disconnect()  # an empty controller would not know the sessions of these clients
        self._connect()

    def _rebuild_controller(self) -> None:
        """Create and start a new shard controller from what the groups remember, as `engine shards
        rebuild-controller` does."""
        records = self._retry(self._collect_records)
        self._disconnect()
        rebuilt, self._next_controller = self._next_controller, self.parts[CONTROLLER]
        self.parts[CONTROLLER], self._is_controller_lost = rebuilt, False
        self._connect()
        configurations = first_configurations(records, self.endpoints(CONTROLLER).peers)
        with NewCluster(str(self._empty_folders), 1, FIRST_ENTRY, FIRST_TERM) as new:
            write_controller(new, configurations, complete_registry(records, self.group_numbers()))
        rebuilt.replace_folder(rebuilt.names[0], Path(new.replicas[0].folder))
        shutil.rmtree(self._empty_folders)
        _start(rebuilt)
        self.newest = configurations[-1]
        connect_groups(self, self.group_numbers(), self.newest, wait=True)

    def _collect_records(self) -> GroupRecords:
        records = collect_records(self)
        for number in self.group_numbers():
            if number not in records.reports or not records.reports[number].shards.leads:
                raise ConnectionFailed(f"Group {number} has no leader to rebuild the controller.")
        return records

    # --- shards ----------------------------------------------------------------------------------

    def shards_of(self, group: int) -> list[int]:
        """Return the shards that a group owns in the newest configuration."""
        return [shard for shard, owner in enumerate(self.newest.owners) if owner == group]

    def move_shard(self, rng: Random) -> None:
        """Assign a random shard to the group that does not own it."""
        self.move(rng.randrange(SHARDS))

    def move(self, shard: int) -> None:
        """Assign a shard to the group that does not own it."""
        self.newest = self._controller.move(shard, opposite(self.newest.owners[shard]))

    def call_off(self, shard: int) -> None:
        """Cancel the move of a shard. Its old owner must not have handed it over yet."""
        deadline = Deadline(self._timeout, POLL_SECONDS)
        while shard not in (result := self._controller.call_off()).shards:
            if not deadline.wait():  # until then, the holder may be electing a leader
                raise EngineError(f"The move of shard {shard} cannot be called off: {result}.")
        self.newest = result.configuration

    def rebalance(self) -> None:
        """Give each group half of the shards, and wait until it serves them."""
        self.newest = self._controller.rebalance()
        self.settle()

    def settle(self) -> None:
        """Wait until each group serves exactly the shards that it owns. All replicas must run."""
        for number in self.group_numbers():
            self.await_serving(number)
        # All groups have adopted the newest one, and a long run would keep too many others.
        if self.newest.number > KEPT_CONFIGURATIONS:
            keys = configuration_key(KEPT_CONFIGURATIONS), configuration_key(self.newest.number)
            self._configurations.delete_range(*keys)

    def await_serving(self, group: int) -> None:
        """Wait until a group serves the shards that it owns, and has no others."""
        deadline = Deadline(self._timeout, POLL_SECONDS)
        with self.connect_group(group, STATUS_SECONDS * self.first.factor) as client:
            while not self._is_settled(group, found := client.shards()):
                if not deadline.wait():
                    raise EngineError(
                        f"After {self._timeout:.0f} s the shards have not moved as configured: "
                        f"{self.newest}, {found}."
                    )

    def _is_settled(self, group: int, found: GroupShards | None) -> bool:
        if found is None or found.configuration != self.newest.number:
            return False
        owned = [(shard, "serving") for shard in self.shards_of(group)]
        return found.leads and [(one.shard, one.state) for one in found.shards] == owned


def opposite(group: int) -> int:
    """Return the number of the other one of the two groups."""
    return OTHER if group == FIRST else FIRST


def _start(group: ReplicaGroup) -> None:
    """Continue the paused replicas of a group, and start those that are down."""
    running = group.running()
    for name in running:
        group.cluster.resume(name)
    failed = group.start_all([name for name in group.names if name not in running])
    if failed:
        raise EngineError("; ".join(failed.values()))
