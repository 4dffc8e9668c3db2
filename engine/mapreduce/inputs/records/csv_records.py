"""CSV and TSV: each row after the header is a dict, as the `csv` module parses it."""

from __future__ import annotations

import csv
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import islice
from typing import Any, BinaryIO

from engine.errors import JobFailed
from engine.kernels.fields import csv_field, csv_rows
from engine.kernels.lines import count_lines
from engine.mapreduce.inputs.blocks import NO_END, Block, Document, OnUnreadable, Reading
from engine.mapreduce.inputs.decoding.invalid_text import first_invalid, invalid_text
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.records.csv_advice import explain_row, find_merged_rows
from engine.mapreduce.inputs.records.csv_layout import (
    SAMPLE_BYTES,
    Layout,
    layout_from,
    read_layout,
)
from engine.mapreduce.inputs.records.csv_settings import NO_QUOTE, CsvSettings, setting_advice
from engine.mapreduce.inputs.records.csv_syntax import (
    BETWEEN_RECORDS,
    blank_comments,
    find_record_end,
    first_record_end,
    long_fields,
    parse_rows,
    record_too_long,
    state_after,
)
from engine.mapreduce.inputs.records.field_reader import TEXT_TYPE, Extracted, FieldReader
from engine.mapreduce.inputs.records.field_types import check_columns
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.terminal import quote


