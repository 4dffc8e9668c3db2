"""Mutants for the MapReduce scheduler: the classic mistakes, each as a small patch."""

from __future__ import annotations

from collections import Counter
from typing import Any

from engine.mapreduce.messages import Committed, JobCounted, KeysSkipped, RunAccepted, RunDropped
from engine.mapreduce.scheduling.attempts import MAP, REDUCE, Attempt, AttemptTable, WorkerState
from engine.mapreduce.scheduling.dispatcher import Dispatcher
from engine.mapreduce.scheduling.failure_tracker import EXITS_MAX, FailureTracker
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.scheduler import Scheduler
from engine.mapreduce.scheduling.scheduler_types import JobResult
from engine.mapreduce.scheduling.stragglers import StragglerDetector
from engine.mapreduce.scheduling.worker_pool import WorkerPool
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()
_ACCEPT_ANY = ("double_commit", "stale_attempt_accepted")
"""Mutants that accept reports of attempts that have ended."""


@MUTANTS.patch(AttemptTable, "start", *_ACCEPT_ANY)
def _remember_attempts(original: Any, self: Any, worker: WorkerState, kind: str, item: int) -> int:
    """Remember all attempts, so that any report finds its split."""
    number: int = original(self, worker, kind, item)
    self.__dict__.setdefault("all_started", {})[number] = (kind, item)
    return number


@MUTANTS.patch(AttemptTable, "complete", *_ACCEPT_ANY)
def _accept_ended_attempt(original: Any, self: Any, worker: WorkerState, number: int) -> int:
    """Accept attempts that are no longer current."""
    attempt = self.current.get(number)
    if attempt is not None and attempt.node == worker.node and number not in self.superseded:
        return int(original(self, worker, number))
    kind, item = self.all_started[number]
    if kind == MAP and item in self.free_splits:
        self.free_splits.remove(item)
    return int(item)


@MUTANTS.patch(JobState, "_accept_run", *_ACCEPT_ANY)
def _count_split_twice(_: Any, self: JobState, record: RunAccepted) -> None:
    self.tasks_done += sum(not self.run_of[task] for task in record.tasks)
    for task in record.tasks:
        self.run_of[task] = record.run
    self.runs[record.run] = record
    self.last_run = max(self.last_run, record.run)
    self.accepted_paths.add(record.path)


def _issued_splits(scheduler: Any, message: Committed) -> list[int]:
    """Return the splits of a report's attempts if this scheduler ever started them."""
    started = scheduler.attempts.__dict__.get("all_started", {})
    return [started[number][1] for number in message.attempts if number in started]


@MUTANTS.patch(Scheduler, "_can_accept_run")
def double_commit(_: Any, self: Any, worker: WorkerState, message: Committed) -> bool:
    """Accept a run even if its splits are in another run already."""
    splits = _issued_splits(self, message)
    return bool(splits) and len(splits) == len(message.attempts)


@MUTANTS.patch(Scheduler, "_can_accept_run")
def stale_attempt_accepted(_: Any, self: Any, worker: WorkerState, message: Committed) -> bool:
    """Accept a run if any of its splits is new, whichever worker is reading it now."""
    splits = _issued_splits(self, message)
    new = [task for task in splits if not self.job_state.run_of[task]]
    return bool(new) and len(splits) == len(message.attempts)


@MUTANTS.patch(Scheduler, "_reject_report")
def refused_report_deletes_file(original: Any, self: Any, *report: Any) -> None:
    original(self, *report)
    self._outbox.delete_file(report[-1])  # its path


@MUTANTS.patch(AttemptTable, "revoke")
def lost_task(_: Any, self: AttemptTable, worker: WorkerState) -> None:
    """Treat scanned splits as done: only reassign the splits in flight when a worker is lost."""
    for number in list(worker.in_flight):
        self.fail(worker, number, "lost")
    for number in list(worker.uncommitted):
        self._end(worker, number, "lost")


@MUTANTS.patch(AttemptTable, "release")
def lost_partition(original: Any, self: Any, kind: str, item: int) -> None:
    """Reassign only map tasks when a worker is lost."""
    if kind != REDUCE:
        original(self, kind, item)


