"""Verbs of `engine shards` that change or print the assignment of shards to groups."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd import health_flags, kv_redis, shards_hosts
from engine_cmd.flags import non_negative_int, print_json
from engine_cmd.kv_quota import quota_flag
from engine_cmd.shards_flags import configuration_json, open_store, replicas_option, store_parser
from engine_cmd.shards_up import port_flags

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.deployment import Deployment


def join(argv: list[str]) -> int:
    """start another group, or let one join again"""
    parser = store_parser("join", "Start another group, or let an existing one join again.")
    parser.add_argument("group", metavar="GROUP", nargs="*", type=int)
    replicas_option(parser)
    shards_hosts.hosts_flag(parser)
    quota_flag(parser)
    health_flags.group_flag(parser)
    kv_redis.group_flags(parser)
    flags = parser.parse_args(argv)
    store = open_store(flags)
    if shards_hosts.create_group(flags, store):
        return 0
    groups = flags.group or [_create_group(flags, store)]
    for group in groups:
        if group not in store.group_numbers():
            raise UsageError(f"There is no group {group}: `engine shards join` creates one.")
        store.prepare_group(group)
    endpoints = {group: store.endpoints(group) for group in groups}
    with store.connect_controller() as controller:
        before, after = controller.query(), controller.join(endpoints)
    return _print_change(flags, before, after)


def _create_group(flags: Namespace, store: Deployment) -> int:
    """Create and start another group, and return its number."""
    from engine.shards import local_store

    options = port_flags(flags, store.group_numbers()[-1] + 1)
    return local_store.add_group(flags.dir, flags.replicas, options)


def leave(argv: list[str]) -> int:
    """let groups leave"""
    parser = store_parser(
        "leave",
        "Move the shards of groups to the others. Stop a group once `engine shards status` shows "
        "that it has none left.",
    )
    parser.add_argument("group", metavar="GROUP", nargs="+", type=int)
    flags = parser.parse_args(argv)
    with open_store(flags).connect_controller() as controller:
        before = controller.query()
        if not before.groups.keys() - set(flags.group):
            raise UsageError("At least one group must stay: it holds all keys.")
        after = controller.leave(flags.group)
    return _print_change(flags, before, after)


def move(argv: list[str]) -> int:
    """move a shard to a group"""
    parser = store_parser("move", "Move a shard to a group.")
    parser.add_argument("shard", metavar="SHARD", type=int)
    parser.add_argument("group", metavar="GROUP", type=int)
    flags = parser.parse_args(argv)
    with open_store(flags).connect_controller() as controller:
        before, after = controller.query(), controller.move(flags.shard, flags.group)
    return _print_change(flags, before, after)


def rebalance(argv: list[str]) -> int:
    """distribute the shards evenly"""
    parser = store_parser("rebalance", "Distribute the shards evenly over the groups.")
    parser.flag("--dry-run", "only print what would move")
    flags = parser.parse_args(argv)
    from engine.shards.configurations import rebalance_shards

    with open_store(flags).connect_controller() as controller:
        before = controller.query()
        after = rebalance_shards(before) if flags.dry_run else controller.rebalance()
    return _print_change(flags, before, after)


def query(argv: list[str]) -> int:
    """print a configuration"""
    parser = store_parser(
        "query", "Print a configuration: the newest, or the one with this number."
    )
    parser.add_argument("number", metavar="NUMBER", nargs="?", type=non_negative_int, default=-1)
    flags = parser.parse_args(argv)
    with open_store(flags).connect_controller() as controller:
        configuration = controller.query(flags.number)
    if flags.json:
        print_json({**configuration_json(configuration), "error": None})
        return 0
    print(f"configuration {configuration.number}")
    for group in configuration.groups:
        owned = [shard for shard, owner in enumerate(configuration.owners) if owner == group]
        print(f"group {group}: {_ranges(owned)}")
    return 0


def _print_change(flags: Namespace, before: ShardConfiguration, after: ShardConfiguration) -> int:
    """Print the shards that move from one configuration to the next."""
    moves = [
        {"shard": shard, "from": old, "to": new}
        for shard, (old, new) in enumerate(zip(before.owners, after.owners, strict=True))
        if old != new
    ]
    if flags.json:
        print_json({"configuration": after.number, "moves": moves, "error": None})
        return 0
    for move_ in moves:
        print(f"shard {move_['shard']}: group {move_['from']} to {move_['to']}")
    if not moves:
        print("no shard moves")
    return 0


def _ranges(numbers: list[int]) -> str:
    """Return sorted numbers as ranges: 0-3, 7."""
    parts: list[list[int]] = []
    for number in numbers:
        if parts and number == parts[-1][1] + 1:
            parts[-1][1] = number
        else:
            parts.append([number, number])
    texts = [f"{first}-{last}" if first < last else str(first) for first, last in parts]
    return "shards " + ", ".join(texts) if texts else "no shards"


VERBS = (join, leave, move, rebalance, query)
