"""Output of jobs without `reduce`, whose files keep the order of the input.

No pair is grouped or sorted. A map task formats the rows of the output at once. It stores them in
its in-memory table as *pieces*: tuples (number of rows, their bytes), with the number of their
split as the key. `JobConfig.ranges` gives each output file a range of splits, and the reduce task
of that file concatenates their pieces.

A job with `output_columns` is the exception. How its pairs fill the columns is only known once all
pairs have been seen (`outputs.output_notes`). So its pieces hold encoded pairs, and the reduce task
formats the rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any

from engine.kernels.shuffle import GroupReader, GroupTable, MapLoop
from engine.mapreduce.execution.executor import AttemptFailed, MergedPart
from engine.mapreduce.execution.row_writer import RowWriter, join_rows
from engine.mapreduce.execution.task_output import Partition, TaskOutput
from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_errors import explain_error
from engine.mapreduce.messages import JobConfig
from engine.mapreduce.outputs.output_formats import OutputFormat, RowFunction
from engine.mapreduce.outputs.output_notes import load_layout
from engine.mapreduce.outputs.pair_files import decode_pairs, pair_encoder

PIECE_BYTES = 256 << 10
"""Size at which formatted rows are cut into several values of the in-memory table. It is limited
because a merge needs a buffer for the largest value. Encoded pairs are not cut."""


class OrderedOutput(TaskOutput):
    """Output of a job without `reduce`: writes the pairs of `map` in the order of the input."""

    formats_rows = True

    def __init__(self, config: JobConfig, job: Job) -> None:
        super().__init__(config, job)
        self.ranges = config.ranges

    # --- map ---

    def new_table(self, form: OutputFormat) -> tuple[GroupTable, GroupTable | MapLoop]:
        self._has_pairs = form.name not in ("text", "pairs") and bool(self.job.output_columns)
        row = pair_encoder() if self._has_pairs else form.row_function(self.job)
        self._loop = self._make_loop(row, form)
        self._table = GroupTable(self.config.partitions, self.config.memory, "integer")
        return self._table, self._loop

    def _make_loop(self, row: RowFunction, form: OutputFormat) -> MapLoop:
        is_default = getattr(row, "__func__", None) is Job.line
        return MapLoop(None if is_default else row, form.row_type)

    def flush(self, split: int) -> None:
        if rows := self._loop.take():
            self._add_pieces(rows, split)

    def _add_pieces(self, rows: list[Any], split: int) -> None:
        data = join_rows(rows)
        size = len(data) if self._has_pairs else PIECE_BYTES
        for start in range(0, len(data), size):
            self._table.add(split, (0 if start else len(rows), data[start : start + size]))

    # --- reduce ---

    def write_partition(self, partition: Partition, out: int, form: OutputFormat) -> MergedPart:
        writer = RowWriter(out)
        with closing(self._pieces(partition, form)) as pieces:
            for count, data, *_ in pieces:
                writer.write(data, count)
        return writer.lines, writer.lines, writer.size, writer.digest

    def _pieces(self, partition: Partition, form: OutputFormat) -> Generator[Any]:
        """Yield the contents of one output file in order, as tuples (number of rows, their bytes).

        If map tasks have stored encoded pairs instead of finished rows, these are formatted first.
        Parts of an encoded Arrow table are yielded unchanged, with a third item that is true for
        the table's last part.
        """
        self.skipped_keys = []
        if self._has_pairs:
            load_layout(self.job, self.config.parts_path)
        row = form.row_function(self.job)
        # No code of the job runs, so the progress page must show no key.
        arguments: dict[str, Any] = partition.reader_arguments | {"page": None}
        with closing(GroupReader(partition.segments, codec="integer", **arguments)) as reader:
            for piece in (piece for _, pieces in reader for piece in pieces):
                if not self._has_pairs or len(piece) > 2:  # see `table_output`
                    yield piece
                elif rows := list(self._rows_of(row, piece[1])):
                    yield len(rows), join_rows(rows)

    def _rows_of(self, row: RowFunction, pairs: bytes) -> Iterator[Any]:
        for pair in decode_pairs(pairs):
            try:
                yield row(*pair)
            except (TypeError, ValueError) as error:
                subject = f"the pair {pair!r:.200}"
                if len(self.skipped_keys) >= self.config.skip_bad:
                    text = explain_error(self.job, "map", subject, error)
                    raise AttemptFailed("user", text) from error
                self.skipped_keys.append(f"{subject}: {error}"[:500])
