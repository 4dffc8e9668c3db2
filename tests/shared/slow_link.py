"""One direction of a connection with limited bandwidth, for tests with a simulated clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from engine.sansio import NEVER, SECOND, Nanos

on_slow_links = pytest.mark.parametrize(
    ("mbit", "round_trip"),
    [(mbit, ms * SECOND // 1000) for mbit in (10, 100) for ms in (0, 80)],
    ids=["10", "10-far", "100", "100-far"],
)


class SlowLink:
    """Delivers messages in order, each after the time for its bytes and half of `round_trip`."""

    def __init__(self, mbit: int, round_trip: Nanos) -> None:
        self._mbit, self._delay = mbit, round_trip // 2
        self._queue: deque[tuple[Nanos, Any]] = deque()
        self._free_at: Nanos = 0
        self.sent_bytes = 0
        self.is_lost: Callable[[Any], bool] = lambda message: False

    def time_for(self, size: int) -> Nanos:
        return size * 8000 // self._mbit

    def send(self, now: Nanos, message: Any, size: int) -> None:
        """Send a message that has `size` bytes without its headers."""
        self.sent_bytes += size + 100
        self._free_at = max(now, self._free_at) + self.time_for(size + 100)
        if not self.is_lost(message):
            self._queue.append((self._free_at + self._delay, message))

    @property
    def next_arrival(self) -> Nanos:
        return self._queue[0][0] if self._queue else NEVER

    def receive(self, now: Nanos) -> list[Any]:
        arrived = []
        while self.next_arrival <= now:
            arrived.append(self._queue.popleft()[1])
        return arrived
