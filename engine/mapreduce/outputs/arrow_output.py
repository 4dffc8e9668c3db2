"""Writes the Arrow tables that `map_batch` yields to output files, without turning their rows into
Python objects.

The map task encodes each table, so that an error can name its batch. For JSON lines, it writes the
finished lines. For CSV, it writes an IPC stream of the cells as text, and for Parquet an IPC stream
in the types that the file will have. The reduce task of an output file converts these tables to one
schema, and writes them.

In run files, an encoded table is cut into values `(rows, bytes, is last)`. Parquet files of such
tables have the key `engine.types` in their metadata.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain
from typing import Any, BinaryIO

import pyarrow as pa

from engine.mapreduce.outputs import parquet_output
from engine.mapreduce.outputs.arrow_types import common_schema, conform, parse_schema, without_views
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.outputs.output_rows import Row
from engine.mapreduce.outputs.parquet_types import to_cell
from engine.mapreduce.outputs.parquet_values import ipc_bytes, values_of

# --- map -----------------------------------------------------------------------------------------


def encode_table(table: Any, form: OutputFormat) -> memoryview:
    """Encode an Arrow table as the bytes in which a run file stores it for the output format
    `form`. Raises an error if a row does not fit that format."""
    table = without_views(table)
    if form.name == "parquet":
        table = _storable(table)
    else:
        from engine.mapreduce.outputs.arrow_text import cell_texts, json_lines

        if form.name == "jsonl":
            return memoryview(b"".join(map(json_lines, table.to_batches())))
        text_of = form.table().cell
        texts = ([cell_texts(one, text_of) for one in column.chunks] for column in table.columns)
        columns = [pa.chunked_array(chunks, pa.large_string()) for chunks in texts]
        table = pa.Table.from_arrays(columns, table.schema.names)
    return memoryview(ipc_bytes(table))


def _storable(table: Any) -> Any:
    """Convert a table to the types that it would have if it were written to Parquet and read back.

    For a column whose type Parquet lacks, a type is inferred from its values.
    """
    table = table.replace_schema_metadata()
    for index, (name, column) in enumerate(zip(table.schema.names, table.columns, strict=True)):
        if pa.types.is_run_end_encoded(kind := column.type):
            from pyarrow.compute import run_end_decode

            table = table.set_column(index, name, run_end_decode(column))
        elif pa.types.is_dictionary(kind) and any(c.dictionary.null_count for c in column.chunks):
            table = table.set_column(index, name, column.cast(kind.value_type))
    schema, lacking = _stored_schema(table.schema.serialize().to_pybytes())
    for index in lacking:
        name, chunks = schema.names[index], table.column(index).chunks
        rows = [{name: to_cell(value, False)} for chunk in chunks for value in values_of(chunk)]
        column = parquet_output.table_of(rows or [{name: None}]).column(0)[: len(rows)]
        table = table.set_column(index, name, column)
        schema = schema.set(index, table.field(index))
    for index, field in enumerate(schema):
        if not field.nullable and table.column(index).null_count:  # as after an outer join
            schema = schema.set(index, field.with_nullable(True))
    return conform(table, schema)


@lru_cache(64)
def _stored_schema(schema: bytes) -> tuple[Any, list[int]]:
    """Return the schema that a table with this serialized schema has after a round trip through
    Parquet, and the indexes of the columns that Parquet cannot store."""
    from pyarrow import parquet

    fields, lacking = list(parse_schema(schema)), []
    for index, field in enumerate(fields):
        try:
            parquet.ParquetWriter(sink := pa.BufferOutputStream(), pa.schema([field])).close()
            fields[index] = parquet.ParquetFile(sink.getvalue()).schema_arrow[0]
        except pa.ArrowException, OSError:
            lacking.append(index)
    return pa.schema(fields), lacking


# --- reduce --------------------------------------------------------------------------------------


def decode_table(data: bytes) -> Any:
    """Decode the bytes that `encode_table` has made for CSV or Parquet back into an Arrow table."""
    return pa.ipc.open_stream(data, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()


def table_of_rows(rows: list[Row], form: OutputFormat) -> Any:
    """Convert ordinary rows, which a job may yield between its tables, to an Arrow table."""
    if form.name == "parquet":
        return parquet_output.table_of(rows)
    names = form.table().merge_columns(rows)
    columns = [pa.array([row.get(name) for row in rows], pa.large_string()) for name in names]
    return pa.Table.from_arrays(columns, list(names))


class _OtherSchema(Exception):
    """Raised if a table's schema differs from the one with which the output file was begun. The
    file is then written again with a common schema."""


def write_tables(form: OutputFormat, read: Callable[[], Iterator[Any]], file: BinaryIO) -> None:
    """Write Arrow tables as one finished CSV or Parquet file. Raises JobFailed.

    `read` may be called several times, and must yield the same tables each time. The schemas of
    empty tables are ignored, since pandas and Python cannot infer types without values. If all
    tables are empty, the first one gives the schema.
    """
    first = next(tables := read())
    first = first or next(filter(len, tables), first)
    try:
        _write(form, _all_with(first.schema, chain([first], tables)), first.schema, file)
    except _OtherSchema:
        file.truncate(file.seek(0))
        schema = common_schema(table.schema for table in read() if len(table))
        _write(form, (conform(table, schema) for table in read() if len(table)), schema, file)


def _all_with(schema: Any, tables: Iterator[Any]) -> Iterator[Any]:
    for table in filter(len, tables):
        if not table.schema.equals(schema, check_metadata=True):
            raise _OtherSchema
        yield table


def _write(form: OutputFormat, tables: Iterator[Any], schema: Any, file: BinaryIO) -> None:
    if form.name == "parquet":
        parquet_output.write_tables(tables, file, schema, form.compression)
    else:
        with form.stream(file, "wb") as stream:
            form.table().write_tables(tables, stream, tuple(schema.names))
