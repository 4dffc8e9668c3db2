"""Executor of Python jobs: calls `map`, groups and encodes pairs, merges runs, writes lines."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from types import GeneratorType
from typing import Any

from engine.errors import JobFailed
from engine.kernels.checksum import crc32c
from engine.kernels.shuffle import GroupReader, GroupTable, LargeGroup, merge_to_section
from engine.mapreduce import progress
from engine.mapreduce.executor import SAMPLES_MAX, AttemptFailed, Executor, MergedPart, Segments
from engine.mapreduce.job import Job, bind_input
from engine.mapreduce.job_errors import check_job, describe_cause, explain_error, user_traceback
from engine.mapreduce.messages import JobConfig, Map, Reduce, Reduced
from engine.mapreduce.record_reader import read_records, record_line, record_place
from engine.storage.files import write_all
from engine.storage.sorted_runs import GROUPS, RunWriter, SegmentRange

LINES_PER_WRITE = 4096
"""Output lines that are buffered before they are encoded and written."""
CHARACTERS_PER_WRITE = 1 << 20
"""Fewer lines are buffered if they have this many characters."""

JOB_EXCEPTIONS = (Exception, SystemExit)
"""Exceptions of a job's own code: `sys.exit` in it fails the record, and does not end the worker.
"""


class MethodFailed(Exception):
    """`reduce` or `line` failed for a key; `__cause__` is the job's exception."""

    def __init__(self, method: str, line: int) -> None:
        super().__init__(method)
        self.method, self.line = method, line


class PythonExecutor(Executor):
    """Executor of any `Job` that is not native."""

    kind = GROUPS
    merge_to_section = staticmethod(merge_to_section)
    key_cost_ns = 2000.0

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        check_job(job)
        super().__init__(config, job, page)
        self._skipped_keys: list[str] = []
        self._row_function = self.output_format.row_function(job)
        self._row_type = self.output_format.row_type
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
        self.page[progress.BYTES] += task.end - task.start
        self.page[progress.PHASE] = progress.MAPPING
        done = 0
        for bad in sorted({*task.skip, *unreadable}):
            self._map_records(task, records[:bad], done)
            if bad in unreadable:
                self._on_unreadable_record(task, bad, records[bad], unreadable[bad])
            else:
                self._skip_record(task, bad, "it killed its worker")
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
        while done < len(records):
            try:
                done = self._table.feed(function, document, records, done, self.page, atomic)
            except JOB_EXCEPTIONS as error:
                bad = self.page[progress.RECORD] - 1
                self._on_bad_record(task, bad, records[bad], error)
                done = bad + 1
            if self._table.full:
                self._combine_or_spill()

    def _combine_or_spill(self) -> None:
        if self.job.combine is not None:
            self._combine(self.job.combine)
            if self._table.memory * 2 < self.config.memory:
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
            self._skip_record(task, bad, f"map: {describe_cause('map', error)}")
            return
        subject = self._describe_record(task, bad, record)
        text = explain_error(self.job, "map", subject, error, self._table.failed_line)
        raise AttemptFailed("user", text, bad, user_traceback(error)) from error

    def _on_unreadable_record(self, task: Map, bad: int, record: Any, reason: str) -> None:
        if self._skipped < self.config.skip_bad:
            self._skip_record(task, bad, reason)
            return
        subject = self._describe_record(task, bad, record)
        advice = "correct it, or leave out such records with --skip-bad N"
        raise AttemptFailed("user", f"{subject} cannot be read: {reason}; {advice}", bad)

    def _describe_record(self, task: Map, index: int, record: Any) -> str:
        place = record_place(self.job, task.source, task.start, task.end, index)
        line = record_line(self.job, task.source, task.start, task.end, index)
        shown = repr(record[:200]) if isinstance(record, str | bytes) else f"{record!r:.200}"
        return f"the record at {place} of {task.path} ({f'line {line}: ' if line else ''}{shown})"

    def _skip_record(self, task: Map, bad: int, reason: str) -> None:
        self._skipped += 1
        if len(self._samples) < SAMPLES_MAX:
            place = record_place(self.job, task.source, task.start, task.end, bad)
            self._samples.append(f"{task.path}: record at {place}: {reason}"[:500])

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        if self.job.combine is not None:
            self._combine(self.job.combine)
        try:
            return self._table.write_section(
                writer.fd, writer.position, self.config.job, task, attempt, self.job.partition
            )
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
        reader = GroupReader(segments, codec=self.job.keys, **self._merge_arguments(task))
        written, skip = LineWriter(out), frozenset(task.skip)
        number = -1
        with closing(reader):
            for number, (key, values) in enumerate(reader):
                if number in skip:
                    self._skip_key(key, "it ended its workers, or took too long")
                    continue
                if self.config.skip_bad:
                    written.mark()
                try:
                    for line in self._reduce_lines(key, values):
                        written.add(line)
                except MethodFailed as error:
                    reader.check()  # raises if the cause was a damaged run
                    self._on_bad_key(key, error)
                    written.rollback()
                if type(values) is LargeGroup:
                    reader.check()  # the job's code may have caught the exception of a damaged run
        written.flush()
        keys = number + 1 - len(self._skipped_keys)
        return keys, written.lines, written.size, written.digest

    def _reduce_lines(self, key: Any, values: Iterable[Any]) -> Iterator[Any]:
        """Yield the output lines of one key. Raises MethodFailed for errors in the job's code."""
        line = self._row_function
        result: Any = None
        method = "reduce"
        try:
            result = pairs = self.job.reduce(key, values)
            if type(result) is not GeneratorType:
                _check_result(result)
            if type(values) is LargeGroup:
                pairs = map(_values_as_list, pairs)
            for pair in pairs:
                if type(pair) is not tuple:
                    _check_pair(pair)
                method = "line"
                text = line(*pair)
                if not isinstance(text, self._row_type):
                    raise TypeError(f"it returned {text!r:.80}; return a str, without its newline")
                yield text
                method = "reduce"
        except JOB_EXCEPTIONS as error:
            if method == "line" and _is_not_pair(pair, error):
                method = "reduce"
                error = _not_a_pair(pair)
            frame = getattr(result, "gi_frame", None)
            at = frame.f_lineno if frame is not None and method == "reduce" else 0
            raise MethodFailed(method, at) from error

    def _on_bad_key(self, key: Any, failed: MethodFailed) -> None:
        """Skip a key, or fail the attempt if the limit is reached."""
        error = failed.__cause__
        assert error is not None
        if len(self._skipped_keys) < self.config.skip_bad:
            self._skip_key(key, f"{failed.method}: {describe_cause(failed.method, error)}")
            return
        text = explain_error(self.job, failed.method, f"key {key!r:.200}", error, failed.line)
        raise AttemptFailed("user", text, 0, user_traceback(error)) from error

    def _skip_key(self, key: Any, reason: str) -> None:
        self._skipped_keys.append(f"key {key!r:.200}: {reason}"[:500])


