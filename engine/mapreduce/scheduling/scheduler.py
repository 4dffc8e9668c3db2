"""MapReduce scheduler: assigns splits and partitions to workers, and decides when the job is done.

It is protocol logic without I/O (see `engine.sansio`). Its inputs are messages from workers,
completed journal syncs and process exits. Its outputs are messages, journal records and I/O jobs
(start or kill a process, publish, delete files). Its parts: `job_state` (accepted runs and
outputs), `attempts` (which worker has which task), `dispatcher` (which worker gets which task),
`split_queue` and `stream_router` (which split is next), `stragglers` (which worker is slow),
`worker_pool` (processes and leases), `failure_tracker` (deaths and bad records), `outbox`.

Phases of a job

1. *Map.* Each worker has up to two splits in flight and adds them to one table. A worker decides
   when to commit: it then writes one run file for all splits since the last commit. The first
   report of a split is journaled, and that run is the split's output from then on. The files of
   later reports of the same split are deleted.
2. *Reduce* begins when every split is in a run whose journal record is synced. There is one output
   per partition. If a reducer finds a damaged run, the splits in it return to phase 1; existing
   outputs stay.
3. *Publish.* `Publishing` is journaled in the same group as the last output, so it always follows
   all of them. Once it is synced, the environment renames the outputs and writes the manifest.
   If the job has a `teardown`, `Publishing` waits until the workers have run it. A job that fails
   waits for that too, but for one `lease` at most.
4. *Done.* When `Published` is synced, workers receive `Stop`, and the scratch directory is
   deleted. They stop only now, because a lost output must be reduced again.

Failures

* A process dies (`ProcessExited`), or a joined worker disconnects: its uncommitted tasks are free
  again at once, and a supervised process is replaced at once.
* A worker's progress page does not change for a `lease` while it has tasks: the same, and a
  supervised worker is killed. A joined worker may only be suspended. Its tasks are taken away and
  its later reports are rejected. When it makes progress again (or only stragglers are left), it
  gets a `Commit` and then new tasks.
* A worker is stopped or gets little CPU time, and another one is idle: that one gets a copy of its
  task. The first report wins, and the job does not wait for the other. See `dispatcher`.
* The same record crashes workers, or takes longer than `record_timeout`: see `failure_tracker`.
* The coordinator dies: the next one reads the journal (`RecoveredJob`), gives its attempts higher
  numbers than all earlier ones, and continues. The last cleanup deletes files without a journal
  record.

Requirements for the environment: `Spawn` numbers are never reused, and identify the process in
`ProcessExited`, `ProgressChanged` and `Link.node`; other nodes are workers that joined by
themselves. Before `ProcessExited`, it must send `ProgressChanged` with the last contents of the
page, which name the current record. It fills in the `pages_path` and `slot` of a `JobConfig`. A
`DeleteFiles` only names files that workers have reported.
"""

from __future__ import annotations

from collections.abc import Sequence

from engine import sansio
from engine.errors import JobFailed, UsageError
from engine.mapreduce import messages
from engine.mapreduce.scheduling.attempts import MAP, REDUCE, AttemptTable, WorkerState
from engine.mapreduce.scheduling.dispatcher import Dispatcher
from engine.mapreduce.scheduling.failure_tracker import BAD_FILES_MAX
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.outbox import Outbox
from engine.mapreduce.scheduling.scheduler_types import (
    JobProgress,
    JobResult,
    RecoveredJob,
    SchedulerConfig,
    Urgency,
)
from engine.mapreduce.scheduling.worker_pool import WorkerPool
from engine.sansio import Event, Link, Nanos, Ready
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from random import Random

__all__ = ["JobProgress", "JobResult", "RecoveredJob", "Scheduler", "SchedulerConfig"]

SAMPLES_MAX = 10
"""Skipped records that are kept as examples for the report."""


