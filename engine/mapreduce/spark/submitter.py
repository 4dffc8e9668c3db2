"""Runs submissions as Spark jobs in a session, classic or Spark Connect, of version 3.5 or later.

It changes no setting of the session and adds no file to it, since the session may be the caller's.
"""

from __future__ import annotations

import os
import re
import sysconfig
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from time import monotonic
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.spark.bootstrap import task_function
from engine.mapreduce.spark.messages import (
    MAP,
    PROBE,
    REDUCE,
    REPORT_COLUMNS,
    SENTENCE_MARK,
    SHUFFLE_COLUMNS,
    ArchiveFile,
    ClusterStatus,
    Submission,
    TaskSettings,
    unpack,
)
from engine.mapreduce.spark.shared_folder import open_folder

VERSION_MIN = (3, 5)
STATUS_SECONDS = 1.0
CANCEL_SECONDS = 2.0
"""Time after a task's failure in which a job may end by itself, which keeps its Python workers."""
BATCH_BYTES, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN = 64 << 20, 256 << 10, 1 << 10
"""Size of an Arrow batch from Spark, and the limits of the data in a row of the shuffle."""
PROBES_MAX = 1 << 16
_BATCH_ROWS = "spark.sql.execution.arrow.maxRecordsPerBatch"
_COMPARES_ATTEMPTS = "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch"

_PYTHON_ADVICE = "name a suitable Python of the executors with --conf spark.pyspark.python=PATH"
_KNOWN_FAILURES = (
    (rf"RuntimeError: {SENTENCE_MARK}(.*)", "{0}"),
    (
        r"Python in worker has different version:? \(?(\d+)[.,] ?(\d+)",
        "The executors run Python {0}.{1}, but this is Python {python}; {advice}.",
    ),
    (r'Cannot run program "([^"]*)"', "The executors cannot start {0}; {advice}."),
    (
        r"(?i)(?:No module named '|ImportError: .*?)(pyarrow|pandas|numpy)",
        "The executors' Python lacks a version of {0} that Spark needs; install it, or {advice}.",
    ),
    (
        r"All masters are unresponsive",
        "No Spark master answers at this address; give the spark:// address that its log shows.",
    ),
    (
        r"sun\.misc\.Unsafe or java\.nio\.DirectByteBuffer",
        "The Arrow of this Spark needs Java 17 or earlier; run its executors with that.",
    ),
)
"""Patterns in Spark's exceptions, and the sentences that explain them."""


def explain_failure(text: str) -> str:
    """Return one sentence for the text of an exception of Spark, which may have stack traces."""
    for pattern, sentence in _KNOWN_FAILURES:
        if found := re.search(pattern, text):
            python = sysconfig.get_python_version()
            return sentence.format(*found.groups(), python=python, advice=_PYTHON_ADVICE)
    causes = re.findall(r"^.*?\b\w*(?:Error|Exception): +(\S.*)", text, re.MULTILINE)
    causes = [one for one in causes if not one.startswith("An error occurred while calling")]
    cause = (causes[-1] if causes else text.strip().partition("\n")[0])[:500].rstrip(". ")
    return f"Spark cannot run the job: {cause}; --conf spark.log.level=WARN shows Spark's log."


def check_version(version: str, what: str) -> None:
    """Raise UsageError for a version of Spark that lacks what the tasks need."""
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < VERSION_MIN:
        raise UsageError(
            f"{what} has version {version}, but jobs need Spark 3.5 or later; update it."
        )


def is_connect(spark: Any) -> bool:
    """Return whether a session is one of Spark Connect, which has no `SparkContext`."""
    return any(".connect." in cls.__module__ for cls in type(spark).__mro__)


