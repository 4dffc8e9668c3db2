"""Record reader of Python jobs: the records that begin in a split, and their places for messages.

Lines end with \\n or \\r\\n, which is not part of the record. Text is UTF-8; a malformed sequence
is read as U+FFFD, which is not a letter. Byte-order marks are removed, also at the beginning of
later lines, where concatenated files have them. CSV and Parquet have modules of their own.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.record_types import (
    BINARY_TYPES,
    RECORD_BYTES_MAX,
    RECORD_TYPES,
    record_type,
    type_advice,
)
from engine.mapreduce.job import Job
from engine.storage.files import read_at

_CHUNK_BYTES = 64 << 10
_BYTE_ORDER_MARK = "\ufeff"
_byte_order_marks = re.compile(f"^{_BYTE_ORDER_MARK}+", re.MULTILINE)
_JSON_SPACE = " \t\r"

OnUnreadable = Callable[[int, str], None]


def check_record_type(job: Job | type[Job], app: str) -> None:
    """Raise UsageError if the attributes that describe the records of a job are invalid."""
    if job.records not in RECORD_TYPES:
        known = ", ".join(f'"{name}"' for name in RECORD_TYPES)
        raise UsageError(f"{app}: records must be one of {known}, not {job.records!r}.")
    size = job.record_bytes
    if job.records == "fixed" and (type(size) is not int or not 0 < size <= RECORD_BYTES_MAX):
        raise UsageError(
            f'{app}: records = "fixed" needs record_bytes from 1 to {RECORD_BYTES_MAX}, '
            f"not {size!r}."
        )
    mark = job.csv_delimiter
    if not isinstance(mark, str) or len(mark) > 1 or not mark.isascii() or mark in tuple('"\r\n'):
        raise UsageError(
            f"{app}: csv_delimiter must be one ASCII character other than a quote or a line end, "
            f"not {mark!r}."
        )


def read_records(
    job: Job,
    path: str,
    start: int,
    end: int,
    on_progress: Callable[[int], None] | None = None,
    on_malformed: Callable[[], None] | None = None,
    on_unreadable: OnUnreadable | None = None,
) -> list[Any]:
    """Return the records in bytes [start, end). Raises OSError, or JobFailed for a damaged file or
    a line over 64 MiB.

    `start` is that of a split; a smaller `end` than the split's gives a prefix of its records.
    `on_progress` is called about every megabyte with the current offset; `on_malformed` is called
    once if the text is not well-formed UTF-8. `on_unreadable` gets the index of each record that
    cannot be parsed, and the reason; the list has its text.
    """
    kind = record_type(job, path)
    on_unreadable = on_unreadable or (lambda index, reason: None)
    if kind == "files":
        with open(path, "rb", buffering=0) as file:
            data = read_at(file.fileno(), end, 0, on_progress)
        return [_decode_text(data, on_malformed).lstrip(_BYTE_ORDER_MARK)]
    if kind == "fixed":
        size = job.record_bytes
        with open(path, "rb", buffering=0) as file:
            data = read_at(file.fileno(), end - start + (start - end) % size, start, on_progress)
        return [data[offset : offset + size] for offset in range(0, len(data), size)]
    if kind == "csv":
        from engine.mapreduce.inputs.csv_records import CsvSplit

        split = CsvSplit(path, start, end, job.csv_delimiter, on_progress)
        return split.records(_decode_text(split.data, on_malformed), on_unreadable)
    if kind == "parquet":
        from engine.mapreduce.inputs.parquet_records import read_rows

        return read_rows(path, start, end, on_progress, on_unreadable)
    _, data = _read_lines(path, start, end, on_progress)
    if kind == "pairs":
        return _parse_pairs(data, path, on_unreadable)
    lines = _split_lines(data, on_malformed)
    return _parse_json(lines, path, on_unreadable) if kind == "jsonl" else lines


def _split_lines(data: bytes, on_malformed: Callable[[], None] | None) -> list[str]:
    if b"\r\n" in data:
        data = data.replace(b"\r\n", b"\n")
    text = _decode_text(data, on_malformed)
    if _BYTE_ORDER_MARK in text:
        text = _byte_order_marks.sub("", text)
    return text.removesuffix("\n").split("\n") if text else []


def _decode_text(data: bytes, on_malformed: Callable[[], None] | None) -> str:
    text = data.decode("utf-8", "replace")
    if on_malformed is not None and "\ufffd" in text:  # which well-formed text may contain too
        try:
            data.decode("utf-8")
        except UnicodeDecodeError:
            on_malformed()
    return text


def _parse_json(lines: list[str], path: str, on_unreadable: OnUnreadable) -> list[Any]:
    """Return the value of each line that is not blank."""
    import json

    decode = json.JSONDecoder().raw_decode  # `json.loads` takes twice as long for short lines
    records: list[Any] = []
    for line in lines:
        if not (text := line.strip(_JSON_SPACE)):
            continue
        try:
            value, end = decode(text)
            if end < len(text):
                raise json.JSONDecodeError("Extra data", text, end)
        except (ValueError, RecursionError) as error:
            value, reason = line, str(error)
            if isinstance(error, json.JSONDecodeError):
                column = error.colno + line.index(text)
                reason = f"{error.msg.removesuffix(' at')} at column {column}"
            advice = type_advice(path, "jsonl")
            on_unreadable(len(records), f"the line is not one JSON value: {reason}{advice}")
        records.append(value)
    return records


def _parse_pairs(data: bytes, path: str, on_unreadable: OnUnreadable) -> list[Any]:
    from engine.mapreduce.outputs.pair_files import decode_pairs

    errors = (ValueError, TypeError)
    try:
        if data.startswith(b"\x92") and data.endswith(b"\n"):  # msgpack's array of two
            return decode_pairs(data)
    except errors:
        pass
    from io import BytesIO

    records: list[Any] = []
    for line in BytesIO(data):
        try:
            if not line.startswith(b"\x92"):
                raise ValueError(f"only --format pairs writes them{type_advice(path, 'pairs')}")
            if not line.endswith(b"\n"):
                raise ValueError("the file is incomplete")
            records += decode_pairs(line)
        except errors as error:
            on_unreadable(len(records), f"it is not a pair: {error}")
            records.append(line.removesuffix(b"\n"))
    return records


# --- places of records ---------------------------------------------------------------------------


def record_place(job: Job, path: str, start: int, end: int, index: int) -> str:
    """Return the position of a record for messages, such as "byte 120" or "row 7"."""
    if record_type(job, path) == "parquet":
        from engine.mapreduce.inputs.parquet_records import first_row

        return f"row {first_row(path, start) + index + 1}"
    return f"byte {record_offset(job, path, start, end, index)}"


def record_line(job: Job, path: str, start: int, end: int, index: int) -> int:
    """Return the line at which a record begins, or 0 if it has none. Reads the file up to it."""
    if record_type(job, path) in ("files", *BINARY_TYPES):
        return 0
    left, line = record_offset(job, path, start, end, index), 1
    with open(path, "rb") as file:
        while data := file.read(min(left, 1 << 20)):
            left -= len(data)
            line += data.count(b"\n")
    return line


def record_offset(job: Job, path: str, start: int, end: int, index: int) -> int:
    """Return the offset at which a record begins in the file; reads the split again.

    A byte-order mark before the record is not part of it. Rows of Parquet have no offset.
    """
    kind = record_type(job, path)
    if kind == "fixed":
        return start + index * job.record_bytes
    if kind == "csv":
        from engine.mapreduce.inputs.csv_records import CsvSplit

        return CsvSplit(path, start, end, job.csv_delimiter).offset_of(index)
    first = 0
    if kind == "files":
        with open(path, "rb", buffering=0) as file:
            line = file.read(_CHUNK_BYTES)
    else:
        first, data = _read_lines(path, start, end)
        if kind == "jsonl":
            lines = enumerate(_split_lines(data, None))
            index = [number for number, text in lines if text.strip(_JSON_SPACE)][index]
        *before, line = data.split(b"\n", index)
        first += sum(len(other) + 1 for other in before)
    mark = _BYTE_ORDER_MARK.encode()
    while line.startswith(mark):
        line = line[len(mark) :]
        first += len(mark)
    return first


def _read_lines(
    path: str, start: int, end: int, on_progress: Callable[[int], None] | None = None
) -> tuple[int, bytes]:
    """Return (offset of the first line that begins in [start, end), those lines) or (-1, b"")."""
    with open(path, "rb") as file:
        first = start
        if start:
            file.seek(start - 1)
            file.readline(end - start + 1)  # the rest of the line before
            first = file.tell()
        data = read_at(file.fileno(), end - first, first, on_progress)
        if not data:
            return -1, b""
        if not data.endswith(b"\n"):
            file.seek(first + len(data))
            rest = file.readline(RECORD_BYTES_MAX + _CHUNK_BYTES)
            if len(rest) > RECORD_BYTES_MAX and not rest.endswith(b"\n"):
                raise JobFailed(
                    f"{path}: the line around byte {first + len(data)} is longer than 64 MiB; "
                    'is this a text file? A job can read whole files with records = "files".'
                )
            data += rest
        return first, data
