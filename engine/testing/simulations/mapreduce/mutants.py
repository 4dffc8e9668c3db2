"""Mutants for the MapReduce scheduler: the classic mistakes, each as a small patch."""

from __future__ import annotations

from collections import Counter
from typing import Any

from engine.mapreduce.messages import (
    Committed,
    InputsNoted,
    JobCounted,
    KeysSkipped,
    Map,
    RunAccepted,
    RunDropped,
    Scanned,
)
from engine.mapreduce.scheduling.attempts import MAP, REDUCE, Attempt, AttemptTable, WorkerState
from engine.mapreduce.scheduling.dispatcher import Dispatcher
from engine.mapreduce.scheduling.failure_tracker import EXITS_MAX, FailureTracker
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.scheduler import Scheduler
from engine.mapreduce.scheduling.scheduler_types import JobResult
from engine.mapreduce.scheduling.split_queue import SplitQueue
from engine.mapreduce.scheduling.stragglers import StragglerDetector
from engine.mapreduce.scheduling.stream_router import StreamRouter
from engine.mapreduce.scheduling.worker_pool import WorkerPool
from engine.testing.simulations.mapreduce.job_files import CHUNK_PREFIX
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()
_ACCEPT_ANY = ("double_commit", "stale_attempt_accepted")
"""Mutants that accept reports of attempts that have ended."""


@MUTANTS.patch(AttemptTable, "start", *_ACCEPT_ANY)
def _remember_attempts(
    original: Any, self: AttemptTable, worker: WorkerState, kind: str, item: int
) -> int:
    """Remember the task of every attempt that was ever started, so that a mutant can accept reports
    of attempts that have ended."""
    number: int = original(self, worker, kind, item)
    self.__dict__.setdefault("all_started", {})[number] = (kind, item)
    return number


@MUTANTS.patch(AttemptTable, "complete", *_ACCEPT_ANY)
def _accept_ended_attempt(
    original: Any, self: AttemptTable, worker: WorkerState, number: int
) -> int:
    """Accept attempts that are no longer current."""
    attempt = self.current.get(number)
    if attempt is not None and attempt.node == worker.node and number not in self.superseded:
        return int(original(self, worker, number))
    kind, item = self.__dict__["all_started"][number]
    if kind == MAP and item in self.free_splits:
        self.free_splits.remove(item)
    return int(item)


@MUTANTS.patch(JobState, "_accept_run", *_ACCEPT_ANY)
def _count_split_twice(_: object, self: JobState, record: RunAccepted) -> None:
    self.tasks_done += sum(not self.run_of[task] for task in record.tasks)
    for task in record.tasks:
        self.run_of[task] = record.run
    self.runs[record.run] = record
    self.last_run = max(self.last_run, record.run)
    self.accepted_paths.add(record.path)


def _issued_splits(scheduler: Any, message: Committed) -> list[int]:
    """Return the splits of the attempts that a worker reports, leaving out attempts that this
    scheduler never started."""
    started = scheduler.attempts.__dict__.get("all_started", {})
    return [started[number][1] for number in message.attempts if number in started]


@MUTANTS.patch(Scheduler, "_can_accept_run")
def double_commit(_: object, self: Scheduler, worker: WorkerState, message: Committed) -> bool:
    """Accept a file of map output even if another file already covers its splits."""
    splits = _issued_splits(self, message)
    return bool(splits) and len(splits) == len(message.attempts)


@MUTANTS.patch(Scheduler, "_can_accept_run")
def stale_attempt_accepted(
    _: object, self: Scheduler, worker: WorkerState, message: Committed
) -> bool:
    """Accept a file of map output if any of its splits is not done yet, even if that split now
    belongs to another worker."""
    splits = _issued_splits(self, message)
    new = [task for task in splits if not self.job_state.run_of[task]]
    return bool(new) and len(splits) == len(message.attempts)


@MUTANTS.patch(Scheduler, "_reject_report")
def refused_report_deletes_file(original: Any, self: Scheduler, *report: Any) -> None:
    original(self, *report)
    self._outbox.delete_file(report[-1])  # its path


