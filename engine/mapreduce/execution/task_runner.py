"""Task runner: the worker's side of the protocol. It executes tasks and reports their results.

The worker process receives tasks from a socket, the inline environment from a queue.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.mapreduce import messages
from engine.mapreduce.apps.text_job import TextJob
from engine.mapreduce.execution.debuggers import debuggers_refused
from engine.mapreduce.execution.executor import AttemptFailed, Executor, format_traceback
from engine.mapreduce.execution.job_files import flush_job_files
from engine.mapreduce.job import Job, hooks_of, is_map_only, takes_batches
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import PROBE_VARIABLE
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.execution.task_output import TaskOutput


class TaskRunner:
    """Runs tasks with an executor, and sends the reports through `send`."""

    def __init__(self, executor: Executor, send: Callable[[messages.Report], None]) -> None:
        self.executor, self.send = executor, send

    def run(self, receive: Callable[[], object]) -> None:
        """Run tasks until `Stop` arrives."""
        with debuggers_refused():
            while not isinstance(task := receive(), messages.Stop):
                self.handle(task)

    def handle(self, task: object) -> None:
        """Run one task and report its result or its error."""
        try:
            self.run_task(task)
        except AttemptFailed as error:
            self.report_failure(task, error)
        except EngineError as error:
            self.report_failure(task, AttemptFailed("user", str(error)))
        except (Exception, SystemExit) as error:
            # Errors in a job's methods are AttemptFailed, so this is a bug in engine: no retry.
            text = f"a worker failed with {type(error).__name__}: {error}"
            self.report_failure(task, AttemptFailed("user", text, 0, format_traceback(error)))

    def report_failure(self, task: object, error: AttemptFailed) -> None:
        """Discard the map output that this worker has not yet reported as written to disk, and send
        the coordinator a `Failed` message with the error."""
        self.executor.abandon()
        attempt = getattr(task, "attempt", 0)
        self.send(messages.Failed(attempt, error.reason, error.text, error.run, error.detail))

    def run_task(self, task: object) -> None:
        """Run one task and report its result. Raises AttemptFailed if it fails."""
        executor = self.executor
        if isinstance(task, messages.Map):
            self.send(executor.scan(task))
            if executor.should_commit():
                self._commit()
        elif isinstance(task, messages.Decode):
            self.send(executor.decode(task.task))
        elif isinstance(task, messages.Commit):
            self._commit()
        elif isinstance(task, messages.Reduce):
            self._send_result(executor.reduce(task))
        elif isinstance(task, messages.TearDown):
            executor.tear_down()
            self._send_result(messages.TornDown(task.last_attempt))
        else:
            raise ConnectionFailed(f"The coordinator sent {type(task).__name__}: other version?")

    def _commit(self) -> None:
        committed = self.executor.commit()
        if committed is not None:
            self._send_result(committed)

    def _send_result(self, report: messages.Report) -> None:
        """Flush the files that the job has open, and then send a report. The worker may be killed
        as soon as the report has arrived."""
        flush_job_files()
        self.send(report)


def configure_job(job: Job, config: messages.JobConfig) -> None:
    """Give a worker's job what the planner has prepared for it: stop words, lemmas, and which
    inputs are the left side of a join."""
    if config.stop_words:
        from engine.mapreduce.apps.wordcount import set_stop_words

        set_stop_words(job, config.stop_words.split(" "))
    if config.lemmas:
        from engine.mapreduce.apps.wordcount import set_lemmas

        set_lemmas(job, config.lemmas)
    if config.join_sides:
        from engine.mapreduce.join import set_sides

        set_sides(job, config.join_sides)


def make_executor(config: messages.JobConfig, page: memoryview, job: Job | None = None) -> Executor:
    """Return the executor of `job`, or of the job named in `config`, which is then loaded."""
    if job is None:
        from engine.mapreduce.loading.job_loader import load_job

        job = load_job(config.app, config.options)
    configure_job(job, config)
    if job.native:
        return _native_executor_class(config.app, job)(config, job, page)
    from engine.mapreduce.apps.stream import Stream
    from engine.mapreduce.execution.python_executor import PythonExecutor

    if config.timed:
        from engine.mapreduce.execution.timed_methods import time_methods

        time_methods(job, page)
    if isinstance(job, Stream):
        from engine.mapreduce.execution.stream_executor import StreamExecutor

        return StreamExecutor(config, job, page)
    if takes_batches(job):
        from engine.mapreduce.execution.batch_executor import BatchExecutor

        return BatchExecutor(config, job, page, _output_class(config, job))
    if is_map_only(job):
        return PythonExecutor(config, job, page, _output_class(config, job))
    if isinstance(job, TextJob) and not hooks_of(type(job)):
        from engine.mapreduce.execution.text_executors import make_text_executor

        return make_text_executor(config, job, page)
    return PythonExecutor(config, job, page)


def _output_class(config: messages.JobConfig, job: Job) -> type[TaskOutput]:
    """Choose how a Python job's pairs reach its files: grouped, in order, or as Arrow tables."""
    if not is_map_only(job):
        from engine.mapreduce.execution.task_output import GroupedOutput

        return GroupedOutput
    if takes_batches(job) and OutputFormat(*config.output_format).has_layout:
        from engine.mapreduce.execution.table_output import TableOutput

        return TableOutput
    from engine.mapreduce.execution.ordered_output import OrderedOutput

    return OrderedOutput


def attach_any_probe(executor: Executor) -> None:
    """If the job runs under `engine bench`, wrap the executor's methods so that their time is
    measured."""
    if os.environ.get(PROBE_VARIABLE):
        from engine.mapreduce.execution.probes import attach_probe

        attach_probe(executor)


def _native_executor_class(app: str, job: Job) -> type[Executor]:
    if job.native == "sort":
        from engine.mapreduce.execution.sort_executor import SortExecutor

        return SortExecutor
    if job.native != "words":
        raise UsageError(f"{app}: no kernel is called {job.native!r}.")
    if "_engine_word_rule" in vars(job):
        from engine.mapreduce.execution.token_executor import TokenExecutor

        return TokenExecutor
    from engine.mapreduce.execution.native_executor import NativeExecutor

    return NativeExecutor