def make_python_executor(config: JobConfig, job: Job, page: memoryview) -> Executor:
    """Return the executor of a job that is not native."""
    return PythonExecutor(config, job, page)


def _check_result(result: Any) -> None:
    """Raise a TypeError if the result of `reduce` cannot be a sequence of pairs."""
    if result is None:
        text = "it returned None, not pairs: is a `yield` missing? Write `yield key, value`"
        raise TypeError(text)
    if not hasattr(result, "__iter__") and not hasattr(result, "__getitem__"):
        text = f"it returned {result!r:.80}, which is not iterable"
        raise TypeError(f"{text}; write `yield key, value` instead")
    # A tuple of two items whose first one is not a pair: the pair should have been yielded.
    if type(result) is tuple and len(result) == 2 and not isinstance(result[0], tuple | list):
        raise TypeError(f"it returned {result!r:.80}; write `yield key, value` instead")


def _check_pair(pair: Any) -> None:
    """Raise a TypeError for text and bytes: two characters can be unpacked, but are not a pair."""
    if isinstance(pair, str | bytes):
        raise _not_a_pair(pair)


def _not_a_pair(pair: Any) -> TypeError:
    return TypeError(f"it yielded {pair!r:.80}, not a pair; write `yield key, value` instead")


def _is_not_pair(pair: Any, error: BaseException) -> bool:
    """Return whether calling `line` failed because `reduce` did not yield a pair."""
    return not user_traceback(error) and not (isinstance(pair, tuple | list) and len(pair) == 2)


def _values_as_list(pair: Any) -> Any:
    """Return the pair, with a list as its value if `reduce` yielded the values themselves."""
    if isinstance(pair, tuple | list) and len(pair) == 2 and type(pair[1]) is LargeGroup:
        return pair[0], list(pair[1])
    return pair


class LineWriter:
    """Writes lines in large batches, with their number, size and digest.

    All lines since `mark` can be rolled back. Those that are already in the file are truncated.
    """

    def __init__(self, fd: int) -> None:
        self.lines = self.size = self.digest = 0
        self._fd = fd
        self._buffered: list[str] = []
        self._characters = 0
        self._mark_length = 0
        """Number of buffered lines before the mark."""
        self._mark_totals: tuple[int, int, int] | None = None
        """(lines, size, digest) at the mark, once later lines are in the file."""

    def add(self, line: str) -> None:
        """Buffer a line, and write the buffer if it is full. Raises OSError."""
        self._buffered.append(line)
        self._characters += len(line)
        if self._characters >= CHARACTERS_PER_WRITE or len(self._buffered) >= LINES_PER_WRITE:
            self.flush()

    def mark(self) -> None:
        """Set the position to which `rollback` returns."""
        self._mark_length, self._mark_totals = len(self._buffered), None

    def rollback(self) -> None:
        """Remove all lines added since the mark. Raises OSError."""
        del self._buffered[self._mark_length :]
        if self._mark_totals is not None:
            self.lines, self.size, self.digest = self._mark_totals
            os.ftruncate(self._fd, self.size)
            os.lseek(self._fd, self.size, os.SEEK_SET)

    def flush(self) -> None:
        """Write the buffered lines. Raises OSError."""
        buffered, self._buffered = self._buffered, []
        mark_length, self._mark_length = self._mark_length, 0
        self._characters = 0
        self._write(buffered[:mark_length])
        if self._mark_totals is None:
            self._mark_totals = (self.lines, self.size, self.digest)
        self._write(buffered[mark_length:] if mark_length else buffered)

    def _write(self, lines: list[Any]) -> None:
        if not lines:
            return
        try:
            if isinstance(lines[0], bytes):
                data = b"\n".join(lines) + b"\n"
            else:
                data = ("\n".join(lines) + "\n").encode("utf-8", "surrogateescape")
        except UnicodeEncodeError as error:
            near = error.object[max(0, error.start - 40) : error.start + 40]
            text = f"a line of the output holds a lone surrogate, which has no UTF-8: {near!r}"
            advice = 'decode text with errors="replace"'
            raise AttemptFailed("user", f"{text}; {advice}") from error
        write_all(self._fd, data)
        self.lines += len(lines)
        self.size += len(data)
        self.digest = crc32c(data, self.digest)
