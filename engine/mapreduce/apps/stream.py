"""Streaming: shell commands as map and reduce, which exchange lines of `key TAB value`.

`engine.mapreduce.execution.stream_executor` runs the commands. The methods here convert between
their lines and pairs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from engine.mapreduce.job import Job, Pair


class Stream(Job):
    """Runs the commands in its options; an empty one passes lines through.

    A subclass has the command of its combiner in the attribute `combine`, since it may have an
    option of that name for a purpose of its own.
    """

    options: ClassVar[dict[str, str]] = {"map": "", "combine": "", "reduce": ""}
    combine: Any

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        if cls.options is Stream.options:
            cls.options = {"map": "", "reduce": ""}

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        command = self.settings["combine"] if type(self) is Stream else self.combine
        if isinstance(command, str):
            vars(self).update(_engine_combiner=command, combine=None)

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


def combine_command(job: Job) -> str:
    """Return the command of a streaming job's combiner, or ""."""
    return str(vars(job).get("_engine_combiner", ""))


def split_line(line: str) -> Pair:
    """Return the text before the first tab and the text after it, which is None without a tab."""
    key, tab, value = line.partition("\t")
    return key, value if tab else None
