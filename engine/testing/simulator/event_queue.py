"""Event queue in virtual time, with a seeded random generator and a replayable trace.

Equal seeds give equal traces, under any PYTHONHASHSEED and in any process: every random number
depends only on the numbers drawn before it. `EventQueue.digest` returns a hash of the trace, so two
runs can be compared without storing their traces.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from hashlib import blake2b
from heapq import heappop, heappush
from math import log

from engine.sansio import Nanos

MILLISECOND: Nanos = 1_000_000


class Crashed(Exception):
    """Crash of the simulated process at a named crash point."""


class StepLimitReached(Exception):
    """Raised when `EventQueue.should_stop` returns true."""


class EventQueue:
    """Runs actions in the order of their virtual times. Actions with equal times run in the order
    in which they were scheduled."""

    def __init__(self, seed: int, *, trace: bool = False, keep: bool = False) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.now: Nanos = 0
        self.lines: list[str] = []
        """Trace, if `keep` is set."""
        self.tracing = trace or keep
        """True if `log` does anything; frequent callers check this first."""
        self.should_stop: Callable[[], bool] | None = None
        """Called before every event; a true result ends the run with `StepLimitReached`."""
        self._keep = keep
        self._hash = blake2b(digest_size=8)
        self._heap: list[tuple[Nanos, int, Callable[..., None], tuple[object, ...]]] = []
        self._count = 0

    def schedule[*Args](
        self, delay: Nanos, action: Callable[[*Args], None], *arguments: *Args
    ) -> None:
        self._count += 1
        heappush(self._heap, (self.now + delay, self._count, action, arguments))

    def schedule_random[*Args](
        self, mean: Nanos, action: Callable[[*Args], None], *arguments: *Args
    ) -> None:
        """Schedule an action after an exponentially distributed delay."""
        self.schedule(self.exponential_delay(mean), action, *arguments)

    def schedule_within[*Args](
        self, limit: Nanos, action: Callable[[*Args], None], *arguments: *Args
    ) -> None:
        """Schedule an action after a uniformly distributed delay below `limit`."""
        self.schedule(self.rng.randrange(limit), action, *arguments)

    def step(self) -> bool:
        """Run the next action. Returns False if the queue is empty."""
        if not self._heap:
            return False
        if self.should_stop is not None and self.should_stop():
            raise StepLimitReached
        self.now, _, action, arguments = heappop(self._heap)
        action(*arguments)
        return True

    def run_until(self, end: Nanos) -> None:
        """Run actions until virtual time has passed `end`. The queue must not become empty
        before."""
        heap = self._heap
        while self.now <= end:
            if self.should_stop is not None and self.should_stop():
                raise StepLimitReached
            self.now, _, action, arguments = heappop(heap)
            action(*arguments)

    def chance(self, probability: float) -> bool:
        """Return True with this probability. Draws no random number for 0."""
        return probability > 0 and self.rng.random() < probability

    def exponential_delay(self, mean: Nanos) -> Nanos:
        """Draw an exponentially distributed delay of at least 1 ns."""
        return 1 + int(-log(1.0 - self.rng.random()) * mean)

    def log(self, source: str, event: str, *details: object) -> None:
        """Append a line to the trace, if tracing is on."""
        if not self.tracing:
            return
        line = f"{self.now / MILLISECOND:12.3f}  {source:<12} {event:<10} "
        line = (line + " ".join(map(str, details))).rstrip()
        self._hash.update(line.encode() + b"\n")
        if self._keep:
            self.lines.append(line)

    def digest(self) -> str:
        """Return the digest of the trace so far."""
        return self._hash.hexdigest()


class SimulatedClock:
    """Clock of a simulated computer, which may run faster or slower than virtual time."""

    def __init__(self, queue: EventQueue) -> None:
        self._queue = queue
        self._base_reading = self._base_time = queue.now
        self._rate = 1, 1

    def set_rate(self, numerator: int, denominator: int) -> None:
        """Advance `numerator` nanoseconds for every `denominator` ns of virtual time, from now
        on."""
        self._base_reading, self._base_time = self.now(), self._queue.now
        self._rate = numerator, denominator

    def now(self) -> Nanos:
        numerator, denominator = self._rate
        return self._base_reading + (self._queue.now - self._base_time) * numerator // denominator

    def delay_until(self, reading: Nanos) -> Nanos:
        """Return the virtual time until the clock shows `reading`; 0 if it already does."""
        numerator, denominator = self._rate
        due = self._base_time - (self._base_reading - reading) * denominator // numerator
        return max(0, due - self._queue.now)