class Submitter:
    """Submits tasks to a session. Raises UsageError if the session is not suitable."""

    def __init__(self, spark: Any) -> None:
        check_version(spark.version, "The Spark session")
        self._spark = spark
        self._context = None if is_connect(spark) else spark.sparkContext
        rows = int(self._setting(_BATCH_ROWS) or 10_000)
        if not 0 < rows * CHUNK_BYTES_MIN <= 1 << 30:
            raise UsageError(
                f"The session has {_BATCH_ROWS} = {rows}, with which a batch of the shuffle could "
                "exceed Arrow's 2 GB; set it to a number from 1 to 1000000."
            )
        self._chunk_bytes = max(CHUNK_BYTES_MIN, min(BATCH_BYTES // rows, CHUNK_BYTES_MAX))
        self._compares_attempts = self._setting(_COMPARES_ATTEMPTS) == "true"

    def _setting(self, name: str) -> str:
        try:
            return str(self._spark.conf.get(name))
        except Exception:  # this version lacks it, or the platform hides it
            return ""

    def run(
        self, submission: Submission, report: Callable[[ClusterStatus], None]
    ) -> tuple[list[bytes], ClusterStatus]:
        """Return the packed reports, none if a task's failure cancels the job, and the status."""
        group = f"engine-{os.urandom(6).hex()}"
        settings = TaskSettings(*unpack(submission.settings))
        folder = open_folder(settings.shared_folder)
        before = self._status(group, ClusterStatus())
        last_seen_well = monotonic()
        with ThreadPoolExecutor(1) as pool:  # a job group belongs to its thread
            result = pool.submit(self._collect, submission, group)
            try:
                while not wait([result], STATUS_SECONDS).done:
                    report(self._status(group, before))
                    if not folder.exists(settings.failure_path):
                        last_seen_well = monotonic()
                    elif monotonic() - last_seen_well > CANCEL_SECONDS:
                        break
            finally:
                while not result.done():
                    self._cancel(group)
                    wait([result], STATUS_SECONDS)
        cancelled = result.exception() is not None and folder.exists(settings.failure_path)
        return [] if cancelled else result.result(), self._status(group, before, is_final=True)

    def _cancel(self, group: str) -> None:
        if self._context is None:
            self._spark.interruptTag(group)
        else:
            self._context.cancelJobGroup(group)

    def _collect(self, submission: Submission, group: str) -> list[bytes]:
        def stage(frame: Any, kind: str, columns: dict[str, str]) -> Any:
            arguments = (kind, submission.settings, self._chunk_bytes, self._compares_attempts)
            function = task_function(ArchiveFile(*submission.archive), *arguments)
            return frame.mapInArrow(function, ", ".join(map(" ".join, columns.items())))

        frame, kind = self._spark.range(0, submission.tasks, 1, submission.tasks), submission.kind
        if self._context is None and kind == PROBE:
            frame = self._spark.range(PROBES_MAX)  # one task for each core shows their number
        if kind == MAP:
            slot, *order, data = SHUFFLE_COLUMNS
            frame = stage(frame, MAP, SHUFFLE_COLUMNS).repartition(submission.partitions, slot)
            frame, kind = frame.select(*order, data).sortWithinPartitions(*order), REDUCE
        frame = stage(frame, kind, REPORT_COLUMNS)
        if self._context is None:
            self._spark.addTag(group)
        else:
            self._context.setJobGroup(group, submission.name)
        try:
            return [bytes(row[0]) for row in frame.collect()]
        finally:
            if self._context is not None:  # the JVM's thread may serve the caller next
                self._context._jsc.clearJobGroup()

    def _status(self, group: str, before: ClusterStatus, is_final: bool = False) -> ClusterStatus:
        """Return the status, with the attempts and losses since `before`."""
        if self._context is None:
            return ClusterStatus(is_known=False)
        # PySpark's status tracker has no cores and no lost executors; the store behind it has.
        context = self._context._jsc.sc()
        if is_final:
            context.listenerBus().waitUntilEmpty()  # the status follows the events
        listed = context.statusStore().executorList(False)
        executors = [listed.apply(index) for index in range(listed.size())]
        status = ClusterStatus(
            sum(one.totalCores() for one in executors if one.isActive()),
            sum(not one.isActive() for one in executors) - before.executors_lost,
            sum(one.completedTasks() for one in executors) - before.attempts_completed,
            sum(one.failedTasks() for one in executors) - before.attempts_failed,
        )
        tracker = self._context.statusTracker()
        jobs = [tracker.getJobInfo(number) for number in tracker.getJobIdsForGroup(group)]
        numbers = sorted(number for job in jobs if job for number in job.stageIds)
        stages = [stage for stage in map(tracker.getStageInfo, numbers) if stage]
        # Adaptive execution runs the map stage as a job of its own, and skips it in the next.
        for stage in [one for one in stages if one.numActiveTasks] or stages[-1:]:
            is_last = len(numbers) > 1 and stage.stageId == numbers[-1]
            tasks, done = stage.numTasks, stage.numCompletedTasks
            return status._replace(in_last_stage=is_last, tasks=tasks, tasks_done=done)
        return status
