"""CSV inputs: the header, the boundaries of splits, and the records of a split as dicts.

A newline inside quotes does not end a record, so a split cannot begin at any line. The planner
moves each boundary to the beginning of a record (`cut_csv`), and workers parse their splits
independently with the `csv` module. A few bytes before a boundary usually show whether it is inside
quotes (`_ends_in_quotes`); only text without quotes must be searched as a whole.
"""

from __future__ import annotations

import csv
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BytesIO, StringIO
from itertools import islice
from typing import IO, Any

from engine.errors import JobFailed
from engine.mapreduce.inputs.record_types import RECORD_BYTES_MAX, format_suffix
from engine.record import Record
from engine.storage.files import read_at

DELIMITERS = "\t;,|"
"""Delimiters that are detected. Among equally good ones the first wins, since a file of semicolons
may have decimal commas."""
_SAMPLE_BYTES = 16 << 10
_SAMPLE_ROWS = 20
_WINDOW_BYTES = 16 << 10
"""Bytes before a boundary that are examined first."""
_CHUNK_BYTES = 1 << 20
_QUOTE, _SPACE, _NEWLINE = b'" \n'
_separator_line = re.compile(rb'"?sep=([^"\r\n])"?\1*\r?\n', re.IGNORECASE)
_job_output = re.compile(r"mr-out-\d+\.csv(\.\w+)?$")


class Layout(Record):
    """Dialect and header of a CSV file."""

    delimiter: str
    spaces: bool = False
    """Spaces after a delimiter are not part of the field."""
    header: tuple[str, ...] = ()
    """Fields of the header as they are written."""
    names: tuple[str, ...] = ()
    """Keys of the records: distinct, and not empty."""
    required: int = 0
    """Number of columns without the unnamed ones at the end, which spreadsheets add."""
    start: int = 0
    """Offset of the first byte after the header."""
    verbatim: bool = False
    """A job has written the file, so empty rows and rows that equal the header are records."""


# --- header --------------------------------------------------------------------------------------


def read_layout(file: IO[bytes], delimiter: str) -> Layout:
    """Return the layout of a file; `delimiter` is that of the job, or "". Raises JobFailed."""
    verbatim = bool(_job_output.search(file.name))
    start, declared = _find_header(file)
    file.seek(start)
    sample = (file.read(_SAMPLE_BYTES) + _read_line(file)).decode("utf-8", "replace")
    if sample.startswith('{"'):
        raise JobFailed(f'{file.name} is JSON, not CSV; read JSON lines with records = "jsonl".')
    if verbatim or not delimiter:
        delimiter = declared or _detect_delimiter(sample, format_suffix(file.name))
    layout = Layout(delimiter, verbatim=verbatim)
    rows = _sample_rows(sample, delimiter)
    later = rows[0][1:] if rows else []
    if later and all(name.startswith(" ") for name in later) and not verbatim:
        layout = layout._replace(spaces=True)
    end = _record_end(file, layout, start, start + 1)
    text = read_at(file.fileno(), end - start, start).decode("utf-8", "replace")
    try:
        with _long_fields():
            header = next(_parse([text], layout), [])
    except csv.Error as error:
        raise JobFailed(
            f"{file.name}: the header cannot be read: {_explain(error, text)}; correct it."
        ) from error
    required = max((n for n, name in enumerate(header, 1) if name.strip()), default=len(header))
    if required == 1 and len(header) > 2 and any(all(row[1:3]) for row in rows if len(row) > 2):
        raise JobFailed(
            f"{file.name} begins with {text.rstrip()!r:.100}, which is a title and not a header; "
            "remove the lines above the names of the columns."
        )
    names = _column_names(header if verbatim else [name.strip() for name in header])
    return layout._replace(header=tuple(header), names=names, required=required, start=end)


def _find_header(file: IO[bytes]) -> tuple[int, str]:
    """Return the offset of the header, and the delimiter of Excel's line `sep=;` before it."""
    file.seek(0)
    declared = ""
    while line := _read_line(file):
        while line.startswith(BOM_UTF8):
            line = line.removeprefix(BOM_UTF8)
        if not declared and line.isascii() and (found := _separator_line.fullmatch(line)):
            declared = found[1].decode()
        elif line.strip(b" \r\n" + DELIMITERS.encode()):
            break
    return file.tell() - len(line), declared


