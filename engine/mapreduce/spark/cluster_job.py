"""Runs a planned job on a Spark cluster, and publishes its output as a local coordinator does.

Spark replaces the scheduler and the transport of the shuffle, and nothing else, so the output has
the bytes of a local run. This process only receives the reports of the `tasks`, each of which
runs under a `supervisor`. The manual is `docs/jobs/spark.md`.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, count, groupby, pairwise
from typing import TYPE_CHECKING, Any

from engine.errors import JobFailed, UsageError
from engine.mapreduce import messages
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, is_url
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.input_warnings import check_inputs
from engine.mapreduce.inputs.splits import REST, Cutter, chunk_size
from engine.mapreduce.job import is_map_only, split_bytes_of
from engine.mapreduce.outputs.output_committer import OutputDirectory, Part
from engine.mapreduce.outputs.output_formats import TableLayout, columns_agree
from engine.mapreduce.outputs.output_notes import LAYOUT_FILE, revise_layout
from engine.mapreduce.planner import Plan, PlanReader, build_manifest, make_job_config
from engine.mapreduce.request import Request
from engine.mapreduce.scheduling.job_state import JobState
from engine.mapreduce.scheduling.scheduler import SAMPLES_MAX
from engine.mapreduce.scheduling.scheduler_types import JobResult
from engine.mapreduce.spark.messages import (
    ALIGN,
    COLUMNS,
    CUT,
    MAP,
    REDUCE,
    SAMPLE,
    SHARED_STORAGE,
    WRITE,
    ArchiveFile,
    ClusterStatus,
    TaskReport,
)
from engine.mapreduce.spark.shared_folder import SharedFolder
from engine.mapreduce.spark.status import notice
from engine.mapreduce.spark.task_sender import TaskSender
from engine.record import Record

if TYPE_CHECKING:
    from engine.mapreduce.spark.session import Session

TASK_BYTES = 128 << 20
"""Target size of a map task's input, if the job has enough input to keep all cores busy. Spark's
own tasks read as much."""
TASKS_PER_CORE = 2
ASSUMED_CORES, ASSUMED_STREAM_CORES = 64, 8
"""Numbers of cores that are assumed if the session's settings name none: one for ordinary splits,
and a lower one for dividing a stream such as a compressed file.

