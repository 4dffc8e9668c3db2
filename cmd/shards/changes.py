"""Verbs of `engine shards` that change or print the assignment of shards to groups."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError, NotFoundError, UsageError
from engine.terminal import print_lines
from engine_cmd import health_flags
from engine_cmd.flags import fail_with_result, non_negative_int, print_json, print_result
from engine_cmd.kv import redis_flags
from engine_cmd.kv.quota import quota_flag
from engine_cmd.shards import hosts
from engine_cmd.shards.flags import (
    configuration_json,
    error_json,
    open_store,
    replicas_option,
    store_parser,
    wait_flags,
)
from engine_cmd.shards.up import port_flags

if TYPE_CHECKING:
    from engine.kv.sharding import ShardConfiguration
    from engine.shards.admin.operations import Moves
    from engine.shards.controller import Change, ShardController
    from engine.shards.deployments.deployment import Deployment


def join(argv: list[str]) -> int:
    """add a new group, or let a group that has left join again"""
    description = "Add a group to the store, and distribute the shards evenly over all groups."
    parser = store_parser("join", description)
    help_text = "number of an existing group that is to join; without it, a new group is created"
    parser.add_argument("group", metavar="GROUP", nargs="*", type=int, help=help_text)
    replicas_option(parser)
    wait_flags(parser)
    hosts.hosts_flag(parser)
    quota_flag(parser)
    health_flags.group_flag(parser)
    redis_flags.group_flags(parser)
    flags = parser.parse_args(argv)
    from engine.kv.admin.cluster_control import check_releases
    from engine.kv.store_parts import CONTROLLER, part_name
    from engine.shards.configurations import join_groups
    from engine.shards.deployments.local_store import add_group

    store = open_store(flags)
    if not store.known_problem(CONTROLLER):
        check_releases(store.admin(CONTROLLER).statuses(), part_name(CONTROLLER))
    if hosts.create_group(flags, store):
        return 0
    groups = flags.group or [add_group(flags.dir, flags.replicas, partial(port_flags, flags))]
    for group in groups:
        if group not in store.group_numbers():
            raise UsageError(f"There is no group {group}: `engine shards join` creates one.")
        try:
            store.prepare_group(group, flags.timeout)
        except ConnectionFailed as error:
            raise ConnectionFailed(f"Group {group} has not joined. {error}") from None
    endpoints = {group: store.endpoints(group) for group in groups}

    def write(controller: ShardController) -> ShardConfiguration:
        configuration = controller.join(endpoints)
        for group in groups:
            store.on_joined(group)
        return configuration

    return _change(flags, store, lambda now: join_groups(now, endpoints), write, groups)


def leave(argv: list[str]) -> int:
    """move all shards of groups to the other groups"""
    description = (
        "Move all shards of these groups to the other groups. Afterwards, `engine shards remove` "
        "stops a group that has left."
    )
    parser = store_parser("leave", description)
    parser.add_argument("group", metavar="GROUP", nargs="+", type=int, help="number of a group")
    wait_flags(parser)
    flags = parser.parse_args(argv)
    from engine.shards.configurations import leave_groups

    def plan(now: ShardConfiguration) -> ShardConfiguration:
        if not now.groups.keys() - set(flags.group):
            raise UsageError("At least one group must stay: it holds all keys.")
        return leave_groups(now, flags.group)

    return _change(flags, open_store(flags), plan, lambda controller: controller.leave(flags.group))


def move(argv: list[str]) -> int:
    """move a shard to a group"""
    parser = store_parser("move", "Move a shard to a group.")
    parser.add_argument("shard", metavar="SHARD", type=int, help="number of the shard")
    parser.add_argument("group", metavar="GROUP", type=int, help="number of its new group")
    wait_flags(parser)
    flags = parser.parse_args(argv)
    from engine.shards.configurations import assign_shard

    plan = partial(assign_shard, shard=flags.shard, group=flags.group)
    return _change(flags, open_store(flags), plan, lambda one: one.move(flags.shard, flags.group))


def rebalance(argv: list[str]) -> int:
    """distribute the shards evenly"""
    parser = store_parser("rebalance", "Distribute the shards evenly over the groups.")
    parser.flag("--dry-run", "only print what would move")
    wait_flags(parser)
    flags = parser.parse_args(argv)
    if flags.dry_run and flags.wait:
        parser.error("--dry-run moves nothing that --wait could follow")
    from engine.shards.admin.operations import changed_owners
    from engine.shards.configurations import rebalance_shards

    store = open_store(flags)
    if not flags.dry_run:
        return _change(flags, store, rebalance_shards, lambda controller: controller.rebalance())
    with store.connect_controller(flags.timeout) as controller:
        before = controller.query()
    after = rebalance_shards(before)
    return _print_moves(flags, store, after, changed_owners(before, after))


def cancel(argv: list[str]) -> int:
    """cancel shard moves that have not been handed over yet"""
    description = (
        "Cancel shard moves, unless the old group has already handed the shard over. Each shard "
        "stays with the group that serves it; if that group has left, it joins again."
    )
    parser = store_parser("cancel", description)
    parser.add_argument(
        "shard",
        metavar="SHARD",
        nargs="?",
        type=int,
        help="the shard whose move to cancel (default: all)",
    )
    flags = parser.parse_args(argv)
    from engine.shards.admin.operations import unreachable_sources
    from engine.shards.admin.shard_map import format_shards

    store = open_store(flags)
    with store.connect_controller() as controller:
        if flags.shard is not None and (blocked := unreachable_sources(store, [flags.shard])):
            raise ConnectionFailed(blocked)
        configuration, stay, handed_over = controller.call_off(flags.shard)
    lines = [f"shard {shard}: stays with group {group}" for shard, group in stay.items()]
    if handed_over:
        lines.append(f"{format_shards(handed_over)}: handed over already, so the move goes on")
    cancelled = [{"shard": shard, "group": group} for shard, group in stay.items()]
    result: dict[str, object] = {"configuration": configuration.number, "cancelled": cancelled}
    result["handed_over"] = handed_over
    others = set(range(len(configuration.owners))) - {*stay, *handed_over}
    if flags.shard is not None or not (blocked := unreachable_sources(store, others)):
        print_result(flags, result, *(lines or ["no move can be called off"]))
        return 0
    return fail_with_result(flags, ConnectionFailed(blocked), result, *lines)


def remove(argv: list[str]) -> int:
    """stop and remove a group that has left"""
    description = "Remove a group that has left and holds no shards. Its number is not used again."
    parser = store_parser("remove", description)
    parser.add_argument("group", metavar="GROUP", type=int, help="number of the group")
    flags = parser.parse_args(argv)
    from engine.shards.admin.operations import remove_group

    text = remove_group(open_store(flags), flags.group)
    print_result(flags, {"group": flags.group, "note": text}, text)
    return 0


def query(argv: list[str]) -> int:
    """print which group owns which shards"""
    description = "Print which group owns which shards in configuration NUMBER (default: newest)."
    parser = store_parser("query", description)
    parser.add_argument("number", metavar="NUMBER", nargs="?", type=non_negative_int, default=-1)
    flags = parser.parse_args(argv)
    from engine.shards.admin.shard_map import format_shards

    with open_store(flags).connect_controller() as controller:
        configuration = controller.query(flags.number)
    if flags.number not in (-1, configuration.number):
        raise NotFoundError(
            f"The store has no configuration {flags.number}; the newest is {configuration.number}."
        )
    lines = [f"configuration {configuration.number}"]
    for group in configuration.groups:
        owned = [shard for shard, owner in enumerate(configuration.owners) if owner == group]
        lines.append(f"group {group}: {format_shards(owned)}")
    print_result(flags, configuration_json(configuration), *lines)
    return 0


def _change(
    flags: Namespace,
    store: Deployment,
    plan: Change,
    write: Callable[[ShardController], ShardConfiguration],
    joining: Collection[int] = (),
) -> int:
    """Change the shard configuration, and print the resulting moves.

    `plan` computes the new configuration in advance, to check that all groups that would receive
    shards are working. Only then does `write` make the change at the controller.
    """
    from engine.runtime.stderr_log import log_line
    from engine.shards.admin.operations import changed_owners, check_groups

    with store.connect_controller(flags.timeout) as controller:
        before = controller.query()
        planned = changed_owners(before, plan(before))
        warnings = check_groups(store, controller.registry(), planned, joining)
        after = write(controller)
    for warning in warnings:
        log_line(warning)
    return _print_moves(flags, store, after, changed_owners(before, after))


def _print_moves(
    flags: Namespace, store: Deployment, configuration: ShardConfiguration, moves: Moves
) -> int:
    """Print which shards a new `configuration` moves between which groups, and return the exit
    code. With `--wait`, wait until these moves are complete or, if there are none, until the moves
    of earlier commands are."""
    from engine.runtime.stderr_log import log_line
    from engine.shards.admin.operations import follow_moves

    rows = [{"shard": shard, "from": old, "to": new} for shard, (old, new) in moves.items()]
    result: dict[str, object] = {"configuration": configuration.number, "moves": rows}
    if not flags.json:
        lines = [f"shard {shard}: group {old} to {new}" for shard, (old, new) in moves.items()]
        print_lines(*(lines or ["no shard moves"]), flush=True)
    try:
        if flags.wait:
            targets = {shard: new for shard, (_, new) in moves.items()}
            follow_moves(store, targets or None, flags.timeout, log_line)
    except EngineError as error:
        if not flags.json:
            raise
        print_json(result | error_json([error], error.exit_code))
        return error.exit_code
    print_result(flags, result)
    return 0


VERBS = (join, leave, move, rebalance, cancel, remove, query)
