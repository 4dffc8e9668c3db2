"""Worker pool: starts worker processes, checks their timeouts, and finds the causes of deaths.

A worker has three timeouts, measured by the coordinator's own clock. `JOIN_TIMEOUT` runs until it
joins. The lease applies while it has attempts, and begins again when its progress page changes.
`record_timeout` applies while it runs user code, and begins again with each record. When a timeout
expires, the worker is dropped and its uncommitted tasks are free at once, even if the process still
runs.
"""

from __future__ import annotations

from functools import partial

from engine.mapreduce.messages import Kill, Spawn, TearDown
from engine.mapreduce.progress import ATTEMPT, HOOK_PHASES, PHASE, TEARING_DOWN
from engine.mapreduce.scheduling.attempts import MAP, Attempt, AttemptTable, WorkerState
from engine.mapreduce.scheduling.failure_tracker import (
    SPAWN_FAILURES_MAX,
    FailureTracker,
    TrackedTask,
    describe_exit,
    describe_partition,
    was_killed,
)
from engine.mapreduce.scheduling.outbox import Outbox
from engine.mapreduce.scheduling.scheduler_types import SchedulerConfig
from engine.sansio import SECOND, Link, Nanos, earliest

JOIN_TIMEOUT: Nanos = 30 * SECOND
"""Time for a new process to join. Usually it takes 0.1 s, on an overloaded computer 5 s."""
SPAWNS_PER_STEP = 8
"""Maximum number of worker processes that one step of the scheduler starts.

Starting a process blocks the coordinator, so the limit lets the first workers get tasks before more
are started. The end of each `Spawn` request triggers the next step.
"""


