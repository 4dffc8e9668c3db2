"""Dispatcher: sends free tasks to workers, and copies of the tasks of stragglers to idle workers.

*Speculative execution.* When no task is free and a worker is idle, it gets a copy of a task whose
attempts are all on stragglers (see `stragglers`). The first report wins (see `attempts`).

A run is accepted or rejected as a whole, which has two consequences. A worker gets a copy only with
an empty table, and no other task until it has reported the copy, so a copy that loses takes no
other work with it. And a copy that wins makes all uncommitted splits of the straggler worthless, so
the more of them it has, the longer it must have been slow before any of them is copied.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop

from engine.mapreduce import messages
from engine.mapreduce.scheduling.attempts import MAP, REDUCE, Attempt, AttemptTable, WorkerState
from engine.mapreduce.scheduling.outbox import Outbox
from engine.mapreduce.scheduling.scheduler_types import SchedulerConfig
from engine.mapreduce.scheduling.stragglers import StragglerDetector
from engine.mapreduce.scheduling.worker_pool import WorkerPool
from engine.sansio import Nanos

IN_FLIGHT_MAX = 2
"""Splits in flight per worker, so that the next one is there when one is done. With more, more work
would be lost when a worker dies, and the last workers would finish later."""
TAIL_SPLITS = 2
"""With this many free splits per worker or fewer, each worker has only one in flight, so that no
split waits at one worker while another worker is idle."""
COPIES_MAX = 3
"""Copies of one task at a time. A further one starts only if the last one is on a straggler too."""


class Dispatcher:
    """Decides which worker gets which task, and when it must commit."""

    def __init__(
        self, config: SchedulerConfig, attempts: AttemptTable, pool: WorkerPool, outbox: Outbox
    ) -> None:
        self.stragglers = StragglerDetector(config, pool.workers, outbox)
        self._config, self._attempts, self._pool, self._outbox = config, attempts, pool, outbox
        self._now: Nanos = 0
        self._first_started_at: Nanos | None = None
        self._scanned = 0
        self._time_per_split: Nanos = 0
        """Time in which all workers together read one split."""

    def dispatch(self, now: Nanos, can_reduce: bool) -> None:
        """Assign free tasks, request commits, and start copies."""
        self._now = now
        usable = self._pool.usable()
        self._assign_free_tasks(usable, can_reduce)
        for worker in usable:
            if worker.uncommitted and not worker.in_flight and not worker.commit_requested:
                worker.commit_requested = True
                self._outbox.send(worker, messages.Commit(worker.last_attempt))
        idle = [worker for worker in usable if not worker.busy]
        could_copy = 0 < len(idle) < len(usable)
        self.stragglers.observe(now, usable, could_copy or self._pool.needs_probes(now))
        if could_copy:
            healthy = [worker for worker in idle if worker.slow_since is None]
            for worker, attempt in zip(healthy, self._to_copy(usable, can_reduce), strict=False):
                self._pool.workers[attempt.node].contested = worker.contested = True
                self._send_task(worker, attempt.kind, attempt.item)

    def on_scanned(self, now: Nanos) -> None:
        """Update the speed of the job with a split that a worker has read."""
        self._scanned += 1
        self._time_per_split = (now - (self._first_started_at or 0)) // self._scanned

    # --- free tasks ------------------------------------------------------------------------------

    def _assign_free_tasks(self, usable: list[WorkerState], can_reduce: bool) -> None:
        """Assign tasks first to the workers with the fewest in flight, and last to stragglers."""
        free_splits, free_partitions = self._attempts.free_splits, self._attempts.free_partitions
        available = [worker for worker in usable if not worker.contested]
        available.sort(key=lambda worker: worker.slow_since is not None)
        tail = TAIL_SPLITS * max(len(usable), self._config.workers)
        for depth in range(IN_FLIGHT_MAX):
            for worker in available:
                if len(worker.in_flight) > depth:
                    continue
                if free_splits.size > (tail if depth else 0):
                    others = {other.preferred_split for other in usable if other is not worker}
                    task = free_splits.next_split(worker.preferred_split, others)
                    assert task is not None, "no split is free"
                    self._send_task(worker, MAP, task)
                elif depth == 0 and free_partitions and can_reduce:
                    self._send_task(worker, REDUCE, heappop(free_partitions))

    # --- copies ----------------------------------------------------------------------------------

    def _to_copy(self, usable: list[WorkerState], can_reduce: bool) -> Iterator[Attempt]:
        """Yield an attempt of each task that needs a copy, which must start before the next."""
        overdue = [worker for worker in usable if self._is_overdue(worker)]
        nodes = {worker.node for worker in overdue}
        for worker in overdue:
            for number in worker.in_flight + worker.uncommitted:
                attempt = self._attempts.current[number]
                rivals = self._attempts.live_attempts(attempt.kind, attempt.item)
                if (
                    attempt in rivals
                    and len(rivals) <= COPIES_MAX
                    and all(rival.node in nodes for rival in rivals)
                    and (attempt.kind == MAP or can_reduce)
                ):
                    yield attempt

    def _is_overdue(self, worker: WorkerState) -> bool:
        """Return whether a worker has been slow for half the time that it takes to read its
        uncommitted splits again."""
        patience = len(worker.uncommitted) * self._time_per_split // 2
        return worker.slow_since is not None and self._now >= worker.slow_since + patience

    # --- messages --------------------------------------------------------------------------------

    def _send_task(self, worker: WorkerState, kind: str, item: int) -> None:
        if self._first_started_at is None:
            self._first_started_at = self._now
        if worker.has_revoked_splits:
            worker.has_revoked_splits = False
            self._outbox.send(worker, messages.Commit(worker.last_attempt))
        if not worker.busy:
            worker.last_progress_at = worker.record_started_at = self._now
        number = self._attempts.start(worker, kind, item)
        skip = self._pool.failures.skipped_records(kind, item)
        if kind == MAP:
            worker.preferred_split = item + 1
            self._outbox.send(worker, self._map_message(number, item, skip))
        else:
            runs = sorted(self._attempts.job_state.runs.values(), key=lambda run: run.tasks)
            files = tuple((run.run, run.path, run.size, run.digest) for run in runs)
            self._outbox.send(worker, messages.Reduce(number, item, files, skip))

    def _map_message(self, number: int, task: int, skip: tuple[int, ...]) -> messages.Map:
        split = self._config.tasks[task]
        copy = self._config.decoded_copies.get(split[0], "")
        name = self._config.display_names.get(split[0], "")
        return messages.Map(number, task, *split, skip, copy, name)
