"""Starts, signals and watches the nodes of a run, and keeps the record of their faults."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Sequence
from threading import Event
from time import monotonic, monotonic_ns

import psutil

from engine.testing.kill_tests.server_chaos.cluster import Cluster
from engine.testing.kill_tests.server_chaos.faults import FaultEvent
from engine.testing.kill_tests.server_chaos.processes import terminate_children

BEFORE_FAULTS = "before any fault"
GRACE_SHARE = 1 / 3
"""Part of the run's timeout that a node has between SIGTERM and SIGKILL. That is 10 s by default,
as in Docker."""
RESTART_SECONDS, FIRST_RESTARTS = 1.0, 3


class RunEnded(Exception):
    """The run was stopped, or has found a violation."""


class NodeExited(Exception):
    """A node has ended by itself, at the time `at`."""

    def __init__(self, node: str, code: int, log_end: list[str]) -> None:
        self.node, self.code, self.log_end, self.at = node, code, log_end, monotonic()


class Nodes:
    """The nodes of a run. `timeout` limits each wait for the next reply.

    In a system of workers it acts as their supervisor, since many workers simply exit when they
    lose their broker: it starts a node again that has ended by itself.
    """

    def __init__(self, cluster: Cluster, timeout: float, stop_event: Event) -> None:
        self.cluster, self.timeout, self.stop_event = cluster, timeout, stop_event
        self.names, self.servers = list(cluster.servers), cluster.servers
        self.started_at = monotonic_ns()
        self.faults: list[FaultEvent] = []
        self.starting: set[str] = set()
        """Nodes that were started or restarted and have not answered a request since."""
        self.exits: list[NodeExited] = []
        """The exits after which a node was started again."""
        self._leaving: Collection[str] = ()
        self.start_times: dict[str, float] = {}

    def when(self) -> str:
        return f"after {self.faults[-1]}" if self.faults else BEFORE_FAULTS

    def others(self, victims: Collection[str]) -> list[str]:
        return [node for node in self.names if node not in victims]

    def start(
        self, nodes: Collection[str], moment: str = "", skipped: int = 0, *, why: str = ""
    ) -> None:
        self.starting.update(nodes)
        for node in nodes:
            self.start_times[node] = monotonic()
            self.servers[node].start(why or self.when(), moment, skipped)

    def signal(self, nodes: Collection[str], number: int) -> None:
        for node in nodes:
            self.servers[node].send_signal(number)

    def kill(self, nodes: Sequence[str]) -> None:
        self.signal(nodes[1:], signal.SIGSTOP)  # so that they all end at the same moment
        for node in nodes:
            self.servers[node].kill()

    def terminate(self, nodes: Sequence[str], meanwhile: Callable[[], object] = bool) -> bool:
        """Send SIGTERM to the main process of each node, and call `meanwhile` until the nodes have
        ended, at least once. Kill those that take too long, and return whether there were none.

        A process whose parent ends gets the signal too, so a script need not pass it on.
        """
        signalled: set[psutil.Process] = set()
        self._leaving, running = nodes, nodes
        deadline = monotonic() + self.timeout * GRACE_SHARE
        while running and monotonic() < deadline and not self.stop_event.is_set():
            for node in running:
                terminate_children(self.servers[node].parent, signalled)
            meanwhile()
            running = [node for node in running if not self.servers[node].has_ended(0.01)]
        self.kill(nodes)
        self._leaving = ()
        return not running

    def are_running(self) -> bool:
        """Return False if a planned kill at a file operation has hit a node. Raises RunEnded after
        a stop, and NodeExited."""
        if self.stop_event.is_set():
            raise RunEnded
        for node, server in self.servers.items():
            if not server.is_down and node not in self._leaving and server.has_ended():
                if server.killed_at:
                    return False
                self._supervise(NodeExited(node, server.exit_code or 0, server.log.last_lines()))
        return True

    def require_steady(self, seconds: float) -> None:
        """Raise NodeExited if a node has exited again and again in the second half of a wait that
        has just failed after `seconds`."""
        recent = [one for one in self.exits if one.at > monotonic() - seconds / 2]
        if recent and sum(one.node == recent[-1].node for one in recent) > 1:
            raise recent[-1]

    def _supervise(self, ended: NodeExited) -> None:
        # At first, a node may have started before another one that it needs.
        count = sum(one.node == ended.node for one in self.exits)
        if not self.cluster.workers or (not self.faults and count == FIRST_RESTARTS):
            raise ended
        if monotonic() > self.start_times[ended.node] + RESTART_SECONDS:
            self.exits.append(ended)
            self.start([ended.node], why=f"after it has exited with code {ended.code}")
