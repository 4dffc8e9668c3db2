"""The k largest counts of a finished job, read from its output files.

A count is the text after the last space of a line, the last column of a row, or the value of a
pair; the rest is its key. The memory used depends on k, not on the size of the output.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from engine.errors import JobFailed, NotFoundError
from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.outputs.output_committer import OUTPUT_PREFIX, read_manifest
from engine.static_typing import Any


def top_k(out: str, k: int) -> list[tuple[str, int]]:
    """Return the `k` keys with the largest values, largest first, ties in the order of their bytes.

    Raises JobFailed if a value is not an integer.
    """
    from heapq import nsmallest

    is_plain = not is_url(out) and "output" not in (read_manifest(out) or {})
    best = nsmallest(k, _candidates(out, k) if is_plain else _counts(out))
    return [(key.decode("utf-8", "replace"), -value) for value, key in best]


def _candidates(out: str, k: int) -> Iterator[tuple[int, bytes]]:
    """Yield (-value, key) of all plain lines that can still be among the `k` largest.

    `floor` is the k-th largest value so far. Most lines are below it and need only one comparison,
    which is three times as fast as passing all of them to the heap.
    """
    from heapq import heappush, heappushpop

    values: list[int] = []
    floor: int | None = None
    for path in _output_paths(out):
        with open(path, "rb") as lines:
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


def _counts(out: str) -> Iterator[tuple[int, bytes]]:
    """Yield (-value, key) of all records of an output in any format."""
    from engine.mapreduce.outputs.output_reader import read_files
    from engine.mapreduce.outputs.output_rows import cell_text
    from engine.mapreduce.sinks.staging import open_sink

    for path, records in open_sink(out).read_files() if is_url(out) else read_files(out):
        for number, record in enumerate(records, 1):
            *keys, value = _cells(record)
            try:
                count = int(value if isinstance(value, bytes) else cell_text(value))
            except ValueError:
                raise _not_a_count(f"{path}: record {number}", value) from None
            parts = [
                key if isinstance(key, bytes) else cell_text(key).encode("utf-8", "replace")
                for key in keys
            ]
            yield -count, b" ".join(parts)


def _cells(record: Any) -> tuple[Any, ...]:
    if isinstance(record, str):
        return record.rpartition(" ")[::2]
    return (tuple(record.values()) or (None,)) if isinstance(record, dict) else tuple(record)


def _not_a_count(place: str, value: Any) -> JobFailed:
    return JobFailed(
        f"{place} ends in {value!r:.60}, not in an integer, so there is no top list; "
        "the output itself is complete."
    )


def _output_paths(out: str) -> list[str]:
    try:
        names = os.listdir(out)
    except OSError as error:
        raise NotFoundError(f"{out}: cannot be listed ({error.strerror}).") from error
    return [os.path.join(out, name) for name in sorted(names) if name.startswith(OUTPUT_PREFIX)]
