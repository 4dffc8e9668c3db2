"""The syntax of CSV: its dialects, the boundaries of its records, and their fields.

A newline inside quotes does not end a record, so a file cannot be cut at just any line. The few
kilobytes before a line end usually show whether it is inside quotes (`state_after`). Only if they
do not, as when they have no quote at all, is the file scanned from the last known boundary.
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
"""The states of the CSV parser at the beginning of a line: a new record begins, a quoted field
continues, or an unquoted field continues because the newline was escaped."""
_WINDOW_BYTES = 16 << 10
"""How many bytes before a line end are examined first, to find out whether it is inside quotes."""
_CHUNK_BYTES = 60 << 10
"""Bytes that are scanned at a time. Two buffers of this size fit into the CPU cache, and `malloc`
reuses their memory without page faults."""
_SPACE, _NEWLINE = b" \n"
_PLAIN = b"\x80"
"""A byte that has no special meaning in any CSV dialect. It replaces escaped characters while
quotes are counted."""


class Dialect(Record):
    """The special characters of a CSV file: delimiter, quote, escape and comment prefix. Each is ""
    if the file does not use it."""

    delimiter: str
    quote: str = '"'
    escape: str = ""
    comment: str = ""
    spaces: bool = False
    """True if spaces after a delimiter are skipped, as with `skipinitialspace` of the `csv`
    module."""


# --- boundaries of records -----------------------------------------------------------------------


def find_record_end(path: str, file: IO[bytes], dialect: Dialect, start: int, offset: int) -> int:
    """Return the offset at which the CSV record that contains byte `offset - 1` ends. `start` is an
    earlier offset at which a record is known to begin."""
    state = _state_at_line_end(path, file, dialect, start, offset)
    while state and (line := read_line(path, file)):
        state = state_after(line, dialect, state)
        if file.tell() - offset > RECORD_BYTES_MAX:
            raise JobFailed(f"{path}: {record_too_long(offset)}")
    return file.tell()


def record_too_long(offset: int) -> str:
    """Return the error message for a CSV record near `offset` that is longer than 64 MiB."""
    return (
        f"the record around byte {offset} is longer than 64 MiB; look for a quote before it that "
        "is not closed, or use --csv-quote none if quotes are plain text in this file."
    )


def _state_at_line_end(
    path: str, file: IO[bytes], dialect: Dialect, start: int, offset: int
) -> int:
    """Move the file to the end of the line that contains byte `offset - 1`, and return the parser's
    state there, such as `IN_QUOTES`. A record must begin at `start`."""
    if offset - start > _WINDOW_BYTES:
        file.seek(offset - _WINDOW_BYTES)
        lines = _read_to_line_end(path, file, _WINDOW_BYTES).partition(b"\n")[2]
        # If every state in which these lines could begin leads to the same end, that is certain.
        if dialect.escape:
            possible = list(_STATES)
        elif dialect.quote:
            possible = [BETWEEN_RECORDS, IN_QUOTES]
        else:
            possible = [BETWEEN_RECORDS]
        ends = {state_after(lines, dialect, state) for state in possible}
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
    """Return the first offset in `data` that is at least `size` and at which a CSV record ends, or
    0 if there is none. `data` must begin with a record."""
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
    """Return the state, such as `IN_QUOTES`, in which the `csv` module would be after it has read
    some whole `lines`, starting in `state`."""
    if dialect.comment:
        lines = blank_comments(lines, dialect, state)
    return _state_after_rows(lines, dialect, state)


def blank_comments(lines: bytes, dialect: Dialect, state: int = BETWEEN_RECORDS) -> bytes:
    """Replace each comment line in some CSV lines by an empty line of the same length (filled with
    carriage returns), so that all offsets stay valid."""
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
    """Return whether some whole lines, which have no escapes or comments, end inside a quoted
    field.

    The lines are searched backwards. An even number of adjacent quotes changes nothing. An odd
    number after a delimiter or newline opens or closes a field. An odd number after any other byte
    either closes a field or is plain text (`5" disk`). In both cases the text after it is outside
    of quotes, so the search can stop there.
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
    """Return the next line of a file. Raises JobFailed if it is longer than 64 MiB."""
    line = file.readline(RECORD_BYTES_MAX + 1)
    if len(line) > RECORD_BYTES_MAX:
        raise JobFailed(
            f"{path}: the line around byte {file.tell() - len(line)} is longer than 64 MiB; "
            "is this a CSV file?"
        )
    return line


# --- fields --------------------------------------------------------------------------------------


def parse_rows(text: str, dialect: Dialect, *, strict: bool = True) -> Iterator[list[str]]:
    """Return a `csv.reader` over a text from which comments were already removed.

    With `strict`, iterating raises `csv.Error` for a malformed row. Without, malformed rows are
    accepted, and a lone carriage return ends a line too.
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
    """Lift the `csv` module's limit on the size of a field inside the `with` block. The limit is
    global to the process, so it is restored afterwards."""
    before = csv.field_size_limit((1 << 31) - 1)
    try:
        yield
    finally:
        csv.field_size_limit(before)
