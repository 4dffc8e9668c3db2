"""`engine shards status`: the groups of a sharded store, and the place of each shard."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from engine_cmd.flags import print_json
from engine_cmd.shards_flags import open_store, store_parser

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.messages import GroupShards
    from engine.shards.shard_map import ShardPlace


def status(argv: list[str]) -> int:
    """show the owner, the size and the state of each shard"""
    description = "Show the owner, the size and the state of each shard."
    flags = store_parser("status", description).parse_args(argv)
    from engine.shards.shard_map import locate_shards

    store = open_store(flags)
    configuration, controller_answers = store.newest_configuration()
    groups = store.group_shards()
    places = locate_shards(configuration, groups)
    if flags.json:
        known = [
            {"group": group, "answers": answer is not None, "member": group in configuration.groups}
            for group, answer in groups.items()
        ]
        rows = [place._asdict() for place in places]
        result = {"configuration": configuration.number, "groups": known, "shards": rows}
        print_json({**result, "controller_answers": controller_answers, "error": None})
        return 0
    if not controller_answers:
        print("the shard controller does not answer: groups serve, but cannot be changed")
    _print_status(configuration, groups, places)
    return 0


def _print_status(
    configuration: ShardConfiguration,
    groups: dict[int, GroupShards | None],
    places: list[ShardPlace],
) -> None:
    print(f"configuration {configuration.number}, {len(places)} shards")
    owned = Counter(configuration.owners)
    for group, answer in groups.items():
        if answer is None:
            print(f"group {group}: no replica answers")
            continue
        served = [one for one in answer.shards if one.state == "serving"]
        moving = len(answer.shards) - len(served)
        keys, size = sum(one.keys for one in served), sum(one.size for one in served)
        text = f"group {group}: owns {owned[group]} shards, serves {len(served)}, {keys:,} keys, "
        text += f"{size:,} bytes" + (f", {moving} moving" if moving else "")
        print(text + ("" if group in configuration.groups else "; has left"))
    print(f"{'shard':>5}  {'slots':<11}  {'group':>5}  {'keys':>10}  {'bytes':>13}  state")
    for place in places:
        first, last = place.slots
        key_count = "" if place.keys is None else f"{place.keys:,}"
        size_text = "" if place.bytes is None else f"{place.bytes:,}"
        is_moving = place.state == "moving" and place.holder not in (0, place.owner)
        state = f"moving from group {place.holder}" if is_moving else place.state
        print(
            f"{place.shard:>5}  {f'{first}-{last}':<11}  {place.owner:>5}  {key_count:>10}  "
            f"{size_text:>13}  {state}"
        )
