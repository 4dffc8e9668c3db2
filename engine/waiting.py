"""Polling for conditions that cannot be waited for directly, such as the state of another process.

This is the only module that sleeps. Where a descriptor or an event can signal the change, block on
that instead.
"""

from __future__ import annotations

import time

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


POLL_SECONDS = 0.05


def wait_until[T](
    condition: Callable[[], T], timeout: float | None, poll: float = POLL_SECONDS
) -> T:
    """Call `condition` every `poll` seconds, and return its first true result, or its last false
    one after `timeout` seconds. None waits without limit."""
    deadline = Deadline(timeout, poll)
    while True:
        if (result := condition()) or not deadline.wait():
            return result


class Deadline:
    """Timeout and poll interval for a hand-written polling loop. Use it instead of `wait_until` if
    the loop keeps state between its checks.

    For costly checks, `poll_max` lets the interval grow to an eighth of the time waited so far.
    """

    def __init__(
        self, timeout: float | None, poll: float = POLL_SECONDS, poll_max: float = 0
    ) -> None:
        self.timeout, self._began = timeout, time.monotonic()
        self._poll, self._poll_max = poll, poll_max

    def renew(self) -> None:
        """Start the timeout again, as after progress."""
        self._began = time.monotonic()

    def wait(self) -> bool:
        """Wait until the next check is due. Returns False at once if the timeout has passed."""
        now = time.monotonic()
        if self.timeout is not None and now >= self._began + self.timeout:
            return False
        time.sleep(max(self._poll, min((now - self._began) / 8, self._poll_max)))
        return True


def pause(seconds: float) -> None:
    """Sleep for `seconds`. Use it only where the delay itself is the purpose, as for the duration
    of a fault or a rate limit, and never to wait for a condition."""
    time.sleep(seconds)
