"""Replicas of one store on one machine, which may share a disk."""

from __future__ import annotations

import os

from engine.kv.cluster_config import read_cluster
from engine.kv.part_list import REMOVED
from engine.kv.store_parts import CONTROLLER
from engine.shards.deployments.store_folders import (
    has_cluster,
    list_parts,
    locate_part,
    part_folder,
)


def local_neighbours(folder: str) -> list[str]:
    """Return the folders of all replicas on this machine that belong to the same store as the
    replica in `folder`. Those of the shard controller are left out, since they hold hardly any
    data. Raises EngineError or OSError."""
    cluster = os.path.dirname(os.path.abspath(folder))
    if not has_cluster(cluster):
        return []
    groups = [cluster]
    if (found := locate_part(cluster)) is not None:
        store, _ = found
        groups = [
            part_folder(store, number)
            for number, part in list_parts(store).items()
            if number != CONTROLLER and part.state != REMOVED
        ]
    members = [read_cluster(group)[0] for group in groups if has_cluster(group)]
    return [replica.folder for replicas in members for replica in replicas]
