"""The syntax of CSV: its dialects, the boundaries of its records, and their fields.

A newline inside quotes does not end a record, so a split cannot begin at any line. A few bytes
before a boundary usually show whether it is inside quotes (`state_after`); only text without
quotes must be searched as a whole.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from typing import IO

from engine.errors import JobFailed
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.record import Record

BETWEEN_RECORDS, IN_QUOTES, AFTER_ESCAPE = _STATES = range(3)
"""States at the beginning of a line. After an escaped newline, a field without quotes goes on."""
_WINDOW_BYTES = 16 << 10
"""Bytes before a boundary that are examined first."""
_CHUNK_BYTES = 60 << 10
"""Two of these stay in the cache, and in the heap of `malloc`: no page faults."""
_SPACE, _NEWLINE = b" \n"
_PLAIN = b"\x80"
"""A byte without a meaning in any dialect."""


class Dialect(Record):
    """The characters that have a meaning in a CSV file; "" for those that it does not use."""

    delimiter: str
    quote: str = '"'
    escape: str = ""
    comment: str = ""
    spaces: bool = False
    """Spaces after a delimiter are not part of the field."""


# --- boundaries of records -----------------------------------------------------------------------


def find_record_end(path: str, file: IO[bytes], dialect: Dialect, start: int, offset: int) -> int:
    """Return the end of the record with the byte before `offset`; a record begins at `start`."""
    state = _state_at_line_end(path, file, dialect, start, offset)
    while state and (line := read_line(path, file)):
        state = state_after(line, dialect, state)
        if file.tell() - offset > RECORD_BYTES_MAX:
            raise JobFailed(f"{path}: {record_too_long(offset)}")
    return file.tell()


def record_too_long(offset: int) -> str:
    """Return the message for a record above the limit."""
    return (
        f"the record around byte {offset} is longer than 64 MiB; look for a quote before it that "
        "is not closed, or use --csv-quote none if quotes are plain text in this file."
    )


def _state_at_line_end(
    path: str, file: IO[bytes], dialect: Dialect, start: int, offset: int
) -> int:
    """Move to the end of the line with the byte before `offset`, and return the state there."""
    if offset - start > _WINDOW_BYTES:
        file.seek(offset - _WINDOW_BYTES)
        lines = _read_to_line_end(path, file, _WINDOW_BYTES).partition(b"\n")[2]
        possible = (BETWEEN_RECORDS, IN_QUOTES * bool(dialect.quote))
        ends = {state_after(lines, dialect, s) for s in (_STATES if dialect.escape else possible)}
        if len(ends) == 1:
            return ends.pop()
    file.seek(start)
    state = BETWEEN_RECORDS
    while (left := offset - file.tell()) > 0:
        if not (lines := _read_to_line_end(path, file, min(left, _CHUNK_BYTES))):
            break
        state = state_after(lines, dialect, state)
    return state


def first_record_end(data: bytes, dialect: Dialect, size: int) -> int:
    """Return the first end of a record at or after `size`, or 0; `data` begins with a record."""
    start, state = 0, BETWEEN_RECORDS
    while end := data.find(b"\n", max(start, size - 1)) + 1:
        if not (state := state_after(data[start:end], dialect, state)):
            break
        start = end
        if state == IN_QUOTES:  # and so are the lines before the next quote
            if (quote := data.find(dialect.quote.encode(), end)) < 0:
                return 0
            start = data.rfind(b"\n", 0, quote) + 1
    return end


def state_after(lines: bytes, dialect: Dialect, state: int) -> int:
    """Return the state after whole lines, as the `csv` module reads them."""
    if dialect.comment:
        lines = blank_comments(lines, dialect, state)
    return _state_after_rows(lines, dialect, state)


def blank_comments(lines: bytes, dialect: Dialect, state: int = BETWEEN_RECORDS) -> bytes:
    """Return whole lines with an empty line of the same size in place of each comment."""
    mark = dialect.comment.encode()
    if not mark or mark not in lines:
        return lines
    parts, start = [], 0
    for found in re.finditer(rb"(?m)^(?:\xef\xbb\xbf)*%b.*" % re.escape(mark), lines):
        parts.append(lines[start : (start := found.start())])
        if not (state := _state_after_rows(parts[-1], dialect, state)):
            parts.append(b"\r" * len(found[0]))
            start = found.end()
    return b"".join([*parts, lines[start:]])


def _state_after_rows(lines: bytes, dialect: Dialect, state: int) -> int:
    if not lines:
        return state
    is_continued = False
    if dialect.escape:
        masked = re.sub(b"(?s)%b." % re.escape(dialect.escape.encode()), _PLAIN, lines)
        is_continued = lines.endswith(b"\n") and not masked.endswith(b"\n")
        lines = _PLAIN + masked if state == AFTER_ESCAPE else masked
    if dialect.quote and _ends_in_quotes(lines, dialect, state == IN_QUOTES):
        return IN_QUOTES
    return AFTER_ESCAPE if is_continued else BETWEEN_RECORDS


def _ends_in_quotes(lines: bytes, dialect: Dialect, begins_in_quotes: bool) -> bool:
    """Return whether whole lines without escapes and comments end inside a quoted field.

    An even number of adjacent quotes changes nothing. An odd number after a delimiter or newline
    opens or closes a field. After any other byte, it closes a field or is plain text (`5" disk`),
    so what follows is outside of quotes in both cases, and the search backwards can stop.
    """
    toggled, end = False, len(lines)
    delimiter, quote = ord(dialect.delimiter), dialect.quote.encode()
    if quote not in lines or lines.count(quote) == 2 * lines.count(2 * quote):
        return begins_in_quotes
    while (last := lines.rfind(quote, 0, end)) >= 0:
        end = last
        while end and lines[end - 1] == quote[0]:
            end -= 1
        if (last - end) % 2:
            continue
        while dialect.spaces and end and lines[end - 1] == _SPACE:
            end -= 1
        if end and lines[end - 1] not in (delimiter, _NEWLINE):
            return toggled
        toggled = not toggled
    return toggled != begins_in_quotes


def _read_to_line_end(path: str, file: IO[bytes], size: int) -> bytes:
    data = file.read(size)
    return data if data.endswith(b"\n") else data + read_line(path, file)


def read_line(path: str, file: IO[bytes]) -> bytes:
    """Return the next line of a file. Raises JobFailed if it is above the limit."""
    line = file.readline(RECORD_BYTES_MAX + 1)
    if len(line) > RECORD_BYTES_MAX:
        raise JobFailed(
            f"{path}: the line around byte {file.tell() - len(line)} is longer than 64 MiB; "
            "is this a CSV file?"
        )
    return line


# --- fields --------------------------------------------------------------------------------------


def parse_rows(text: str, dialect: Dialect, *, strict: bool = True) -> Iterator[list[str]]:
    """Return the fields of each row of a text without comments.

    If `strict`, it raises csv.Error while it is iterated. Otherwise, any line end ends a line.
    """
    delimiter, quote, escape, _, spaces = dialect
    if escape and escape in text:
        # The module drops an escape before any character, but Spark writes C:\temp as it is.
        mark, special = re.escape(escape), re.escape(f"{delimiter}{quote}{escape}\r\n")
        text = re.sub(f"{mark}[{special}]?", lambda m: m[0] if m[0][1:] else 2 * m[0], text)
        text += "" if text.endswith("\n") else "\n"
    return csv.reader(
        StringIO(text, newline="\n" if strict else None),
        delimiter=delimiter,
        quotechar=quote or None,
        quoting=csv.QUOTE_MINIMAL if quote else csv.QUOTE_NONE,
        escapechar=escape or None,
        skipinitialspace=spaces,
        strict=strict,
    )


@contextmanager
def long_fields() -> Iterator[None]:
    """Lift the limit of the `csv` module for one field, which holds for the whole process."""
    before = csv.field_size_limit((1 << 31) - 1)
    try:
        yield
    finally:
        csv.field_size_limit(before)
