"""Supervisor of a local cluster: starts its replicas, and restarts those that exit.

The supervisor and the replicas use the cluster's folder as their working directory and open files
by relative names, so the folder may be moved while the cluster is up.
"""

from __future__ import annotations

import os
import select
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from time import monotonic
from typing import IO, TYPE_CHECKING

from engine.errors import EngineError, NotFoundError, RefusedError
from engine.kv.admin.log_rotation import SUPERVISOR_LOG, rotate_if_large
from engine.kv.admin.supervisor_record import FAILING, RESTARTING, RUNNING, STOPPED, ChildRecord
from engine.kv.cluster_config import (
    SHUTDOWN_SECONDS,
    ReplicaInfo,
    address_overrides,
    create_directory,
    is_marked_as_sharded,
    load_cluster,
    lock_directory,
    lost_data,
    open_or_create,
)
from engine.permissions import open_private
from engine.runtime.stderr_log import log_error, log_info, log_warning
from engine.runtime.system import pidfd_open
from engine.runtime.systemd import without_systemd
from engine.storage.files import is_disk_full
from engine.terminal import quote_path

if TYPE_CHECKING:
    import subprocess

RESTART_DELAYS = (0.0, 0.2, 1.0, 5.0)
"""Delays before a replica is restarted, by the number of its exits within the last minute."""
CHECK_SECONDS = 1.0
"""Longest time between two checks of the replicas and the folder."""
SETTLED_SECONDS = 10.0
"""Time for which a process must run before its start counts as successful."""
FAILED_STARTS_MAX = 2
"""A process counts as failing if more than this many starts in a row have failed."""


class SupervisedReplica:
    """Supervisor's record of one replica: its current process, when to start the next one, and how
    the previous one exited."""

    def __init__(self) -> None:
        self.process: subprocess.Popen[bytes] | None = None
        self.start_at: float | None = 0.0
        """Time of the next start; None while the process runs, or if it must stay down."""
        self.exit_times: list[float] = []
        self.log_offset = 0
        """Position in the log file at which the messages of this process begin."""
        self.exit_code = 0
        self.last_error = ""
        self.reason = ""
        """Description of the last exit, or of the last failure to start."""
        self.started_at = 0.0
        self.failed_starts = 0

    @property
    def pid(self) -> int:
        """Return the process id, or 0 if the replica does not run."""
        return self.process.pid if self.process is not None else 0

    @property
    def has_stopped(self) -> bool:
        """Return whether the replica has exited and will not be restarted."""
        return self.process is None and self.start_at is None

    def record_end(self, reason: str, now: float) -> None:
        """Record that the process has exited, or could not be started."""
        self.reason = reason
        is_early = now - self.started_at < SETTLED_SECONDS
        self.failed_starts = self.failed_starts + 1 if is_early else 0

    def as_record(self, now: float) -> ChildRecord:
        if self.has_stopped:
            state = STOPPED
        elif not self.reason or (self.pid and now - self.started_at >= SETTLED_SECONDS):
            state = RUNNING
        else:
            state = FAILING if self.failed_starts > FAILED_STARTS_MAX else RESTARTING
        return ChildRecord(state, self.pid, self.reason)

    def schedule_restart(self, now: float) -> None:
        """Schedule the next start, with a longer delay after repeated exits."""
        recent = [at for at in self.exit_times if at > now - 60]
        self.exit_times = [*recent, now]
        self.start_at = now + RESTART_DELAYS[min(len(recent), 3)]


