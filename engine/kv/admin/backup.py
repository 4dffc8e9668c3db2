"""Backups: save a snapshot of a running store to a file, and create new clusters from it.

The file is a complete and verified snapshot in the format of `engine.storage.snapshots`. It
contains keys, leases, sessions, limits and history. The restored cluster has new members, and
revisions that no other cluster has used (`engine.kv.admin.revision_bump`).

`engine.shards.admin.backup` does the same for sharded stores, with the functions of this module.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain
from math import inf
from tempfile import mkdtemp
from time import monotonic, time_ns

from engine.closeable import Closeable
from engine.errors import (
    ConnectionFailed,
    DamagedData,
    EngineError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
    unreadable_file,
)
from engine.kv import messages
from engine.kv.admin.cluster_control import is_listening, is_starting
from engine.kv.admin.endpoints import AdminEndpoint, AnyReplica, ClusterEndpoints
from engine.kv.admin.revision_bump import bump_revisions
from engine.kv.admin.snapshot_fetch import SnapshotFetch
from engine.kv.class_data import BINDING_CHUNK, OBJECT_CHUNK
from engine.kv.class_folder import CLASS_FILE
from engine.kv.client.store import Store
from engine.kv.cluster_config import ReplicaInfo, new_cluster, write_cluster
from engine.kv.cluster_file import ClusterFile, HostAddress
from engine.kv.hosts.data import write_first_log
from engine.kv.hosts.folders import check_new_folder as check_new_folder
from engine.kv.hosts.folders import create_cluster, create_private_folder, new_folder
from engine.kv.hosts.initial_data import InitialSnapshot
from engine.kv.socket_directory import remove_socket_directory
from engine.kv.state.snapshot_codec import HEAD
from engine.permissions import open_private
from engine.raft.membership import encode_configuration, initial_configuration
from engine.replica.client import AdminClient
from engine.replica.client_messages import AdminReply
from engine.replica.config import GROUP
from engine.storage.entries import SnapshotMarker
from engine.storage.files import (
    remove_tree,
    sync_file,
    write_atomically,
)
from engine.storage.filesystem import LocalDirectory, LocalFile
from engine.storage.result_file import ResultFile
from engine.storage.segments import WalConfig
from engine.storage.snapshots import Snapshot, SnapshotStore, read_file_chunks, read_header
from engine.waiting import wait_until

ATTEMPTS = 5
CATCH_UP_SECONDS = 60.0
"""Longest time that `engine kv hash` waits for two replicas to reach the same revision, so that
their checksums can be compared."""


class StoreAdminClient(AdminClient):
    """Admin client of one replica, with the maintenance requests of the store."""

    def take_snapshot(self) -> messages.SnapshotTaken:
        """Take a snapshot of the replica's current state. Raises RefusedError."""
        request = messages.TakeSnapshot(self._next_number())
        snapshot: messages.SnapshotTaken | AdminReply = self._request(request)
        if isinstance(snapshot, AdminReply):
            raise RefusedError(f"No backup was written: {snapshot.reason}.")
        return snapshot

    def download(self, snapshot: messages.SnapshotTaken, write: Callable[[bytes], object]) -> None:
        """Pass the bytes of a snapshot to `write`. They end early if the replica deletes it."""
        timeout = self._runner.timeout_ns
        self._runner.run(SnapshotFetch(self.address, self._connected, snapshot, write, timeout))

    def get_hash(self) -> messages.Hash:
        """Return a checksum over all keys."""
        result: messages.Hash = self._request(messages.GetHash(self._next_number()))
        return result


def save(
    endpoints: ClusterEndpoints, file: ResultFile, *, timeout: float | None = 60.0
) -> messages.SnapshotTaken:
    """Write a backup of a running cluster to a file, with all writes that were acknowledged before
    this call. An existing file stays as it is unless the backup is complete. Raises EngineError."""
    kind = partial(StoreAdminClient, timeout=timeout)
    with endpoints.with_timeout(timeout).connected(kind) as connected:
        revision = _read_revision(connected, timeout)
        with scratch_folder(file.name, file.folder) as scratch:
            snapshot = fetch_snapshot(connected, draft := f"{scratch}/backup", revision, timeout)
            file.publish(draft)
    return snapshot


def _read_revision(endpoints: ClusterEndpoints, timeout: float | None) -> int:
    """Return the current revision of a store. Raises RefusedError for a group of a sharded one."""
    statuses = [endpoints.wait_for_leader()[1]] if endpoints.file else endpoints.statuses().values()
    if any("shards" in dict(status.figures) for status in statuses):
        raise RefusedError(
            "This store is a group of a sharded one, and has only a part of the keys: name the "
            "folder or the cluster file of the whole store."
        )
    clients = endpoints.folder or [status.clients for status in statuses]
    if endpoints.file is not None:
        clients = [replica.client for replica in endpoints.file.replicas]
    if not clients:
        count = len(endpoints.replicas)
        raise ConnectionFailed(f"0 of {count} replicas reachable: nothing was done.")
    with Store(clients, timeout=timeout, **endpoints.connection_options) as store:
        return store.info().revision


