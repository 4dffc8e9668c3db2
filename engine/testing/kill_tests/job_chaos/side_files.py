"""Detects whether repeated tasks write twice to side files: files that a job's own code writes
besides its output.

An audit hook in each process of a run notes the size of such a file before it is opened. After the
run, the added lines are counted per place in the job's code, since the names of the files may
differ between runs.

The job *wrote twice* in any of these cases:

* a run under faults appended to an existing file;
* every run under faults grew a file that it updated in place;
* a run under faults left more lines in new files than the undisturbed run.

A file is a harmless cache if it gets each entry once, or if the job creates it and reads it again.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import Any

from engine.mapreduce.loading.job_sources import ENGINE_FOLDER, is_user_file
from engine.mapreduce.units import plural
from engine.record import Record

JOURNAL = "side-files"
APPEND, REPLACE, UPDATE, READ, TEMPORARY = "append", "replace", "update", "read", "temporary"
LOG, CACHE, ALLOWED = "a log", "a cache", "allowed by --may-repeat"
"""Reasons why repeated writes are harmless."""
_PURPOSES = dict.fromkeys(("log", "logs", "logfile", "debug", "progress", "trace"), LOG) | {
    "cache": CACHE
}
"""Words in a path that mark the file as a log or a cache, to which repeated writes are harmless."""
_EVENTS = {
    "open": (0, ""),
    "os.rename": (1, REPLACE),
    "sqlite3.connect": (0, UPDATE),
    "tempfile.mkdtemp": (0, TEMPORARY),
    "tempfile.mkstemp": (0, TEMPORARY),
}
"""For each audit event of interest: the index of the path among its arguments, and the kind of
access ("" if the flags of `open` decide)."""
PATHS_SHOWN = 3


class Access(Record):
    """One access of the job's code to a file, as recorded in the run's `side-files` journal.
    `place` is the function and line that made it."""

    path: str
    kind: str
    place: str
    by_logging: bool
    before: list[int] | None
    """Size and modification time of the file before the access; None if it did not exist."""


class Written(Record):
    """What one line of the job's code wrote to one file during one run."""

    path: str
    kind: str
    lines: int
    """Lines that the file has gained; 0 if an existing file was replaced."""
    is_new: bool
    purpose: str


Writes = dict[str, list[Written]]
"""The files that a job's own code wrote in one run, by the place in the code that wrote them."""


# --- in the processes of a run -------------------------------------------------------------------


