"""Body of the event loop that all services share: see `engine.sansio`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.sansio import (
    NEVER,
    POLL_BYTES_MAX,
    POLL_FRAMES_MAX,
    SECOND,
    Core,
    Environment,
    Event,
    LoopStalled,
    Nanos,
    Ready,
    Send,
    Synced,
)

STALL_MIN: Nanos = SECOND // 100
"""Shortest delay of the event loop that is reported to the core as `LoopStalled`. Shorter delays
are normal: timers are imprecise, and other processes need the CPU too."""

observers: list[Callable[[Server], None]] = []
"""Functions that are called with each new `Server`. Tests use them to install failpoints."""


class Server:
    """Event loop body of a service. It passes events from the environment (network, disk and clock)
    to the core (the protocol logic), and carries out the actions that the core returns. Subclasses
    add what their service needs."""

    def __init__(self, core: Core, environment: Environment) -> None:
        self.core = core
        self.environment = environment
        self.marks_crash_points = True
        """Whether `iterate` calls `Environment.crash_point`. Setting it to False, for an
        environment that ignores crash points, saves five calls in each iteration."""
        self._written_ticket = 0
        self._synced_ticket = 0
        self._wake_at: Nanos = NEVER
        self._held_sends: list[tuple[int, tuple[Send, ...]]] = []
        for observe in observers:
            observe(self)

    def run_once(self) -> Nanos | None:
        """Poll events and handle them. Return when to run again if no event arrives before."""
        return self.iterate(self.environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX))

    def iterate(self, events: list[Event]) -> Nanos | None:
        """Pass these events to the protocol logic, and carry out the writes, sends and other
        actions that it returns. Return the time at which to run again if no event arrives before,
        or None."""
        environment = self.environment
        events = self.filter_events(events)
        self._mark("drained")
        now = environment.now()
        if now - self._wake_at > STALL_MIN:
            events = [LoopStalled(now - self._wake_at), *events]
        self.core.step(now, events)
        self._mark("stepped")
        ready = self.core.ready()
        if ready.writes:
            self._written_ticket = environment.write(ready.writes)
            self._mark("written")
        environment.send(self.attach_payloads(ready.sends))
        self._mark("sent")
        if ready.sends_after_sync:
            self._held_sends.append((self._written_ticket, ready.sends_after_sync))
        for event in events:
            if type(event) is Synced and event.ticket > self._synced_ticket:
                self._synced_ticket = event.ticket
        if self._held_sends:
            self._release_sends(self._synced_ticket)
        for job in ready.jobs:
            environment.start(job)
        self.apply_ready(ready)
        self._mark("turned")
        self._wake_at = NEVER if ready.wake_at is None else ready.wake_at
        return ready.wake_at

    def _mark(self, crash_point: str) -> None:
        if self.marks_crash_points:
            self.environment.crash_point(crash_point)

    def _release_sends(self, ticket: int) -> None:
        """Send the messages that were held back until the groups of writes up to number `ticket`
        were durable."""
        while self._held_sends and self._held_sends[0][0] <= ticket:
            self.environment.send(self._held_sends.pop(0)[1])

    # Hooks for subclasses.

    def filter_events(self, events: list[Event]) -> list[Event]:
        """Return the events that the core should handle. By default they are `events`, unchanged; a
        subclass may handle some itself, or translate them."""
        return events

    def attach_payloads(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Return the messages to send, with the data filled in that the core only refers to, such
        as log entries. By default they are unchanged."""
        return sends

    def apply_ready(self, ready: Ready) -> None:
        """Do nothing by default. A subclass overrides this method to apply the committed entries in
        `ready`, execute its reads and answer clients."""
