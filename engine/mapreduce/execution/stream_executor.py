"""Executor of streaming jobs: runs a shell command for each block and for each partition.

A command reads its lines from a temporary file, so no pipe can fill up in both directions. It runs
in a process group that is killed when its task ends, also if the worker is killed.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from time import monotonic_ns
from typing import IO, Any

from engine.mapreduce import progress
from engine.mapreduce.apps.stream import combine_command, split_line
from engine.mapreduce.execution.executor import MAP, AttemptFailed, MergedPart
from engine.mapreduce.execution.python_executor import OBJECT_BYTES, PythonExecutor
from engine.mapreduce.execution.row_writer import RowWriter
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.records.record_formats import WHOLE_TEXTS
from engine.mapreduce.job import Job, shipped_folder
from engine.mapreduce.messages import JobConfig, Map, Reduce
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.scheduling.failure_tracker import describe_exit
from engine.storage.external_merge import open_temp_file
from engine.storage.sorted_runs import SegmentRange
from engine.terminal import print_data

SHELL = "/bin/sh"
BATCH_BYTES = 1 << 20
"""Bytes of a command's output that are read and processed at a time."""
ERROR_BYTES = 2000
"""Bytes from the end of a failed command's stderr that are shown to the user."""
_WATCHDOG = "read -r _; kill -9 0"
"""Shell script that kills its own process group when its stdin is closed. The worker holds that
pipe open, so a command cannot outlive its worker."""
_counter_line = re.compile(rb"reporter:counter:(.+),(-?\d+)\s*")
"""A line on stderr that adds to a counter, as in Hadoop Streaming."""
_OLD_VARIABLES = {
    "mapreduce_map_input_file": "map_input_file",
    "mapreduce_map_input_start": "map_input_start",
    "mapreduce_map_input_length": "map_input_length",
    "mapreduce_job_id": "mapred_job_id",
    "mapreduce_job_reduces": "mapred_reduce_tasks",
    "mapreduce_task_id": "mapred_tip_id",
    "mapreduce_task_ismap": "mapred_task_is_map",
    "mapreduce_task_partition": "mapred_task_partition",
}
"""Variables of Hadoop Streaming, and their names in Hadoop 1, which many scripts still read."""


