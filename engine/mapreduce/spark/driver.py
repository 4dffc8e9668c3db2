"""The driver process: owns the Spark session, and runs the submissions of its parent as Spark jobs.

It is a process of its own, so that PySpark's threads, signal handlers and log never touch the
user's program. It ends, with its JVM, when the connection to its parent ends for any reason.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from queue import SimpleQueue
from time import monotonic
from typing import Any

from engine.mapreduce.spark.messages import (
    DONE,
    FAILED,
    MAP,
    REDUCE,
    STATUS,
    ClusterStatus,
    Submission,
    TaskSettings,
    pack,
    receive_all,
    unpack,
)
from engine.storage.files import remove_tree

STATUS_SECONDS = 1.0
CANCEL_SECONDS = 2.0
"""Time after a task's failure in which a job may end by itself, which keeps its Python workers."""
STOP_SECONDS = 20.0
"""Time for the JVM to unregister from the master before it is killed."""

_PYTHON_ADVICE = "name a suitable Python of the executors with --conf spark.pyspark.python=PATH"
_KNOWN_FAILURES = (
    (
        r"Python in worker has different version:? \(?(\d+)[.,] ?(\d+)",
        "The executors run Python {0}.{1}, but this is Python {python}; {advice}.",
    ),
    (
        r"RuntimeError: the kernels do not load on (.*)",
        "The engine's kernels, built for {platform}, do not load on the executors ({0}); "
        "start the job from a computer with their platform.",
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
)
"""Patterns in Spark's exceptions, and the sentences that explain them."""


def main(descriptor: int, folder: str) -> None:
    """Serve the parent at the other end of a socket. Its first message has Spark's settings."""
    connection = socket.socket(fileno=descriptor)
    connection.set_inheritable(False)
    inbox: SimpleQueue[Any] = SimpleQueue()
    threading.Thread(target=_receive_until_closed, args=(connection, inbox, folder)).start()

    def send(kind: str, *fields: Any) -> None:
        connection.sendall(pack((kind, *fields)))

    try:
        driver = _Driver(inbox.get())
        while True:
            try:
                send(DONE, *driver.run(Submission(*inbox.get()), lambda one: send(STATUS, one)))
            except Exception as error:
                send(FAILED, explain_failure(f"{type(error).__name__}: {error}"))
    except Exception as error:
        send(FAILED, explain_failure(f"{type(error).__name__}: {error}\n{_read_log(folder)}"))


def _receive_until_closed(connection: socket.socket, inbox: SimpleQueue[Any], folder: str) -> None:
    """Queue the parent's messages; then stop the JVM, whatever the main thread does, and exit."""
    import psutil

    try:
        for message in receive_all(connection):
            inbox.put(message)
        children = psutil.Process().children(recursive=True)
        for stop in (psutil.Process.terminate, psutil.Process.kill):
            for child in children:
                try:
                    stop(child)
                except psutil.NoSuchProcess:
                    continue
            _, children = psutil.wait_procs(children, STOP_SECONDS)
        remove_tree(folder)
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # also a JVM that has started meanwhile


def _read_log(folder: str) -> str:
    try:
        with open(os.path.join(folder, "log"), errors="replace") as file:
            return file.read(1 << 20)
    except FileNotFoundError:
        return ""


def explain_failure(text: str) -> str:
    """Return one sentence for the text of an exception of Spark, which may have stack traces."""
    python, platform = sysconfig.get_python_version(), sysconfig.get_platform()
    for pattern, sentence in _KNOWN_FAILURES:
        if found := re.search(pattern, text):
            values = {"python": python, "platform": platform, "advice": _PYTHON_ADVICE}
            return sentence.format(*found.groups(), **values)
    causes = re.findall(r"^.*?\b\w*(?:Error|Exception): +(\S.*)", text, re.MULTILINE)
    causes = [one for one in causes if not one.startswith("An error occurred while calling")]
    cause = (causes[-1] if causes else text.strip().partition("\n")[0])[:500].rstrip(". ")
    return f"Spark cannot run the job: {cause}; --conf spark.log.level=WARN shows Spark's log."


def _task_function(archive: str, kind: str, settings: bytes) -> Callable[[Any], Iterator[Any]]:
    """Return the function that PySpark sends to executors; it imports the rest from the archive."""
    wanted = sysconfig.get_config_var("EXT_SUFFIX")

    def run(batches: Iterable[Any]) -> Iterator[Any]:
        from pyspark import SparkFiles

        root = os.path.realpath(SparkFiles.get(archive))
        if "engine" not in sys.modules:
            sys.path.insert(0, os.path.join(root, "lib"))
        try:
            import engine.kernels.shuffle  # noqa: F401
        except ImportError as error:
            same = sysconfig.get_config_var("EXT_SUFFIX") == wanted
            reason = error if same else sysconfig.get_platform()
            raise RuntimeError(f"the kernels do not load on {reason}") from None
        from engine.mapreduce.spark.tasks import run_tasks

        return run_tasks(root, kind, settings, batches)

    return run


class _Driver:
    """A Spark session, and the archives that its executors have."""

    def __init__(self, settings: Iterable[tuple[str, str]]) -> None:
        from pyspark import SparkConf
        from pyspark.sql import SparkSession

        from engine.mapreduce.spark.tasks import BATCH_ROWS

        conf = SparkConf().setAll(list(settings))
        conf.set("spark.sql.execution.arrow.maxRecordsPerBatch", str(BATCH_ROWS))
        self._spark = SparkSession.builder.config(conf=conf).getOrCreate()
        self._context = self._spark.sparkContext
        self._archives: set[str] = set()
        self._submissions = 0

    def run(
        self, submission: Submission, report: Callable[[ClusterStatus], None]
    ) -> tuple[list[bytes], ClusterStatus]:
        """Return the packed reports, none if a task's failure cancels the job, and the status."""
        self._submissions += 1
        group = f"engine-{self._submissions}"
        failure_path = TaskSettings(*unpack(submission.settings)).failure_path
        before = self._status(group, ClusterStatus())
        last_seen_well = monotonic()
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(self._collect, submission, group)
            while not wait([result], STATUS_SECONDS).done:
                report(self._status(group, before))
                if not os.path.exists(failure_path):
                    last_seen_well = monotonic()
                elif monotonic() - last_seen_well > CANCEL_SECONDS:
                    self._context.cancelJobGroup(group)
        self._context._jsc.sc().listenerBus().waitUntilEmpty()  # the status follows the events
        cancelled = result.exception() is not None and os.path.exists(failure_path)
        return [] if cancelled else result.result(), self._status(group, before)

    def _collect(self, submission: Submission, group: str) -> list[bytes]:
        import pyarrow as pa
        from pyspark.sql.pandas.types import from_arrow_schema

        from engine.mapreduce.spark.tasks import REPORT_SCHEMA, SHUFFLE_SCHEMA

        def stage(frame: Any, kind: str, schema: Any) -> Any:
            archive = os.path.basename(submission.archive)
            function = _task_function(archive, kind, submission.settings)
            return frame.mapInArrow(function, from_arrow_schema(schema))

        if submission.archive not in self._archives:
            self._context.addArchive(submission.archive)
            self._archives.add(submission.archive)
        self._context.setJobGroup(group, submission.name)
        tasks = submission.tasks
        self._spark.conf.set("spark.sql.leafNodeDefaultParallelism", len(tasks))  # a task per row
        table = pa.table({"number": list(range(len(tasks))), "argument": list(tasks)})
        frame, kind = self._spark.createDataFrame(table), submission.kind
        if kind == MAP:
            frame = stage(frame, MAP, SHUFFLE_SCHEMA)
            frame = frame.repartitionById(submission.partitions, "partition")
            frame, kind = frame.sortWithinPartitions(*SHUFFLE_SCHEMA.names[:-1]), REDUCE
        reports: list[bytes] = stage(frame, kind, REPORT_SCHEMA).toArrow()["report"].to_pylist()
        return reports

    def _status(self, group: str, before: ClusterStatus) -> ClusterStatus:
        """Return the status, with the attempts and losses since `before`."""
        # PySpark's status tracker has no cores and no lost executors; the store behind it has.
        listed = self._context._jsc.sc().statusStore().executorList(False)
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
        for number in numbers:
            stage = tracker.getStageInfo(number)
            if stage and (stage.numCompletedTasks < stage.numTasks or number == numbers[-1]):
                last, done = number == numbers[-1], stage.numCompletedTasks
                return status._replace(in_last_stage=last, tasks=stage.numTasks, tasks_done=done)
        return status


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
