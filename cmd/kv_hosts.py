"""`engine kv init`, and the instructions for the folders of a store on several hosts."""

from __future__ import annotations

import os
import shlex
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from engine_cmd.flags import Parser, kv_parser, print_result

if TYPE_CHECKING:
    from engine.kv.cluster_file import ClusterFile, HostReplica


def init(argv: list[str]) -> int:
    """create the cluster file, keys and folders for several hosts"""
    description = "Create the cluster file, keys, and a folder to copy to each host."
    parser = kv_parser("init", description)
    parser.positional("dir", "DIR", "a new folder")
    hosts_flag(parser, required=True)
    parser.flag("--json", "one JSON object, errors too")
    flags = parser.parse_args(argv)
    from engine.kv.cluster_file import parse_hosts
    from engine.kv.hosts.folders import create_cluster

    print_new_cluster(flags, create_cluster(flags.dir, parse_hosts(flags.hosts)))
    return 0


def hosts_flag(parser: Parser, *, required: bool = False) -> None:
    help_text = (
        "name, IPv4 or [IPv6] address of each replica, which uses three ports from PORT on "
        "(default: 7000)"
    )
    parser.option("--hosts", "HOST[:PORT],…", help_text, required=required)


def print_new_cluster(flags: Namespace, cluster: ClusterFile) -> None:
    """Print the folders of a new cluster, and what to do with them."""
    from engine.kv.hosts.folders import host_folders
    from engine.kv.hosts.keys import CLIENT

    folders, client = host_folders(cluster), os.path.join(cluster.folder, CLIENT)
    lines = [
        "Copy each folder to its host, and run `engine kv serve --dir FOLDER` there:",
        *[f"  {folders[one.id]}\treplica {one.id} at {one.address}" for one in cluster.replicas],
        f"Applications get a copy of {client}. The store answers when all replicas have started:",
        f"  engine kv status --cluster {shlex.quote(cluster.folder)}",
    ]
    result = {
        "dir": os.path.abspath(cluster.folder),
        "client_dir": os.path.abspath(client),
        "replicas": [host_json(one, folders[one.id]) for one in cluster.replicas],
    }
    print_result(flags, result, "\n".join(lines))


def host_json(replica: HostReplica, folder: str) -> dict[str, Any]:
    """Return a replica and the folder for its host, for JSON."""
    known = {"id": replica.id, "member": replica.member, "client": replica.client}
    return {**known, **replica.address._asdict(), "dir": os.path.abspath(folder)}
