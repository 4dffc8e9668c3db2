"""The workload of jobs, whose promise is that no accepted job is lost.

By itself it tests a set or a stream, in which a "job" is an item. `worker_load` extends it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from time import monotonic, monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.jobs import Jobs
from engine.testing.kill_tests.server_chaos.load import (
    FIRST_WRITES,
    LAST_WRITES,
    PAUSE_SECONDS,
    Load,
    NoReply,
)
from engine.testing.kill_tests.server_chaos.nodes import Nodes, RunEnded
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE
from engine.verify.history import Operation

QUIET_SECONDS = 1.0
"""Time without a finished job after which the next fault follows, although some are missing."""
WAIT_PARTS = 4
"""Number of parts into which the wait for missing jobs is divided. The workers are restarted
between them, since some look for abandoned jobs at their start and seldom afterwards."""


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
