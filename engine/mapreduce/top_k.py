"""The k largest counts of a finished job, read from its output files.

In a text output, the count is what follows the last space of a line. In other formats, it is the
last column of a row or the value of a pair. The rest is the key. The memory used depends on k, not
on the size of the output.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from engine.errors import JobFailed, NotFoundError
from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.outputs.output_committer import OUTPUT_PREFIX, read_manifest
from engine.mapreduce.outputs.output_formats import OutputFormat, format_of_manifest
from engine.static_typing import Any

Files = Iterable[tuple[str, Iterable[Any]]]
"""The path of each file with its records."""


def top_k(out: str, k: int) -> list[tuple[str, int]]:
    """Return the `k` keys with the largest values, largest first, ties in the order of their bytes.

    Raises JobFailed if a value is not an integer.
    """
    from heapq import nsmallest

    manifest, files = _open_output(out)
    if format_of_manifest(manifest).name == "text":
        best = nsmallest(k, _candidates(files, k))
    else:
        best = nsmallest(k, _counts(files))
    return [(key.decode("utf-8", "replace"), -value) for value, key in best]


def _open_output(out: str) -> tuple[dict[str, Any], Files]:
    """Return the manifest of an output, and the path and the records of each of its files. The
    records of a text file are its lines, as bytes with their line ends."""
    files: Files
    if is_url(out):
        from engine.mapreduce.sinks.staging import open_sink

        sink = open_sink(out)
        manifest, files = sink.inspect().manifest or {}, sink.read_files()
    else:
        manifest = read_manifest(out) or {}
        if format_of_manifest(manifest) == OutputFormat():
            return manifest, _plain_files(out, manifest)
        from engine.mapreduce.outputs.output_reader import read_files

        files = read_files(out)
    if format_of_manifest(manifest).name == "text":
        files = (
            (path, (f"{line}\n".encode("utf-8", "surrogateescape") for line in lines))
            for path, lines in files
        )
    return manifest, files


def _plain_files(out: str, manifest: dict[str, Any]) -> Files:
    try:
        names = [entry["name"] for entry in manifest.get("files", ())] or sorted(os.listdir(out))
    except OSError as error:
        raise NotFoundError(f"{out}: cannot be listed ({error.strerror}).") from error
    for name in names:
        if name.startswith(OUTPUT_PREFIX):
            with open(path := os.path.join(out, name), "rb") as lines:
                yield path, lines


def _candidates(files: Files, k: int) -> Iterator[tuple[int, bytes]]:
    """Yield (-count, key) for each line `key count` that can still be among the `k` largest.

    Most lines are below the k-th largest count so far, and need only one comparison. That is three
    times as fast as passing all of them to a heap.
    """
    from heapq import heappush, heappushpop

    values: list[int] = []
    floor: int | None = None
    for path, lines in files:
        for number, line in enumerate(lines, 1):
            key, _, text = line.rpartition(b" ")
            try:
                value = int(text)
            except ValueError:
                shown = text[:40].decode("utf-8", "replace").rstrip("\n")
                raise _not_a_count(f"{path}: line {number}", shown) from None
            if floor is not None and value < floor:
                continue
            yield -value, key
            if len(values) < k:
                heappush(values, value)
            else:
                heappushpop(values, value)
            if len(values) == k:
                floor = values[0]


def _counts(files: Files) -> Iterator[tuple[int, bytes]]:
    """Yield (-value, key) of all records of an output that is not text."""
    from engine.mapreduce.outputs.output_rows import cell_text

    for path, records in files:
        for number, record in enumerate(records, 1):
            *keys, value = (record.values() or (None,)) if isinstance(record, dict) else record
            try:
                count = int(value if isinstance(value, bytes) else cell_text(value))
            except ValueError:
                raise _not_a_count(f"{path}: record {number}", value) from None
            parts = [
                key if isinstance(key, bytes) else cell_text(key).encode("utf-8", "replace")
                for key in keys
            ]
            yield -count, b" ".join(parts)


def _not_a_count(place: str, value: Any) -> JobFailed:
    return JobFailed(
        f"{place} ends in {value!r:.60}, not in an integer, so there is no top list; "
        "the output itself is complete."
    )