class Scheduler:
    """MapReduce scheduler: assigns tasks to workers; see the module's text.

    Invariants (`check`) are those of its parts: `JobState`, `AttemptTable`, `SplitQueue`. The
    simulation checks the invariants of a whole cluster.
    """

    def __init__(
        self, recovered: RecoveredJob, config: SchedulerConfig, rng: Random | None = None
    ) -> None:
        # The scheduler uses no random numbers; `rng` is part of the common interface.
        self.config = config
        self.outcome: JobResult | None = None
        self.job_state = JobState(len(config.tasks), config.partitions)
        for record in recovered.records:
            self.job_state.apply(record)
        self._outbox = Outbox()
        # Records of an earlier coordinator may not be synced yet; the first sync includes them.
        self._resume_ticket = 0
        if recovered.resumed or recovered.records:
            self._resume_ticket = self._write_journal(messages.JobResumed(self.job_state.epoch + 1))
        self.attempts = AttemptTable(self.job_state)
        self.pool = WorkerPool(config, self.attempts, self._outbox)
        self._dispatcher = Dispatcher(config, self.attempts, self.pool, self._outbox)
        self._now: Nanos = 0
        skipped = self.job_state.accepted_skipped_keys()
        self._samples = [text for keys in skipped for text in keys.samples][:SAMPLES_MAX]
        self._synced_ticket = 0
        self._run_ticket = self._publish_ticket = self._resume_ticket
        self._dropped_runs: list[tuple[int, str]] = []
        self._publish_job = 0
        self._inputs_checked = False
        self._fail_at: Nanos | None = None
        """Time at which a job that has failed stops waiting for `teardown`."""

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        """Handle events, then assign tasks. Does nothing once the job has ended."""
        self._now = now
        for event in events:
            if self.outcome is None:
                self._handle_event(event)
        if self.outcome is not None:
            return
        self.pool.drop_timed_out(now)
        if self._fail_at is None:
            if self.job_state.reduce_done and not self._tear_down():
                return
            self._advance_phase()
            if self.job_state.reduce_done:
                return  # All outputs exist, so failures of workers no longer matter.
            if self.job_state.map_done and not self._inputs_checked:
                self._check_inputs()
        if self._outbox.failure is not None:
            self._fail_at = self._fail_at or now + self.config.lease
            if self.pool.tear_down(now) or now >= self._fail_at:
                self._fail(*self._outbox.failure)
            return
        self.pool.start_missing(now)
        if self._is_synced(self._resume_ticket):  # see `JobResumed`
            self._dispatcher.dispatch(now, self._can_start_reduce())

    def ready(self) -> Ready:
        """Return the messages, journal records and I/O jobs to carry out: `engine.sansio.Ready`."""
        dispatch_at = None if self.job_state.reduce_done else self._dispatcher.deadline()
        wake_at = sansio.earliest(self.pool.deadline(), self._fail_at or dispatch_at)
        return self._outbox.take_ready(None if self.outcome else wake_at)

    def urgency(self) -> Urgency:
        """Return how long the environment may let messages accumulate, and whether a journal sync
        is awaited. Handling several events in one step costs little more than handling one."""
        run_ticket = self._run_ticket if self.job_state.map_done else 0
        awaited = max(self._resume_ticket, run_ticket, self._publish_ticket)
        return Urgency(self._dispatcher.slack, not self._is_synced(awaited))

    def check(self) -> None:
        """Assert the invariants."""
        self.job_state.check()
        self.attempts.check(self.pool.workers.values())

    def status(self) -> JobProgress:
        """Return the progress of the job; cheap enough for every loop iteration."""
        job_state = self.job_state
        if self.outcome is not None:
            phase = "done" if self.outcome.ok else "failed"
        elif job_state.publishing:
            phase = "publish"
        else:
            phase = "reduce" if job_state.map_done else "map"
        unread = self._dispatcher.router.free_chunks()
        unread += sum(map(len, self.attempts.empty_splits.values()))
        return JobProgress(
            phase,
            len(job_state.run_of) - job_state.empty_tasks - unread,
            job_state.tasks_done - job_state.empty_tasks,
            job_state.partitions,
            len(job_state.outputs),
            len(self.pool.usable()),
            len(self.attempts.current),
            self.pool.deaths,
        )

    # --- events ----------------------------------------------------------------------------------

    def _handle_event(self, event: Event) -> None:
        match event:
            case sansio.Received(link, message):
                self._handle_message(link, message)
            case sansio.ProgressChanged(node, position):
                self.pool.on_progress(self._now, node, position)
            case sansio.Synced(ticket):
                self._synced_ticket = max(self._synced_ticket, ticket)
            case sansio.ProcessExited(node, code):
                self.pool.on_exit(self._now, node, code)
            case sansio.LinkChanged(link, up):
                self.pool.on_link_change(link, up)
            case sansio.LoopStalled(delay):
                self.pool.on_loop_stalled(delay)
            case sansio.JobFinished(job, result, error):
                self.pool.on_spawned(job, error)
                items = result if isinstance(result, Sequence) else ()
                self._dispatcher.stragglers.on_probed(self._now, job, items)
                if job == self._publish_job:
                    self._publish_job = 0
                    self._on_published(tuple(items), error)

    def _handle_message(self, link: Link, message: object) -> None:
        if isinstance(message, messages.Join):
            worker = self.pool.join(self._now, link, message.pid)
            if worker is not None:
                timed = self.config.record_timeout is not None
                job_config = self.config.job_config._replace(slot=worker.node, timed=timed)
                self._outbox.send(worker, job_config)
            return
        worker = self.pool.worker_of(link)
        if isinstance(message, messages.Committed | messages.Reduced):
            self._record_reads(message.reads)  # also if it is rejected: each is reported only once
        if isinstance(message, messages.Committed):
            self._on_committed(worker, message)
        elif isinstance(message, messages.Reduced):
            self._on_reduced(worker, message)
        elif worker is not None and isinstance(message, messages.Scanned):
            self._on_scanned(worker, message)
        elif isinstance(message, messages.Decoded):
            self._dispatcher.on_decoded(worker, message)
        elif worker is not None and isinstance(message, messages.Failed):
            self._on_failed(worker, message)
        elif worker is not None and isinstance(message, messages.TornDown):
            self.pool.on_torn_down(worker, message.last_attempt)

    def _record_reads(self, reads: tuple[tuple[str, str], ...]) -> None:
        if new := tuple(read for read in reads if read not in self.job_state.reads):
            self._write_journal(messages.ReadsRecorded(new))

    def _on_scanned(self, worker: WorkerState, message: messages.Scanned) -> None:
        number = message.attempt
        if number in worker.in_flight and self.attempts.find_owned(worker, number, MAP):
            worker.in_flight.remove(number)
            worker.uncommitted.append(number)
            self._dispatcher.on_scanned(self._now, message)

    def _on_committed(self, worker: WorkerState | None, message: messages.Committed) -> None:
        if worker is None or not self._can_accept_run(worker, message):
            self._reject_report(worker, message.attempts, MAP, message.path)
            return
        empty = [one for n in message.attempts for one in self.attempts.empty_splits.pop(n, ())]
        tasks = (*(self.attempts.complete(worker, number) for number in message.attempts), *empty)
        counters = messages.Counters(*message.counters[: len(messages.Counters._fields)])
        counters = counters._replace(empty_tasks=len(empty))
        run = self.job_state.last_run + 1
        record = messages.RunAccepted(run, tasks, *message[1:4], tuple(counters))
        self._write_job_counters(message)
        if notes := self.job_state.notes_to_keep(message.notes):
            self._write_journal(messages.InputsNoted(message.path, notes))
        self._run_ticket = self._write_journal(record)
        if counters.skipped:
            self._check_skip_limit(0, message.samples)

    def _can_accept_run(self, worker: WorkerState, message: messages.Committed) -> bool:
        """Return whether the file of map output in a worker's report can be accepted: all attempts
        that it covers are still assigned to this worker, and none of their splits is done already.
        """
        numbers, accepted_paths = message.attempts, self.job_state.accepted_paths
        if not numbers or len(set(numbers)) < len(numbers) or message.path in accepted_paths:
            return False
        attempts = [self.attempts.find_live(worker, number, MAP) for number in numbers]
        return all(one is not None and not self.job_state.run_of[one.item] for one in attempts)

    def _check_skip_limit(self, keys: int, samples: tuple[str, ...]) -> bool:
        """Return whether the job stays within `--skip-bad` if `keys` more keys are skipped. If not,
        fail the job. Either way, keep `samples` as examples."""
        self._samples += samples[: SAMPLES_MAX - len(self._samples)]
        skipped, allowed = self.job_state.skipped_count + keys, self.config.skip_bad
        if skipped <= allowed:
            return True
        self._outbox.fail(
            f"{skipped} bad records, more than the {allowed} that --skip-bad allows",
            "\n".join(self._samples),
        )
        return False

    def _on_reduced(self, worker: WorkerState | None, message: messages.Reduced) -> None:
        attempt = self.attempts.find_live(worker, message.attempt, REDUCE)
        if worker is None or attempt is None or message.path in self.job_state.accepted_paths:
            self._reject_report(worker, (message.attempt,), REDUCE, message.path)
            return
        if message.skipped:
            # Check this first: once the last output is accepted, failures are ignored.
            if not self._check_skip_limit(message.skipped, message.samples):
                self._reject_report(worker, (message.attempt,), REDUCE, message.path)
                return
            self._write_journal(
                messages.KeysSkipped(attempt.item, message.path, message.skipped, message.samples)
            )
        partition = self.attempts.complete(worker, message.attempt)
        self._write_job_counters(message)
        self._write_journal(messages.OutputAccepted(partition, *message[1:6]))

    def _write_job_counters(self, report: messages.Committed | messages.Reduced) -> None:
        if report.job_counters:
            self._write_journal(messages.JobCounted(report.path, report.job_counters))

    def _reject_report(
        self, worker: WorkerState | None, numbers: tuple[int, ...], kind: str, path: str
    ) -> None:
        """Reject a worker's report that the attempts `numbers` have written the file at `path`, and
        delete that file.

        Those of the attempts that are still assigned to the worker end as lost, since it no longer
        has their output in memory. The file is not deleted here if it was accepted through an
        earlier copy of the same report.
        """
        for number in numbers:
            if worker is not None and self.attempts.find_owned(worker, number, kind):
                self.attempts.fail(worker, number, "lost")
            else:
                self.attempts.outcome_counts["stale"] += 1
        dropped = [name for _, name in self._dropped_runs]
        if path not in self.job_state.accepted_paths and path not in dropped:
            self._outbox.delete_file(path)

    def _on_failed(self, worker: WorkerState, message: messages.Failed) -> None:
        """Handle a worker's report that an attempt has failed. The attempt number 0 means an error
        outside any task, such as a failed import."""
        if message.reason == messages.TEARDOWN:
            self.pool.on_teardown_failed(worker, message.text, message.detail)
            return
        attempt = self.attempts.current.get(message.attempt)
        if attempt is not None and attempt.node == worker.node:
            superseded = attempt.number in self.attempts.superseded
            self.attempts.fail(worker, attempt.number, "failed")
            if superseded:  # the job goes on, but the worker has emptied its table
                for number in list(worker.uncommitted):
                    self.attempts.fail(worker, number, "lost")
                return
        elif message.attempt != 0:
            return
        if message.reason == "run" and message.run == messages.NO_RUN and attempt is not None:
            # A temporary file of the merge was damaged: retry a limited number of times.
            if self.pool.failures.record_bad_file(attempt.kind, attempt.item):
                self._outbox.fail(f"{message.text}; check the disk of --scratch")
        elif message.reason != "run" or not 0 < message.run <= self.job_state.last_run:
            self._outbox.fail(message.text, message.detail, message.reason)
        elif message.run in self.job_state.runs:
            self._drop_run(message.run, message.text)

    def _drop_run(self, number: int, text: str) -> None:
        """Give up a file of map output that is missing or damaged, so that its splits are mapped
        again."""
        run = self.job_state.runs[number]
        self._dropped_runs.append((self._write_journal(messages.RunDropped(number)), run.path))
        self.pool.failures.reset_keys()
        for task in run.tasks:
            self.attempts.release(MAP, task)
            if self.pool.failures.record_bad_file(MAP, task):
                self._outbox.fail(
                    f"the run of {self.config.describe_split(task)} was lost or damaged "
                    f"{BAD_FILES_MAX + 1} times (the last: {text}); check the disk of --scratch"
                )

    # --- decisions -------------------------------------------------------------------------------

    def _is_synced(self, ticket: int) -> bool:
        return ticket <= self._synced_ticket

    def _check_inputs(self) -> None:
        """Before the first reduce task, fail the job if the workers' notes show that its result
        would be meaningless, as when no record has the field of `--field`."""
        self._inputs_checked = True
        try:
            self.config.check_inputs(self.job_state.notes())
        except JobFailed as error:
            self._outbox.fail(str(error))
        except UsageError as error:
            self._outbox.fail(str(error), reason="usage")

    def _tear_down(self) -> bool:
        """Ask the workers to run the job's `teardown`, and return whether all have finished it
        without error. If one has failed in it, fail the job."""
        has_ended = self.pool.tear_down(self._now)
        if has_ended and self.pool.teardown_failure is not None:
            self._fail(*self.pool.teardown_failure)
        return has_ended and self.outcome is None

    def _advance_phase(self) -> None:
        """Delete the files of map output that were given up as missing or damaged. Start publishing
        once all partitions are reduced, and end the job once the output is published."""
        while self._dropped_runs and self._is_synced(self._dropped_runs[0][0]):
            self._outbox.delete_file(self._dropped_runs.pop(0)[1])
        job_state = self.job_state
        if job_state.reduce_done and not job_state.publishing:
            try:
                self.config.check_counters(job_state.job_counters())
            except JobFailed as error:
                self._fail(str(error))
                return
            self._publish_ticket = self._write_journal(messages.Publishing(job_state.partitions))
        elif not job_state.publishing or not self._is_synced(self._publish_ticket):
            return
        elif job_state.published:
            self.pool.kill_losers()
            self._outbox.start(messages.DeleteScratch())
            self._finish(JobResult(True))
        elif not self._publish_job:
            parts = tuple(job_state.outputs[p] for p in range(job_state.partitions))
            counters = job_state.job_counters()
            totals = (*job_state.totals(), *([("counters", counters)] if counters else []))
            self._publish_job = self._outbox.start(messages.Publish(parts, totals))

    def _on_published(self, missing: tuple[int, ...], error: str) -> None:
        """Handle the end of publishing. After an `error`, the job fails. The partitions in
        `missing`, whose output files are unusable, are reduced again. Otherwise the success is
        journaled."""
        if error:
            self._fail(error)
        elif not missing:
            record = messages.Published(self.job_state.partitions)
            self._publish_ticket = self._write_journal(record)
        for partition in missing:
            self._write_journal(messages.OutputDropped(partition))
            self.attempts.release(REDUCE, partition)
            if self.pool.failures.record_bad_file(REDUCE, partition):
                self._outbox.fail(
                    f"part {partition} of the output was lost or damaged {BAD_FILES_MAX + 1} times "
                    f"before it could be published; check the disk of --out"
                )

    def _can_start_reduce(self) -> bool:
        """Return whether the map output of every split is accepted, and the journal records of that
        are synced."""
        return self.job_state.map_done and self._is_synced(self._run_ticket)

    def _fail(self, text: str, detail: str = "", reason: str = "") -> None:
        """End the job with an error. Accepted files stay, so that the job can be resumed."""
        self._finish(JobResult(False, text, detail, reason=reason))

    def _finish(self, result: JobResult) -> None:
        counters = (
            *self.job_state.totals(),
            ("runs", len(self.job_state.runs)),
            ("deaths", self.pool.deaths),
            ("joined", sum(not worker.supervised for worker in self.pool.workers.values())),
            ("copies", self.attempts.copies),
            *self.attempts.outcome_counts.items(),
        )
        self.outcome = result._replace(
            counters=counters,
            samples=tuple(self._samples),
            job_counters=self.job_state.job_counters(),
            notes=self.job_state.notes(),
        )
        for worker in self.pool.workers.values():
            if worker.link is not None and not worker.dead:
                self._outbox.send(worker, messages.Stop("done" if result.ok else "failed"))

    def _write_journal(self, record: messages.JournalRecord) -> int:
        """Apply a record to the job's state and queue it for the journal. Return the sequence
        number with which `_is_synced` can later check that it is on disk."""
        self.job_state.apply(record)
        self._outbox.write(record)
        return self._outbox.ticket
