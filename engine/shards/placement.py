"""Placement of shards: an even distribution over groups, reached with the fewest moves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from engine.kv.sharding import NO_GROUP


def place_shards(owners: Sequence[int], groups: Collection[int]) -> tuple[int, ...]:
    """Return the owner of each shard for these groups; without groups it is `NO_GROUP`.

    The numbers of shards of two groups differ by at most one. If they cannot be equal, the groups
    that have the most shards keep one more, so no other even distribution needs fewer moves. The
    result depends only on the arguments, not on the order of `groups`.
    """
    if not groups:
        return (NO_GROUP,) * len(owners)
    surplus = Counter(owners)
    ordered = sorted(groups, key=lambda group: (-surplus[group], group))
    size, larger_count = divmod(len(owners), len(ordered))
    receivers: list[int] = []
    for rank, group in enumerate(ordered):
        surplus[group] -= size + 1 if rank < larger_count else size
        missing = max(0, -surplus[group])
        receivers += [group] * missing
    placed, receiver = list(owners), iter(receivers)
    for shard, group in enumerate(owners):
        if surplus[group] > 0:
            surplus[group] -= 1
            placed[shard] = next(receiver)
    return tuple(placed)
