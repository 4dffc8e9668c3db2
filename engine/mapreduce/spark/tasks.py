"""Tasks on Spark's executors: engine's own map and reduce, with Arrow rows between them.

A map task commits its splits as one run on the executor's disk, and emits the run's segments as
rows `(slot, part, task, section, chunk, data)`. Spark moves each row to the task of its slot and
sorts by the next four columns, which is the order of the input. The reduce task writes the segments
to its own disk and merges them as a local worker does. So Spark never interprets a key or a value.

The report of a map task is a row too. Spark passes on the rows of exactly one attempt of each task,
so counters are exact however often a task runs, which accumulators do not guarantee.

The other kinds of task have no shuffle. `WRITE` maps and writes one file of a job without `reduce`.
`CUT` and `SAMPLE` read inputs for the planner, and `COLUMNS` and `ALIGN` give all output files the
same columns, so that no data passes through the driver. `CALL` runs a function of engine (see
`calls`).
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

import pyarrow as pa

from engine.errors import ConnectionFailed, EngineError
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.inputs.input_files import is_local
from engine.mapreduce.messages import Committed, JobConfig, Map
from engine.mapreduce.scheduling.failure_tracker import describe_partition
from engine.mapreduce.spark.archive import UnpackedArchive
from engine.mapreduce.spark.messages import (
    FAILED,
    MAP,
    PROBE,
    REDUCE,
    REPORT_COLUMNS,
    SHARED_STORAGE,
    SHUFFLE_COLUMNS,
    WRITE,
    Failure,
    TaskCall,
    TaskReport,
    TaskSettings,
    pack,
    unpack,
)
from engine.mapreduce.spark.shared_folder import open_folder
from engine.mapreduce.spark.supervisor import Describe, TaskSupervisor, prepare_processes
from engine.storage.files import read_at
from engine.storage.sorted_runs import open_run

BATCH_BYTES = 16 << 20
"""Maximum size of an Arrow batch for Spark."""
NO_SECTION = -1
"""Value of the column `section` in a shuffled row that holds no map output. Such a row carries a
task's report, or is empty and only makes sure that its partition gets a task."""

Row = tuple[Any, ...]

_LOCAL_FAULTS = ("run", "space", "memory")
"""Reasons of failure that may be particular to one executor, such as a full disk. They are raised
as exceptions, so that Spark retries the task."""


