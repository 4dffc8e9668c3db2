"""Reads the traces of a group's members; the grammar is in `engine.replica.event_trace`.

This module checks the format and orders the lines of several files by time.
`engine.verify.trace_checker` checks what they mean.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import Iterator, Sequence
from typing import Any, NoReturn

from engine.bounded_input import limited_lines, parse_json
from engine.errors import UsageError, unreadable_file
from engine.verify.history import LINE_BYTES_MAX

VERSION = 1
CONFIG_ENTRY = 2
"""Kind of an entry that holds a configuration."""

Row = tuple[int, int, int, int, dict[str, Any]]
"""An event with its sort key: (boot time of the machine, time of the event, index of the file, line
number, event)."""

_EVENT_SHAPES: dict[str, dict[str, Any]] = {
    "life": {
        "version": int, "wall": int, "boot": str, "member": int, "term": int, "vote": int,
        "base": (int, int), "terms": [(int, int)], "configs": [(int, [int], [int])],
        "lost": (None, (int, int)), "snapshot": (None, (int, int)), "commit": int,
    },
    "write": {"ticket": int, "records": [list]},
    "durable": {"ticket": int},
    "say": {"what": str, "term": int, "to": int, "after": int},
    "role": {"role": str, "term": int, "leader": int},
    "commit": {"to": int},
    "config": {"voters": [int], "outgoing": [int]},
    "load": {"last": int, "term": int},
    "apply": {"first": int, "entries": [(int, int)]},
    "ask": {"context": int},
    "read": {"context": int, "last": int},
    "take": {},
    "taken": {"last": int},
    "hear": {"term": int},
    "end": {},
}  # fmt: skip
_RECORD_SHAPES: dict[str, tuple[Any, ...]] = {
    "state": (str, int, int),
    "base": (str, int, int, [int], [int]),
    "append": (str, int, [list]),
}
_MESSAGE_SHAPES: dict[str, dict[str, Any]] = {
    "VoteRequest": {"pre": bool},
    "VoteReply": {"pre": bool, "granted": bool},
    "AppendReply": {"accepted": bool, "match": int},
}


def merge_traces(paths: Sequence[str]) -> Iterator[Row]:
    """Return all events in order of time. Raises UsageError or NotFoundError if a file is not a
    trace."""
    boots: dict[str, int] = {}
    for path in paths:
        for row in _read_starts(path):
            booted_at = row["wall"] - row["at"]
            boots[row["boot"]] = min(booted_at, boots.get(row["boot"], booted_at))
    return heapq.merge(*[_read_ordered(path, file, boots) for file, path in enumerate(paths)])


def _read_starts(path: str) -> Iterator[dict[str, Any]]:
    """Yield only the events in which a member starts. Other lines are skipped without being parsed,
    since the trace is read again anyway."""
    for line in _read_lines(path):
        row = _parse_event(line) if b'"life"' in line else ""
        if isinstance(row, dict) and row["event"] == "life":
            yield row


def _read_lines(path: str) -> Iterator[bytes]:
    try:
        with open(path, "rb") as file:
            if not os.path.isfile(path) and file.read(1):
                raise UsageError(
                    f"{path} is a pipe or a device, but a trace is read twice: save it in a file."
                )
            yield from limited_lines(file, LINE_BYTES_MAX, path)
    except OSError as error:
        raise unreadable_file(path, error, missing=f"There is no trace {path}.") from None


def _read_ordered(path: str, file: int, boots: dict[str, int]) -> Iterator[Row]:
    """Yield the events of one trace with sort keys that keep the order of its lines, even if the
    clock goes back."""
    now = boot = -(1 << 63)
    for line, row in _read_events(path):
        if row["event"] == "life" and boots[row["boot"]] > boot:
            boot, now = boots[row["boot"]], row["at"]
        now = max(now, row["at"])
        yield boot, now, file, line, row


def _read_events(path: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the line number and the event of each line of a trace. Lines that a crash has cut short
    are skipped."""
    invalid: tuple[int, str] | None = None
    has_start = False
    for number, line in enumerate(_read_lines(path), 1):
        row = _parse_event(line)
        if invalid is not None and (isinstance(row, str) or row["event"] != "life"):
            _reject(path, *invalid)
        if isinstance(row, str):
            invalid = (number, row)
            continue
        if not has_start and row["event"] != "life":
            _reject(path, number, "a trace begins with the start of a member (`life`)")
        invalid, has_start = None, True
        yield number, row
    if invalid is not None and not has_start:
        _reject(path, *invalid)


def _reject(path: str, number: int, reason: str) -> NoReturn:
    raise UsageError(f"{path}, line {number} is not a valid trace line: {reason}.")


def _parse_event(line: bytes) -> dict[str, Any] | str:
    """Return an event, or the reason why the line is invalid."""
    try:
        row = parse_json(line)
    except ValueError as error:
        return f"it is not JSON ({error})"
    if not isinstance(row, dict) or not _matches_shape(row.get("at"), int):
        return "it has no time"
    event = row.get("event")
    shape = _EVENT_SHAPES.get(event) if isinstance(event, str) else None
    if shape is None:
        return f"there is no event {event!r:.40}"
    if event == "life" and row.get("version") != VERSION:
        return f"it has version {row.get('version')!r:.40}, but only {VERSION} is supported"
    if event == "say":
        shape = shape | _MESSAGE_SHAPES.get(str(row.get("what")), {})
    for name, field_shape in shape.items():
        if not _matches_shape(row.get(name), field_shape):
            return f"{name} of {event} is {row.get(name)!r:.60}"
    if event == "write" and not all(map(_is_record, row["records"])):
        return "one of its records is invalid"
    return row


def _matches_shape(value: Any, shape: Any) -> bool:
    if isinstance(shape, type):
        return type(value) is shape
    if isinstance(shape, list):
        return type(value) is list and all(_matches_shape(item, shape[0]) for item in value)
    if shape[:1] == (None,):
        return value is None or _matches_shape(value, shape[1])
    has_length = type(value) is list and len(value) == len(shape)
    return has_length and all(map(_matches_shape, value, shape))


def _is_record(record: list[Any]) -> bool:
    shape = _RECORD_SHAPES.get(record[0]) if record and isinstance(record[0], str) else None
    if shape is None or not _matches_shape(record, shape):
        return False
    return record[0] != "append" or (bool(record[2]) and all(map(_is_entry, record[2])))


def _is_entry(entry: list[Any]) -> bool:
    plain = _matches_shape(entry[:3], (int, int, int))
    config = len(entry) > 1 and entry[1] == CONFIG_ENTRY
    return plain and _matches_shape(entry[3:], ([int], [int]) if config else ())
