"""Lifecycle of `engine kv up`: start the replicas, wait for a leader, and supervise them until a
signal arrives."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import closing
from time import monotonic
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.admin.cluster_control import get_statuses
from engine.kv.admin.startup_progress import ReplicaProgress, StartupProgress
from engine.kv.cluster_config import ReplicaInfo
from engine.runtime.health import Health
from engine.runtime.stderr_log import log_info, log_warning
from engine.runtime.system import parent_death_signal
from engine.runtime.systemd import SystemdNotifier

if TYPE_CHECKING:
    from engine.kv.admin.supervisor import ReplicaSupervisor
    from engine.kv.admin.supervisor_record import RecordWriter
    from engine.replica.client_messages import Status

POLL_SECONDS = 0.05
"""Interval of the checks for a leader during startup."""
PROGRESS_CHECK_SECONDS = 1.0
MESSAGE_SECONDS = 5.0
"""Interval of the messages about a slow startup."""


class SignalReceiver:
    """Collects signals to this process while the block runs. `wakeup_fd` becomes readable when one
    arrives."""

    def __init__(self) -> None:
        self.wakeup_fd, self._write_fd = os.pipe()
        for end in (self.wakeup_fd, self._write_fd):
            os.set_blocking(end, False)
        self._received: set[int] = set()

    def __enter__(self) -> SignalReceiver:
        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        self._old_handlers = {number: signal.signal(number, self._on_signal) for number in numbers}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)
        os.close(self.wakeup_fd)
        os.close(self._write_fd)

    def _on_signal(self, number: int, _: object) -> None:
        self._received.add(number)
        try:
            os.write(self._write_fd, b"!")
        except BlockingIOError:
            pass  # the pipe is full, so it is readable

    def pop_received(self) -> set[int]:
        """Return the signals that have arrived since the last call."""
        try:
            # Read first, so that a signal from here on makes it readable again.
            os.read(self.wakeup_fd, 1 << 16)
        except BlockingIOError:
            pass
        received = set(self._received)
        self._received -= received
        return received


def run_until_signal(
    supervisor: ReplicaSupervisor,
    on_leader: Callable[[ReplicaSupervisor], None],
    record: RecordWriter,
) -> None:
    """Run a cluster until SIGINT or SIGTERM, and call `on_leader` once it has a leader. Raises
    EngineError if the startup fails."""
    for replica in supervisor.replicas:
        supervisor.reserve_ports(replica)  # a port in use is fatal only now, not at a restart
    health = Health("waiting for a leader")
    with (
        SignalReceiver() as signals,
        SystemdNotifier(health) as systemd,
        closing(supervisor),  # here, where a further signal cannot interrupt it
        closing(record),
    ):
        start: ClusterStart | None = ClusterStart(supervisor)
        while not (received := signals.pop_received()) & {signal.SIGINT, signal.SIGTERM}:
            if signal.SIGHUP in received:
                supervisor.reload_cluster()
            seconds = supervisor.check()
            record.update(supervisor.child_records())
            if start is not None:
                seconds = POLL_SECONDS
                if start.has_leader():
                    on_leader(supervisor)
                    start = None
                    log_info(f"started: supervisor of {supervisor.folder}, pid {os.getpid()}")
                    systemd.ready()
            if start is None:
                running = sum(1 for child in supervisor.children.values() if child.pid)
                health.report(True, f"{running} of {len(supervisor.children)} replicas run")
            supervisor.wait(seconds, signals.wakeup_fd)
        # The death of a parent with threads raises the signal again, which would change the exit
        # code.
        parent_death_signal(0)
        systemd.stopping()
        log_info("stopping: the supervisor has received a signal")


class ClusterStart:
    """Startup of a cluster, until one of its replicas is the leader."""

    def __init__(self, supervisor: ReplicaSupervisor) -> None:
        self._supervisor = supervisor
        self._progress = StartupProgress(monotonic())
        self._next_check_at = monotonic() + PROGRESS_CHECK_SECONDS
        self._next_message_at = monotonic() + MESSAGE_SECONDS

    def has_leader(self) -> bool:
        """Return whether a replica of this supervisor is the leader. Raises RefusedError or
        ConnectionFailed if the startup has failed, so that no leader can be expected."""
        supervisor = self._supervisor
        statuses = get_statuses(supervisor.replicas)
        # A process of another supervisor may answer at the same address.
        own_statuses = {
            number: status
            for number, status in statuses.items()
            if status.pid == supervisor.children[number].pid
        }
        if any(status.role == "leader" and status.commit for status in own_statuses.values()):
            return True
        self._check_majority()
        if (now := monotonic()) >= self._next_check_at:
            self._next_check_at = now + PROGRESS_CHECK_SECONDS
            self._check_progress(now, own_statuses)
        return False

    def _check_majority(self) -> None:
        """Raise an error at once if so many replicas have exited, and will not be restarted, that
        no majority is left."""
        children = self._supervisor.children
        stopped = {number: child for number, child in children.items() if child.has_stopped}
        if 2 * len(stopped) < len(children):
            return
        for number, child in stopped.items():
            if child.exit_code == RefusedError.exit_code:
                raise RefusedError(child.last_error or f"Replica {number} does not start.")
        raise ConnectionFailed(
            f"{len(stopped)} of {len(children)} replicas have ended, so there is no leader: see "
            f"{self._supervisor.folder}/*.log."
        )

    def _check_progress(self, now: float, statuses: dict[int, Status]) -> None:
        supervisor = self._supervisor
        progress = [self._progress_of(replica, statuses) for replica in supervisor.replicas]
        self._progress.update(now, progress)
        summary = "; ".join(replica_progress.text for replica_progress in progress)
        waited = now - self._progress.started_at
        if self._progress.is_stuck(now):
            raise ConnectionFailed(
                f"No leader after {waited:.0f} s, and no progress lately ({summary}): see "
                f"{supervisor.folder}/*.log."
            )
        if now >= self._next_message_at:
            self._next_message_at = now + MESSAGE_SECONDS
            log_warning(f"no leader yet, after {waited:.0f} s: {summary}")

    def _progress_of(self, replica: ReplicaInfo, statuses: dict[int, Status]) -> ReplicaProgress:
        child = self._supervisor.children[replica.id]
        if child.process is None:
            return ReplicaProgress.of_ended(replica.id, child.last_error)
        process = ReplicaProgress.of_process(replica.id, child.pid)
        if replica.id not in statuses:
            return process
        self._progress.record(process)  # processor time spent on elections is no progress
        return ReplicaProgress.of_status(replica.id, statuses[replica.id])
