"""Calls `reduce` for each key of one partition and writes the rows. A key that fails is skipped, or
reported with an explanation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.kernels.shuffle import GroupReader, ReduceLoop
from engine.mapreduce.execution.executor import AttemptFailed, MergedPart
from engine.mapreduce.execution.row_writer import RowWriter
from engine.mapreduce.execution.secondary_sort import ValueSorter
from engine.mapreduce.job import Aggregation, Job, is_join, job_counters, restore_counters
from engine.mapreduce.loading.job_errors import (
    JOB_EXCEPTIONS,
    MethodFailed,
    describe_cause,
    explain_error,
    user_traceback,
)
from engine.mapreduce.messages import JobConfig
from engine.mapreduce.outputs.output_formats import OutputFormat


class PartitionReducer:
    """Runs one attempt of a reduce task. `skip` has the positions in the partition of the keys to
    leave out, because they have crashed workers or timed out."""

    def __init__(
        self, job: Job, config: JobConfig, reader: GroupReader, skip: Sequence[int]
    ) -> None:
        self.skipped_keys: list[str] = []
        """Descriptions of the skipped keys, each with its reason. In a join, a key stands for rows
        that have nothing else in common, so it is listed once for each of them."""
        self._keys_left_out, self._is_join, self._weight = 0, is_join(type(job)), 1
        self._job, self._reader = job, reader
        self._skip, self._skip_bad = frozenset(skip), config.skip_bad
        self._parts_path = config.parts_path
        self._sorter = ValueSorter(job, config)
        self._saved_counters: dict[str, int] = {}

    def write(self, out: int, form: OutputFormat) -> MergedPart:
        """Call `reduce` for each key of the partition, and write the resulting rows to the file
        descriptor `out`. Raises AttemptFailed, DamagedBlock or OSError."""
        writer = self._writer = RowWriter(out)
        if form.name != "text" and self._job.output_columns:
            from engine.mapreduce.outputs.output_notes import load_layout

            load_layout(self._job, self._parts_path)
        row = form.row_function(self._job)
        is_default = getattr(row, "__func__", None) is Job.line
        aggregation: Any = self._job.reduce if isinstance(self._job.reduce, Aggregation) else None
        loop = ReduceLoop(
            self._reader,
            (aggregation or self._job).reduce,
            None if is_default else row,
            form.row_type,
            writer.rows,
            writer.flush,
            self._prepare if self._skip or self._skip_bad or self._job.secondary_sort else None,
            self._check_files,
            aggregation is not None and aggregation.kernel in ("sum", "count"),
        )
        try:
            while failed := _run_until_failure(loop, form.name == "text" and not is_default):
                self._check_files()  # raises if the cause was a damaged run
                self._on_bad_key(loop.key, failed)
                writer.rollback()
                restore_counters(self._job, self._saved_counters)
        finally:
            self._sorter.close()
        writer.flush()
        return loop.groups - self._keys_left_out, writer.lines, writer.size, writer.digest

    def _prepare(self, number: int, key: Any, values: Sequence[Any]) -> Sequence[Any] | None:
        if self._is_join:
            self._weight = len(values)
        if number in self._skip:
            self._skip_key(key, "it ended its workers, or took too long")
            return None
        if self._skip_bad:
            self._writer.mark()
            self._saved_counters = job_counters(self._job).copy()
        return self._sorter.sort(values) if self._job.secondary_sort else values

    def _check_files(self) -> None:
        self._reader.check()
        self._sorter.check()

    def _on_bad_key(self, key: Any, failed: MethodFailed) -> None:
        """Handle a key for which the job's code has failed: skip it if `--skip-bad` allows that,
        and otherwise raise AttemptFailed."""
        error = failed.__cause__
        assert error is not None
        if len(self.skipped_keys) + self._weight <= self._skip_bad:
            self._skip_key(key, f"{failed.method}: {describe_cause(failed.method, error)}")
            return
        text = explain_error(self._job, failed.method, f"key {key!r:.200}", error, failed.line)
        if self._skip_bad and self._weight > 1:
            text += f"; --skip-bad counts each of the {self._weight} records of this key"
        raise AttemptFailed("user", text, 0, user_traceback(error)) from error

    def _skip_key(self, key: Any, reason: str) -> None:
        self.skipped_keys += [f"key {key!r:.200}: {reason}"[:500]] * self._weight
        self._keys_left_out += 1


def _run_until_failure(loop: ReduceLoop, calls_line: bool) -> MethodFailed | None:
    """Run the compiled loop that calls `reduce` for each key. Return None when it is done, or the
    error if the job's code has raised one."""
    try:
        loop.run()
    except MethodFailed as failed:
        return failed
    except JOB_EXCEPTIONS as error:
        if not loop.method:
            raise
        return _failure_of(loop, error, calls_line)
    return None


def _failure_of(loop: ReduceLoop, error: BaseException, calls_line: bool) -> MethodFailed:
    method, pair = loop.method, loop.pair
    is_pair = isinstance(pair, tuple | list) and len(pair) == 2
    if method == "line" and not is_pair and not user_traceback(error):
        method = "reduce"
        error = TypeError(f"it yielded {pair!r:.80}, not a pair; write `yield key, value` instead")
    if not calls_line:
        method = "reduce"  # it has yielded a pair that does not fit the format
    frame = getattr(loop.result, "gi_frame", None)
    failed = MethodFailed(method, frame.f_lineno if frame and method == "reduce" else 0)
    failed.__cause__ = error
    return failed
