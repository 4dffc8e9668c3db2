"""Runs the job's code of a Spark task in a supervised child process.

Spark reuses its Python workers, so the job is imported in a child, which leaves nothing behind in
them. As with local workers, the child's progress page identifies a record that crashes or hangs,
and `FailureTracker` decides whether to run the task again, skip the record, or fail.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from time import monotonic
from typing import Any

from engine.errors import EngineError
from engine.mapreduce import progress
from engine.mapreduce.execution.executor import AttemptFailed, format_traceback
from engine.mapreduce.scheduling import failure_tracker
from engine.mapreduce.scheduling.failure_tracker import (
    FailureTracker,
    describe_exit,
    is_crash,
    was_killed,
)
from engine.mapreduce.spark.messages import REDUCE, pack, unpack
from engine.runtime.limits import peak_memory_of, raise_descriptor_limit
from engine.runtime.supervised_fork import SupervisedFork
from engine.runtime.workers.progress_pages import PAGE_BYTES

PAGE_SAMPLE_SECONDS = 0.05

Work = Callable[[memoryview], tuple[Any, ...]]
"""(progress page) -> fields of a report"""
Describe = Callable[[int, int | None], str]
"""(split or partition, one of its records or None) -> text for messages"""


class TaskSupervisor:
    """Runs one task until it has a result."""

    def __init__(self, kind: str, describe: Describe, skip_bad: int, timeout: float | None) -> None:
        self.deaths = self.peak_memory = 0
        self._kind, self._describe, self._timeout = kind, describe, timeout
        self._failures = FailureTracker(skip_bad)

    def skipped(self, number: int) -> tuple[int, ...]:
        """Return the records of a split, or the keys of a partition, that the work must skip."""
        return self._failures.skipped_records(self._kind, number)

    def run(self, work: Work, folder: str) -> tuple[Any, ...]:
        """Return the result of `work`, passed through a file in `folder`. Raises AttemptFailed."""
        path = os.path.join(folder, "result")
        while True:
            page = memoryview(mmap.mmap(-1, PAGE_BYTES)).cast("Q")
            child = SupervisedFork("engine: spark task", partial(_save_result, work, page, path))
            hung = self._timeout is not None and _kill_if_hung(child, page, self._timeout)
            if (code := child.reap()) == 0 and os.path.exists(path):
                break
            self.deaths += 1
            self._on_death(tuple(page), code, hung)
        with open(path, "rb") as file:
            fields, error, self.peak_memory = unpack(file.read())
        if error:
            raise AttemptFailed(*error)
        return tuple(fields)

    def _on_death(self, page: tuple[int, ...], code: int, hung: bool) -> None:
        """Count a death against the current record or the task. Raises AttemptFailed at a limit."""
        failures, how = self._failures, describe_exit(code)
        task, record = (self._kind, page[progress.TASK]), page[progress.RECORD] - 1
        if _in_user_code(page) and hung:
            self._skip_or_fail(page, f"took longer than --record-timeout {self._timeout:g}")
            return
        if _in_user_code(page) and is_crash(code):
            if failures.record_crash(*task, record):
                self._skip_or_fail(page, f"ended {failure_tracker.CRASHES_MAX} workers by {how}")
                return
        elif _in_user_code(page) and not was_killed(code):
            exits = failures.record_exit(*task, record)
            if exits >= failure_tracker.EXITS_MAX:
                self._skip_or_fail(page, f"ended {exits} workers in a row with {how}")
            if exits > 1:
                return
        if failures.record_death(*task):
            what, count = self._describe(task[1], None), failure_tracker.DEATHS_MAX + 1
            text = f"{count} workers died with {what} assigned (the last: {how})"
            raise AttemptFailed("user", text)

    def _skip_or_fail(self, page: tuple[int, ...], reason: str) -> None:
        number, record = page[progress.TASK], page[progress.RECORD] - 1
        if self._failures.skip_record(self._kind, number, record):
            return
        key = progress.key_text(page) if self._kind == REDUCE else ""
        what = (
            f"key {key} of {self._describe(number, None)}"
            if key
            else self._describe(number, record)
        )
        advice = f"--skip-bad {self._failures.skipped_count + 1} would skip it"
        raise AttemptFailed("user", f"{what}{progress.member_text(page)} {reason}; {advice}")


def _in_user_code(page: tuple[int, ...]) -> bool:
    in_method = page[progress.PHASE] in (progress.MAPPING, progress.REDUCING)
    return in_method and page[progress.RECORD] > 0


def _kill_if_hung(child: SupervisedFork, page: memoryview, timeout: float) -> bool:
    """Wait until the child has ended, without reaping it; return whether it had to be killed."""
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(os.waitid, os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        position, since = (0, 0), monotonic()
        while not wait([ended], PAGE_SAMPLE_SECONDS).done:
            words = tuple(page)
            current = words[progress.TASK], words[progress.RECORD]
            if current != position or not _in_user_code(words):
                position, since = current, monotonic()
            elif monotonic() - since >= timeout:
                child.kill()
                return True
    return False


def _save_result(work: Work, page: memoryview, path: str) -> None:
    raise_descriptor_limit()
    fields: tuple[Any, ...] = ()
    failure: tuple[Any, ...] = ()
    try:
        fields = work(page)
    except AttemptFailed as error:
        failure = (error.reason, error.text, error.run, error.detail)
    except EngineError as error:
        failure = ("user", str(error), 0, "\n".join(getattr(error, "__notes__", ())))
    except (Exception, SystemExit) as error:
        text = f"a worker failed with {type(error).__name__}: {error}"
        failure = ("user", text, 0, format_traceback(error))
    with open(path, "wb") as file:
        file.write(pack((fields, failure, peak_memory_of(os.getpid()))))