@MUTANTS.patch(AttemptTable, "revoke")
def lost_task(_: object, self: AttemptTable, worker: WorkerState) -> None:
    """When a worker is lost, reassign only the tasks that it was running, and not the splits that
    it had read without committing their output."""
    for number in list(worker.in_flight):
        self.fail(worker, number, "lost")
    for number in list(worker.uncommitted):
        self._end(worker, number, "lost")


@MUTANTS.patch(AttemptTable, "release")
def lost_partition(original: Any, self: AttemptTable, kind: str, item: int) -> None:
    """Reassign only map tasks when a worker is lost."""
    if kind != REDUCE:
        original(self, kind, item)


@MUTANTS.patch(WorkerPool, "_deadline_of")
def no_reissue(original: Any, self: WorkerPool, worker: WorkerState, alone: bool) -> Any:
    return original(self, worker, alone) if worker.link is None else None


@MUTANTS.patch(Scheduler, "_can_start_reduce")
def reduce_before_maps_end(_: object, self: Scheduler) -> bool:
    """Start to reduce as soon as no split is left to assign."""
    return not self.attempts.free_splits.size


@MUTANTS.patch(Scheduler, "_advance_phase")
def early_exit(original: Any, self: Scheduler) -> None:
    original(self)
    if self.job_state.reduce_done and self.outcome is None:
        self._finish(JobResult(True))


@MUTANTS.patch(Scheduler, "_is_synced")
def journal_after_acting(*_: object) -> bool:
    return True


@MUTANTS.patch(AttemptTable, "__init__")
def attempts_reused(original: Any, self: AttemptTable, job_state: JobState) -> None:
    """Start the attempt numbers of every coordinator at the same value."""
    original(self, job_state)
    self._last_number = 0


@MUTANTS.patch(Scheduler, "_drop_run")
def dropped_run_forgotten(_: object, self: Scheduler, number: int, text: str) -> None:
    """Drop a damaged file of map output without reading its splits again."""
    self._write_journal(RunDropped(number))


@MUTANTS.patch(Scheduler, "_write_journal")
def skipped_keys_forgotten(original: Any, self: Scheduler, record: object) -> Any:
    """Do not record in the journal which keys were skipped because `reduce` failed on them."""
    return self._outbox.ticket if isinstance(record, KeysSkipped) else original(self, record)


@MUTANTS.patch(FailureTracker, "skipped_records")
def bad_keys_retried(original: Any, self: FailureTracker, kind: str, item: int) -> Any:
    """Keep retrying a key whose `reduce` crashes workers, instead of skipping it."""
    return () if kind == REDUCE else original(self, kind, item)


@MUTANTS.patch(FailureTracker, "record_exit")
def good_record_skipped(*_: object) -> int:
    """Skip a record as bad after a single worker has died while reading it."""
    return EXITS_MAX


@MUTANTS.patch(JobState, "job_counters")
def dropped_files_counted(_: object, self: JobState) -> dict[str, int]:
    """Sum all counters in the journal, also those of files that were dropped or never accepted."""
    sums: Counter[str] = Counter()
    for counters in self._job_counters.values():
        sums.update(dict(counters))
    return dict(sums)


@MUTANTS.patch(Scheduler, "_write_journal")
def counters_not_journaled(original: Any, self: Scheduler, record: object) -> Any:
    """Keep the job's counters only in memory."""
    if not isinstance(record, JobCounted):
        return original(self, record)
    self.job_state.apply(record)
    return self._outbox.ticket


@MUTANTS.patch(Dispatcher, "_is_overdue")
def no_copies(*_: object) -> bool:
    return False


@MUTANTS.patch(Dispatcher, "_is_overdue")
def healthy_worker_copied(*_: object) -> bool:
    """Start backup copies of the last tasks even if their workers are healthy."""
    return True


@MUTANTS.patch(StragglerDetector, "_is_starved")
def taken_core_ignored(*_: object) -> bool:
    return False


@MUTANTS.patch(AttemptTable, "find_live")
def both_copies_accepted(_: object, self: AttemptTable, *attempt: Any) -> Attempt | None:
    return self.find_owned(*attempt)


@MUTANTS.patch(AttemptTable, "_release_if_abandoned")
def copied_task_freed(_: object, self: AttemptTable, attempt: Attempt) -> None:
    """Reassign a task whenever an attempt of it fails, even if another attempt is still running."""
    self.release(attempt.kind, attempt.item)


