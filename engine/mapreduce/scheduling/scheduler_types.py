"""Configuration, result and progress records of the scheduler."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from engine.mapreduce.messages import InputNote, JobConfig, Split
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.static_typing import Any


class SchedulerConfig(Record):
    """Splits, partitions, timeouts and limits of one job."""

    tasks: Sequence[tuple[Any, ...]]
    """The fields of each `Split`; the index of a split is its task number."""
    partitions: int
    job_config: JobConfig
    """The configuration that is sent to each worker when it joins. The environment fills in where
    that worker's progress page is."""
    workers: int = 0
    """Number of worker processes that the coordinator keeps running. With 0, there are only workers
    that join by themselves."""
    lease: Nanos = 10 * SECOND
    """Time after which a worker that has tasks but shows no progress counts as hung, and loses its
    tasks."""
    record_timeout: Nanos | None = None
    """Maximum time for one record in `map` or one key in `reduce`; None: no limit."""
    skip_bad: int = 0
    """Bad records and keys that may be skipped before the job fails."""
    streams: Sequence[tuple[int, int]] = ()
    """The range of task numbers [first, end) of each input that must be decoded from its beginning,
    such as a compressed file, in ascending order."""
    probe_interval: Nanos = SECOND // 50
    """Time between two checks of the workers' process states and CPU times, which find stragglers;
    see `engine.mapreduce.scheduling.stragglers`."""
    check_inputs: Callable[[Sequence[InputNote]], None] = lambda notes: None
    """Callback that gets the workers' notes about the inputs before the first reduce task. It
    raises JobFailed or UsageError to end the job."""
    check_counters: Callable[[Mapping[str, int]], None] = lambda counters: None
    """Callback that gets the job's own counters before the output is published. It raises JobFailed
    to end the job."""
    has_teardown: bool = False
    """True if the job has a `teardown` hook. It then does not end before the workers have answered
    a `TearDown`."""

    def describe_split(self, task: int, record: int | None = None) -> str:
        """Return a split, or a record of it, for messages to the user."""
        return Split(*self.tasks[task]).describe(record)


class RecoveredJob(Record):
    """Journal records after `JobPlanned`, from which a new coordinator resumes the job."""

    records: tuple[object, ...] = ()
    resumed: bool = False
    """True if the journal existed already. An earlier coordinator may then have started tasks, even
    if there are no records of them."""


class JobResult(Record):
    """Result of a job: success or an error."""

    ok: bool
    text: str = ""
    """Error message of one sentence, or "" on success."""
    detail: str = ""
    """A traceback, or ""."""
    counters: tuple[tuple[str, Any], ...] = ()
    """Totals of the job, then the number of runs, deaths, workers that joined by
    themselves, copies, and attempts by outcome."""
    samples: tuple[str, ...] = ()
    """Some of the records that were skipped."""
    job_counters: Mapping[str, int] = {}
    """Sums of `Job.increment`."""
    warnings: tuple[str, ...] = ()
    """Sentences about the job that the user should read, even if it has succeeded."""
    notes: tuple[InputNote, ...] = ()
    reason: str = ""
    """If a worker's `Failed` message has ended the job: its `reason`, which selects the class of
    the exception."""


class JobProgress(Record):
    """Counts of finished and running work, for the progress bar."""

    phase: str
    """"map", "reduce", "publish", "done" or "failed"."""
    tasks: int
    """Number of splits. Of a stream, whose length is not known in advance, only the splits that
    were begun are counted."""
    tasks_done: int
    partitions: int
    partitions_done: int
    workers: int
    """Workers that have joined and are reachable."""
    attempts: int
    """Number of attempts that are sent but not finished, or whose map output is not written to disk
    yet."""
    deaths: int


class Urgency(Record):
    """The scheduler's hint to its environment about how soon it needs events. It only affects
    speed: the scheduler is correct whenever they arrive."""

    slack: Nanos = 0
    """Time for which messages can stay unread without leaving a worker idle."""
    awaits_sync: bool = True
    """Whether a decision depends on a sync of the journal that has not ended."""
