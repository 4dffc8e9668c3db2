"""Shard map: which group owns and which one serves each shard, its size, and moves in progress."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from engine.kv.sharding import NO_GROUP, ShardConfiguration, slots_of
from engine.record import Record
from engine.shards.messages import GroupShards, ShardFigures

SERVING, MOVING, UNREACHABLE, UNASSIGNED = "serving", "moving", "unreachable", "unassigned"


class ShardPlace(Record):
    """Location and state of one shard.

    `owner` is the group to which the configuration assigns it. `holder` is the group that serves it
    now, or is handing it over to the owner. Either is `NO_GROUP` if there is no such group.

    `state` is "serving", "moving" (to the owner), "unreachable" (it is not served, and its owner or
    its holder does not answer) or "unassigned". While a shard moves, `copied` is the number of
    bytes that the owner has received.
    """

    shard: int
    slots: tuple[int, int]
    owner: int
    holder: int
    state: str
    keys: int | None = None
    bytes: int | None = None
    copied: int | None = None


def locate_shards(
    configuration: ShardConfiguration, groups: Mapping[int, GroupShards | None]
) -> list[ShardPlace]:
    """Return the owner and the current holder of each shard. `groups` has the answer of each group,
    or None if it has not answered."""
    found: dict[int, dict[str, tuple[int, ShardFigures]]] = {}
    for group, answer in groups.items():
        if answer is None:
            continue
        for figures in answer.shards:
            found.setdefault(figures.shard, {})[figures.state] = group, figures
    return list(_locate(configuration, groups, found))


def _locate(
    configuration: ShardConfiguration,
    groups: Mapping[int, GroupShards | None],
    found: Mapping[int, Mapping[str, tuple[int, ShardFigures]]],
) -> Iterator[ShardPlace]:
    count = len(configuration.owners)
    for shard, owner in enumerate(configuration.owners):
        slots, copies = slots_of(shard, count), found.get(shard, {})
        place = ShardPlace(shard, (slots.start, slots.stop - 1), owner, NO_GROUP, MOVING)
        if "serving" in copies or "frozen" in copies:
            holder, figures = copies["serving" if "serving" in copies else "frozen"]
            place = place._replace(holder=holder, keys=figures.keys, bytes=figures.size)
        if "serving" in copies and owner in (place.holder, NO_GROUP):
            yield place._replace(state=SERVING)
        elif "serving" not in copies and owner != NO_GROUP and groups.get(owner) is None:
            yield place._replace(state=UNREACHABLE, holder=NO_GROUP)
        elif owner != NO_GROUP and place.holder == NO_GROUP and None in groups.values():
            yield place._replace(state=UNREACHABLE)
        elif copies:
            yield place._replace(copied=copies["arriving"][1].size if "arriving" in copies else 0)
        else:
            yield place._replace(state=UNASSIGNED)


def format_shards(shards: Iterable[int]) -> str:
    """Return shards as ranges: "shards 0-3, 7", "shard 5" or "no shards"."""
    parts: list[list[int]] = []
    for shard in (numbers := sorted(shards)):
        if parts and shard == parts[-1][1] + 1:
            parts[-1][1] = shard
        else:
            parts.append([shard, shard])
    texts = [f"{first}-{last}" if first < last else str(first) for first, last in parts]
    noun = "shards" if len(numbers) > 1 else "shard"
    return f"{noun} {', '.join(texts)}" if texts else "no shards"
