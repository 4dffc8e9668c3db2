"""Support for starting a replica of a sharded store from a host's folder: finding the controller,
finding the replicas that share its disk, and checking whether this is really its first start."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing

from engine.errors import ConnectionFailed
from engine.kv.client.store import Store
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.data import Witness
from engine.kv.hosts.folders import data_folder, initial_folder
from engine.kv.hosts.keys import key_folder, key_name
from engine.kv.sharding import NEWEST_CONFIGURATION, decode_sharding
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.store_parts import CONTROLLER
from engine.replica.config import GROUP
from engine.shards.deployments.deployment import ANSWER_SECONDS
from engine.shards.deployments.host_deployment import HostDeployment
from engine.storage.filesystem import LocalDirectory
from engine.storage.snapshots import SnapshotStore

STARTED = b"hosts/started/%d"
"""Key in the shard controller's store which records the first start of a group that was added to an
existing store. There is one key for each of the group's initial replicas, by member ID. All of them
are written when the first of these replicas starts."""


def listed_controllers(current_file: Callable[[], ClusterFile]) -> list[str]:
    """Return the controller's peer endpoints according to the cluster file. They let a group find
    the controller even after all of its replicas have moved or been replaced."""
    return [replica.peers for replica in current_file().replicas if replica.group == CONTROLLER]


def host_neighbours(current_file: Callable[[], ClusterFile], folder: str) -> list[str]:
    """Return the data folders that may share a disk with the replica in `folder`: for every replica
    of every group, the path that it would have on this host. Not all of them exist."""
    host = os.path.dirname(os.path.dirname(os.path.abspath(folder)))
    replicas = current_file().replicas
    return [data_folder(host, replica) for replica in replicas if replica.group != CONTROLLER]


def find_witness(current_file: Callable[[], ClusterFile], replica: HostReplica) -> Witness | None:
    """Return an object that asks the rest of the store whether this replica's group has run before.
    If it has, a replica without data has lost its data, and is not simply new.

    Only the initial replicas of a group or shard controller that was created later than the store
    need this check. For all others, return None.
    """
    if not replica.later:
        return None
    kind = _GroupsAsWitness if replica.group == CONTROLLER else _ControllerAsWitness
    return kind(current_file, replica)


class _StoreWitness:
    def __init__(self, current_file: Callable[[], ClusterFile], replica: HostReplica) -> None:
        self._current_file, self._replica = current_file, replica

    def _store(self) -> HostDeployment:
        file = self._current_file()
        keys = os.path.join(key_folder(file), key_name(self._replica))
        return HostDeployment(file, {"token": keys})


class _ControllerAsWitness(_StoreWitness):
    """Check whether a group that was added to the store later has run before. The first start of
    its initial replicas is recorded in the shard controller."""

    def _connect(self) -> Store:
        store = self._store()
        clients = store.endpoints(CONTROLLER).clients
        return Store(clients, timeout=ANSWER_SECONDS, **store.connection_options)

    def has_run(self) -> bool:
        with self._connect() as controller:
            return controller.get(STARTED % self._replica.member) is not None

    def record_start(self) -> None:
        with self._connect() as controller:
            for founder in self._current_file().replicas_of(self._replica.group):
                if founder.later:
                    controller.put(STARTED % founder.member, b"")


class _GroupsAsWitness(_StoreWitness):
    """Check whether a rebuilt shard controller has run before, by asking the groups.

    It counts as having run once a group has adopted a configuration newer than those in the
    snapshot with which the controller was created. Until then, starting again from that snapshot
    loses nothing.
    """

    def has_run(self) -> bool:
        store = self._store()
        adopted = store.adopted_configuration()
        if adopted is None:
            raise ConnectionFailed("No group answers: start them with the current cluster file.")
        return adopted.number > _first_configuration(initial_folder(store.location, self._replica))

    def record_start(self) -> None:
        """Do nothing. No record is needed, since the configurations that the groups adopt show that
        the controller has run."""


def _first_configuration(folder: str) -> int:
    """Return the number of the newest configuration in the snapshot with which the shard
    controller's replica in `folder` was created."""
    machine = KvStateMachine(GROUP)
    with closing(LocalDirectory(folder)) as directory:
        snapshots = SnapshotStore(directory, GROUP)
        machine.restore(snapshots.read_chunks(snapshots.find()[0]))
    body = machine.key_table.value(NEWEST_CONFIGURATION)
    assert body is not None
    return decode_sharding(body).number
