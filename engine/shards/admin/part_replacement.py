"""Replacement of a lost group or shard controller (a *part* of a sharded store) by new replicas, on
this machine or on several hosts.

On this machine, the part's old files are moved to a subfolder `former-TIME`. They stay inside the
part's folder because that may be a volume of its own. On hosts, the new replicas get new IDs, so
the old data stays where it is.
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
from engine.kv.admin.supervisor_record import remove_record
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
"""Pattern for the names of the files that belong to one group or to the controller. Its folder may
contain other files too, since the folder of group 1 is also that of the whole store."""


class Replacement:
    """Context manager for replacing lost groups, or the lost shard controller, by new replicas.
    `lost` has their numbers.

    For a store on this machine, entering starts the intact groups and controller if they are
    stopped, and leaving stops them again. `replica_count` is the number of new replicas on this
    machine, and `addresses` are their addresses in a store on several hosts. By default both are
    taken from the old replicas.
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
        """Return whether any group or the controller was running on this machine before the
        replacement began."""
        return bool(self._was_up)

    def _path(self, part: int) -> str:
        return part_folder(self._store.location, part)

    def _start_stopped_parts(self) -> None:
        """Start each stopped group, and the controller, if its folder is intact. Those that the
        operator has named as lost are started too if a majority of their replicas has data, since
        their answers show whether they really are lost."""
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
        """Check that a group or controller for which no leader was found is really lost. Raises
        RefusedError if it still runs from a moved folder, or if enough of its replicas answer to
        elect a leader."""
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
        """Return instructions for the operator on how to make an intact group or controller count
        as lost, so that it can be replaced."""
        if not self.is_local:
            return "stop all its replicas"
        file = os.path.join(self._path(part), "cluster.json")
        return (
            f"run `engine shards down --cluster {quote_path(self._store.location)}`, rename {file}"
        )

    def _check_sockets(self, part: int) -> None:
        """Raise RefusedError if replicas of a group or of the controller are still running although
        their folder was moved or deleted."""
        sockets = list_parts(self._store.location).get(part, Part(NEW)).sockets
        if not sockets:
            return
        for name in glob.glob("*.admin", root_dir=sockets):
            if has_listener(address := f"ipc://{sockets}/{name}"):
                with AdminClient(address) as client:
                    pid = client.status().pid
                raise RefusedError(
                    f"{part_name(part).capitalize()} still runs outside {self._path(part)}: put "
                    f"its folder back, or stop the parent of process {pid}."
                )

    @contextmanager
    def new_parts(self, old_counts: Mapping[int, int], term: int) -> Iterator[dict[int, NewPart]]:
        """Create new replicas for each lost group or controller, and yield them by its number.
        `old_counts` has the number of replicas that each had before.

        The `with` block must write and finish the snapshots from which the new replicas start.
        After the block, the store accepts only the new replicas.
        """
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
            statuses = store.group_statuses(self._lost)
            store.file = stack.enter_context(new_group(store.file, part, self._addresses, statuses))
            return stack.enter_context(InitialSnapshot(store.file, part, FIRST_ENTRY, term))
        create_directory(path)
        if is_running(path):
            stop_cluster(path)
        stack.enter_context(lock_directory(path))
        remove_record(path)
        self._set_aside(path)
        count = self._replica_count or old_count
        cluster = stack.enter_context(NewCluster(path, count, FIRST_ENTRY, term))
        mark_as_sharded(path)
        return cluster

    def _set_aside(self, path: str) -> None:
        """Move the old files of a group or of the controller into a new subfolder `former-TIME` of
        `path`. Raises OSError."""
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