@contextmanager
def scratch_folder(name: str, parent: str | None) -> Iterator[str]:
    """Create a private folder in `parent` for the work on the file `name`, yield its path, and
    delete it when the block ends. An OSError becomes an EngineError."""
    try:
        scratch = mkdtemp(prefix=f"{os.path.basename(name)[:50]}.", dir=parent)
        try:
            yield scratch
        finally:
            remove_tree(scratch)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise EngineError(f"{name} cannot be written: {error.strerror}.") from None


def fetch_snapshot(
    endpoints: ClusterEndpoints, path: str, revision: int, timeout: float | None
) -> messages.SnapshotTaken:
    """Take a snapshot of a running cluster at this revision or a later one, and write it to a
    temporary file. Raises EngineError, or OSError for the file."""
    for _ in range(ATTEMPTS):
        with endpoints.connected(partial(StoreAdminClient, timeout=timeout)) as connected:
            client = (connected.clients or {})[connected.wait_for_leader()[0].id]
            assert isinstance(client, StoreAdminClient)
            snapshot = client.take_snapshot()
            if snapshot.revision >= revision and _download(client, snapshot, path):
                return snapshot._replace(size=snapshot.size or os.path.getsize(path))
        endpoints = endpoints._replace(clients=None)  # chunks of this attempt may still arrive
    raise EngineError(f"No snapshot could be read completely in {ATTEMPTS} attempts: try again.")


def _download(client: StoreAdminClient, snapshot: messages.SnapshotTaken, path: str) -> bool:
    with open(path, "wb", opener=open_private) as file:
        client.download(snapshot, file.write)
        file.flush()
        sync_file(file.fileno())
    return _is_intact(path)


def _is_intact(path: str) -> bool:
    """Return whether a file is a complete snapshot without damage. Raises OSError."""
    with closing(LocalFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))) as file:
        header = read_header(file, path, GROUP)
        if header is None:
            return False
        try:
            for _ in read_file_chunks(file, header):
                pass
        except DamagedData:
            return False
        return True


def restore(path: str, folder: str, replica_count: int) -> Sequence[ReplicaInfo]:
    """Create a new cluster from a backup; `engine kv up` starts it. Raises EngineError."""
    with (
        _restoring(path, folder) as (backup, chunks),
        NewCluster(folder, replica_count, backup.last, backup.term) as cluster,
    ):
        for number, chunk in enumerate(chunks):
            cluster.write(chunk)
            if not number and chunk.startswith(OBJECT_CHUNK):
                for replica in cluster.replicas:
                    write_atomically(os.path.join(replica.folder, CLASS_FILE), b"", mode=0o600)
        cluster.finish()
        return cluster.replicas


def restore_for_hosts(path: str, folder: str, addresses: Sequence[HostAddress]) -> ClusterFile:
    """Create the folders of a new cluster on several hosts, each with the data of a backup. Raises
    EngineError."""
    with _restoring(path, folder) as (backup, chunks), new_folder(folder):
        cluster = create_cluster(folder, addresses)
        with InitialSnapshot(cluster, None, backup.last, backup.term) as snapshot:
            for chunk in chunks:
                snapshot.write(chunk)
            snapshot.finish()
        return cluster


@contextmanager
def _restoring(path: str, folder: str) -> Iterator[tuple[Snapshot, Iterator[bytes]]]:
    """Verify the whole backup at `path`, create `folder`, and yield the backup's header and the
    snapshot chunks for the new cluster."""
    check_new_folder(folder)
    file, backup = open_backup(path)
    with closing(file):
        if next(read_file_chunks(file, backup), b"")[:1] not in (bytes((HEAD,)), BINDING_CHUNK):
            raise DamagedData(path, 0, "it is not a backup of a plain store")
        clock = time_ns()
        for _ in _restored_chunks(read_file_chunks(file, backup), clock):
            pass  # check the whole backup before creating anything
        try:
            create_private_folder(folder)
            yield backup, _restored_chunks(read_file_chunks(file, backup), clock)
        except OSError as error:
            raise UsageError(f"{path} cannot be restored in {folder}: {error.strerror}.") from None


