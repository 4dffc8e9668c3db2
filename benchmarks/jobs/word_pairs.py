"""The plain Python job of `faults.py`: counts pairs of neighboring words."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

from engine.mapreduce import Job


class WordPairs(Job):
    def map(self, document: str, record: str) -> Iterator[tuple[str, int]]:
        for first, second in pairwise(record.lower().split()):
            yield f"{first} {second}", 1

    def reduce(self, key: str, values: Iterable[int]) -> Iterator[tuple[str, int]]:
        yield key, sum(values)
