"""Pipes between simulated processes that fail as ZeroMQ pipes do.

A pipe is FIFO. It may silently drop a message (as a full pipe does). When its connection breaks,
all messages in it are lost, in both directions, and neither side is certain to be notified.
`duplicate` and `reorder` are harsher than ZeroMQ: they stand for peers that send a message twice,
or over two connections.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any

from engine.record import Record
from engine.sansio import Nanos
from engine.testing.simulator.bandwidth import Bandwidth
from engine.testing.simulator.event_queue import MILLISECOND, EventQueue

LATE_DELAY: Nanos = 400 * MILLISECOND


class PipeFaults(Record):
    """Fault rates per message."""

    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    late: float = 0.0
    """Probability that a message gets a long extra delay, of `LATE_DELAY` on average, so that it is
    outdated when it arrives."""
    delay: Nanos = MILLISECOND // 10
    """Mean delay; exponentially distributed."""
    latency: Nanos = 0
    """Delay of every message, in addition to the random one."""


def pipe_faults(plan: Mapping[str, Any]) -> PipeFaults:
    """Return the rates of message faults in `plan`, the random settings of one seed."""
    return PipeFaults(**{name: plan[name] for name in PipeFaults._fields if name in plan})


class Network:
    """Network of a cluster: all its pipes."""

    def __init__(self, queue: EventQueue, faults: PipeFaults) -> None:
        self.queue, self.faults = queue, faults
        self.bandwidth = Bandwidth(queue)
        self._arrivals: dict[Hashable, Nanos] = {}
        self._incarnations: dict[Hashable, int] = {}

    def heal(self) -> None:
        """Send all further messages without faults."""
        self.faults = PipeFaults()
        self.bandwidth.limit(0)

    def break_pipe(self, pipe: Hashable) -> None:
        """Break the connection: all messages in the pipe are lost."""
        self._incarnations[pipe] = self._incarnations.get(pipe, 0) + 1
        self._arrivals.pop(pipe, None)

    def send[Message](
        self,
        pipe: Hashable,
        deliver: Callable[[Message], None],
        message: Message,
        *,
        once: bool = False,
        faults: PipeFaults | None = None,
    ) -> None:
        """Put a message into a pipe.

        The first message of a new pipe is never dropped. With `once`, a message is neither
        duplicated nor reordered. `faults` replaces those of the network.
        """
        queue, faults = self.queue, faults or self.faults
        if pipe in self._arrivals and queue.chance(faults.loss):
            queue.log("network", "lose", message)
            return
        arrival = queue.now + faults.latency + queue.exponential_delay(faults.delay)
        if not once and queue.chance(faults.late):
            arrival += queue.exponential_delay(LATE_DELAY)
        elif once or not queue.chance(faults.reorder):
            arrival = max(arrival, self._arrivals.get(pipe, 0) + 1)
            self._arrivals[pipe] = arrival
        incarnation = self._incarnations.get(pipe, 0)
        queue.schedule(arrival - queue.now, self._deliver, pipe, incarnation, deliver, message)
        if not once and queue.chance(faults.duplicate):
            later = arrival - queue.now + queue.exponential_delay(20 * faults.delay)
            queue.schedule(later, self._deliver, pipe, incarnation, deliver, message)

    def _deliver[Message](
        self, pipe: Hashable, incarnation: int, deliver: Callable[[Message], None], message: Message
    ) -> None:
        if self._incarnations.get(pipe, 0) == incarnation:
            deliver(message)
