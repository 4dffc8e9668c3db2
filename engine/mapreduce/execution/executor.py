"""Executor of a worker: maps splits into a table, writes tables as runs, reduces runs to outputs.

An executor has one table, which it uses until the worker exits. `scan` adds a split to the table,
and writes a section of the current run when the memory limit is reached. `commit` closes the run,
which then contains every split since the last commit. `reduce` merges one partition of all runs.
`NativeExecutor` counts words with compiled kernels; `PythonExecutor` calls the job's own functions.

The executor knows nothing of processes and connections, so worker processes, the inline environment
and the tests use the same one.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic_ns
from types import MethodType

from engine.errors import JobFailed
from engine.mapreduce import progress
from engine.mapreduce.execution.attempt_failed import AttemptFailed as AttemptFailed
from engine.mapreduce.execution.debuggers import DebuggerStarted, explain_debugger
from engine.mapreduce.execution.input_report import InputReport
from engine.mapreduce.execution.shuffle_reader import DamagedRun, ShuffleReader
from engine.mapreduce.inputs import chunk_files
from engine.mapreduce.inputs.blocks import Block, reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.file_types import SKIPPABLE
from engine.mapreduce.inputs.input_files import check_unchanged, is_url
from engine.mapreduce.inputs.task_input import BLOCK_BYTES, TaskInput
from engine.mapreduce.job import Job, job_counters
from engine.mapreduce.messages import (
    INPUT_ERRORS,
    Committed,
    Decoded,
    JobConfig,
    Map,
    Reduce,
    Reduced,
    Scanned,
)
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.runtime.termination import flush_streams
from engine.static_typing import TYPE_CHECKING, Any, NoReturn
from engine.storage.files import is_disk_full, unlink_if_exists
from engine.storage.sorted_runs import RunWriter, SegmentRange

if TYPE_CHECKING:
    from engine.mapreduce.execution.job_watch import JobWatch

COMMIT_COST_FACTOR = 30
"""A worker writes its map output to disk (commits it) once mapping has taken this many times as
long as the writing is expected to take. So commits cost about 3 %, and little work is lost when a
worker dies."""
COMMIT_COST_MIN_NS = 5_000_000
"""Minimum estimate for the time that it costs to write a worker's map output to disk. Even a tiny
output needs a file, a message and a synced journal record, and each reduce task must open that
file."""
UNCOMMITTED_NS_MAX = 10_000_000_000
"""Nanoseconds of mapping after which a worker writes its map output to disk and reports it, however
long that will take."""

READING, MAP, SHUFFLE, REDUCE = STAGES = ("reading", "map", "shuffle", "reduce")
"""The stages into which `engine bench` divides the time of a task."""

Segments = list[tuple[int, int, int]]
"""(offset, length, records) of each partition in one sorted section of a run file, as the kernels
return them."""
MergedPart = tuple[int, int, int, int]
"""Figures of the output file of one partition: (keys, total, bytes, CRC-32C). `total` is the sum of
the counts for a word count, and otherwise the number of lines."""


class Executor:
    """Base class of the executors, which carry out the map and reduce tasks in a worker.

    It decides when the in-memory table is written to disk, manages the current run file, and
    updates the worker's progress page. Subclasses supply the table and the merge.
    """

    kind = 0
    """Kind of the blocks in this executor's run files, such as word counts or groups of values; see
    `engine.storage.sorted_runs`."""
    key_cost_ns = 100.0
    """Estimated time to write one key of map output to disk. It is measured again whenever a file
    with more than 1000 keys is written."""
    merge_to_section: Callable[..., tuple[int, int, int]]
    """The compiled function that merges several sorted segments of run files into one."""
    stages: Mapping[str, str] = {"_spill": SHUFFLE, "_merge_partition": REDUCE, "_convert": REDUCE}
    """For `engine bench`: maps names of methods to the stage (reading, map, shuffle or reduce) for
    which their time counts.

    Time in another listed method, or in the job's own code, counts for that one's stage instead.
    Every subclass must declare what it adds to its bases, if only `{}`. The remaining time of
    `scan` counts as reading, and that of `commit` and `reduce` as shuffle.
    """

    def __init_subclass__(cls) -> None:
        """Raise TypeError if a subclass declares no `stages`, or names a method there that it
        lacks. `engine bench` would then attribute its time wrongly."""
        if "stages" not in vars(cls):
            raise TypeError(f"{cls.__name__} must declare the `stages` of its methods")
        if missing := [name for name in cls.stages if not hasattr(cls, name)]:
            raise TypeError(f"{cls.__name__} has no method {missing[0]}, which its `stages` name")

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        self.config, self.job, self.page = config, job, page
        self.output_format = OutputFormat(*config.output_format)
        self._job_counters = job_counters(job)
        # Drop the increments of the job's `__init__`, which runs once in each worker.
        self._job_counters.clear()
        self.shuffle_reader = ShuffleReader(config)
        self.watch: JobWatch | None = None
        """The watch over a user's job, which the executor tells about each task."""
        self._pid = os.getpid()
        self._writer: RunWriter | None = None
        self._attempts: list[int] = []
        reading = reading_of(job, config.encoding)._replace(scratch=config.scratch, beat=self._beat)
        reading = reading._replace(note=lambda note: self._report.note(note))
        reading = reading._replace(named_inputs=config.named_input_set())
        reading = reading._replace(start_folder=config.start_folder)
        self.documents = DocumentReader(reading, config.several_inputs, config.memory)
        self._input = TaskInput(self.documents, config.parts_path)
        self._report = InputReport(self.documents, config.skip_bad)
        self._block_bytes = BLOCK_BYTES
        self._bytes = self._input_bytes = self._records = 0
        self._keys_written = 0
        self._uncommitted_ns = 0
        self._last_task = -2
        self._first_task = 0

    def method_stages(self) -> dict[str, str]:
        """Return the `stages` of this executor's class together with those of its base classes."""
        stages: dict[str, str] = {}
        for cls in reversed(type(self).__mro__):
            stages |= vars(cls).get("stages", {})
        return stages

    def set_up(self) -> None:
        """Call the job's `setup` hook unless it has been called already. Every task begins with
        this. Raises AttemptFailed."""

    def tear_down(self) -> None:
        """Call the job's `teardown` hook if `set_up` has succeeded before. Raises AttemptFailed."""

    # --- map ---

    def scan(self, task: Map) -> Scanned:
        """Map the task's split into the worker's in-memory table, and return the report for the
        coordinator. Raises AttemptFailed if the split cannot be read or mapped."""
        self.set_up()
        if self.watch is not None:
            self.watch.begin_task(task.task)
        started_at = monotonic_ns()
        self._update_progress(task.attempt, _reading_phase(task), task.task)
        with self._wrap_errors(task.path):
            if task.task != self._last_task + 1:
                self._on_split_gap(task)
            self._attempts.append(task.attempt)
            with self._exit_forked_copies():
                report = self._read_split(task)
        if self.watch is not None:
            self.watch.after_split()
        self._last_task = task.task
        self._input_bytes += report.input_bytes
        self._uncommitted_ns += monotonic_ns() - started_at
        self._update_progress(task.attempt, progress.IDLE, task.task)
        return report

    def _read_split(self, task: Map) -> Scanned:
        if is_range := not task.files and not task.chunk_bytes:
            check_unchanged(task.path, task.identity)
            if self._read_range(task):
                self._input.count_range(task)
                check_unchanged(task.path, task.identity)
                self._bytes += task.end - task.start
                return Scanned(task.attempt, False, task.end - task.start)
        page, phase, size = self.page, _reading_phase(task), 0
        page[progress.OFFSET] = task.start
        for block in self._input.blocks(task, self._block_bytes):
            self._read_block(task, block)
            size += block.size
            page[progress.PHASE] = phase
            page[progress.BYTES] += block.size
            page[progress.OFFSET] += block.size
        # A range counts by its ends, as in the kernels, so that the sum is the size of the file.
        self._bytes += task.end - task.start if is_range else size
        return Scanned(task.attempt, self._input.is_last, self._input.input_bytes)

    def decode(self, task: Map) -> Decoded:
        """Decode one chunk of a stream, such as a compressed file, and save it in a file for
        another worker to map. Raises AttemptFailed."""
        self._update_progress(task.attempt, _reading_phase(task), task.task)
        path = os.path.join(self.config.scratch, f"{chunk_files.PREFIX}{task.attempt}-{self._pid}")
        with self._wrap_errors(task.path):
            self._input.share(task, path)
        self._update_progress(task.attempt, progress.IDLE, task.task)
        return Decoded(task.attempt, path)

    def should_commit(self) -> bool:
        """Return whether the worker should now write its map output to disk and report it, because
        it has mapped for long enough since the last time to justify the cost."""
        if not self._attempts:
            return False
        keys = self.keys + self._keys_written
        cost_ns = max(
            COMMIT_COST_MIN_NS, keys * self.key_cost_ns, self.watch.cost_ns if self.watch else 0
        )
        return self._uncommitted_ns > min(COMMIT_COST_FACTOR * cost_ns, UNCOMMITTED_NS_MAX)

    def commit(self) -> Committed | None:
        """Write the map output that is still in memory to the current run file, close that file,
        and return the report for the coordinator.

        Return None if no split was mapped since the last call.
        """
        if not self._attempts:
            return None
        started_at = monotonic_ns()
        keys = self.keys + self._keys_written
        self._update_progress(self._attempts[-1], progress.COMMITTING, self._last_task)
        with self._wrap_errors(self.config.scratch):
            self._finish_map()
            self._spill()
            reads = self.watch.before_report() if self.watch else ()
            assert self._writer is not None
            info = self._writer.close()
        if keys > 1000:  # with fewer keys, most of the time is that of the file system
            self.key_cost_ns = (monotonic_ns() - started_at) / keys
        report, run = self._report, (tuple(self._attempts), info.path, info.size, info.digest)
        counters = (self._bytes, self._records, report.skipped, self._input_bytes)
        own, sizes = tuple(self._job_counters.items()), self._writer.partition_bytes()
        done = Committed(*run, counters, tuple(report.samples), own, sizes, report.notes(), reads)
        self._reset()
        self._update_progress(done.attempts[-1], progress.IDLE, 0)
        return done

    def abandon(self) -> None:
        """Discard the map output of all splits since the last `commit`, and delete the unfinished
        file that holds a part of it."""
        if self._writer is not None:
            self._writer.abandon()
        self._input.close()
        self.documents.close()
        self._clear_table()
        self._reset()

    def _reset(self) -> None:
        self._writer = None
        self._attempts = []
        self._report = InputReport(self.documents, self.config.skip_bad)
        self._job_counters.clear()
        self._bytes = self._input_bytes = self._records = 0
        self._keys_written = self._uncommitted_ns = 0
        self._last_task = -2

    def _spill(self) -> None:
        """Append the map output in memory to the current run file as one sorted section, and empty
        the in-memory table."""
        writer = self._run_writer()
        if self.keys:
            self._keys_written += self.keys
            segments = self._write_section(writer, self._first_task, self._attempts[-1])
            writer.add_section(self._first_task, segments)

    def _run_writer(self) -> RunWriter:
        """Return the writer of the file that receives this worker's map output until the next
        `commit`, and create that file if this is its first use."""
        if self._writer is None:
            config = self.config
            path = os.path.join(config.scratch, f"run-{self._attempts[0]}-{os.getpid()}")
            self._writer = RunWriter(path, self.kind, config.job, config.partitions)
        return self._writer

    # --- reduce ---

    def reduce(self, task: Reduce) -> Reduced:
        """Merge one partition from all files of map output, and reduce it to a new output file.
        Raises AttemptFailed, for example if one of those files is damaged."""
        self.set_up()
        if self.watch is not None:
            self.watch.begin_task(-1 - task.partition)
        self._update_progress(task.attempt, progress.REDUCING, task.partition)
        name = f"part-{task.partition}-{task.attempt}-{os.getpid()}"
        path = os.path.join(self.config.parts_path, name)
        self.documents.close()
        self._free_table_memory()
        arguments = self._merge_arguments(task)
        merge = partial(self.merge_to_section, task=0, attempt=task.attempt, **arguments)
        # The table may hold uncommitted splits, whose counters belong to their own report.
        uncommitted = dict(self._job_counters)
        self._job_counters.clear()
        try:
            with self._wrap_errors(path):
                with self.shuffle_reader.merged_segments(task, merge) as segments:
                    keys, total, size, digest = self._write_part(segments, path, task)
                # No key is in progress from here on, so --record-timeout does not apply.
                self._update_progress(task.attempt, progress.REDUCING, task.partition)
                size, digest = self._convert(path) or (size, digest)
            own, has_run_job = (
                tuple(self._job_counters.items()),
                type(self.job.reduce) is MethodType,
            )
            reads = self.watch.before_report(has_run_job=has_run_job) if self.watch else ()
        except BaseException:
            unlink_if_exists(path)
            raise
        finally:
            self._job_counters.clear()
            self._job_counters.update(uncommitted)
        self._update_progress(task.attempt, progress.IDLE, task.partition)
        return Reduced(task.attempt, path, size, digest, keys, total, job_counters=own, reads=reads)

    def _write_part(self, segments: list[SegmentRange], path: str, task: Reduce) -> MergedPart:
        # The file becomes an output, so the umask decides its mode; its directory is private.
        out = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC, 0o666)
        try:
            with self._exit_forked_copies():
                return self._merge_partition(segments, out, task)
        finally:
            os.close(out)

    def _convert(self, path: str) -> tuple[int, int] | None:
        return self.output_format.convert(self.job, path)

    def _merge_arguments(self, task: Reduce) -> dict[str, Any]:
        """Return the keyword arguments that every compiled merge function gets in this task."""
        job, memory = self.config.job, self.config.memory
        return {"job": job, "partition": task.partition, "memory": memory, "page": self.page}

    # --- methods of the subclasses ---

    @property
    def keys(self) -> int:
        """Return the number of keys of map output that the worker holds in memory."""
        raise NotImplementedError

    def _read_block(self, task: Map, block: Block) -> None:
        raise NotImplementedError

    def _read_range(self, task: Map) -> bool:
        """Hook for subclasses whose compiled kernel can read the task's byte range straight from
        the file: do so, and return True.

        Return False if that is not possible; the range is then passed to `_read_block` block by
        block.
        """
        return False

    def _finish_map(self) -> None:
        """Hook for subclasses that buffer map output outside the in-memory table: move it into the
        table, which is about to be written to disk."""

    def _clear_table(self) -> None:
        raise NotImplementedError

    def _on_split_gap(self, task: Map) -> None:
        """Hook that runs before a split that does not directly follow the one that this worker has
        mapped last. A subclass whose values must keep the order of the input writes its in-memory
        table to disk here."""
        if not self.keys:
            self._first_task = task.task

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        raise NotImplementedError

    def _free_table_memory(self) -> None:
        """Before a reduce task, free the memory that held map output, for use by the merge."""

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        """Write the merged partition to `out`."""
        raise NotImplementedError

    # --- progress page and errors ---

    def _beat(self) -> None:
        self.page[progress.UPDATES] += 1

    def _update_progress(self, attempt: int, phase: int, task: int) -> None:
        page = self.page
        page[progress.ATTEMPT] = attempt
        page[progress.PHASE] = phase
        page[progress.TASK] = task
        page[progress.RECORD] = 0
        page[progress.RECORD_STARTED_AT] = monotonic_ns()
        page[progress.KEYS] = self.keys
        page[progress.UPDATES] += 1

    @contextmanager
    def _exit_forked_copies(self) -> Iterator[None]:
        """Context around the job's code. If that code has forked, the child process exits when it
        leaves the context.

        Otherwise the child would continue as a second worker, with the files and connections of
        this one.
        """
        error: BaseException | None = None
        try:
            yield
        except BaseException as raised:
            error = raised
            raise
        finally:
            if os.getpid() != self._pid:
                _exit_copy(error)

    @contextmanager
    def _wrap_errors(self, path: str) -> Iterator[None]:
        """Convert errors of files, memory and runs to AttemptFailed; others pass through."""
        try:
            yield
        except DebuggerStarted as error:
            raise AttemptFailed("user", explain_debugger(error)) from error
        except DamagedRun as error:
            raise AttemptFailed("run", str(error), error.number) from error
        except tuple(SKIPPABLE.values()) as error:
            reason = next(name for name, cls in SKIPPABLE.items() if isinstance(error, cls))
            raise AttemptFailed(reason, str(error)) from error
        except JobFailed as error:
            raise AttemptFailed("input", str(error)) from error
        except tuple(INPUT_ERRORS.values()) as error:
            reason = next(name for name, cls in INPUT_ERRORS.items() if isinstance(error, cls))
            raise AttemptFailed(reason, str(error)) from error
        except MemoryError as error:
            raise AttemptFailed("memory", f"{path}: out of memory; lower --memory.") from error
        except OSError as error:
            if is_disk_full(error):
                raise AttemptFailed("space", self._describe_full_disk(path)) from error
            _raise_os_error(error, path)

    def _describe_full_disk(self, path: str) -> str:
        """Return the error message for a full disk, with the flag that chooses another one.

        A reduce task writes both to the scratch and to the output directory, so the fuller of the
        two is named.
        """
        folder, flags = self.config.scratch, "--scratch"
        parts = self.config.parts_path
        if os.path.dirname(path) == parts:
            with suppress(OSError):
                if os.stat(parts).st_dev == os.stat(folder).st_dev:
                    folder, flags = parts, "--out or --scratch"
                elif _free_bytes(parts) < _free_bytes(folder):
                    folder, flags = parts, "--out"
        return f"{folder}: no space left; free some, or name another disk with {flags}."


