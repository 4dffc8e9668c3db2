"""Reads the records of a block as one Arrow batch, for `Job.map_batch`.

pyarrow parses CSV and JSON lines, but the results must equal those of the engine's own readers. So
a block with anything unusual is first parsed record by record, and then rewritten in a regular form
for pyarrow.
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Mapping, Sequence
from io import StringIO
from typing import Any, cast

import pyarrow as pa

from engine.errors import UsageError
from engine.kernels.lines import count_lines, is_utf8
from engine.mapreduce.inputs.blocks import BYTE_ORDER_MARK, Block, OnUnreadable, RecordReader
from engine.mapreduce.inputs.input_warnings import BATCH_FIELD
from engine.mapreduce.inputs.records.parquet_records import batch_of
from engine.mapreduce.inputs.records.partitions import added_columns
from engine.mapreduce.inputs.records.record_formats import FORMATS
from engine.mapreduce.job import BATCH_TYPES
from engine.mapreduce.messages import InputNote
from engine.mapreduce.outputs.arrow_arrays import ERRORS, column_of
from engine.mapreduce.outputs.arrow_types import without_views

Types = dict[str, Any]
"""Maps the name of each column to its Arrow type."""
Batch = tuple[Any, Sequence[int]]
"""An Arrow `RecordBatch`, and for each of its rows the index of the record in the block from which
the row was read."""

_ONE_COLUMN = {"documents": "text", "lines": "line", "files": "text", "fixed": "record"}


class BatchReader:
    """Converts blocks of records to Arrow batches for a job's `map_batch`. `columns` is the job's
    `batch_columns`, already validated."""

    def __init__(self, job: str, columns: Mapping[str, Any]) -> None:
        self._job = job
        self._types: Types = {
            name: pa.type_for_alias(BATCH_TYPES[kind.__name__]) if isinstance(kind, type) else kind
            for name, kind in columns.items()
        }

    def read(self, reader: RecordReader, block: Block, on_unreadable: OnUnreadable) -> Batch:
        """Convert a block to an Arrow batch. Records that cannot be read are reported to
        `on_unreadable`, and left out."""
        form = block.document.format
        is_json = form in ("jsonl", "json")
        partitions = added_columns(reader.reading, block) if FORMATS[form].has_fields else {}
        if form == "csv" and partitions:
            own = cast(Any, reader).field_names(block, 0)
            partitions = {name: value for name, value in partitions.items() if name not in own}
        types = {n: kind for n, kind in self._types.items() if is_json or n not in partitions}
        read = getattr(self, f"_read_{form}".replace("-", "_"), self._read_records)
        table, indexes = read(reader, block, types, on_unreadable)
        for name, value in partitions.items():
            if not is_json or table[name].null_count:
                column = pa.repeat(pa.scalar(value, pa.string()), len(indexes))
                table = _filled(table, name, self._cast(block, name, column))
        for name in types if is_json and indexes else ():
            is_fine = table[name].null_count < len(table) or _has_key(block, name)
            is_fine |= reader.reading.selection.skips_unreadable
            reader.reading.note(InputNote(BATCH_FIELD, name, int(is_fine)))
        if self._types:
            table = table.select(list(self._types))
        return next(iter(table.combine_chunks().to_batches()), None), indexes

    def _read_csv(
        self, reader: Any, block: Block, types: Types, on_unreadable: OnUnreadable
    ) -> Batch:
        names = reader.field_names(block, 0)
        if not names:  # an empty file
            return pa.schema(types).empty_table(), ()
        self._check_names(block, types, names)
        unnamed = () if types else names[reader.width(block) :]
        types = types or dict.fromkeys(names, pa.string())
        delimiter, rows = reader.plain_rows(block)
        if rows and not block.data.startswith(BYTE_ORDER_MARK.encode()):
            try:
                if (table := _parse_csv(block.data, names, delimiter, types)).num_rows == rows:
                    return table, range(rows)
            except ERRORS:
                pass

        def parse(records: list[Any]) -> Any:
            text = StringIO()
            writer = csv.writer(text, quoting=csv.QUOTE_ALL)
            writer.writerows([record.get(name, "") for name in types] for record in records)
            return _parse_csv(text.getvalue().encode(), list(types), ",", types)

        table, indexes = _parse_readable(reader, block, parse, types, on_unreadable)
        for name in unnamed:  # spreadsheets add empty ones, which `map` does not get either
            cells = [cell or None for cell in table[name].to_pylist()]
            table = table.drop_columns(name)
            table = table.append_column(name, pa.array(cells)) if any(cells) else table
        return table, indexes

    def _read_jsonl(
        self, reader: RecordReader, block: Block, types: Types, on_unreadable: OnUnreadable
    ) -> Batch:
        if not self._types:
            raise UsageError(
                f"{self._job}: JSON lines such as {block.document.path} have no columns; name them "
                'in the job, as batch_columns = {"city": str, "amount": float}.'
            )
        data = block.data
        lines, objects = count_lines(data), data.count(b"\n{")
        if not data.endswith(b"\n"):
            lines += 1
        if data.startswith(b"{"):
            objects += 1
        if objects == lines and is_utf8(data):
            try:
                if (table := _parse_json(data, types)).num_rows == lines:
                    return table, range(lines)
            except ERRORS:
                pass

        def parse(records: list[Any]) -> Any:
            if not all(type(record) is dict for record in records):
                raise TypeError("it is not a JSON object")
            rows = ({name: record.get(name) for name in types} for record in records)
            return _parse_json("\n".join(map(json.dumps, rows)).encode(), types)

        return _parse_readable(reader, block, parse, types, on_unreadable)

    _read_json = _read_jsonl

    def _read_parquet(
        self, reader: RecordReader, block: Block, types: Types, on_unreadable: OnUnreadable
    ) -> Batch:
        self._check_names(block, types, block.document.layout)
        table = without_views(pa.Table.from_batches([batch_of(block)]))
        return self._with_types(block, table, types), range(table.num_rows)

    def _read_engine_table(
        self, reader: Any, block: Block, types: Types, on_unreadable: OnUnreadable
    ) -> Batch:
        if not (names := batch_of(block).schema.names):  # an empty list
            return pa.schema(types).empty_table(), ()
        self._check_names(block, types, names)
        table = pa.Table.from_batches([reader.batch(block)])
        return self._with_types(block, table, types), range(table.num_rows)

    def _read_records(
        self, reader: RecordReader, block: Block, types: Types, on_unreadable: OnUnreadable
    ) -> Batch:
        """Read a block in a format without named columns. Lines, whole files and fixed-size records
        become one column, and pairs become the columns "key" and "value"."""
        records, indexes = _readable_records(reader, block, on_unreadable)
        if (name := _ONE_COLUMN.get(block.document.format)) is not None:
            columns = {name: records}
        else:
            columns = {"key": [key for key, _ in records], "value": [one for _, one in records]}
        self._check_names(block, types, list(columns))
        try:
            arrays = {
                name: column_of(name, columns[name], types.get(name)) for name in types or columns
            }
        except ERRORS as error:
            raise UsageError(
                f"{self._job}: the records of {block.document.path} do not fit columns of Arrow "
                f"({error}); give their types in batch_columns, or read them with map."
            ) from error
        return pa.table(arrays), indexes

    def _check_names(self, block: Block, types: Types, names: Sequence[str]) -> None:
        if missing := [name for name in types if name not in names]:
            raise UsageError(
                f"{self._job}: batch_columns has {missing[0]!r}, but the columns of "
                f"{block.document.path} are {', '.join(map(repr, names)):.200}; correct the name."
            )

    def _with_types(self, block: Block, table: Any, types: Types) -> Any:
        columns = {name: self._cast(block, name, table[name]) for name in types}
        return pa.table(columns) if types else table

    def _cast(self, block: Block, name: str, column: Any) -> Any:
        kind = self._types.get(name, column.type)
        try:
            return column if column.type == kind else column.cast(kind)
        except ERRORS as error:
            raise UsageError(
                f"{self._job}: the column {name!r} of {block.document.path} cannot be read as "
                f"{kind} ({error}); change its type in batch_columns."
            ) from error


def _has_key(block: Block, name: str) -> bool:
    """Return whether a block of JSON has a key, even if all its values are null."""
    spellings = {json.dumps(name, ensure_ascii=escapes).encode() for escapes in (True, False)}
    return any(re.search(re.escape(key) + rb"\s*:", block.data) for key in spellings)


def _filled(table: Any, name: str, column: Any) -> Any:
    """Add a column to a table. If the table has one of that name, only its nulls are replaced."""
    if (index := table.schema.get_field_index(name)) < 0:
        return table.append_column(name, column)
    return table.set_column(index, name, table[name].fill_null(column))


def table_of_list(records: list[Any], format_name: str, wanted: set[str]) -> Any:
    """Convert a list of records to an Arrow table. Dicts give one column for each key, pairs give
    "key" and "value", and other records give a single column.

    Only the columns in `wanted` are kept, unless `wanted` is empty or names a column that does not
    exist.
    """
    if format_name == "pairs":
        columns = {"key": [key for key, _ in records], "value": [one for _, one in records]}
    elif all(isinstance(record, dict) for record in records):
        names = {name: None for record in records for name in record}
        columns = {name: [record.get(name) for record in records] for name in names}
    else:
        columns = {_ONE_COLUMN.get(format_name, "record"): records}
    kept = sorted(wanted) if wanted and wanted <= columns.keys() else columns
    return pa.table({name: column_of(name, columns[name]) for name in kept})


def _readable_records(
    reader: RecordReader, block: Block, on_unreadable: OnUnreadable
) -> tuple[list[Any], list[int]]:
    reasons: dict[int, str] = {}
    records = reader.records(block, reasons.__setitem__)
    for index, reason in reasons.items():
        on_unreadable(index, reason)
    indexes = [index for index in range(len(records)) if index not in reasons]
    return [records[index] for index in indexes], indexes


def _parse_readable(
    reader: RecordReader,
    block: Block,
    parse: Callable[[list[Any]], Any],
    types: Types,
    on_unreadable: OnUnreadable,
) -> Batch:
    """Convert the records of a block to an Arrow table with `parse`. If that fails, the bad records
    are found by bisection, reported to `on_unreadable`, and left out."""
    records, indexes = _readable_records(reader, block, on_unreadable)
    tables, kept = [pa.schema(types).empty_table()], list[int]()
    pending = [(0, len(records))] if records else []
    while pending:
        start, end = pending.pop()
        try:
            tables.append(parse(records[start:end]))
            kept += indexes[start:end]
        except ERRORS as error:
            if end - start > 1:
                pending += [((start + end) // 2, end), (start, (start + end) // 2)]
            else:
                on_unreadable(indexes[start], _misfit(records[start], error, parse, types))
    return pa.concat_tables(tables), kept


def _misfit(record: Any, error: Exception, parse: Callable[[list[Any]], Any], types: Types) -> str:
    """Return the reason why a record does not fit `batch_columns`. If possible, it names the column
    whose value has the wrong type."""
    for name in types if type(record) is dict else ():
        try:
            parse([{name: record[name]} if name in record else {}])
        except ERRORS:
            reason = f"batch_columns has {name!r} as {types[name]}, not {record.get(name)!r:.80}"
            if pa.types.is_timestamp(types[name]) and types[name].tz is None:
                reason += ' (with time zones, use pyarrow.timestamp("us", "UTC"))'
            return reason
    return str(error)


def _parse_csv(data: bytes, names: Sequence[str], delimiter: str, types: Types) -> Any:
    from pyarrow import csv as arrow_csv

    return arrow_csv.read_csv(
        pa.BufferReader(data),
        arrow_csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names),
        arrow_csv.ParseOptions(delimiter=delimiter, newlines_in_values=True),
        # By default, texts such as "NA" and "nan" would be nulls too.
        arrow_csv.ConvertOptions(column_types=types, include_columns=types, null_values=[""]),
    )


def _parse_json(data: bytes, types: Types) -> Any:
    from pyarrow import json as arrow_json

    # It has no parser for dates, but converts their text.
    read = {name: pa.string() if pa.types.is_date(kind) else kind for name, kind in types.items()}
    table = arrow_json.read_json(
        pa.BufferReader(data),
        arrow_json.ReadOptions(use_threads=False, block_size=len(data) + 1),
        arrow_json.ParseOptions(pa.schema(read), unexpected_field_behavior="ignore"),
    )
    return table if read == types else table.cast(pa.schema(types))
