"""A store on several hosts: `engine kv init`, changes of its members, and what to copy where."""

from __future__ import annotations

import os
import shlex
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from engine.errors import UsageError
from engine_cmd.flags import Parser, kv_parser, print_result

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints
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
        f"Applications get a copy of {client}, or of `reader` beside it if they only read.",
        "The store answers when all replicas have started:",
        f"  engine kv status --cluster {shlex.quote(cluster.folder)}",
    ]
    result = {
        "dir": os.path.abspath(cluster.folder),
        "client_dir": os.path.abspath(client),
        "replicas": [host_json(one, folders[one.id]) for one in cluster.replicas],
    }
    print_result(flags, result, "\n".join(lines))


def change_hosts(flags: Namespace, endpoints: ClusterEndpoints) -> None:
    """Add, remove, replace or move a replica of a cluster file, and print the remaining steps."""
    from engine.kv.admin.host_members import change_replicas, move_replica
    from engine.kv.cluster_file import parse_address
    from engine.kv.hosts.folders import host_folders

    before = endpoints.file
    assert before is not None
    if flags.what != "remove" and not flags.host:
        raise UsageError(f"`engine kv member {flags.what}` needs the HOST for the replica.")
    old = before.replica(flags.id) if flags.id else None
    if old is not None and flags.what == "move":
        cluster = move_replica(before, old.id, parse_address(flags.host, old.address.port))
    else:
        address = parse_address(flags.host) if flags.host else None
        cluster = change_replicas(endpoints, flags.id, address, flags.timeout)
    new = cluster.replicas[-1] if flags.what in ("add", "replace") else None
    hosts = ", ".join(dict.fromkeys(one.address.host for one in cluster.replicas if one != new))
    steps = [f"Copy {cluster.path} into the folders on {hosts}, and into those of applications."]
    result: dict[str, Any] = {"replicas": [host_json(one) for one in cluster.replicas]}
    if old is not None and flags.what == "move":
        target = cluster.replica(old.id).address.host
        steps.insert(0, f"Stop replica {old.id}, and move its folder with its data to {target}.")
        steps.append(f"Run `engine kv serve --dir FOLDER` on {target}.")
    elif old is not None:
        steps.insert(0, f"Stop replica {old.id} at {old.address}, and move its folder away.")
    if new is not None:
        folder = host_folders(cluster)[new.id]
        result |= host_json(new, folder)
        steps.append(
            f"Copy {folder} to {new.address.host}, and run `engine kv serve --dir FOLDER` there: "
            f"replica {new.id} votes when it has caught up."
        )
    lines = [f"{number}. {step}" for number, step in enumerate(steps, 1)]
    print_result(flags, result, "\n".join(lines))


def host_json(replica: HostReplica, folder: str = "") -> dict[str, Any]:
    """Return a replica and the folder for its host, if given, for JSON."""
    known = {"id": replica.id, "member": replica.member, "client": replica.client}
    return known | replica.address._asdict() | ({"dir": os.path.abspath(folder)} if folder else {})
