"""Verbs of `engine kv` that write and restore backups."""

from __future__ import annotations

import os
from argparse import Namespace

from engine.kv.store_files import store_files
from engine.storage.result_file import ResultFile
from engine.terminal import command_line, next_command, quote_path
from engine_cmd.flags import Parser, kv_parser, non_negative_int, print_result
from engine_cmd.kv.admin_flags import parse_flags, resolve_endpoints
from engine_cmd.kv.hosts import hosts_flag, print_new_cluster


def backup(argv: list[str]) -> int:
    """write a backup of a running cluster to a file"""
    description = "Write a backup to FILE. It contains all writes acknowledged before this command."
    parser = kv_parser("backup", description)
    backup_arguments(parser)
    flags = parse_flags(parser, argv)
    from engine.kv.admin.backup import save

    file = backup_file(flags, flags.cluster)
    snapshot = save(resolve_endpoints(flags), file, timeout=flags.timeout)
    result = {"file": flags.file, "revision": snapshot.revision, "bytes": snapshot.size}
    if file.descriptor != 1:
        print_result(flags, result, f"revision {snapshot.revision}, {snapshot.size} bytes")
    return 0


def backup_arguments(parser: Parser) -> None:
    parser.add_argument("file", metavar="FILE", help="the backup file to write")
    parser.flag("--force", "replace FILE if it exists, once the new backup is complete")


def backup_file(flags: Namespace, cluster: str | None) -> ResultFile:
    """Return the file for a backup of `cluster`. Raises EngineError if it may not be written."""
    inputs = store_files(cluster, flags.token)
    return ResultFile("FILE", flags.file, inputs=inputs, force=flags.force)


def restore(argv: list[str]) -> int:
    """create a new cluster from a backup"""
    description = (
        "Create a new store from the backup in FILE. Start it with `engine kv up`; with --hosts, "
        "it gets a folder to copy to each host instead."
    )
    parser = kv_parser("restore", description)
    parser.add_argument("file", metavar="FILE")
    parser.option("--dir", "DIR", "new folder for the store", required=True)
    parser.option("--replicas", "N", "number of replicas (default: 3)", type=non_negative_int)
    hosts_flag(parser)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.kv.admin.backup import restore as restore_locally
    from engine.kv.admin.backup import restore_for_hosts
    from engine.kv.class_folder import class_folders
    from engine.kv.cluster_file import parse_hosts

    if flags.hosts is not None:
        if flags.replicas is not None:
            parser.error("--replicas is not valid with --hosts, which lists the replicas")
        addresses = parse_hosts(flags.hosts)
        print_new_cluster(flags, restore_for_hosts(flags.file, flags.dir, addresses))
        return 0
    replicas = restore_locally(flags.file, flags.dir, flags.replicas or 0)
    ids = [{"id": replica.id} for replica in replicas]
    result = {"dir": os.path.abspath(flags.dir), "replicas": ids}
    verb = "raft up CLASS" if class_folders(flags.dir) else "kv up"
    print_result(
        flags,
        result,
        next_command(f"engine {command_line(verb.split())} --dir {quote_path(flags.dir)}"),
    )
    return 0


VERBS = (backup, restore)