class StreamExecutor(PythonExecutor):
    """Executor of `engine.mapreduce.apps.stream.Stream` and its subclasses."""

    stages: Mapping[str, str] = {"_map_records": MAP}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._combiner = combine_command(job)
        self.counted_commands = {"map", "combine", "reduce"}
        """The commands whose `reporter:counter:` lines are added to the job's counters. `engine mr
        chaos` removes "combine" from this set."""

    def _map_records(
        self, task: Map, block: Block, records: list[Any], start: int, end: int
    ) -> None:
        _refuse_skip("map", task.skip)
        if start >= end:
            return
        lines = [self._line_of(record) for record in records[start:end]]
        path, name, display_name = block.document[:3]
        subject = f"{path}, bytes {block.offset} to {block.offset + block.size}"
        variables = self._task_variables(task.task, is_map=True) | {
            "ENGINE_INPUT_PATH": path,
            "ENGINE_INPUT_NAME": display_name or name,
            "mapreduce_map_input_file": path,
            "mapreduce_map_input_start": str(block.offset),
            "mapreduce_map_input_length": str(block.size),
        }
        with ExitStack() as stack:
            batches: Iterable[list[str]] = [lines]
            if self.job.settings.get("map"):
                text = "\n".join(lines) + ("" if self.job.records in WHOLE_TEXTS else "\n")
                batches = stack.enter_context(closing(self._pipe("map", text, subject, variables)))
            if self._combiner:
                batches = stack.enter_context(closing(self._combined(batches, subject, variables)))
            for batch in batches:
                self._feed(self.job.map, "", batch)

    def _combined(
        self, batches: Iterable[list[str]], subject: str, variables: dict[str, str]
    ) -> Generator[list[str]]:
        """Yield the lines that the combine command prints for the map output of one block."""
        self._table.reserve(memory := self.config.memory // 2)
        for text in _sorted_texts(batches, memory):
            yield from self._pipe("combine", text, subject, variables)

    def _task_variables(self, number: int, *, is_map: bool) -> dict[str, str]:
        job = f"{self.config.job}_0001"
        return {
            "mapreduce_job_id": f"job_{job}",
            "mapreduce_job_reduces": str(self.config.partitions),
            "mapreduce_task_id": f"task_{job}_{'m' if is_map else 'r'}_{number:06}",
            "mapreduce_task_ismap": str(is_map).lower(),
            "mapreduce_task_partition": str(number),
        }

    def _line_of(self, record: Any) -> str:
        if isinstance(record, str):
            return record
        if isinstance(record, tuple):
            return self.job.line(*record)
        raise AttemptFailed("user", 'commands read text; use records = "lines", "files" or "pairs"')

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        _refuse_skip("reduce", task.skip)
        if not self.job.settings.get("reduce"):
            return super()._merge_partition(segments, out, task)
        writer, row = RowWriter(out), self.output_format.row_function(self.job)
        subject = f"partition {task.partition}"
        variables = self._task_variables(task.partition, is_map=False)
        variables["ENGINE_PARTITION"] = str(task.partition)
        with self._temporary_file() as source:
            keys = self._write_partition(segments, source.fileno(), task, OutputFormat())[0]
            if keys:
                with closing(self._run_command("reduce", source, subject, variables)) as batches:
                    for batch in batches:
                        writer.rows += [row(*split_line(line)) for line in batch]
                        writer.flush()
        return keys, writer.lines, writer.size, writer.digest

    def _temporary_file(self) -> IO[bytes]:
        return open(open_temp_file(self.config.scratch), "r+b")

    def _pipe(
        self, method: str, text: str, subject: str, variables: dict[str, str]
    ) -> Generator[list[str]]:
        with self._temporary_file() as source:
            source.write(text.encode())
            yield from self._run_command(method, source, subject, variables)

    def _run_command(
        self, method: str, source: IO[bytes], subject: str, variables: dict[str, str]
    ) -> Generator[list[str]]:
        """Yield the lines that a command prints, in batches. Raises AttemptFailed if it fails."""
        from subprocess import PIPE, Popen

        command = self._combiner if method == "combine" else self.job.settings[method]
        old = {old: variables[new] for new, old in _OLD_VARIABLES.items() if new in variables}
        source.seek(0)
        # The whole command counts as the first record, to which --record-timeout applies.
        if not (record := self.page[progress.RECORD]):  # else the map command still runs
            self.page[progress.RECORD_STARTED_AT] = monotonic_ns()
            self.page[progress.RECORD] = 1
        with ExitStack() as stack:
            errors = stack.enter_context(self._temporary_file())
            watchdog = stack.enter_context(
                Popen([SHELL, "-c", _WATCHDOG], stdin=PIPE, process_group=0)
            )
            process = Popen(
                [SHELL, "-c", command],
                stdin=source,
                stdout=PIPE,
                stderr=errors,
                cwd=shipped_folder(type(self.job)) if self.job.shipped_files else None,
                env=os.environ | variables | old,
                process_group=watchdog.pid,
            )
            assert process.stdout is not None
            assert watchdog.stdin is not None
            stack.enter_context(process)
            stack.callback(watchdog.stdin.close)
            while data := process.stdout.read(BATCH_BYTES):
                data += b"" if data.endswith(b"\n") else process.stdout.readline()
                yield data.decode("utf-8", "replace").removesuffix("\n").split("\n")
            if code := process.wait():
                raise _command_failed(method, command, subject, code, errors)
            self._forward_errors(method, errors)
        self.page[progress.RECORD] = record

    def _forward_errors(self, method: str, errors: IO[bytes]) -> None:
        """Print what a command has written to stderr, except for the lines of counters."""
        errors.seek(0)
        for line in errors:
            if found := _counter_line.fullmatch(line):
                if method in self.counted_commands:
                    self.job.increment(found[1].decode("utf-8", "replace"), int(found[2]))
            elif not line.startswith(b"reporter:status:"):
                print_data(line.decode("utf-8", "replace"), end="", stderr=True)


def _sorted_texts(batches: Iterable[list[str]], memory: int) -> Iterator[str]:
    """Sort lines by their key for the combine command, and yield them as texts that each fit into
    `memory`. Lines with equal keys keep their order."""
    groups: defaultdict[str, list[str]] = defaultdict(list)
    size = 0

    def take_text() -> str:
        return "".join("\n".join(groups.pop(key)) + "\n" for key in sorted(groups))

    for batch in batches:
        for line in batch:
            groups[line.partition("\t")[0]].append(line)
        size += 2 * sum(map(len, batch)) + OBJECT_BYTES * len(batch)
        if size + 3 * OBJECT_BYTES * len(groups) >= memory:
            size = 0
            yield take_text()
    if groups:
        yield take_text()


def _refuse_skip(method: str, skip: tuple[int, ...]) -> None:
    """Raise AttemptFailed if `skip`, the records that the coordinator wants skipped after a
    timeout, is not empty.

    `--record-timeout` limits a whole shell command, so it is not known which line was slow, and
    `--skip-bad` cannot leave it out.
    """
    if skip:
        text = f"the {method} command took longer than --record-timeout"
        raise AttemptFailed(
            "user", f"{text}, and --skip-bad cannot skip a command; raise the limit"
        )


def _command_failed(
    method: str, command: str, subject: str, code: int, errors: IO[bytes]
) -> AttemptFailed:
    errors.seek(max(0, errors.seek(0, os.SEEK_END) - ERROR_BYTES))
    detail = errors.read().decode("utf-8", "replace")
    advice = "see its messages above" if detail else "it wrote no message"
    if code == 1 and not detail:
        advice = "if that only means no match, as for grep, append `|| true`"
    text = f"the {method} command `{command}` ended with {describe_exit(code)} for {subject}"
    return AttemptFailed("user", f"{text}; {advice}", 0, detail)
