"""Creates the folder of a temporary store, as `engine kv up` or `engine shards up` would leave it.

    python -m engine.testing.kill_tests.new_store FOLDER REPLICAS GROUPS

It runs as a child of the store's helper process (`chaos.keeper`), so that the folders for sockets
are created inside the helper's temporary folder and removed with it.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack

from engine.kv.cluster_config import new_cluster, read_cluster, write_cluster
from engine.kv.sharding import NO_GROUP
from engine.kv.store_parts import CONTROLLER

SHARDS = 16


def create_store(folder: str, replica_count: int, group_count: int) -> None:
    """Create an empty store. The groups of a sharded one serve as soon as they have a leader."""
    if not group_count:
        write_cluster(folder, new_cluster(folder, replica_count))
        return
    from engine.shards.admin.restore import NewShardedStore
    from engine.shards.deployments.store_folders import part_folder, record_part
    from engine.shards.placement import place_shards

    groups = range(1, group_count + 1)
    with ExitStack() as stack:
        owners = place_shards((NO_GROUP,) * SHARDS, groups)
        NewShardedStore(stack, folder, owners, groups, replica_count, 0).finish_empty()
    for part in (CONTROLLER, *groups):
        record_part(folder, part)
        os.mkdir(read_cluster(part_folder(folder, part))[0][0].sockets, 0o700)


if __name__ == "__main__":
    create_store(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
