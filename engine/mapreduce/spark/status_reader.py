"""Reads the progress and the statistics of a submission from a classic Spark session.

PySpark's status tracker reports neither cores nor lost executors, so these come from Spark's
internal status store. That is no public interface, and it follows Spark's events with a delay. The
result of a job never depends on it.
"""

from __future__ import annotations

from typing import Any

from engine.mapreduce.spark.messages import ClusterStatus
from engine.waiting import Deadline

LAG_SECONDS = 3.0
"""Longest time to wait until Spark's status store shows that a finished Spark job has ended."""
_UNKNOWN = ClusterStatus(is_known=False)


class StatusReader:
    """Reads the progress of one submitted Spark job at a time. With Spark Connect, `context` is
    None, and the status is unknown."""

    def __init__(self, context: Any) -> None:
        self._context = context
        self._tag, self._has_shuffle, self._before = "", False, _UNKNOWN
        self._lags = False
        """True once a wait for Spark's status store has timed out. Later jobs then do not wait for
        it."""

    def begin(self, tag: str, *, has_shuffle: bool) -> None:
        """Start to follow the Spark jobs that have this tag. Attempts and lost executors are
        counted from this call on."""
        self._tag, self._has_shuffle, self._before = tag, has_shuffle, ClusterStatus()
        self._before = self.current()

    def current(self) -> ClusterStatus:
        """Return the status that Spark's status store has now, which may lag behind the tasks."""
        return self._read()[0]

    def final(self) -> ClusterStatus:
        """Return the last status of a Spark job that has succeeded. Wait up to `LAG_SECONDS` for
        Spark's status store to catch up."""
        deadline = Deadline(LAG_SECONDS)
        status, is_final = self._read()
        while not is_final and not self._lags:
            self._lags = not deadline.wait()
            status, is_final = self._read()
        if status.cores or self._context is None:
            return status
        return status._replace(cores=self._context.defaultParallelism)

    def _read(self) -> tuple[ClusterStatus, bool]:
        """Return the status, and whether it is final, so that waiting for Spark's status store
        would not change it."""
        if self._context is None or not self._before.is_known:
            return _UNKNOWN, True
        try:
            return self._read_store()
        except Exception:  # the platform hides the store, or this version has another
            return _UNKNOWN, True

    def _read_store(self) -> tuple[ClusterStatus, bool]:
        scala, tracker = self._context._jsc.sc(), self._context.statusTracker()
        tagged = scala.statusTracker().getJobIdsForTag(self._tag)
        jobs = [job for job in map(tracker.getJobInfo, tagged) if job]
        numbers = sorted(number for job in jobs for number in job.stageIds)
        has_ended = all(job.status != "RUNNING" for job in jobs)
        listed, before = scala.statusStore().executorList(False), self._before
        executors = [listed.apply(index) for index in range(listed.size())]
        active = [one for one in executors if one.isActive()]
        status = ClusterStatus(
            sum(one.totalCores() for one in active),
            max(0, len(executors) - len(active) - before.executors_lost),
            max(0, sum(one.completedTasks() for one in executors) - before.attempts_completed),
            max(0, sum(one.failedTasks() for one in executors) - before.attempts_failed),
        )
        stages = [stage for stage in map(tracker.getStageInfo, numbers) if stage]
        # Adaptive execution runs the map stage as a job of its own, and skips it in the next.
        for stage in [one for one in stages if one.numActiveTasks][:1] or stages[-1:]:
            is_last = len(numbers) > 1 and stage.stageId == numbers[-1]
            tasks, done = stage.numTasks, stage.numCompletedTasks
            status = status._replace(in_last_stage=is_last, tasks=tasks, tasks_done=done)
        return status, has_ended and len(numbers) >= (2 if self._has_shuffle else 1)
