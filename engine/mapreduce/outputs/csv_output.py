"""CSV output: UTF-8, a header in every file, commas, quotes as in RFC 4180, and Unix line ends."""

from __future__ import annotations

import csv
import re
import sys
from codecs import BOM_UTF8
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
from engine.mapreduce.outputs.spreadsheet_cells import protect_text, restore_text, spreadsheet_cell

Columns = tuple[str, ...]


class CsvTable:
    """Writer and reader of plain CSV."""

    cell = staticmethod(cell_text)
    # The csv module quotes a carriage return only in some versions of Python.
    _special = '",\r\n'
    _needs_quotes = re.compile(f"[{_special}]").search

    def row_function(self, job: JobOrClass) -> Callable[[Any, Any], bytes]:
        """Return a function that encodes a pair as one line of the reduce task's intermediate file:
        a dict with the text of each cell by column."""
        build_row, encode_pair, text_of = row_builder(job), pair_encoder(), self.cell

        def encode_row(key: Any, value: Any) -> bytes:
            row = build_row(key, value)
            return encode_pair(None, {name: text_of(cell) for name, cell in row.items()})

        return encode_row

    def write_table(self, job: Job, path: str, target: BinaryIO, compression: str) -> None:
        """Convert the reduce task's intermediate file at `path` to CSV, and write that to `target`.
        `compression` is unused, since `target` compresses by itself."""
        columns = declared_columns(job) or self.merge_columns(
            row for batch in read_batches(path) for row in batch
        )
        line, blanks = self._line, [""] * len(columns)
        target.write(self._header(columns))
        for batch in read_batches(path):
            target.write(b"".join([line([*map(row.get, columns, blanks)]) for row in batch]))

    def write_tables(self, tables: Iterable[Any], target: BinaryIO, columns: Columns) -> None:
        """Write Arrow tables as CSV with the header `columns`. Their cells must have been converted
        to text already."""
        from engine.mapreduce.outputs.arrow_text import csv_lines

        target.write(self._header(columns))
        for table in tables:
            for batch in table.to_batches():
                target.write(csv_lines(batch.columns, self._special))

    def read_layout(self, source: BinaryIO) -> tuple[Columns, bool]:
        """Return the columns of a CSV file, and whether it has rows."""
        columns, lines = self._read(source)
        return columns, next(lines, None) is not None

    def has_schema(self, columns: Columns) -> bool:
        """Return whether the header of a file without rows names the job's real columns, and not
        just the default `key,value`."""
        return columns != DEFAULT_COLUMNS

    def merge_columns(self, tables: Iterable[Iterable[str]]) -> Columns:
        """Return the union of several lists of column names, in the order of first appearance.
        Raises JobFailed if there are too many."""
        names: dict[str, None] = {}
        for columns in tables:
            names.update(dict.fromkeys(columns))
            check_column_count(len(names))
        return tuple(names) or DEFAULT_COLUMNS

    def copy_table(self, source: BinaryIO, target: BinaryIO, columns: Columns) -> None:
        """Copy a CSV file so that it has the header `columns`. Columns that the source lacks are
        left empty."""
        target.write(self._header(columns))
        for row in CsvTable.read_rows(self, source):
            target.write(self._line([row.get(name, "") for name in columns]))

    def read_rows(self, source: BinaryIO) -> Iterator[Row]:
        """Yield the rows of a CSV file that a job has written."""
        columns, lines = self._read(source)
        for cells in lines:
            yield dict(zip(columns, cells, strict=True))

    def _read(self, source: BinaryIO) -> tuple[Columns, Iterator[list[str]]]:
        lines = _read_cells(source)
        return tuple(next(lines)), lines

    def _header(self, columns: Columns) -> bytes:
        return self._line(columns)

    def _line(self, cells: Sequence[str]) -> bytes:
        needs_quotes = self._needs_quotes
        if needs_quotes("".join(cells)):
            cells = ['"' + c.replace('"', '""') + '"' if needs_quotes(c) else c for c in cells]
        return (",".join(cells) or '""').encode() + b"\n"  # readers skip an empty line


class SpreadsheetTable(CsvTable):
    """Writer and reader of the CSV for `--spreadsheet`. It begins with a byte-order mark, and its
    text is protected from conversion by Excel (`spreadsheet_cells`)."""

    cell = staticmethod(spreadsheet_cell)
    # The import of LibreOffice also splits at semicolons and tabs by default.
    _special = '",;\t\r\n'
    _needs_quotes = re.compile(f"[{_special}]").search

    def read_rows(self, source: BinaryIO) -> Iterator[Row]:
        """Yield the rows of the file with their original text, without the `="…"` that protects it
        in a spreadsheet."""
        for row in super().read_rows(source):
            yield {name: restore_text(cell) for name, cell in row.items()}

    def _read(self, source: BinaryIO) -> tuple[Columns, Iterator[list[str]]]:
        source.read(len(BOM_UTF8))
        columns, lines = super()._read(source)
        return tuple(map(restore_text, columns)), lines

    def _header(self, columns: Columns) -> bytes:
        return BOM_UTF8 + self._line([protect_text(name) for name in columns])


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
