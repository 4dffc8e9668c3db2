"""Restored sharded stores: new groups and a new controller, created from a backup.

The groups have new members, and divide the shards among them in configuration 0. Each shard has
revisions that no other store has used (`engine.kv.admin.revision_bump`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from time import time_ns

from engine.errors import UsageError
from engine.kv.admin.backup import NewCluster, check_new_folder, open_backup
from engine.kv.admin.revision_bump import bump_revisions
from engine.kv.cluster_config import ReplicaInfo, create_directory, mark_as_sharded
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.initial_data import InitialSnapshot
from engine.kv.sharding import (
    NEWEST_CONFIGURATION,
    GroupEndpoints,
    ShardConfiguration,
    configuration_key,
    encode_sharding,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.store_parts import CONTROLLER
from engine.replica.config import GROUP
from engine.sansio import Nanos
from engine.shards import group_snapshot
from engine.shards.backup import read_configuration, read_shards
from engine.shards.group_state import GroupState
from engine.shards.local_store import controllers_folder, group_folder
from engine.shards.placement import place_shards

FIRST_ENTRY = FIRST_TERM = 1
"""Last entry, and its term, of the snapshots with which the groups begin."""
REPLICAS = CONTROLLERS_MAX = 3


def restore(path: str, folder: str, group_count: int = 0, replica_count: int = REPLICAS) -> int:
    """Create a new sharded store from a backup, and return its number of groups, by default that of
    the old store; `engine shards up` starts it. Raises EngineError."""
    check_new_folder(folder)
    file, backup = open_backup(path)
    with closing(file):
        saved, clock = read_configuration(file, backup), time_ns()
        for _, chunks in read_shards(file, backup):
            for _ in bump_revisions(chunks, clock):
                pass  # check the whole backup before creating anything
        groups = range(1, (group_count or len(saved.groups) or 1) + 1)
        owners = place_shards(saved.owners, groups)
        create_directory(folder)
        try:
            with ExitStack() as stack:
                store = NewShardedStore(stack, folder, owners, groups, replica_count, clock)
                for shard, chunks in read_shards(file, backup):
                    store.write_shard(shard, bump_revisions(chunks, clock))
                store.finish()
        except OSError as error:
            raise UsageError(f"{path} cannot be restored in {folder}: {error.strerror}.") from None
    return len(groups)


class NewShardedStore:
    """Sharded store in a new folder, or in the folders of the hosts of a new cluster file. Write
    all shards, then call `finish`; without that it cannot be started. The exit stack closes its
    files."""

    def __init__(
        self,
        stack: ExitStack,
        folder: str | ClusterFile,
        owners: tuple[int, ...],
        groups: Sequence[int],
        replica_count: int,
        clock: Nanos,
    ) -> None:
        self._owners = owners

        def create(part: int, count: int) -> NewCluster | InitialSnapshot:
            if isinstance(folder, ClusterFile):
                return stack.enter_context(InitialSnapshot(folder, part, FIRST_ENTRY, FIRST_TERM))
            path = controllers_folder(folder) if part == CONTROLLER else group_folder(folder, part)
            cluster = NewCluster(path, count, FIRST_ENTRY, FIRST_TERM)
            mark_as_sharded(path)
            return stack.enter_context(cluster)

        self._clusters = {group: create(group, replica_count) for group in groups}
        self._controller = create(CONTROLLER, min(replica_count, CONTROLLERS_MAX))
        endpoints = {group: _endpoints(one.replicas) for group, one in self._clusters.items()}
        controllers = _endpoints(self._controller.replicas).peers
        configuration = ShardConfiguration(0, owners, (0,) * len(owners), endpoints, controllers)
        for chunk in _controller_snapshot(configuration):
            self._controller.write(chunk)
        self._shard_heads: dict[int, bytes] = {}
        self._ends: dict[int, bytes] = {}
        for group, cluster in self._clusters.items():
            head, shard_heads, self._ends[group] = _group_frame(configuration, group, clock)
            cluster.write(head)
            self._shard_heads |= shard_heads

    def write_shard(self, shard: int, chunks: Iterator[bytes]) -> None:
        """Add a shard to the snapshot of its group."""
        cluster = self._clusters[self._owners[shard]]
        cluster.write(self._shard_heads[shard])
        for chunk in chunks:
            cluster.write(chunk)

    def finish(self) -> None:
        """Complete all snapshots and logs, those of group 1 last: without it nothing can be
        started."""
        self._controller.finish()
        for group, cluster in reversed(self._clusters.items()):
            cluster.write(self._ends[group])
            cluster.finish()


def _endpoints(replicas: Sequence[ReplicaInfo | HostReplica]) -> GroupEndpoints:
    clients = tuple([replica.client for replica in replicas])
    return GroupEndpoints(clients, tuple([replica.peers for replica in replicas]))


def _controller_snapshot(configuration: ShardConfiguration) -> Iterator[bytes]:
    """Return the snapshot of a controller that has only this configuration."""
    machine, body = KvStateMachine(GROUP), encode_sharding(configuration)
    for key in (NEWEST_CONFIGURATION, configuration_key(configuration.number)):
        machine.put(1, key, body, 0)
    return machine.snapshot_chunks()


def _group_frame(
    configuration: ShardConfiguration, group: int, time: Nanos
) -> tuple[bytes, Mapping[int, bytes], bytes]:
    """Return the chunks of a group's snapshot that do not belong to a shard: the first one, the one
    before each shard, and the last one."""
    state = GroupState(GROUP, group, len(configuration.owners))
    state.time, state.configuration = time, configuration
    state.endpoints = dict(configuration.groups)
    state.owner_history = [(owner,) for owner in configuration.owners]
    shards = [shard for shard, owner in enumerate(configuration.owners) if owner == group]
    for shard in shards:
        state.received[shard] = configuration.number
        state.add_served(shard, state.new_machine(shard), 0)
    kinds = group_snapshot.GROUP, group_snapshot.SHARD, group_snapshot.END
    frame = [chunk for chunk in group_snapshot.encode_group(state) if chunk and chunk[0] in kinds]
    return frame[0], dict(zip(shards, frame[1:-1], strict=True)), frame[-1]
