"""Control of a running local cluster: status of its replicas, and its supervisor process."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError
from engine.kv.admin.supervisor_record import remove_record
from engine.kv.cluster_config import SHUTDOWN_SECONDS, ReplicaInfo, load_cluster, lock_directory
from engine.kv.messages import VERSION_PREFIX
from engine.kv.socket_directory import has_listener
from engine.kv.upgrade_rule import PREVIOUS_RELEASE, mixture_error
from engine.replica.client import AdminClient
from engine.terminal import quote_path
from engine.waiting import wait_until

if TYPE_CHECKING:
    from engine.replica.client_messages import Status


def get_statuses(replicas: Sequence[ReplicaInfo], seconds: float = 1.0) -> dict[int, Status]:
    """Return the status of each replica that answers, by `id`."""
    statuses = {}
    for replica in filter(is_listening, replicas):
        try:
            with AdminClient(replica.admin, timeout=seconds) as client:
                statuses[replica.id] = client.status()
        except ConnectionFailed, RefusedError:
            pass
    return statuses


def current_leader(statuses: Mapping[int, Status]) -> int:
    """Return the `id` of the leader of the latest term, or 0 if there is none."""
    leaders = [(status.term, id_) for id_, status in statuses.items() if status.role == "leader"]
    return max(leaders, default=(0, 0))[1]


def version_of(status: Status) -> str | None:
    """Return the version of a replica, or None if its release does not report it."""
    names = [name for name, _ in status.figures if name.startswith(VERSION_PREFIX)]
    return names[0].removeprefix(VERSION_PREFIX) if names else None


def release_of(version: str | None) -> tuple[int, ...]:
    """Return the first two numbers of a version."""
    return tuple(map(int, (version or "0").split(".")[:2]))


def check_releases(statuses: Mapping[int, Status], part: str | None = None) -> None:
    """Raise RefusedError if one of these replicas runs an unsupported release. `part` names their
    group in a sharded store."""
    for number, status in statuses.items():
        if release_of(version_of(status)) < PREVIOUS_RELEASE:
            raise mixture_error(f"Replica {number} of {part}" if part else f"Replica {number}")


def is_listening(replica: ReplicaInfo) -> bool:
    """Return whether a process listens at the admin socket of a replica."""
    return has_listener(replica.admin)


def is_starting(folder: str, replica: ReplicaInfo) -> bool:
    """Return whether the supervisor of `folder` is running a process for this replica, whether or
    not that process listens yet."""
    return bool(replica_pid(folder, replica.client))


def replica_pid(folder: str, client: str) -> int:
    """Return the pid of the replica that serves the client endpoint `client`, or 0 if the
    supervisor of `folder` is not running such a replica."""
    import psutil

    try:
        children = psutil.Process(supervisor_pid(folder) or -1).children()
    except psutil.Error, ValueError, EngineError:
        return 0  # the cluster is not up
    for child in children:
        try:
            if client in child.cmdline():
                return int(child.pid)
        except psutil.Error:
            continue  # the process has just exited
    return 0


# --- supervisor process ---------------------------------------------------------------------------


def refuse_if_up(folder: str, verb: str) -> None:
    """Raise RefusedError if a supervisor is running the replicas of a cluster folder.

    `verb` is the command that the error message suggests: "kv" or "raft".
    """
    try:
        pid, replicas = supervisor_pid(folder), load_cluster(folder)
    except EngineError:
        return
    if pid and any(is_listening(one) or is_starting(folder, one) for one in replicas):
        name = "group" if verb == "raft" else "store"
        raise RefusedError(
            f"The {name} is up already, so {folder} is in use by process {pid}: to start it again, "
            f"first run `engine {verb} down --cluster {quote_path(folder)}`."
        )


def stop_cluster(folder: str) -> int:
    """Stop the cluster in a folder, wait for its supervisor to exit, and return its pid. Raises
    NotFoundError if the cluster is not up."""
    pids = stop_clusters([folder])
    if not pids:
        raise NotFoundError(f"No store is up in {folder}.")
    return pids[0]


def stop_clusters(folders: Iterable[str]) -> list[int]:
    """Stop the clusters that are up in these folders, and return the pids of their supervisors. All
    are signalled before any is waited for, since a stopping Redis gateway may still have to send
    confirmations to the other groups."""
    pids = {}
    for folder in folders:
        remove_record(folder)  # also of a supervisor that has died, which would be restarted
        if os.path.exists(os.path.join(folder, "lock")) and (pid := supervisor_pid(folder)):
            pids[folder] = pid
    for pid in pids.values():
        _send_signal(pid, signal.SIGTERM)
    for folder, pid in pids.items():
        _wait_for_supervisor(folder, pid)
        remove_record(folder)  # it may have been written again before the signal arrived
    return list(pids.values())


def _wait_for_supervisor(folder: str, pid: int) -> None:
    def has_exited() -> bool:
        # A supervisor releases its lock before it exits, so check the process too.
        return supervisor_pid(folder) != pid and not _is_alive(pid)

    if not wait_until(has_exited, 2 * SHUTDOWN_SECONDS, poll=0.02):
        raise RefusedError(f"Process {pid} supervises {folder} and does not stop.")


def reload_cluster(folder: str) -> None:
    """Make the supervisor read `cluster.json` again, if the cluster is up."""
    if pid := supervisor_pid(folder):
        _send_signal(pid, signal.SIGHUP)


def supervisor_pid(folder: str) -> int:
    """Return the pid of the cluster's supervisor, or 0 if the cluster is not up. Raises
    NotFoundError, RefusedError or UsageError."""
    if not os.path.isdir(folder):
        raise NotFoundError(f"The folder {folder} does not exist.")
    try:
        lock_directory(folder).close()
    except RefusedError:
        pass
    else:
        return 0
    with open(os.path.join(folder, "lock"), encoding="ascii", errors="replace") as file:
        text = file.readline(32).strip()
    if not text.isdecimal():
        raise RefusedError(f"{folder}/lock does not contain a process id: try again.")
    return int(text)


def _is_alive(pid: int) -> bool:
    """Return whether a process is running. A zombie process counts as not running."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def _send_signal(pid: int, number: int) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass  # the process has just exited