def _reading_phase(task: Map) -> int:
    """Return the phase that a worker shows to the coordinator while it reads a task's input:
    `READING` for local files, and `MAPPING` for a URL.

    In `MAPPING`, a heartbeat keeps the worker from counting as hung. That is safe because a
    download has a timeout of its own.
    """
    is_remote = is_url(task.location) or any(is_url(file[2]) for file in task.files if file[2])
    return progress.MAPPING if is_remote else progress.READING


def _free_bytes(folder: str) -> int:
    found = os.statvfs(folder)
    return found.f_bavail * found.f_frsize


def _exit_copy(error: BaseException | None) -> NoReturn:
    """End a process that the job's code has forked, as Python would: with the code of `sys.exit`,
    or with a traceback and code 1 after another exception."""
    code = 1
    try:
        last = error
        while last is not None and not isinstance(last, SystemExit):
            last = last.__cause__
        if isinstance(last, SystemExit) and (last.code is None or isinstance(last.code, int)):
            code = last.code or 0
        elif error is None:
            code = 0
        else:
            from engine.terminal import print_text

            text = format_traceback(error) if last is None else f"{last}\n"
            print_text(text, stderr=True)
        flush_streams()
    finally:
        os._exit(code & 0xFF)


def _raise_os_error(error: OSError, path: str) -> NoReturn:
    name = error.filename
    where = name.decode(errors="replace") if isinstance(name, bytes) else name or path
    text = f"{where}: {error.strerror or error}."
    raise AttemptFailed("input", text) from error


def format_traceback(error: BaseException) -> str:
    """Return the traceback, as Python prints it."""
    import traceback

    return "".join(traceback.format_exception(error))
