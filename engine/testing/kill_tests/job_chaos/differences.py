"""Compares the results of two runs: the bytes of their files, and their counters."""

from __future__ import annotations

import os
from hashlib import file_digest
from itertools import zip_longest
from typing import Any

from engine.mapreduce.outputs.output_committer import listed_outputs, read_manifest
from engine.mapreduce.outputs.output_formats import format_of_manifest
from engine.mapreduce.outputs.output_reader import read_records
from engine.record import Record
from engine.testing.kill_tests.job_chaos.call_trace import Call, digest_of, shorten
from engine.testing.kill_tests.job_chaos.job_run import JobRun

_TOTALS = ("records", "skipped")
"""Names of the engine's own totals in a manifest that must be equal in all runs, like the job's
counters."""


class RunResult(Record):
    """The outcome of one run of a job, in the form in which runs are compared: hashes of the output
    files, and counters."""

    files: dict[str, str]
    """SHA-256 of each output file."""
    counters: dict[str, int]
    has_failed: bool = False


def result_of(run: JobRun) -> RunResult:
    """Return the result of a run that has ended."""
    if run.error is not None or (manifest := read_manifest(run.request.out)) is None:
        return RunResult({}, {}, True)
    files = {}
    for entry in manifest["files"]:
        with open(os.path.join(run.request.out, entry["name"]), "rb") as file:
            files[entry["name"]] = file_digest(file, "sha256").hexdigest()
    totals = {f"({name})": manifest[name] for name in _TOTALS}
    return RunResult(files, totals | manifest.get("counters", {}))


def first_difference(first: JobRun, second: JobRun, calls: list[Call]) -> dict[str, Any]:
    """Return where the result of `second` first differs from that of `first`, which succeeded.

    `calls` are entries from the job's traces. They are used to find the key that produced a line of
    text output.
    """
    found = dict.fromkeys(("file", "row", "key", "counter", "expected", "found", "error"))
    expected, other = result_of(first), result_of(second)
    if other.has_failed:
        return found | {"error": str(second.error or "It has left no manifest.")}
    for name in {**expected.files, **other.files}:
        if expected.files.get(name) != other.files.get(name):
            return found | {"file": name} | _first_row(first, second, name, calls)
    for name in {**expected.counters, **other.counters}:
        if (values := (expected.counters.get(name), other.counters.get(name)))[0] != values[1]:
            return found | {"counter": name, "expected": values[0], "found": values[1]}
    raise AssertionError("the results are equal")


def _first_row(first: JobRun, second: JobRun, name: str, calls: list[Call]) -> dict[str, Any]:
    """Return the number, key and both versions of the first row in which two runs' output files
    differ. Return {} if the rows are equal and only the bytes differ."""
    rows = zip_longest(_rows(first.request.out, name), _rows(second.request.out, name))
    for number, pair in enumerate(rows, 1):
        texts = [None if row is None else _printable(row) for row in pair]
        if texts[0] != texts[1]:
            # Files are sorted, so of two different keys the smaller one is missing in a file.
            keys = [_key_of(row, calls) for row in pair if row is not None]
            expected, other = _cut_alike(*texts)
            return {"row": number, "key": min(keys), "expected": expected, "found": other}
    return {}


def _rows(out: str, name: str) -> Any:
    manifest = read_manifest(out) or {}
    if name in listed_outputs(manifest):
        with open(os.path.join(out, name), "rb") as file:
            yield from read_records(format_of_manifest(manifest), file)


def _printable(row: Any) -> str:
    return row if isinstance(row, str) and row.isprintable() else repr(row)


def _cut_alike(*texts: str | None) -> list[str | None]:
    """Shorten two texts for display, keeping the place at which they differ."""
    columns = zip_longest(*(text or "" for text in texts))
    start = max(0, next((at for at, (a, b) in enumerate(columns) if a != b), 0) - 40)
    ellipsis = "…" if start else ""
    return [shorten(ellipsis + text[start:]) if text else text for text in texts]


def _key_of(row: Any, calls: list[Call]) -> str:
    """Return the `repr` of the key of an output row. For a line of text that is not in the trace,
    the first word is taken as its key."""
    if isinstance(row, str):
        digest = digest_of(row)
        keys = (call.subject for call in calls if call.method == "line" and call.result == digest)
        return next(keys, None) or shorten(repr(next(iter(row.split(maxsplit=1)), "")))
    return shorten(repr(next(iter(row.values() if isinstance(row, dict) else row), None)))
