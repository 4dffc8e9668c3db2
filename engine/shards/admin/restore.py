"""Restoring of a whole sharded store from a backup, with new groups and a new shard controller.

The store and its groups get new identities and members, and configuration 0 divides the shards
among the groups. Each shard continues at revisions that no other store has used
(`engine.kv.admin.revision_bump`). To restore single groups, see
`engine.shards.admin.restore_group`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from time import time_ns

from engine.errors import UsageError
from engine.kv.admin.backup import NewCluster, check_new_folder, open_backup
from engine.kv.admin.revision_bump import bump_revisions
from engine.kv.cluster_config import create_directory, mark_as_sharded
from engine.kv.cluster_file import ClusterFile, HostAddress
from engine.kv.hosts.folders import create_cluster, create_private_folder, new_folder
from engine.kv.hosts.initial_data import InitialSnapshot
from engine.kv.sharding import ShardConfiguration
from engine.kv.store_parts import CONTROLLER
from engine.replica.config import GROUP
from engine.sansio import Nanos
from engine.shards.admin.backup import read_configuration, read_shards
from engine.shards.deployments.first_snapshots import (
    FIRST_ENTRY,
    FIRST_TERM,
    GroupWriter,
    NewPart,
    endpoints_of_new,
    first_state,
    write_controller,
)
from engine.shards.deployments.store_folders import part_folder, record_part
from engine.shards.group.group_state import GroupState
from engine.shards.placement import place_shards
from engine.shards.registry import Registry, new_identity
from engine.storage.filesystem import LocalFile
from engine.storage.snapshots import Snapshot

REPLICAS = CONTROLLERS_MAX = 3


def restore(path: str, folder: str, group_count: int = 0, replica_count: int = REPLICAS) -> int:
    """Create a new sharded store in `folder` from the backup file `path`, and return its number of
    groups. By default it has as many groups as the old store. Start it with `engine shards up`.
    Raises EngineError."""
    with _restoring(path, folder, group_count) as backup:
        create_private_folder(folder)
        backup.write_store(folder, replica_count)
        for part in (CONTROLLER, *backup.groups):
            record_part(folder, part)
        return len(backup.groups)


def restore_for_hosts(
    path: str,
    folder: str,
    addresses: Sequence[HostAddress],
    group_count: int = 0,
    replica_count: int = 0,
) -> ClusterFile:
    """Create the folders of a new sharded store on several hosts, with the data of a backup. With a
    `replica_count` of 0 the groups have the default size. Raises EngineError."""
    with _restoring(path, folder, group_count) as backup, new_folder(folder):
        cluster = create_cluster(folder, addresses, len(backup.groups), replica_count)
        backup.write_store(cluster, replica_count)
        return cluster


class _CheckedBackup:
    """Open backup file that has been read through once to verify it. It also decides which group of
    the new store gets each shard."""

    def __init__(self, file: LocalFile, header: Snapshot, group_count: int) -> None:
        self._file, self._header, self._clock = file, header, time_ns()
        saved = read_configuration(file, header)
        if group_count > len(saved.owners):
            raise UsageError(
                f"{header.name} has {len(saved.owners)} shards, too few for {group_count} groups."
            )
        for _, chunks in read_shards(file, header):
            for _ in bump_revisions(chunks, self._clock):
                pass
        self.groups = range(1, (group_count or len(saved.groups) or 1) + 1)
        self._owners = place_shards(saved.owners, self.groups)

    def write_store(self, target: str | ClusterFile, replica_count: int) -> None:
        """Write the groups and the shard controller of the new store. Raises OSError."""
        clock = self._clock
        with ExitStack() as stack:
            store = NewShardedStore(stack, target, self._owners, self.groups, replica_count, clock)
            for shard, chunks in read_shards(self._file, self._header):
                store.write_shard(shard, bump_revisions(chunks, clock))
            store.finish()


@contextmanager
def _restoring(path: str, folder: str, group_count: int) -> Iterator[_CheckedBackup]:
    """Check that `folder` can take a new store, then open and verify the whole backup and yield it.
    So a damaged backup is found before anything is created."""
    check_new_folder(folder)
    file, header = open_backup(path)
    with closing(file):
        backup = _CheckedBackup(file, header, group_count)
        try:
            yield backup
        except OSError as error:
            raise UsageError(f"{path} cannot be restored in {folder}: {error.strerror}.") from None


class NewShardedStore:
    """Writer of a new sharded store, either in a folder on this machine or in the host folders of a
    new cluster file.

    Call `write_shard` for every shard, then `finish`; an unfinished store cannot be started.
    `stack` closes the files.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: str | ClusterFile,
        owners: tuple[int, ...],
        groups: Sequence[int],
        replica_count: int,
        clock: Nanos,
    ) -> None:
        def create(part: int, count: int) -> NewPart:
            if isinstance(folder, ClusterFile):
                return stack.enter_context(InitialSnapshot(folder, part, FIRST_ENTRY, FIRST_TERM))
            for path in (os.path.join(folder, "shards"), part_folder(folder, part)):
                # Create each folder explicitly: an implicitly created parent would get its
                # permissions from the umask.
                create_directory(path)
            cluster = NewCluster(part_folder(folder, part), count, FIRST_ENTRY, FIRST_TERM)
            mark_as_sharded(part_folder(folder, part))
            return stack.enter_context(cluster)

        parts = {group: create(group, replica_count) for group in groups}
        self._controller = create(CONTROLLER, min(replica_count, CONTROLLERS_MAX))
        endpoints = {group: endpoints_of_new(part) for group, part in parts.items()}
        controllers = endpoints_of_new(self._controller).peers
        first = ShardConfiguration(0, owners, (0,) * len(owners), endpoints, controllers)
        identities = {group: new_identity(os.urandom) for group in groups}
        self._first, self._registry = first, Registry(new_identity(os.urandom), identities)
        holders = dict(enumerate(owners))
        self._groups = {
            group: GroupWriter(part, first_state(group, first, self._registry, holders, clock))
            for group, part in parts.items()
        }

    def write_shard(self, shard: int, chunks: Iterator[bytes]) -> None:
        """Add a shard to the snapshot of its group."""
        self._groups[self._first.owners[shard]].write_shard(shard, chunks)

    def finish_empty(self) -> None:
        """Write all shards without keys, and finish."""
        empty = GroupState(GROUP, 1, len(self._first.owners))
        for shard in range(len(self._first.owners)):
            self.write_shard(shard, empty.new_machine(shard).snapshot_chunks())
        self.finish()

    def finish(self) -> None:
        """Complete the snapshots and logs of the controller and of all groups. Group 1 is completed
        last."""
        write_controller(self._controller, [self._first], self._registry)
        for group in reversed(self._groups.values()):
            group.finish()
