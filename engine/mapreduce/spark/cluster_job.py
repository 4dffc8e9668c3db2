"""Runs a planned job on a Spark cluster, and publishes its output as a local coordinator does.

Spark replaces the scheduler and the transport of the shuffle, and nothing else, so the output has
the bytes of a local run. Its parts: `session` starts the `driver`, which runs `tasks` on the
executors from the `archive`, each under a `supervisor`. This process only receives the
reports of the tasks. The manual is `docs/jobs/spark.md`.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, count, groupby, pairwise
from time import monotonic
from typing import TYPE_CHECKING, Any

from engine.errors import EngineError, JobFailed
from engine.mapreduce import messages
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.inputs.splits import REST, chunk_size
from engine.mapreduce.job import split_bytes_of
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.outputs.output_notes import revise_layout
from engine.mapreduce.planner import Plan, build_manifest, make_job_config
from engine.mapreduce.request import Request
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.scheduler import SAMPLES_MAX
from engine.mapreduce.scheduling.scheduler_types import JobResult
from engine.mapreduce.spark.messages import (
    FAILED,
    MAP,
    PROBE,
    REDUCE,
    SHARED_STORAGE,
    ClusterStatus,
    Failure,
    Submission,
    TaskReport,
    TaskSettings,
    pack,
    unpack,
)
from engine.mapreduce.spark.status import StatusLine

if TYPE_CHECKING:
    from engine.mapreduce.spark.session import Session

TASK_BYTES = 128 << 20
"""Input of a map task if there is enough for all cores; Spark's own tasks read as much."""
TASKS_PER_CORE = 2
EXPANSION = 3
"""Assumed ratio between the decoded and the stored size of a stream."""

_STARTED_OVER = "the unfinished job started over, since Spark keeps no map output of a killed job."


class SparkJob:
    """Runs a job or a step of a pipeline in a session; `archive` is the path of its archive."""

    def __init__(
        self, session: Session, request: Request, output: OutputDirectory, archive: str
    ) -> None:
        self.peak_memory = 0
        """Largest resident memory of any task, in bytes."""
        self._session, self._request, self._output = session, request, output
        self._archive = archive

    def _count_cores(self) -> int:
        """Return the cores of the executors, after a first task has shown that they are usable."""
        if not self._session.cores:
            self._submit(PROBE, self._output.parts_path, [()])
        return max(self._request.workers or 1, self._session.cores)

    def run(self, plan: Plan) -> JobResult:
        """Run all tasks, and publish the output. Raises JobFailed."""
        return self._run_round(plan, is_first=True)

    def _run_round(self, plan: Plan, *, is_first: bool) -> JobResult:
        """Run the job, and once more if its rows disagree about the layout of the columns."""
        cores = self._count_cores()
        tasks = group_splits(_map_messages(plan, cores), cores)
        config = make_job_config(plan, self._output)
        reports, status = self._submit(MAP, self._output.parts_path, tasks, config)
        reports.sort(key=lambda report: (report.kind, report.number))
        state, samples = _accept_reports(reports, tasks, config.partitions)
        skipped, allowed = state.skipped_count, plan.request.skip_bad
        if skipped > allowed:
            text = f"{skipped} bad records, more than the {allowed} that --skip-bad allows"
            return JobResult(False, text, "\n".join(samples))
        notes = dict(state.totals()).get("notes", ())
        if is_first and revise_layout(notes, self._output.parts_path):
            return self._run_round(plan, is_first=False)
        self._publish(plan, state)
        self.peak_memory = max(report.peak_memory for report in reports)
        counters = (
            *state.totals(),
            ("runs", len(state.runs)),
            ("deaths", status.executors_lost + sum(report.deaths for report in reports)),
            ("committed", len(reports)),
            ("failed", status.attempts_failed),
            ("lost", max(0, status.attempts_completed - len(reports))),
            ("stale", 0),
        )
        warnings = (_STARTED_OVER,) if plan.recovered.resumed else ()
        return JobResult(
            True, "", "", counters, samples, state.job_counters(), warnings, state.notes()
        )

    def _publish(self, plan: Plan, state: JobState) -> None:
        counters = state.job_counters()
        totals = (*state.totals(), *([("counters", counters)] if counters else []))
        work = messages.Publish(tuple(sorted(state.outputs.values())), totals)
        if lost := self._output.publish(work, build_manifest(plan, work), lambda _: None):
            raise JobFailed(
                f"Part {lost[0]} of the output is missing or damaged in {self._output.parts_path}; "
                f"{SHARED_STORAGE}."
            )

    def _submit(
        self, kind: str, folder: str, tasks: Iterable[Any], config: messages.JobConfig | None = None
    ) -> tuple[list[TaskReport], ClusterStatus]:
        """Run tasks that write into `folder`. Raises JobFailed with the first failure of one."""
        request = self._request
        failure_path = os.path.join(self._output.parts_path, f"failure-{os.urandom(8).hex()}")
        settings = TaskSettings(folder, failure_path, config or (), request.record_timeout)
        name, arguments = f"{os.path.basename(request.app)}: {kind}", tuple(map(pack, tasks))
        submission = Submission(name, self._archive, kind, pack(settings), arguments)
        submission = submission._replace(partitions=request.reducers)
        line = StatusLine(kind, request, monotonic())
        try:
            reports, status = self._session.submit(
                submission, lambda status: line.update(status, monotonic())
            )
        finally:
            line.erase()
        _raise_recorded_failure(failure_path)
        for report in reports:
            if report.kind == FAILED:
                raise _job_failed(Failure(*report.fields))
        return reports, status


