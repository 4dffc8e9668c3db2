"""Flags and output that the admin verbs of `engine kv` share."""

from __future__ import annotations

from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING, Any

from engine_cmd.flags import (
    parse_client_flags,
    require_cluster,
)

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import AdminEndpoint, ClusterEndpoints
    from engine.kv.cluster_config import ReplicaInfo


CLUSTER = "the folder of `engine kv up` or `init`, or the replicas' --admin endpoints: A,B,C"
parse_flags = partial(parse_client_flags, cluster=CLUSTER)
"""Parse a command line with the flags of all admin verbs."""


def resolve_endpoints(flags: Namespace) -> ClusterEndpoints:
    from engine.kv.admin.endpoints import resolve_cluster

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    return resolve_cluster(cluster, flags.token, dict(flags.via))


def replica_json(replica: ReplicaInfo | AdminEndpoint, status: Any) -> dict[str, Any]:
    """Return the ids and the client endpoint of a replica; null if unknown."""
    return {
        "id": replica.id,
        "member": replica.member or (status and status.member),
        "client": replica.client or (status and status.clients),
    }
