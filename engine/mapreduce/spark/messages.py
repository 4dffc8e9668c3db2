"""Messages of a job on Spark: between the program, the driver process and the tasks.

They are msgpack arrays of their fields. All three run the same copy of the engine, so the messages
have no version.
"""

from __future__ import annotations

from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.record import Record

PROBE, CUT, SAMPLE, MAP, REDUCE, WRITE, COLUMNS, ALIGN, CALL, FAILED = (
    "probe", "cut", "sample", "map", "reduce", "write", "columns", "align", "call", "failed",
)  # fmt: skip
"""Kinds of tasks and of their reports; `tasks` describes them."""
STATUS, DONE = "status", "done"
"""Kinds of the messages from the driver process to its parent: the progress of a Spark job, and its
result. An error has the kind `FAILED`."""

SHUFFLE_COLUMNS = dict.fromkeys(("slot", "part", "task", "section", "chunk"), "int")
SHUFFLE_COLUMNS["data"] = "binary"
REPORT_COLUMNS = {"report": "binary"}
"""Schema of the rows in which tasks return their reports to Spark: one binary column."""

SENTENCE_MARK = "engine: "
"""Prefix that marks the message of an exception on an executor as written for the user, so that the
driver can pick it out of Spark's stack trace."""
SHARED_STORAGE = (
    "on Spark, the inputs and --out (or --scratch) must be in object storage such as s3://, or "
    "where all executors reach them under the same path, as the same user"
)


class ArchiveFile(Record):
    """Location and digests of the archive that brings engine and the job's code to the
    executors."""

    path: str
    digest: str
    """SHA-256 of the file."""
    library: str
    """Digest of the copy of engine in the archive. An executor that has imported the same copy
    already does not import it again."""


class TaskSettings(Record):
    """Settings that all tasks of a submission share."""

    shared_folder: str
    failure_path: str
    """Path of a shared file to which the first failing task writes its `Failure`. Once it exists,
    the other tasks skip their work."""
    arguments_path: str = ""
    """Path of a shared file with the packed arguments of all tasks. Each task reads only its own,
    so that Spark need not send all of them to every task."""
    offsets: tuple[int, ...] = ()
    """Offset of each task's argument in the file at `arguments_path`, followed by the size of that
    file."""
    job_config: tuple[Any, ...] = ()
    """The fields of the job's `JobConfig`. It is empty for the kinds `PROBE` and `CALL`, which run
    no job."""
    record_timeout: float | None = None
    slots: tuple[int, ...] = ()
    """For each partition, the number by which Spark shuffles its rows. The numbers are chosen so
    that each partition goes to a reduce task of its own."""
    layout: bytes = b""
    """If the job's tasks are repeated because they guessed wrongly which parts of a pair go into
    which of the `output_columns`: the right answer. See `outputs.output_notes`."""
    withheld_protocols: tuple[str, ...] = ()
    """The protocols for which the driver has settings of fsspec that it does not send."""


class TaskCall(Record):
    """Message from a Spark task to the child process that runs the job's code, which says what work
    to do."""

    root: str
    """Folder of the unpacked archive."""
    settings: tuple[Any, ...]
    """Fields of the `TaskSettings`."""
    kind: str
    argument: Any
    folder: str
    """The task's folder on the executor's disk."""
    skipped: tuple[tuple[int, tuple[int, ...]], ...] = ()
    """For each split or partition of the task: its number, and the numbers of the records or keys
    to skip in it."""


class Submission(Record):
    """A request to run one Spark job, and to return the reports of its tasks."""

    name: str
    archive: tuple[str, ...]
    """Fields of an `ArchiveFile` in the shared folder."""
    kind: str
    """Kind of the tasks. With `MAP`, the same Spark job goes on to shuffle their rows and to run
    the reduce tasks."""
    settings: bytes
    """Packed `TaskSettings`."""
    tasks: int
    partitions: int
    fsspec_settings: dict[str, str]
    """The driver's settings of fsspec for the protocols of the job's URLs.

    They may hold credentials, so they reach executors only inside the task function. They are never
    put into a file, a row or a setting of Spark, which its logs and pages would show.
    """


class ClusterStatus(Record):
    """State of the cluster, and the progress of a submission."""

    cores: int = 0
    executors_lost: int = 0
    attempts_completed: int = 0
    attempts_failed: int = 0
    in_last_stage: bool = False
    tasks: int = 0
    """Number of tasks in the current stage."""
    tasks_done: int = 0
    is_known: bool = True
    """False if the other fields are meaningless, because the session uses Spark Connect or the
    platform hides its status."""


class Failure(Record):
    """An error of a task that would recur on a retry, such as an exception in `map`. It ends the
    job."""

    text: str
    detail: str = ""
    reason: str = ""
    """Category of the error, such as "user" or "input"; see `engine.mapreduce.messages.Failed`."""


class TaskReport(Record):
    """Result of a task."""

    kind: str
    number: int
    """Number of the task, or its partition."""
    fields: tuple[Any, ...] = ()
    """The task's result: the fields of a `Committed` for map, of a `Reduced` for reduce, of a
    `Failure` after an error, or the return value of any other kind of task."""
    deaths: int = 0
    peak_memory: int = 0
    layout: tuple[Any, ...] = ()
    """Fields of the `TableLayout` of an output file."""


def pack(value: Any) -> bytes:
    """Return a message as bytes."""
    data: bytes = msgpack.packb(value, unicode_errors="surrogatepass")
    return data


def unpack(data: bytes) -> Any:
    """Return the fields of a packed message."""
    return msgpack.unpackb(data, use_list=False, unicode_errors="surrogatepass")
