"""Streaming: shell commands as map and reduce, which exchange lines of `key TAB value`.

`engine.mapreduce.execution.stream_executor` runs the commands. The methods here convert between
their lines and pairs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from engine.mapreduce.job import Job, Pair


class Stream(Job):
    """The built-in job `stream`, which runs commands in `/bin/sh` as Hadoop Streaming does.

    Its options `map`, `combine` and `reduce` are the commands. If one is left out, that stage
    passes its lines through unchanged.

    * `map` reads some lines of one file, and prints `key TAB value` lines; a line without a tab is
      a key. It must treat each line by itself, since splits depend on the number of workers. Unlike
      in Hadoop, one task may run it several times, such as once for each small file.
    * `combine` reads the output of one map command sorted by key, in parts if that exceeds the
      memory, and prints lines of the same kind.
    * `reduce` reads the lines of one partition sorted by key, and prints its output file. It is not
      run for an empty partition.

    An exit code other than 0 fails the job, even with `--skip-bad`, and `--record-timeout` limits a
    whole command. `reporter:counter:NAME,AMOUNT` on stderr adds to a counter.

    Commands get these environment variables, and those of Hadoop 1, such as `map_input_file`:

    * map and combine: `ENGINE_INPUT_PATH`, `ENGINE_INPUT_NAME`, `mapreduce_map_input_file` (a path
      without `file:`), `mapreduce_map_input_start` and `mapreduce_map_input_length`
    * reduce: `ENGINE_PARTITION`
    * all: `mapreduce_job_id`, `mapreduce_job_reduces`, `mapreduce_task_id`, `mapreduce_task_ismap`
      and `mapreduce_task_partition`

    A subclass can have `map` and `reduce` in its `options`. Its combiner is the attribute `combine
    = "COMMAND"`, since it may have an option of that name for a purpose of its own. With
    `shipped_files`, the commands run in the folder of its file.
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
        """Split a line that the map command has printed at its first tab, and yield it as (key,
        value)."""
        yield split_line(record)

    def reduce(self, key: str, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield each value with its key unchanged. These pairs become the input lines of the reduce
        command."""
        for value in values:
            yield key, value

    def line(self, key: Any, value: Any) -> str:
        """Return `key TAB value`, or only the key if the value is None."""
        return f"{key}" if value is None else f"{key}\t{value}"


def combine_command(job: Job) -> str:
    """Return the shell command that a `Stream` job has as its combiner, or ""."""
    return str(vars(job).get("_engine_combiner", ""))


def commands_of(job: Job) -> list[str]:
    """Return all shell commands of a `Stream` job."""
    commands = job.settings.get("map"), combine_command(job), job.settings.get("reduce")
    return [str(command) for command in commands if command]


def split_line(line: str) -> Pair:
    """Return the text before the first tab and the text after it, which is None without a tab."""
    key, tab, value = line.partition("\t")
    return key, value if tab else None
