"""Configuration, result and progress records of the scheduler."""

from __future__ import annotations

from collections.abc import Mapping

from engine.mapreduce.messages import JobConfig
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.static_typing import Any


class SchedulerConfig(Record):
    """Splits, partitions, timeouts and limits of one job."""

    tasks: tuple[tuple[str, int, int, tuple[int, int, int]], ...]
    """The splits as in `JobPlanned`; the index of a split is its task number."""
    partitions: int
    job_config: JobConfig
    """Sent to each worker when it joins; the environment fills in its page and slot."""
    workers: int = 0
    """Processes to keep running; 0: only workers that join by themselves."""
    lease: Nanos = 10 * SECOND
    """Timeout of a worker that has attempts and whose progress page does not change."""
    record_timeout: Nanos | None = None
    """Maximum time for one record in `map` or one key in `reduce`; None: no limit."""
    skip_bad: int = 0
    """Bad records and keys that may be skipped before the job fails."""
    decoded_copies: Mapping[str, str] = {}
    """Decoded copies of inputs, by the input's path; see `Map.decoded_path`."""
    display_names: Mapping[str, str] = {}
    """Names of inputs in outputs and messages, by path; see `Map.display_name`."""
    probe_interval: Nanos = SECOND // 50
    """Time between two probes for stragglers; see `engine.mapreduce.scheduling.stragglers`."""

    def describe_split(self, task: int) -> str:
        """Return the file and byte range of a split, for messages to the user."""
        path, start, end, _ = self.tasks[task]
        return f"{path}, bytes {start} to {end}"


class RecoveredJob(Record):
    """Journal records after `JobPlanned`, from which a new coordinator resumes the job."""

    records: tuple[Any, ...] = ()
    resumed: bool = False
    """The journal existed already, so another coordinator may have started tasks, even if there are
    no records of them."""


class JobResult(Record):
    """Result of a job: success or an error."""

    ok: bool
    text: str = ""
    """Error message of one sentence, or "" on success."""
    detail: str = ""
    """A traceback, or ""."""
    counters: tuple[tuple[str, int], ...] = ()
    """Totals of the job, then the number of runs, deaths, copies, and attempts by outcome."""
    samples: tuple[str, ...] = ()
    """Some of the records that were skipped."""
    job_counters: Mapping[str, int] = {}
    """Sums of `Job.increment`."""
    warnings: tuple[str, ...] = ()
    """Sentences about the job that the user should read, even if it has succeeded."""


class JobProgress(Record):
    """Counts of finished and running work, for the progress bar."""

    phase: str
    """"map", "reduce", "publish", "done" or "failed"."""
    tasks: int
    tasks_done: int
    partitions: int
    partitions_done: int
    workers: int
    """Workers that have joined and are reachable."""
    attempts: int
    """Attempts in flight or not yet committed."""
    deaths: int
