"""Executor of Python jobs: calls `map`, groups and encodes pairs, and merges runs for `reduce`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

from engine.errors import JobFailed
from engine.kernels.shuffle import GroupReader, GroupTable, merge_to_section
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import (
    SAMPLES_MAX,
    AttemptFailed,
    Executor,
    MergedPart,
    Segments,
)
from engine.mapreduce.execution.partition_reducer import PartitionReducer
from engine.mapreduce.inputs.record_reader import read_records, record_line, record_place
from engine.mapreduce.job import Job, MapFunction, Pair, bind_input, job_counters, restore_counters
from engine.mapreduce.loading.job_errors import (
    JOB_EXCEPTIONS,
    check_job,
    describe_cause,
    explain_error,
    user_traceback,
)
from engine.mapreduce.messages import JobConfig, Map, Reduce, Reduced
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.storage.sorted_runs import GROUPS, RunWriter, SegmentRange

OBJECT_BYTES = 64
"""Memory of a short str and its place in a list, without its text."""


class PythonExecutor(Executor):
    """Executor of any `Job` that is not native."""

    kind = GROUPS
    merge_to_section = staticmethod(merge_to_section)
    key_cost_ns = 2000.0

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        check_job(job)
        super().__init__(config, job, page)
        self._skipped_keys: list[str] = []
        self._saved_counters: dict[str, int] = {}
        self._ranges = config.ranges if job.total_order is True else None
        self._clear_table()

    def _clear_table(self) -> None:
        self._table = GroupTable(self.config.partitions, self.config.memory, self.job.keys)

    @property
    def keys(self) -> int:
        """Return the number of keys in the table."""
        return self._table.keys

    # --- map ---

    def _on_split_gap(self, task: Map) -> None:
        # Only consecutive splits share a section, so that values keep the order of the input.
        if self._table.keys:
            self._spill()
        self._first_task = task.task

    def _read_split(self, task: Map) -> None:
        span = (task.source, task.start, task.end)
        unreadable: dict[int, str] = {}
        callbacks = (self._on_read_progress, self._on_malformed, unreadable.__setitem__)
        try:
            records = read_records(self.job, *span, *callbacks)
        except JobFailed as error:  # it names the decoded copy
            raise JobFailed(str(error).replace(task.source, task.path)) from error
        self._table.reserve(_estimate_memory(records, task.end - task.start))
        self.page[progress.BYTES] += task.end - task.start
        self.page[progress.PHASE] = progress.MAPPING
        done = 0
        for bad in sorted({*task.skip, *unreadable}):
            self._map_records(task, records[:bad], done)
            if bad in unreadable:
                self._on_unreadable_record(task, bad, records[bad], unreadable[bad])
            else:
                self._skip_record(task, bad, records[bad], "it killed its worker")
            done = bad + 1
        self._map_records(task, records, done)
        self._records += len(records)

    def _on_malformed(self) -> None:
        self._malformed += 1

    def _on_read_progress(self, offset: int) -> None:
        """Update the progress page while reading, or the worker would seem to hang."""
        self.page[progress.OFFSET] = offset
        self.page[progress.UPDATES] += 1

    def _map_records(self, task: Map, records: list[Any], done: int) -> None:
        function, document = bind_input(self.job, task.path, task.display_name)
        atomic = self.config.skip_bad > 0
        if atomic:
            function = self._saving_counters(function)
        while done < len(records):
            try:
                done = self._table.feed(function, document, records, done, self.page, atomic)
            except JOB_EXCEPTIONS as error:
                bad = self.page[progress.RECORD] - 1
                self._on_bad_record(task, bad, records[bad], error)
                restore_counters(self.job, self._saved_counters)
                done = bad + 1
            if self._table.full:
                self._combine_or_spill()

    def _saving_counters(self, function: MapFunction) -> MapFunction:
        """Return a map function that saves the counters first, so that a skipped record adds
        nothing to them."""
        counters = job_counters(self.job)

        def save_and_map(document: str, record: Any) -> Iterable[Pair]:
            self._saved_counters = counters.copy()
            return function(document, record)

        return save_and_map

    def _combine_or_spill(self) -> None:
        if self.job.combine is not None:
            self._combine(self.job.combine)
            if self._table.memory * 2 < self._table.limit:
                return
        self._spill()
        self._first_task = self.page[progress.TASK]

    def _combine(self, function: Callable[[Any, list[Any]], Iterable[Any]]) -> None:
        try:
            self._table.combine(function)
        except JOB_EXCEPTIONS as error:
            raise self._wrap_error("combine", error) from error

    def _wrap_error(self, method: str, error: BaseException) -> BaseException:
        """Return an AttemptFailed if the job's own code failed for a key, else the error itself."""
        table = self._table
        if table.failed_key is None:
            return error
        subject = f"key {table.failed_key[0]!r:.200}"
        text = explain_error(self.job, method, subject, error, table.failed_line)
        return AttemptFailed("user", text, 0, user_traceback(error))

    def _on_bad_record(self, task: Map, bad: int, record: Any, error: BaseException) -> None:
        if self._skipped < self.config.skip_bad:
            self._skip_record(task, bad, record, f"map: {describe_cause('map', error)}")
            return
        subject = self._describe_record(task, bad, record)
        text = explain_error(self.job, "map", subject, error, self._table.failed_line)
        raise AttemptFailed("user", text, bad, user_traceback(error)) from error

    def _on_unreadable_record(self, task: Map, bad: int, record: Any, reason: str) -> None:
        if self._skipped < self.config.skip_bad:
            self._skip_record(task, bad, record, reason)
            return
        subject = self._describe_record(task, bad, record)
        advice = "correct it, or leave out such records with --skip-bad N"
        raise AttemptFailed("user", f"{subject} cannot be read: {reason}; {advice}", bad)

    def _describe_record(self, task: Map, index: int, record: Any) -> str:
        place = record_place(self.job, task.source, task.start, task.end, index)
        line = record_line(self.job, task.source, task.start, task.end, index)
        shown = _record_text(record)
        return f"the record at {place} of {task.path} ({f'line {line}: ' if line else ''}{shown})"

    def _skip_record(self, task: Map, bad: int, record: Any, reason: str) -> None:
        self._skipped += 1
        if len(self._samples) < SAMPLES_MAX:
            place = record_place(self.job, task.source, task.start, task.end, bad)
            sentence = f"{task.path}: record at {place}: {reason}"[:500]
            self._samples.append(f"{sentence} ({_record_text(record)})")

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        if self.job.combine is not None:
            self._combine(self.job.combine)
        place = (writer.fd, writer.position, self.config.job, task, attempt)
        try:
            return self._table.write_section(*place, self.job.partition, self._ranges)
        except JOB_EXCEPTIONS as error:
            raise self._wrap_error("partition", error) from error

    # --- reduce ---

    def reduce(self, task: Reduce) -> Reduced:
        """Merge a partition of all runs into a private file; see `Executor.reduce`."""
        self._skipped_keys = []
        report = super().reduce(task)
        skipped = self._skipped_keys
        return report._replace(skipped=len(skipped), samples=tuple(skipped[:SAMPLES_MAX]))

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        return self._reduce_groups(segments, out, task, self.output_format)

    def _reduce_groups(
        self, segments: list[SegmentRange], out: int, task: Reduce, form: OutputFormat
    ) -> MergedPart:
        reader = GroupReader(segments, codec=self.job.keys, **self._merge_arguments(task))
        with closing(reader):
            reducer = PartitionReducer(self.job, self.config, reader, task.skip)
            self._skipped_keys = reducer.skipped_keys
            return reducer.write(out, form)


def _estimate_memory(records: list[Any], size: int) -> int:
    """Return the approximate memory of the records of a split of `size` bytes."""
    fields = len(records[0]) if records and isinstance(records[0], dict | tuple) else 0
    return size + len(records) * OBJECT_BYTES * (1 + 2 * fields)


def _record_text(record: Any) -> str:
    """Return the beginning of a record, for messages."""
    return repr(record[:200]) if isinstance(record, str | bytes) else f"{record!r:.200}"
