"""Backup verbs of `engine shards`."""

from __future__ import annotations

import os

from engine_cmd.flags import Parser, non_negative_int, print_result, seconds

TIMEOUT = 60.0


def backup(argv: list[str]) -> int:
    """write a backup of all groups to a file"""
    parser = Parser(
        prog="engine shards backup",
        description="Write a backup of all groups to a new file, while they serve. It contains all "
        "writes that are acknowledged by now.",
    )
    parser.add_argument("file", metavar="FILE")
    folder = os.environ.get("ENGINE_CLUSTER")
    help_text = "folder of the store (default: $ENGINE_CLUSTER)"
    parser.option("--dir", "DIR", help_text, default=folder, required=not folder)
    help_text = f"timeout for the snapshot of a group in seconds, or never (default: {TIMEOUT:g})"
    parser.option("--timeout", "S", help_text, type=seconds, default=TIMEOUT)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.shards.backup import save

    saved = save(flags.dir, flags.file, timeout=flags.timeout)
    result = {"file": flags.file, "shards": saved.shards, "bytes": saved.size}
    print_result(flags, result, f"{saved.shards} shards, {saved.size} bytes")
    return 0


def restore(argv: list[str]) -> int:
    """create a new sharded store from a backup"""
    parser = Parser(
        prog="engine shards restore",
        description="Create a new sharded store in a folder from a backup; `engine shards up` "
        "starts it.",
    )
    parser.add_argument("file", metavar="FILE")
    parser.option("--dir", "DIR", "a new folder", required=True)
    help_text = "number of groups (default: as in the backup)"
    parser.option("--groups", "N", help_text, type=non_negative_int, default=0)
    help_text = "replicas of each group (default: 3)"
    parser.option("--replicas", "N", help_text, type=non_negative_int, default=3)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.shards.restore import restore as restore_backup

    groups = restore_backup(flags.file, flags.dir, flags.groups, flags.replicas)
    result = {"dir": os.path.abspath(flags.dir), "groups": groups}
    print_result(flags, result, f"engine shards up --dir {flags.dir}")
    return 0


VERBS = (backup, restore)
