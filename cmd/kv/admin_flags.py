"""Flags and output that the admin verbs of `engine kv` share."""

from __future__ import annotations

from argparse import ArgumentTypeError, Namespace
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import NotFoundError, UsageError
from engine.kv.store_parts import CONTROLLER
from engine_cmd.flags import Parser, parse_client_flags, require_cluster

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints
    from engine.kv.cluster_config import ReplicaInfo
    from engine.replica.client_messages import Status
    from engine.shards.deployments.deployment import Deployment


CLUSTER = "the folder of `engine kv up` or `init`, or the replicas' --admin endpoints: A,B,C"
parse_flags = partial(parse_client_flags, cluster=CLUSTER)
"""Function that parses the command line of an admin verb, after adding the flags that all of them
share, such as `--cluster` and `--json`."""


def group_flag(parser: Parser) -> None:
    help_text = "in a sharded store: only this group, or the shard controller"
    parser.option("--group", "N|controller", help_text, type=_part)


def _part(text: str) -> int:
    """Parse the value of `--group`: the number of a group, or the word `controller`."""
    if text == "controller":
        return CONTROLLER
    if not (text.isdecimal() and len(text) <= 10 and int(text)):
        raise ArgumentTypeError(f"{text!r} is neither the number of a group nor `controller`")
    return int(text)


def resolve_endpoints(flags: Namespace) -> ClusterEndpoints:
    """Return the admin endpoints of the cluster that `--cluster` names. In a sharded store, return
    those of the group given by `--group`, by default the first. Raises EngineError."""
    from engine.kv.admin.endpoints import resolve_cluster

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    if getattr(flags, "group", None) is None:
        return resolve_cluster(cluster, flags.token, dict(flags.via))
    if "://" in cluster:
        raise UsageError("--group needs a folder or a cluster file: endpoints name one group.")
    from engine.shards.deployments.lookup import open_deployment

    store = open_deployment(cluster, flags.token, dict(flags.via))
    if flags.group not in (CONTROLLER, *store.group_numbers()):
        known = ", ".join(map(str, store.group_numbers()))
        raise NotFoundError(f"Group {flags.group} does not exist; the groups are {known}.")
    return store.admin(flags.group)


def whole_sharded_store(flags: Namespace) -> Deployment | None:
    """Return the sharded store that `--cluster` names, if the command applies to all of it. Return
    None if the store is not sharded, or if `--group` selects one group. Raises EngineError."""
    from engine.shards.deployments.lookup import find_deployment

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    return find_deployment(cluster, flags.token, dict(flags.via)) if flags.group is None else None


def replica_json(replica: ReplicaInfo | AdminEndpoint, status: Status | None) -> dict[str, object]:
    """Return the JSON fields that identify a replica: its id, its member ID and its client
    endpoint. Unknown ones are None."""
    return {
        "id": replica.id,
        "member": replica.member or (None if status is None else status.member),
        "client": replica.client or (None if status is None else status.clients),
    }