class ChildSupervisor(ABC):
    """Base class of supervisors. It starts a process for each replica in `children`, and with
    `restart` starts it again whenever it exits."""

    def __init__(self, numbers: Collection[int], *, restart: bool = True) -> None:
        self.children = {number: SupervisedReplica() for number in numbers}
        self.restart = restart
        self._stopping: dict[subprocess.Popen[bytes], float] = {}
        """Processes that have got SIGTERM, with the time at which they are killed."""
        self._environment = replica_environment()

    @abstractmethod
    def _spawn(self, number: int, child: SupervisedReplica) -> subprocess.Popen[bytes]:
        """Start the process of a replica. Raises OSError or EngineError."""

    def _last_error(self, number: int, child: SupervisedReplica) -> str:
        """Return the error message with which a replica has exited. Return "" if replicas write to
        the supervisor's own log, where the message is already visible."""
        return ""

    def _name(self, number: int) -> str:
        return f"replica {number}"

    def _on_refusal(self, child: SupervisedReplica, now: float) -> None:
        """Handle a replica that has exited with the code of RefusedError: do not restart it, since
        it would fail in the same way."""
        child.start_at = None

    def check(self) -> float:
        """Start the replicas that are due and return the seconds until the next check."""
        now = monotonic()
        for process, kill_at in list(self._stopping.items()):
            if process.poll() is not None:
                del self._stopping[process]
            elif now >= kill_at:  # it would keep its ports
                process.kill()
        for number, child in self.children.items():
            if child.process is not None and child.process.poll() is not None:
                self._on_exit(number, child, now)
            if child.start_at is not None and child.start_at <= now:
                self._start(number, child, now)
        starts = [child.start_at for child in self.children.values() if child.start_at is not None]
        return min([CHECK_SECONDS, *[start_at - now for start_at in starts]])

    def child_records(self) -> dict[int, ChildRecord]:
        """Return the state of each supervised process."""
        now = monotonic()
        return {number: child.as_record(now) for number, child in self.children.items()}

    def _keep_children(self, numbers: Collection[int]) -> None:
        """Supervise exactly the replicas with these ids: stop all others, and schedule the start of
        new ones."""
        for number in self.children.keys() - set(numbers):
            process = self.children.pop(number).process
            if process is not None:
                process.terminate()
                self._stopping[process] = monotonic() + SHUTDOWN_SECONDS
        for number in numbers:
            self.children.setdefault(number, SupervisedReplica())

    def _on_exit(self, number: int, child: SupervisedReplica, now: float) -> None:
        assert child.process is not None
        exit_code, child.process = child.process.returncode, None
        child.exit_code, child.last_error = exit_code, self._last_error(number, child)
        reason = f"signal {-exit_code}" if exit_code < 0 else f"code {exit_code}"
        detail = f": {child.last_error}" if exit_code > 0 and child.last_error else ""
        log = log_error if exit_code else log_warning
        log(f"{self._name(number)} ended with {reason}{detail}")
        child.record_end(f"ended with {reason}{detail}", now)
        if exit_code == RefusedError.exit_code:
            self._on_refusal(child, now)
        elif self.restart:
            child.schedule_restart(now)

    def _start(self, number: int, child: SupervisedReplica, now: float) -> None:
        """Start a replica. If the system lacks resources, the start is retried later."""
        child.started_at = now
        try:
            child.process, child.start_at = self._spawn(number, child), None
            if child.exit_times:
                log_info(f"{self._name(number)} restarted (pid {child.pid})")
        except (OSError, EngineError) as error:
            detail = getattr(error, "strerror", None) or str(error)
            if detail != child.last_error:
                self._log_failed_start(number, detail)
            child.last_error = detail
            child.record_end(f"cannot be started: {detail}", now)
            child.schedule_restart(now)

    def _log_failed_start(self, number: int, detail: str) -> None:
        log_error(f"{self._name(number)} cannot be started and is retried: {detail}")

    def _watched_pids(self) -> list[int]:
        """Return the processes whose exit ends a `wait`."""
        return [child.pid for child in self.children.values() if child.pid]

    def wait(self, seconds: float, wakeup_fd: int) -> None:
        """Wait until a replica exits, `wakeup_fd` is readable, or the time has passed."""
        poll = select.poll()
        poll.register(wakeup_fd, select.POLLIN)
        fds = []
        for pid in self._watched_pids():
            try:
                fds.append(pidfd_open(pid))
            except OSError:
                seconds = min(seconds, 0.2)
        for fd in fds:
            poll.register(fd, select.POLLIN)
        poll.poll(max(0, int(seconds * 1000) + 1))
        for fd in fds:
            os.close(fd)

    def stop_children(self) -> None:
        """Stop all replicas and wait for them."""
        import subprocess

        self._keep_children(())
        for process, kill_at in self._stopping.items():
            try:
                process.wait(max(0.0, kill_at - monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


class ReplicaSupervisor(ChildSupervisor):
    """Supervisor of the replicas in a folder. As a context manager it changes to that folder, and
    stops all replicas at the end."""

    def __init__(
        self,
        folder: str,
        replica_count: int,
        flags: Sequence[str] = (),
        *,
        restart: bool = True,
        redis_address_of: Callable[[ReplicaInfo], str] | None = None,
        redis_flags_of: Callable[[ReplicaInfo], list[str]] = lambda _: [],
        health_address_of: Callable[[ReplicaInfo], str] | None = None,
    ) -> None:
        """Lock the folder and read or create the cluster.

        `redis_address_of` returns a replica's address for Redis clients, and `health_address_of`
        its address for HTTP probes; each is called when the replica is first started.
        `redis_flags_of` returns the Redis flags that differ between replicas. Paths in `flags` must
        be absolute. Raises RefusedError if another process has locked the folder, or another
        EngineError.
        """
        create_directory(folder)
        self._lock = lock_directory(folder)
        try:
            self.replicas, self._sockets = open_or_create(folder, replica_count)
        except BaseException:
            self._lock.close()
            raise
        super().__init__([replica.id for replica in self.replicas], restart=restart)
        self.folder = self._path = folder
        self._flags = tuple(flags)
        self._redis_address_of, self._redis_flags_of = redis_address_of, redis_flags_of
        self.redis_addresses: dict[int, str] = {}
        """Addresses for Redis clients by replica id; they do not change while the cluster is up."""
        self._health_address_of = health_address_of
        self.health_addresses: dict[int, str] = {}
        self._previous_directory = "/"

    def __enter__(self) -> ReplicaSupervisor:
        with suppress(FileNotFoundError):  # the working directory was removed
            self._previous_directory = os.getcwd()
        os.chdir(self.folder)
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
        with suppress(OSError):  # it may have been removed meanwhile
            os.chdir(self._previous_directory)

    def close(self) -> None:
        """Stop all replicas and wait for them."""
        self.stop_children()
        self._sockets.remove()
        self._lock.close()

    def pid(self, replica: ReplicaInfo) -> int:
        """Return the process id of a replica, or 0 if it does not run."""
        return self.children[replica.id].pid

    def reload_cluster(self) -> None:
        """Read `cluster.json` again: stop removed replicas, and schedule the start of new ones."""
        try:
            replicas = {replica.id: replica for replica in load_cluster(".")}
        except EngineError as error:
            log_error(f"the set of replicas is unchanged: {error}")
            return
        self._keep_children(replicas)
        self.replicas = list(replicas.values())

    def check(self) -> float:
        """Start the replicas that are due and return the seconds until the next check. Raises
        NotFoundError if the folder was removed."""
        self._path = self._current_path()
        seconds = super().check()
        rotate_if_large(SUPERVISOR_LOG)
        for number, child in self.children.items():
            if rotate_if_large(f"{number}.log"):
                child.log_offset = 0
        return seconds

    def _current_path(self) -> str:
        """Return the current path of the folder. Raises NotFoundError if it was removed."""
        try:
            return os.getcwd()
        except FileNotFoundError:
            raise NotFoundError(
                f"{self.folder} was removed while the store was up, so its replicas were stopped: "
                "`engine kv restore` creates a new store from a backup."
            ) from None

    def reserve_ports(self, replica: ReplicaInfo) -> None:
        """Reserve a replica's TCP ports for Redis clients and HTTP probes, unless they are reserved
        already. Raises EngineError."""
        if self._redis_address_of is not None and replica.id not in self.redis_addresses:
            self.redis_addresses[replica.id] = self._redis_address_of(replica)
        if self._health_address_of is not None and replica.id not in self.health_addresses:
            self.health_addresses[replica.id] = self._health_address_of(replica)

    def _spawn(self, number: int, child: SupervisedReplica) -> subprocess.Popen[bytes]:
        import subprocess

        replica = next(replica for replica in self.replicas if replica.id == number)
        if loss := data_loss(self._path, replica):
            raise RefusedError(f"{loss}: put it back, or {replace_advice(self._path, number)}.")
        self.reserve_ports(replica)
        self._sockets.ensure_exists()
        command = self._command(replica, self._path)
        with open_log(f"{number}.log") as log:
            child.log_offset = log.tell()
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment
            )

    def _last_error(self, number: int, child: SupervisedReplica) -> str:
        return last_error_message(f"{number}.log", child.log_offset)

    def _log_failed_start(self, number: int, detail: str) -> None:
        """Log the failure, also in the replica's own log, to which `status` refers."""
        super()._log_failed_start(number, detail)
        with suppress(OSError), open_log(f"{number}.log") as log:
            log.write(f"engine: not started: {detail}\n".encode(errors="replace"))

    def _command(self, replica: ReplicaInfo, path: str) -> list[str]:
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", "serve"]
        command += ["--dir", os.path.join(path, str(replica.id))]
        if replica.founder:
            founders = [
                f"{founder.member}={founder.original_peers}"
                for founder in self.replicas
                if founder.founder
            ]
            command += ["--initial", ",".join(founders)]
        command += ["--listen", replica.peers, "--clients", replica.client]
        command += ["--admin", replica.admin, "--parent", str(os.getpid()), *self._flags]
        for old, new in address_overrides(".", self.replicas):
            command += ["--via", f"{old}={new}"]
        if replica.id in self.redis_addresses:
            command += ["--redis", self.redis_addresses[replica.id], *self._redis_flags_of(replica)]
        if replica.id in self.health_addresses:
            command += ["--health", self.health_addresses[replica.id]]
        return command


def data_loss(folder: str, replica: ReplicaInfo) -> str:
    """Return the loss of data that keeps a replica of the cluster in `folder` from being started,
    or "". A replica of a sharded store needs its own log too, since it would otherwise start as an
    empty store, or as a member of another group."""
    path = os.path.join(folder, str(replica.id))
    if is_marked_as_sharded(folder) or not os.path.lexists(os.path.join(path, "member")):
        return lost_data(replica._replace(folder=path))
    return ""


def replace_advice(folder: str, number: int) -> str:
    """Return the advice to replace a replica of the cluster in `folder`."""
    if os.path.isdir(os.path.join(folder, "shards")):
        return f"run `engine kv member replace {number:d} --group 1 --cluster {quote_path(folder)}`"
    return f"run `engine kv member replace {number:d} --cluster {quote_path(folder)}`"


def replica_environment() -> dict[str, str]:
    """Return the environment for replicas. They run in another working directory, so relative paths
    are made absolute."""
    variables = without_systemd(os.environ)
    if variables.get("PYTHONPATH"):
        paths = variables["PYTHONPATH"].split(os.pathsep)
        variables["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths))
    if variables.get("ENGINE_KEYS"):
        variables["ENGINE_KEYS"] = os.path.abspath(variables["ENGINE_KEYS"])
    return variables


def open_log(path: str) -> IO[bytes]:
    """Open a private log file for appending, or /dev/null if the disk is too full to create one.
    Raises OSError."""
    rotate_if_large(path)
    try:
        return open(path, "ab", opener=open_private)
    except OSError as error:
        if not is_disk_full(error):
            raise
        return open(os.devnull, "ab")


def last_error_message(path: str, offset: int) -> str:
    """Return the last `engine: …` message after a position in a log file, without the prefix, or
    ""."""
    try:
        with open(path, "rb") as log:
            log.seek(max(offset, log.seek(0, os.SEEK_END) - (1 << 16)))
            lines = log.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    messages = [line for line in lines if line.startswith("engine: ")]
    return messages[-1].removeprefix("engine: ") if messages else ""
