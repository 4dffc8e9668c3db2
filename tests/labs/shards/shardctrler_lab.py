"""Checks of the shard controller's lab.

`check_changes` reads all configurations from each replica. They must be equal, each must differ
from the previous one by a single change with the fewest moves, and these changes must be those that
the operators have requested.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import pairwise

from labs.shards.shardkv_lab import CONTROLLER, Change, ShardLab, unused_endpoints

from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    NO_GROUP,
    ShardConfiguration,
    configuration_key,
    decode_sharding,
)


def read_locally(lab: ShardLab, server: str) -> list[ShardConfiguration]:
    """Return all configurations that a replica has, without asking the others."""
    with lab.new_operator(servers=[server]).store as store:
        values = {found.key: found.value for found in store.prefix("shards/", local=True)}
    newest = decode_sharding(values.pop(NEWEST_CONFIGURATION))
    found = [decode_sharding(value) for value in values.values()]
    numbers = [one.number for one in found]
    assert numbers == [*range(len(found))], f"{server} has configurations {numbers}"
    assert [*values] == [*map(configuration_key, numbers)], f"the keys are {[*values]}"
    assert newest == found[-1], f"{newest} is the newest configuration, not {found[-1]}"
    return found


def history(lab: ShardLab) -> list[ShardConfiguration]:
    """Return all configurations, which must be the same on every replica."""
    lab.wait_until_equal()
    first, *others = [read_locally(lab, one) for one in lab.endpoints_of(CONTROLLER).clients]
    assert all(other == first for other in others), f"replicas differ: {[first, *others]}"
    return first


def check_changes(lab: ShardLab) -> None:
    """End all faults. Check that the changes of all operators took effect once each, those of one
    operator in the order of its requests, and no other change."""
    lab.heal()
    changes = [check_change(before, after) for before, after in pairwise(history(lab))]
    requested = [operator.requested for operator in lab.operators()]
    expected = Counter(change for those in requested for change in those)
    assert Counter(changes) == expected, f"{changes} are not the requested {requested}"
    for those in requested:
        made = [change for change in changes if change in those]
        assert made == those, f"the order is {made} instead of {those}"


# --- checks of configurations ---------------------------------------------------------------------


def check_groups(configuration: ShardConfiguration, *groups: int) -> None:
    """Check that these are all groups, with their endpoints, and that the shards are distributed
    evenly over them."""
    expected = {group: unused_endpoints(group) for group in sorted(groups)}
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
