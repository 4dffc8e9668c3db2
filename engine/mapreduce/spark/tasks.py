"""Tasks on Spark's executors: the engine's own map and reduce, with Arrow rows between them.

A map task commits its splits as one run on the executor's disk, and emits the run's segments as
rows `(slot, part, task, section, chunk, data)`. Spark moves each row to the task of its slot and
sorts by the next four columns, which is the order of the input. The reduce task writes the segments
to its own disk and merges them as a local worker does. So Spark never interprets a key or a value.

The report of a map task is a row too. Spark passes on the rows of exactly one attempt of each task,
so counters are exact however often a task runs, which accumulators do not guarantee.

The other kinds have no shuffle. `WRITE` maps and writes one file of a job without `reduce`. `CUT`
and `SAMPLE` read for the planner, and `COLUMNS` and `ALIGN` give all files the same columns, so
that no data passes through the driver.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any

import pyarrow as pa

from engine.errors import ConnectionFailed, EngineError
from engine.mapreduce.execution import python_executor  # noqa: F401  # before the fork
from engine.mapreduce.execution.executor import AttemptFailed, Executor
from engine.mapreduce.execution.shuffle_reader import ShuffleReader
from engine.mapreduce.execution.task_runner import make_executor, tune_gc
from engine.mapreduce.inputs.input_files import Identity, InputFile, is_local
from engine.mapreduce.messages import NO_RUN, Committed, JobConfig, Map, Reduce
from engine.mapreduce.outputs.output_formats import OutputFormat, TableLayout, measure_file
from engine.mapreduce.outputs.output_notes import LAYOUT_FILE
from engine.mapreduce.spark.archive import UnpackedArchive
from engine.mapreduce.spark.messages import (
    ALIGN,
    COLUMNS,
    CUT,
    FAILED,
    MAP,
    PROBE,
    REDUCE,
    REPORT_COLUMNS,
    SAMPLE,
    SHARED_STORAGE,
    SHUFFLE_COLUMNS,
    WRITE,
    Failure,
    TaskReport,
    TaskSettings,
    pack,
    unpack,
)
from engine.mapreduce.spark.shared_folder import open_folder
from engine.mapreduce.spark.supervisor import Describe, TaskSupervisor
from engine.storage.external_merge import Merge
from engine.storage.files import read_at, write_atomically
from engine.storage.sorted_runs import SegmentRange, open_run

BATCH_BYTES = 16 << 20
"""Maximum size of an Arrow batch for Spark."""
NO_SECTION = -1
"""Section of a row whose data are a report, or empty."""

Row = tuple[Any, ...]

_LOCAL_FAULTS = ("run", "space", "memory")
"""Reasons of failures that another executor may not have, so that Spark retries the task."""


def run_tasks(
    root: str, batches: Iterable[Any], kind: str, settings: bytes, chunk: int, is_compared: bool
) -> Iterator[Any]:
    """Yield the Arrow batches of a Spark task; `root` is the folder of the unpacked archive.

    `chunk` is the size of the data of a row. `is_compared`: Spark fails the job if two attempts of
    a map task have different rows.
    """
    tasks = _Tasks(UnpackedArchive(root), TaskSettings(*unpack(settings)))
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

    def __init__(self, archive: UnpackedArchive, settings: TaskSettings) -> None:
        self._archive, self._settings = archive, settings
        self._shared = open_folder(settings.shared_folder)

    @property
    def _config(self) -> JobConfig:
        return JobConfig(*self._settings.job_config)

    def _argument(self, number: int) -> Any:
        start, end = self._settings.offsets[number : number + 2]
        return unpack(self._shared.read(self._settings.arguments_path, start, end))

    def probe(self, number: int) -> TaskReport:
        """Check that this executor can write to the shared folder, and report its hash seed."""
        try:
            self._shared.write(self._shared.new_path("probe"), b"")
        except (OSError, EngineError) as error:
            reason = getattr(error, "strerror", None) or str(error).rpartition(": ")[2].rstrip(".")
            text = f"An executor on {socket.gethostname()} cannot write to the output ({reason})"
            return TaskReport(FAILED, number, Failure(f"{text}; {SHARED_STORAGE}."))
        return TaskReport(PROBE, number, (not sys.flags.hash_randomization,))

    def run(self, kind: str, number: int) -> Iterator[TaskReport]:
        """Yield the reports of a task without a shuffle."""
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
        """Yield the rows of the run of consecutive splits, and the task's report."""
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

        def work(page: memoryview) -> tuple[Any, ...]:
            executor = self._make_executor(tempfile.mkdtemp(dir=folder), page)
            for task in tasks.values():
                identity = _identity_here(task.path, task.identity)
                files = tuple((one[0], _identity_here(*one[:2]), *one[2:]) for one in task.files)
                skip = supervisor.skipped(task.task)
                executor.scan(task._replace(identity=identity, files=files, skip=skip))
            run = executor.commit()
            # These two would make the reports grow with the input and the partitions.
            return run._replace(attempts=(), partition_bytes=()) if run else ()

        supervisor = self._make_supervisor(MAP, describe)
        fields = supervisor.run(work, folder)
        return TaskReport(MAP, number, fields, supervisor.deaths, supervisor.peak_memory)

    # --- reduce ---

    def reduce(self, partition: int, rows: Iterable[Row]) -> Iterator[bytes]:
        """Yield the packed reports among the rows of a partition, then that of its output."""
        with _scratch_folder() as folder, tempfile.TemporaryFile(dir=folder) as file:
            segments: list[SegmentRange] = []
            for (_, section), chunks in groupby(rows, itemgetter(1, 2)):
                if section == NO_SECTION:
                    yield from (data for *_, data in chunks if data)
                    continue
                start = file.tell()
                file.writelines(data for *_, data in chunks)
                segments.append((file.fileno(), start, file.tell() - start))
            file.flush()
            work = partial(self._reduce, partition, folder, (), segments)
            yield pack(self._guarded(partition, work))

    def _reduce(
        self, partition: int, folder: str, runs: Any, segments: list[SegmentRange] | None = None
    ) -> TaskReport:
        """Write an output file from local runs, or from the segments that Spark has delivered."""

        def work(page: memoryview) -> tuple[Any, ...]:
            executor = self._make_executor(folder, page)
            if segments is not None:
                executor.shuffle_reader = _ReceivedSegments(executor.config, segments)
            # The number makes the name of the part unique among all attempts on all computers.
            attempt = int.from_bytes(os.urandom(4), "little")
            done = executor.reduce(Reduce(attempt, partition, runs, supervisor.skipped(partition)))
            form = executor.output_format
            return done, form.read_layout(done.path) if form.has_layout else ()

        def describe(_: int, record: int | None) -> str:
            what = f"partition {partition} of the output"
            return what if record is None else f"record {record} of {what}"

        supervisor = self._make_supervisor(REDUCE, describe)
        (attempt, path, *fields), layout = supervisor.run(work, folder)
        done = (attempt, self._shared.keep(path), *fields)
        return TaskReport(
            REDUCE, partition, done, supervisor.deaths, supervisor.peak_memory, layout
        )

    # --- work for the driver ---

    def _assist(self, kind: str, number: int, folder: str) -> TaskReport:
        method = {CUT: self._cut, SAMPLE: self._sample, COLUMNS: self._columns, ALIGN: self._align}
        work = partial(method[kind], self._argument(number), folder)
        supervisor = self._make_supervisor(kind, lambda *_: f"the task {kind}")
        return TaskReport(kind, number, supervisor.run(work, folder))

    def _cut(self, argument: Any, folder: str, page: memoryview) -> tuple[Any, ...]:
        entry, step = InputFile(*argument[0]), argument[1]
        _identity_here(*entry[:2])
        return tuple(self._make_executor(folder, page).documents.cut(entry, step) or ())

    def _sample(self, argument: Any, folder: str, page: memoryview) -> tuple[Any, ...]:
        from engine.mapreduce.execution.total_order import Places, sample_ranges

        entries = [
            InputFile(path, _identity_here(path, found), *more)
            for (path, found, *more), *_ in argument
        ]
        places = [Places(entry, *one[1:]) for entry, one in zip(entries, argument, strict=True)]
        executor, timeout = self._make_executor(folder, page), self._settings.record_timeout
        return sample_ranges(
            executor.job, executor.documents, places, self._config.partitions, timeout
        )

    def _columns(self, argument: Any, folder: str, page: memoryview) -> tuple[Any, ...]:
        self._archive.enter(self._config)
        layouts, paths = [TableLayout(*fields) for fields in argument[0]], argument[1]
        form = OutputFormat(*self._config.output_format)
        return form.common_columns(layouts, lambda index: self._shared.fetch(paths[index], folder))

    def _align(self, argument: Any, folder: str, page: memoryview) -> tuple[Any, ...]:
        self._archive.enter(self._config)
        copy = f"{self._shared.parts_folder(folder)}/aligned-{os.urandom(8).hex()}"
        form = OutputFormat(*self._config.output_format)
        form.rewrite(self._shared.fetch(argument[0], folder), copy, argument[1])
        return self._shared.keep(copy), *measure_file(copy)

    # --- all kinds ---

    def _make_supervisor(self, kind: str, describe: Describe) -> TaskSupervisor:
        return TaskSupervisor(kind, describe, self._config.skip_bad, self._settings.record_timeout)

    def _make_executor(self, scratch: str, page: memoryview) -> Executor:
        parts = self._shared.parts_folder(scratch)
        if self._settings.layout and parts == scratch:
            write_atomically(os.path.join(parts, LAYOUT_FILE), self._settings.layout, sync=False)
        config = self._config._replace(scratch=scratch, parts_path=parts)
        executor = make_executor(self._archive.enter(config), page)
        tune_gc()
        return executor

    def _guarded(self, number: int, work: Callable[[], TaskReport]) -> TaskReport:
        """Return the report of `work`, or of its failure, which Spark then does not retry."""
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
            if error.reason == "usage":  # the driver may well have the missing package
                text = text.replace("; install it", "; install it for Spark's executors")
            failure = Failure(text, detail, error.reason)
        except ConnectionFailed:
            raise  # another attempt may reach the storage
        except EngineError as error:
            failure = Failure(str(error))
        if not shared.exists(path):
            shared.write(path, pack(failure))
        return TaskReport(FAILED, number, failure)


