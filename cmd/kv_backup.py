"""Verbs of `engine kv` that write and restore backups."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from engine_cmd.flags import (
    kv_parser,
    non_negative_int,
    print_result,
)
from engine_cmd.kv_operator import parse_flags, resolve_endpoints

if TYPE_CHECKING:
    pass


def snapshot(argv: list[str]) -> int:
    """write a backup of a running cluster to a file"""
    description = "Write a backup, which contains all writes that are acknowledged by now."
    parser = kv_parser("snapshot", description)
    parser.add_argument("file", metavar="FILE")
    flags = parse_flags(parser, argv)
    from engine.kv.admin.backup import save

    snapshot = save(resolve_endpoints(flags), flags.file, timeout=flags.timeout)
    result = {"file": flags.file, "revision": snapshot.revision, "bytes": snapshot.size}
    print_result(flags, result, f"revision {snapshot.revision}, {snapshot.size} bytes")
    return 0


def restore(argv: list[str]) -> int:
    """create a new cluster from a backup"""
    description = "Create a new cluster in a folder from a backup; `kv up` starts it."
    parser = kv_parser("restore", description)
    parser.add_argument("file", metavar="FILE")
    parser.option("--dir", "DIR", "a new folder", required=True)
    parser.option("--replicas", "N", "default: 3", type=non_negative_int, default=3)
    parser.flag("--json", "one JSON object, errors too")
    flags = parser.parse_args(argv)
    from engine.kv.admin.backup import restore as restore_backup

    replicas = restore_backup(flags.file, flags.dir, flags.replicas)
    ids = [{"id": replica.id} for replica in replicas]
    result = {"dir": os.path.abspath(flags.dir), "replicas": ids}
    print_result(flags, result, f"engine kv up --dir {flags.dir}")
    return 0


VERBS = (snapshot, restore)
