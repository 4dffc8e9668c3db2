"""The worker of Spark's tasks: a fresh process that creates the job and calls its methods.

A zygote imports this module, so it must import no library that starts threads, such as Arrow.

The process has the same hash seed as local workers. It creates the job once, runs further tasks of
the same job, and is ended after five idle seconds.
"""

from __future__ import annotations

import gc
import mmap
import os
import socket
import sys
import tempfile
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any

from engine.errors import ConnectionFailed, EngineError
from engine.mapreduce.execution import python_executor  # noqa: F401  # once for all tasks
from engine.mapreduce.execution.debuggers import debuggers_refused
from engine.mapreduce.execution.executor import AttemptFailed, Executor, format_traceback
from engine.mapreduce.execution.job_files import flush_job_files
from engine.mapreduce.execution.shuffle_reader import ShuffleReader
from engine.mapreduce.execution.task_runner import make_executor
from engine.mapreduce.execution.worker_start import own_watch, start_job, tune_gc
from engine.mapreduce.inputs.input_files import Identity, InputFile, is_local
from engine.mapreduce.inputs.remote.program_settings import refuse_withheld
from engine.mapreduce.job import Job, hooks_of
from engine.mapreduce.loading import import_guard, written_files  # noqa: F401
from engine.mapreduce.messages import NO_RUN, JobConfig, Map, Reduce
from engine.mapreduce.outputs.output_formats import OutputFormat, TableLayout, measure_file
from engine.mapreduce.outputs.output_notes import LAYOUT_FILE
from engine.mapreduce.spark.archive import UnpackedArchive
from engine.mapreduce.spark.messages import SHARED_STORAGE, TaskCall, TaskSettings, pack, unpack
from engine.mapreduce.spark.shared_folder import open_folder
from engine.runtime.interpreter import import_function
from engine.runtime.packets import (
    receive_packet,
    send_packet,
)
from engine.runtime.system import peak_memory_of
from engine.runtime.termination import flush_streams
from engine.storage.external_merge import Merge
from engine.storage.files import write_atomically
from engine.storage.sorted_runs import SegmentRange


def main(page_file: int, channel: int) -> None:
    """Main function of the child process: run each `TaskCall` that arrives on the socket `channel`,
    and send back its result. All calls are for the same job."""
    page, job = memoryview(mmap.mmap(page_file, 0)).cast("Q"), None
    connection = socket.socket(fileno=channel)
    connection.setblocking(True)  # also after `socket.setdefaulttimeout`
    while packet := receive_packet(connection):
        work = _Work(TaskCall(*unpack(packet)), page, job)
        (fields, failure), job = work.outcome(), work.job
        # It is never known which task is the last. So a job with `setup` or `teardown` gets a new
        # process for each task, and these hooks run around that task.
        # So does one that has read files, or the report of a task would depend on earlier ones.
        has_hooks = job is not None and {"setup", "teardown"} & {*hooks_of(type(job))}
        is_last = bool(failure or has_hooks or work.has_read)
        flush_streams()
        send_packet(connection, pack((fields, failure, peak_memory_of(os.getpid()), is_last)))
        if is_last:
            return
        sys.path[:] = dict.fromkeys(sys.path)  # each task enters the archive
        del work
        gc.unfreeze()
        gc.collect()  # the executor, with its table


