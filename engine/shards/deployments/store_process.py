"""Processes of a sharded store on this machine: one `engine kv up` for each of its folders."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from engine.errors import ConnectionFailed
from engine.kv.admin.cluster_control import is_listening, stop_cluster, supervisor_pid
from engine.kv.admin.supervisor import replica_environment
from engine.kv.cluster_config import SHUTDOWN_SECONDS, check_copy, create_directory, read_cluster
from engine.shards.deployments.store_folders import has_cluster
from engine.waiting import Deadline

if TYPE_CHECKING:
    import subprocess


def is_running(path: str) -> bool:
    """Return whether a supervisor runs in a folder, which may be missing."""
    return os.path.exists(os.path.join(path, "lock")) and bool(supervisor_pid(path))


def _is_up(folder: str) -> bool:
    """Return whether a store is up. An interrupted command may have left it while it starts or
    stops, which is waited for. Raises ConnectionFailed if only its supervisor runs."""
    deadline = Deadline(SHUTDOWN_SECONDS)
    while is_running(folder):
        if has_cluster(folder) and any(map(is_listening, read_cluster(folder)[0])):
            return True
        if not deadline.wait():
            raise ConnectionFailed(
                f"The supervisor of {folder} runs, but none of its replicas: see the logs there, "
                f"and stop it with `engine kv down --cluster {folder}`."
            )
    return False


class StoreProcess:
    """`engine kv up` for one of the folders, unless the store is up already. With `parent` the
    store stops when this process exits."""

    def __init__(self, folder: str, replica_count: int, flags: Sequence[str], parent: int) -> None:
        import subprocess

        self.folder, self._is_detached = folder, not parent
        self._process: subprocess.Popen[bytes] | None = None
        self.replicas: list[dict[str, Any]] = []
        """Replicas as `engine kv up --json` prints them, once the store serves."""
        create_directory(folder)
        if _is_up(folder):
            return
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", "up", "--json", "--only"]
        command += ["--dir", folder, *flags]
        if not has_cluster(folder):
            command += ["--replicas", str(replica_count)]
        command += ["--parent", str(parent)] if parent else ["--detach"]
        with open(os.path.join(folder, "up.log"), "ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=replica_environment(),
            )

    def wait_until_serving(self, name: str = "The store") -> None:
        """Wait until the store serves. Raises ConnectionFailed with the reason if it does not."""
        if self._process is None:
            return
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        result: dict[str, Any] = json.loads(line) if line.strip() else {}
        if "replicas" not in result:
            self._process.wait()
            if _is_up(self.folder):  # an interrupted command has started it at the same time
                self._process = None
                return
            reason = result.get("error") or f"see {self.folder}/up.log"
            raise ConnectionFailed(f"{name} in {self.folder} did not start: {reason}")
        self.replicas = result["replicas"]

    def addresses(self, kind: str) -> list[str]:
        """Return the addresses of the replicas for "redis" clients or for "health" probes."""
        return [replica[kind] for replica in self.replicas if kind in replica]

    @property
    def has_ended(self) -> bool:
        """Return whether this process started the store and it has exited since."""
        return self._process is not None and self._process.poll() is not None

    def stop(self) -> None:
        """Stop the store if this process has started it."""
        if self._process is None:
            return
        if not self._is_detached:
            self._process.terminate()
        self._process.wait()  # a detached store can be stopped once it serves
        if self._is_detached and supervisor_pid(self.folder):
            stop_cluster(self.folder)


def start_stores(
    folders: Mapping[str, int], flags: Mapping[str, Sequence[str]] | None = None, parent: int = 0
) -> list[StoreProcess]:
    """Start the stores in these folders, with the number of replicas of new ones, and wait until
    all serve. `flags` has further flags of `engine kv up` by folder. Raises EngineError."""
    for folder in folders:
        check_copy(folder)
    flags = flags or {}
    processes = [
        StoreProcess(folder, count, flags.get(folder, ()), parent)
        for folder, count in folders.items()
    ]
    try:
        for process in processes:
            process.wait_until_serving()
    except BaseException:
        for process in processes:
            process.stop()
        raise
    return processes
