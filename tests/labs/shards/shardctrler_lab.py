"""Harness of the shard controller's lab tests: three replicas of its store as real processes.

Clients are `ShardController`s behind the fault proxy, which record their changes. `check_changes`
reads all configurations from each replica. They must be equal, each must differ from the previous
one by a single change with the fewest moves, and these changes must be the requested ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from labs.kv.kv_process_lab import CLERK_SECONDS, KvLab, request_timer
from support import scaled_timeout

from engine.kv.client.store import Store
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    NO_GROUP,
    GroupEndpoints,
    ShardConfiguration,
    configuration_key,
    decode_sharding,
)
from engine.shards.controller import ShardController

SHARDS = 10
REPLICAS = 3
SECONDS = 60.0
"""Limit of every wait: far longer than it takes on a busy computer."""
PREFIX = b"shards/"

Change = tuple[str | int, ...]
"""`("join", 1, 2)`, `("leave", 1)`, or `("move", shard, group)`."""


def endpoints(group: int) -> GroupEndpoints:
    """Return endpoints that belong to this group alone."""
    clients = [f"ipc://group-{group}/{name}.c" for name in "xyz"]
    return GroupEndpoints(tuple(clients), tuple(f"ipc://group-{group}/{name}" for name in "xyz"))


class ControllerClerk(ShardController):
    """Client of the shard controller that records its changes.

    A client that moves a shard must be the only one that changes the shard's owner.
    """

    def __init__(self, lab: ControllerLab, name: str, seconds: float) -> None:
        super().__init__(lab.endpoints(), timeout=scaled_timeout(seconds), via=lab.via(name))
        self.name, self.store = name, self._store
        self.time_out_request = request_timer(self.store)
        self.requested: list[Change] = []
        """Completed changes, without moves to the owner."""
        self.before_write: Callable[[], object] | None = None
        """Called once, when the next change has been computed and is about to be written."""

    def add(self, *groups: int) -> ShardConfiguration:
        """Let these groups join, with their `endpoints`."""
        return self.join({group: endpoints(group) for group in groups})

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


class ControllerLab(KvLab):
    """Replicas of the controller's store. `clerk` and `start_clients` create `ControllerClerk`s."""

    def __init__(self, folder: Path, seed: int) -> None:
        super().__init__(folder, seed, REPLICAS)

    def clerk(self, seconds: float = CLERK_SECONDS) -> ControllerClerk:
        clerk = ControllerClerk(self, f"c{len(self._clerks)}", seconds)
        self._clerks.append(clerk)
        return clerk

    def begin_test(self, shards: int = SHARDS) -> None:
        """Restart replicas that are down, and replace all configurations by configuration 0 with
        this number of shards."""
        running = self.group.running()
        self.restart(*[at for at, name in enumerate(self.names) if name not in running])
        clerk = self.clerk()
        clerk.store.delete_prefix(PREFIX)
        clerk.create(shards)

    def end_test(self) -> None:
        """End all clients and network faults."""
        self._end_clerks()
        self.set_unreliable(False)

    def read_locally(self, at: int) -> list[ShardConfiguration]:
        """Return all configurations that a replica has, without asking the others."""
        with Store([self.endpoints()[at]], timeout=scaled_timeout(SECONDS)) as store:
            values = {found.key: found.value for found in store.prefix(PREFIX, local=True)}
        newest = decode_sharding(values.pop(NEWEST_CONFIGURATION))
        history = [decode_sharding(value) for value in values.values()]
        numbers = [one.number for one in history]
        assert numbers == [*range(len(history))], f"{self.names[at]} has configurations {numbers}"
        assert [*values] == [*map(configuration_key, numbers)], f"the keys are {[*values]}"
        assert newest == history[-1], f"{newest} is the newest configuration, not {history[-1]}"
        return history

    def history(self) -> list[ShardConfiguration]:
        """Return all configurations, which must be the same on every replica."""
        self.wait_until_equal(seconds=SECONDS)
        first, *others = [self.read_locally(at) for at in range(self.servers)]
        assert all(other == first for other in others), f"replicas differ: {[first, *others]}"
        return first

    def check_changes(self) -> None:
        """Check that the changes of all clients took effect once each, those of one client in the
        order of its requests, and no other change."""
        changes = [check_change(before, after) for before, after in pairwise(self.history())]
        requested = [clerk.requested for clerk in self._clerks]
        expected = Counter(change for those in requested for change in those)
        assert Counter(changes) == expected, f"{changes} are not the requested {requested}"
        for those in requested:
            made = [change for change in changes if change in those]
            assert made == those, f"the order is {made} instead of {those}"


# --- checks of configurations ---------------------------------------------------------------------


def check_groups(configuration: ShardConfiguration, *groups: int) -> None:
    """Check that these are all groups, with their endpoints, and that the shards are distributed
    evenly over them."""
    expected = {group: endpoints(group) for group in sorted(groups)}
    assert configuration.groups == expected, f"the groups are {configuration.groups}"
    assert is_even(configuration), f"uneven: {configuration.owners}"


def is_even(configuration: ShardConfiguration) -> bool:
    """Return whether all shards belong to groups, of which none has two shards more than another.
    Without groups, no shard has an owner."""
    owners, groups = configuration.owners, configuration.groups or [NO_GROUP]
    counts = [owners.count(group) for group in groups]
    return sum(counts) == len(owners) and max(counts) - min(counts) <= 1


def fewest_moves(owners: Sequence[int], groups: Collection[int]) -> int:
    """Return the minimum number of shards that must move for an even distribution: the groups that
    have the most shards keep the largest shares."""
    if not groups:
        return len(owners) - owners.count(NO_GROUP)
    counts = sorted(map(owners.count, groups), reverse=True)
    shares = [len(owners[rank :: len(groups)]) for rank in range(len(groups))]
    return len(owners) - sum(map(min, counts, shares))


def check_change(before: ShardConfiguration, after: ShardConfiguration) -> Change:
    """Return the only change between two consecutive configurations.

    After a join or leave the shards are distributed evenly, with the fewest moves. If they were so
    before, a join moves shards only to new groups, and a leave only those of the groups that left.
    """
    joined = sorted(after.groups.keys() - before.groups.keys())
    left = sorted(before.groups.keys() - after.groups.keys())
    moved = [shard for shard, owner in enumerate(before.owners) if after.owners[shard] != owner]
    steps = f"{before.owners} became {after.owners}, joined: {joined}, left: {left}"
    if joined or left:
        assert not (joined and left), f"two changes at once: {steps}"
        check_groups(after, *after.groups)
        fewest = fewest_moves(before.owners, after.groups)
        assert len(moved) == fewest, f"{len(moved)} moves instead of {fewest}: {steps}"
        receivers, givers = {after.owners[at] for at in moved}, {before.owners[at] for at in moved}
        if is_even(before):
            assert receivers <= {*joined} or givers <= {*left}, f"unnecessary moves: {steps}"
    else:
        assert len(moved) == 1, f"{len(moved)} moves instead of one: {steps}"
    since = [after.number if at in moved else old for at, old in enumerate(before.since)]
    assert [*after.since] == since, f"since {after.since}, not {since}: {steps}"
    if joined:
        return ("join", *joined)
    return ("leave", *left) if left else ("move", moved[0], after.owners[moved[0]])
