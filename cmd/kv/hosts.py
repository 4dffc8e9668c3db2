"""`engine kv init` and `engine kv member` for a store on several hosts, and the instructions that
they print about what to copy where."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.terminal import Verbatim, quote, quote_path
from engine_cmd.flags import Parser, kv_parser, print_result

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints
    from engine.kv.cluster_file import ClusterFile, HostReplica


def init(argv: list[str]) -> int:
    """create the cluster file, keys and folders for several hosts"""
    description = "Create the cluster file, keys, and a folder to copy to each host."
    parser = kv_parser("init", description)
    parser.positional("dir", "DIR", "new folder in which to create them")
    hosts_flag(parser, required=True)
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.kv.cluster_file import parse_hosts
    from engine.kv.hosts.folders import create_cluster

    print_new_cluster(flags, create_cluster(flags.dir, parse_hosts(flags.hosts)))
    return 0


def hosts_flag(parser: Parser, *, required: bool = False) -> None:
    help_text = (
        "host name, IPv4 or [IPv6] address of each replica; it uses PORT and the next two ports "
        "(default: 7000)"
    )
    parser.option("--hosts", "HOST[:PORT],…", help_text, required=required)


def print_new_cluster(flags: Namespace, cluster: ClusterFile) -> None:
    """Print the folders of a new cluster, and what to do with them."""
    from engine.kv.hosts.folders import host_folders
    from engine.kv.hosts.keys import CLIENT

    folders, client = host_folders(cluster), os.path.join(cluster.folder, CLIENT)
    hosts: dict[str, list[str]] = {}
    for replica in cluster.replicas:
        hosts.setdefault(folders[replica.id], []).append(f"{replica.name} at {replica.address}")
    command = "shards" if cluster.is_sharded else "kv"
    lines = [
        f"Copy each folder to its host, and run `engine {quote(command)} serve --dir FOLDER` "
        "there:",
        *[f"  {folder}\t{', '.join(replicas)}" for folder, replicas in hosts.items()],
        f"Applications get a copy of {client}, or of `reader` beside it if they only read.",
        "The store answers when all replicas have started:",
        Verbatim(f"  engine {quote(command)} status --cluster {quote_path(cluster.folder)}"),
    ]
    result = {
        "dir": os.path.abspath(cluster.folder),
        "client_dir": os.path.abspath(client),
        "replicas": [host_json(one, folders[one.id]) for one in cluster.replicas],
    }
    print_result(flags, result, *lines)


def change_hosts(flags: Namespace, endpoints: ClusterEndpoints) -> None:
    """Add, remove, replace or move a replica of a cluster file, and print the remaining steps."""
    from engine.kv.admin.host_members import change_replicas, move_replica
    from engine.kv.cluster_file import parse_address
    from engine.kv.hosts.folders import host_folders

    before = endpoints.file
    assert before is not None
    if flags.what != "remove" and not flags.host:
        raise UsageError(f"`engine kv member {quote(flags.what)}` needs the HOST for the replica.")
    old = before.replica(flags.id) if flags.id else None
    if old is not None and flags.what == "move":
        cluster = move_replica(before, old.id, parse_address(flags.host, old.address.port))
    else:
        address = parse_address(flags.host) if flags.host else None
        cluster = change_replicas(endpoints, flags.id, address, flags.timeout)
    if flags.what in ("add", "replace"):
        new = cluster.replicas[-1]
        print_steps(flags, before, cluster, "", **host_json(new, host_folders(cluster)[new.id]))
    else:
        print_steps(flags, before, cluster)


def print_steps(
    flags: Namespace, before: ClusterFile, cluster: ClusterFile, last: str = "", **result: object
) -> None:
    """Print the numbered steps that the operator must take on the hosts, now that the cluster file
    has changed from `before` to `cluster`. `last` is an optional final step, and `result` has
    further fields for `--json`."""
    from engine.kv.hosts.folders import host_folders

    old = {replica.id: replica for replica in before.replicas}
    added = [replica for replica in cluster.replicas if replica.id not in old]
    moved = [one for one in cluster.replicas if one.id in old and one != old[one.id]]
    removed = old.keys() - {replica.id for replica in cluster.replicas}
    folders = {number: path for number, path in host_folders(cluster).items() if number not in old}
    hosts = ", ".join({one.address.host: 0 for one in cluster.replicas if one not in added})
    copy = (
        f"Copy {cluster.path} into the folders on {hosts}, and into those of applications for "
        "their next start."
    )
    steps = [_move_step(old[replica.id], replica) for replica in moved]
    if cluster.is_sharded:
        steps += [copy, *[_removal_step(old[number]) for number in sorted(removed)]]
    else:
        steps += [*[_removal_step(old[number]) for number in removed], copy]
    steps += [f"Run `engine kv serve --dir FOLDER` on {one.address.host}." for one in moved]
    steps += [_start_step(replica, folders[replica.id]) for replica in added]
    lines = [f"{number}. {step}" for number, step in enumerate(filter(None, (*steps, last)), 1)]
    replicas = [host_json(one, folders.get(one.id, "")) for one in cluster.replicas]
    print_result(flags, {"replicas": replicas, **result}, *lines)


def _move_step(old: HostReplica, new: HostReplica) -> str:
    if new.group is None:
        return f"Stop replica {new.id}, and move its folder with its data to {new.address.host}."
    return (
        f"Stop `serve` on {old.address.host}. Move its folder to {new.address.host}; or move only "
        f"{_files(new)} into the folder there, and start it again."
    )


def _removal_step(replica: HostReplica) -> str:
    if replica.group is None:
        return f"Stop replica {replica.id} at {replica.address}, and move its folder away."
    return f"The new file stops {replica.name} at {replica.address}: move {_files(replica)} away."


def _files(replica: HostReplica) -> str:
    return f"data/{replica.id} and keys/replica-{replica.id}.*"


def _start_step(replica: HostReplica, folder: str) -> str:
    host = replica.address.host
    if replica.group is None:
        return (
            f"Copy {folder} to {host}, and run `engine kv serve --dir FOLDER` there: replica "
            f"{replica.id} votes when it has caught up."
        )
    return (
        f"Start {replica.name} at {replica.address}: `rsync -a --ignore-existing "
        f"{quote_path(folder)}/ {quote(host)}:FOLDER`, and `engine shards serve --dir FOLDER` "
        "unless that runs there already."
    )


def host_json(replica: HostReplica, folder: str = "") -> dict[str, object]:
    """Return the JSON fields of a replica in a cluster file. With `folder`, add the path of the
    folder to copy to its host."""
    known: dict[str, object]
    known = {"id": replica.id, "member": replica.member, "client": replica.client}
    if replica.group is not None:
        known["group"] = replica.group or "controller"
    return known | replica.address._asdict() | ({"dir": os.path.abspath(folder)} if folder else {})
