"""Creation of a new sharded store on several hosts.

The folder of each initial replica gets a snapshot in which the store is already set up: the
controller has configuration 0, and each group has adopted it and holds its shards. So no set-up
step remains that a crash could interrupt, and a replica without data never creates shards or a
configuration by itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

from engine.kv.cluster_file import ClusterFile, HostAddress
from engine.kv.hosts.folders import create_cluster, new_folder
from engine.kv.sharding import NO_GROUP
from engine.shards.admin.restore import NewShardedStore
from engine.shards.placement import place_shards


def create_store(
    folder: str,
    addresses: Sequence[HostAddress],
    group_count: int,
    replica_count: int,
    shard_count: int,
) -> ClusterFile:
    """Create the operator's folder for a new, empty store. It contains the folders to copy to the
    hosts and to the clients. With a `replica_count` of 0 the groups have the default size. Raises
    EngineError."""
    with new_folder(folder), ExitStack() as stack:
        cluster = create_cluster(folder, addresses, group_count, replica_count)
        owners = place_shards((NO_GROUP,) * shard_count, cluster.groups)
        NewShardedStore(stack, cluster, owners, cluster.groups, replica_count, 0).finish_empty()
        return cluster
