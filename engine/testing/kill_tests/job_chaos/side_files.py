"""Detects whether repeated tasks write twice to side files: files that a job's own code writes
besides its output.

The journal of `accesses` has the size of such a file before it was opened. After the run, the added
lines are counted per place in the job's code, since the names of the files may differ between runs.

The job *wrote twice* in any of these cases:

* a run under faults appended to an existing file;
* a run under faults changed the content of an existing file in place, as in a database;
* a run under faults left more lines in new files than the undisturbed run.

A file is a harmless cache if it gets each entry once, or if the job creates it and reads it again.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from engine.mapreduce.units import plural
from engine.record import Record
from engine.testing.kill_tests.job_chaos.accesses import (
    APPEND,
    CONNECT,
    READ,
    REPLACE,
    START,
    TEMPORARY,
    UPDATE,
    Access,
    file_state,
)
from engine.testing.kill_tests.job_chaos.file_contents import SQLITE_LOGS, Content, content_of

LOG, CACHE, ALLOWED = "a log", "a cache", "allowed by --may-repeat"
"""Reasons why repeated writes are harmless."""
_PURPOSES = dict.fromkeys(("log", "logs", "logfile", "debug", "progress", "trace"), LOG) | {
    "cache": CACHE
}
"""Words in a path that mark the file as a log or a cache, to which repeated writes are harmless."""
_COMPANIONS = (*SQLITE_LOGS, "-shm", "-lock")
"""Endings of the files that SQLite and LMDB keep beside a database. Even a reader changes some."""
PATHS_SHOWN = 3


class Written(Record):
    """What one line of the job's code wrote to one file during one run."""

    path: str
    kind: str
    lines: int
    """Lines or rows that the file has gained; 0 if an existing file was replaced."""
    is_new: bool
    purpose: str
    is_altered: bool = False
    """True if the file was updated in place, and its content is not what an earlier run left."""


Writes = dict[str, list[Written]]
"""The files that a job's own code wrote in one run, by the place in the code that wrote them."""


def read_side_files(
    journal: Sequence[Access], folder: str, contents: dict[str, Content | None]
) -> Writes:
    """Return the files that the job wrote during the run in `folder`, and how much each grew. Call
    it before the next run changes these files.

    `contents` has what earlier runs left in the files that they updated in place, and is updated.
    """
    files = _by_file(journal)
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
        if not os.path.isfile(path) or temporary & {path, *map(str, Path(path).parents)}:
            continue
        state = file_state(path) or []
        is_changed, has_log = state != accesses[0].before, bool(state[2:])
        written = _written(path, accesses) if is_changed else None
        # A later reader may move the log of a database into it, which changes no row.
        if has_log or (written and (written.kind == UPDATE or path in contents)):
            before, contents[path] = contents.get(path), content_of(path, folder)
            written = written and _compared(written, before, contents[path])
        if written is None:
            continue
        if accesses[0].kind == REPLACE and accesses[0].place in caching:
            written = written._replace(purpose=CACHE)
        places = {one.place for one in accesses if one.kind != READ}
        for place in sorted(places - transient if written.is_new else places):
            writes.setdefault(place, []).append(written)
    return writes


def _by_file(journal: Sequence[Access]) -> dict[str, list[Access]]:
    """Return the accesses to each file, without the kernel's reports of those of Python code."""
    known = {(one.path, one.kind) for one in journal if not one.is_native}
    files: dict[str, list[Access]] = {}
    for one in journal:
        is_copy = one.is_native and (one.path, one.kind) in known
        if one.kind not in (CONNECT, START) and not is_copy:
            files.setdefault(one.path, []).append(one)

    def is_companion(path: str) -> bool:
        if path.endswith(_COMPANIONS):
            return path.rpartition("-")[0] in files
        return path.endswith("/lock.mdb")

    return {path: accesses for path, accesses in files.items() if not is_companion(path)}


def _compared(written: Written, before: Content | None, after: Content | None) -> Written:
    if after and after.rows is not None:
        known = 0 if written.is_new else before and before.rows
        written = written._replace(lines=0 if known is None else max(0, after.rows - known))
    is_updated = written.kind == UPDATE and (before is not None or not written.is_new)
    return written._replace(is_altered=is_updated and (after is None or after != before))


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
                purpose = one.purpose or (ALLOWED if matches(one.path, allowed) else "")
                groups.setdefault((place, purpose), {run: [] for run in runs})[name].append(one)
    return [_describe(*key, group) for key, group in groups.items()]


def _describe(place: str, purpose: str, runs: dict[str, list[Written]]) -> dict[str, Any]:
    lines = {name: sum(one.lines for one in files) for name, files in runs.items()}
    first, *others = runs
    repeated = [
        one
        for name in others
        for one in runs[name]
        if one.is_altered
        or (one.lines and one.is_new and lines[name] > lines[first] > 0)
        or (one.lines and not one.is_new and one.kind != UPDATE)
    ]
    files = repeated or [one for files in runs.values() for one in files]
    paths = sorted({one.path.removeprefix(os.path.join(os.getcwd(), "")) for one in files})
    names = paths[0] + (f" and {plural(len(paths) - 1, 'other file')}" if paths[1:] else "")
    remark = f" ({purpose})" if purpose else ""
    if any(one.is_altered for one in repeated):
        run = next(name for name in others if any(one.is_altered for one in runs[name]))
        text = f"{place} changed {names}{remark} again in {run}, which only repeats earlier work"
    elif repeated:
        worst = max(others, key=lines.__getitem__)
        text = (
            f"{place} wrote twice to {names}{remark}: "
            f"{plural(lines[first], 'line')} in the undisturbed run, "
            f"and {lines[worst]:,} more in {worst}"
        )
    elif all(one.kind == UPDATE for one in files):
        text = f"{place} updated {names}, but nothing twice"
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


def matches(path: str, patterns: Sequence[str]) -> bool:
    """Return whether a file, or a folder above it, matches one of these paths or globs."""
    return any(
        name == pattern or fnmatchcase(os.path.relpath(name), os.path.relpath(pattern))
        for pattern in map(os.path.realpath, filter(None, patterns))
        for name in (path, *map(str, Path(path).parents))
    )