def _detect_delimiter(sample: str, suffix: str) -> str:
    """Return the delimiter of the header with which most rows have as many fields as the header."""
    if suffix == ".tsv" and "\t" in sample.partition("\n")[0]:
        return "\t"
    scores = {}
    for delimiter in DELIMITERS:
        widths = [len(row) for row in _sample_rows(sample, delimiter)]
        if widths and widths[0] > 1:
            scores[delimiter] = (widths.count(widths[0]), widths[0])
    return max(scores, key=scores.__getitem__, default="\t" if suffix == ".tsv" else ",")


def _sample_rows(sample: str, delimiter: str) -> list[list[str]]:
    with _long_fields():
        rows = csv.reader(StringIO(sample, newline=None), delimiter=delimiter)
        return list(islice(rows, _SAMPLE_ROWS))


def _column_names(header: list[str]) -> tuple[str, ...]:
    """Return distinct names: "column_3" for a third one that is empty, "a_2" for a second "a"."""
    names: dict[str, None] = {}
    taken = set(header)
    for position, written in enumerate(header, 1):
        name = base = written or f"column_{position}"
        number = 1
        while name in names or (name != written and name in taken):
            number += 1
            name = f"{base}_{number}"
        names[name] = None
    return tuple(names)


# --- boundaries of records -----------------------------------------------------------------------


def cut_csv(path: str, size: int, step: int, delimiter: str) -> list[int]:
    """Return the ends of the splits of a file: ends of records, about `step` bytes apart."""
    ends = []
    with open(path, "rb") as file:
        layout = read_layout(file, delimiter)
        end = layout.start
        while end + step < size and (end := _record_end(file, layout, end, end + step)) < size:
            ends.append(end)
    return [*ends, size]


def _record_end(file: IO[bytes], layout: Layout, start: int, offset: int) -> int:
    """Return the end of the record with the byte before `offset`; a record begins at `start`."""
    inside = _is_line_end_quoted(file, layout, start, offset)
    while inside and (line := _read_line(file)):
        inside = _ends_in_quotes(line, layout, True)
        if file.tell() - offset > RECORD_BYTES_MAX:
            raise JobFailed(
                f"{file.name}: the record around byte {offset} is longer than 64 MiB; "
                "look for a quote before it that is not closed."
            )
    return file.tell()


def _is_line_end_quoted(file: IO[bytes], layout: Layout, start: int, offset: int) -> bool:
    """Move to the end of the line with the byte before `offset`; return whether it is in quotes."""
    if offset - start > _WINDOW_BYTES:
        file.seek(offset - _WINDOW_BYTES)
        lines = _read_to_line_end(file, _WINDOW_BYTES).partition(b"\n")[2]
        inside = _ends_in_quotes(lines, layout, False)
        if inside == _ends_in_quotes(lines, layout, True):
            return inside
    file.seek(start)
    inside = False
    while (left := offset - file.tell()) > 0:
        if not (lines := _read_to_line_end(file, min(left, _CHUNK_BYTES))):
            break
        inside = _ends_in_quotes(lines, layout, inside)
    return inside


def _ends_in_quotes(lines: bytes, layout: Layout, begins_in_quotes: bool) -> bool:
    """Return whether whole lines end inside a quoted field, as the `csv` module reads them.

    An even number of adjacent quotes changes nothing. An odd number after a delimiter or newline
    opens or closes a field. After any other byte, it closes a field or is plain text (`5" disk`),
    so what follows is outside of quotes in both cases, and the search backwards can stop.
    """
    toggled, end, delimiter = False, len(lines), ord(layout.delimiter)
    if b'"' not in lines or lines.count(b'"') == 2 * lines.count(b'""'):
        return begins_in_quotes
    while (last := lines.rfind(b'"', 0, end)) >= 0:
        end = last
        while end and lines[end - 1] == _QUOTE:
            end -= 1
        if (last - end) % 2:
            continue
        while layout.spaces and end and lines[end - 1] == _SPACE:
            end -= 1
        if end and lines[end - 1] not in (delimiter, _NEWLINE):
            return toggled
        toggled = not toggled
    return toggled != begins_in_quotes


def _read_to_line_end(file: IO[bytes], size: int) -> bytes:
    data = file.read(size)
    return data if data.endswith(b"\n") else data + _read_line(file)


def _read_line(file: IO[bytes]) -> bytes:
    line = file.readline(RECORD_BYTES_MAX + 1)
    if len(line) > RECORD_BYTES_MAX:
        raise JobFailed(
            f"{file.name}: the line around byte {file.tell() - len(line)} is longer than 64 MiB; "
            "is this a CSV file?"
        )
    return line


# --- records -------------------------------------------------------------------------------------