@cache  # a worker that was forked from the coordinator already has the hook
def record_side_files(folder: str) -> None:
    """Install an audit hook that records which files the job's own code opens in this process. The
    records go to a journal in `folder`."""
    noted: dict[str, set[tuple[str, str]]] = {}
    # Open the journal now instead of in the hook. A worker watches for files that are opened while
    # it imports the job, and would blame this one on the job.
    journal = os.open(os.path.join(folder, JOURNAL), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _EVENTS:
            return
        position, kind = _EVENTS[event]
        with suppress(OSError, TypeError, ValueError):  # a descriptor, or a path that will fail
            path = os.path.abspath(os.fsdecode(arguments[position]))
            kind = kind or _kind_of(arguments[2])
            if kind == READ and path not in noted:
                return
            place, by_logging = _caller(sys._getframe(1))
            if place and (kind, place) not in noted.setdefault(path, set()):
                access = Access(os.path.realpath(path), kind, place, by_logging, _state(path))
                os.write(journal, b"\n" + json.dumps(access).encode())
                noted[path].add((kind, place))

    sys.addaudithook(hook)


def _kind_of(flags: int) -> str:
    if not flags & (os.O_WRONLY | os.O_RDWR):
        return READ
    if flags & (os.O_TRUNC | os.O_EXCL):
        return REPLACE
    return APPEND if flags & os.O_APPEND else UPDATE


def _caller(frame: FrameType | None) -> tuple[str, bool]:
    """Return the place in the job's code that led to this frame ("" if none did), and whether the
    call went through `logging`."""
    by_logging = False
    while frame is not None:
        code = frame.f_code
        if code.co_filename.startswith((ENGINE_FOLDER, "<frozen importlib")):
            break
        if is_user_file(code.co_filename):
            name = os.path.basename(code.co_filename)
            return f"{code.co_name} ({name}, line {frame.f_lineno})", by_logging
        by_logging |= frame.f_globals.get("__package__") == "logging"
        frame = frame.f_back
    return "", False


def _state(path: str) -> list[int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return [status.st_size, status.st_mtime_ns]


# --- after a run ---------------------------------------------------------------------------------


def read_side_files(folder: str) -> Writes:
    """Return the files that the job's own code wrote during the run in `folder`, and how much each
    grew. Call it before the next run changes these files."""
    files: dict[str, list[Access]] = {}
    with suppress(FileNotFoundError), open(os.path.join(folder, JOURNAL), "rb") as journal:
        for line in journal:
            with suppress(ValueError):  # a killed worker may have left half a line
                access = Access(*json.loads(line))
                files.setdefault(access.path, []).append(access)
    temporary = {path for path, accesses in files.items() if accesses[0].kind == TEMPORARY}
    temporary.add(os.path.realpath(folder))
    transient = _transient_places(files)
    # If the job reads back one file of a place in its code, all files of that place count as a
    # cache, because a kill may have prevented the other reads.
    caching = {
        accesses[0].place
        for accesses in files.values()
        if accesses[0].kind == REPLACE and any(one.kind == READ for one in accesses)
    }
    writes: Writes = {}
    for path, accesses in files.items():
        is_changed = os.path.isfile(path) and _state(path) != accesses[0].before
        if is_changed and temporary.isdisjoint((path, *map(str, Path(path).parents))):
            written = _written(path, accesses)
            if accesses[0].place in caching:
                written = written._replace(purpose=CACHE)
            for place in sorted({one.place for one in accesses if one.kind != READ} - transient):
                writes.setdefault(place, []).append(written)
    return writes


def _transient_places(files: Mapping[str, list[Access]]) -> set[str]:
    """Return the places in the job's code that write temporary files, meaning that most of their
    files no longer exist.

    A majority decides because a kill may leave a temporary file behind, or may come before an
    ordinary file is created.
    """
    balance: Counter[str] = Counter()
    for path, accesses in files.items():
        for place in {one.place for one in accesses if one.kind != APPEND}:
            balance[place] += 1 if os.path.lexists(path) else -1
    return {place for place, count in balance.items() if count < 0}


def _written(path: str, accesses: list[Access]) -> Written:
    before, kinds = accesses[0].before, {one.kind for one in accesses}
    if UPDATE in kinds:
        kind = UPDATE
    elif REPLACE in kinds:
        kind = REPLACE
    else:
        kind = APPEND
    has_grown = kind != REPLACE or before is None
    lines = _count_lines(path, before[0] if before else 0) if has_grown else 0
    words = re.findall("[a-z]+", os.path.relpath(path).lower())
    purpose = next((_PURPOSES[word] for word in words[::-1] if word in _PURPOSES), "")
    if any(one.by_logging for one in accesses):
        purpose = LOG
    return Written(path, kind, lines, before is None, purpose)


def _count_lines(path: str, start: int) -> int:
    count, block = 0, b"\n"
    with suppress(OSError), open(path, "rb") as file:
        file.seek(start)
        for block in iter(partial(file.read, 1 << 20), b""):
            count += block.count(b"\n")
    return count if block.endswith(b"\n") else count + 1


def describe_side_files(runs: Mapping[str, Writes], allowed: Sequence[str]) -> list[dict[str, Any]]:
    """Return the report's entries on files that the job wrote besides its output, one per place in
    its code and purpose of the file.

    The first of `runs` must be the one without faults. `allowed` has the patterns of
    `--may-repeat`.
    """
    groups: dict[tuple[str, str], dict[str, list[Written]]] = {}
    for name, writes in runs.items():
        for place, files in writes.items():
            for one in files:
                purpose = one.purpose or (ALLOWED if _matches(one.path, allowed) else "")
                groups.setdefault((place, purpose), {run: [] for run in runs})[name].append(one)
    return [_describe(*key, group) for key, group in groups.items()]


def _describe(place: str, purpose: str, runs: dict[str, list[Written]]) -> dict[str, Any]:
    lines = {name: sum(one.lines for one in files) for name, files in runs.items()}
    first, *others = runs
    # An update in place, as of a database, may grow a file once without repeating anything.
    always_grows = all(any(one.lines and not one.is_new for one in runs[name]) for name in others)
    repeated = [
        one
        for name in others
        for one in runs[name]
        if one.lines
        and (one.kind != UPDATE or always_grows)
        and (not one.is_new or lines[name] > lines[first] > 0)
    ]
    files = repeated or [one for files in runs.values() for one in files]
    paths = sorted({one.path.removeprefix(os.path.join(os.getcwd(), "")) for one in files})
    names = paths[0] + (f" and {plural(len(paths) - 1, 'other file')}" if paths[1:] else "")
    if repeated:
        worst = max(others, key=lines.__getitem__)
        text = (
            f"{place} wrote twice to {names}{f' ({purpose})' if purpose else ''}: "
            f"{plural(lines[first], 'line')} in the undisturbed run, "
            f"and {lines[worst]:,} more in {worst}"
        )
    elif any(one.kind != APPEND for one in files):
        text = f"{place} wrote {names}, whose content is not compared"
    else:
        text = f"{place} appended to {names}, but nothing twice"
    return {
        "place": place,
        "paths": paths[:PATHS_SHOWN],
        "lines": lines,
        "written_twice": bool(repeated),
        "harmless": purpose or None,
        "text": text,
    }


def _matches(path: str, patterns: Sequence[str]) -> bool:
    """Return whether a file, or a folder above it, matches one of these paths or globs."""
    return any(
        name == pattern or fnmatchcase(os.path.relpath(name), os.path.relpath(pattern))
        for pattern in map(os.path.realpath, filter(None, patterns))
        for name in (path, *map(str, Path(path).parents))
    )
