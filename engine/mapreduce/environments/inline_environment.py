"""Environment that runs tasks in the calling process.

Scheduler, executor, runs and journal are the same as with worker processes, so a job that works
here works there. Nothing runs in the background: a debugger stops in the job's code, and an
exception of that code is the cause of the `JobFailed` that the caller gets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from engine.mapreduce import messages, progress
from engine.mapreduce.environments.job_environment import JobEnvironment
from engine.mapreduce.execution.executor import AttemptFailed
from engine.mapreduce.execution.task_runner import TaskRunner, attach_any_probe, make_executor
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import Plan
from engine.mapreduce.request import probed
from engine.sansio import Event, Link, Nanos, ProgressChanged, Received, Send
from engine.static_typing import TYPE_CHECKING
from engine.storage.journal import Journal

if TYPE_CHECKING:
    from engine.mapreduce.execution.job_watch import JobWatch


class InlineEnvironment(JobEnvironment):
    """Implements `engine.sansio.Environment` with this process as the worker."""

    def __init__(self, plan: Plan, journal: Journal, output: OutputDirectory) -> None:
        super().__init__(plan, journal, output)
        self.page = memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q")
        self._inbox: deque[tuple[Link, object]] = deque()
        self._task_runner: TaskRunner | None = None
        self._link = Link("worker", 0)
        self._watch: JobWatch | None = None

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return the pending events. If there are none, first run the next task in this process,
        and return the events that it causes."""
        if not self._events and self._inbox:
            self._link, message = self._inbox.popleft()
            self._handle_message(message)
        return self._take_events()

    def _handle_message(self, message: object) -> None:
        if isinstance(message, messages.JobConfig):
            self._drop_worker()
            executor = probed(make_executor, "start", message.label)(
                message, self.page, self.plan.job
            )
            if message.records_reads and self._watch is None:
                from engine.mapreduce.execution.job_watch import JobWatch
                from engine.mapreduce.loading.reachable import Reachable
                from engine.mapreduce.random_states import CommonSeed

                self._watch = JobWatch(Reachable.from_job(type(self.plan.job)))
                self._watch.start(self.plan.job, message, CommonSeed(message.run_seed))
            executor.watch = self._watch
            attach_any_probe(executor)
            self._task_runner = TaskRunner(executor, self._on_report)
        elif isinstance(message, messages.Stop):
            self._drop_worker()
        else:
            assert self._task_runner is not None, "a task before JobConfig"
            try:
                self._task_runner.run_task(message)
            except AttemptFailed as error:
                if error.reason != "run":  # the job fails with the first of the other errors
                    self.user_error = self.user_error or error.__cause__
                self._task_runner.report_failure(message, error)

    def _drop_worker(self) -> None:
        """Simulate the end of the worker: discard its executor, with the map output that it has not
        reported as written to disk."""
        if self._task_runner is not None:
            self._task_runner.executor.abandon()
            self._task_runner = None

    def _on_report(self, report: messages.Report) -> None:
        self._events.append(ProgressChanged(self._link.node, tuple(self.page)))
        self._events.append(Received(self._link, report))

    def bytes_read(self) -> int:
        """Return the input bytes that were read so far."""
        return self.page[progress.BYTES]

    def send(self, sends: Iterable[Send]) -> None:
        """Queue messages, which `poll` handles later."""
        self._inbox.extend((link, message) for link, message in sends)

    def spawn(self, node: int) -> None:
        """Register this process as the worker."""
        self._events.append(Received(Link("worker", node), messages.Join(0)))

    def wait(self, deadline: Nanos | None) -> None:
        """Sync the journal and return, since `poll` does the work."""
        self._sync_journal()

    def close(self) -> None:
        """Stop watching the job's code."""
        if self._watch is not None:
            self._watch.stop()