def run_tasks(
    root: str, batches: Iterable[Any], kind: str, settings: bytes, chunk: int, is_compared: bool
) -> Iterator[Any]:
    """Run one Spark task of the given `kind`: read its input `batches`, and yield its output as
    Arrow batches.

    `root` is the folder of the unpacked archive, and `chunk` is the number of bytes of map output
    per row. `is_compared` is true if Spark fails the job when two attempts of a map task give
    different rows; reports then leave out what varies.
    """
    if kind != PROBE:
        prepare_processes()
    tasks = _Tasks(root, TaskSettings(*unpack(settings)))
    rows = (row for batch in batches for row in zip(*batch.to_pydict().values(), strict=True))
    if kind == MAP:
        mapped = (row for (number,) in rows for row in tasks.map(number, chunk, is_compared))
        return _to_batches(mapped, SHUFFLE_COLUMNS, BATCH_BYTES // chunk)
    reports: Iterable[bytes]
    if kind == REDUCE:
        reports = (one for group in groupby(rows, itemgetter(0)) for one in tasks.reduce(*group))
    elif kind == PROBE:
        reports = [pack(tasks.probe(number)) for (number,) in list(rows)[:1]]
    else:
        reports = (pack(one) for (number,) in rows for one in tasks.run(kind, number))
    return _to_batches(((report,) for report in reports), REPORT_COLUMNS, 64)


def _to_batches(rows: Iterable[Row], columns: dict[str, str], size: int) -> Iterator[Any]:
    types = {"int": pa.int32(), "binary": pa.binary()}
    schema = pa.schema([(name, types[kind]) for name, kind in columns.items()])
    for _, numbered in groupby(enumerate(rows), lambda item: item[0] // size):
        cells = zip(*(row for _, row in numbered), strict=True)
        yield pa.record_batch(list(cells), schema=schema)


class _Tasks:
    """The tasks of one submission, on one executor."""

    def __init__(self, root: str, settings: TaskSettings) -> None:
        self._root, self._archive, self._settings = root, UnpackedArchive(root), settings
        self._shared = open_folder(settings.shared_folder)

    @property
    def _config(self) -> JobConfig:
        return JobConfig(*self._settings.job_config)

    def _argument(self, number: int) -> Any:
        start, end = self._settings.offsets[number : number + 2]
        return unpack(self._shared.read(self._settings.arguments_path, start, end))

    def probe(self, number: int) -> TaskReport:
        """Check that this executor can write to the shared folder."""
        try:
            self._shared.write(self._shared.new_path("probe"), b"")
        except (OSError, EngineError) as error:
            reason = getattr(error, "strerror", None) or str(error).rpartition(": ")[2].rstrip(".")
            text = f"An executor on {socket.gethostname()} cannot write to the output ({reason})"
            return TaskReport(FAILED, number, Failure(f"{text}; {SHARED_STORAGE}."))
        return TaskReport(PROBE, number)

    def run(self, kind: str, number: int) -> Iterator[TaskReport]:
        """Run a task that needs no shuffle, such as cutting a file or writing one file of a job
        without `reduce`, and yield its reports."""
        with _scratch_folder() as folder:
            if kind != WRITE:
                yield self._guarded(number, partial(self._assist, kind, number, folder))
                return
            yield (report := self._guarded(number, partial(self._map, number, folder)))
            if report.kind == MAP:
                runs = [(1, *Committed(*report.fields)[1:4])] if report.fields else []
                yield self._guarded(number, partial(self._reduce, number, folder, tuple(runs)))

    # --- map ---

    def map(self, number: int, chunk_bytes: int, is_compared: bool) -> Iterator[Row]:
        """Run map task `number`, and yield rows for Spark to shuffle: the task's run file, cut into
        chunks by partition, and its report."""
        config, slots = self._config, self._settings.slots
        with _scratch_folder() as folder:
            report = self._guarded(number, partial(self._map, number, folder))
            if report.kind == MAP and report.fields:
                run = Committed(*report.fields)
                for row in _rows_of_run(number, run, config, chunk_bytes):
                    yield slots[row[0]], *row
                report = report._replace(fields=run._replace(path=""))
        if is_compared:
            report = report._replace(deaths=0, peak_memory=0)
        partition = number % config.partitions
        yield slots[partition], partition, number, NO_SECTION, 0, pack(report)
        if number == 0:  # a partition without keys has an output file too
            yield from ((slot, one, 0, NO_SECTION, 1, b"") for one, slot in enumerate(slots))

    def _map(self, number: int, folder: str) -> TaskReport:
        tasks = {task.task: task for task in (Map(*fields) for fields in self._argument(number))}

        def describe(split: int, record: int | None) -> str:
            task = tasks.get(split) or next(iter(tasks.values()), None)
            return task.split.describe(record) if task else "no task"

        return self._supervise(MAP, number, tuple(tasks.values()), folder, describe, tasks)

    # --- reduce ---

    def reduce(self, partition: int, rows: Iterable[Row]) -> Iterator[bytes]:
        """Reduce the shuffled rows of a partition to one output file.

        Yields packed reports: first those of map tasks that came with the rows, and then that of
        the output file.
        """
        with _scratch_folder() as folder, open(f"{folder}/received", "wb") as file:
            segments: list[tuple[int, int]] = []
            for (_, section), chunks in groupby(rows, itemgetter(1, 2)):
                if section == NO_SECTION:
                    yield from (data for *_, data in chunks if data)
                    continue
                start = file.tell()
                file.writelines(data for *_, data in chunks)
                segments.append((start, file.tell() - start))
            file.flush()
            work = partial(self._reduce, partition, folder, (), (file.name, segments))
            yield pack(self._guarded(partition, work))

    def _reduce(self, partition: int, folder: str, runs: Any, received: Any = ()) -> TaskReport:
        """Reduce one partition to an output file, and return the report.

        The input is either `runs`, run files on this executor, or `received`, the path and the
        segments of a file with the data that Spark has shuffled here.
        """

        def describe(_: int, record: int | None) -> str:
            return describe_partition(partition, record)

        argument = (partition, runs, received)
        report = self._supervise(REDUCE, partition, argument, folder, describe, [partition])
        (attempt, path, *fields), layout = report.fields
        return report._replace(fields=(attempt, self._shared.keep(path), *fields), layout=layout)

    # --- work for the driver ---

    def _assist(self, kind: str, number: int, folder: str) -> TaskReport:
        argument = self._argument(number)
        return self._supervise(kind, number, argument, folder, lambda *_: f"the task {kind}", ())

    # --- all kinds ---

    def _supervise(
        self,
        kind: str,
        number: int,
        argument: Any,
        folder: str,
        describe: Describe,
        items: Collection[int],
    ) -> TaskReport:
        skip_bad = self._config.skip_bad if self._settings.job_config else 0
        supervisor = TaskSupervisor(describe, skip_bad, self._settings.record_timeout)
        fields = supervisor.run(TaskCall(self._root, self._settings, kind, argument, folder), items)
        return TaskReport(kind, number, fields, supervisor.deaths, supervisor.peak_memory)

    def _guarded(self, number: int, work: Callable[[], TaskReport]) -> TaskReport:
        """Call `work`, and return its report. If another task has failed already, return that
        failure instead.

        An error that would recur is returned as a report too, so that Spark does not retry the
        task. An error that may be particular to this executor is raised.
        """
        shared, path = self._shared, self._settings.failure_path
        if is_local(path) and not os.access(shared.path, os.W_OK):
            return self.probe(number)
        if shared.exists(path):
            return TaskReport(FAILED, number, unpack(shared.read(path)))
        try:
            return work()
        except AttemptFailed as error:
            if error.reason in _LOCAL_FAULTS:
                text = error.text.replace("--scratch", "SPARK_LOCAL_DIRS of Spark's workers")
                raise RuntimeError(text) from None
            text, detail = map(self._archive.restore_paths, (error.text, error.detail))
            if error.reason in ("usage", "unreadable"):  # the driver may have the missing package
                text = text.replace("install it with", "install it for Spark's executors with")
            failure = Failure(text, detail, error.reason)
        except ConnectionFailed:
            raise  # another attempt may reach the storage
        except EngineError as error:
            failure = Failure(str(error))
        if not shared.exists(path):
            shared.write(path, pack(failure))
        return TaskReport(FAILED, number, failure)


def _rows_of_run(task: int, run: Committed, config: JobConfig, chunk_bytes: int) -> Iterator[Row]:
    with open_run(run.path, job=config.job, partitions=config.partitions) as reader:
        fd = reader.fileno()
        for number, section in enumerate(reader.sections):
            for partition, (offset, length, _) in enumerate(section.segments):
                for chunk, start in enumerate(range(0, length, chunk_bytes)):
                    data = read_at(fd, min(chunk_bytes, length - start), offset + start)
                    yield partition, task, number, chunk, data


def _scratch_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a temporary folder on one of the executor's disks. Spark deletes it if the task is
    killed."""
    disks = os.environ.get("SPARK_LOCAL_DIRS", "").split(",")
    return tempfile.TemporaryDirectory(
        prefix="engine-", dir=disks[os.getpid() % len(disks)] or None
    )
