"""The snapshot with which the founders of a group begin, written into their hosts' folders."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing

from engine.closeable import Closeable
from engine.kv.cluster_file import ClusterFile
from engine.kv.hosts.data import founding_configuration
from engine.kv.hosts.folders import host_folders, initial_folder
from engine.replica.config import GROUP
from engine.storage.files import sync_directory, unlink_if_exists
from engine.storage.filesystem import LocalDirectory
from engine.storage.snapshots import SnapshotStore, SnapshotWriter


class InitialSnapshot(Closeable):
    """Writes the snapshot with which a new group starts into the host folder of each of its
    replicas. The snapshot ends with entry `last` of `term`. `part` selects a group or the
    controller of a sharded store, and is None otherwise.

    Call `write` for each chunk, then `finish`. It is a context manager, and all methods may raise
    DiskFull or OSError.
    """

    def __init__(self, cluster: ClusterFile, part: int | None, last: int, term: int) -> None:
        self.replicas = cluster.replicas_of(part)
        self._writers: list[SnapshotWriter] = []
        folders, config = host_folders(cluster), founding_configuration(self.replicas)
        with ExitStack() as resources:
            for replica in self.replicas:
                path = initial_folder(folders[replica.id], replica)
                unlink_if_exists(path)
                os.mkdir(path, 0o700)
                sync_directory(os.path.dirname(path))
                directory = resources.enter_context(closing(LocalDirectory(path)))
                self._writers.append(SnapshotStore(directory, GROUP).writer(last, term, config))
            self._resources = resources.pop_all()

    def write(self, chunk: bytes) -> None:
        """Append a chunk."""
        for writer in self._writers:
            writer.write(chunk)

    def finish(self) -> None:
        """Complete the snapshot of each replica."""
        for writer in self._writers:
            writer.finish()

    def close(self) -> None:
        """Close the folders."""
        self._resources.close()
