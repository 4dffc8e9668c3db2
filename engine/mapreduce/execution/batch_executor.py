"""Executor of jobs with `map_batch`. Each block of input becomes one Arrow batch, and is passed to
the job in one call."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any

from engine.mapreduce import progress
from engine.mapreduce.batch_pairs import pairs_of_columns
from engine.mapreduce.execution.executor import AttemptFailed
from engine.mapreduce.execution.python_executor import PythonExecutor
from engine.mapreduce.execution.task_output import TaskOutput
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.records.arrow_batches import BatchReader
from engine.mapreduce.inputs.records.parquet_records import batch_of
from engine.mapreduce.job import Job, MapFunction, Pair
from engine.mapreduce.loading.job_errors import describe_cause, explain_error, user_traceback
from engine.mapreduce.messages import JobConfig, Map

ARROW_FACTOR = 4
"""Estimated memory of an Arrow batch and of the job's results for it, as a multiple of the size of
the input block."""


class BatchExecutor(PythonExecutor):
    """Executor that calls a job's `map_batch` for each Arrow batch.

    With `--skip-bad`, a batch that fails is halved again and again until its bad records are found.
    """

    stages: Mapping[str, str] = {}

    def __init__(
        self, config: JobConfig, job: Job, page: memoryview, output_class: type[TaskOutput]
    ) -> None:
        super().__init__(config, job, page, output_class)
        self._batches = BatchReader(type(job).__name__, job.batch_columns)
        self._halves: list[tuple[Any, Sequence[int]]] = []
        """Stack of the parts of the current batch that are still to be mapped, each with the
        indexes of its records in the block."""

    def _bind(self, block: Block) -> tuple[MapFunction, str]:
        _, document = super()._bind(block)
        return lambda name, batch: self._pairs_of(self.job.map_batch(name, batch)), document

    def _pairs_of(self, yielded: Any) -> Iterator[Pair]:
        if isinstance(yielded, Iterator | list):  # anything else is an error of the job
            yielded = self.output.prepare_columns(yielded, self.output_format)
        return pairs_of_columns(yielded, self.job)

    def _final_pairs(self) -> Iterator[Pair]:
        return self._pairs_of(self._hooks.end_split())

    def _read_block(self, task: Map, block: Block) -> None:
        reader = self.documents.reader(block.document.format)
        self._record_texts = cache(partial(reader.records, block, lambda index, reason: None))

        def on_unreadable(index: int, reason: str) -> None:
            self._report.unreadable(block, index, self._record_texts()[index], reason)

        self.page[progress.PHASE] = progress.MAPPING  # a phase with a heartbeat
        skipped = self._report.skipped
        batch, indexes = self._batches.read(reader, block, on_unreadable)
        count = len(indexes) + self._report.skipped - skipped
        size = len(block.data) if isinstance(block.data, bytes) else block.data.nbytes
        self._begin_block(task, block, count, ARROW_FACTOR * size)
        self._records += count
        first = self._first_record
        if first + progress.WHOLE_BATCH not in task.skip:
            self._map_batch(task, block, batch, indexes, first + progress.WHOLE_BATCH)
            return
        for row, index in enumerate(indexes):  # one by one, to find the row that kills workers
            if first + row in task.skip:
                self._report.skip(block, index, self._record_texts()[index], "it killed its worker")
            else:
                self._map_batch(task, block, batch[row : row + 1], [index], first + row)

    def _map_batch(
        self, task: Map, block: Block, batch: Any, indexes: Sequence[int], number: int
    ) -> None:
        """Call `map_batch` for a batch. If that fails and bad records may be skipped, call it for
        ever smaller halves to find them.

        `indexes` are the positions of the batch's records in `block`. `number` is the record number
        that the coordinator sees meanwhile, and blames if the worker crashes.
        """
        self._first_record = number
        self._halves = [(batch, indexes)] if indexes else []
        while self._halves:
            self._current = self._halves.pop()
            self._map_records(task, block, [self._current[0]], 0, 1)

    def _record(self, block: Block, index: int) -> Any:
        """Return one record of a block as a Python value, for an error message."""
        if block.document.format != "parquet":
            return self._record_texts()[index]
        row = block._replace(data=batch_of(block).slice(index, 1))
        return self.documents.reader("parquet").records(row, lambda *_: None)[0]

    def _on_bad_record(self, block: Block, bad: int, record: Any, error: BaseException) -> None:
        (batch, indexes), report = self._current, self._report
        if report.can_skip and (half := len(indexes) // 2):
            self._halves += [(batch[half:], indexes[half:]), (batch[:half], indexes[:half])]
        elif report.can_skip:
            reason = f"map_batch: {describe_cause('map_batch', error)}"
            report.skip(block, indexes[0], self._record(block, indexes[0]), reason)
        else:
            subject = report.describe_rows(block, indexes[0], indexes[-1])
            text = explain_error(self.job, "map_batch", subject, error)
            raise AttemptFailed("user", text, 0, user_traceback(error)) from error
