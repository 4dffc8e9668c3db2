"""Common part of the sharded store's labs on real processes (`shard_process_lab`) and in the
simulator (`shard_simulated_lab`): the shard controller, several groups, and their operators.

Faults affect all links: those between replicas, groups, controllers and clients. A new
configuration takes effect some time after it was written, so tests wait until the groups have
settled, which means that each serves exactly the shards that it owns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Self

from labs.kv.kv_lab import Clerk, Lab

from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.sharding import GroupEndpoints, ShardConfiguration, shard_of
from engine.kv.state.limits import by_position
from engine.shards.controller import ShardController
from engine.shards.messages import GroupShards

CONTROLLER = 0
"""Number of the shard controller among the groups, which are 1, 2, 3, …"""
SEGMENT_BYTES = 4096

Change = tuple[str | int, ...]
"""`("join", 1, 2)`, `("leave", 1)`, or `("move", shard, group)`."""


def unused_endpoints(group: int) -> GroupEndpoints:
    """Return endpoints for a group that does not run, which belong to it alone."""
    clients = [f"ipc://group-{group}/{name}.c" for name in "xyz"]
    return GroupEndpoints(tuple(clients), tuple(f"ipc://group-{group}/{name}" for name in "xyz"))


class Operator(ShardController):
    """Client of the shard controller that records its changes.

    One that moves a shard must be the only one that changes the shard's owner.
    """

    refused: Collection[tuple[str, str]] = ()

    def __init__(self, lab: ShardLab, name: str, store: Store) -> None:
        self._lab, self.name, self.store, self._store = lab, name, store, store
        self._group_options = {}
        self.requested: list[Change] = []
        """Completed changes, without moves to the owner."""
        self.before_write: Callable[[], object] | None = None
        """Called once, when the next change has been computed and is about to be written."""

    def add(self, *groups: int) -> ShardConfiguration:
        """Let these groups join."""
        return self.join({group: self._lab.endpoints_of(group) for group in groups})

    def join(self, groups: Mapping[int, GroupEndpoints]) -> ShardConfiguration:
        return self._record(("join", *sorted(groups)), super().join(groups))

    def leave(self, groups: Collection[int]) -> ShardConfiguration:
        return self._record(("leave", *sorted(groups)), super().leave(groups))

    def move(self, shard: int, group: int) -> ShardConfiguration:
        if self.query().owners[shard] == group:
            return super().move(shard, group)
        return self._record(("move", shard, group), super().move(shard, group))

    def _record(self, change: Change, configuration: ShardConfiguration) -> ShardConfiguration:
        self.requested.append(change)
        return configuration

    def _write(self, configuration: ShardConfiguration, revision: int) -> bool:
        action, self.before_write = self.before_write, None
        if action is not None:
            action()
        return super()._write(configuration, revision)

    def _check_identities(self, groups: Mapping[int, GroupEndpoints]) -> None:
        if not self._lab.is_simulated:  # it opens sockets
            super()._check_identities(groups)

    def settle(self) -> ShardConfiguration:
        """Wait until all groups have settled, and return the newest configuration."""
        lab, newest = self._lab, self.query()

        def have_settled() -> bool:
            nonlocal newest
            found = [lab.shards_of(group) for group in lab.groups]
            if any(one is not None and one.configuration > newest.number for one in found):
                newest = self.query()  # another client has changed it
            return all(is_settled(one, newest) for one in found)

        lab.until(have_settled, "groups that have settled")
        return newest


def is_settled(found: GroupShards | None, configuration: ShardConfiguration) -> bool:
    """Return whether a group serves exactly the shards that it owns by this configuration."""
    if found is None or not found.leads or found.configuration != configuration.number:
        return False
    owned = [shard for shard, owner in enumerate(configuration.owners) if owner == found.group]
    return [(one.shard, one.state) for one in found.shards] == [(s, "serving") for s in owned]


class ShardLab(Lab):
    """An empty sharded store whose shards all belong to group 1, as a context manager. The methods
    of `Lab` for single replicas use the numbers in `members`."""

    operator: Operator
    snapshot_bytes: int

    def set_shape(self, groups: int, shards: int, replicas: int, controllers: int) -> int:
        """Number the replicas, of which each group has `replicas`, and return their count."""
        self.groups, self.shards = range(1, groups + 1), shards
        begins = [0, *range(controllers, controllers + replicas * groups + 1, replicas)]
        self.members = {
            group: range(begins[group], begins[group + 1]) for group in (CONTROLLER, *self.groups)
        }
        """Replicas of each group and of the controller."""
        return begins[-1]

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            self.operator = self.new_operator()
            self.operator.create(self.shards, self.endpoints_of(CONTROLLER).peers)
            for group in self.groups:
                self.leader(self.members[group])
                self.until(lambda group=group: self.enable_sharding(group), "a sharded group")
            if self.groups:
                self.join(1)
        except BaseException:
            self.close()
            raise
        return self

    # --- what differs between the labs ------------------------------------------------------------

    def enable_sharding(self, group: int) -> bool:
        """Request that a store becomes a group of the sharded one, and return whether it is one."""
        raise NotImplementedError

    def shards_of(self, group: int) -> GroupShards | None:
        """Return the shards of a group, or None if no replica answers."""
        raise NotImplementedError

    def connect_to(self, servers: Sequence[str], name: str, seconds: float) -> Store:
        """Return a client of these replicas."""
        raise NotImplementedError

    # --- checks -----------------------------------------------------------------------------------

    @contextmanager
    def within(self, seconds: float, label: str) -> Iterator[None]:
        """Check in the simulator that the block ends in time."""
        began = self.now()
        yield
        if self.is_simulated:
            self.check_time(began, seconds, label)

    def heal(self) -> None:
        """Heal the network, and restart replicas that are down."""
        self.proxy.heal()
        self.set_unreliable(False)
        running = self.group.running()
        self.restart(*[at for at, name in enumerate(self.names) if name not in running])

    def finish(self) -> None:
        """End all faults. Check that the groups settle, and what `Lab` checks."""
        try:
            self.heal()
            self.new_operator().settle()
        finally:
            super().finish()

    def wait_until_equal(self, *servers: int) -> None:
        """Wait until these replicas have the same state; without any, those of each group."""
        for members in [servers] if servers else self.members.values():
            super().wait_until_equal(*members)

    # --- replicas ---------------------------------------------------------------------------------

    def kill_groups(self, *groups: int) -> None:
        """Kill all replicas of these groups at once."""
        self.kill(*[at for group in groups for at in self.members[group]])

    def restart_groups(self, *groups: int) -> None:
        """Start all replicas of these groups. Running ones are killed first."""
        self.restart(*[at for group in groups for at in self.members[group]])

    def stored_bytes(self) -> int:
        """Return the size of all files of the groups."""
        controllers = self.members[CONTROLLER]
        return sum(one.disk_bytes for at, one in self.statuses().items() if at not in controllers)

    # --- clients ----------------------------------------------------------------------------------

    def endpoints_of(self, group: int) -> GroupEndpoints:
        if group not in self.members:
            return unused_endpoints(group)
        names = [self.names[at] for at in self.members[group]]
        clients = tuple(map(self.group.client_address, names))
        return GroupEndpoints(clients, tuple(map(self.peers_address, names)))

    def peers_address(self, name: str) -> str:
        """Return the address of a replica for others."""
        return name

    def connect(self, name: str, seconds: float) -> Store:
        servers = [one for group in self.groups for one in self.endpoints_of(group).clients]
        return self.connect_to(servers, name, seconds)

    def configure(self, **limits: int) -> None:
        clerk = self.clerk()
        clerk.get("k")  # it must know before this write that the store is sharded
        clerk.store.run(operations.configure(by_position(limits)))

    def new_operator(self, seconds: float | None = None, servers: Sequence[str] = ()) -> Operator:
        """Create an operator with this timeout, which knows these replicas of the controller."""
        name, servers = f"op{len(self._clerks)}", servers or self.endpoints_of(CONTROLLER).clients
        store = self.connect_to(servers, name, seconds or self.wait_seconds)
        self._clerks.append(operator := Operator(self, name, store))
        return operator

    def operators(self) -> list[Operator]:
        return [one for one in self._clerks if isinstance(one, Operator)]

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
        by_shard: list[list[str]] = [[] for _ in range(self.shards)]
        for counter in range(40 * self.shards):
            by_shard[self.shard_of(f"k{counter}")].append(f"k{counter}")
        return [by_shard[at % self.shards][at // self.shards] for at in range(number)]

    def join(self, *groups: int) -> ShardConfiguration:
        """Let groups join, and wait until all groups have settled."""
        self.operator.add(*groups)
        return self.operator.settle()

    def leave(self, *groups: int) -> ShardConfiguration:
        """Let groups leave, and wait until all groups have settled."""
        self.operator.leave(groups)
        return self.operator.settle()

    def wait_until_adopted(self, *groups: int) -> None:
        """Wait until these groups follow the newest configuration."""
        number = self.operator.query().number

        def adopted() -> bool:
            return all(one and one.configuration == number for one in map(self.shards_of, groups))

        self.until(adopted, f"configuration {number} in {groups}")

    def check_unsettled(self, group: int) -> None:
        """Check that a group still waits for another after the labs' two seconds."""
        self.wait_until_adopted(group)
        self.run_for(2.0)
        assert not is_settled(self.shards_of(group), self.operator.query()), "the move has ended"
