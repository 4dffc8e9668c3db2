"""Verbs of `engine shards` for backups, and for the recovery of lost groups and controllers."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from engine.terminal import next_command, print_lines, quote_path
from engine_cmd.flags import (
    Parser,
    connection_flags,
    int_between,
    non_negative_int,
    print_result,
    seconds,
)
from engine_cmd.kv.backup import backup_arguments, groups_flag, restore_store, write_backup
from engine_cmd.kv.hosts import print_steps
from engine_cmd.shards.flags import folder_parser, open_store, store_parser
from engine_cmd.shards.hosts import hosts_flag

if TYPE_CHECKING:
    from engine.kv.cluster_file import ClusterFile, HostAddress
    from engine.shards.admin.restore_group import RestoredGroups
    from engine.shards.deployments.deployment import Deployment

TIMEOUT = 60.0


def backup(argv: list[str]) -> int:
    """write a backup of all groups to a file"""
    parser = store_parser(
        "backup",
        "Write a backup of all groups to a new file, while they keep serving. It contains every "
        "write that was acknowledged before the backup began. The shard controller need not run.",
    )
    backup_arguments(parser)
    help_text = f"timeout for the snapshot of a group in seconds, or never (default: {TIMEOUT:g})"
    parser.option("--timeout", "S", help_text, type=seconds, default=TIMEOUT)
    flags = parser.parse_args(argv)
    return write_backup(flags, flags.dir, has_client_endpoints=True)


def restore(argv: list[str]) -> int:
    """create a new sharded store from a backup, or restore a lost group"""
    parser = folder_parser(
        "restore",
        "Create a sharded store from a backup, in the new folder --dir. Start it with `engine "
        "shards up`, or give --hosts to create it for several hosts. With --group, restore only a "
        "lost group of the existing store that --cluster names; the other groups keep their data.",
        "the new folder; with --group, the store's folder, cluster file or client endpoints",
        ("--dir", "--cluster"),
    )
    connection_flags(parser, "")
    parser.add_argument("file", metavar="FILE", help="a file from `engine shards backup`")
    help_text = "number of the lost group; repeat the flag if several are lost"
    parser.option("--group", "N", help_text, type=int_between(1, 2**31 - 1), action="append")
    groups_flag(parser)
    _replica_flags(parser, "replicas of each group, 1 to 9 (default: 3; with --group, as before)")
    parser.flag(
        "--force", "with --group, accept a backup of the store that this one was restored from"
    )
    flags = parser.parse_args(argv)
    if flags.group and flags.groups:
        parser.error("--groups is for a new store, and --group for a lost group: give one of them")
    if flags.force and not flags.group:
        parser.error("--force is only valid with --group: a whole store needs a new folder")
    if not flags.group:
        return restore_store(flags)
    _restore_groups(flags)
    return 0


def _restore_groups(flags: Namespace) -> None:
    from datetime import UTC, datetime

    from engine.shards.admin.restore_group import BACKUP, restore_groups

    store = open_store(flags)
    before, hosts = _cluster_file(store), _addresses(flags)
    done = restore_groups(store, flags.file, flags.group, hosts, flags.replicas, force=flags.force)
    time = datetime.fromtimestamp(done.time // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    shards = [
        {"shard": shard, "group": group, "from_group": None if source == BACKUP else source}
        for shard, group, source in done.shards
    ]
    lines = [line for group in sorted(set(flags.group)) for line in _losses(done, group, time)]
    if done.shards:
        lines.append("these shards also have their old quota: if it has changed, set it again")
    result = {"shards": shards, "backup_time": time, "former": done.former}
    _print_recovery(flags, store, before, lines, result, is_up=done.is_up)


def _losses(done: RestoredGroups, group: int, time: str) -> list[str]:
    """Return output lines about a restored group: where its shards were restored from, and which
    writes they have lost."""
    from engine.shards.admin.restore_group import BACKUP
    from engine.shards.admin.shard_map import format_shards

    by_source: dict[int, list[int]] = {}
    for one in done.shards:
        if one.group == group:
            by_source.setdefault(one.source, []).append(one.shard)
    lines = [f"group {group} is restored" + ("" if by_source else "; it held no shards")]
    for source, shards in sorted(by_source.items()):
        if source != BACKUP:
            loss = f"from the copy that group {source} had from a move; later writes are lost"
        elif done.is_time_exact:
            loss = f"from the backup; writes after {time} are lost"
        else:
            loss = f"from the backup, whose file is of {time}; later writes are lost"
        lines.append(f"{format_shards(shards)}: {loss}")
    return lines


def rebuild_controller(argv: list[str]) -> int:
    """rebuild a lost shard controller from the groups"""
    parser = store_parser(
        "rebuild-controller",
        "Replace a shard controller that has lost its folder or most of its replicas. The new "
        "controller starts from the newest configuration that any group knows. No key is lost.",
    )
    help_text = "go on although this group is down; the flag may be repeated"
    parser.option(
        "--without", "GROUP", help_text, type=non_negative_int, action="append", default=[]
    )
    _replica_flags(parser, "replicas of the controller, 1 to 9 (default: as before)")
    flags = parser.parse_args(argv)
    from engine.shards.admin.group_records import format_groups
    from engine.shards.admin.rebuild_controller import rebuild_controller as rebuild

    store = open_store(flags)
    before = _cluster_file(store)
    done = rebuild(store, flags.without, _addresses(flags), flags.replicas)
    action = "is rebuilt from" if done.is_new else "was rebuilt before, and is now followed by"
    groups = format_groups(done.groups) if done.groups else "the groups"
    lines = [f"the shard controller {action} {groups}: configuration {done.configuration}"]
    if done.silent:
        lines.append(
            f"no answer from {format_groups(done.silent)}: repeat this command when a group is "
            "back, or use `engine shards restore --group`"
        )
    result = {"configuration": done.configuration, "groups": done.groups, "silent": done.silent}
    result["former"] = done.former
    again = "Repeat this command once it runs, for groups that have changed their leader meanwhile."
    last_step = again if flags.hosts else ""
    _print_recovery(flags, store, before, lines, result, is_up=done.is_up, last_step=last_step)
    return 0


def _replica_flags(parser: Parser, help_text: str) -> None:
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=0)
    hosts_flag(parser)


def _addresses(flags: Namespace) -> Sequence[HostAddress]:
    from engine.kv.cluster_file import parse_hosts

    return () if flags.hosts is None else parse_hosts(flags.hosts)


def _cluster_file(store: Deployment) -> ClusterFile | None:
    from engine.shards.deployments.host_deployment import HostDeployment

    return store.file if isinstance(store, HostDeployment) else None


def _print_recovery(
    flags: Namespace,
    store: Deployment,
    before: ClusterFile | None,
    lines: list[str],
    result: dict[str, Any],
    *,
    is_up: bool,
    last_step: str = "",
) -> None:
    """Print the result of restoring a group or rebuilding the controller, and the steps that remain
    for the operator. `last_step` is an extra instruction that is shown only for a store on several
    hosts."""
    after = _cluster_file(store)
    if before is not None and after is not None and after != before:
        if not flags.json:
            print_lines(*lines, "It starts after these steps:")
        print_steps(flags, before, after, last_step, **result)
        return
    lines += [f"the old files are kept in {folder}" for folder in result["former"]]
    if not is_up:
        lines.append(next_command(f"engine shards up --dir {quote_path(flags.dir)}"))
    print_result(flags, result, *lines)


VERBS = (backup, restore, rebuild_controller)
