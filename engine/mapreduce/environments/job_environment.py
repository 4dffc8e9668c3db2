"""Base class of the environments in which the scheduler of a job runs, and its main loop.

An environment does the I/O that the scheduler requests. The subclasses differ in how workers get
their tasks and how the journal is synced. Deleting files, publishing and the clock are the same for
all, and are here.
"""

from __future__ import annotations

import errno
import sys
from collections import deque
from collections.abc import Sequence
from time import monotonic, monotonic_ns

from engine.errors import JobFailed
from engine.mapreduce import messages, progress
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan, build_manifest
from engine.mapreduce.request import ChangesProgram, NotForWorkers
from engine.mapreduce.scheduling.scheduler_types import Urgency
from engine.sansio import (
    Environment,
    Event,
    Job,
    JobFinished,
    Nanos,
    Ready,
    Received,
    Synced,
    Write,
)
from engine.sansio_server import Server
from engine.static_typing import TYPE_CHECKING
from engine.storage.files import is_disk_full, remove_tree, unlink_if_exists
from engine.storage.journal import Journal

if TYPE_CHECKING:
    from engine.mapreduce.monitoring.monitor import Monitor
    from engine.mapreduce.scheduling.scheduler import JobResult, Scheduler

PAGE_SAMPLE_NS = 50_000_000
"""Interval at which the coordinator reads the workers' progress from shared memory, if progress is
displayed or the job has a record timeout."""
SAMPLES_PER_LEASE, LEASE_SAMPLE_NS_MAX = 50, 200_000_000
"""Rate at which the workers' progress is read if it is only needed to detect hung workers: the
number of reads within the timeout for a hung worker, and the longest interval between reads."""
REMOVE_TRIES = 100
SYNC_INTERVAL_NS = 500_000_000
"""Minimum interval between two syncs of the journal. It does not apply to records that must be on
disk before further tasks can start."""
_OUTPUT_RECORDS = (messages.OutputAccepted, messages.KeysSkipped, messages.JobCounted)
_NOT_FOR_WORKERS = {messages.NOT_CREATED: NotForWorkers, messages.CHANGED_PROGRAM: ChangesProgram}


class JobEnvironment(Environment):
    """Implements the parts of `engine.sansio.Environment` that do not depend on the workers."""

    def __init__(self, plan: Plan, journal: Journal, output: OutputDirectory) -> None:
        self.plan, self.journal, self.output = plan, journal, output
        self.user_error: BaseException | None = None
        """Exception that the job's own code has raised in this process."""
        self.peak_memory = 0
        """Largest resident memory of any worker process, in bytes; known once the job has ended."""
        self.urgency = Urgency()
        """The scheduler's hint for the next `wait`: how long messages may stay unread, and whether
        it is waiting for a journal sync."""
        self._events: deque[Event] = deque()
        self._ticket = self._synced_ticket = 0
        self._sync_at = 0
        self._sampled_at = self._bytes_of_exited = 0
        self.sample_interval = PAGE_SAMPLE_NS

    def now(self) -> Nanos:
        """Return CLOCK_MONOTONIC."""
        return monotonic_ns()

    def write(self, writes: Sequence[Write]) -> int:
        """Append records to the journal without syncing it, and return the sequence number (ticket)
        by which their sync is reported later."""
        try:
            self.journal.append([write.record for write in writes])
        except OSError as error:
            if not is_disk_full(error):
                raise
            advice = "free some, or name another disk with --out"
            raise JobFailed(f"{self.journal.path}: no space left; {advice}.") from error
        if not all(isinstance(write.record, _OUTPUT_RECORDS) for write in writes):
            self._sync_at = 0
        self._ticket += 1
        return self._ticket

    def _sync_journal(self) -> None:
        if self._synced_ticket < self._ticket and monotonic_ns() >= self._sync_at:
            self.journal.sync()
            self._sync_at = monotonic_ns() + SYNC_INTERVAL_NS
            self._synced_ticket = self._ticket
            self._events.append(Synced(self._ticket))

    def _check_runnable(self, event: Event) -> Event:
        """Return the event unchanged, unless it says that a worker could not load or construct the
        user's `Job`, or that the job has changed a variable of its program.

        In that case, raise NotForWorkers, so that the job can run in this process. But with
        `--listen`, return the event as an ordinary failure of the job's code.
        """
        if not isinstance(event, Received) or not isinstance(event.message, messages.Failed):
            return event
        if (error := _NOT_FOR_WORKERS.get(event.message.reason)) is None:
            return event
        if self.plan.request.listen is None:
            raise error(event.message.detail)
        return event._replace(message=event.message._replace(reason="user", detail=""))

    def _take_events(self) -> list[Event]:
        events = []
        while self._events:
            events.append(self._events.popleft())
        return events

    def start(self, job: Job) -> None:
        """Carry out an I/O request of the scheduler, such as `Spawn` or `DeleteFiles`, and queue
        its `JobFinished` event."""
        work = job.work
        if isinstance(work, messages.Publish):
            self.publish(job, work)
            return
        if isinstance(work, messages.Probe):
            self._finish(job, self._probe(work))
            return
        self._finish(job)
        if isinstance(work, messages.Spawn):
            self.spawn(work.node)
        elif isinstance(work, messages.Kill):
            self.kill(work.node)
        elif isinstance(work, messages.DeleteFiles):
            for path in work.paths:
                unlink_if_exists(path)
        else:
            _remove_while_written(self.plan.planned.scratch)
            _remove_while_written(self.output.parts_path)

    def _probe(self, work: messages.Probe) -> tuple[messages.Activity, ...]:
        from engine.runtime.system import read_activity

        local = ((node, pid) for node, pid in work.processes if self.is_local(node, pid))
        found = ((node, read_activity(pid)) for node, pid in local)
        return tuple(messages.Activity(node, *activity) for node, activity in found if activity)

    def publish(self, job: Job, work: messages.Publish) -> None:
        """Publish the output files and the manifest. An error of the disk is reported to the
        scheduler, which then fails the job."""
        manifest = build_manifest(self.plan, work)
        try:
            lost = self.output.publish(work, manifest, self.crash_point)
            self._finish(job, lost)
        except JobFailed as error:
            self._finish(job, error=str(error))
        except OSError as error:
            self._finish(job, error=self.output.describe_publish_error(error))

    def _finish(self, job: Job, result: object = None, error: str = "") -> None:
        self._events.append(JobFinished(job.number, result, error))

    def crash_point(self, name: str) -> None:
        """Do nothing. Tests replace this method to simulate a crash at the named step of
        publishing."""

    def _is_sample_due(self, force_sample: bool) -> bool:
        """Return whether to read the workers' progress from shared memory now."""
        now = monotonic_ns()
        if not force_sample and now - self._sampled_at < self.sample_interval:
            return False
        self._sampled_at = now
        return True

    # --- methods of the subclasses ---

    def spawn(self, node: int) -> None:
        """Start the worker with this number."""
        raise NotImplementedError

    def kill(self, node: int) -> None:
        """Kill the worker with this number."""

    def is_local(self, node: int, pid: int) -> bool:
        """Return whether the pid that a worker has reported names its process on this computer."""
        return True

    def bytes_read(self) -> int:
        """Return the input bytes that all workers, dead ones too, have read so far."""
        raise NotImplementedError

    def wait(self, deadline: Nanos | None) -> None:
        """Block until there is input or `deadline` passes."""
        raise NotImplementedError


