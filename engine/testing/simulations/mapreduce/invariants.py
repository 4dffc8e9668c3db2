"""Invariants of a MapReduce job, checked from outside the scheduler.

The checker does not rely on the scheduler's own state: it follows the journal's records, as written
and as durable, and looks at the files.

* A split or partition never has two accepted results at the same time.
* A split is accepted without being read only if it is after the end of its stream.
* Reducing starts once every split is in a sorted run (a file of map output) that the durable
  journal names; publishing starts once `Publishing` is durable.
* A file that the journal names is not removed before the job is published.
* Workers are notified of the job's end once `Published` is durable and so is the whole output,
  which must equal the expected one.
* No attempt number is used twice, even by different coordinators; finished work is not assigned
  again.
* Without faults, no task is assigned twice, however long it takes.
* The job's own counters count each record and key once, and no warning claims that the job is
  nondeterministic.
* Each note about the input appears once in the job's result.
* Exactly the skipped records are missing from the output, and the report counts them.
* At the end, the output is the expected one and there is no other file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from engine.mapreduce.messages import (
    Counters,
    Decode,
    DeleteFiles,
    DeleteScratch,
    Map,
    OutputAccepted,
    Publish,
    Published,
    Reduce,
    RunAccepted,
    Stop,
)
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.scheduler_types import JobResult
from engine.testing.simulations.mapreduce.job_files import JOURNAL, MANIFEST, JobFiles, output_name
from engine.testing.simulations.mapreduce.job_inputs import Records, notes_of
from engine.testing.simulations.mapreduce.simulated_worker import format_counts, partition_of
from engine.testing.simulator.runner import InvariantViolation


def require(condition: bool, text: str, *details: object) -> None:
    """Raise InvariantViolation with the formatted text unless the condition holds."""
    if not condition:
        raise InvariantViolation(text.format(*details))


class InvariantChecker:
    """Checks the invariants of a MapReduce job. The simulation calls it for each journal write,
    sent message and background job of the coordinator."""

    def __init__(self, disk: JobFiles, texts: list[Records], partitions: int) -> None:
        self.disk, self.texts, self.partitions = disk, texts, partitions
        self.written = JobState(len(texts), partitions)
        self.durable = JobState(len(texts), partitions)
        self.skipped: set[tuple[int, int]] = set()
        """(split, record) of all records that `map` must skip."""
        self.skipped_keys: set[str] = set()
        """Words that `reduce` must skip."""
        self._attempts: set[int] = set()
        self._assigned: Counter[str] = Counter()
        self._durable_count = 0

    def on_restart(self, records: list[object]) -> None:
        """Reset the expected state of the job to the records that a new coordinator has read from
        the journal, and check that no durable record is missing."""
        self.written = JobState(len(self.texts), self.partitions)
        for record in records:
            self.written.apply(record)
        require(len(records) >= self._durable_count, "the journal has lost durable records")

    def on_synced(self, records: list[object]) -> None:
        """Note that the job's journal has been synced. `records` are all its records from the
        beginning, which are now durable."""
        for record in records[self._durable_count :]:
            self.durable.apply(record)
        self._durable_count = max(self._durable_count, len(records))

    def on_write(self, record: object) -> None:
        if isinstance(record, RunAccepted):
            duplicates = [task for task in record.tasks if self.written.run_of[task]]
            require(not duplicates, "split accepted twice: {}", duplicates)
            require(self.disk.exists(record.path), "accepted run {} is not there", record.path)
            unread = record.tasks[len(record.tasks) - Counters(*record.counters).empty_tasks :]
            real = [task for task in unread if self.texts[task]]
            require(not real, "splits accepted as empty: {}", real)
        elif isinstance(record, OutputAccepted):
            require(record.partition not in self.written.outputs, "output twice: {}", record)
        elif isinstance(record, Published):
            require(self.durable.publishing, "Published before Publishing is durable")
        self.written.apply(record)

    def on_send(self, message: object) -> None:
        if isinstance(message, Map):
            self._assigned[f"split {message.task}"] += 1
        elif isinstance(message, Reduce):
            self._assigned[f"partition {message.partition}"] += 1
        elif isinstance(message, Decode):
            message = message.task
        if isinstance(message, Map | Reduce):
            require(message.attempt not in self._attempts, "attempt used twice: {}", message)
            self._attempts.add(message.attempt)
        if isinstance(message, Map):
            require(not self.written.run_of[message.task], "split is done already: {}", message)
        elif isinstance(message, Reduce):
            done = message.partition in self.written.outputs
            require(not done, "partition is done already: {}", message)
            require(self.durable.map_done, "reduce before all maps are durable")
            runs = {run for run, *_ in message.runs}
            require(runs == set(self.written.runs), "reduces runs {}", runs)
        elif isinstance(message, Stop) and message.outcome == "done":
            require(self.durable.published, "stopped before Published is durable")
            self.check_output()

    def on_job_started(self, work: object) -> None:
        if isinstance(work, DeleteFiles):
            accepted = self.written.accepted_paths | self.durable.accepted_paths
            for path in work.paths:
                if path in accepted:
                    require(self.durable.published, "accepted file discarded: {}", path)
        elif isinstance(work, Publish):
            require(self.durable.publishing, "published before Publishing is durable")
            skipped, expected = dict(work.totals)["skipped"], self._count_skipped()
            require(skipped == expected, "{} skipped records reported, not {}", skipped, expected)
            self._check_job_counters(dict(work.totals).get("counters", {}))
        elif isinstance(work, DeleteScratch):
            require(self.durable.published, "swept before Published is durable")

    def _mapped_words(self) -> list[str]:
        return [
            word
            for task, words in enumerate(self.texts)
            for record, word in words.items()
            if (task, record) not in self.skipped
        ]

    def _count_skipped(self) -> int:
        """Return the number of records and keys that the expected output leaves out."""
        return len(self.skipped) + len(self.skipped_keys.intersection(self._mapped_words()))

    def _check_job_counters(self, counters: Mapping[str, int]) -> None:
        words = self._mapped_words()
        expected = {"mapped": len(words), "reduced": len(set(words) - self.skipped_keys)}
        require(counters == expected, "the job's counters are {}, not {}", counters, expected)

    def check_result(self, result: JobResult) -> None:
        """Check the counters and notes of a job that has succeeded."""
        self._check_job_counters(result.job_counters)
        notes = [note for task, words in enumerate(self.texts) for note in notes_of(task, words)]
        require(sorted(result.notes) == sorted(notes), "notes {}, not {}", result.notes, notes)

    def check_output(self) -> None:
        """Check that the durable output equals the expected one."""
        counts: list[Counter[str]] = [Counter() for _ in range(self.partitions)]
        for task, words in enumerate(self.texts):
            for record, word in words.items():
                if (task, record) not in self.skipped and word not in self.skipped_keys:
                    counts[partition_of(word, self.partitions)][word] += 1
        require(self.disk.durable_content(MANIFEST) == b"complete", "no manifest")
        for partition, count in enumerate(counts):
            actual = self.disk.durable_content(output_name(partition))
            expected = format_counts(count)
            require(actual == expected, "part {} is {}, not {}", partition, actual, expected)

    def check_no_repeated_work(self) -> None:
        """Check that no task was assigned twice."""
        repeated = [task for task, count in self._assigned.items() if count > 1]
        require(not repeated, "assigned twice: {}", repeated)

    def check_end(self) -> None:
        """Check that the output is correct and no other file is left."""
        self.check_output()
        expected = [JOURNAL, MANIFEST, *map(output_name, range(self.partitions))]
        require(self.disk.names() == expected, "the files are {}", self.disk.names())
