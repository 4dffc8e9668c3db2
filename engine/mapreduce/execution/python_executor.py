"""Executor of Python jobs: calls `map`, groups and encodes pairs, and merges runs for `reduce`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from engine.kernels.shuffle import merge_to_section
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import (
    REDUCE,
    SHUFFLE,
    AttemptFailed,
    Executor,
    MergedPart,
    Segments,
)
from engine.mapreduce.execution.field_text import field_values
from engine.mapreduce.execution.hook_runner import HookRunner
from engine.mapreduce.execution.input_report import SAMPLES_MAX
from engine.mapreduce.execution.task_output import GroupedOutput, Partition, TaskOutput
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.job import (
    Job,
    MapFunction,
    Pair,
    bind_input,
    job_counters,
    restore_counters,
)
from engine.mapreduce.loading.job_errors import (
    JOB_EXCEPTIONS,
    check_job,
    describe_cause,
    explain_error,
    user_traceback,
)
from engine.mapreduce.messages import RECORDS_PER_FILE, JobConfig, Map, Reduce, Reduced, Scanned
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.storage.sorted_runs import GROUPS, RunWriter, SegmentRange

OBJECT_BYTES = 64
"""Estimated memory overhead of a short `str` in a list, apart from its characters."""
DICT_BLOCK_BYTES = 64 << 10
"""Bytes of CSV or JSON that are parsed at a time. As dicts, the records take ten times as much
memory, and should still fit the processor's cache."""


