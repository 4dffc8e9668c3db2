"""Supervisor of the replicas in the folder of one host of a sharded store.

The host runs each replica that is listed in its cluster file and has a key file in its folder, as a
process of its own. The supervisor keeps rereading the cluster file and the keys. So a replica
starts once its files have been copied into the folder, and stops once it has been removed.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

from engine.errors import EngineError, RefusedError
from engine.kv.admin.lifecycle import SignalReceiver
from engine.kv.admin.supervisor import ChildSupervisor, SupervisedReplica
from engine.kv.cluster_config import lock_directory, wait_for_old_replicas
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.folders import data_folder
from engine.kv.hosts.keys import host_keys, key_name
from engine.kv.hosts.replica import follow_cluster_file, replica_of_key
from engine.runtime.health import Health, start_thread
from engine.runtime.stderr_log import log_info, log_warning
from engine.runtime.systemd import SystemdNotifier
from engine.shards.deployments.endpoint_publisher import EndpointPublisher

if TYPE_CHECKING:
    import subprocess

REFUSAL_DELAYS = (2.0, 5.0, 15.0, 60.0)
"""Successive delays, in seconds, before restarting a replica that refused to start. Its files may
still be being copied, or its disk may be mounted late."""


def find_replicas(cluster: ClusterFile) -> tuple[dict[int, HostReplica], list[EngineError]]:
    """Return the replicas that this host is to run, by ID, and an error for each key file in the
    host's folder that matches no replica."""
    replicas, errors = {}, []
    for name in host_keys(cluster.folder):
        try:
            replica = replica_of_key(cluster, name)
            replicas[replica.id] = replica
        except EngineError as error:
            errors.append(error)
    return dict(sorted(replicas.items())), errors


class HostSupervisor(ChildSupervisor):
    """Supervisor that starts, restarts and stops the replicas of a sharded store on one host.
    `command_of` returns the command line of a replica, or raises EngineError."""

    def __init__(
        self, cluster: ClusterFile, command_of: Callable[[HostReplica], list[str]]
    ) -> None:
        """Find the replicas of the host. Raises EngineError if there is none."""
        self.replicas, errors = find_replicas(cluster)
        if not self.replicas:
            raise errors[0]
        super().__init__(self.replicas)
        self._cluster, self._command_of = cluster, command_of
        self._first_replicas = set(self.replicas)
        self._reported: set[str] = set()

    def run(self, on_started: Callable[[], None]) -> None:
        """Run the replicas until SIGINT or SIGTERM. Raises RefusedError if all of them refuse to
        run, or another EngineError."""
        folder, health = self._cluster.folder, Health("starting the replicas")
        with closing(lock_directory(folder)):
            paths = [data_folder(folder, replica) for replica in self.replicas.values()]
            wait_for_old_replicas([path for path in paths if os.path.exists(f"{path}/member")])
            for replica in self.replicas.values():
                # Reserve the ports now: a port that is in use is fatal only at the start.
                self._command_of(replica)
            current_file = follow_cluster_file(self._cluster)
            start_thread("endpoints", EndpointPublisher(current_file, lambda: self.replicas).run)
            with SignalReceiver() as signals, SystemdNotifier(health) as systemd:
                try:
                    self.check()
                    on_started()
                    log_info(f"started: supervisor of {folder}, pid {os.getpid()}")
                    systemd.ready()  # or `systemctl start` would wait for the other hosts
                    while not signals.pop_received() & {signal.SIGINT, signal.SIGTERM}:
                        self._follow(current_file())
                        seconds = self.check()
                        health.report(True, self._status())
                        self.wait(seconds, signals.wakeup_fd)
                    systemd.stopping()
                    log_info("stopping: the supervisor has received a signal")
                finally:
                    self.stop_children()

    def _follow(self, cluster: ClusterFile) -> None:
        """Start and stop replicas so that exactly those run that the cluster file and the key files
        now assign to this host."""
        replicas, errors = find_replicas(cluster)
        problems = set(map(str, errors))
        for problem in problems - self._reported:
            log_warning(f"replica not started: {problem}")
        # A key file may be unreadable for a moment while it is copied again.
        keys, listed = host_keys(cluster.folder), {replica.key for replica in cluster.replicas}
        for number, replica in self.replicas.items():
            if replica.key in listed and key_name(replica) in keys:
                replicas.setdefault(number, replica)
            elif number not in replicas:
                log_info(f"stopping: {replica.name} is no longer one of this host")
        self.replicas, self._reported = replicas, problems
        self._keep_children(replicas)

    def _status(self) -> str:
        """Return a status line such as "2 of 3 replicas run", with the names of those that are
        down. Raises RefusedError if all of them have refused to start."""
        down = {number: child for number, child in self.children.items() if not child.pid}
        names = ", ".join(map(self._name, down))
        refused = {n for n, child in down.items() if child.exit_code == RefusedError.exit_code}
        # The files of a replica that was added since the start may still be on their way.
        if refused and refused == self.children.keys() and refused <= self._first_replicas:
            raise RefusedError(
                f"No replica in {self._cluster.folder} can run: see the messages above about "
                f"{names}."
            )
        running = f"{len(self.children) - len(down)} of {len(self.children)} replicas run"
        return running + (f"; down: {names}" if down else "")

    def _spawn(self, number: int, child: SupervisedReplica) -> subprocess.Popen[bytes]:
        import subprocess

        return subprocess.Popen(
            self._command_of(self.replicas[number]),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=self._environment,
        )

    def _name(self, number: int) -> str:
        return self.replicas[number].name

    def _on_refusal(self, child: SupervisedReplica, now: float) -> None:
        child.exit_times = [*child.exit_times[1 - len(REFUSAL_DELAYS) :], now]
        child.start_at = now + REFUSAL_DELAYS[len(child.exit_times) - 1]