@MUTANTS.patch(AttemptTable, "_supersede")
def rest_of_lost_run_forgotten(_: object, self: AttemptTable, attempt: Attempt) -> None:
    """When a backup copy finishes one of the splits that a worker has read but not committed, do
    not reassign that worker's other uncommitted splits."""
    self._retire(attempt, "superseded")
    self.superseded.add(attempt.number)


@MUTANTS.patch(Scheduler, "_advance_phase")
def waits_for_loser(original: Any, self: Scheduler) -> None:
    if not self.attempts.current:
        original(self)


# --- streams -------------------------------------------------------------------------------------


@MUTANTS.patch(SplitQueue, "remove_range")
def next_input_taken_as_empty(original: Any, self: SplitQueue, first: int, end: int) -> Any:
    return original(self, first, end + 1)


@MUTANTS.patch(Dispatcher, "on_scanned")
def lost_chunks_taken_as_empty(original: Any, self: Dispatcher, now: int, report: Scanned) -> None:
    """When the end of a stream is found, treat all its unassigned splits as empty, including those
    before the end."""
    original(self, now, report)
    attempts = self._attempts
    if report.attempt in attempts.empty_splits:
        stream = self.router.stream_of(attempts.current[report.attempt].item)
        assert stream is not None
        attempts.empty_splits[report.attempt] += attempts.free_splits.remove_range(*stream)


@MUTANTS.patch(AttemptTable, "_retire")
def empty_splits_forgotten(
    original: Any, self: AttemptTable, attempt: Attempt, outcome: str
) -> None:
    """When the attempt that found the end of a stream is lost, do not reassign the splits after
    that end."""
    self.empty_splits.pop(attempt.number, None)
    original(self, attempt, outcome)


@MUTANTS.patch(AttemptTable, "complete_decoding")
def copied_chunk_buffered(original: Any, *arguments: Any) -> bool:
    """Keep a decoded chunk of a stream for another worker to map, even if a backup copy of its task
    is already reading it."""
    original(*arguments)
    return True


@MUTANTS.patch(Dispatcher, "on_scanned")
def empty_chunks_left_on_disk(original: Any, self: Dispatcher, now: int, report: Scanned) -> None:
    original(self, now, report)
    files = self._outbox._files_to_delete
    files[:] = [path for path in files if not path.startswith(CHUNK_PREFIX)]


@MUTANTS.patch(StreamRouter, "_needs_chunks")
def buffer_unbounded(_: object, self: StreamRouter) -> bool:
    return len(self._usable) > 1


@MUTANTS.patch(StreamRouter, "_needs_chunks")
def chunks_not_shared(*_: object) -> bool:
    return False


@MUTANTS.patch(StreamRouter, "route")
def buffer_not_read(original: Any, *arguments: Any) -> Any:
    message = original(*arguments)
    return message._replace(buffer_path="") if isinstance(message, Map) else message


@MUTANTS.patch(StreamRouter, "_unread_split")
def every_worker_decodes(_: object, self: StreamRouter, worker: WorkerState) -> Any:
    """Assign the chunks of a stream to any worker, although one worker is already decoding the
    stream."""
    return self._free.first_from(0)


@MUTANTS.patch(StreamRouter, "begin_step")
def dead_reader_awaited(original: Any, self: StreamRouter, usable: list[WorkerState]) -> None:
    original(self, usable + [worker for worker in self._usable if worker.dead])


@MUTANTS.patch(Dispatcher, "_request_commits")
def waiting_worker_never_commits(
    original: Any, self: Dispatcher, usable: list[WorkerState]
) -> None:
    """Never ask a worker that waits for more input to commit its map output, so that its lease on
    those tasks expires."""
    original(self, [one for one in usable if one.contested or not self._attempts.free_splits.size])


@MUTANTS.patch(Scheduler, "_write_journal")
def notes_not_journaled(original: Any, self: Scheduler, record: object) -> Any:
    if not isinstance(record, InputsNoted):
        return original(self, record)
    self.job_state.apply(record)
    return self._outbox.ticket


@MUTANTS.patch(JobState, "notes")
def dropped_notes_reported(_: object, self: JobState) -> Any:
    """Report all notes about the input that the journal has, even those that belong to dropped
    files of map output."""
    return tuple(note for notes in self._notes.values() for note in notes)
