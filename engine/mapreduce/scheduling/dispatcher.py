"""Dispatcher: sends free tasks to workers, and copies of the tasks of stragglers to idle workers.

*Speculative execution.* When no task is free and a worker is idle, it gets a copy of a task whose
attempts are all on stragglers (see `stragglers`). The first report wins (see `attempts`).

A run file is accepted or rejected as a whole, which has two consequences. First, a worker gets a
copy only if its table is empty, and no other task until it has reported the copy. So a copy that
loses takes no other work with it. Second, a copy that wins makes all uncommitted splits of the
straggler worthless. So the more of these it has, the longer it must have been slow before any of
them is copied.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from heapq import heappop

from engine.mapreduce import messages
from engine.mapreduce.scheduling.attempts import MAP, REDUCE, Attempt, AttemptTable, WorkerState
from engine.mapreduce.scheduling.outbox import Outbox
from engine.mapreduce.scheduling.scheduler_types import SchedulerConfig
from engine.mapreduce.scheduling.stragglers import StragglerDetector
from engine.mapreduce.scheduling.stream_router import StreamRouter
from engine.mapreduce.scheduling.worker_pool import WorkerPool
from engine.sansio import Nanos, earliest

IN_FLIGHT_MAX = 2
"""Maximum number of unfinished splits that a worker has at one time. With two, its next split is
already there when it finishes one. With a higher number, more work would be lost when a worker
dies, and the last workers would finish later."""
TAIL_SPLITS = 2
"""Marks the end of the map phase: with this many unassigned splits per worker or fewer, each worker
gets only one at a time. So no split waits at a busy worker while another worker is idle."""
WAITS_PER_LEASE = 10
"""Divisor that limits how long a worker waits for the next chunk of a stream while it has map
output only in memory. With 10, it is asked to write that output after a tenth of the timeout for
hung workers, so that it does not time out."""
SLACK_GROWTH = 0.05
"""Rate at which `Dispatcher.slack`, the time for which the coordinator may leave workers' reports
unread, grows back after it was cut.