def _restored_chunks(chunks: Iterator[bytes], clock: int) -> Iterator[bytes]:
    """Convert the chunks of a backup into those for a new cluster, whose revisions continue from
    the current time `clock`, so that no other cluster has used them. For a replicated class, drop
    the record of which class the data belongs to, so that a changed class can take it over."""
    for chunk in chunks:
        if chunk.startswith(OBJECT_CHUNK):
            yield chunk
        elif not chunk.startswith(BINDING_CHUNK):
            yield from bump_revisions(chain([chunk], chunks), clock)


def open_backup(path: str) -> tuple[LocalFile, Snapshot]:
    """Open the file of a backup and return it with its header. Raises NotFoundError, DamagedData or
    another EngineError."""
    try:
        file = LocalFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        missing = f"The backup {path} does not exist."
        raise unreadable_file(path, error, missing=missing) from None
    try:
        backup = read_header(file, path, GROUP)
        if backup is None:
            raise DamagedData(path, 0, "it is not a backup of a store, or it is still compressed")
        return file, backup
    except OSError as error:
        file.close()
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from None
    except EngineError:
        file.close()
        raise


class NewCluster(Closeable):
    """Creates the folders of a local cluster that starts from a snapshot, which ends with entry
    `last` of `term`.

    Call `write` for each chunk of the snapshot, then `finish`; without that the cluster cannot be
    started. It is a context manager.
    """

    def __init__(self, folder: str, replica_count: int, last: int, term: int) -> None:
        self.replicas = new_cluster(folder, replica_count)
        self._folder = folder
        members = {replica.member: replica.peers for replica in self.replicas}
        config = encode_configuration(initial_configuration(members))
        self._marker = SnapshotMarker(GROUP, last, term, config)
        paths = [os.path.join(replica.folder, "log") for replica in self.replicas]
        self._logs = [LocalDirectory(path) for path in paths]
        try:
            stores = [SnapshotStore(log, GROUP) for log in self._logs]
            self._writers = [store.writer(last, term, config) for store in stores]
        except BaseException:
            self.close()
            raise

    def write(self, chunk: bytes) -> None:
        """Append a chunk to the snapshot. Raises DiskFull or OSError."""
        for writer in self._writers:
            writer.write(chunk)

    def finish(self) -> None:
        """Complete the Raft logs, which contain only the snapshot and the group's configuration.
        Raises DiskFull or OSError."""
        for directory, writer in zip(self._logs, self._writers, strict=True):
            writer.finish()
            write_first_log(directory, WalConfig(), self._marker)
        write_cluster(self._folder, self.replicas)  # last, so that it cannot be started before

    def close(self) -> None:
        """Close the replicas' folders, and remove the socket folder, which is created again at the
        first start."""
        for directory in self._logs:
            directory.close()
        remove_socket_directory(self.replicas[0].sockets)


def get_hashes(
    endpoints: ClusterEndpoints, *, timeout: float | None = 60.0
) -> dict[int, messages.Hash | None]:
    """Return the checksum of each replica by id, or None for replicas that do not answer. A replica
    that is starting is waited for."""
    deadline = inf if timeout is None else monotonic() + timeout
    options = endpoints.connection_options

    def get_hash(replica: AnyReplica) -> messages.Hash | None:
        if not _wait_for_listener(endpoints, replica, deadline):
            return None
        try:
            with StoreAdminClient(replica.admin, timeout=timeout, **options) as client:
                return client.get_hash()
        except RefusedError as error:
            raise endpoints.explain_refusal(error) from None
        except ConnectionFailed, OutcomeUnknown:
            return None

    return endpoints.ask_all(get_hash)


def comparable_hashes(
    endpoints: ClusterEndpoints, timeout: float | None
) -> dict[int, messages.Hash | None]:
    """Return the checksum of each replica by id, or None for one that does not answer. Checksums
    can be compared only at the same revision, so wait briefly until two replicas are at the same
    one. Stop waiting if clients are writing."""
    hashes: dict[int, messages.Hash | None] = {}
    newest = set()

    def is_final() -> bool:
        hashes.update(get_hashes(endpoints, timeout=timeout))
        revisions = [one.revision for one in hashes.values() if one is not None]
        newest.add(max(revisions, default=0))
        return len(revisions) < 2 or len(set(revisions)) < len(revisions) or len(newest) > 1

    wait_until(is_final, min(timeout or inf, CATCH_UP_SECONDS), poll=0.2)
    return hashes


def _wait_for_listener(endpoints: ClusterEndpoints, replica: AnyReplica, deadline: float) -> bool:
    """Return whether a replica listens; wait for it while it is starting."""
    if isinstance(replica, AdminEndpoint):
        return not replica.is_unreachable
    wait_until(
        lambda: is_listening(replica) or not is_starting(endpoints.folder, replica),
        deadline - monotonic(),
    )
    return is_listening(replica)
