"""Verbs of `engine kv` that write and restore backups of any store. `engine shards` has the same
verbs, and calls these functions."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.kv.store_files import store_files
from engine.storage.result_file import ResultFile
from engine.terminal import command_line, next_command, quote_path
from engine_cmd.flags import (
    Parser,
    int_between,
    kv_parser,
    non_negative_int,
    print_result,
    require_cluster,
)
from engine_cmd.kv.admin_flags import parse_flags
from engine_cmd.kv.hosts import hosts_flag, print_new_cluster
from engine_cmd.shards.flags import GROUPS_MAX

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints
    from engine.shards.deployments.deployment import Deployment


def backup(argv: list[str]) -> int:
    """write a backup of a running store to a file"""
    description = (
        "Write a backup of the whole store, sharded or not, to FILE. It contains all writes "
        "acknowledged before this command."
    )
    parser = kv_parser("backup", description)
    backup_arguments(parser)
    flags = parse_flags(parser, argv)
    return write_backup(flags, require_cluster(flags.cluster, "DIR or ENDPOINTS"))


def backup_arguments(parser: Parser) -> None:
    parser.add_argument("file", metavar="FILE", help="the backup file to write")
    parser.flag("--force", "replace FILE if it exists, once the new backup is complete")


def write_backup(flags: Namespace, location: str, *, has_client_endpoints: bool = False) -> int:
    """Back up the whole store that `location` belongs to, and print the result. Endpoints in
    `location` are admin endpoints, unless `has_client_endpoints` is set. Raises EngineError."""
    from engine.kv.admin.backup import save
    from engine.kv.admin.endpoints import ClusterEndpoints
    from engine.shards.admin.backup import save as save_shards
    from engine.shards.deployments.local_store import whole_store_folder

    location = whole_store_folder(location) or location
    inputs = store_files(location, flags.token)
    file = ResultFile("FILE", flags.file, inputs=inputs, force=flags.force)
    store = _open_store(flags, location, has_client_endpoints=has_client_endpoints)
    if isinstance(store, ClusterEndpoints):
        snapshot = save(store, file, timeout=flags.timeout)
        result = {"revision": snapshot.revision, "bytes": snapshot.size}
        text = f"revision {snapshot.revision}, {snapshot.size} bytes"
    else:
        saved = save_shards(store, file, timeout=flags.timeout)
        result = {"shards": saved.shards, "bytes": saved.size}
        text = f"{saved.shards} shards, {saved.size} bytes"
    if file.descriptor != 1:
        print_result(flags, {"file": flags.file, **result}, text)
    return 0


def _open_store(
    flags: Namespace, location: str, *, has_client_endpoints: bool
) -> Deployment | ClusterEndpoints:
    """Return the sharded store at `location`, or the replicas of a store that is not sharded."""
    from engine.kv.admin.endpoints import resolve_cluster
    from engine.shards.deployments.lookup import find_deployment, open_deployment

    options = flags.token, dict(flags.via)
    if "://" not in location:
        return find_deployment(location, *options) or resolve_cluster(location, *options)
    if has_client_endpoints:
        return open_deployment(location, *options)
    endpoints = resolve_cluster(location, *options)
    clients = [
        one.clients for one in endpoints.statuses().values() if "shards" in dict(one.figures)
    ]
    return open_deployment(",".join(clients), *options) if clients else endpoints


def restore(argv: list[str]) -> int:
    """create a new store from a backup"""
    description = (
        "Create a new store from the backup in FILE; it is sharded if the old one was. Start it "
        "with `engine kv up`; with --hosts, it gets a folder to copy to each host instead."
    )
    parser = kv_parser("restore", description)
    parser.add_argument("file", metavar="FILE")
    parser.option("--dir", "DIR", "new folder for the store", required=True)
    help_text = "number of replicas, of each group if the store is sharded (default: 3)"
    parser.option("--replicas", "N", help_text, type=non_negative_int, default=0)
    groups_flag(parser)
    hosts_flag(parser)
    parser.flag("--json", "print one JSON object, also for errors")
    return restore_store(parser.parse_args(argv))


def groups_flag(parser: Parser) -> None:
    help_text = "number of groups of a new sharded store (default: as in the backup)"
    parser.option("--groups", "N", help_text, type=int_between(0, GROUPS_MAX), default=0)


def restore_store(flags: Namespace) -> int:
    """Create a store of the kind that the backup was made of, and print the next steps. Raises
    EngineError."""
    from engine.kv.admin.backup import check_new_folder
    from engine.kv.cluster_config import check_replica_count
    from engine.shards.admin.backup import is_sharded_backup

    check_replica_count(flags.replicas or 1)
    check_new_folder(flags.dir)
    if is_sharded_backup(flags.file):
        _restore_sharded(flags)
    else:
        _restore_plain(flags)
    return 0


def _restore_plain(flags: Namespace) -> None:
    from engine.kv.admin.backup import restore as restore_locally
    from engine.kv.admin.backup import restore_for_hosts
    from engine.kv.class_folder import class_folders
    from engine.kv.cluster_file import parse_hosts

    if flags.groups:
        raise UsageError(
            f"{flags.file} is a backup of a store that is not sharded: restore it without "
            "--groups, and then add groups with `engine shards up`."
        )
    if flags.hosts is not None:
        if flags.replicas:
            raise UsageError("--replicas is not valid with --hosts, which lists the replicas.")
        print_new_cluster(flags, restore_for_hosts(flags.file, flags.dir, parse_hosts(flags.hosts)))
        return
    replicas = restore_locally(flags.file, flags.dir, flags.replicas)
    verb = "raft up CLASS" if class_folders(flags.dir) else "kv up"
    _print_restored(flags, verb, replicas=[{"id": replica.id} for replica in replicas])


def _restore_sharded(flags: Namespace) -> None:
    from engine.kv.cluster_file import parse_hosts
    from engine.shards.admin.restore import REPLICAS, restore_for_hosts
    from engine.shards.admin.restore import restore as restore_locally

    if flags.hosts is not None:
        hosts = parse_hosts(flags.hosts, is_one_group=False)
        cluster = restore_for_hosts(flags.file, flags.dir, hosts, flags.groups, flags.replicas)
        print_new_cluster(flags, cluster)
        return
    groups = restore_locally(flags.file, flags.dir, flags.groups, flags.replicas or REPLICAS)
    _print_restored(flags, "shards up", groups=groups)


def _print_restored(flags: Namespace, verb: str, **result: object) -> None:
    start = next_command(f"engine {command_line(verb.split())} --dir {quote_path(flags.dir)}")
    print_result(flags, {"dir": os.path.abspath(flags.dir), **result}, start)


VERBS = (backup, restore)