That time is halved whenever a worker has run out of splits. Each time that all workers have read
one more split, it grows by this fraction of its maximum.
"""
COPIES_MAX = 3
"""Maximum number of backup copies of one task at a time. A further copy starts only if all earlier
ones are on stragglers too."""


class Dispatcher:
    """Decides which worker gets which task, and when a worker must write its map output to disk."""

    def __init__(
        self, config: SchedulerConfig, attempts: AttemptTable, pool: WorkerPool, outbox: Outbox
    ) -> None:
        self.stragglers = StragglerDetector(config, pool.workers, outbox)
        self.router = StreamRouter(config, attempts)
        self._commit_at: Nanos | None = None
        self._config, self._attempts, self._pool, self._outbox = config, attempts, pool, outbox
        self._now: Nanos = 0
        self._first_started_at: Nanos | None = None
        self._scanned = 0
        self._time_per_split: Nanos = 0
        """Average time between two finished splits in the whole job, that is, with all workers
        together."""
        self._scanned_at: deque[Nanos] = deque(maxlen=config.workers + 1)
        """Times at which the latest splits were reported, one more than there are workers. So the
        first and the last are about as far apart as one worker needs for a split."""
        self.slack: Nanos = 0
        """Time for which the coordinator may leave reports unread without idling a worker, because
        every worker has its next split already."""
        self._slack_share = 1.0

    def dispatch(self, now: Nanos, can_reduce: bool) -> None:
        """Assign waiting tasks to workers, ask workers without a task to write their map output to
        disk, and start backup copies of the tasks of stragglers."""
        self._now = now
        usable = self._pool.usable()
        self.router.begin_step(usable)
        if self.slack and not all(worker.in_flight for worker in usable):
            self._slack_share /= 2
        if now >= self._pool.failures.paused_until:
            self._assign_free_tasks(usable, can_reduce)
        split_time = self._scanned_at[-1] - self._scanned_at[0] if self._scanned_at else 0
        self.slack = self._slack(usable, split_time)
        waiting = [worker for worker in usable if not worker.in_flight]
        self._request_commits(waiting)
        idle = [worker for worker in waiting if not worker.uncommitted]
        could_copy = 0 < len(idle) < len(usable)
        wanted = could_copy or self._pool.needs_probes(now)
        self.stragglers.observe(now, usable, wanted, split_time)
        if could_copy:
            healthy = [worker for worker in idle if worker.slow_since is None]
            for worker, attempt in zip(healthy, self._to_copy(usable, can_reduce), strict=False):
                self._pool.workers[attempt.node].contested = worker.contested = True
                self._send_task(worker, attempt.kind, attempt.item)

    def deadline(self) -> Nanos | None:
        """Return the time at which `dispatch` must be called again even if no event arrives, or
        None."""
        paused_until = self._pool.failures.paused_until
        resume_at = paused_until if paused_until > self._now else None
        return earliest(self.stragglers.probe_at, self._commit_at, resume_at)

    def on_scanned(self, now: Nanos, report: messages.Scanned) -> None:
        """Handle a worker's report that it has mapped a split, and update the estimates of the
        job's speed.

        If the split was the end of a stream, the remaining splits of that stream are known to be
        empty, and are assigned to no worker.
        """
        self._scanned += 1
        self._scanned_at.append(now)
        growth = SLACK_GROWTH / max(1, self._config.workers)
        self._slack_share = min(1.0, self._slack_share + growth)
        self._time_per_split = (now - (self._first_started_at or 0)) // self._scanned
        attempts = self._attempts
        task = attempts.current[report.attempt].item
        stream = self.router.stream_of(task)
        if report.is_last and stream and report.attempt not in attempts.superseded:
            empty = attempts.free_splits.remove_range(task + 1, stream[1])
            attempts.empty_splits[report.attempt] = empty
            for chunk in self.router.buffered.keys() & empty:
                self._outbox.delete_file(self.router.buffered.pop(chunk))

    def on_decoded(self, worker: WorkerState | None, report: messages.Decoded) -> None:
        """Handle a worker's report that it has saved a decoded chunk in a file.

        The file is kept for the worker that will map the chunk, or deleted if the chunk was
        assigned to another worker meanwhile.
        """
        attempts = self._attempts
        attempt = attempts.find_owned(worker, report.attempt, MAP)
        if worker and attempt and attempts.complete_decoding(worker, attempt.number):
            self.router.buffered[attempt.item] = report.path
        elif report.path not in self.router.buffered.values():
            self._outbox.delete_file(report.path)

    def _slack(self, usable: list[WorkerState], split_time: Nanos) -> Nanos:
        """Return how long the coordinator may leave workers' reports unread without a worker
        running out of tasks.

        That is up to half of `split_time`, the time to map one split, and less with few workers. It
        is 0 with one or two workers, and unless all workers are running and have their next split
        already. It is also 0 for a job with compressed files or other streams, since a worker that
        only decodes finishes its tasks much sooner than the others.
        """
        count = len(usable)
        if count <= 2 or count < self._config.workers or self._config.streams:
            return 0
        for worker in usable:
            if len(worker.in_flight) < IN_FLIGHT_MAX:
                return 0
        return int(self._slack_share * split_time * (count - 2) / (2 * count))

    def _request_commits(self, waiting: list[WorkerState]) -> None:
        """Ask the workers that have no task to write the map output in their memory to disk, by
        sending them `Commit`.

        If a worker is only waiting for the next chunk of a stream, the request is delayed, so that
        it does not write a file after every chunk.
        """
        self._commit_at = None
        for worker in waiting:
            if not worker.uncommitted or worker.commit_requested:
                continue
            due = worker.last_progress_at + self._config.lease // WAITS_PER_LEASE
            if self._attempts.free_splits.size and not worker.contested and self._now < due:
                self._commit_at = earliest(self._commit_at, due)
            else:
                worker.commit_requested = True
                self._outbox.send(worker, messages.Commit(worker.last_attempt))

    # --- free tasks ------------------------------------------------------------------------------

    def _assign_free_tasks(self, usable: list[WorkerState], can_reduce: bool) -> None:
        """Assign waiting tasks to workers, beginning with those that have the fewest unfinished
        tasks. Among workers with equally many, stragglers come last."""
        free_splits, free_partitions = self._attempts.free_splits, self._attempts.free_partitions
        if not free_splits.size and not (free_partitions and can_reduce):
            return
        tail = TAIL_SPLITS * max(len(usable), self._config.workers)
        limit = IN_FLIGHT_MAX if free_splits.size > tail else 1
        available = [w for w in usable if len(w.in_flight) < limit and not w.contested]
        available.sort(key=lambda worker: worker.slow_since is not None)
        for depth in range(limit):
            for worker in available:
                if len(worker.in_flight) > depth:
                    continue
                if free_splits.size > (tail if depth else 0):
                    if (task := self.router.next_split(worker)) is not None:
                        self._send_task(worker, MAP, task)
                elif depth == 0 and free_partitions and can_reduce:
                    self._send_task(worker, REDUCE, heappop(free_partitions))

    # --- copies ----------------------------------------------------------------------------------

    def _to_copy(self, usable: list[WorkerState], can_reduce: bool) -> Iterator[Attempt]:
        """Yield an attempt of each task that should get a backup copy, because all its attempts are
        on stragglers. The caller must start each copy before it asks for the next."""
        overdue = [worker for worker in usable if self._is_overdue(worker)]
        nodes = {worker.node for worker in overdue}
        for worker in overdue:
            for attempt in self._worth_copying(worker):
                rivals = self._attempts.live_attempts(attempt.kind, attempt.item)
                if (
                    len(rivals) <= COPIES_MAX
                    and all(rival.node in nodes for rival in rivals)
                    and (attempt.kind == MAP or can_reduce)
                ):
                    yield attempt

    def _worth_copying(self, worker: WorkerState) -> list[Attempt]:
        """Return the attempts of a straggler that are worth a backup copy: all whose results can
        still be accepted, but of each compressed file or other stream only the first chunk.

        A copy has to decode its stream from the beginning. If the copy of the first chunk finishes
        first, the later chunks are assigned again, and its worker is already positioned to decode
        them.
        """
        attempts, stream_of = self._attempts, self.router.stream_of
        numbers = worker.in_flight + worker.uncommitted
        live = [attempts.current[n] for n in numbers if n not in attempts.superseded]
        splits = sorted((one.item for one in live if one.kind == MAP), reverse=True)
        first = {stream: task for task in splits if (stream := stream_of(task))}
        later = {task for task in splits if stream_of(task)} - set(first.values())
        return [one for one in live if one.kind != MAP or one.item not in later]

    def _is_overdue(self, worker: WorkerState) -> bool:
        """Return whether a straggler has been slow for long enough to start backup copies of its
        tasks.

        A successful copy makes the map output in the straggler's memory worthless. So it must have
        been slow for half the time that the job would need to map those splits again.
        """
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
            task = messages.Map.of(number, item, messages.Split(*self._config.tasks[item]), skip)
            worker.preferred_split = item + 1
            self._outbox.send(worker, self.router.route(worker, task))
        else:
            runs = sorted(self._attempts.job_state.runs.values(), key=lambda run: run.tasks)
            files = tuple((run.run, run.path, run.size, run.digest) for run in runs)
            self._outbox.send(worker, messages.Reduce(number, item, files, skip))
