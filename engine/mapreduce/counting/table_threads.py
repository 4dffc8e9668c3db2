"""Runs the tasks of a table in threads of this process; the kernels do not need the GIL."""

from __future__ import annotations

from time import monotonic

from engine.mapreduce.counting.table_tasks import Phase, Report, Task, run_task
from engine.mapreduce.request import probed
from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Generator
    from concurrent.futures import Future

    from engine.mapreduce.monitoring.progress_bar import FractionBar

PARALLEL_ROWS_MIN = 100_000
"""Number of rows from which threads are used. Fewer rows are processed faster than threads can
start."""
_REFRESH_SECONDS = 0.2


class _Stopped(Exception):
    """Ends a task whose result is no longer needed."""


class ThreadRunner:
    """Runs the tasks that sort and write a word table in up to `workers` threads, which share
    `memory` bytes."""

    def __init__(self, workers: int, memory: int, shows_progress: bool) -> None:
        self._workers, self._memory, self._shows_progress = workers, memory, shows_progress

    def __call__(self, phase: Phase) -> Generator[Any]:
        if phase.rows < PARALLEL_ROWS_MIN:
            return (_run(task, self._memory, lambda rows: None) for task in phase.tasks)
        threads = min(self._workers, len(phase.tasks))
        return _Threads(phase, self._memory // threads, self._shows_progress).run(threads)


def _run(task: Task, memory: int, report: Report) -> Any:
    return probed(run_task, "table", f"{task['folder']}:{task['step']}")(task, memory, report)


class _Threads:
    """Runs one set of tasks in a thread pool, and shows their progress."""

    def __init__(self, phase: Phase, task_memory: int, shows_progress: bool) -> None:
        self._phase, self._task_memory = phase, task_memory
        self._rows_done = [0] * len(phase.tasks)
        self._is_stopped = False
        self._bar: FractionBar | None = None
        if shows_progress:
            from engine.mapreduce.monitoring import progress_bar

            self._bar = progress_bar.FractionBar(phase.name, monotonic())

    def run(self, threads: int) -> Generator[Any]:
        """Run the tasks, and yield their results in order.

        Only a few tasks are started ahead of the result that the caller is waiting for, since their
        files take disk space.
        """
        from collections import deque
        from concurrent.futures import ThreadPoolExecutor

        pool = ThreadPoolExecutor(threads, "table")
        begun: deque[Future[Any]] = deque()
        try:
            for number in range(len(self._phase.tasks)):
                begun.append(pool.submit(self._run_task, number))
                if len(begun) > 2 * threads:
                    yield self._wait(begun.popleft())
            while begun:
                yield self._wait(begun.popleft())
        finally:
            self._is_stopped = True
            pool.shutdown(cancel_futures=True)
            if self._bar is not None:
                self._bar.close()

    def _run_task(self, number: int) -> Any:
        def report(rows: int) -> None:
            if self._is_stopped:
                raise _Stopped
            self._rows_done[number] += rows

        return _run(self._phase.tasks[number], self._task_memory, report)

    def _wait(self, future: Future[Any]) -> Any:
        from concurrent.futures import wait

        while True:
            if self._bar is not None:
                self._bar.update(sum(self._rows_done) / self._phase.rows, monotonic())
            if wait([future], _REFRESH_SECONDS).done:
                return future.result()
