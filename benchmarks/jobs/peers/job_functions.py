"""The map, combine and reduce functions that all competitors of `python_jobs.py` call.

This module does not import engine, which the interpreter of the peers may not have.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

Pair = tuple[str, Any]

find_words = re.compile(r"[^\W\d_]+").findall


def index_map(document: str, line: str) -> Iterator[Pair]:
    for word in set(find_words(line)):
        yield word, document


def index_combine(word: str, documents: Iterable[str]) -> Iterator[Pair]:
    for document in set(documents):
        yield word, document


def index_reduce(word: str, documents: Iterable[str]) -> Iterator[Pair]:
    names = sorted(set(documents))
    yield word, f"{len(names)} {','.join(names)}"


def trigram_map(document: str, line: str) -> Iterator[Pair]:
    words = find_words(line.lower())
    for start in range(len(words) - 2):
        yield " ".join(words[start : start + 3]), 1


def add_counts(trigram: str, counts: Iterable[int]) -> Iterator[Pair]:
    yield trigram, sum(counts)


class Functions(NamedTuple):
    """The functions of one job."""

    map: Callable[[str, str], Iterator[Pair]]
    combine: Callable[[str, Iterable[Any]], Iterator[Pair]]
    reduce: Callable[[str, Iterable[Any]], Iterator[Pair]]


JOBS = {
    "index": Functions(index_map, index_combine, index_reduce),
    "ngrams": Functions(trigram_map, add_counts, add_counts),
}