class _Work:
    """Carries out one `TaskCall`. Each kind of task has a method of the same name, such as `map`,
    which gets the call's argument."""

    def __init__(self, call: TaskCall, page: memoryview, job: Job | None) -> None:
        self.job = job
        """The job of this process, once a task has created it."""
        self.has_read = False
        self._call, self._page, self._folder = call, page, call.folder
        self._archive, self._settings = UnpackedArchive(call.root), TaskSettings(*call.settings)
        self._shared = open_folder(self._settings.shared_folder)
        self._skipped = dict(call.skipped)
        self._executor: Executor | None = None
        self._cleanup = ExitStack()

    @property
    def _config(self) -> JobConfig:
        return JobConfig(*self._settings.job_config)

    def outcome(self) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
        """Run the task. Returns (fields of its report, ()), or ((), arguments of an
        `AttemptFailed`) if it fails."""
        try:
            with debuggers_refused():
                return self._run(), ()
        except AttemptFailed as error:
            return (), (error.reason, error.text, error.run, error.detail)
        except EngineError as error:
            return (), ("user", str(error), 0, "\n".join(getattr(error, "__notes__", ())))
        except (Exception, SystemExit) as error:
            text = f"a worker failed with {type(error).__name__}: {error}"
            return (), ("user", text, 0, format_traceback(error))

    def _run(self) -> tuple[Any, ...]:
        try:
            with self._cleanup:
                fields: tuple[Any, ...] = getattr(self, self._call.kind)(self._call.argument)
        except Exception:
            if self._executor is not None:
                with suppress(AttemptFailed):  # the first error is the one to report
                    self._executor.tear_down()
            raise
        if self._executor is not None:
            self._executor.tear_down()
        flush_job_files()
        return fields

    def map(self, argument: Any) -> tuple[Any, ...]:
        executor = self._make_executor(tempfile.mkdtemp(dir=self._folder))
        for task in (Map(*fields) for fields in argument):
            identity = _identity_here(task.path, task.identity)
            files = tuple((one[0], _identity_here(*one[:2]), *one[2:]) for one in task.files)
            skip = self._skipped[task.task]
            executor.scan(task._replace(identity=identity, files=files, skip=skip))
        run = executor.commit()
        self.has_read = bool(run and run.reads)
        # These two would make the reports grow with the input and the partitions.
        return run._replace(attempts=(), partition_bytes=()) if run else ()

    def reduce(self, argument: Any) -> tuple[Any, ...]:
        partition, runs, received = argument
        executor = self._make_executor(self._folder)
        if received:
            descriptor = os.open(received[0], os.O_RDONLY)
            self._cleanup.callback(os.close, descriptor)
            segments = [(descriptor, start, size) for start, size in received[1]]
            executor.shuffle_reader = _ReceivedSegments(executor.config, segments)
        # The number makes the name of the part unique among all attempts on all computers.
        attempt = int.from_bytes(os.urandom(4), "little")
        done = executor.reduce(Reduce(attempt, partition, runs, self._skipped[partition]))
        form, self.has_read = executor.output_format, bool(done.reads)
        return done, form.read_layout(done.path) if form.has_layout else ()

    def cut(self, argument: Any) -> tuple[Any, ...]:
        entry, step = InputFile(*argument[0]), argument[1]
        _identity_here(*entry[:2])
        return tuple(self._make_executor(self._folder).documents.cut(entry, step) or ())

    def sample(self, argument: Any) -> tuple[Any, ...]:
        from engine.mapreduce.execution.total_order import Places, sample_ranges

        entries = [
            InputFile(path, _identity_here(path, found), *more)
            for (path, found, *more), *_ in argument
        ]
        places = [Places(entry, *one[1:]) for entry, one in zip(entries, argument, strict=True)]
        config = self._archive.enter(self._config)
        return sample_ranges(config, places, self._settings.record_timeout, folder=self._call.root)

    def columns(self, argument: Any) -> tuple[Any, ...]:
        self._archive.enter(self._config)
        layouts, paths = [TableLayout(*fields) for fields in argument[0]], argument[1]
        form = OutputFormat(*self._config.output_format)
        return form.common_columns(
            layouts, lambda index: self._shared.fetch(paths[index], self._folder)
        )

    def align(self, argument: Any) -> tuple[Any, ...]:
        self._archive.enter(self._config)
        copy = f"{self._shared.parts_folder(self._folder)}/aligned-{os.urandom(8).hex()}"
        form = OutputFormat(*self._config.output_format)
        form.rewrite(self._shared.fetch(argument[0], self._folder), copy, argument[1])
        return self._shared.keep(copy), *measure_file(copy)

    def call(self, argument: Any) -> tuple[Any, ...]:
        name, arguments = argument
        tempfile.tempdir = self._folder  # a process that has run a call never runs a job
        try:
            return (import_function(name)(*arguments),)
        except (OSError, ConnectionFailed) as error:  # another executor may succeed
            raise AttemptFailed("run", str(error)) from error

    def _make_executor(self, scratch: str) -> Executor:
        parts = self._shared.parts_folder(scratch)
        if self._settings.layout and parts == scratch:
            write_atomically(os.path.join(parts, LAYOUT_FILE), self._settings.layout, sync=False)
        timed = self.job is None and self._settings.record_timeout is not None  # once for each job
        config = self._config._replace(scratch=scratch, parts_path=parts, timed=timed)
        config = self._archive.enter(config)
        if self.job is None:
            if self._settings.withheld_protocols:
                refuse_withheld(self._settings.withheld_protocols)
            self.job = start_job(config, folder=self._call.root)
        self._executor = make_executor(config, self._page, self.job)
        self._executor.watch = own_watch()
        self._cleanup.callback(self._executor.abandon)
        tune_gc()
        return self._executor


class _ReceivedSegments(ShuffleReader):
    """Reader of one partition's map output that Spark has shuffled to this executor, as sorted
    segments in the order of the input."""

    def __init__(self, config: JobConfig, segments: list[SegmentRange]) -> None:
        super().__init__(config)
        self._segments = segments

    def merged_segments(
        self, task: Reduce, merge: Merge
    ) -> AbstractContextManager[list[SegmentRange]]:
        """Return a context manager that merges segments until few enough remain for one pass."""
        source = (NO_RUN, f"the shuffle data of partition {task.partition}", 0, 0)
        return self._merge_in_passes(self._segments, [source] * len(self._segments), merge)


def _identity_here(path: str, identity: Identity) -> Identity:
    """Return an input file's (size, time of change, inode) with the inode that it has on this
    computer. A shared file can have a different inode on each mount."""
    if not is_local(path):
        return identity
    try:
        return (*identity[:2], os.stat(path).st_ino)
    except OSError as error:
        text = f"An executor on {socket.gethostname()} cannot read {path} ({error.strerror})"
        raise AttemptFailed("input", f"{text}; {SHARED_STORAGE}.") from error
