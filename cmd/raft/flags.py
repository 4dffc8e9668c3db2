"""Lookup of the replicas that `--cluster` names, for the verbs of `engine raft`."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, UsageError
from engine.kv.class_folder import class_folders
from engine_cmd.flags import connection_options, require_cluster

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

CLIENT_ENDPOINTS = "the folders or client endpoints of its replicas: A,B,C"
ADMIN_ENDPOINTS = "the folders or admin endpoints of its replicas: A,B,C"


def endpoints(flags: Namespace, socket: str) -> list[str]:
    """Return an endpoint of each replica that `--cluster` names. `socket` selects which one:
    "admin" or "clients".

    `--cluster` lists endpoints, which are returned as they are, or folders of replicas, in which
    the Unix socket is called `socket`. For "admin", it may also be the folder of a whole group that
    `up` has started.
    """
    if socket == "admin" and os.path.isfile(f"{flags.cluster}/cluster.json"):
        from engine.kv.cluster_config import load_cluster

        return [replica.admin for replica in load_cluster(flags.cluster)]
    if socket == "clients" and flags.cluster and class_folders(flags.cluster):
        raise UsageError(
            f"{flags.cluster} holds a replicated class: use `engine raft call CLASS METHOD`."
        )
    return [
        replica if "://" in replica else f"ipc://{os.path.abspath(replica)}/{socket}"
        for replica in require_cluster(flags.cluster, "A,B,C").split(",")
    ]


def fetch_statuses(flags: Namespace, addresses: list[str]) -> dict[str, Status]:
    """Return the status of each replica that answers."""
    from engine.replica.client import AdminClient

    statuses = {}
    options = connection_options(flags)
    options["timeout"] = min(flags.timeout or 2.0, 2.0)
    for address in addresses:
        try:
            with AdminClient(address, **options) as client:
                statuses[address] = client.status()
        except ConnectionFailed:
            pass
    return statuses
