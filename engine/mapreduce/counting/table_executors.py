"""Runs the tasks of a table on the executors of Spark."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from engine.mapreduce.counting.table_tasks import Phase, Task, run_task
from engine.mapreduce.request import MEMORY_BYTES, Request

TASK_ROWS = 1 << 19
"""Minimum number of rows that one task on Spark writes, so that the work takes longer than starting
the task."""


class SparkRunner:
    """Runs the tasks that sort and write a word table on Spark, in the session of `request`.

    `folder` holds the table's files, and all executors must reach it.
    """

    def __init__(self, request: Request, folder: str) -> None:
        self._request, self._folder = request, folder

    def __call__(self, phase: Phase) -> Generator[Any]:
        from engine.mapreduce.spark.calls import call_on_executors  # executors do not need it

        calls = [(task, self._request.memory or MEMORY_BYTES) for task in phase.tasks]
        function = f"{__name__}:{run_on_executor.__name__}"
        yield from call_on_executors(self._request, self._folder, phase.name, function, calls)


def run_on_executor(task: Task, memory: int) -> Any:
    """Run one task of a word table on an executor. It reports no progress in rows, since on Spark
    the progress line counts whole tasks."""
    return run_task(task, memory, lambda rows: None)
