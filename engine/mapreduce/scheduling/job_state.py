"""State of a job according to its journal: the accepted files of all tasks and partitions.

`JobState.apply` handles each record, both when it is written and when a new coordinator reads the
journal. So a resumed job has exactly the state that the earlier coordinator had.
"""

from __future__ import annotations

from engine.mapreduce import messages
from engine.mapreduce.document_names import limit_names
from engine.mapreduce.messages import (
    Counters,
    InputNote,
    KeysSkipped,
    OutputAccepted,
    RunAccepted,
    RunDropped,
)
from engine.static_typing import Any

NOTE_PREFIX = "\0"
"""Prefix that marks a job's counter as an internal note about its output, which users do not see;
see `outputs.output_notes`."""


class JobState:
    """The accepted runs and outputs, as the result of all journal records.

    Invariants (`check`): each task belongs to at most one accepted run; `tasks_done` counts those
    that do; no two accepted files have the same path; publishing begins only when all outputs
    exist.
    """

    def __init__(self, tasks: int, partitions: int) -> None:
        self.partitions = partitions
        self.runs: dict[int, RunAccepted] = {}
        self.run_of: list[int] = [0] * tasks
        """For each map task: the number of the accepted file that holds its output, or 0 if it is
        not done."""
        self.tasks_done = 0
        self.empty_tasks = 0
        """Number of finished tasks that had no input, because their splits lay past the end of a
        stream such as a compressed file."""
        self.outputs: dict[int, OutputAccepted] = {}
        self.skipped_keys: dict[str, KeysSkipped] = {}
        """The `KeysSkipped` record for each output file that lacks keys, by the file's path,
        whether or not the file was accepted."""
        self._job_counters: dict[str, tuple[tuple[str, int], ...]] = {}
        """Counters of the job's code by path of a run or output, whether or not it was accepted."""
        self._notes: dict[str, tuple[InputNote, ...]] = {}
        """Notes about the inputs of each run file, by its path, whether or not it was accepted."""
        self._named: dict[str, int] = {}
        """Number of documents that the notes about inputs have named so far, for each kind of note.
        It enforces `document_names.NAMES_MAX`."""
        self.reads: set[tuple[str, str]] = set()
        """The files and environment variables that the job's code has read."""
        self.accepted_paths: set[str] = set()
        """Paths of accepted files, which must not be deleted before publication."""
        self.last_run = 0
        self.epoch = 1
        self.publishing = False
        self.published = False

    @property
    def map_done(self) -> bool:
        return self.tasks_done == len(self.run_of)

    @property
    def reduce_done(self) -> bool:
        return len(self.outputs) == self.partitions

    def apply(self, record: object) -> None:
        """Update the job's state with one journal record. Records of other types, such as
        `JobPlanned`, are ignored."""
        if isinstance(record, RunAccepted):
            self._accept_run(record)
        elif isinstance(record, RunDropped):
            self._drop_run(record)
        elif isinstance(record, OutputAccepted):
            assert record.partition not in self.outputs, record
            self.outputs[record.partition] = record
            self.accepted_paths.add(record.path)
        elif isinstance(record, KeysSkipped):
            self.skipped_keys[record.path] = record
        elif isinstance(record, messages.JobCounted):
            self._job_counters[record.path] = record.counters
        elif isinstance(record, messages.InputsNoted):
            self._notes[record.path] = limit_names(record.notes, self._named)
        elif isinstance(record, messages.ReadsRecorded):
            self.reads.update((name, digest) for name, digest in record.reads)
        elif isinstance(record, messages.OutputDropped):
            self.accepted_paths.discard(self.outputs.pop(record.partition).path)
            self.publishing = False
        elif isinstance(record, messages.Publishing):
            self.publishing = True
        elif isinstance(record, messages.Published):
            self.published = True
        elif isinstance(record, messages.JobResumed):
            self.epoch = record.epoch

    def _accept_run(self, record: RunAccepted) -> None:
        for task in record.tasks:
            assert not self.run_of[task], f"split {task} is in run {self.run_of[task]} already"
            self.run_of[task] = record.run
        self.tasks_done += len(record.tasks)
        self.empty_tasks += Counters(*record.counters).empty_tasks
        self.runs[record.run] = record
        self.last_run = max(self.last_run, record.run)
        self.accepted_paths.add(record.path)

    def _drop_run(self, record: RunDropped) -> None:
        run = self.runs.pop(record.run)
        for task in run.tasks:
            self.run_of[task] = 0
        self.tasks_done -= len(run.tasks)
        self.empty_tasks -= Counters(*run.counters).empty_tasks
        self.accepted_paths.discard(run.path)

    def counters(self) -> Counters:
        """Return the input's totals, such as bytes and records, over all accepted map output."""
        rows = [run.counters for run in self.runs.values()]
        return Counters(*(sum(column) for column in zip(*rows, strict=True)))

    def job_counters(self) -> dict[str, int]:
        """Return the sums of the job's own counters over all accepted files, sorted by name."""
        return {name: n for name, n in self._sums().items() if not name.startswith(NOTE_PREFIX)}

    def _sums(self) -> dict[str, int]:
        sums: dict[str, int] = {}
        for path in self.accepted_paths & self._job_counters.keys():
            for name, amount in self._job_counters[path]:
                sums[name] = sums.get(name, 0) + amount
        return dict(sorted(sums.items()))

    def notes_to_keep(self, notes: tuple[InputNote, ...]) -> tuple[InputNote, ...]:
        """Return a worker's findings about input documents, such as unreadable ones, as they should
        be journaled. Once the job has named `NAMES_MAX` documents for a kind of problem, further
        ones are only counted."""
        return limit_names(notes, dict(self._named))

    def notes(self) -> tuple[InputNote, ...]:
        """Return the workers' findings about input documents, such as skipped files, from all
        accepted map output, in the order of the input."""
        runs = sorted(self.runs.values(), key=lambda run: run.tasks)
        return tuple(note for run in runs for note in self._notes.get(run.path, ()))

    def accepted_skipped_keys(self) -> list[KeysSkipped]:
        """Return the skipped keys of each accepted output."""
        paths = [output.path for output in self.outputs.values()]
        return [self.skipped_keys[path] for path in paths if path in self.skipped_keys]

    @property
    def skipped_count(self) -> int:
        """Return the number of skipped records and keys in all accepted files."""
        return self.counters().skipped + sum(record.keys for record in self.accepted_skipped_keys())

    def totals(self) -> tuple[tuple[str, Any], ...]:
        """Return the totals of the whole job, such as its bytes, records and keys, as (name, value)
        pairs. Retried tasks count only once."""
        read = self.counters()
        notes = tuple(name for name in self._sums() if name.startswith(NOTE_PREFIX))
        return (
            ("tasks", len(self.run_of) - read.empty_tasks),
            ("partitions", self.partitions),
            ("bytes", read.bytes),
            ("records", read.records),
            ("skipped", self.skipped_count),
            ("keys", sum(output.keys for output in self.outputs.values())),
            ("total", sum(output.total for output in self.outputs.values())),
            *([("notes", notes)] if notes else []),
            *([("reads", sorted(self.reads))] if self.reads else []),
        )

    def check(self) -> None:
        """Assert the invariants."""
        accepted = sorted(task for run in self.runs.values() for task in run.tasks)
        done = [task for task, run in enumerate(self.run_of) if run]
        assert accepted == done, "a task in two runs"
        assert self.tasks_done == len(accepted), (self.tasks_done, accepted)
        files = [run.path for run in self.runs.values()]
        files += [output.path for output in self.outputs.values()]
        assert sorted(files) == sorted(self.accepted_paths), "accepted files share a path"
        assert self.reduce_done or not self.publishing, "publishing with an output missing"