class _ReceivedSegments(ShuffleReader):
    """Reader of a partition whose segments Spark has delivered, in the order of the input."""

    def __init__(self, config: JobConfig, segments: list[SegmentRange]) -> None:
        super().__init__(config)
        self._segments = segments

    def merged_segments(
        self, task: Reduce, merge: Merge
    ) -> AbstractContextManager[list[SegmentRange]]:
        """Return a context with segments that can be merged at once."""
        source = (NO_RUN, f"the shuffle data of partition {task.partition}", 0, 0)
        return self._merge_in_passes(self._segments, [source] * len(self._segments), merge)


def _rows_of_run(task: int, run: Committed, config: JobConfig, chunk_bytes: int) -> Iterator[Row]:
    with open_run(run.path, job=config.job, partitions=config.partitions) as reader:
        fd = reader.fileno()
        for number, section in enumerate(reader.sections):
            for partition, (offset, length, _) in enumerate(section.segments):
                for chunk, start in enumerate(range(0, length, chunk_bytes)):
                    data = read_at(fd, min(chunk_bytes, length - start), offset + start)
                    yield partition, task, number, chunk, data


def _scratch_folder() -> tempfile.TemporaryDirectory[str]:
    """Return a folder on one of the executor's disks, which Spark deletes if the task is killed."""
    disks = os.environ.get("SPARK_LOCAL_DIRS", "").split(",")
    return tempfile.TemporaryDirectory(
        prefix="engine-", dir=disks[os.getpid() % len(disks)] or None
    )


def _identity_here(path: str, identity: Identity) -> Identity:
    """Return an input's identity with its inode on this computer, since mounts may differ in it."""
    if not is_local(path):
        return identity
    try:
        return (*identity[:2], os.stat(path).st_ino)
    except OSError as error:
        text = f"An executor on {socket.gethostname()} cannot read {path} ({error.strerror})"
        raise AttemptFailed("input", f"{text}; {SHARED_STORAGE}.") from error