class CsvReader(FieldReader):
    """Reader of `records = "csv"`. A quoted field may contain newlines, so the planner chooses byte
    ranges that begin exactly at a row."""

    record_kind = "CSV row"

    def __init__(self, reading: Reading) -> None:
        super().__init__(reading)
        self._settings = reading.csv or CsvSettings()

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int]:
        """Cut a file into ranges of about `step` bytes that end exactly after a row, and return
        their end offsets."""
        layout, ends = self._read_layout(path, file), []
        self._check_header(path, layout, size)
        end = layout.start
        while end + step < size:
            if (end := find_record_end(path, file, layout.dialect, end, end + step)) < size:
                ends.append(end)
        return [*ends, size]

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the CSV rows that begin in bytes [start, end) of a file, without the
        header."""
        layout = self._read_layout(document.path, file)
        document, start = document._replace(layout=layout), max(start, layout.start)
        return self.cut(document, self.read_from(file, start, end), block_bytes, start, end, 0)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all rows of a CSV document in blocks, without the header."""
        size = 4 * SAMPLE_BYTES
        while True:
            head = _Head(source.fill(size)[:size])
            try:
                layout = self._read_layout(document.path, head)
            except JobFailed:
                if head.furthest < size or size > 2 * RECORD_BYTES_MAX:
                    raise
            else:
                if head.furthest < size:
                    break
                if size > 2 * RECORD_BYTES_MAX:
                    raise JobFailed(f"{document.path} has no header; is this a CSV file?")
            size = min(8 * size, 2 * RECORD_BYTES_MAX + 1)
        self._check_header(document.path, layout, len(head.getvalue()))
        line = 1 + count_lines(source.read(layout.start))
        document = document._replace(layout=layout)
        return self.cut(document, source, block_bytes, layout.start, NO_END, line)

    def _read_layout(self, path: str, file: BinaryIO) -> Layout:
        """Return the layout of a file. A column takes the spelling of a wanted name from which it
        alone differs only in case."""
        layout = read_layout(path, file, self._settings, self.wanted)
        names = list(layout.names)
        for name in self.wanted:
            alike = [at for at, one in enumerate(names) if one.casefold() == name.casefold()]
            if len(alike) == 1 and names[alike[0]] not in self.wanted:
                names[alike[0]] = name
        return layout._replace(names=tuple(names))

    def _check_header(self, path: str, layout: Layout, size: int) -> None:
        """Raise JobFailed if the header of a file of `size` bytes is ambiguous, and UnreadableFile
        if it has invalid bytes, or if its rows lack the wanted columns."""
        if (data := layout.malformed_header) and not self.reading.selection.replaces_invalid:
            raise invalid_text(path, "its header", "utf-8", data, first_invalid(data))
        if layout.remark:
            raise JobFailed(f"{path}: {layout.remark}.")
        if not self.wanted or layout.start >= size:
            return
        written = [name.strip() for name in layout.header]
        if twice := [name for name in self.wanted if written.count(name) > 1]:
            raise JobFailed(
                f"{path} has several columns named {twice[0]!r}; replace its header with "
                f"`--csv-skip-lines {layout.lines_above + 1} "
                f"--csv-columns {quote(','.join(layout.names))}`."
            )
        types = dict.fromkeys(layout.names, TEXT_TYPE)
        check_columns(self.reading, path, types.__contains__, types)

    def uses_returns(self, source: Source) -> bool:
        """Return whether lines end with carriage returns alone. For CSV, it is enough that the
        header ends that way, as in files from Excel for Mac."""
        line, _, rest = source.fill(HEAD_BYTES)[:HEAD_BYTES].partition(b"\r")
        is_whole = b"\n" not in line and line.count(b'"') % 2 == 0
        is_alone = rest.lstrip(b"\r")[:1] not in (b"", b"\n")
        return (is_whole and is_alone) or super().uses_returns(source)

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the first offset in `data` that is at least `size` and at which a row ends, or 0.
        Newlines inside quotes do not count."""
        return first_record_end(data, layout_from(document.layout).dialect, size)

    def too_long(self, offset: int) -> str:
        """Return the error message for a row near `offset` that is longer than 64 MiB."""
        return record_too_long(offset)

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Parse a block, and return a dict from column name to value for each row."""
        delimiter, rows = self.plain_rows(block)
        if rows:
            return csv_rows(
                block.data, layout_from(block.document.layout).names, delimiter.encode()
            )
        with long_fields():
            try:
                records: list[Any] = _parse_at_once(block)
            except csv.Error, _BadRow:
                records = []
                for index, (_, record, reason) in enumerate(_parse_one_by_one(block)):
                    records.append(record)
                    if reason:
                        on_unreadable(index, reason)
        return records

    def count_merged(self, text: str) -> int:
        """Return the number of rows in a bad line, which carriage returns alone may separate."""
        return sum(map(bool, text.split("\r"))) or 1

    def plain_rows(self, block: Block) -> tuple[str, int]:
        """Check whether a block is regular enough for the fast CSV parsers. Return its delimiter
        and its number of rows. The number is 0 if the block needs Python's `csv` module instead."""
        layout = layout_from(block.document.layout)
        extracted = layout.names and _extract_column(block.data, layout, 0)
        return layout.dialect.delimiter, len(extracted[1]) if extracted else 0

    def width(self, block: Block) -> int:
        """Return the number of columns, without the unnamed ones at the end."""
        return layout_from(block.document.layout).required

    def parse_fields(
        self, block: Block, names: Sequence[str], on_unreadable: OnUnreadable, as_label: bool
    ) -> list[list[str | None]]:
        """Parse a block with Python's `csv` module, and return one list of values for each column
        in `names`."""
        rows = [row if isinstance(row, dict) else {} for row in self.records(block, on_unreadable)]
        return [[row.get(name) for row in rows] for name in names]

    def extract(
        self, block: Block, name: str, separator: bytes, as_label: bool
    ) -> Extracted | None:
        """Extract the column `name` from a block with the compiled kernel. Returns None if there is
        no such column, or if the block has rows that the kernel cannot handle."""
        layout = layout_from(block.document.layout)
        if name not in layout.names:
            return None
        return _extract_column(block.data, layout, layout.names.index(name), separator)

    def field_names(self, block: Block, position: int) -> Sequence[str]:
        """Return the names of the columns."""
        return layout_from(block.document.layout).names

    def field_types(self, block: Block, position: int) -> dict[str, str]:
        """Return the type of each column, for error messages. In CSV, that is always "text"."""
        return dict.fromkeys(self.field_names(block, position), TEXT_TYPE)

    def position(self, block: Block, index: int) -> int:
        """Return where a row begins in its block."""
        with long_fields():
            return next(islice(_parse_one_by_one(block), index, None), (0,))[0]


class _Head(BytesIO):
    """In-memory file with the first bytes of a CSV document. `furthest` records how far `readline`
    has read, which shows whether more bytes are needed to find the header."""

    furthest = 0

    def readline(self, size: int | None = -1, /) -> bytes:
        line = super().readline(size)
        self.furthest = max(self.furthest, self.tell())
        return line


def _extract_column(
    data: bytes, layout: Layout, column: int, separator: bytes = b"\n"
) -> Extracted | None:
    """Extract one column from CSV rows with the compiled kernel. Returns None if the dialect or the
    rows have anything that the kernel cannot handle."""
    delimiter, quoting, escape, comment, spaces = layout.dialect
    if len(layout.names) != layout.required or spaces or layout.verbatim:
        return None
    unknown = [escape, comment, *([quoting, '"'] if quoting != '"' else [])]  # to the kernel
    if any(mark and mark.encode() in data for mark in unknown) or _has_comment(data, layout):
        return None
    marks = (delimiter.encode(), separator, layout.header[column].encode())
    return csv_field(data, column, layout.required, *marks, layout.may_lack_quoting)