def _raise_recorded_failure(path: str) -> None:
    try:
        with open(path, "rb") as file:
            raise _job_failed(Failure(*unpack(file.read()))) from None
    except FileNotFoundError:
        return


def _job_failed(failure: Failure) -> EngineError:
    error = messages.INPUT_ERRORS.get(failure.reason, JobFailed)(failure.text)
    if failure.detail:
        error.add_note(failure.detail)
    return error


def _map_messages(plan: Plan, cores: int) -> list[messages.Map]:
    splits: list[messages.Split] = []
    task, stream_ends = 0, dict(plan.streams)
    while task < len(plan.splits):
        split = messages.Split(*plan.splits[task])
        splits += _stream_parts(plan, split, cores) if split.chunk_bytes else [split]
        task = stream_ends.get(task, task + 1)
    return [messages.Map.of(task + 1, task, split) for task, split in enumerate(splits)]


def _stream_parts(plan: Plan, first: messages.Split, cores: int) -> Iterator[messages.Split]:
    """Yield the parts of a stream, whose tasks each decode it from its beginning.

    Spark's tasks share no buffer. So a stream gets as many parts as its share of the cores, unless
    a kernel is about as fast as the decoder, which that of n-grams is not.
    """
    size, limit = first.identity[0], split_bytes_of(plan.job)
    is_fast = plan.job.native and text_option(plan.job, "ngram") == 1
    parts = 1 if is_fast else max(1, cores * size // plan.inputs.bytes)
    ends = accumulate(chunk_size(number, first.chunk_bytes, limit) for number in count())
    chunks = next(number for number, end in enumerate(ends, 1) if end >= size * EXPANSION)
    starts = sorted({part * chunks // parts for part in range(parts)})
    return (first._replace(start=start, end=end) for start, end in pairwise([*starts, REST]))


def _weight(split: messages.Map) -> int:
    """Return about how many bytes a split has; more than 0."""
    if not split.chunk_bytes:
        return split.end - split.start + 1
    if split.start or split.end < REST:
        return TASK_BYTES  # so that it gets a task of its own
    return split.identity[0] * EXPANSION


def group_splits(splits: Sequence[messages.Map], cores: int) -> list[list[messages.Map]]:
    """Return the consecutive splits of each map task, with about equal sizes; at least one task."""
    starts = list(accumulate(map(_weight, splits), initial=0))
    total = starts[-1]
    wanted = max(cores * TASKS_PER_CORE, -(-total // TASK_BYTES))
    groups = groupby(splits, lambda split: starts[split.task] * wanted // total)
    return [list(group) for _, group in groups] or [[]]


def _accept_reports(
    reports: list[TaskReport], tasks: list[list[messages.Map]], partitions: int
) -> tuple[JobState, tuple[str, ...]]:
    """Return the state of the job with the files of all reports, and samples of skipped records."""
    state = JobState(sum(map(len, tasks)), partitions)
    samples: list[str] = []
    for kind, number, fields, *_ in reports:
        done: messages.Committed | messages.Reduced
        if kind == REDUCE:
            done = messages.Reduced(*fields)
            state.apply(messages.KeysSkipped(number, done.path, done.skipped, done.samples))
            state.apply(messages.OutputAccepted(number, *done[1:6]))
        elif fields:
            done = messages.Committed(*fields)._replace(path=f"run {number}")
            notes = tuple(messages.InputNote(*note) for note in done.notes)
            state.apply(messages.InputsNoted(done.path, notes))
            splits = tuple(split.task for split in tasks[number])
            state.apply(messages.RunAccepted(number + 1, splits, *done[1:5]))
        else:
            continue  # the only task of a job without input
        state.apply(messages.JobCounted(done.path, done.job_counters))
        samples += done.samples
    assert state.map_done, "Spark has lost the report of a map task"
    assert state.reduce_done, "Spark has lost the report of a reduce task"
    return state, tuple(samples[:SAMPLES_MAX])
