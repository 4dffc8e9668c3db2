"""Runs the job's code of a Spark task in a supervised process, the `task_process`.

Spark reuses its Python workers, and Arrow has threads in them, so the job runs neither there nor
in a fork. As with local workers, a progress page identifies a record that crashes or hangs, and
`FailureTracker` decides whether to run the task again, skip the record, or fail.
"""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from time import monotonic, monotonic_ns
from typing import Any

import engine
from engine.mapreduce import progress
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.scheduling.failure_tracker import FailureTracker, TrackedTask
from engine.mapreduce.spark.messages import TaskCall, pack, unpack
from engine.runtime.interpreter import has_exited
from engine.runtime.unnamed_files import unnamed_file
from engine.runtime.workers.fresh_process import FreshProcess, start_zygote
from engine.runtime.workers.progress_pages import PAGE_BYTES

PAGE_SAMPLE_MS = 50
_MODULE = "engine.mapreduce.spark.task_process"

Describe = Callable[[int, int | None], str]
"""(split or partition, one of its records or None) -> text for messages"""


class TaskSupervisor:
    """Runs one task until it has a result."""

    def __init__(self, describe: Describe, skip_bad: int, timeout: float | None) -> None:
        self.deaths = self.peak_memory = 0
        self._describe, self._timeout = describe, timeout
        self._failures = FailureTracker(skip_bad)

    def run(self, call: TaskCall, items: Collection[int]) -> tuple[Any, ...]:
        """Return the result of a call for some splits or a partition. Raises AttemptFailed."""
        failures = self._failures
        while True:
            skipped = tuple((item, failures.skipped_records(call.kind, item)) for item in items)
            call = call._replace(skipped=skipped, paused_until=failures.paused_until)
            if result := self._attempt(call):
                break
            self.deaths += 1
        fields, error, self.peak_memory = unpack(result)
        if error:
            raise AttemptFailed(*error)
        return tuple(fields)

    def _attempt(self, call: TaskCall) -> bytes:
        """Return the packed result, or b"" if the process has died and another may try."""
        with unnamed_file("page") as page_file, unnamed_file("result") as result:
            page_file.truncate(PAGE_BYTES)
            page = memoryview(mmap.mmap(page_file.fileno(), 0)).cast("Q")
            files, title = (page_file.fileno(), result.fileno()), "engine: spark task"
            with _engine_on_path():
                child = FreshProcess(f"{_MODULE}:main", files, (pack(call),), title=title)
            try:
                hung = _wait(child, page, self._timeout)
            finally:
                child.kill()
                code = child.reap()
            result.seek(0)
            if code == 0 and (data := result.read()):
                return data
        words = hung or tuple(page)
        item = words[progress.TASK]
        task = TrackedTask(call.kind, item, partial(self._describe, item))
        if hung:
            failure = self._failures.on_timeout(task, words, self._timeout or 0)
        else:
            failure = self._failures.on_exit(task, words, code, monotonic_ns())
        if failure:
            raise AttemptFailed("user", failure)
        return b""


def prepare_processes() -> None:
    """Let the zygote of the tasks' processes start while Spark delivers the first rows."""
    with _engine_on_path():
        start_zygote((_MODULE,))


@contextmanager
def _engine_on_path() -> Iterator[None]:
    """Let new processes import an engine from the archive, which other tasks of Spark must not."""
    before = sys.path[:]
    if (folder := os.path.dirname(engine.__path__[0])) not in before:
        sys.path.insert(0, folder)
    try:
        yield
    finally:
        sys.path[:] = before


def _wait(child: FreshProcess, page: memoryview, timeout: float | None) -> tuple[int, ...]:
    """Wait until the child has ended; return its page instead if a call exceeds the timeout."""
    position, since = (0, 0, 0), monotonic()
    while not has_exited(child.sentinel, -1 if timeout is None else PAGE_SAMPLE_MS):
        words = tuple(page)
        current = words[progress.TASK], words[progress.RECORD], words[progress.RECORD_STARTED_AT]
        if current != position or not progress.is_timed(words):
            position, since = current, monotonic()
        elif timeout is not None and monotonic() - since >= timeout:
            return words
    return ()