def _remove_while_written(path: str) -> None:
    """Remove a directory, and retry if a file appears in it meanwhile. Backup copies of finished
    tasks may still be creating their files."""
    for tries_left in reversed(range(REMOVE_TRIES)):
        try:
            remove_tree(path)
            return
        except OSError as error:
            if error.errno != errno.ENOTEMPTY or not tries_left:
                raise


def poll_timeout(deadline: Nanos | None, timeout_max: int) -> int:
    """Return the milliseconds until `deadline`, at most `timeout_max`."""
    if deadline is None:
        return timeout_max
    return min(timeout_max, max(0, -(-(deadline - monotonic_ns()) // 1_000_000)))


# --- main loop of a job ---------------------------------------------------------------------------


def run_to_end(scheduler: Scheduler, environment: JobEnvironment) -> JobResult:
    """Run the scheduler's loop until the job has ended, and return its result. Progress is shown
    meanwhile if the request asks for that."""
    request = environment.plan.request
    if not request.progress and request.monitor is None:
        if request.record_timeout is None:
            lease = scheduler.config.lease
            environment.sample_interval = min(lease // SAMPLES_PER_LEASE, LEASE_SAMPLE_NS_MAX)
        return _run(Server(scheduler, environment), scheduler, environment)
    server = _ObservedServer(scheduler, environment)
    try:
        return _run(server, scheduler, environment)
    finally:
        server.close()


def _run(server: Server, scheduler: Scheduler, environment: JobEnvironment) -> JobResult:
    stalls, missing = None, environment.plan.handover.missing_threads
    if missing:
        from engine.runtime.workers.stalls import StallWatch

        stalls = StallWatch()
    while scheduler.outcome is None:
        wake_at = server.run_once()
        if scheduler.outcome is None:
            if stalls is not None and stalls.has_stalled(_busy_workers(scheduler)):
                raise NotForWorkers.stalled(missing)
            environment.urgency = scheduler.urgency()
            environment.wait(wake_at)
    return scheduler.outcome


def _busy_workers(scheduler: Scheduler) -> dict[int, object]:
    """Return the progress of each of the coordinator's own workers that has work, by its pid."""
    workers = (one for one in scheduler.pool.usable() if one.busy or one.owes_teardown)
    return {one.pid: one.position[: progress.HEARTBEAT] for one in workers if one.supervised}


class _ObservedServer(Server):
    """The scheduler's event loop, extended to pass the events and decisions of each iteration to
    the progress bar and the status monitor."""

    def __init__(self, scheduler: Scheduler, environment: JobEnvironment) -> None:
        from engine.mapreduce.monitoring.progress_bar import ProgressBar
        from engine.mapreduce.monitoring.progress_meter import ProgressMeter

        super().__init__(scheduler, environment)
        request, now = environment.plan.request, monotonic()
        self._events: list[Event] = []
        self._meter = ProgressMeter(scheduler, environment.plan, now)
        draws = request.progress and sys.stderr is not None
        self._bar = ProgressBar(self._meter, now) if draws else None
        self._monitor: Monitor | None = request.monitor
        if self._monitor is not None:
            self._monitor.begin_step(self._meter, environment.bytes_read, environment.is_local)

    def filter_events(self, events: list[Event]) -> list[Event]:
        self._events = events
        return events

    def apply_ready(self, ready: Ready) -> None:
        now = monotonic()
        self._meter.observe(now, self._events, ready)
        if self._monitor is not None:
            self._monitor.observe(self._events, ready)
        if self._bar is not None:
            self._bar.update(now)

    def close(self) -> None:
        """Erase the progress bar and let the monitor take its last figures. This must happen before
        the environment is closed."""
        if self._bar is not None:
            self._bar.close()
        if self._monitor is not None:
            self._monitor.end_step()
