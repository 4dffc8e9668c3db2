"""`engine kv member`: change the replicas of a store."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.kv.store_parts import CONTROLLER, part_name
from engine.terminal import quote
from engine_cmd.flags import kv_parser, print_result
from engine_cmd.kv.admin_flags import (
    group_flag,
    parse_flags,
    replica_json,
    resolve_endpoints,
    whole_sharded_store,
)
from engine_cmd.kv.hosts import change_hosts, host_json

if TYPE_CHECKING:
    from engine.kv.cluster_config import ReplicaInfo
    from engine.kv.cluster_file import ClusterFile
    from engine.shards.deployments.deployment import Deployment


MEMBER_SECONDS = 60.0
"""Default timeout for a change of members: a new replica has to load all data first."""
HELP = """\
Change the members of a store while it serves.
  list         print the replicas and their client endpoints
  add          add a replica
  remove ID    remove a replica
  replace ID   add a new replica in place of this one, which may be dead
  move ID      give a replica in a cluster file another address
  lead [ID]    transfer leadership to this replica, or to the most up-to-date one
"""


def member(argv: list[str]) -> int:
    """add, remove, replace and move replicas, or transfer leadership"""
    parser = kv_parser("member", HELP)
    parser.add_argument("what", choices=("list", "add", "remove", "replace", "move", "lead"))
    help_text = "replica id as shown by `engine kv status`"
    parser.add_argument("id", metavar="ID", nargs="?", default="", help=help_text)
    help_text = "with a cluster file, for add, replace and move: the address of the replica"
    parser.add_argument("host", metavar="HOST[:PORT]", nargs="?", default="", help=help_text)
    group_flag(parser)
    flags = parse_flags(parser, argv, timeout=MEMBER_SECONDS)
    if flags.what == "add" and not flags.host:
        flags.id, flags.host = "", flags.id
    if flags.id and (flags.what == "add" or not flags.id.isdecimal() or len(flags.id) > 20):
        parser.error(f"argument ID: {flags.id!r} is not the number of a replica")
    flags.id = int(flags.id or 0)
    from engine.kv.admin import members
    from engine.shards.deployments.host_deployment import HostDeployment

    if (store := whole_sharded_store(flags)) is not None:
        if flags.what == "list":
            _list_sharded(flags, store)
            return 0
        if not (flags.id and isinstance(store, HostDeployment)):  # where IDs are unique
            raise UsageError(
                f"The store is sharded: give `engine kv member {quote(flags.what)}` --group N, or "
                "--group controller."
            )
    endpoints = resolve_endpoints(flags)
    folder, file = endpoints.folder, endpoints.file
    if flags.what in ("remove", "replace", "move") and not flags.id:
        raise UsageError(f"`engine kv member {quote(flags.what)}` needs the ID of a replica.")
    if flags.host and flags.what not in ("add", "replace", "move"):
        raise UsageError(f"`engine kv member {quote(flags.what)}` takes no HOST.")
    if file is not None and file.is_sharded:
        if flags.what == "list":
            _print_replicas(flags, [host_json(one) for one in file.replicas_of(flags.group)])
            return 0
        flags.group = _find_group(flags, file)
        endpoints = resolve_endpoints(flags)
    endpoints = endpoints.with_timeout(flags.timeout)
    if flags.what not in ("list", "lead"):
        if endpoints.file is not None:
            change_hosts(flags, endpoints)
            return 0
        if not folder:
            raise UsageError(
                f"`engine kv member {quote(flags.what)}` needs the folder of `engine kv up` or of "
                "`engine kv init`; for other clusters use `engine raft member`."
            )
        if flags.host or flags.what == "move":
            raise UsageError(
                f"The replicas of {folder} run on this machine: hosts need `engine kv init`."
            )
    if flags.what == "lead":
        members.transfer_leadership(endpoints, flags.id, flags.timeout)
    elif flags.what != "list" and (new := _change_replicas(folder, flags)) is not None:
        print_result(flags, {"id": new.id, "member": new.member}, str(new.id))
        return 0
    statuses = {} if folder or endpoints.file else endpoints.statuses()
    replicas = [
        replica_json(replica, statuses.get(replica.id))
        for replica in resolve_endpoints(flags).replicas
    ]
    lines = [f"{replica['id']}\t{replica['client'] or 'no answer'}" for replica in replicas]
    print_result(flags, {"replicas": replicas}, *(lines if flags.what == "list" else ()))
    return 0


def _list_sharded(flags: Namespace, store: Deployment) -> None:
    """Print the replicas of all groups of a sharded store, and of its controller."""
    from engine.shards.deployments.host_deployment import HostDeployment

    if isinstance(store, HostDeployment):
        _print_replicas(flags, [host_json(one) for one in store.file.replicas])
        return
    replicas = [
        {**replica_json(replica, None), "group": part or "controller"}
        for part in (*store.group_numbers(), CONTROLLER)
        for replica in store.admin(part).replicas
    ]
    _print_replicas(flags, replicas)


def _print_replicas(flags: Namespace, replicas: list[dict[str, object]]) -> None:
    lines = []
    for one in replicas:
        label = "controller" if one["group"] == "controller" else f"group {one['group']}"
        lines.append(f"{one['id']}\t{one['client']}\t{label}")
    print_result(flags, {"replicas": replicas}, *lines)


def _find_group(flags: Namespace, file: ClusterFile) -> int | None:
    """Return the group of a sharded store (or `CONTROLLER`) that the command applies to: that of
    the replica ID if one is given, otherwise `--group`. Raises UsageError or NotFoundError."""
    if not flags.id:
        return int(flags.group)
    replica = file.replica(flags.id)
    if flags.group not in (None, replica.group):
        raise UsageError(f"{part_name(flags.group).capitalize()} does not have {replica.name}.")
    return replica.group


def _change_replicas(folder: str, flags: Namespace) -> ReplicaInfo | None:
    """Add, remove or replace a replica, and return the new one. In a sharded store, clients and
    other groups learn of the change from the shard controller."""
    from engine.kv.admin import members
    from engine.shards.deployments import local_store

    whole_store, new = local_store.whole_store_folder(folder), None

    def publish() -> None:
        if whole_store is not None:
            local_store.publish_endpoints(whole_store)

    if whole_store is not None:
        local_store.check_running(whole_store)
    if flags.what == "add":
        new = members.add(folder, flags.timeout)
    elif flags.what == "replace":
        new = members.replace(folder, flags.id, flags.timeout, publish)
    else:
        members.remove(folder, flags.id, flags.timeout)
    publish()
    return new


VERBS = (member,)
