"""Runs submissions as Spark jobs in a session, classic or Spark Connect, of version 4 or later.

It changes no setting of the session and adds no file to it, since the session may be the caller's.
"""

from __future__ import annotations

import os
import re
import sysconfig
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from copy import copy
from time import monotonic
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.spark.bootstrap import task_function, with_fsspec_settings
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
from engine.mapreduce.spark.resources import read_settings
from engine.mapreduce.spark.shared_folder import open_folder
from engine.mapreduce.spark.status_reader import StatusReader

VERSION_MIN = 4
"""Earlier versions of pyspark crash when they pickle a function on Python 3.14."""
STATUS_SECONDS = 1.0
CANCEL_SECONDS = 2.0
"""Time to wait after a task has failed before the Spark job is cancelled. If the job ends by itself
before that, Spark keeps its Python workers for the next job."""
BATCH_BYTES, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN = 64 << 20, 256 << 10, 1 << 10
"""Target size of an Arrow batch that Spark passes to a reduce task, and the upper and lower limits
for the size of the chunks into which shuffle data is cut, one per row."""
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
        r"OPERATION_CANCELED|SPARK_JOB_CANCELLED|Job \d+ cancelled (?!because SparkContext)",
        "The job was cancelled in Spark, for example with its job group or a tag; run it again.",
    ),
    (
        r"All masters are unresponsive",
        "No Spark master answers at this address; give the spark:// address that its log shows.",
    ),
)
"""Patterns in Spark's exceptions, and the sentences that explain them."""


def explain_failure(text: str) -> str:
    """Turn the text of an exception from Spark, which may have long stack traces, into one sentence
    for the user."""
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
    if int(version.partition(".")[0]) < VERSION_MIN:
        raise UsageError(
            f"{what} has version {version}, but jobs need Spark 4 or later; update it."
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
        self._status = StatusReader(self._context)
        self.resource_settings = read_settings(self._chosen_setting)

    def _setting(self, name: str) -> str:
        try:
            return str(self._spark.conf.get(name))
        except Exception:  # this version lacks it, or the platform hides it
            return ""

    def _chosen_setting(self, name: str) -> str:
        """Return the value of a Spark setting if it was set explicitly, or "" if it only has
        Spark's default."""
        try:
            return str(self._spark.conf.get(name, None) or "")
        except Exception:  # the platform hides it
            return ""

    def run(
        self, submission: Submission, report: Callable[[ClusterStatus], None]
    ) -> tuple[list[bytes], ClusterStatus]:
        """Run a submission as a Spark job, and call `report` with its status every second.

        Returns the packed reports of its tasks, and the final status. If a task has failed and the
        job was cancelled for that, there are no reports.
        """
        tag = f"engine-{os.urandom(6).hex()}"
        settings = TaskSettings(*unpack(submission.settings))
        folder = open_folder(settings.shared_folder)
        self._status.begin(tag, has_shuffle=submission.kind == MAP)
        last_seen_well = monotonic()
        with ThreadPoolExecutor(1) as pool:  # this thread stays free for signals and progress
            result = pool.submit(self._collector(self._frame(submission), tag, submission.name))
            try:
                while not wait([result], STATUS_SECONDS).done:
                    report(self._status.current())
                    if not folder.exists(settings.failure_path):
                        last_seen_well = monotonic()
                    elif monotonic() - last_seen_well > CANCEL_SECONDS:
                        break
            finally:
                while not result.done():
                    self._cancel(tag)
                    wait([result], STATUS_SECONDS)
        if result.exception() is not None and folder.exists(settings.failure_path):
            return [], self._status.current()
        return [bytes(row[0]) for row in result.result()], self._status.final()

    def _cancel(self, tag: str) -> None:
        if self._context is None:
            self._spark.interruptTag(tag)
        else:
            self._context.cancelJobsWithTag(tag)

    def _frame(self, submission: Submission) -> Any:
        archive = ArchiveFile(*submission.archive)

        def stage(frame: Any, kind: str, columns: dict[str, str]) -> Any:
            arguments = (kind, submission.settings, self._chunk_bytes, self._compares_attempts)
            function = task_function(archive, *arguments)
            function = with_fsspec_settings(function, submission.fsspec_settings)
            return frame.mapInArrow(function, ", ".join(map(" ".join, columns.items())))

        frame, kind = self._spark.range(0, submission.tasks, 1, submission.tasks), submission.kind
        if self._context is None and kind == PROBE:
            frame = self._spark.range(PROBES_MAX)  # one task for each core shows their number
        if kind == MAP:
            slot, *order, data = SHUFFLE_COLUMNS
            frame = stage(frame, MAP, SHUFFLE_COLUMNS).repartition(submission.partitions, slot)
            frame, kind = frame.select(*order, data).sortWithinPartitions(*order), REDUCE
        return stage(frame, kind, REPORT_COLUMNS)

    def _collector(self, frame: Any, tag: str, name: str) -> Callable[[], Any]:
        """Return a function that runs `frame.collect()` in another thread as if this thread had
        called it.

        Spark keeps the scheduler pool, the job group and the tags for each thread, so the function
        copies them from this one.
        """
        spark, context = self._spark, self._context
        if context is None:
            values = {key: copy(one) for key, one in vars(spark.client.thread_local).items()}

            def collect_remotely() -> Any:
                vars(spark.client.thread_local).update(values)
                spark.addTag(tag)
                return frame.collect()

            return collect_remotely
        scala = context._jsc.sc()
        properties = scala.getLocalProperties().clone()
        properties.putIfAbsent("spark.job.description", name)
        session_tags = () if spark.version.startswith("3.") else set(spark.getTags())

        def collect() -> Any:
            before = scala.getLocalProperties()
            scala.setLocalProperties(properties)
            try:
                context.addJobTag(tag)
                for one in session_tags:
                    spark.addTag(one)
                return frame.collect()
            finally:
                scala.setLocalProperties(before)  # the JVM's thread may serve the caller next

        return collect
