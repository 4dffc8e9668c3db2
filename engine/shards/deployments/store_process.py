"""Processes of a sharded store on this machine: one `engine kv up` for each of its folders."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import starmap
from time import monotonic
from typing import Any

from engine.errors import ConnectionFailed
from engine.kv.admin.cluster_control import is_listening, replica_pid, supervisor_pid
from engine.kv.admin.startup_progress import ReplicaProgress, StartupProgress
from engine.kv.admin.supervisor_process import SupervisorProcess
from engine.kv.admin.supervisor_record import remove_record
from engine.kv.cluster_config import SHUTDOWN_SECONDS, check_copy, read_cluster
from engine.shards.deployments.store_folders import has_cluster
from engine.terminal import quote_path
from engine.waiting import Deadline


def is_running(path: str) -> bool:
    """Return whether a store's supervisor is running in a folder; False if the folder does not
    exist."""
    return os.path.exists(os.path.join(path, "lock")) and bool(supervisor_pid(path))


def _is_up(folder: str) -> bool:
    """Return whether the store in a folder is running. If it is just starting or stopping, as after
    an interrupted command, wait for the outcome. Raises ConnectionFailed if its supervisor runs but
    none of its replicas does."""
    deadline, progress = Deadline(SHUTDOWN_SECONDS), StartupProgress(monotonic())
    while is_running(folder):
        replicas = read_cluster(folder)[0] if has_cluster(folder) else []
        if any(map(is_listening, replicas)):
            return True
        pids = {one.id: pid for one in replicas if (pid := replica_pid(folder, one.client))}
        if progress.update(monotonic(), starmap(ReplicaProgress.of_process, pids.items())):
            deadline.renew()
        if not deadline.wait():
            raise ConnectionFailed(
                f"The supervisor of {folder} runs, but none of its replicas: see the logs there, "
                f"and stop it with `engine kv down --cluster {quote_path(folder)}`."
            )
    return False


class StoreProcess:
    """`engine kv up` process that runs one group or the shard controller. No process is started if
    the folder's store is running already. If `parent` is a pid, the store stops when that process
    exits."""

    def __init__(self, folder: str, replica_count: int, flags: Sequence[str], parent: int) -> None:
        self.folder = folder
        self._supervisor: SupervisorProcess | None = None
        self.replicas: list[dict[str, Any]] = []
        """Replicas as `engine kv up --json` prints them, once the store serves."""
        if _is_up(folder):
            return
        arguments = ["kv", "up", "--json", "--only", "--restartable", "--dir", folder, *flags]
        arguments += [] if has_cluster(folder) else ["--replicas", str(replica_count)]
        arguments += ["--parent", str(parent)] if parent else []
        self._supervisor = SupervisorProcess(arguments, folder, new_session=not parent)

    def wait_until_serving(self, name: str = "The store") -> None:
        """Wait until the store serves. Raises ConnectionFailed with the reason if it does not."""
        if self._supervisor is None:
            return
        report = self._supervisor.read_report()
        self.replicas = report.get("replicas", [])
        if not self.replicas:
            self._supervisor = None
            if not _is_up(self.folder):  # an interrupted command may have started it meanwhile
                remove_record(self.folder)
                reason = report.get("error") or f"see {self.folder}/up.log"
                raise ConnectionFailed(f"{name} in {self.folder} did not start: {reason}")

    def addresses(self, kind: str) -> list[str]:
        """Return the addresses of the replicas for "redis" clients or for "health" probes."""
        return [replica[kind] for replica in self.replicas if kind in replica]

    @property
    def was_up(self) -> bool:
        """Return whether the store was started by another process, rather than by this object."""
        return self._supervisor is None

    def terminate(self) -> None:
        """Begin to stop the store if this process has started it."""
        if self._supervisor is not None:
            remove_record(self.folder)
            self._supervisor.process.terminate()

    def wait(self) -> None:
        """Wait until the store has stopped if this process has started it."""
        if self._supervisor is not None:
            self._supervisor.process.wait()

    def stop(self) -> None:
        """Stop the store if this process has started it."""
        self.terminate()
        self.wait()


def start_stores(folders: Sequence[str], replica_count: int, flags: Sequence[str] = ()) -> None:
    """Start the stores in these folders, new ones with `replica_count` replicas, and wait until all
    serve. `flags` are further flags of `engine kv up`. Raises EngineError."""
    for folder in folders:
        check_copy(folder)
    processes = [StoreProcess(folder, replica_count, flags, parent=0) for folder in folders]
    try:
        for process in processes:
            process.wait_until_serving()
    except BaseException:
        for process in processes:
            process.stop()
        raise