def _has_comment(rows: bytes, layout: Layout) -> bool:
    """Return whether one of some rows begins like the comments above the header."""
    if not layout.comment_mark or layout.dialect.comment:
        return False
    return blank_comments(rows, layout.dialect._replace(comment=layout.comment_mark)) != rows


def _check_unambiguous(rows: bytes, layout: Layout) -> None:
    """Raise _AmbiguousRow if one of some rows may be a comment, or several rows that a stray quote
    has merged."""
    if _has_comment(rows, layout):
        raise _AmbiguousRow(
            "it begins like the comments above the header; to leave such lines out, use "
            f"{setting_advice('comment', layout.comment_mark)}, or to read them as rows "
            f"--csv-skip-lines {layout.lines_above}"
        )
    if layout.may_lack_quoting and find_merged_rows(rows, layout.dialect, len(layout.names)) >= 0:
        raise _AmbiguousRow(
            "its quotes enclose lines that look like rows; if quotes are plain text in this file, "
            f"use {setting_advice('quote', NO_QUOTE)}, or if not --csv-quote '\"'"
        )


def _parse_at_once(block: Block) -> list[dict[str, str]]:
    layout = layout_from(block.document.layout)
    _check_unambiguous(data := blank_comments(block.data, layout.dialect), layout)
    names, width = layout.names, layout.required
    # A row that is not a record begins with an empty field or with the header's first one.
    unusual = {"", *layout.header[:1], *(f"\ufeff{name}" for name in layout.header[:1])}
    records = []
    for row in parse_rows(data.decode("utf-8", "replace"), layout.dialect):
        if len(row) == width and row[0] not in unusual:
            records.append(dict(zip(names, row)))  # noqa: B905  # a keyword costs 30 %
        elif (record := _make_record(row, layout)) is not None:
            records.append(record)
    return records


def _parse_one_by_one(block: Block) -> Iterator[tuple[int, Any, str]]:
    """Parse a block row by row, so that a bad row does not affect the others. Yields (offset, dict,
    "") for a good row, and (offset, raw text, reason) for each line of an unreadable one, since a
    stray quote may have swallowed any number of rows."""
    layout, position = layout_from(block.document.layout), 0
    data = blank_comments(block.data, dialect := layout.dialect)
    lines = BytesIO(data)
    while line := lines.readline():
        state = state_after(line, dialect, BETWEEN_RECORDS)
        while state and (line := lines.readline()):
            state = state_after(line, dialect, state)
        row = data[position : lines.tell()]
        text, reason = row.decode("utf-8", "replace"), ""
        try:
            if (record := _make_record(next(parse_rows(text, dialect)), layout)) is not None:
                _check_unambiguous(row, layout)
                yield position, record, ""
        except _AmbiguousRow as error:
            reason = str(error)
        except (csv.Error, _BadRow) as error:
            reason = explain_row(error, text, dialect, "".join(layout.names[:1]))
        if reason:
            yield from _bad_lines(row, position, reason)
        position = lines.tell()


def _bad_lines(row: bytes, position: int, reason: str) -> Iterator[tuple[int, str, str]]:
    further = f"it continues a bad row, each line of which counts: {reason}"
    for number, line in enumerate(BytesIO(row)):
        if (text := line.rstrip(b"\r\n")) or not number:
            yield position, text.decode("utf-8", "replace"), further if number else reason
        position += len(line)


class _BadRow(Exception):
    """A row is valid CSV, but does not fit its table."""


class _AmbiguousRow(_BadRow):
    """A row can be read in two ways. The message names the settings that decide."""


def _make_record(row: list[str], layout: Layout) -> dict[str, str] | None:
    """Convert the fields of a CSV row to a dict by column name. Returns None for an empty row or a
    repeated header. Raises _BadRow if the row has too few or too many fields."""
    names, required = layout.names, layout.required
    if not row or (not layout.verbatim and _is_filler(row, layout)):
        return None
    if len(row) < required or any(row[len(names) :]):
        fields = "1 field" if len(row) == 1 else f"{len(row)} fields"
        header = layout.dialect.delimiter.join(layout.header[:100])
        raise _BadRow(f"it has {fields}, but the header {header!r:.100} has {required}")
    pairs = enumerate(zip(names, row, strict=False))
    return {name: field for number, (name, field) in pairs if field or number < required}


def _is_filler(row: list[str], layout: Layout) -> bool:
    """Return whether a row is skipped because it is empty, or repeats the header, as happens in
    concatenated files."""
    if not any(row) or (len(row) == 1 < layout.required and not row[0].strip(" \t\x1a")):
        return True
    return len(row) > 1 and (row[0].lstrip("\ufeff"), *row[1:]) == layout.header
