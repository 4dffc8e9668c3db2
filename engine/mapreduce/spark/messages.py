"""Messages of a job on Spark: between the program, the driver process and the tasks.

They are msgpack arrays of their fields. All three run the same copy of the engine, so the messages
have no version.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from engine.record import Record

if TYPE_CHECKING:
    import socket

PROBE, MAP, REDUCE, FAILED = "probe", "map", "reduce", "failed"
"""Kinds of tasks and of their reports."""
STATUS, DONE = "status", "done"
"""Kinds of the driver's messages, besides `FAILED`."""

SHARED_STORAGE = (
    "on Spark, the inputs, --out and --scratch must be on storage that all executors reach under "
    "the same path, as the same user"
)


class TaskSettings(Record):
    """Settings that all tasks of a submission share."""

    shared_folder: str
    """Directory into which they write: that of the output's parts."""
    failure_path: str
    """File with the first `Failure`. Once it exists, tasks skip their work."""
    job_config: tuple[Any, ...] = ()
    """Fields of a `JobConfig`."""
    record_timeout: float | None = None


class Submission(Record):
    """A request to the driver process: run one Spark job, and return the reports of its tasks."""

    name: str
    archive: str
    kind: str
    """`PROBE`, or `MAP`, which is followed by the shuffle and the reduce tasks."""
    settings: bytes
    """Packed `TaskSettings`."""
    tasks: tuple[bytes, ...]
    """Packed argument of each task."""
    partitions: int = 0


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


class Failure(Record):
    """An error that another attempt would have as well."""

    text: str
    detail: str = ""
    reason: str = ""
    """As in `messages.Failed`."""


class TaskReport(Record):
    """Result of a task."""

    kind: str
    number: int
    """Number of the task, or its partition."""
    fields: tuple[Any, ...] = ()
    """Fields of a `Committed`, `Reduced` or `Failure`."""
    deaths: int = 0
    peak_memory: int = 0


def pack(value: Any) -> bytes:
    """Return a message as bytes."""
    data: bytes = msgpack.packb(value, unicode_errors="surrogatepass")
    return data


def unpack(data: bytes) -> Any:
    """Return the fields of a packed message."""
    return msgpack.unpackb(data, use_list=False, unicode_errors="surrogatepass")


def receive_all(connection: socket.socket) -> Iterator[Any]:
    """Yield the fields of each message that arrives, until the connection ends."""
    unpacker = msgpack.Unpacker(use_list=False, unicode_errors="surrogatepass", max_buffer_size=0)
    try:
        while data := connection.recv(1 << 20):
            unpacker.feed(data)
            yield from unpacker
    except ConnectionError:
        return
