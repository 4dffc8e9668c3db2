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
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.input_warnings import CSV_COMMENT, CSV_FLAGS, CSV_HEADER, CSV_MERGED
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
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.mapreduce.messages import InputNote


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
        layout, ends = read_layout(path, file, self._settings), []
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
        layout = read_layout(document.path, file, self._settings)
        document, start = document._replace(layout=layout), max(start, layout.start)
        return self.cut(document, self.read_from(file, start, end), block_bytes, start, end, 0)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all rows of a CSV document in blocks, without the header."""
        size = 4 * SAMPLE_BYTES
        while True:
            head = _Head(source.fill(size)[:size])
            try:
                layout = read_layout(document.path, head, self._settings)
            except JobFailed:
                if head.furthest < size or size > 2 * RECORD_BYTES_MAX:
                    raise
            else:
                if head.furthest < size:
                    break
                if size > 2 * RECORD_BYTES_MAX:
                    raise JobFailed(f"{document.path} has no header; is this a CSV file?")
            size = min(8 * size, 2 * RECORD_BYTES_MAX + 1)
        line = 1 + count_lines(source.read(layout.start))
        document = document._replace(layout=layout)
        return self.cut(document, source, block_bytes, layout.start, NO_END, line)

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
            except csv.Error, _WrongWidth:
                records = []
                for index, (_, record, reason) in enumerate(_parse_one_by_one(block)):
                    records.append(record)
                    if reason:
                        on_unreadable(index, reason)
        self._note_doubts(block)
        self._note_merged_rows(block, len(records))
        return records

    def plain_rows(self, block: Block) -> tuple[str, int]:
        """Check whether a block is regular enough for the fast CSV parsers. Return its delimiter
        and its number of rows. The number is 0 if the block needs Python's `csv` module instead."""
        layout = layout_from(block.document.layout)
        extracted = layout.names and _extract_column(block.data, layout, 0)
        if extracted:
            self._note_doubts(block)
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
        extracted = _extract_column(block.data, layout, layout.names.index(name), separator)
        if extracted is not None:
            self._note_doubts(block)
        return extracted

    def _note_doubts(self, block: Block) -> None:
        """Report the `InputNote`s for a block: that CSV flags were applied, that the header is
        doubtful, or that a row looks like a comment."""
        layout, note = layout_from(block.document.layout), self.reading.note
        path, data = block.document.path, block.data
        if self._settings.flags and not layout.verbatim:
            note(InputNote(CSV_FLAGS, "", 1))
        if block.offset == layout.start and layout.remark:
            note(InputNote(CSV_HEADER, path, 1, detail=layout.remark))
        mark = (comment := layout.comment_mark).encode()
        if mark and mark in data and (position := (b"\n" + data).find(b"\n" + mark)) >= 0:
            detail = (
                f"the line at {self.place(block, position)} begins with {comment} like the "
                "comments above the header, but was read as data; to leave it out, use "
                f"{setting_advice('comment', comment)}"
            )
            note(InputNote(CSV_COMMENT, path, 1, detail=detail))

    def _note_merged_rows(self, block: Block, rows: int) -> None:
        """Report an `InputNote` for a warning if a stray quote may have merged several lines of a
        block into one field."""
        layout, data = layout_from(block.document.layout), block.data
        if not layout.may_lack_quoting:
            return
        lines = count_lines(data) if data.endswith(b"\n") else count_lines(data) + 1
        if lines == rows:
            return
        if b'"' not in data or _extract_column(data, layout, 0):  # the kernel is faster
            return
        data = blank_comments(data, layout.dialect)
        if (position := find_merged_rows(data, layout.dialect, len(layout.names))) >= 0:
            detail = (
                f"the quote at {self.place(block, position)} has merged lines that look like "
                "rows into one field; if quotes are plain text in this file, use "
                f"{setting_advice('quote', NO_QUOTE)}, and otherwise --csv-quote '\"'"
            )
            self.reading.note(InputNote(CSV_MERGED, block.document.path, 1, detail=detail))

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
    delimiter, quote, escape, comment, spaces = layout.dialect
    if len(layout.names) != layout.required or spaces or layout.verbatim:
        return None
    unknown = [escape, comment, *([quote, '"'] if quote != '"' else [])]  # to the kernel
    if any(mark and mark.encode() in data for mark in unknown):
        return None
    marks = (delimiter.encode(), separator, layout.header[column].encode())
    return csv_field(data, column, layout.required, *marks, layout.may_lack_quoting)


def _parse_at_once(block: Block) -> list[dict[str, str]]:
    layout = layout_from(block.document.layout)
    names, width = layout.names, layout.required
    # A row that is not a record begins with an empty field or with the header's first one.
    unusual = {"", *layout.header[:1], *(f"\ufeff{name}" for name in layout.header[:1])}
    records = []
    text = blank_comments(block.data, layout.dialect).decode("utf-8", "replace")
    for row in parse_rows(text, layout.dialect):
        if len(row) == width and row[0] not in unusual:
            records.append(dict(zip(names, row)))  # noqa: B905  # a keyword costs 30 %
        elif (record := _make_record(row, layout)) is not None:
            records.append(record)
    return records


def _parse_one_by_one(block: Block) -> Iterator[tuple[int, Any, str]]:
    """Parse a block row by row, so that a bad row does not affect the others. Yields (offset, dict,
    "") for a good row, and (offset, raw text, reason) for an unreadable one."""
    layout, position = layout_from(block.document.layout), 0
    data = blank_comments(block.data, dialect := layout.dialect)
    lines = BytesIO(data)
    while line := lines.readline():
        state = state_after(line, dialect, BETWEEN_RECORDS)
        while state and (line := lines.readline()):
            state = state_after(line, dialect, state)
        text = data[position : lines.tell()].decode("utf-8", "replace")
        try:
            if (record := _make_record(next(parse_rows(text, dialect)), layout)) is not None:
                yield position, record, ""
        except (csv.Error, _WrongWidth) as error:
            reason = explain_row(error, text, dialect, "".join(layout.names[:1]))
            if layout.remark and isinstance(error, _WrongWidth):
                reason += f"; {layout.remark}"
            yield position, text.rstrip("\r\n"), reason
        position = lines.tell()


class _WrongWidth(Exception):
    """A row has more or fewer fields than the header."""


def _make_record(row: list[str], layout: Layout) -> dict[str, str] | None:
    """Convert the fields of a CSV row to a dict by column name. Returns None for an empty row or a
    repeated header. Raises _WrongWidth if the row has too few or too many fields."""
    names, required = layout.names, layout.required
    if not row or (not layout.verbatim and _is_filler(row, layout)):
        return None
    if len(row) < required or any(row[len(names) :]):
        fields = "1 field" if len(row) == 1 else f"{len(row)} fields"
        header = layout.dialect.delimiter.join(layout.header[:100])
        raise _WrongWidth(f"it has {fields}, but the header {header!r:.100} has {required}")
    pairs = enumerate(zip(names, row, strict=False))
    return {name: field for number, (name, field) in pairs if field or number < required}


def _is_filler(row: list[str], layout: Layout) -> bool:
    """Return whether a row is skipped because it is empty, or repeats the header, as happens in
    concatenated files."""
    if not any(row) or (len(row) == 1 < layout.required and not row[0].strip(" \t\x1a")):
        return True
    return len(row) > 1 and (row[0].lstrip("\ufeff"), *row[1:]) == layout.header
