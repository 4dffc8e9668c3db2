"""Tasks for the executor as the gateway holds them, and the pipeline of a connection."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from engine.redis.executor.requests import CONFIRMS, Result, Task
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

    __slots__ = ("end", "reply")

    def __init__(self, reply: bytes | None = None) -> None:
        self.reply = reply
        self.end: Int64 = 0
        """Position after the reply in the output of the connection, once it is there."""


class Job(Slot):
    """A task for the executor of `shard`, of about `size` bytes. Its result is its reply, unless
    `on_result` takes it. `timeout` is that of a blocking command in milliseconds, or 0. While
    that one `is_hopeful`, it travels like any other write, and waits only if it finds nothing.
    `client` is set for a pop, whose elements are put back unless that client gets the reply."""

    __slots__ = (
        "client", "is_hopeful", "is_write", "on_result", "shard", "size", "task", "timeout",
    )  # fmt: skip

    def __init__(self, task: Task, shard: int, size: Int64, is_write: bool) -> None:
        self.reply, self.task, self.shard, self.size = None, task, shard, size
        self.is_write, self.is_hopeful, self.end = is_write, False, 0
        self.client: Any = None
        self.on_result: Callable[[Result], None] | None = None
        self.timeout: int | None = None

    def was_passed_on(self) -> bool | None:
        """Return whether the reply to a pop was written to the socket; None if it may still be."""
        if 0 < self.end <= self.client.sent_bytes:
            return True
        return False if self.client.is_closed else None


class Pipeline:
    """Consecutive commands of a connection, which travel together. The next ones wait until all of
    these are answered. Earlier pipelines have lower tickets, and go first."""

    __slots__ = (
        "client", "in_flight", "is_closed", "pop", "scripts", "size", "slots", "started_at",
        "ticket", "unsent", "wait",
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
        self.pop: Job | None = None
        """Last job that has only pops."""

    def add(self, job: Job) -> None:
        """Add a job, whose slot the caller adds."""
        self.unsent.append(job)
        self.size += job.size
        if self.size >= BYTES_MAX or len(self.unsent) >= JOBS_MAX:
            self.is_closed = True

    def add_pop(self, job: Job) -> None:
        """Note that a job has only pops."""
        job.client, self.pop, self.scripts[CONFIRMS] = self.client, job, b""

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
