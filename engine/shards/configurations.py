"""Changes of the shard configuration: each function returns the next configuration, or the current
one if nothing changes. They do no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from engine.errors import NotFoundError, UsageError
from engine.kv.sharding import NO_GROUP, GroupEndpoints, ShardConfiguration
from engine.shards.placement import place_shards

GROUP_MAX = (1 << 31) - 1


def join_groups(
    now: ShardConfiguration, groups: Mapping[int, GroupEndpoints]
) -> ShardConfiguration:
    """Return the configuration that follows `now` when `groups` join, with the shards distributed
    evenly. A group that has joined already only gets its new endpoints. Raises UsageError."""
    for group in groups:
        if not NO_GROUP < group <= GROUP_MAX:
            raise UsageError(f"The number of a group is 1 to {GROUP_MAX:,}, not {group}.")
    known = {**now.groups, **groups}
    owners = now.owners if known.keys() == now.groups.keys() else place_shards(now.owners, known)
    return _follow(now, owners, known)


def change_endpoints(
    now: ShardConfiguration, groups: Mapping[int, GroupEndpoints], controllers: tuple[str, ...]
) -> ShardConfiguration:
    """Return the configuration with new endpoints for the controller, if given, and for `groups`.
    Groups that are not in the current configuration are ignored."""
    current = {group: groups.get(group, endpoints) for group, endpoints in now.groups.items()}
    changed = now._replace(groups=current, controllers=controllers or now.controllers)
    return now if changed == now else changed._replace(number=now.number + 1)


def leave_groups(now: ShardConfiguration, groups: Collection[int]) -> ShardConfiguration:
    """Remove groups and distribute their shards over the others. Raises NotFoundError."""
    for group in groups:
        _check_group(now, group)
    rest = {group: endpoints for group, endpoints in now.groups.items() if group not in groups}
    return _follow(now, place_shards(now.owners, rest), rest)


def assign_shard(now: ShardConfiguration, shard: int, group: int) -> ShardConfiguration:
    """Assign a shard to a group. Raises NotFoundError, or UsageError for a shard that does not
    exist."""
    _check_group(now, group)
    check_shard(now, shard)
    return _follow(now, (*now.owners[:shard], group, *now.owners[shard + 1 :]), now.groups)


def return_shards(
    now: ShardConfiguration, holders: Mapping[int, int], endpoints: Mapping[int, GroupEndpoints]
) -> ShardConfiguration:
    """Return a configuration that cancels moves: each shard in `holders` is assigned back to the
    group that still holds it. If that group has left, it joins again with its `endpoints`. No other
    shard moves."""
    owners = tuple([holders.get(shard, owner) for shard, owner in enumerate(now.owners)])
    return _follow(now, owners, {**{one: endpoints[one] for one in holders.values()}, **now.groups})


def renew_group(
    now: ShardConfiguration, group: int, endpoints: GroupEndpoints
) -> ShardConfiguration:
    """Return the configuration that follows `now` when the lost group number `group` is replaced by
    new replicas at `endpoints`. The group keeps its shards, but they count as newly assigned, which
    ends all moves to the lost group. If the group had left, it joins again without shards."""
    number = now.number + 1
    since = [
        number if one == group else old for one, old in zip(now.owners, now.since, strict=True)
    ]
    groups = dict(sorted({**now.groups, group: endpoints}.items()))
    return now._replace(number=number, since=tuple(since), groups=groups)


def rebalance_shards(now: ShardConfiguration) -> ShardConfiguration:
    """Distribute the shards evenly over the groups."""
    return _follow(now, place_shards(now.owners, now.groups), now.groups)


def _follow(
    now: ShardConfiguration, owners: tuple[int, ...], groups: Mapping[int, GroupEndpoints]
) -> ShardConfiguration:
    """Return the configuration that follows the current one, `now`, and has the given `owners` and
    `groups`. Return `now` itself if nothing changes. Each shard whose owner changes gets the new
    configuration's number in the field `since`, which identifies its move."""
    number = now.number + 1
    since = tuple(
        [
            old if before == after else number
            for before, after, old in zip(now.owners, owners, now.since, strict=True)
        ]
    )
    changed = now._replace(owners=owners, since=since, groups=dict(sorted(groups.items())))
    return now if changed == now else changed._replace(number=number)


def check_shard(now: ShardConfiguration, shard: int) -> None:
    """Raise UsageError for a shard that does not exist."""
    if not 0 <= shard < len(now.owners):
        raise UsageError(f"The shards are 0 to {len(now.owners) - 1}, not {shard}.")


def _check_group(now: ShardConfiguration, group: int) -> None:
    if group not in now.groups:
        known = ", ".join(map(str, sorted(now.groups))) or "none"
        raise NotFoundError(f"Group {group} does not exist; the groups are {known}.")