class PythonExecutor(Executor):
    """Executor that calls a job's Python `map` for each record.

    `output_class` decides what becomes of the pairs. By default they are grouped by key for
    `reduce`.
    """

    kind = GROUPS
    merge_to_section = staticmethod(merge_to_section)
    key_cost_ns = 2000.0
    stages: Mapping[str, str] = {
        "_map_records": SHUFFLE,
        "_end_split": SHUFFLE,
        "_feed": SHUFFLE,
        "_make_room": SHUFFLE,
        "_write_partition": SHUFFLE,
    }

    def __init__(
        self,
        config: JobConfig,
        job: Job,
        page: memoryview,
        output_class: type[TaskOutput] = GroupedOutput,
    ) -> None:
        check_job(job)
        super().__init__(config, job, page)
        self.output = output_class(config, job)
        """Stores the pairs that the job yields, and writes the output files from them."""
        self._saved_counters: dict[str, int] = {}
        reading = self.documents.reading
        has_dicts = reading.records in ("csv", "jsonl", "json") and not reading.batches
        self._block_bytes = DICT_BLOCK_BYTES if has_dicts else reading.split_bytes
        self._first_record = self._next_record = 0
        """Numbers, within the split, of the first record of the current block and of the first
        record of the next block."""
        self._hooks = HookRunner(job, page)
        self._split_document: tuple[int, int, str] | None = None
        """(file number, chunk number, path) of the document for which the hook `start_split` was
        last called; None after `end_split`."""
        self._clear_table()

    def method_stages(self) -> dict[str, str]:
        stages = super().method_stages()
        if self.output.formats_rows:  # these methods then group nothing: they write the output
            stages |= dict.fromkeys(("_map_records", "_end_split", "_write_partition"), REDUCE)
        return stages

    def set_up(self) -> None:
        """Call the job's `setup`; see `Executor.set_up`."""
        with self._exit_forked_copies():
            self._hooks.set_up()

    def tear_down(self) -> None:
        """Call the job's `teardown`; see `Executor.tear_down`."""
        with self._exit_forked_copies():
            self._hooks.tear_down()
        if self.watch is not None:
            self.watch.after_teardown()

    def abandon(self) -> None:
        """Discard the map output of all splits since the last `commit`. If a split is in progress,
        the job's `end_split` hook is called, and the pairs from that are discarded too."""
        self._split_document = None
        self._hooks.abandon_split()
        super().abandon()

    def _clear_table(self) -> None:
        self._table, self._loop = self.output.new_table(self.output_format)

    @property
    def keys(self) -> int:
        """Return the number of keys of map output that the worker holds in memory."""
        return self._table.keys

    # --- map ---

    def _on_split_gap(self, task: Map) -> None:
        # Only consecutive splits share a section, so that values keep the order of the input.
        if self._table.keys:
            self._spill()
        self._first_task = task.task

    def _read_split(self, task: Map) -> Scanned:
        self._next_record = 0
        report = super()._read_split(task)
        self._end_split()
        if self.output.formats_rows:  # its rows are stored under the number of this split
            self._make_room()
        return report

    def _start_split(self, block: Block) -> None:
        """Call the job's hooks `end_split` and `start_split` if this block of input begins another
        document, or another chunk of a compressed file or similar stream. So the records between
        the two hooks never come from several documents."""
        document = self._input.file_number, self._input.chunk_number, block.document.path
        if document != self._split_document:
            self._end_split()
            self._split_document = document
            bind_input(self.job, *block.document[:3])
            self._hooks.start_split(block.document.path)

    def _end_split(self) -> None:
        if self._split_document is None:
            return
        self._split_document = None
        once, done = [None], 0
        while not done:
            with self._hooks.running("end_split"):
                done = self._loop.feed(lambda *_: self._final_pairs(), "", once)
            if self._loop.full:
                self.page[progress.PHASE] = progress.MAPPING  # a phase with a heartbeat
                self._make_room()

    def _final_pairs(self) -> Iterable[Pair]:
        return self._hooks.final_pairs()

    def _read_block(self, task: Map, block: Block) -> None:
        reader = self.documents.reader(block.document.format)
        unreadable: dict[int, str] = {}
        if reader.reading.field:
            records = field_values(self.job, reader, block, self._report, unreadable.__setitem__)
        else:
            records = reader.records(block, unreadable.__setitem__)
        self._map_block(task, block, records, unreadable)
        self._records += len(records)

    def _begin_block(self, task: Map, block: Block, records: int, memory: int) -> None:
        """Prepare to map a block of input that has `records` records.

        Call the job's `end_split` and `start_split` if a new document begins, number the records,
        and deduct `memory` bytes for them from the memory for map output. If the block is from an
        archive, show the member's name to the coordinator, for error messages.
        """
        # How many empty splits follow the end of a stream depends on the timing.
        if records and self._hooks.has_split_hooks:
            self._start_split(block)
        self._first_record = max(self._next_record, self._input.file_number * RECORDS_PER_FILE)
        self._next_record = self._first_record + records
        self._table.reserve(memory)
        path = task.files[self._input.file_number][0] if task.files else task.path
        progress.show_member(self.page, block.document.path[len(path) + 1 :])
        self.page[progress.PHASE] = progress.MAPPING

    def _map_block(
        self, task: Map, block: Block, records: list[Any], unreadable: dict[int, str]
    ) -> None:
        """Call `map` for the records of a block. Records are left out if they cannot be parsed,
        have crashed workers before, or lack the field of `--field`."""
        self._begin_block(task, block, len(records), _estimate_memory(records, len(block.data)))
        first = self._first_record
        left_out = {*unreadable, *(n - first for n in task.skip if first <= n < self._next_record)}
        if self.documents.reading.field:
            left_out.update(index for index, record in enumerate(records) if record is None)
        done = 0
        for bad in sorted(left_out):
            self._map_records(task, block, records, done, bad)
            if bad in unreadable:
                self._report.unreadable(block, bad, records[bad], unreadable[bad])
            elif first + bad in task.skip:
                self._report.skip(block, bad, records[bad], "it killed its worker")
            done = bad + 1
        self._map_records(task, block, records, done, len(records))

    def _map_records(
        self, task: Map, block: Block, records: list[Any], start: int, end: int
    ) -> None:
        function, document = self._bind(block)
        atomic = self.config.skip_bad > 0
        if atomic:
            function = self._saving_counters(function)
        some, first, done = records[start:end], self._first_record + start, 0
        while done < len(some):
            try:
                done = self._loop.feed(function, document, some, done, self.page, atomic, first)
            except JOB_EXCEPTIONS as error:
                bad = self.page[progress.RECORD] - 1 - first
                self._on_bad_record(block, start + bad, some[bad], error)
                self.page[progress.RECORD] = 0
                restore_counters(self.job, self._saved_counters)
                done = bad + 1
            if self._loop.full:
                self._make_room()

    def _bind(self, block: Block) -> tuple[MapFunction, str]:
        return bind_input(self.job, *block.document[:3])

    def _feed(self, function: MapFunction, document: str, records: list[Any]) -> None:
        """Call `function` for each record, and store its pairs as map output. There is no handling
        of bad records, so the function must not fail."""
        done = 0
        while done < len(records):
            done = self._table.feed(function, document, records, done)
            if self._table.full:
                self._make_room()

    def _saving_counters(self, function: MapFunction) -> MapFunction:
        """Wrap a map function so that it saves the job's counters before each record. If the record
        is skipped, the counters can then be restored."""
        counters = job_counters(self.job)

        def save_and_map(document: str, record: Any) -> Iterable[Pair]:
            self._saved_counters = counters.copy()
            return function(document, record)

        return save_and_map

    def _make_room(self) -> None:
        """Keep the map output in memory within its limit.

        Move the buffered output rows of a job without `reduce` into the in-memory table. If the
        table is full, run the job's combiner, and write the table to disk unless it is then less
        than half full.
        """
        self.output.flush(self.page[progress.TASK])
        if not self._table.full:
            return
        if not self._combine_if_possible() or self._table.memory * 2 >= self._table.limit:
            self._spill()

    def _combine_if_possible(self) -> bool:
        combine = (self.output.aggregation or self.job).combine
        if combine is None or not self._table.can_combine:
            return False
        self._combine(combine)
        return True

    def _combine(self, function: Callable[[Any, list[Any]], Iterable[Any]]) -> None:
        try:
            self._table.combine(function)
        except JOB_EXCEPTIONS as error:
            raise self._wrap_error("combine", error) from error

    def _wrap_error(self, method: str, error: BaseException) -> BaseException:
        """Return the exception to raise for an `error` that occurred while map output was stored.
        If the job's `method`, such as "combine", has failed for a key, it is an AttemptFailed that
        names the key. Otherwise it is `error` itself."""
        table = self._table
        if table.failed_key is None:
            return error
        subject = f"key {table.failed_key[0]!r:.200}"
        text = explain_error(self.job, method, subject, error, table.failed_line)
        return AttemptFailed("user", text, 0, user_traceback(error))

    def _on_bad_record(self, block: Block, bad: int, record: Any, error: BaseException) -> None:
        if self._report.can_skip:
            self._report.skip(block, bad, record, f"map: {describe_cause('map', error)}")
            return
        subject = self._report.describe(block, bad, record)
        text = explain_error(self.job, "map", subject, error, self._loop.failed_line)
        text += self._report.advice(block, record, error)
        raise AttemptFailed("user", text, bad, user_traceback(error)) from error

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        self._combine_if_possible()
        place = (writer.fd, writer.position, self.config.job, task, attempt)
        try:
            return self._table.write_section(*place, self.job.partition, self.output.ranges)
        except JOB_EXCEPTIONS as error:
            raise self._wrap_error("partition", error) from error

    # --- reduce ---

    def reduce(self, task: Reduce) -> Reduced:
        """Reduce one partition of all map output to a new file, and report the keys that were
        skipped. Raises AttemptFailed."""
        self.output.skipped_keys = []
        report = super().reduce(task)
        skipped = self.output.skipped_keys
        samples = tuple(dict.fromkeys(skipped))[:SAMPLES_MAX]
        return report._replace(skipped=len(skipped), samples=samples)

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        return self._write_partition(segments, out, task, self.output_format)

    def _write_partition(
        self, segments: list[SegmentRange], out: int, task: Reduce, form: OutputFormat
    ) -> MergedPart:
        partition = Partition(segments, self._merge_arguments(task), task.skip)
        return self.output.write_partition(partition, out, form)

    def _convert(self, path: str) -> tuple[int, int] | None:
        return self.output.convert(path, self.output_format)


def _estimate_memory(records: list[Any], size: int) -> int:
    """Return the approximate memory of the records of a split of `size` bytes."""
    fields = len(records[0]) if records and isinstance(records[0], dict | tuple) else 0
    return size + len(records) * OBJECT_BYTES * (1 + 2 * fields)