class CsvSplit:
    """The records that begin in bytes [start, end) of a file; `start` is 0 or a split's end."""

    def __init__(
        self,
        path: str,
        start: int,
        end: int,
        delimiter: str,
        on_progress: Callable[[int], None] | None = None,
    ) -> None:
        with open(path, "rb") as file:
            self._layout = layout = read_layout(file, delimiter)
            self._start = start = max(start, layout.start)
            end = _record_end(file, layout, start, end) if end > start else start
            self.data = read_at(file.fileno(), end - start, start, on_progress)

    def records(self, text: str, on_unreadable: Callable[[int, str], None]) -> list[Any]:
        """Return a dict for each record, or its text if it is unreadable. `text` is `data`."""
        with _long_fields():
            try:
                return self._parse_at_once(text)
            except (csv.Error, _WrongWidth):
                pass
            records = []
            for index, (_, record, reason) in enumerate(self._parse_one_by_one()):
                records.append(record)
                if reason:
                    on_unreadable(index, reason)
            return records

    def offset_of(self, index: int) -> int:
        """Return the offset in the file at which a record begins."""
        with _long_fields():
            return next(islice(self._parse_one_by_one(), index, None), (self._start,))[0]

    def _parse_at_once(self, text: str) -> list[dict[str, str]]:
        layout = self._layout
        names, width = layout.names, layout.required
        # Rows that are no records have an empty first field or that of the header.
        unusual = {"", *layout.header[:1], *(f"\ufeff{name}" for name in layout.header[:1])}
        records = []
        for row in _parse(StringIO(text, newline="\n"), layout):
            if len(row) == width and row[0] not in unusual:
                records.append(dict(zip(names, row)))  # noqa: B905  # a keyword costs 30 %
            elif (record := _make_record(row, layout)) is not None:
                records.append(record)
        return records

    def _parse_one_by_one(self) -> Iterator[tuple[int, Any, str]]:
        """Yield (offset, record, "") or (offset, text, reason why it is unreadable)."""
        layout, lines, offset = self._layout, BytesIO(self.data), 0
        while line := lines.readline():
            inside = _ends_in_quotes(line, layout, False)
            while inside and (line := lines.readline()):
                inside = _ends_in_quotes(line, layout, True)
            text = self.data[offset : lines.tell()].decode("utf-8", "replace")
            try:
                if (record := _make_record(next(_parse([text], layout)), layout)) is not None:
                    yield self._start + offset, record, ""
            except (csv.Error, _WrongWidth) as error:
                yield self._start + offset, text.rstrip("\r\n"), _explain(error, text)
            offset = lines.tell()


class _WrongWidth(Exception):
    """A row has more or fewer fields than the header."""


def _make_record(row: list[str], layout: Layout) -> dict[str, str] | None:
    """Return the record of a row, or None for an empty row or a repeated header."""
    names, required = layout.names, layout.required
    if not row or (not layout.verbatim and _is_filler(row, layout)):
        return None
    if len(row) < required or any(row[len(names) :]):
        fields = "1 field" if len(row) == 1 else f"{len(row)} fields"
        header = layout.delimiter.join(layout.header)
        raise _WrongWidth(f"it has {fields}, but the header {header!r:.100} has {required}")
    pairs = enumerate(zip(names, row, strict=False))
    return {name: field for number, (name, field) in pairs if field or number < required}


def _is_filler(row: list[str], layout: Layout) -> bool:
    """Return whether a row is empty, or is the header of a file that was appended."""
    if not any(row) or (len(row) == 1 < layout.required and not row[0].strip(" \t\x1a")):
        return True
    return len(row) > 1 and (row[0].lstrip("\ufeff"), *row[1:]) == layout.header


def _parse(lines: IO[str] | list[str], layout: Layout) -> Iterator[list[str]]:
    return csv.reader(
        lines, delimiter=layout.delimiter, skipinitialspace=layout.spaces, strict=True
    )


def _explain(error: Exception, text: str) -> str:
    """Return why a record is unreadable, with the number of its lines if it has several."""
    reason = str(error)
    if isinstance(error, csv.Error):
        if "end of data" in reason:
            reason = "a quote is not closed"
        elif "expected after" in reason:
            reason = 'text follows a closing quote (a quote inside quotes is written "")'
        elif "new-line" in reason:
            reason = "a field without quotes contains a carriage return"
    lines = text.rstrip("\n").count("\n") + 1
    return reason if lines == 1 else f"{reason}, and the record spans {lines} lines"


@contextmanager
def _long_fields() -> Iterator[None]:
    """Lift the limit of the `csv` module for one field, which holds for the whole process."""
    before = csv.field_size_limit((1 << 31) - 1)
    try:
        yield
    finally:
        csv.field_size_limit(before)
