"""The workload of jobs, whose promise is that no accepted job is lost.

`JobLoad` tests a set or a stream, in which a "job" is an item. `WorkerLoad` tests a system of
workers, whose progress is measured in finished jobs instead of accepted ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from random import Random
from time import monotonic, monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients, RequestSource
from engine.testing.kill_tests.server_chaos.faults import CRASH_KINDS, ServerFault
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.jobs import Jobs
from engine.testing.kill_tests.server_chaos.load import (
    FIRST_WRITES,
    LAST_WRITES,
    PAUSE_SECONDS,
    Load,
    NoReply,
)
from engine.testing.kill_tests.server_chaos.nodes import RESTART_SECONDS, Nodes, RunEnded
from engine.testing.kill_tests.server_chaos.problems import SystemFailed
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE
from engine.verify.history import Operation

QUIET_SECONDS = 1.0
"""Time without a finished job after which the next fault follows, although some are missing."""
WAIT_PARTS = 4
"""Number of parts into which the wait for missing jobs is divided. The workers are restarted
between them, since some look for abandoned jobs at their start and seldom afterwards."""
BACKLOG_PER_WORKER, BACKLOG_SECONDS, BACKLOG_MAX = 4, 0.5, 1000
"""The backlog has this many jobs for each worker. It grows to the number that the workers have
finished within `BACKLOG_SECONDS`, so that they do not run out while a fault begins."""


class JobLoad(Load):
    """Submits jobs, and calls those lost that are still missing when none has finished for `wait`
    seconds. It reports such a wait to `on_progress`."""

    def __init__(self, nodes: Nodes, wait: float, on_progress: Callable[[str], None]) -> None:
        super().__init__(nodes)
        self.wait_seconds, self._on_progress = wait, on_progress
        self.jobs = Jobs(self._prefix, self._client_nodes, has_workers=bool(self._cluster.workers))
        self.waited = 0.0
        """The longest wait for a missing job, in seconds."""
        self.restarts = 0
        """The number of times that the workers were restarted during such waits."""
        self.is_lost = False

    def begin(self) -> None:
        self._submit(FIRST_WRITES)
        self._await_first_jobs()

    def check_after_fault(self) -> None:
        self._await_jobs(QUIET_SECONDS)
        self.jobs.blame(len(self._nodes.faults))

    def check_after_kind(self) -> None:
        """Wait for all missing jobs, so that a loss is blamed on the right kind of fault."""
        self._await_jobs(QUIET_SECONDS)
        if not self.jobs.missing:
            return
        self._on_progress(
            f"waiting up to {self.wait_seconds:.0f} s for {len(self.jobs.missing)} jobs"
        )
        began = since = monotonic()
        part, fewest = 0, len(self.jobs.missing)
        try:
            while self.jobs.missing and part < WAIT_PARTS:
                self.jobs.blame(len(self._nodes.faults))
                if part:
                    self._restart_workers()
                part += 1
                self._await_jobs(
                    since + self.wait_seconds * part / WAIT_PARTS - monotonic(), fewest
                )
                if len(self.jobs.missing) < fewest:
                    part, fewest, since = 0, len(self.jobs.missing), monotonic()
        finally:
            self.waited = max(self.waited, monotonic() - began)
        if self.jobs.missing:
            if not self._nodes.faults:
                raise self._unfinished()
            self.jobs.blame(len(self._nodes.faults))
            self._rule_out_other_causes()
        if self.jobs.missing:
            self.is_lost = True
            raise RunEnded

    def check_all(self) -> None:
        self._submit(LAST_WRITES)
        self.check_after_kind()

    def violation(self) -> str:
        if not self.is_lost:
            return ""
        number, jobs = next(iter(self.jobs.by_fault().items()))
        return (
            f"lost job: {len(self.jobs.missing)} of {len(self.jobs.accepted)} accepted jobs are "
            f"missing; the first, {jobs[0]}, was met by {self._nodes.faults[number - 1]}"
        )

    def await_reply(self, node: str) -> None:
        listed: list[Operation] = []

        def missing() -> int:
            return int(not any(one.completed for one in listed))

        with LoadClients(
            [self._lister(node)], self._cluster.connect, lambda _, one: listed.append(one)
        ) as clients:
            if not self._exchange(clients, self._listing, missing, self._nodes.timeout):
                raise NoReply(node, READ, clients.last_errors.get(node))

    def finds_data(self) -> bool:
        recorded, self.jobs = self.jobs, Jobs("", self._client_nodes, has_workers=False)
        try:
            self._await_jobs(0)
            return any(map(self.jobs.runs, recorded.accepted))
        finally:
            self.jobs = recorded

    def _restart_workers(self) -> None:
        """A set or a stream has no workers."""

    def _rule_out_other_causes(self) -> None:
        """Raise an exception if the missing jobs may not be lost."""

    def _submit(self, count: int) -> None:
        with self.clients() as clients:
            self.write(clients, count)

    def _await_first_jobs(self) -> None:
        """Raise NoVerdict unless all jobs finish."""
        self._await_jobs(self._nodes.timeout)
        if self.jobs.missing:
            raise self._unfinished()

    def _unfinished(self) -> NoVerdict:
        job = min(self.jobs.missing)
        node = next(node for node, listing in self.jobs.listings.items() if job not in listing)
        listed = next(iter(self.jobs.listings[node]), None)
        example = "nothing" if listed is None else f"others, such as {listed!r:.60}"
        need = "a worker must run it" if self._cluster.workers else "it must reach every node"
        return NoVerdict(
            f"{job} is missing even before any fault, and finished() through {node} lists "
            f"{example}: {need}, and finished() must list it by that name"
        )

    def _await_jobs(self, seconds: float, fewer_than: int = 1) -> None:
        """Wait until fewer than `fewer_than` jobs are missing, or none has finished for `seconds`.
        The result rests on new listings of all nodes."""
        fewest = len(self.jobs.accepted)

        def missing() -> int:
            nonlocal fewest
            fewest = min(fewest, len(self.jobs.missing))  # a result may come and go
            return 0 if len(self.jobs.missing) < fewer_than else fewest + 1

        with self._listers() as clients:
            self._list(clients)
            if not self._exchange(clients, self._listing, missing, seconds):
                self._list(clients)

    def _list(self, clients: LoadClients) -> None:
        """Wait for a new listing of each node."""
        since = monotonic_ns()

        def silent() -> list[str]:
            return [node for node, at in self.jobs.listed_at.items() if at < since]

        if not self._exchange(clients, self._listing, lambda: len(silent()), self._nodes.timeout):
            raise NoReply(silent()[0], READ, clients.last_errors.get(silent()[0]))

    def _listers(self) -> AbstractContextManager[LoadClients]:
        listers = [*map(self._lister, self._client_nodes)]
        return LoadClients(listers, self._cluster.connect, self._record)

    def _lister(self, node: str) -> LoadClient:
        client = self._patient_client(node)
        client.only_reads, client.pause = True, PAUSE_SECONDS
        return client

    def _patient_client(self, node: str) -> LoadClient:
        return super()._clients_of(node)[0]

    def _clients_of(self, node: str) -> list[LoadClient]:
        return [client for client in super()._clients_of(node) if not client.only_reads]

    def _listing(self, client: LoadClient, now: int) -> Operation | None:
        return Operation(client.name, READ, "", (), now) if client.only_reads else None

    def _request(self, client: LoadClient, now: int) -> Operation | None:
        self.sent += 1
        return Operation(client.name, WRITE, self.jobs.new_job(now), None, now)

    def _record(self, client: LoadClient, operation: Operation) -> None:
        super()._record(client, operation)
        if operation.completed and operation.kind == READ:
            self.jobs.record_listing(client.node, operation.result, operation.called)
        elif operation.completed:
            self.jobs.accept(operation.key)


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
