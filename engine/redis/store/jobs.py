"""Redis commands on their way from the gateway to the leaders. A `Job` is one command, transaction
or script that the executor at a leader is to run. A `Pipeline` holds the consecutive jobs of one
connection."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

from engine.redis.executor.requests import CONFIRMS, Result, Task
from engine.sansio import Int64, Nanos

JOBS_MAX = 1000
BYTES_MAX = 1 << 20
"""Limits on a connection's commands that are sent to the leaders together: their number, and their
total size in bytes."""

_tickets = count()


def words_size(words: Sequence[bytes]) -> Int64:
    """Return an upper bound on the bytes that a command's words take in a request frame."""
    size: Int64 = 16
    for word in words:
        size += len(word) + 5
    return size


class Slot:
    """Placeholder for one reply in a connection's ordered list of replies. `reply` is None until
    the reply is known."""

    __slots__ = ("end", "reply")

    def __init__(self, reply: bytes | None = None) -> None:
        self.reply = reply
        self.end: Int64 = 0
        """Byte offset at which this reply ends in the connection's output; 0 until the reply has
        been added to the output."""


class Job(Slot):
    """Redis command, transaction or script that the gateway sends to the leader of `shard`. `task`
    is its form in the request frame, and `size` its approximate size in bytes.

    * Its result becomes its reply, unless `on_result` is set and handles the result instead.
    * `timeout` is set for a blocking command: milliseconds, or 0 for no limit.
    * With `is_hopeful`, a blocking command is first sent like an ordinary write, and blocks only if
      that finds nothing.
    * `client` is set for a pop command, whose elements are put back unless that client gets the
      reply.
    """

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
        """Return True if the reply to this pop command has been written to the client's socket,
        False if the connection closed before that, and None if neither has happened yet."""
        if 0 < self.end <= self.client.sent_bytes:
            return True
        return False if self.client.is_closed else None


class Pipeline:
    """Consecutive commands of one connection that are sent to the leaders together. The
    connection's next commands wait until all of these are answered. `ticket` numbers the pipelines
    as they are created, and older ones are sent first."""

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
        """True if no further command may be added to this pipeline."""
        self.wait: Share | None = None
        """The blocking command of this pipeline, such as BLPOP, that has been sent to a leader and
        is not answered yet; None if there is none."""
        self.pop: Job | None = None
        """Last command or transaction in this pipeline that only pops elements, as LPOP does; None
        if there is none."""

    def add(self, job: Job) -> None:
        """Queue a command, transaction or script for sending. If the pipeline has now reached its
        limit, mark it as accepting no more. The caller must add the placeholder for the reply to
        `slots`."""
        self.unsent.append(job)
        self.size += job.size
        if self.size >= BYTES_MAX or len(self.unsent) >= JOBS_MAX:
            self.is_closed = True

    def add_pop(self, job: Job) -> None:
        """Mark a queued command or transaction as one that only pops elements, as LPOP does. The
        leader then puts the elements back if the client does not receive the reply."""
        job.client, self.pop, self.scripts[CONFIRMS] = self.client, job, b""

    def add_reply(self, reply: bytes) -> None:
        """Append a reply that the gateway has produced itself, so that it is sent after the replies
        to the pipeline's earlier commands."""
        self.slots.append(Slot(reply))
        self.size += len(reply) + 64
        self.is_closed |= self.size >= BYTES_MAX


class Share:
    """Those commands of one connection's pipeline that go to the same shard. They are sent in one
    frame, and run in order."""

    __slots__ = ("is_write", "jobs", "pipeline", "size")

    def __init__(self, pipeline: Pipeline) -> None:
        self.pipeline, self.is_write = pipeline, False
        self.size: Int64 = 0
        self.jobs: list[Job] = []
