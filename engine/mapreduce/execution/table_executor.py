"""Executor of jobs with `map_batch` and without `reduce`, whose output has columns.

Tables pass through the runs as `outputs.arrow_output` encodes them, between the rows of whatever
else the job yields. A piece of a table has a third item: whether it is the last one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any

import pyarrow as pa

from engine.kernels.shuffle import MapLoop
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce import progress
from engine.mapreduce.columns import to_arrow
from engine.mapreduce.execution.batch_executor import OrderedBatchExecutor
from engine.mapreduce.execution.executor import MergedPart
from engine.mapreduce.execution.ordered_executor import PIECE_BYTES
from engine.mapreduce.job import Job
from engine.mapreduce.messages import Reduce
from engine.mapreduce.outputs import arrow_output
from engine.mapreduce.outputs.output_formats import RowFunction, measure_file
from engine.mapreduce.outputs.output_rows import row_builder
from engine.mapreduce.outputs.pair_files import decode_pairs
from engine.mapreduce.outputs.parquet_values import numbered
from engine.storage.sorted_runs import SegmentRange

_is_arrow_dtype = re.compile(r"[<|]([biuf][1248]|[mM]8\[[mun]?s]|M8\[D])").fullmatch


class _Encoded:
    """A table among the rows of the map loop, which takes its length for its memory."""

    def __init__(self, rows: int, data: memoryview) -> None:
        self.rows, self.data = rows, data

    def __len__(self) -> int:
        return len(self.data)


class TableExecutor(OrderedBatchExecutor):
    """Keeps tables in Arrow until they are Parquet, CSV or JSON lines."""

    stages: Mapping[str, str] = {}

    # --- map ---

    def _make_loop(self, row: RowFunction) -> MapLoop:
        def row_or_table(key: Any, value: Any) -> Any:
            return value if type(value) is _Encoded else row(key, value)

        return MapLoop(row_or_table, object)

    def _prepare(self, item: Any) -> Any:
        form = self.output_format
        has_types = form.name == "parquet" and isinstance(self.job.output_columns, Mapping)
        if (has_types and self.job.output_columns) or (table := _table_of(self.job, item)) is None:
            return item
        return None, _Encoded(len(table), arrow_output.encode_table(table, form))

    def _add_pieces(self, rows: list[Any]) -> None:
        for cls, group in groupby(rows, type):
            if cls is not _Encoded:
                super()._add_pieces(list(group))
                continue
            for table in group:
                for start in range(0, len(table), PIECE_BYTES):
                    data = bytes(table.data[start : start + PIECE_BYTES])
                    piece = (0 if start else table.rows, data, start + PIECE_BYTES >= len(table))
                    self._table.add(self.page[progress.TASK], piece)

    # --- reduce ---

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        form, pieces = self.output_format, self._pieces(segments, task)
        self._is_final = form.name != "jsonl" and any(len(piece) == 3 for piece in pieces)
        pieces.close()
        if not self._is_final:
            return super()._merge_partition(segments, out, task)
        with open(out, "wb", closefd=False) as file:
            arrow_output.write_tables(self.job, form, lambda: self._tables(segments, task), file)
        return self._row_count, self._row_count, 0, 0

    def _tables(self, segments: list[SegmentRange], task: Reduce) -> Iterator[Any]:
        parts, self._row_count = [], 0
        for count, data, *is_last in self._pieces(segments, task):
            parts.append(data)
            self._row_count += count
            if is_last == [True]:
                yield arrow_output.decode_table(b"".join(parts))
            elif not is_last and data.endswith(b"\n"):
                rows = [row for _, row in decode_pairs(b"".join(parts))]
                yield arrow_output.table_of_rows(rows, self.output_format)
            else:
                continue
            parts = []

    def _convert(self, path: str) -> tuple[int, int] | None:
        return measure_file(path) if self._is_final else super()._convert(path)


def _table_of(job: Job, item: Any) -> Any:
    """Return the output rows of (keys, values) as a table; None if their values must decide."""
    if not isinstance(item, tuple) or len(item) != 2:
        return None
    keys, values = item
    table = _typed(values)
    if isinstance(getattr(table, "type", None), pa.StructType):  # its fields are the columns
        if table.null_count:
            return None
        table = pa.Table.from_arrays(table.flatten(), schema=pa.schema(table.type))
    if isinstance(values, Mapping):
        table = _table_of_columns(values)
    elif hasattr(table, "schema"):
        names = numbered(table.schema.names)
        fields = (field.with_name(name) for field, name in zip(table.schema, names, strict=True))
        table = pa.Table.from_arrays(table.columns, schema=pa.schema(fields))
    else:
        columns = {"key": keys, "value": values if table is None else table}
        return None if job.output_columns else _table_of_columns(columns)
    if table is None or not table.num_columns:
        return None
    if keys is None:
        return _with_declared_columns(job, table) if job.output_columns else table
    columns = dict(zip(table.schema.names, table.columns, strict=True))
    if job.output_columns or "key" in columns:
        return None
    table = _table_of_columns({"key": keys} | columns)
    return None if table is None or table["key"].null_count else table  # JSON leaves None out


def _typed(data: Any) -> Any:
    """Return a column or table in Arrow; None for anything else, and for objects of NumPy."""
    if not is_instance(data, "numpy", "ndarray"):
        return to_arrow(data)
    if not _is_arrow_dtype(data.dtype.str):
        return None
    if data.ndim == 2 and data.shape[1]:  # such as embeddings
        return pa.FixedSizeListArray.from_arrays(pa.array(data.reshape(-1)), data.shape[1])
    return to_arrow(data)


def _table_of_columns(given: Mapping[Any, Any]) -> Any:
    """Return the table of typed columns of one length, and of constants; else None."""
    arrays = {name: _typed(data) for name, data in given.items() if not _is_constant(data)}
    if not all(isinstance(one, pa.Array | pa.ChunkedArray) for one in arrays.values()):
        return None
    if len(lengths := set(map(len, arrays.values()))) != 1 or set(map(type, given)) != {str}:
        return None
    columns = [arrays[n] if n in arrays else pa.repeat(given[n], *lengths) for n in given]
    return pa.Table.from_arrays(columns, list(given))


def _is_constant(data: Any) -> bool:
    is_int64 = type(data) is int and data.bit_length() < 64
    return is_int64 or data is None or type(data) in (str, bytes, float, bool)


def _with_declared_columns(job: Job, table: Any) -> Any:
    """Return a table with the `output_columns`; None unless its own go there by their names."""
    if not set(names := table.schema.names).issubset(job.output_columns):
        return None
    row = row_builder(job)(None, {name: name for name in names})
    if any(cell not in (None, name) for name, cell in row.items()):
        return None
    for name in row.keys() - names:
        table = table.append_column(name, pa.nulls(len(table)))
    return table.select(list(row))
