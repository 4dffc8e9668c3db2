"""Calls the hooks of a job in one worker: `setup`, `start_split`, `end_split` and `teardown`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from time import monotonic_ns

from engine.mapreduce import progress
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.execution.debuggers import DebuggerStarted, explain_debugger
from engine.mapreduce.job import (
    Job,
    Pair,
    hooks_of,
    is_join,
    job_counters,
    restore_counters,
)
from engine.mapreduce.loading.job_errors import JOB_EXCEPTIONS, explain_error, user_traceback
from engine.mapreduce.messages import TEARDOWN
from engine.static_typing import Any

_PHASES = {name: phase for phase, name in progress.HOOK_PHASES.items()}


class HookRunner:
    """Calls the hooks that a job has, so that each `setup` or `start_split` is matched by its
    `teardown` or `end_split`. Their exceptions become AttemptFailed."""

    def __init__(self, job: Job, page: memoryview | None = None) -> None:
        self._job, self._names = job, hooks_of(type(job))
        self._page = page or memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q")
        self.has_split_hooks = "start_split" in self._names or "end_split" in self._names
        self._is_set_up = False
        self._split = ""
        """Description of the split for which `start_split` was called and `end_split` not yet, for
        error messages; "" if there is none."""
        self._failure: AttemptFailed | None = None
        """The error of a failed `setup` or `end_split`. The job's state is then unknown, so every
        later task raises this error too."""

    def set_up(self) -> None:
        """Call the job's `setup` unless it has been called already.

        Counters that it increments are dropped, since their sum would depend on the number of
        workers.
        """
        if self._failure is not None:
            raise self._failure
        if self._is_set_up:
            return
        counters = job_counters(self._job).copy()
        try:
            with self.running("setup"):
                self._call("setup")
        except AttemptFailed as error:
            self._failure = error
            raise
        restore_counters(self._job, counters)
        self._is_set_up = True

    def tear_down(self) -> None:
        """Call `teardown` if `set_up` has succeeded."""
        if self._is_set_up:
            self._is_set_up = False
            counters = job_counters(self._job).copy()
            with self.running("teardown"):
                self._call("teardown")
            restore_counters(self._job, counters)

    def start_split(self, path: str) -> None:
        """Call the job's `start_split` before records of the document at `path`. `bind_input` must
        have been called for that document."""
        self._split = f"a split of {path}"
        with self.running("start_split"):
            self._call("start_split")

    def end_split(self) -> Iterator[Any]:
        """Call the job's `end_split`, and yield its items unchanged. Iterate over them inside `with
        running("end_split")`."""
        if (items := self._call("end_split")) is not None:
            if isinstance(items, tuple | dict | str) or not isinstance(items, Iterable):
                raise TypeError(f"it returned {items!r:.80}; write `yield key, value` instead")
            yield from items
        self._split = ""

    def final_pairs(self) -> Iterable[Pair]:
        """Call the job's `end_split`, and return its pairs in the form that `map` gives. In a join,
        that means that each value is tagged with its side."""
        job: Any = self._job
        if is_join(type(job)):
            from engine.mapreduce.join import with_side

            return with_side(job, self.end_split())
        return self.end_split()

    def abandon_split(self) -> None:
        """Call `end_split` for a split that has failed, and drop its pairs. The call is still
        needed, since the hook may reset the job's state."""
        if self._split and self._failure is None:
            try:
                with self.running("end_split"):
                    deque(self.end_split(), 0)
            except AttemptFailed as error:
                self._failure = error

    @contextmanager
    def running(self, name: str) -> Iterator[None]:
        """Context for a call of the job's hook `name`, such as "setup". It lets the coordinator see
        that the hook is running, and turns its exception into an AttemptFailed with a message for
        the user."""
        page, subject = self._page, self._split if name.endswith("_split") else ""
        reason = TEARDOWN if name == "teardown" else "user"
        before = page[progress.PHASE]
        page[progress.RECORD], page[progress.RECORD_STARTED_AT] = 0, monotonic_ns()
        page[progress.PHASE] = _PHASES[name]
        try:
            yield
        except DebuggerStarted as error:
            raise AttemptFailed(reason, explain_debugger(error)) from error
        except JOB_EXCEPTIONS as error:
            text = explain_error(self._job, name, subject, error)
            raise AttemptFailed(reason, text, 0, user_traceback(error)) from error
        finally:
            page[progress.PHASE] = before

    def _call(self, name: str) -> Any:
        return getattr(self._job, name)() if name in self._names else None
