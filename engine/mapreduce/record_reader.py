"""Record reader of Python jobs: the lines that begin in a split, or whole files.

Lines end with \\n or \\r\\n, which is not part of the record. Text is UTF-8; a malformed sequence
is read as U+FFFD, which is not a letter. Byte-order marks are removed, also at the beginning of
later lines, where concatenated files have them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from engine.errors import JobFailed, UsageError
from engine.mapreduce.job import Job
from engine.storage.files import read_at

RECORD_TYPES = ("lines", "files", "fixed", "pairs")
"""Values of `Job.records`."""
RECORD_BYTES_MAX = 64 << 20
"""A longer line is an error, because several copies of it would have to fit into memory."""
_CHUNK_BYTES = 64 << 10
_BYTE_ORDER_MARK = "\ufeff"
_byte_order_marks = re.compile(f"^{_BYTE_ORDER_MARK}+", re.MULTILINE)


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


def read_records(
    job: Job,
    path: str,
    start: int,
    end: int,
    on_progress: Callable[[int], None] | None = None,
    on_malformed: Callable[[], None] | None = None,
    on_unreadable: Callable[[int, str], None] | None = None,
) -> list[Any]:
    """Return the records in bytes [start, end). Raises OSError, or JobFailed for a line over 64
    MiB.

    `on_progress` is called about every megabyte with the current offset; `on_malformed` is called
    once if the text is not well-formed UTF-8. `on_unreadable` gets the index of each record that
    cannot be parsed, and the reason; the list has its text.
    """
    if job.records == "files":
        with open(path, "rb", buffering=0) as file:
            data = read_at(file.fileno(), end, 0, on_progress)
        return [_decode_text(data, on_malformed).lstrip(_BYTE_ORDER_MARK)]
    if job.records == "fixed":
        size = job.record_bytes
        with open(path, "rb", buffering=0) as file:
            data = read_at(file.fileno(), end - start + (start - end) % size, start, on_progress)
        return [data[offset : offset + size] for offset in range(0, len(data), size)]
    _, data = _read_lines(path, start, end, on_progress)
    if job.records == "pairs":
        from engine.mapreduce.pair_files import decode_pairs

        return decode_pairs(data)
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


def record_place(job: Job, path: str, start: int, end: int, index: int) -> str:
    """Return the position of a record for messages, such as "byte 120"."""
    return f"byte {record_offset(job, path, start, end, index)}"


def record_line(job: Job, path: str, start: int, end: int, index: int) -> int:
    """Return the line at which a record begins, or 0 if it has none. Reads the file up to it."""
    if job.records in ("files", "fixed", "pairs"):
        return 0
    left, line = record_offset(job, path, start, end, index), 1
    with open(path, "rb") as file:
        while data := file.read(min(left, 1 << 20)):
            left -= len(data)
            line += data.count(b"\n")
    return line


def record_offset(job: Job, path: str, start: int, end: int, index: int) -> int:
    """Return the offset at which a record begins in the file; reads the split again.

    A byte-order mark before the record is not part of it.
    """
    if job.records == "fixed":
        return start + index * job.record_bytes
    first = 0
    if job.records == "files":
        with open(path, "rb", buffering=0) as file:
            line = file.read(_CHUNK_BYTES)
    else:
        first, data = _read_lines(path, start, end)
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