Too many tasks for a stream are costly, since each decodes it again from its beginning.
"""
KERNEL_TASK_BYTES_MIN = 1 << 20
"""Minimum input of a map task of a compiled job if the number of cores is unknown. A smaller task
would not be worth the time that Spark needs to start it."""
EXPANSION = 3
"""Assumed ratio between the decoded and the stored size of a stream."""

_STARTED_OVER = "the unfinished step started over, since Spark keeps no map output of a killed job."


class Destination(Record):
    """The folder in which executors write, and the function that publishes their files."""

    shared: SharedFolder
    publish: Callable[[list[Part], dict[str, Any]], object]
    """Function that publishes the output. It gets the final output files, and the manifest without
    its list of files."""


def in_shared_folder(output: OutputDirectory) -> Destination:
    """Return a destination in which the executors write directly below the output directory."""

    def publish(parts: list[Part], manifest: dict[str, Any]) -> None:
        if lost := output.publish_parts(parts, manifest):
            raise JobFailed(
                f"Part {lost[0]} of the output is missing or damaged in {output.parts_path}; "
                f"{SHARED_STORAGE}."
            )

    os.makedirs(output.parts_path, mode=0o700, exist_ok=True)
    return Destination(SharedFolder(output.parts_path), publish)


class SparkJob(PlanReader):
    """Runs a job, or one step of a pipeline, in a Spark session.

    It is also the planner's `PlanReader`, so that executors, and not this process, read the inputs
    to cut CSV files and to sample keys.
    """

    def __init__(
        self,
        session: Session,
        request: Request,
        output: OutputDirectory,
        archive: ArchiveFile,
        destination: Destination,
    ) -> None:
        self.peak_memory = 0
        """Largest resident memory of any task, in bytes."""
        self._session, self._request, self._output = session, request, output
        self._shared, self._publish = destination
        self._sender = TaskSender(session, request, archive, self._shared)
        self._layout = b""

    # --- planning ---

    def before_spooling(self, inputs: InputList) -> None:
        name = next(entry.path for entry in inputs if entry.is_stream)
        if is_url(self._shared.path):
            raise UsageError(
                f"{name} cannot be read twice, so executors need a copy of it; put one into object "
                "storage, or name a folder that all of them reach with --scratch."
            )
        notice(f"{name} cannot be read twice, so this computer saves all of it for the executors.")

    def cutter(self, draft: Plan, documents: DocumentReader) -> Cutter:
        """Return the function that finds where the splits of a file end. For CSV it asks the
        executors, since the whole file may have to be read."""
        found: dict[str, Sequence[int]] = {}

        def is_csv(entry: InputFile) -> bool:
            if is_url(entry.source):
                return False
            with open(entry.source or entry.path, "rb") as file:
                return documents.plain_format(entry, file) == "csv"

        def cut(entry: InputFile, step: int) -> Sequence[int] | None:
            if not is_csv(entry):
                return documents.cut(entry, step)
            if not found:
                large = [one for one in draft.inputs if one.size > step and is_csv(one)]
                ends = self._assist(CUT, draft, [(one, step) for one in large])
                found.update(zip((one.path for one in large), ends, strict=True))
            return found[entry.path]

        return cut

    def sample_ranges(self, draft: Plan, output: OutputDirectory, places: Any) -> tuple[bytes, ...]:
        return self._assist(SAMPLE, draft, [places])[0]

    # --- running ---

    def run(self, plan: Plan) -> JobResult:
        """Run all tasks, and publish the output. Raises JobFailed."""
        return self._run_round(plan, is_first=True)

    def _run_round(self, plan: Plan, *, is_first: bool) -> JobResult:
        """Run all tasks, publish the output, and return the result.

        If the tasks have made conflicting guesses about which parts of a pair go into which of the
        job's `output_columns`, and `is_first` is true, run them all once more with the right answer
        before publishing.
        """
        self._sender.check_executors()
        if is_map_only(plan.job):
            kind, tasks = WRITE, _splits_of_files(plan)
        else:
            kind, tasks = MAP, map_tasks(plan, self._session.resources.parallelism())
        reports, status = self._submit(kind, tasks, plan)
        state, samples = _accept_reports(reports, tasks, plan.planned.partitions)
        skipped, allowed = state.skipped_count, plan.request.skip_bad
        if skipped > allowed:
            text = f"{skipped} bad records, more than the {allowed} that --skip-bad allows"
            return JobResult(False, text, "\n".join(samples))
        check_inputs(state.notes())
        notes = dict(state.totals()).get("notes", ())
        if is_first and revise_layout(notes, self._output.parts_path):
            with open(os.path.join(self._output.parts_path, LAYOUT_FILE), "rb") as file:
                self._layout = file.read()
            return self._run_round(plan, is_first=False)
        plan.check_counters(job_counters := state.job_counters())
        totals = (*state.totals(), *([("counters", job_counters)] if job_counters else []))
        parts = [Part(*one) for one in sorted(state.outputs.values())]
        if plan.output_format.has_layout:
            parts = self._align(plan, parts, [one.layout for one in reports if one.kind == REDUCE])
        self._publish(parts, build_manifest(plan, messages.Publish((), totals)))
        self.peak_memory = max(report.peak_memory for report in reports)
        committed = len(tasks) if kind == WRITE else len(reports)
        counters = (
            *state.totals(),
            ("runs", len(state.runs)),
            ("deaths", status.executors_lost + sum(report.deaths for report in reports)),
            ("committed", committed),
            ("failed", status.attempts_failed),
            ("lost", max(0, status.attempts_completed - committed)),
            ("stale", 0),
        )
        warnings = (_STARTED_OVER,) if plan.recovered.resumed else ()
        return JobResult(True, "", "", counters, samples, job_counters, warnings, state.notes())

    def _align(self, plan: Plan, parts: list[Part], fields: list[tuple[Any, ...]]) -> list[Part]:
        """Return the output files to publish, all with the same columns. A file that has other
        columns is replaced by a converted copy, which an executor writes.

        `fields` has the `TableLayout` of each of `parts`, as a tuple. With `--manifest`, CSV and
        JSON files without rows are left out.
        """
        form, layouts = plan.output_format, [TableLayout(*one) for one in fields]
        if columns_agree(layouts):
            columns = form.common_columns(layouts, str)
        else:
            (columns,) = self._assist(COLUMNS, plan, [(layouts, [part.path for part in parts])])
        kept = form.without_surplus(layouts) if plan.request.manifest else range(len(parts))
        unfit = [index for index in kept if not layouts[index].fits(columns)]
        copies = self._assist(ALIGN, plan, [(parts[index].path, columns) for index in unfit])
        for index, (path, size, digest) in zip(unfit, copies, strict=True):
            parts[index] = parts[index]._replace(path=path, size=size, digest=digest)
        return [parts[index] for index in kept]

    # --- submissions ---

    def _assist(self, kind: str, plan: Plan, tasks: Sequence[Any]) -> list[tuple[Any, ...]]:
        """Run an auxiliary Spark job, such as cutting CSV files or aligning the columns of output
        files, and return the fields of each task's report."""
        self._sender.check_executors()
        return [report.fields for report in self._submit(kind, tasks, plan)[0]] if tasks else []

    def _submit(
        self, kind: str, tasks: Sequence[Any], plan: Plan
    ) -> tuple[list[TaskReport], ClusterStatus]:
        return self._sender.submit(
            kind,
            tasks,
            job_config=make_job_config(plan, self._output),
            record_timeout=self._request.record_timeout,
            slots=hash_slots(self._request.reducers) if kind == MAP else (),
            layout=self._layout,
        )


