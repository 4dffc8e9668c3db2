"""CSV output: UTF-8, a header in every file, commas, quotes as in RFC 4180, and Unix line ends."""

from __future__ import annotations

import csv
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_rows import (
    DEFAULT_COLUMNS,
    JobOrClass,
    Row,
    cell_text,
    check_column_count,
    declared_columns,
    read_batches,
    row_builder,
)
from engine.mapreduce.outputs.pair_files import pair_encoder

Columns = tuple[str, ...]

# The csv module quotes a carriage return only in some versions of Python.
_needs_quotes = re.compile('[",\r\n]').search


def row_function(job: JobOrClass) -> Callable[[Any, Any], bytes]:
    """Return the function that makes the plain row of a pair: its cells by column."""
    build_row, encode_pair = row_builder(job), pair_encoder()

    def encode_row(key: Any, value: Any) -> bytes:
        row = build_row(key, value)
        return encode_pair(None, {name: cell_text(cell) for name, cell in row.items()})

    return encode_row


def write_table(job: Job, path: str, target: BinaryIO, compression: str) -> None:
    """Write the rows of a plain file as CSV. `target` applies the compression."""
    columns = declared_columns(job) or merge_columns(
        row for batch in read_batches(path) for row in batch
    )
    target.write(_line(columns))
    for batch in read_batches(path):
        target.write(b"".join([_line([row.get(name, "") for name in columns]) for row in batch]))


def read_layout(source: BinaryIO) -> tuple[Columns, bool]:
    """Return the columns of a CSV file, and whether it has rows."""
    lines = _read_cells(source)
    return tuple(next(lines)), next(lines, None) is not None


def merge_columns(tables: Iterable[Iterable[str]]) -> Columns:
    """Return all names in the order in which they first appear. Raises JobFailed."""
    names: dict[str, None] = {}
    for columns in tables:
        names.update(dict.fromkeys(columns))
        check_column_count(len(names))
    return tuple(names) or DEFAULT_COLUMNS


def copy_table(source: BinaryIO, target: BinaryIO, columns: Columns, compression: str) -> None:
    """Copy a CSV file with other columns; new ones are empty."""
    target.write(_line(columns))
    for row in read_rows(source):
        target.write(_line([row.get(name, "") for name in columns]))


def read_rows(source: BinaryIO) -> Iterator[Row]:
    """Yield the rows of a CSV file that a job has written."""
    lines = _read_cells(source)
    columns = next(lines)
    for cells in lines:
        yield dict(zip(columns, cells, strict=True))


def _read_cells(source: BinaryIO) -> Iterator[list[str]]:
    reader = csv.reader(map(bytes.decode, source))
    while True:
        limit = csv.field_size_limit(sys.maxsize)  # global, so the caller's is restored each time
        try:
            cells = next(reader, None)
        finally:
            csv.field_size_limit(limit)
        if cells is None:
            return
        yield cells


def _line(cells: Sequence[str]) -> bytes:
    if _needs_quotes("".join(cells)):
        cells = ['"' + c.replace('"', '""') + '"' if _needs_quotes(c) else c for c in cells]
    return (",".join(cells) or '""').encode() + b"\n"  # readers skip an empty line
