"""Executor of jobs without `reduce`, whose output keeps the order of the input.

No pair is grouped or sorted. `map` makes the rows of the output, which go into the table in large
pieces, with the number of their split as the key. `JobConfig.ranges` gives each output file a range
of splits, and its task joins their pieces.

The layout of `output_columns` is only known when all rows are (`outputs.output_notes`). So with
these, the pieces have pairs, and the task of the file makes the rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from typing import Any

from engine.kernels.shuffle import GroupReader, GroupTable, MapLoop
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import REDUCE, SHUFFLE, AttemptFailed, MergedPart
from engine.mapreduce.execution.python_executor import PythonExecutor
from engine.mapreduce.execution.row_writer import RowWriter, join_rows
from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_errors import explain_error
from engine.mapreduce.messages import JobConfig, Map, Reduce, Scanned
from engine.mapreduce.outputs.output_formats import RowFunction
from engine.mapreduce.outputs.output_notes import load_layout
from engine.mapreduce.outputs.pair_files import decode_pairs, pair_encoder
from engine.storage.sorted_runs import SegmentRange

PIECE_BYTES = 256 << 10
"""Size of a value of the table, unless it has pairs. Merges need a buffer for the largest one."""


class OrderedExecutor(PythonExecutor):
    """Executor of a job without `reduce`. A value of its table is (rows, their bytes)."""

    # The loop around `map` groups nothing: it formats the output, which counts as reduce.
    stages: Mapping[str, str] = {
        "_map_records": REDUCE,
        "_end_split": REDUCE,
        "_make_room": SHUFFLE,
    }

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._ranges = config.ranges

    def _clear_table(self) -> None:
        form = self.output_format
        self._has_pairs = form.name not in ("text", "pairs") and bool(self.job.output_columns)
        row = pair_encoder() if self._has_pairs else form.row_function(self.job)
        self._loop = self._rows = self._make_loop(row)
        self._table = GroupTable(self.config.partitions, self.config.memory, "integer")

    def _make_loop(self, row: RowFunction) -> MapLoop:
        is_default = getattr(row, "__func__", None) is Job.line
        return MapLoop(None if is_default else row, self.output_format.row_type)

    def _read_split(self, task: Map) -> Scanned:
        report = super()._read_split(task)
        self._make_room()
        return report

    def _make_room(self) -> None:
        if rows := self._rows.take():
            self._add_pieces(rows)
        if self._table.full:
            super()._make_room()

    def _add_pieces(self, rows: list[Any]) -> None:
        data, task = join_rows(rows), self.page[progress.TASK]
        size = len(data) if self._has_pairs else PIECE_BYTES
        for start in range(0, len(data), size):
            self._table.add(task, (0 if start else len(rows), data[start : start + size]))

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        writer = RowWriter(out)
        with closing(self._pieces(segments, task)) as pieces:
            for count, data, *_ in pieces:
                writer.write(data, count)
        return writer.lines, writer.lines, writer.size, writer.digest

    def _pieces(self, segments: list[SegmentRange], task: Reduce) -> Generator[Any, None, None]:
        """Yield the pieces of a partition, with rows in place of pairs."""
        self._skipped_keys = []
        if self._has_pairs:
            load_layout(self.job, self.config.parts_path)
        row = self.output_format.row_function(self.job)
        arguments: dict[str, Any] = self._merge_arguments(task) | {
            "page": None
        }  # no code of the job runs
        with closing(GroupReader(segments, codec="integer", **arguments)) as reader:
            for piece in (piece for _, pieces in reader for piece in pieces):
                if not self._has_pairs or len(piece) > 2:  # see `table_executor`
                    yield piece
                elif rows := list(self._rows_of(row, piece[1])):
                    yield len(rows), join_rows(rows)

    def _rows_of(self, row: RowFunction, pairs: bytes) -> Iterator[Any]:
        for pair in decode_pairs(pairs):
            try:
                yield row(*pair)
            except (TypeError, ValueError) as error:
                subject = f"the pair {pair!r:.200}"
                if len(self._skipped_keys) >= self.config.skip_bad:
                    text = explain_error(self.job, "map", subject, error)
                    raise AttemptFailed("user", text) from error
                self._skipped_keys.append(f"{subject}: {error}"[:500])
