"""The loop of a test, and its verdict.

A run has at least one round of faults, and ends at the first failure.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import groupby
from threading import Event
from time import monotonic

from engine.errors import UsageError
from engine.record import Record
from engine.testing.kill_tests.server_chaos import problems
from engine.testing.kill_tests.server_chaos.clients import InvalidReply
from engine.testing.kill_tests.server_chaos.cluster import Cluster
from engine.testing.kill_tests.server_chaos.cluster_file import CHECK, SETUP, WORKER
from engine.testing.kill_tests.server_chaos.faults import (
    DISK_KINDS,
    KILL,
    PARTITION,
    TERMINATE,
    FaultEvent,
    ServerFault,
    fault_round,
    role_round,
)
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.injector import Injector
from engine.testing.kill_tests.server_chaos.job_load import JobLoad
from engine.testing.kill_tests.server_chaos.key_load import KeyLoad
from engine.testing.kill_tests.server_chaos.load import NoReply
from engine.testing.kill_tests.server_chaos.nodes import NodeExited, Nodes, RunEnded
from engine.testing.kill_tests.server_chaos.worker_load import WorkerLoad
from engine.testing.kill_tests.server_chaos.workload import WRITE

PROBES_PER_TIMEOUT = 15
ATTEMPTS = 3
"""Number of times that a fault of workers is injected if it meets no job."""


class ServerSettings(Record):
    """Settings of a run. `timeout` limits each wait for the next reply, and `wait` that for a
    missing job."""

    seed: int
    kinds: Sequence[str]
    seconds: float
    fault_seconds: float
    timeout: float
    wait: float = 0.0
    keep_names: bool = False


class ServerRun:
    """One kill test of a server or cluster. `run` starts the nodes and sets `verdict`; call it
    once. It passes each fault to `on_fault`, and other lines of progress to `on_progress`."""

    def __init__(
        self,
        cluster: Cluster,
        settings: ServerSettings,
        stop_event: Event,
        on_fault: Callable[[FaultEvent], None],
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._cluster, self.settings, self._on_progress = cluster, settings, on_progress
        self.nodes = Nodes(cluster, settings.timeout, stop_event)
        self.faults, self.load = self.nodes.faults, self._new_load()
        self.injector = Injector(self.nodes, self.load, on_fault, keep_names=settings.keep_names)
        self._kinds = list(settings.kinds)
        self.left_out: list[str] = []
        """A clause for each kind of fault that was requested but could not be tested."""
        self.verdict, self.reason = "ok", ""
        self.exited = ""
        """The node whose exit has ended the run, if any."""
        self.log_end: list[str] = []
        self.refusal: UsageError | None = None
        """The error to raise instead of a verdict, if a node has failed before it ever worked."""
        self.has_broken_down = False
        """True if a node has exited or stopped serving, so that its log and data are of use."""
        self.was_stopped = False

    def run(self) -> None:
        """Run the test, and set `verdict` and `reason`. Raises UsageError for a mistake in the
        user's client."""
        try:
            self._inject_all()
        except (NodeExited, NoReply, InvalidReply, NoVerdict, problems.SystemFailed) as error:
            self._end_by(error)
        except RunEnded:
            self.was_stopped = self.nodes.stop_event.is_set()
            self.verdict = "undecided"
            self.reason = f"the test was stopped {self.nodes.when()}, and had found no failure"
        finally:
            self.load.close()
        self.nodes.signal(self.nodes.names, signal.SIGKILL)
        self.nodes.kill(self.nodes.names)  # so that their files no longer change
        if violation := self.load.violation():
            self.verdict, self.reason = "failed", violation

    def _new_load(self) -> KeyLoad | JobLoad:
        settings, outline = self.settings, self._cluster.outline
        if not outline.has_jobs:
            return KeyLoad(self.nodes, settings.seed)
        if not outline.roles:
            return JobLoad(self.nodes, settings.wait, self._on_progress)
        allowed = settings.kinds if WORKER in outline.faulty_roles else ()
        stop: Callable[[list[str]], object] | None = self.nodes.kill if KILL in allowed else None
        stop = self.nodes.terminate if TERMINATE in allowed else stop
        return WorkerLoad(self.nodes, settings.wait, self._on_progress, stop)

    # --- faults ----------------------------------------------------------------------------------

    def _inject_all(self) -> None:
        if not self._cluster.network:
            self._leave_out({PARTITION}, "partitions", self._cluster.network_problem)
        if not self._kinds:
            self.verdict, self.reason = "undecided", self.left_out[0]
            return
        self._set_up()
        deadline, number = monotonic() + self.settings.seconds, 0
        while self._kinds and (not number or monotonic() < deadline):
            number += 1
            for _, faults in groupby(self._round(number), lambda fault: fault.kind):
                for fault in faults:
                    if number == 1 or monotonic() < deadline:
                        self._inject(fault)
                self.load.check_after_kind()
        self.load.check_all()
        self._call_check()
        self._require_effect()

    def _set_up(self) -> None:
        self.nodes.start(self.nodes.others(self._cluster.workers))
        if SETUP in self._cluster.outline.hooks and (error := self.load.call_hook(SETUP)):
            raise problems.of_setup(error, self.settings.timeout)
        self.load.begin()
        if self._cluster.is_from_file:
            # Many systems do not sync the files that they create at their first start. In real use
            # these reach the disk long before any fault, so treat them as synced.
            for server in self.nodes.servers.values():
                server.sync_all()

    def _round(self, number: int) -> Iterator[ServerFault]:
        seed, seconds, cluster = self.settings.seed, self.settings.fault_seconds, self._cluster
        if roles := [cluster.roles[role] for role in cluster.outline.faulty_roles]:
            return role_round(seed, number, self._kinds, roles, seconds)
        return fault_round(seed, number, self._kinds, self.nodes.names, seconds)

    def _inject(self, fault: ServerFault) -> None:
        self._require_recordings()
        for _ in range(ATTEMPTS if self._cluster.workers else 1):
            if fault.kind in self._kinds:
                self.injector.inject(fault)
                if self.faults[-1].requests:
                    return

    def _require_recordings(self) -> None:
        for node, server in self.nodes.servers.items():
            if problem := server.recording_problem:
                where = f" (on {node})" if len(self.nodes.names) > 1 else ""
                self._leave_out(DISK_KINDS, "power losses", problem + where)

    def _leave_out(self, kinds: Set[str], name: str, reason: str) -> None:
        if not kinds.isdisjoint(self._kinds):
            self._kinds = [kind for kind in self._kinds if kind not in kinds]
            self.left_out.append(f"{name} were not tested, since {reason}")
            self._on_progress(self.left_out[-1])

    # --- the verdict -----------------------------------------------------------------------------

    def _end_by(self, error: Exception) -> None:
        nodes, when = self.nodes, self.nodes.when()
        if isinstance(error, NoReply):
            try:
                nodes.require_steady(nodes.timeout)
            except NodeExited as exited:
                error = exited
        self.has_broken_down = isinstance(error, NodeExited | NoReply) or not self.faults
        if isinstance(error, NodeExited):
            self.exited, self.log_end = error.node, error.log_end
            is_restart = bool(self.faults) and error.node in nodes.starting
            if is_restart and (own := [one for one in self.faults if error.node in one.nodes]):
                when = f"after {own[-1]}"
            error = problems.of_exit(self._cluster, error, when, is_restart=is_restart)
        elif isinstance(error, NoReply):
            self.log_end = nodes.servers[error.node].log.last_lines()
            if self.faults and (ruin := self._ruin(error)):
                error = problems.of_ruin(self._cluster, ruin, when, self.settings.timeout)
            else:
                error = problems.of_silence(self._cluster, error, when, self.settings.timeout)
        elif isinstance(error, InvalidReply) or not self.load.has_worked:
            self.log_end = nodes.servers[(self._cluster.workers or nodes.names)[0]].log.last_lines()
        self.verdict = "undecided" if isinstance(error, NoVerdict) else "failed"
        self.reason = f"the server {error}" if isinstance(error, InvalidReply) else str(error)
        if self.verdict == "failed" and not self.load.has_worked:
            self.refusal = problems.refusal(self._cluster, self.reason, self.log_end)

    def _ruin(self, silence: NoReply) -> NoReply | None:
        """If a node has answered only with errors, restart all nodes and try again. Return the
        second attempt's outcome if it is the same."""
        if not problems.is_refusal(silence.last_error):
            return None
        self._on_progress("restarting all nodes, since requests keep failing")
        self.nodes.terminate(self.nodes.names)
        self.nodes.start(self.nodes.names, why="once more, since requests keep failing")
        key = silence.key or "restarted"
        try:
            self.load.try_request(silence.node, silence.kind, key, self.nodes.timeout, once=False)
        except NoReply as again:
            return again if problems.is_refusal(again.last_error) else None
        except NodeExited, InvalidReply:
            pass  # this restart is not a requested fault
        except RunEnded:
            self.was_stopped = True
        return None

    def _call_check(self) -> None:
        if CHECK in self._cluster.outline.hooks and (error := self.load.call_hook(CHECK)):
            raise problems.of_check(error, self.nodes.when())

    def _require_effect(self) -> None:
        """Raise NoVerdict if the run could not have revealed a bug, for example because a kind of
        fault was left out or hit no request."""
        network, workers = self._cluster.network, self._cluster.workers
        if network and not network.forwarded_packets:
            reason = "no packet passed between the nodes: let them talk through node.host"
            self._leave_out({PARTITION}, "partitions", reason)
        self._require_recordings()
        if self.left_out:
            raise problems.of_left_out(self.left_out, self._kinds)
        faults = self.faults
        if WORKER in self._cluster.outline.faulty_roles:  # a single worker may have been idle
            faults = [fault for fault in faults if [*fault.nodes] == workers]
        met = {fault.kind for fault in faults if fault.requests}
        if missed := [kind for kind in self._kinds if kind not in met]:
            raise problems.of_idle_faults(self._cluster, missed[0])
        if problem := self._cluster.cas_problem():
            raise NoVerdict(f"no cas has returned, so correct or remove it: {problem}")
        if not workers:
            if len(self.nodes.names) > 2 and not self.injector.has_failed_over:
                raise problems.of_outages(self.settings.fault_seconds)
            self._require_nodes_in_use()

    def _require_nodes_in_use(self) -> None:
        """Raise NoVerdict if the client works without the nodes, or the nodes without their
        folders. No failure of these steps counts against the system."""
        self.nodes.kill(self.nodes.names)
        if self._cluster.is_from_file:
            seconds = self.settings.timeout / PROBES_PER_TIMEOUT
            with suppress(NoReply):
                self.load.try_request(self.nodes.names[0], WRITE, "unreachable", seconds, once=True)
                raise problems.of_client_without_nodes(self._cluster)
        if DISK_KINDS.intersection(self._kinds):
            for server in self.nodes.servers.values():
                server.lose_disk()
            self.nodes.start(self.nodes.names, why="with an empty folder, to see where its data is")
            with suppress(NodeExited, NoReply, InvalidReply, UsageError):
                if self.load.finds_data():
                    raise problems.of_data_elsewhere(self._cluster)
