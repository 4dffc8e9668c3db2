"""`--force-new-cluster` for a store on several hosts. It also updates the cluster file, since the
surviving replica gets a new member ID."""

from __future__ import annotations

import os

from engine.kv.admin.force_new_cluster import force_new_store, sharded_store_error
from engine.kv.hosts.folders import update_cluster
from engine.kv.hosts.replica import host_config, host_replica, read_host_folder
from engine.replica.config import ReplicaConfig
from engine.replica.force_new_cluster import no_data_error
from engine.runtime.stderr_log import log_warning


def force_new_host(given: ReplicaConfig) -> None:
    """Make the replica in a host's folder the only voter of a new group, and then the only replica
    in its cluster file. After a crash between these two steps, calling this again updates the file.
    Raises EngineError."""
    cluster = read_host_folder(given.folder)
    if cluster.is_sharded:
        raise sharded_store_error()
    replica = host_replica(cluster)
    config = host_config(cluster, replica, given)
    if not os.path.isdir(config.folder):
        raise no_data_error(given.folder)
    member = force_new_store(config)
    if member == replica.member:
        return
    update_cluster(cluster._replace(replicas=(replica._replace(member=member, founder=True),)))
    log_warning(
        f"cluster file changed: {cluster.path} lists only replica {replica.id}; copy it to the "
        "folders of the operators and the clients"
    )
