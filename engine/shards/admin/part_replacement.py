"""Replacement of lost parts of a sharded store by new replicas, on this machine or on hosts.

The old files of a part on this machine are moved to `former-TIME` in its folder, which may be a
volume of its own. On hosts the new replicas have other ids, so the old data stays where it is.
"""

from __future__ import annotations

import glob
import os
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.kv.admin.backup import NewCluster
from engine.kv.admin.cluster_control import stop_cluster
from engine.kv.admin.force_new_cluster import has_intact_majority
from engine.kv.cluster_config import (
    SHARDED,
    create_directory,
    lock_directory,
    mark_as_sharded,
    unusable_directory_error,
    wait_for_old_replicas,
)
from engine.kv.cluster_file import HostAddress
from engine.kv.hosts.folders import new_group, update_cluster
from engine.kv.hosts.initial_data import InitialSnapshot
from engine.kv.part_list import NEW, REMOVED, Part
from engine.kv.socket_directory import has_listener
from engine.kv.store_parts import part_name
from engine.replica.client import AdminClient
from engine.shards.admin.group_records import has_leader
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.first_snapshots import FIRST_ENTRY, NewPart
from engine.shards.deployments.host_deployment import HostDeployment
from engine.shards.deployments.store_folders import (
    folder_problem,
    list_parts,
    misplaced_parts,
    move_back,
    part_folder,
    record_part,
)
from engine.shards.deployments.store_process import StoreProcess, is_running
from engine.storage.files import sync_directory
from engine.terminal import quote_path

_PART_FILE = re.compile(rf"\d+(\.log(\.\d+)?)?|cluster\.json|{SHARDED}")
"""Files of a part. Its folder may have others: that of group 1 is also that of the whole store."""


