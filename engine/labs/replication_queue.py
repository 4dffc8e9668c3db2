"""Queue of operations that a primary has not yet replicated to its backup.

A primary answers an operation when its backup has acknowledged it. Until then the operation waits
here. It is sent to the backup at once and, without an acknowledgement, again after
`retry_interval`, with all operations after it (go-back-N). The backup applies operations in order
and acknowledges the last one. Each client has at most one operation waiting, so the queue is never
longer than the number of clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from engine.sansio import Link, Nanos

BATCH_BYTES = 1 << 20
"""Approximate maximum size of one message."""


class _OfClient(Protocol):
    @property
    def client(self) -> int: ...


class ReplicationQueue[Operation: _OfClient]:
    """Queue of the operations that the backup has not acknowledged yet, in order. `size_of` returns
    the size of an operation in bytes.

    Invariants: the first `_sent_count` operations were sent to the backup since the last
    `resend_all`. `_reply_links` has, for the client of each operation, the link to answer on.
    """

    def __init__(self, retry_interval: Nanos, size_of: Callable[[Operation], int]) -> None:
        self._retry_interval, self._size_of = retry_interval, size_of
        self._waiting: list[Operation] = []
        self._reply_links: dict[int, Link] = {}
        self._sent_count = 0
        self._retry_at: Nanos | None = None

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def retry_at(self) -> Nanos | None:
        """Return when unacknowledged operations must be sent again."""
        return self._retry_at if self._waiting else None

    def add(self, operation: Operation, link: Link) -> None:
        """Append an operation, to be answered over `link`. If an operation of this client is queued
        already, only the link is updated."""
        if operation.client not in self._reply_links:
            self._waiting.append(operation)
        self._reply_links[operation.client] = link

    def resend_all(self) -> None:
        """Mark all waiting operations as unsent, because earlier messages were lost or went to
        another backup."""
        self._sent_count = 0

    def batches_to_send(self, now: Nanos) -> list[tuple[int, tuple[Operation, ...]]]:
        """Return the batches of operations that must be sent to the backup now. Each is a pair
        (position of its first operation in the queue, operations)."""
        if self._retry_at is not None and now >= self._retry_at:
            self._sent_count = 0
        batches: list[tuple[int, tuple[Operation, ...]]] = []
        while self._sent_count < len(self._waiting):
            begin, size = self._sent_count, 0
            while self._sent_count < len(self._waiting) and size < BATCH_BYTES:
                size += self._size_of(self._waiting[self._sent_count])
                self._sent_count += 1
            batches.append((begin, tuple(self._waiting[begin : self._sent_count])))
            self._retry_at = now + self._retry_interval
        return batches

    def pop_acknowledged(self, count: int) -> list[tuple[Operation, Link]]:
        """Remove the first `count` operations, or all if there are fewer, and return each with the
        link to its client. Callers also use this to drop operations that they will reject."""
        acknowledged, self._waiting = self._waiting[:count], self._waiting[count:]
        self._sent_count = max(0, self._sent_count - len(acknowledged))
        if not self._waiting:
            self._retry_at = None
        return [(operation, self._reply_links.pop(operation.client)) for operation in acknowledged]

    def check(self) -> None:
        """Assert that no more operations count as sent than are waiting, and that exactly the
        waiting clients have a link for their answer."""
        assert 0 <= self._sent_count <= len(self._waiting), (self._sent_count, len(self._waiting))
        assert self._reply_links.keys() == {operation.client for operation in self._waiting}
