"""The workload of jobs for a system of workers, whose progress is measured in finished jobs instead
of accepted ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from random import Random
from time import monotonic, monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients, RequestSource
from engine.testing.kill_tests.server_chaos.faults import CRASH_KINDS, ServerFault
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.job_load import QUIET_SECONDS, WAIT_PARTS, JobLoad
from engine.testing.kill_tests.server_chaos.load import FIRST_WRITES, NoReply
from engine.testing.kill_tests.server_chaos.nodes import RESTART_SECONDS, Nodes
from engine.testing.kill_tests.server_chaos.problems import SystemFailed
from engine.testing.kill_tests.server_chaos.workload import WRITE
from engine.verify.history import Operation

BACKLOG_PER_WORKER, BACKLOG_SECONDS, BACKLOG_MAX = 4, 0.5, 1000
"""The backlog has this many jobs for each worker. It grows to the number that the workers have
finished within `BACKLOG_SECONDS`, so that they do not run out while a fault begins."""


class WorkerLoad(JobLoad):
    """Keeps a backlog of jobs before each fault, so that the workers hold some, and lets it drain
    afterwards, so that a missing job belongs to that fault.

    `stop_workers` ends the workers by a kind of fault that the user has requested. Without it they
    are not restarted while jobs are missing.
    """

    def __init__(
        self,
        nodes: Nodes,
        wait: float,
        on_progress: Callable[[str], None],
        stop_workers: Callable[[list[str]], object] | None,
    ) -> None:
        super().__init__(nodes, wait, on_progress)
        self._stop_workers = stop_workers
        self._backlog = BACKLOG_PER_WORKER * len(self._cluster.workers)
        self._quiet_seconds = self._start_seconds = QUIET_SECONDS
        self._finish_times: deque[float] = deque(maxlen=BACKLOG_MAX)
        self._active_at = 0.0
        """The time at which a job was last sent or seen to finish."""
        # The clients are kept, since libraries for jobs take long to start.
        submitters = [*map(self._patient_client, self._client_nodes)]
        for client in submitters:
            client.pause = 0.0
        clients = [*submitters, *map(self._lister, self._client_nodes)]
        self._clients = LoadClients(clients, self._cluster.connect, self._record)

    def close(self) -> None:
        self._clients.close()

    def clients(self) -> AbstractContextManager[LoadClients]:
        return nullcontext(self._clients)

    _listers = clients

    def begin(self) -> None:
        if self._nodes.others(self._cluster.workers):  # the workers need their broker
            self._submit(FIRST_WRITES)
        began = monotonic()
        self._nodes.start(self._cluster.workers)
        super().begin()
        self._start_seconds, began = monotonic() - began, monotonic()
        self._submit(1)
        self._await_first_jobs()
        self._quiet_seconds = max(QUIET_SECONDS, 3 * (monotonic() - began))
        # Each restart must leave the workers enough time to start and to finish a job.
        self.wait_seconds = max(
            self.wait_seconds, WAIT_PARTS * (self._start_seconds + self._quiet_seconds)
        )
        self.has_worked = True

    def check_after_fault(self) -> None:
        self._await_progress(self._trickle)
        self._await_jobs(self._quiet_seconds)
        self.jobs.blame(len(self._nodes.faults))

    def check_after_kind(self) -> None:
        """Also wait until each node has stayed up for a while, since the other workers may hide
        that one does not start again."""
        super().check_after_kind()
        nodes = self._nodes

        def starting() -> int:
            codes = {one.node: one.code for one in nodes.exits}
            latest = max(
                [0, *(at for node, at in nodes.start_times.items() if codes.get(node) != 0)]
            )
            return int(monotonic() < latest + self._start_seconds + RESTART_SECONDS)

        if not self._exchange(self._clients, lambda *_: None, starting, nodes.timeout):
            nodes.require_steady(nodes.timeout)

    def lead_up_to(self, clients: LoadClients, fault: ServerFault) -> None:
        self._await_progress(self._request)
        # The test cannot see when a worker is ready, so it gets the time of the first start. The
        # random part keeps the fault from always following the end of a job.
        started_at = min(self._nodes.start_times[node] for node in fault.victims[0])
        seconds = max(BACKLOG_SECONDS, started_at + self._start_seconds - monotonic())
        self.wait(clients, seconds + Random(fault.seed).random() * self._quiet_seconds / 3)

    def write(self, clients: LoadClients, count: int) -> None:
        """Send nothing: after a fault, the backlog drains."""

    def wait(self, clients: LoadClients, seconds: float) -> None:
        self._exchange(clients, self._request, lambda: 1, seconds)

    def count_met(self, clients: LoadClients, victims: Collection[str]) -> int:
        since, unfinished = monotonic_ns(), set(self.jobs.missing).difference(self.jobs.met)
        seconds = self._quiet_seconds  # the victims may be needed for a listing
        if set(victims).isdisjoint(self._client_nodes):
            seconds = self._request_timeout(is_patient=True)

        def stale() -> int:
            return sum(at < since for at in self.jobs.listed_at.values())

        self._exchange(clients, self._listing, stale, seconds)
        return len(unfinished & self.jobs.missing)

    def _submit(self, count: int) -> None:
        goal = len(self.jobs.accepted) + count

        def request(client: LoadClient, now: int) -> Operation | None:
            return None if client.only_reads or not missing() else self._new_job(client, now)

        def missing() -> int:
            return max(0, goal - len(self.jobs.accepted))

        if not self._exchange(self._clients, request, missing, self._nodes.timeout):
            node = self._client_nodes[0]
            raise NoReply(node, WRITE, self._clients.last_errors.get(node))

    def _await_progress(self, source: RequestSource) -> None:
        before = self.jobs.count_finished()

        def missing() -> int:
            return int(self.jobs.count_finished() <= before)

        if not self._exchange(self._clients, source, missing, self._nodes.timeout):
            self._submit(1)
            self.check_after_kind()

    def _restart_workers(self) -> None:
        if self._stop_workers:
            self.restarts += 1
            self._stop_workers(self._cluster.workers)
            self._nodes.start(self._cluster.workers, why="to look for the missing jobs")

    def _rule_out_other_causes(self) -> None:
        self._nodes.require_steady(self.wait_seconds)
        crashed = {
            node for one in self._nodes.faults if one.kind in CRASH_KINDS for node in one.nodes
        }
        if self.jobs.has_forgotten and crashed.issubset(self._cluster.workers):
            raise NoVerdict(
                "the missing jobs may have finished unseen, since finished() drops jobs that it "
                "has listed: let each call list all finished jobs"
            )
        self._submit(1)

        def new_jobs() -> int:
            return len(self.jobs.missing) - len(self.jobs.met)

        if not self._exchange(self._clients, self._listing, new_jobs, self._nodes.timeout):
            raise SystemFailed(
                f"does not recover: the workers finish no job any more {self._nodes.when()}"
            )

    def _request(self, client: LoadClient, now: int) -> Operation | None:
        if not client.only_reads and len(self.jobs.missing) - len(self.jobs.met) < self._backlog:
            return self._new_job(client, now)
        return self._trickle(client, now)

    def _trickle(self, client: LoadClient, now: int) -> Operation | None:
        """Return a job only if nothing else happens, since a victim may hold the whole backlog."""
        if client.only_reads:
            return self._listing(client, now)
        is_idle = not self.jobs.missing or monotonic() > self._active_at + self._quiet_seconds
        return self._new_job(client, now) if is_idle else None

    def _new_job(self, client: LoadClient, now: int) -> Operation | None:
        self._active_at = monotonic()
        return super()._request(client, now)

    def _record(self, client: LoadClient, operation: Operation) -> None:
        before = self.jobs.count_finished()
        super()._record(client, operation)
        if (finished := self.jobs.count_finished() - before) > 0:
            self._active_at, times = monotonic(), self._finish_times
            times.extend([self._active_at] * finished)
            while times[0] < self._active_at - BACKLOG_SECONDS:
                times.popleft()
            self._backlog = max(self._backlog, len(times))
