"""`engine kv member`: change the replicas of a store."""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import (
    kv_parser,
    non_negative_int,
    print_result,
)
from engine_cmd.kv_operator import parse_flags, replica_json, resolve_endpoints

if TYPE_CHECKING:
    from engine.kv.cluster_config import ReplicaInfo


MEMBER_SECONDS = 60.0
"""Default timeout for a change of members: a new replica has to load all data first."""


def member(argv: list[str]) -> int:
    """add, remove and replace replicas, or transfer leadership"""
    parser = kv_parser("member", "Change the members of a cluster while it serves.")
    parser.add_argument("what", choices=("list", "add", "remove", "replace", "lead"))
    help_text = "replica id as shown by `engine kv status`"
    parser.add_argument(
        "id", metavar="ID", type=non_negative_int, nargs="?", default=0, help=help_text
    )
    flags = parse_flags(parser, argv, timeout=MEMBER_SECONDS)
    from engine.kv.admin import members

    endpoints = resolve_endpoints(flags)
    folder = endpoints.folder
    if flags.what in ("remove", "replace") and not flags.id:
        raise UsageError(f"`engine kv member {flags.what}` needs the ID of a replica.")
    if flags.what in ("add", "remove", "replace") and not folder:
        raise UsageError(
            f"`engine kv member {flags.what}` needs the folder of `engine kv up`, in which it "
            "creates and starts replicas; for other clusters use `engine raft members`."
        )
    if flags.what == "lead":
        members.transfer_leadership(endpoints, flags.id, flags.timeout)
    elif flags.what != "list" and (new := _change_replicas(folder, flags)) is not None:
        print_result(flags, {"id": new.id, "member": new.member}, str(new.id))
        return 0
    statuses = {} if folder else endpoints.statuses()
    replicas = [
        replica_json(replica, statuses.get(replica.id))
        for replica in resolve_endpoints(flags).replicas
    ]
    lines = [f"{replica['id']}\t{replica['client'] or 'no answer'}" for replica in replicas]
    print_result(flags, {"replicas": replicas}, "\n".join(lines) if flags.what == "list" else "")
    return 0


def _change_replicas(folder: str, flags: Namespace) -> ReplicaInfo | None:
    """Add, remove or replace a replica, and return the new one. In a sharded store, clients and
    other groups learn of the change from the shard controller."""
    from engine.kv.admin import members
    from engine.shards import local_store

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
