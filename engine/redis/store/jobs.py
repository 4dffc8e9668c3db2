"""Tasks for the executor as the gateway holds them, and the pipeline of a connection."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from engine.redis.executor.requests import Result, Task
from engine.sansio import Int64, Nanos

JOBS_MAX = 1000
BYTES_MAX = 1 << 20
"""Number and size of jobs after which a pipeline takes no further command."""

_tickets = count()


def words_size(words: Sequence[bytes]) -> Int64:
    """Return the bytes that words need in a frame, at most."""
    size: Int64 = 16
    for word in words:
        size += len(word) + 5
    return size


class Slot:
    """Place of a reply among those of a connection; `reply` is None until it is known."""

    __slots__ = ("reply",)

    def __init__(self, reply: bytes | None = None) -> None:
        self.reply = reply


class Job(Slot):
    """A task for the executor of `shard`, of about `size` bytes. Its result is its reply, unless
    `on_result` takes it. `timeout` is that of a blocking command in milliseconds, or 0. While
    that one `is_hopeful`, it travels like any other write, and waits only if it finds nothing."""

    __slots__ = ("is_hopeful", "is_write", "on_result", "shard", "size", "task", "timeout")

    def __init__(self, task: Task, shard: int, size: Int64, is_write: bool) -> None:
        self.reply, self.task, self.shard, self.size = None, task, shard, size
        self.is_write, self.is_hopeful = is_write, False
        self.on_result: Callable[[Result], None] | None = None
        self.timeout: int | None = None


class Pipeline:
    """Consecutive commands of a connection, which travel together. The next ones wait until all of
    these are answered. Earlier pipelines have lower tickets, and go first."""

    __slots__ = (
        "client", "in_flight", "is_closed", "scripts", "size", "slots", "started_at", "ticket",
        "unsent", "wait",
    )  # fmt: skip

    def __init__(self, client: Any, now: Nanos) -> None:
        self.client, self.started_at, self.ticket = client, now, next(_tickets)
        self.slots: deque[Slot] = deque()
        self.unsent: list[Job] = []
        self.scripts: dict[bytes, bytes] = {}
        self.size: Int64 = 0
        self.in_flight: Int64 = 0
        self.is_closed = False
        """Set if it takes no further command."""
        self.wait: Share | None = None
        """Blocking command in flight."""

    def add(self, job: Job) -> None:
        """Add a job, whose slot the caller adds."""
        self.unsent.append(job)
        self.size += job.size
        if self.size >= BYTES_MAX or len(self.unsent) >= JOBS_MAX:
            self.is_closed = True

    def add_reply(self, reply: bytes) -> None:
        """Add the reply to a command that needs no job."""
        self.slots.append(Slot(reply))
        self.size += len(reply) + 64
        self.is_closed |= self.size >= BYTES_MAX


class Share:
    """Jobs of one pipeline for one shard. They are sent in one frame, and run in their order."""

    __slots__ = ("is_write", "jobs", "pipeline", "size")

    def __init__(self, pipeline: Pipeline) -> None:
        self.pipeline, self.is_write = pipeline, False
        self.size: Int64 = 0
        self.jobs: list[Job] = []