def hash_slots(partitions: int) -> tuple[int, ...]:
    """For each partition, find an int key that Spark's `repartition` sends to the task with that
    partition's number.

    Spark hashes an int by MurmurHash3 with the seed 42. If it used another hash, the output would
    still be right, but the tasks would be unevenly loaded.
    """

    def mix(value: int, rotation: int, factor: int) -> int:
        value &= 0xFFFFFFFF
        return (value << rotation | value >> 32 - rotation) * factor & 0xFFFFFFFF

    slots: dict[int, int] = {}
    for slot in count():
        value = (
            mix(42 ^ mix(slot * 0xCC9E2D51, 15, 0x1B873593), 13, 5) + 0xE6546B64 & 0xFFFFFFFF ^ 4
        )
        for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
            value = (value ^ value >> shift) * factor & 0xFFFFFFFF
        slots.setdefault((value - (value >> 31 << 32)) % partitions, slot)
        if len(slots) == partitions:
            break
    return tuple(slots[partition] for partition in range(partitions))


def _splits_of_files(plan: Plan) -> list[list[messages.Map]]:
    """For a job without `reduce`: return the splits that make up each output file. A stream, such
    as a compressed file, becomes a single split."""
    files: list[list[messages.Map]] = [[] for _ in range(plan.planned.partitions)]
    task, stream_ends, first_tasks = 0, dict(plan.streams), plan.first_tasks
    while task < len(plan.splits):
        split = messages.Split(*plan.splits[task])
        split = split._replace(end=REST) if split.chunk_bytes else split
        files[bisect_right(first_tasks, task)].append(messages.Map.of(task + 1, task, split))
        task = stream_ends.get(task, task + 1)
    return files