@MUTANTS.patch(WorkerPool, "_deadline_of")
def no_reissue(original: Any, self: Any, worker: WorkerState, alone: bool) -> Any:
    return original(self, worker, alone) if worker.link is None else None


@MUTANTS.patch(Scheduler, "_can_start_reduce")
def reduce_before_maps_end(_: Any, self: Scheduler) -> bool:
    """Start to reduce as soon as no split is left to assign."""
    return not self.attempts.free_splits.size


@MUTANTS.patch(Scheduler, "_advance_phase")
def early_exit(original: Any, self: Any) -> None:
    original(self)
    if self.job_state.reduce_done and self.outcome is None:
        self._finish(JobResult(True))


@MUTANTS.patch(Scheduler, "_is_synced")
def journal_after_acting(*_: Any) -> bool:
    return True


@MUTANTS.patch(AttemptTable, "__init__")
def attempts_reused(original: Any, self: Any, job_state: JobState) -> None:
    """Start the attempt numbers of every coordinator at the same value."""
    original(self, job_state)
    self._last_number = 0


@MUTANTS.patch(Scheduler, "_drop_run")
def dropped_run_forgotten(_: Any, self: Any, number: int, text: str) -> None:
    """Drop a damaged run without reading its splits again."""
    self._write_journal(RunDropped(number))


@MUTANTS.patch(Scheduler, "_write_journal")
def skipped_keys_forgotten(original: Any, self: Any, record: Any) -> Any:
    """Omit the skipped keys of an output from the journal."""
    return self._outbox.ticket if isinstance(record, KeysSkipped) else original(self, record)


@MUTANTS.patch(FailureTracker, "skipped_records")
def bad_keys_retried(original: Any, self: Any, kind: str, item: int) -> Any:
    """Reassign a key that crashes its workers."""
    return () if kind == REDUCE else original(self, kind, item)


@MUTANTS.patch(FailureTracker, "record_exit")
def good_record_skipped(*_: Any) -> int:
    """Skip a record after a single exit."""
    return EXITS_MAX


@MUTANTS.patch(JobState, "job_counters")
def dropped_files_counted(_: Any, self: Any) -> dict[str, int]:
    """Sum all counters in the journal, also those of files that were dropped or never accepted."""
    sums: Counter[str] = Counter()
    for counters in self._job_counters.values():
        sums.update(dict(counters))
    return dict(sums)


@MUTANTS.patch(Scheduler, "_write_journal")
def counters_not_journaled(original: Any, self: Any, record: Any) -> Any:
    """Keep the job's counters only in memory."""
    if not isinstance(record, JobCounted):
        return original(self, record)
    self.job_state.apply(record)
    return self._outbox.ticket


@MUTANTS.patch(Dispatcher, "_is_overdue")
def no_copies(*_: Any) -> bool:
    return False


@MUTANTS.patch(Dispatcher, "_is_overdue")
def healthy_worker_copied(*_: Any) -> bool:
    """Copy the last tasks, whatever their workers do."""
    return True


@MUTANTS.patch(StragglerDetector, "_is_starved")
def taken_core_ignored(*_: Any) -> bool:
    return False


@MUTANTS.patch(AttemptTable, "find_live")
def both_copies_accepted(_: Any, self: AttemptTable, *attempt: Any) -> Attempt | None:
    return self.find_owned(*attempt)


@MUTANTS.patch(AttemptTable, "_release_if_abandoned")
def copied_task_freed(_: Any, self: AttemptTable, attempt: Attempt) -> None:
    """Free the task of every attempt that ends without success, even if another one is live."""
    self.release(attempt.kind, attempt.item)


@MUTANTS.patch(AttemptTable, "_supersede")
def rest_of_lost_run_forgotten(_: Any, self: Any, attempt: Attempt) -> None:
    """Do not read again the other splits of a run that has lost one split to a copy."""
    self._retire(attempt, "superseded")
    self.superseded.add(attempt.number)


@MUTANTS.patch(Scheduler, "_advance_phase")
def waits_for_loser(original: Any, self: Any) -> None:
    if not self.attempts.current:
        original(self)


OLD_NAMES = {
    "loser_deletes_winner": "refused_report_deletes_file",
    "bad_keys_given_again": "bad_keys_retried",
    "good_record_blamed": "good_record_skipped",
}
"""Earlier names of mutants, which `--with-bug` still accepts."""
