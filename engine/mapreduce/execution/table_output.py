"""Output of jobs that have `map_batch` and no `reduce`, and write CSV, JSON lines or Parquet.

A table that the job yields is encoded by `outputs.arrow_output` and cut into pieces. These lie in
the runs between the pieces of ordinary rows (see `ordered_output`). A piece of a table is a tuple
(number of rows, bytes, whether it is the table's last piece).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from functools import partial
from itertools import groupby
from typing import Any

import pyarrow as pa

from engine.kernels.shuffle import MapLoop
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce.columns import to_arrow
from engine.mapreduce.execution.executor import MergedPart
from engine.mapreduce.execution.ordered_output import PIECE_BYTES, OrderedOutput
from engine.mapreduce.execution.task_output import Partition
from engine.mapreduce.job import Job
from engine.mapreduce.outputs import arrow_output
from engine.mapreduce.outputs.output_formats import OutputFormat, RowFunction, measure_file
from engine.mapreduce.outputs.output_rows import row_builder
from engine.mapreduce.outputs.pair_files import decode_pairs
from engine.mapreduce.outputs.parquet_values import numbered

_is_arrow_dtype = re.compile(r"[<|]([biuf][1248]|[mM]8\[[mun]?s]|M8\[D])").fullmatch


class _Encoded:
    """The bytes of an encoded Arrow table, wrapped so that they can wait in the same buffer as
    single output rows.

    Its `len` is its size in bytes, because the compiled loop around `map` adds up `len` to know
    when that buffer is full.
    """

    def __init__(self, rows: int, data: memoryview) -> None:
        self.rows, self.data = rows, data

    def __len__(self) -> int:
        return len(self.data)


class TableOutput(OrderedOutput):
    """Output of a job without `reduce` that writes the tables of `map_batch` as Parquet, CSV or
    JSON lines, without making a Python object of each row."""

    # --- map ---

    def _make_loop(self, row: RowFunction, form: OutputFormat) -> MapLoop:
        def row_or_table(key: Any, value: Any) -> Any:
            return value if type(value) is _Encoded else row(key, value)

        return MapLoop(row_or_table, object)

    def prepare_columns(self, yielded: Iterable[Any], form: OutputFormat) -> Iterable[Any]:
        return map(partial(self._encode_if_table, form), yielded)

    def _encode_if_table(self, form: OutputFormat, item: Any) -> Any:
        has_types = form.name == "parquet" and isinstance(self.job.output_columns, Mapping)
        if (has_types and self.job.output_columns) or (table := _table_of(self.job, item)) is None:
            return item
        return None, _Encoded(len(table), arrow_output.encode_table(table, form))

    def _add_pieces(self, rows: list[Any], split: int) -> None:
        for cls, group in groupby(rows, type):
            if cls is not _Encoded:
                super()._add_pieces(list(group), split)
                continue
            for table in group:
                for start in range(0, len(table), PIECE_BYTES):
                    data = bytes(table.data[start : start + PIECE_BYTES])
                    piece = (0 if start else table.rows, data, start + PIECE_BYTES >= len(table))
                    self._table.add(split, piece)

    # --- reduce ---

    def write_partition(self, partition: Partition, out: int, form: OutputFormat) -> MergedPart:
        with closing(self._pieces(partition, form)) as pieces:
            self._is_final = form.name != "jsonl" and any(len(piece) == 3 for piece in pieces)
        if not self._is_final:
            return super().write_partition(partition, out, form)
        with open(out, "wb", closefd=False) as file:
            arrow_output.write_tables(form, lambda: self._tables(partition, form), file)
        return self._row_count, self._row_count, 0, 0

    def _tables(self, partition: Partition, form: OutputFormat) -> Iterator[Any]:
        parts, self._row_count = [], 0
        for count, data, *is_last in self._pieces(partition, form):
            parts.append(data)
            self._row_count += count
            if is_last == [True]:
                yield arrow_output.decode_table(b"".join(parts))
            elif not is_last and data.endswith(b"\n"):
                rows = [row for _, row in decode_pairs(b"".join(parts))]
                yield arrow_output.table_of_rows(rows, form)
            else:
                continue
            parts = []

    def convert(self, path: str, form: OutputFormat) -> tuple[int, int] | None:
        return measure_file(path) if self._is_final else super().convert(path, form)


def _table_of(job: Job, item: Any) -> Any:
    """Convert the `(keys, values)` that `map_batch` has yielded to the Arrow table of their output
    rows.

    Returns None if the columns of the output cannot be derived from Arrow's types alone. The rows
    then go through Python one by one.
    """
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
    """Convert a column or table of pyarrow, pandas, Polars or NumPy to Arrow. Return None for
    anything else, and for NumPy arrays of objects or other unsupported dtypes."""
    if not is_instance(data, "numpy", "ndarray"):
        return to_arrow(data)
    if not _is_arrow_dtype(data.dtype.str):
        return None
    if data.ndim == 2 and data.shape[1]:  # such as embeddings
        return pa.FixedSizeListArray.from_arrays(pa.array(data.reshape(-1)), data.shape[1])
    return to_arrow(data)


def _table_of_columns(given: Mapping[Any, Any]) -> Any:
    """Build an Arrow table from a dict that maps names to columns or constants. A constant is
    repeated in each row.

    Returns None unless all names are texts, and all columns convert to Arrow arrays of the same
    length.
    """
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
    """Reorder a table to match the job's `output_columns`, and add missing columns as nulls.

    Returns None unless each column of the table would be written under its own name.
    """
    if not set(names := table.schema.names).issubset(job.output_columns):
        return None
    row = row_builder(job)(None, {name: name for name in names})
    if any(cell not in (None, name) for name, cell in row.items()):
        return None
    for name in row.keys() - names:
        table = table.append_column(name, pa.nulls(len(table)))
    return table.select(list(row))