def map_tasks(plan: Plan, cores: int) -> list[list[messages.Map]]:
    """Group the job's splits into Spark's map tasks, and return the splits of each task. `cores` is
    0 if their number is not known."""
    splits = _map_messages(plan, cores or ASSUMED_STREAM_CORES)
    if not cores and plan.job.native:
        worthwhile = sum(map(_weight, splits)) // (TASKS_PER_CORE * KERNEL_TASK_BYTES_MIN)
        cores = max(2, min(worthwhile, ASSUMED_CORES))
    return group_splits(splits, cores or ASSUMED_CORES)


def _map_messages(plan: Plan, cores: int) -> list[messages.Map]:
    splits: list[messages.Split] = []
    task, stream_ends = 0, dict(plan.streams)
    while task < len(plan.splits):
        split = messages.Split(*plan.splits[task])
        splits += _stream_parts(plan, split, cores) if split.chunk_bytes else [split]
        task = stream_ends.get(task, task + 1)
    return [messages.Map.of(task + 1, task, split) for task, split in enumerate(splits)]


def _stream_parts(plan: Plan, first: messages.Split, cores: int) -> Iterator[messages.Split]:
    """Divide a stream, such as a compressed file, into ranges of chunks for separate tasks.

    Spark's tasks cannot pass decoded chunks to each other, so each decodes the stream from its
    beginning. A stream gets a share of the cores in proportion to its size, and one task for each
    of these cores. In a compiled job it gets only one task, since decoding is then the bottleneck,
    unless the job counts n-grams.
    """
    size, limit = first.identity[0], split_bytes_of(plan.job)
    is_fast = plan.job.native and text_option(plan.job, "ngram") == 1
    parts = 1 if is_fast else max(1, cores * size // plan.inputs.bytes)
    ends = accumulate(chunk_size(number, first.chunk_bytes, limit) for number in count())
    chunks = next(number for number, end in enumerate(ends, 1) if end >= size * EXPANSION)
    starts = sorted({part * chunks // parts for part in range(parts)})
    return (first._replace(start=start, end=end) for start, end in pairwise([*starts, REST]))


def _weight(split: messages.Map) -> int:
    """Estimate the bytes of a split after decoding, to balance the map tasks. The result is always
    above 0."""
    if not split.chunk_bytes:
        return split.end - split.start + 1
    if split.start or split.end < REST:
        return TASK_BYTES  # so that it gets a task of its own
    return split.identity[0] * EXPANSION


def group_splits(splits: Sequence[messages.Map], cores: int) -> list[list[messages.Map]]:
    """Group consecutive splits into map tasks of about equal size. There is always at least one
    task."""
    starts = list(accumulate(map(_weight, splits), initial=0))
    total = starts[-1]
    wanted = max(cores * TASKS_PER_CORE, -(-total // TASK_BYTES))
    groups = groupby(splits, lambda split: starts[split.task] * wanted // total)
    return [list(group) for _, group in groups] or [[]]


def _accept_reports(
    reports: list[TaskReport], tasks: list[list[messages.Map]], partitions: int
) -> tuple[JobState, tuple[str, ...]]:
    """Build the `JobState` that a local coordinator would have after accepting all these task
    reports. Return it with samples of the skipped records."""
    state = JobState(sum(map(len, tasks)), partitions)
    samples: list[str] = []
    starts = list(accumulate(map(len, tasks), initial=0))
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
            splits = tuple(range(*starts[number : number + 2]))
            state.apply(messages.RunAccepted(number + 1, splits, *done[1:5]))
        else:
            continue  # a task without input
        state.apply(messages.ReadsRecorded(done.reads))
        state.apply(messages.JobCounted(done.path, done.job_counters))
        samples += done.samples
    assert state.map_done, "Spark has lost the report of a map task"
    assert state.reduce_done, "Spark has lost the report of a reduce task"
    return state, tuple(samples[:SAMPLES_MAX])
