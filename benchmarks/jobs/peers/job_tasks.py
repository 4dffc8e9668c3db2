"""Map and reduce tasks around the functions of `job_functions.py`, as one writes them by hand.

They keep everything in memory, and have no checksums, no retries and no syncs. The garbage
collector is off, since it would scan millions of lists again and again and find no cycle.
"""

import gc
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from job_functions import JOBS

Groups = dict[str, list[Any]]
Document = tuple[str, Iterable[str]]
"""The name of a file, and its lines."""


def read_documents(paths: Iterable[str]) -> Iterator[Document]:
    for path in paths:
        with open(path, encoding="utf-8", newline="\n") as lines:
            yield os.path.basename(path), lines


def shares(paths: Sequence[str], count: int) -> list[Sequence[str]]:
    """Divide files, which have about the same size, among `count` map tasks."""
    return [paths[number::count] for number in range(count)]


def map_and_combine(job: str, documents: Iterable[Document]) -> Iterator[tuple[str, list[Any]]]:
    """Yield each key of the documents with its combined values."""
    gc.disable()
    map_line, combine, _ = JOBS[job]
    groups: Groups = defaultdict(list)
    for document, lines in documents:
        for line in lines:
            for key, value in map_line(document, line):
                groups[key].append(value)
    for key, values in groups.items():
        yield key, [value for _, value in combine(key, values)] if len(values) > 1 else values


def map_task(
    job: str, paths: Iterable[str], partitions: int, hash_key: Callable[[str], int]
) -> list[Groups]:
    """Map and combine the files, and return for each partition a dict of its keys and their
    values."""
    pieces: list[Groups] = [{} for _ in range(partitions)]
    for key, values in map_and_combine(job, read_documents(paths)):
        pieces[hash_key(key) % partitions][key] = values
    return pieces


def reduce_task(job: str, pieces: Iterable[Groups], path: str) -> None:
    """Write the output of one partition, sorted by key."""
    gc.disable()
    groups, *others = pieces
    for piece in others:
        for key, values in piece.items():
            if (known := groups.setdefault(key, values)) is not values:
                known += values
    reduce = JOBS[job].reduce
    with open(path, "w", encoding="utf-8") as out:
        for key in sorted(groups):
            for name, value in reduce(key, groups[key]):
                out.write(f"{name} {value}\n")


def reduce_to_lines(job: str, groups: Iterable[tuple[str, Iterable[Any]]]) -> Iterator[str]:
    """Yield the output lines of groups, without line ends."""
    reduce = JOBS[job].reduce
    for key, values in groups:
        for name, value in reduce(key, values):
            yield f"{name} {value}"
