"""Membership changes of a store on several hosts, made in the operator's folder.

Running replicas accept the key of a new replica only after the changed cluster file has been copied
to their hosts. No request can replace that step: which keys a host trusts is decided only by the
files on that host.
"""

from __future__ import annotations

from engine.errors import RefusedError
from engine.kv.admin import members
from engine.kv.admin.cluster_control import check_releases
from engine.kv.admin.endpoints import ClusterEndpoints
from engine.kv.cluster_file import (
    ClusterFile,
    HostAddress,
    HostReplica,
    check_replicas,
    free_address,
)
from engine.kv.hosts import folders


def change_replicas(
    endpoints: ClusterEndpoints,
    remove_id: int,
    add_at: HostAddress | None,
    timeout: float | None = members.CHANGE_SECONDS,
) -> ClusterFile:
    """Remove the replica `remove_id` and add one at `add_at`, in a single membership change. Pass 0
    or None to skip either part.

    Return the new cluster file, which lists an added replica last. That replica votes once it has
    started and caught up. Raises EngineError.
    """
    cluster = endpoints.file
    assert cluster is not None
    if remove_id:
        cluster.replica(remove_id)
    kept = [replica for replica in cluster.replicas if replica.id != remove_id]
    if all(replica.group != endpoints.part for replica in kept):
        raise RefusedError(f"Replica {remove_id} is the only one: add another one first.")
    changed, added = cluster._replace(replicas=tuple(kept)), {}
    statuses = {}
    if add_at is not None:
        check_releases(statuses := endpoints.statuses())
        address = free_address(add_at, kept) if cluster.is_sharded else add_at
        new, pair = folders.new_replica(cluster.next_id, address)
        new = new._replace(founder=False, group=endpoints.part)
        changed, added = cluster._replace(replicas=(*kept, new), next_id=new.id + 1), {new: pair}
    listed = {replica.member for replica in changed.replicas}
    with folders.adding_replicas(changed, added, statuses.values()):
        _check_members(endpoints, cluster)
        members.set_members(endpoints, listed, {one.member: one.peers for one in added}, timeout)
    return changed


def _check_members(endpoints: ClusterEndpoints, cluster: ClusterFile) -> None:
    """Raise RefusedError if the group has a voter that the cluster file does not list, since a
    change based on that file would remove it. Raises ConnectionFailed if the group has no leader.
    """
    listed = {replica.member for replica in cluster.replicas}
    for seat in endpoints.wait_for_leader()[1].seats:
        if seat.id not in listed and seat.role == "voter":
            raise RefusedError(
                f"{cluster.path} does not list member {seat.id} at {seat.address}, so it is "
                "outdated: copy the current one from a host."
            )


def move_replica(cluster: ClusterFile, number: int, address: HostAddress) -> ClusterFile:
    """Give a replica another address, and return the new cluster file. The group records the
    address when the replica has started there. Raises EngineError."""
    moved = cluster.replica(number)._replace(address=address, listen=None)
    replicas: list[HostReplica] = [moved if one.id == number else one for one in cluster.replicas]
    check_replicas(replicas)
    changed = cluster._replace(replicas=tuple(replicas))
    folders.update_cluster(changed)
    return changed