class Replacement:
    """Replacement of the parts `lost` of a store. It is a context manager, in which the other parts
    of a store on this machine run; those that were stopped before are stopped again at its end.

    The new replicas are at `addresses` on hosts, and `replica_count` in number on this machine; by
    default they are like the old ones.
    """

    def __init__(
        self,
        store: Deployment,
        lost: Collection[int],
        addresses: Sequence[HostAddress] = (),
        replica_count: int = 0,
    ) -> None:
        self._store, self._lost = store, lost
        self._addresses, self._replica_count = addresses, replica_count
        if "://" in store.location:
            raise UsageError(
                "New replicas need the folder of the store or its cluster file: without one, use "
                "`engine shards backup` and `engine shards restore --hosts`."
            )
        self.is_local = not isinstance(store, HostDeployment)
        if addresses and self.is_local:
            raise UsageError(f"The store in {store.location} runs on this machine: omit --hosts.")
        if replica_count and not self.is_local:
            raise UsageError(f"{store.location} has a cluster file: list replicas with --hosts.")
        self._was_up: list[int] = []
        self._exit = ExitStack()
        self.former: list[str] = []
        """Folders on this machine to which old files were moved."""

    def __enter__(self) -> Replacement:
        with ExitStack() as self._exit:
            if self.is_local:
                self._start_stopped_parts()
            self._exit = self._exit.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._exit.close()

    @property
    def store_was_up(self) -> bool:
        """Return whether a part of the store was running on this machine."""
        return bool(self._was_up)

    def _path(self, part: int) -> str:
        return part_folder(self._store.location, part)

    def _start_stopped_parts(self) -> None:
        """Start the parts that are intact, also those that are said to be lost: their answers
        decide whether they are."""
        folder = self._store.location
        create_directory(os.path.join(folder, "shards"))
        self._exit.enter_context(lock_directory(os.path.join(folder, "shards")))
        if misplaced := misplaced_parts(folder):
            raise RefusedError(
                f"Nothing was replaced, since data of {folder} is only in the wrong place: "
                f"{move_back(folder, misplaced)}."
            )
        parts = [n for n, part in list_parts(folder).items() if part.state not in (NEW, REMOVED)]
        self._was_up = [part for part in parts if is_running(self._path(part))]
        started = {}
        for part in parts:
            if folder_problem(folder, part):
                continue
            if part in self._was_up:
                if part not in self._lost or has_leader(self._store, part):
                    continue
                stop_cluster(self._path(part))  # so that its logs can be read
            if part not in self._lost or has_intact_majority(self._path(part)):
                started[part] = self._start(part, stays_up=part in self._was_up)
        for part, process in started.items():
            try:
                process.wait_until_serving(part_name(part).capitalize())
            except ConnectionFailed:
                if part in self._lost:
                    raise

    def _start(self, part: int, *, stays_up: bool) -> StoreProcess:
        process = StoreProcess(self._path(part), 0, (), 0 if stays_up else os.getpid())
        if not stays_up:
            self._exit.callback(process.stop)
        return process

    def check_is_lost(self, part: int) -> None:
        """Raise RefusedError if a part without a known leader may have one, or can elect one."""
        if self.is_local and not is_running(self._path(part)):
            self._check_sockets(part)
        if self._store.known_problem(part):
            return
        admin = self._store.admin(part)
        intact = [status for status in admin.statuses().values() if not status.lost]
        if 2 * len(intact) > len(admin.replicas):
            raise RefusedError(
                f"{part_name(part).capitalize()} has no leader, but is not lost: {len(intact)} of "
                f"its {len(admin.replicas)} replicas answer, so check the network between them."
            )

    def how_to_give_up(self, part: int) -> str:
        """Return the steps after which an intact part counts as lost."""
        if not self.is_local:
            return "stop all its replicas"
        file = os.path.join(self._path(part), "cluster.json")
        return (
            f"run `engine shards down --cluster {quote_path(self._store.location)}`, rename {file}"
        )

    def _check_sockets(self, part: int) -> None:
        """Raise RefusedError if a part runs although its folder was moved or deleted."""
        sockets = list_parts(self._store.location).get(part, Part(NEW)).sockets
        for name in glob.glob("*.admin", root_dir=sockets) if sockets else ():
            if has_listener(address := f"ipc://{sockets}/{name}"):
                with AdminClient(address) as client:
                    pid = client.status().pid
                raise RefusedError(
                    f"{part_name(part).capitalize()} still runs outside {self._path(part)}: put "
                    f"its folder back, or stop the parent of process {pid}."
                )

    @contextmanager
    def new_parts(self, old_counts: Mapping[int, int], term: int) -> Iterator[dict[int, NewPart]]:
        """Create new replicas for the lost parts, given the number of the old ones. The block
        writes and finishes their snapshots; after it, only they are accepted as these parts."""
        store = self._store
        try:
            with ExitStack() as stack:
                yield {n: self._create(stack, n, old_counts[n], term) for n in self._lost}
        except OSError as error:
            raise unusable_directory_error(store.location, error) from None
        if isinstance(store, HostDeployment):
            update_cluster(store.file)  # with the new replicas of all parts
            return
        for part in self._lost:
            record_part(store.location, part)
            process = self._start(part, stays_up=self.store_was_up)
            process.wait_until_serving(part_name(part).capitalize())

    def _create(self, stack: ExitStack, part: int, old_count: int, term: int) -> NewPart:
        store, path = self._store, self._path(part)
        if isinstance(store, HostDeployment):
            store.file = stack.enter_context(new_group(store.file, part, self._addresses))
            return stack.enter_context(InitialSnapshot(store.file, part, FIRST_ENTRY, term))
        create_directory(path)
        if is_running(path):
            stop_cluster(path)
        stack.enter_context(lock_directory(path))
        self._set_aside(path)
        count = self._replica_count or old_count
        cluster = stack.enter_context(NewCluster(path, count, FIRST_ENTRY, term))
        mark_as_sharded(path)
        return cluster

    def _set_aside(self, path: str) -> None:
        """Move the files of a part into a new folder in its own. Raises OSError."""
        names = sorted(filter(_PART_FILE.fullmatch, os.listdir(path)), reverse=True)
        if not names:
            return
        folders = [os.path.join(path, name) for name in names if name.isdecimal()]
        wait_for_old_replicas(folders)
        former = os.path.join(path, time.strftime("former-%Y%m%d-%H%M%S", time.gmtime()))
        while os.path.lexists(former):
            former += "+"
        os.mkdir(former, 0o700)
        for name in names:  # cluster.json goes before the replicas, so that they are not started
            os.rename(os.path.join(path, name), os.path.join(former, name))
        sync_directory(former)
        sync_directory(path)
        self.former.append(former)