class WorkerPool:
    """The scheduler's view of all workers by node number, including dead ones.

    Those with numbers below `_next_node` are *supervised*: the coordinator has started them. The
    others have joined by themselves.
    """

    def __init__(self, config: SchedulerConfig, attempts: AttemptTable, outbox: Outbox) -> None:
        self.workers: dict[int, WorkerState] = {}
        self.deaths = 0
        self.failures = FailureTracker(config.skip_bad)
        self.teardown_failure: tuple[str, str] | None = None
        """(sentence, traceback) of the first `teardown` that has failed."""
        self._config = config
        self._attempts = attempts
        self._outbox = outbox
        self._spawn_jobs: dict[int, int] = {}
        self._to_spawn: list[WorkerState] = []
        self._next_node = 0
        self._failed_starts = 0
        self._quiet_until: Nanos | None = None
        """Cached time before which no timeout can expire, so that the workers need not be checked
        until then. None if an event could bring a timeout forward."""

    def usable(self) -> list[WorkerState]:
        return [worker for worker in self.workers.values() if worker.usable]

    # --- links -----------------------------------------------------------------------------------

    def worker_of(self, link: Link) -> WorkerState | None:
        """Return the worker at the other end of a connection (`link`), and mark it as reachable.
        Return None if that worker is unknown or dead, or has joined over another connection."""
        worker = self.workers.get(link.node)
        if worker is None or worker.dead or worker.link != link:
            return None
        worker.unreachable = False
        return worker

    def join(self, now: Nanos, link: Link, pid: int) -> WorkerState | None:
        """Register a worker that has sent `Join`, and return its state. Return None if the worker
        is dead or the message is a duplicate.

        A known worker that joins over a new connection starts afresh: the attempts that were sent
        over its old connection are revoked.
        """
        worker = self.workers.get(link.node)
        if worker is None:
            worker = self.workers[link.node] = WorkerState(link.node, False, now)
        if worker.dead or (worker.link is not None and link.incarnation <= worker.link.incarnation):
            return None
        self._attempts.revoke(worker)
        if worker.supervised:
            self._failed_starts = 0
        worker.link, worker.unreachable, worker.preferred_split = link, False, -1
        worker.pid, worker.last_chunk = pid, -1
        return worker

    def on_link_change(self, link: Link, up: bool) -> None:
        """Handle a worker's connection going up or down. If the worker was started separately and
        has disconnected, take its tasks away.

        A worker that the coordinator has started keeps its tasks. `on_exit` reports if it dies, and
        if only the connection is lost, the worker times out for lack of progress.
        """
        worker = self.workers.get(link.node)
        if worker is not None and not worker.supervised and worker.link == link:
            worker.unreachable, worker.unreachable_since = not up, None
            if worker.unreachable:
                self._attempts.revoke(worker)

    def on_progress(self, now: Nanos, node: int, position: tuple[int, ...]) -> None:
        worker = self.workers.get(node)
        if worker is not None and not worker.dead:
            # Pages are sampled, so this change may be older than a disconnect. Only a message
            # shows that a disconnected worker is reachable again.
            if worker.unreachable_since is not None:
                worker.unreachable, worker.unreachable_since = False, None
            worker.on_progress(now, position)

    # --- processes -------------------------------------------------------------------------------

    def start_missing(self, now: Nanos) -> None:
        """Start processes until the configured number of workers is running.

        One call starts at most `SPAWNS_PER_STEP` processes. But all missing workers are registered
        at once, since the environment may have started them in advance.
        """
        alive = len([w for w in self.workers.values() if w.supervised and not w.dead])
        if alive == self._config.workers and not self._to_spawn:
            return
        for _ in range(self._config.workers - alive):
            node, self._next_node = self._next_node, self._next_node + 1
            self.workers[node] = WorkerState(node, True, now)
            self._to_spawn.append(self.workers[node])
        waiting = [worker for worker in self._to_spawn if not worker.dead]
        self._to_spawn = waiting[SPAWNS_PER_STEP:]
        for worker in waiting[:SPAWNS_PER_STEP]:
            worker.started_at = now
            self._spawn_jobs[self._outbox.start(Spawn(worker.node))] = worker.node

    def kill_losers(self) -> None:
        """At the end of the job, kill the coordinator's own workers that are still busy or are
        stragglers, since they would not read `Stop` soon."""
        for worker in self.usable():
            if worker.supervised and (worker.busy or worker.slow_since is not None):
                self._outbox.start(Kill(worker.node))

    def on_spawned(self, job: int, error: str) -> None:
        """Handle the result of a request to start a worker: after an `error`, mark that worker as
        dead. Do nothing if `job` is the number of another I/O request."""
        node = self._spawn_jobs.pop(job, None)
        if node is not None and error and not self.workers[node].dead:
            self.workers[node].dead = True
            self._on_spawn_failed(error)

    def on_exit(self, now: Nanos, node: int, code: int) -> None:
        worker = self.workers.get(node)
        if worker is None or worker.dead:
            return
        worker.dead = True
        self.deaths += 1
        if worker.position[PHASE] == TEARING_DOWN and not was_killed(code):
            text = f"teardown ended its worker with {describe_exit(code)}; correct the method"
            self.on_teardown_failed(worker, text)
        if was_killed(code) and not worker.busy:
            self.failures.record_idle_kill(now)
        if worker.link is None:
            if was_killed(code):  # from outside: no start failure, but limited as well
                self._count_death(None, describe_exit(code))
            else:
                self._on_spawn_failed(describe_exit(code))
            return
        attempt = self._attempts.current_attempt(worker)
        if attempt is not None:
            # Tasks are run in the order in which they were sent, so earlier ones were finished,
            # even if their reports were lost.
            for number in worker.in_flight + worker.uncommitted:
                if number < attempt.number:
                    before = self._attempts.current[number]
                    self.failures.reset_exits(before.kind, before.item)
        in_job = self._names_attempt(worker, attempt) or worker.position[PHASE] in HOOK_PHASES
        self._attempts.revoke(worker)
        if attempt is None or not in_job:
            self._count_death(attempt, describe_exit(code))
        else:
            self._fail_if(self.failures.on_exit(self._task(attempt), worker.position, code, now))

    def _on_spawn_failed(self, reason: str) -> None:
        self._failed_starts += 1
        if self._failed_starts >= SPAWN_FAILURES_MAX:
            self._outbox.fail(
                f"{self._failed_starts} worker processes in a row ended before they could start "
                f"(the last: {reason}); see their messages above"
            )

    # --- teardown --------------------------------------------------------------------------------

    def tear_down(self, now: Nanos) -> bool:
        """Send `TearDown` to each worker that has had tasks since its last `TearDown`. Return
        whether all reachable workers have answered."""
        if not self._config.has_teardown:
            return True
        for worker in self.usable():
            if worker.teardown_after != worker.last_attempt:
                worker.teardown_after, worker.owes_teardown = worker.last_attempt, True
                worker.last_progress_at = now
                self._outbox.send(worker, TearDown(worker.last_attempt))
        return not any(worker.owes_teardown for worker in self.usable())

    def on_torn_down(self, worker: WorkerState, last_attempt: int) -> None:
        if worker.owes_teardown and last_attempt == worker.teardown_after:
            worker.owes_teardown = False

    def on_teardown_failed(self, worker: WorkerState, text: str, detail: str = "") -> None:
        worker.owes_teardown = False
        self.teardown_failure = self.teardown_failure or (text, detail)

    # --- timeouts ---------------------------------------------------------------------------------

    def drop_timed_out(self, now: Nanos) -> None:
        """Take the tasks away from workers whose timeout has expired, and kill new processes that
        have not joined in time.

        If no healthy worker is left, let workers that timed out earlier get tasks again.
        """
        if self._quiet_until is not None and now < self._quiet_until:
            return
        none_healthy = self._none_healthy()
        for worker in list(self.workers.values()):
            limit = self._deadline_of(worker, none_healthy)
            if limit is None or now < limit:
                continue
            if worker.unreachable:
                worker.unreachable = False
            elif worker.link is None:
                worker.dead = True
                self._outbox.start(Kill(worker.node))
                self._on_spawn_failed(f"it did not join within {JOIN_TIMEOUT // SECOND} s")
            else:
                self._drop_worker(now, worker)
        self._quiet_until = None
        if self._config.record_timeout is None and not self.needs_probes(now):
            # Events can only extend the other timeouts, or begin new ones.
            shortest = min(self._config.lease, JOIN_TIMEOUT)
            self._quiet_until = earliest(self.deadline(), now + shortest)

    def deadline(self) -> Nanos | None:
        """Return when `drop_timed_out` must next be called: at or before the expiry of the next
        timeout."""
        if self._quiet_until is not None:
            return self._quiet_until
        none_healthy = self._none_healthy()
        limits = [self._deadline_of(worker, none_healthy) for worker in self.workers.values()]
        return earliest(*limits)

    def needs_probes(self, now: Nanos) -> bool:
        """Return whether the scheduler must ask the operating system which workers are stopped or
        slow, because a timeout depends on that.

        One case is a record that has used a quarter of `record_timeout`, since time in which its
        worker is stopped does not count. The other is a worker that has timed out, which gets tasks
        again if all others are stragglers.
        """
        if self._quiet_until is not None:
            return False
        timeout = self._config.record_timeout
        for worker in self.workers.values():
            if worker.unreachable and worker.unreachable_since is not None and not worker.dead:
                return True
            in_record = worker.busy and worker.is_timed
            if timeout is not None and in_record and now - worker.record_started_at >= timeout // 4:
                return True
        return False

    def _none_healthy(self) -> bool:
        return all(worker.slow_since is not None for worker in self.usable())

    def on_loop_stalled(self, delay: Nanos) -> None:
        """Extend all timeouts, because the coordinator itself did not run for this long."""
        margin = self._config.lease // 4
        record_margin = min(margin, (self._config.record_timeout or self._config.lease) // 4)
        for worker in self.workers.values():
            if delay > margin:
                worker.last_progress_at += delay + margin
                worker.started_at += delay + margin
            if delay > record_margin:
                worker.record_started_at += delay + record_margin

    def _deadline_of(self, worker: WorkerState, none_healthy: bool) -> Nanos | None:
        if worker.unreachable and none_healthy and worker.unreachable_since is not None:
            return worker.unreachable_since + self._config.lease
        if worker.dead or worker.unreachable:
            return None
        if worker.link is None:
            return worker.started_at + JOIN_TIMEOUT
        if not worker.busy and not worker.owes_teardown:
            return None
        limit = worker.last_progress_at + self._config.lease
        if self._config.record_timeout is not None and worker.is_timed:
            limit = min(limit, worker.record_started_at + self._config.record_timeout)
        return limit

    def _drop_worker(self, now: Nanos, worker: WorkerState) -> None:
        """Free the tasks of a worker that hangs or is suspended. Kill it if the coordinator has
        started it, or if it has exceeded the record timeout."""
        timeout = self._config.record_timeout
        record_time = now - worker.record_started_at
        hung = timeout is not None and worker.is_timed and record_time >= timeout
        attempt = self._attempts.current_attempt(worker)
        in_record = self._names_attempt(worker, attempt)
        is_live = attempt is not None and attempt.number not in self._attempts.superseded
        self._attempts.revoke(worker)
        worker.dead, worker.unreachable = worker.supervised, not worker.supervised
        worker.unreachable_since = now
        if worker.supervised:
            self.deaths += 1
        if worker.supervised or hung:
            self._outbox.start(Kill(worker.node))
        if hung and attempt is not None and (in_record or (is_live and not worker.in_user_code)):
            seconds = (timeout or 0) / SECOND
            self._fail_if(self.failures.on_timeout(self._task(attempt), worker.position, seconds))
        elif worker.supervised:
            self._count_death(attempt, "killed because it made no progress")

    # --- causes of deaths ------------------------------------------------------------------------

    def _names_attempt(self, worker: WorkerState, attempt: Attempt | None) -> bool:
        """Return whether the worker was last seen in the job's code at a record of this attempt, so
        that the record can be blamed for a failure.

        Return False if another attempt at the same task was accepted, since that one may have
        processed the record.
        """
        if attempt is None or attempt.number in self._attempts.superseded:
            return False
        return worker.in_user_code and worker.position[ATTEMPT] == attempt.number

    def _count_death(self, attempt: Attempt | None, reason: str) -> None:
        """Count a worker's death against the task of `attempt`, or against a common limit for idle
        workers if it had none. Fail the job if the limit is exceeded."""
        task = (
            TrackedTask("idle", 0, lambda _: "no task") if attempt is None else self._task(attempt)
        )
        self._fail_if(self.failures.on_death(task, reason))

    def _fail_if(self, text: str) -> None:
        if text:
            self._outbox.fail(text)

    def _task(self, attempt: Attempt) -> TrackedTask:
        describe = self._config.describe_split if attempt.kind == MAP else describe_partition
        return TrackedTask(attempt.kind, attempt.item, partial(describe, attempt.item))
