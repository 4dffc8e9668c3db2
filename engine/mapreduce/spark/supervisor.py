"""Runs the job's code for a Spark task in a child process (`task_process`), and watches that
process.

The job runs neither in Spark's Python worker nor in a fork of it, because Spark reuses those
workers, and Arrow has threads in them. As with local workers, a progress page identifies a record
that crashes or hangs, and `FailureTracker` decides whether to run the task again, skip the record,
or fail.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from time import monotonic, monotonic_ns
from typing import Any

import engine
from engine.mapreduce import progress
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.inputs.remote.program_settings import fsspec_variables
from engine.mapreduce.scheduling.failure_tracker import FailureTracker, TrackedTask
from engine.mapreduce.spark.messages import TaskCall, TaskSettings, pack, unpack
from engine.runtime.interpreter import has_exited
from engine.runtime.packets import (
    PacketChannel,
)
from engine.runtime.system import unnamed_file
from engine.runtime.workers.fresh_process import FreshProcess, start_zygote
from engine.runtime.workers.progress_pages import PAGE_BYTES
from engine.sansio import SECOND

PAGE_SAMPLE_MS = 50
IDLE_SECONDS = 5.0
"""Time for which a child process is kept for another task of the same job, since starting a new one
may take seconds for imports."""
_MODULE = "engine.mapreduce.spark.task_process"

Describe = Callable[[int, int | None], str]
"""A function that describes a record for messages. It gets the number of a split or partition, and
the number of a record in it, or None for the whole task."""


class TaskSupervisor:
    """Runs one Spark task in a child process, and retries it or skips bad records if that process
    crashes or hangs."""

    def __init__(self, describe: Describe, skip_bad: int, timeout: float | None) -> None:
        self.deaths = self.peak_memory = 0
        self._describe, self._timeout = describe, timeout
        self._failures = FailureTracker(skip_bad)

    def run(self, call: TaskCall, items: Collection[int]) -> tuple[Any, ...]:
        """Run `call` until it succeeds, and return the fields of its report. `items` are the
        numbers of its splits, or of its partition. Raises AttemptFailed."""
        failures = self._failures
        while True:
            skipped = tuple((item, failures.skipped_records(call.kind, item)) for item in items)
            if result := self._attempt(call._replace(skipped=skipped)):
                break
            self.deaths += 1
        fields, error, self.peak_memory = result
        if error:
            raise AttemptFailed(*error)
        return tuple(fields)

    def _attempt(self, call: TaskCall) -> list[Any]:
        """Run `call` once in a child process, and return [fields of its report, error, peak
        memory].

        Returns [] if the process has died or hung, and the call should be retried. Raises
        AttemptFailed if no further retry is allowed.
        """
        process = _process_for(call)
        try:
            # The tracker's control experiment: is a process without a task killed too?
            idle_ms = (self._failures.paused_until - monotonic_ns()) * 1000 // SECOND + 1
            has_exited(process.child.sentinel, max(0, idle_ms))
            answer, hung = process.run(call, self._timeout)
        except BaseException:
            process.close()
            raise
        if answer:
            *result, is_last = answer
            if is_last:
                process.close()
            else:
                _keep_idle(process)
            return list(result)
        code = process.close()
        words = hung or tuple(process.page)
        item = words[progress.TASK]
        task = TrackedTask(call.kind, item, partial(self._describe, item))
        if hung:
            failure = self._failures.on_timeout(task, words, self._timeout or 0)
        else:
            failure = self._failures.on_exit(task, words, code, monotonic_ns())
        if failure:
            raise AttemptFailed("user", failure)
        return []


class _TaskProcess:
    """Handle for a child process that runs the job's code (`task_process`). The process answers
    each `TaskCall` with one packet."""

    def __init__(self, job: object) -> None:
        self.job = job
        """Identity of the job whose tasks it runs."""
        ours, theirs = socket.socketpair()
        self._channel = PacketChannel(ours)
        with unnamed_file("page") as page_file, theirs, _engine_on_path():
            page_file.truncate(PAGE_BYTES)
            self.page = memoryview(mmap.mmap(page_file.fileno(), 0)).cast("Q")
            files = (page_file.fileno(), theirs.fileno())
            self.child = FreshProcess(
                f"{_MODULE}:main", files, title="engine: spark task", variables=fsspec_variables()
            )

    def run(self, call: TaskCall, timeout: float | None) -> tuple[Any, tuple[int, ...]]:
        """Send a call to the process and wait. Returns (answer, ()) normally, ((), the contents of
        its progress page) after a timeout, and ((), ()) if the process has died."""
        self._channel.send(pack(call))
        position, since = (0, 0, 0), monotonic()
        while True:
            has_died = self._wait(None if timeout is None else PAGE_SAMPLE_MS)
            self._channel.flush()
            if answers := self._channel.receive():
                return unpack(answers[0]), ()
            if has_died:
                return (), ()
            page = tuple(self.page)
            current = page[progress.TASK], page[progress.RECORD], page[progress.RECORD_STARTED_AT]
            if current != position or not progress.is_timed(page):
                position, since = current, monotonic()
            elif timeout is not None and monotonic() - since >= timeout:
                return (), page

    def _wait(self, timeout_ms: int | None) -> bool:
        """Wait until the channel is ready or the process exits; return whether it has exited."""
        poller = select.poll()
        poller.register(self.child.sentinel, select.POLLIN)  # its forks may keep the channel open
        if not self._channel.has_ended:
            writable = select.POLLOUT if self._channel.has_unsent else 0
            poller.register(self._channel.socket, select.POLLIN | writable)
        return self.child.sentinel in dict(poller.poll(timeout_ms))

    def close(self) -> int:
        """End the process, and return its exit code."""
        self.child.kill()
        self._channel.socket.close()
        return self.child.reap()


_idle: dict[_TaskProcess, threading.Timer] = {}
"""The child process of the last task, with the timer that will end it unless another task reuses
it. The thread that removes a process from this dict owns it."""


def _keep_idle(process: _TaskProcess) -> None:
    def close_if_still_idle() -> None:
        if _idle.pop(process, None):
            process.close()

    timer = threading.Timer(IDLE_SECONDS, close_if_still_idle)
    timer.daemon, _idle[process] = True, timer
    timer.start()


def _process_for(call: TaskCall) -> _TaskProcess:
    job = call.root, TaskSettings(*call.settings).job_config, fsspec_variables()
    for process in _idle.copy():
        if timer := _idle.pop(process, None):
            timer.cancel()
            if process.job == job and not has_exited(process.child.sentinel):
                return process
            process.close()
    return _TaskProcess(job)


def prepare_processes() -> None:
    """Start the zygote from which the child processes of tasks are forked, so that it gets ready
    while Spark delivers the first rows."""
    with _engine_on_path():
        start_zygote((_MODULE,))


@contextmanager
def _engine_on_path() -> Iterator[None]:
    """Context that puts engine's folder on `sys.path`, so that new child processes can import it
    from the unpacked archive.

    The path is restored afterwards, since other Spark tasks in this Python worker must not import
    that copy.
    """
    before = sys.path[:]
    if (folder := os.path.dirname(engine.__path__[0])) not in before:
        sys.path.insert(0, folder)
    try:
        yield
    finally:
        sys.path[:] = before
