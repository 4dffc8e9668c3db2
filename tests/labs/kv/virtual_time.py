"""Blocking code in the simulator: threads in virtual time, the blocking client, and links with the
faults of the proxy."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from engine.errors import OutcomeUnknown
from engine.kv.client import operations
from engine.kv.client.connection import CLOSED
from engine.kv.client.pending_requests import PendingRequest, all_done, error_of_all
from engine.kv.client.reads import OpenScans
from engine.kv.client.routing_core import RoutingCore
from engine.kv.client.store import Store
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.client.watches.watch import Event
from engine.sansio import SECOND, Link, Nanos, to_nanos
from engine.testing.chaos.proxy.links import DIRECTIONS, REPLY, REQUEST
from engine.testing.simulator.cluster import RECONNECT_DELAY, Cluster, Process
from engine.testing.simulator.event_queue import EventQueue
from engine.testing.simulator.message_faults import NO_FAULTS, MessageFaults


class VirtualClock:
    """Time and threads of a simulation. Only one thread runs at a time, so a seed repeats exactly.

    The test's thread runs the queue while it waits. Another thread runs within an action of the
    queue, until it waits or ends. Threads must wait for nothing but events of this clock.
    """

    def __init__(self, queue: EventQueue) -> None:
        self.queue = queue
        self._turn: threading.Semaphore | None = None
        """Semaphore of the running thread, or None if that is the test's."""
        self._test_turn = threading.Semaphore(0)

    def now(self) -> float:
        return self.queue.now / SECOND

    def event(self) -> VirtualEvent:
        return VirtualEvent(self)

    def start(self, function: Callable[[], None]) -> None:
        """Run a function in a new thread."""
        turn = threading.Semaphore(0)

        def run() -> None:
            turn.acquire()
            try:
                function()
            finally:
                self._test_turn.release()

        threading.Thread(target=run, daemon=True).start()
        self.queue.schedule(0, self._switch_to, turn)

    def suspend(self, wakers: list[Callable[[], None]], seconds: float | None) -> None:
        """Add a function to `wakers`, and wait until it is called or the time has passed."""
        turn, is_awake = self._turn, False

        def wake() -> None:
            nonlocal is_awake
            if not is_awake and turn is not None:
                self.queue.schedule(0, self._switch_to, turn)
            is_awake = True

        wakers.append(wake)
        if seconds is not None:
            self.queue.schedule(to_nanos(seconds) + 1, wake)  # rounded up, so that time passes
        if turn is not None:
            self._test_turn.release()
            turn.acquire()
        while not is_awake:
            assert self.queue.step(), "nothing is left that could end the wait"
        wakers.remove(wake)

    def _switch_to(self, turn: threading.Semaphore) -> None:
        self._turn = turn
        turn.release()
        self._test_turn.acquire()
        self._turn = None


class VirtualEvent:
    """A `threading.Event` in virtual time."""

    def __init__(self, clock: VirtualClock) -> None:
        self._clock, self._is_set = clock, False
        self._wakers: list[Callable[[], None]] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers:
            wake()

    def wait(self, seconds: float | None = None) -> bool:
        if not self._is_set:
            self._clock.suspend(self._wakers, seconds)
        return self._is_set


class SimulatedClient(Store):
    """The blocking client, plain or sharded, whose core is a process of a simulated cluster. It is
    for one thread at a time."""

    def __init__(
        self, cluster: Cluster, clock: VirtualClock, name: str, servers: Any, seconds: float
    ) -> None:
        self.core = RoutingCore(servers, Random(cluster.queue.rng.getrandbits(64)))
        self._clock, self._engine_timeout_ns = clock, to_nanos(seconds)
        self._engine_connections: Any = self
        self._engine_scans = OpenScans()
        self._process = cluster.start(name, "client", self.core)
        self._finished = clock.event()

    @property
    def configuration(self) -> Any:
        return self.core.configuration

    def close(self) -> None:
        Cluster.kill(self._process.cluster, self._process)  # that of a subclass is for replicas
        self._finished.set()

    def watch(
        self, start: Any, end: Any = None, *, prefix: bool = False, after: int | None = None
    ) -> Any:
        begin, last = operations.watched_range(start, end, prefix)
        if after is None:
            after = self.run(operations.watch_start(begin, last)).revision
        return SimulatedWatch(self, StoreWatch(self.core, begin, last, after))

    def current(self) -> Any:
        return self

    def exchange(self, plans: Sequence[Any], timeout: Nanos | None) -> list[PendingRequest]:
        """Send all requests at once, and return them with their answers. Raises the first error."""
        now, submit = self._process.now(), self.core.submit
        requests = [submit(p.mode, p.command, timeout, now, p.deduplicate, p.key) for p in plans]
        self.wait_for(lambda: all_done(requests))
        for request in requests:
            if request.error is not None:
                raise error_of_all(requests, request.error)
        return requests

    def wait_for(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Wait until a condition holds after a step of the core, and return whether it does."""
        process, finished = self._process, self._clock.event()

        def check() -> None:
            if condition():
                finished.set()
            if self.core.pending:
                process.wake()

        self._finished, process.after_iteration = finished, check
        process.wake()
        if process.alive:
            finished.wait(seconds)
        process.after_iteration = None
        if not process.alive:
            raise OutcomeUnknown(CLOSED)
        return finished.is_set()


class SimulatedWatch:
    """The part of a `WatchStream` that locks use."""

    def __init__(self, client: SimulatedClient, state: StoreWatch) -> None:
        self._client, self._state = client, state

    @property
    def after(self) -> int:
        return self._state.delivered_revision

    def wait(self, seconds: float) -> Event | None:
        has_event = self._client.wait_for(lambda: self._state.poll(self._client.core), seconds)
        return self._state.next_event() if has_event else None

    def __enter__(self) -> SimulatedWatch:
        return self

    def __exit__(self, *error: object) -> None:
        self._state.cancel(self._client.core)


class ProxiedCluster(Cluster):
    """Base class of clusters with the methods of the fault proxy: a link is named by the process
    that connects and the one that listens, or by "*" for all."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._message_faults = NO_FAULTS
        self._cuts: set[tuple[str, str, int]] = set()
        super().__init__(*arguments, **options)

    def set_message_faults(self, source: str, destination: str, faults: MessageFaults) -> None:
        assert source == destination == "*"
        self._message_faults = faults

    def cut(self, source: str, destination: str, direction: str = "both") -> None:
        for name in self.processes if destination == "*" else [destination]:
            self._cuts |= {(source, name, one) for one in DIRECTIONS[direction]}

    def heal(self, source: str = "*", destination: str = "*") -> None:
        self._cuts -= {
            c for c in self._cuts if source in ("*", c[0]) and destination in ("*", c[1])
        }

    def _connect(self, source: Process, name: str) -> None:
        if source.alive and any((source.name, name, one) in self._cuts for one in (REQUEST, REPLY)):
            self.queue.schedule(RECONNECT_DELAY, self._connect, source, name)
        else:
            super()._connect(source, name)

    def _deliver(self, connection: Any, receiver: Process, link: Link, sent: Any) -> None:
        direction = REQUEST if receiver is connection.listener else REPLY
        if (connection.dialer.name, connection.listener.name, direction) in self._cuts:
            return
        faults, deliver = self._message_faults, super()._deliver
        draw = faults.request_delays if direction == REQUEST else faults.reply_delays
        for delay in draw(self.queue.rng):
            self.queue.schedule(delay, deliver, connection, receiver, link, sent)
