"""Workloads of the kernels that group, sort and reduce."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import starmap
from typing import Any

from engine.kernels import record_sort, row_groups, shuffle
from engine.mapreduce.aggregations import Max, Mean, Sum
from kernels.common import (
    MEMORY,
    MERGE,
    Run,
    descriptor,
    output,
    repeat,
    sections,
    text,
    text_file,
    text_words,
    workload,
)

PAIRS: dict[str, tuple[str, int, Callable[[int, str], Any]]] = {
    "text": ("text", 25_000, lambda i, word: (word, 1)),
    "integer": ("integer", 40_000, lambda i, word: (i * 7919 % 5003, i / 10)),
    "tuple": ("tuple", 8000, lambda i, word: ((word, i % 3), (i, word))),
    "any": ("any", 8000, lambda i, word: (word, {"id": i, "name": word})),
    "few": ("any", 20_000, lambda i, word: ((word[0], i % 3), i)),
}
"""The kinds of key/value pairs in the workloads. Each has the name of its codec, the number of
pairs, and a function that makes a pair from an index and a word."""


@cache
def records(kind: str) -> list[list[Any]]:
    _, count, make = PAIRS[kind]
    pairs = list(starmap(make, enumerate(text_words()[:count])))
    return [pairs[first : first + 10] for first in range(0, count, 10)]


def emit(_document: str, pairs: list[Any]) -> Iterator[Any]:
    yield from pairs


def count_values(key: Any, values: list[Any]) -> Iterator[Any]:
    yield key, len(values)


def filled(kind: str, aggregation: object = None, part: slice = slice(None)) -> shuffle.GroupTable:
    table = shuffle.GroupTable(1, MEMORY, PAIRS[kind][0], aggregation)
    table.feed(emit, "document", records(kind)[part])
    return table


@workload("shuffle.fold_sum", "text", Sum())
@workload("shuffle.fold_mean", "integer", Mean())
@workload("shuffle.fold_max", "integer", Max())
@workload("shuffle.fold_tuple", "few", Sum())
def feed(kind: str, aggregation: object = None) -> Run:
    return lambda: filled(kind, aggregation).keys


@workload("shuffle.write_sums", "text", Sum())
def write(kind: str, aggregation: object = None) -> Run:
    return partial(filled(kind, aggregation).write_section, output(), 0, 1, 0, 0)


@workload("shuffle.combine")
def combine() -> Run:
    table = filled("text")

    def run() -> int:
        table.combine(count_values)
        return table.pairs

    return run


@cache
def spilled(kind: str) -> list[tuple[int, int, int]]:
    return sections(
        kind, lambda fd, i: filled(kind, None, slice(i, None, 4)).write_section(fd, 0, 1, i, 0)
    )


@workload("shuffle.reduce_sums", "text", True)
def reduce(kind: str, is_sum: bool = False) -> Run:
    reader, rows = shuffle.GroupReader(spilled(kind), codec=PAIRS[kind][0], **MERGE), []
    loop = shuffle.ReduceLoop(
        reader, count_values, None, str, rows, rows.clear, None, reader.check, is_sum
    )

    def run() -> Any:
        loop.run()
        return (loop.groups, rows) if loop.groups else None

    return run


for codec in ("text", "integer", "tuple", "any"):
    for phase in (feed, write, reduce):
        workload(f"shuffle.{phase.__name__}_{codec}", codec)(phase)


@workload("shuffle.merge")
def merge() -> Run:
    return repeat(
        3,
        partial(shuffle.merge_to_section, task=0, attempt=0, **MERGE),
        spilled("text"),
        output(),
        0,
    )


@workload("shuffle.map_loop")
def map_loop() -> Run:
    loop, some = shuffle.MapLoop(None, str), records("text")[:200]
    return repeat(5, lambda: loop.take() if loop.feed(emit, "document", some) else None)


@workload(
    "shuffle.json", shuffle.plain_json, lambda i, word: {"id": i, "a": [word, i / 4, None]}, 3
)
@workload("shuffle.sort_key", shuffle.sort_key, lambda i, word: (word, i, i / 4), 8)
@cache
def encode(function: Callable[[Any], Any], make: Callable[[int, str], Any], times: int) -> Run:
    values = list(starmap(make, enumerate(text_words()[:2000])))
    return repeat(times, lambda: b"".join(map(function, values)))


def sort_lines(fd: int, number: int) -> Any:
    table = record_sort.RecordTable(4 << 20)
    table.read(descriptor(text_file()), number * 100_000, len(text()))
    return table.write_section(fd, 0, (), partitions=1, job=1, task=number, attempt=0)


@workload("record_sort.sort")
def sort() -> Run:
    return repeat(2, sort_lines, output(), 0)


@workload("record_sort.merge")
@cache
def merge_lines() -> Run:
    segments = sections("lines", sort_lines)
    return lambda: record_sort.merge_to_output(segments, output(), lines=True, **MERGE)


@workload("row_groups.integer", "integer", "q")
@workload("row_groups.float", "float", "d")
@cache
def fold_rows(kind: str, code: str) -> Run:
    count, initials = len(text_words()), bytes(word.encode()[0] for word in text_words())
    texts = row_groups.Column("text", 4, [None, array("i", range(count + 1)), initials], 0)
    sizes = row_groups.Column("integer", 8, [None, array("q", map(len, text_words()))], 0)
    numbers = row_groups.Column(kind, 8, [None, array(code, range(count))], 0)

    def run() -> Any:
        groups = row_groups.RowGroups(count, count)
        is_divided = groups.divide(texts) and groups.divide(sizes)
        return (groups.sums(numbers), groups.best_rows(numbers, True)) if is_divided else None

    return repeat(2, run)
