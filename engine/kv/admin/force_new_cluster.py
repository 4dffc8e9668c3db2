"""`--force-new-cluster` for the store: see `engine.replica.force_new_cluster`.

The lost majority may have given out revisions, fencing tokens and lease ids that the survivor has
never seen, so the new group skips ahead to unused ones, as after restoring a backup
(`engine.kv.admin.revision_bump`).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from time import time_ns

from engine.errors import EngineError, NotFoundError, RefusedError
from engine.kernels.request_frames import decode_entry
from engine.kv.admin.revision_bump import bump_revisions
from engine.kv.cluster_config import (
    ReplicaInfo,
    address_overrides,
    is_marked_as_sharded,
    lock_directory,
    open_or_create,
    read_cluster,
    unusable_directory_error,
    wait_for_old_replicas,
    write_cluster,
)
from engine.kv.format_level import is_level_entry
from engine.kv.server.process import check_quarantine
from engine.kv.sharding import NEWEST_CONFIGURATION
from engine.kv.state.snapshot_codec import HEAD
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.force_new_cluster import SurvivorLog, force_new_cluster
from engine.runtime.stderr_log import log_info, log_warning
from engine.storage.entries import COMMAND, Entry, LogEnd
from engine.storage.files import is_disk_full
from engine.storage.member_dir import MemberDirectory
from engine.storage.segments import WalConfig


def force_new_store(config: ReplicaConfig) -> int:
    """Make a replica of the store the only voter of a new group, and return its member ID. Raises
    EngineError."""
    check_quarantine(config.folder)
    return force_new_cluster(config, rebuild_store)


def force_new_local_store(folder: str) -> None:
    """Make the surviving replica with the most recent log the only member of the stopped local
    cluster in `folder`. Do nothing if a majority of its replicas is intact. Raises EngineError."""
    if not os.path.exists(os.path.join(folder, "cluster.json")):
        raise NotFoundError(f"{folder} has no store that --force-new-cluster could continue.")
    if is_marked_as_sharded(folder):
        raise sharded_store_error()
    with lock_directory(folder):
        replicas, sockets = open_or_create(folder, 0)
        sockets.remove()
        ranks = {replica: rank for replica in replicas if (rank := _rank(replica)) is not None}
        if 2 * len(ranks) > len(replicas):
            log_info(f"--force-new-cluster ignored: a majority of {folder} is intact")
            return
        if not ranks:
            raise RefusedError(f"No replica in {folder} has an intact log: restore a backup.")
        best = max(ranks, key=ranks.__getitem__)
        via = dict(address_overrides(folder, replicas))
        member = force_new_store(ReplicaConfig(best.folder, best.original_peers, via=via))
        if member != best.member:
            try:
                write_cluster(folder, [best._replace(member=member, founder=True)])
            except OSError as error:
                raise unusable_directory_error(folder, error) from None


def has_intact_majority(folder: str) -> bool:
    """Return whether most replicas of the stopped cluster in a folder have an intact log. Raises
    EngineError."""
    replicas = read_cluster(folder)[0]
    wait_for_old_replicas([replica.folder for replica in replicas])
    return 2 * sum(_rank(replica) is not None for replica in replicas) > len(replicas)


def _rank(replica: ReplicaInfo) -> tuple[bool, LogEnd] | None:
    """Return a sort key by which the best survivor is chosen, or None if the replica's data is
    lost.

    A more recent log ranks higher. Highest of all is a replica that an earlier
    `--force-new-cluster` has already converted, if that run crashed before it updated
    `cluster.json`.
    """
    try:
        check_quarantine(replica.folder)
        with (
            closing(MemberDirectory(replica.folder)) as member_dir,
            SurvivorLog(member_dir, WalConfig()) as log,
        ):
            return member_dir.former_member == replica.member, log.end
    except (EngineError, OSError) as error:
        if isinstance(error, OSError) and is_disk_full(error):
            raise EngineError(f"The disk of {replica.folder} is full: free some space.") from None
        log_warning(f"replica {replica.id} counts as lost: {error}")
        return None


def rebuild_store(chunks: Iterator[bytes] | None, entries: Iterable[Entry]) -> Iterator[bytes]:
    """Apply the survivor's log `entries` to its snapshot `chunks`, and return the chunks of the new
    group's first snapshot, with new revisions. Raises RefusedError if the data belongs to a sharded
    store."""
    store = KvStateMachine(GROUP)
    if chunks is not None:
        head = next(chunks)
        if head[0] != HEAD:
            raise sharded_store_error()
        store.restore(chain((head,), chunks))
    for entry in entries:
        if entry.kind == COMMAND:
            if decode_entry(entry.body) is None and not is_level_entry(entry.body):
                raise sharded_store_error()
            store.apply(entry.body)
    if store.key_table.value(NEWEST_CONFIGURATION) is not None:
        raise sharded_store_error()
    return bump_revisions(store.snapshot_chunks(), time_ns())


def sharded_store_error() -> RefusedError:
    """Return the error that refuses `--force-new-cluster` for a group or the controller of a
    sharded store. Either could forget that a shard has moved, and then two groups would serve it.
    """
    return RefusedError(
        "--force-new-cluster is only for a store with a single group, since a part of a sharded "
        "store could forget that a shard has moved: use `engine shards rebuild-controller`, or "
        "for a group `engine shards restore --group`."
    )
