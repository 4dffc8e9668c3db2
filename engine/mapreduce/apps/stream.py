"""Streaming: shell commands as map and reduce, which exchange lines of `key TAB value`.

`engine.mapreduce.execution.stream_executor` runs the commands. The methods here convert between
their lines and pairs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from engine.mapreduce.job import Job, Pair


class Stream(Job):
    """Runs the commands in the options `map` and `reduce`; an empty one passes lines through."""

    options: ClassVar[dict[str, str]] = {"map": "", "reduce": ""}

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield the pair of a line that the map command has printed."""
        yield split_line(record)

    def reduce(self, key: str, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield the pairs for the reduce command."""
        for value in values:
            yield key, value

    def line(self, key: Any, value: Any) -> str:
        """Return the line of a pair."""
        return f"{key}" if value is None else f"{key}\t{value}"


def split_line(line: str) -> Pair:
    """Return the text before the first tab and the text after it, which is None without a tab."""
    key, tab, value = line.partition("\t")
    return key, value if tab else None
