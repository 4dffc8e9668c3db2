"""Simulated processes that exchange messages: production code on a faulty network.

A `Process` is a server or a client: protocol logic (a core) and its server loop, with this module
as its environment. A process that sends to an address (`engine.sansio.peer`) is connected to it a
moment later, if such a process exists; messages sent before that are lost. A connection ends with
either of its processes, and both sides are usually notified. Messages are transferred as encoded
bytes. `Cluster` holds the processes and injects the faults that a seed has planned.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from engine.sansio import (
    PEER,
    SECOND,
    Core,
    Event,
    Job,
    Link,
    LinkChanged,
    Nanos,
    Received,
    Send,
    Write,
    peer,
)
from engine.sansio_server import Server
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND, Crashed, EventQueue, SimulatedClock
from engine.testing.simulator.network import Network, PipeFaults, pipe_faults
from engine.wire.codec import decode, encode

WAKE_DELAY: Nanos = 10_000
"""Delay between an arrival and the loop iteration that handles it."""
RECONNECT_DELAY: Nanos = 20 * MILLISECOND
CONTROL_NODES = 1_000_000
FAULT_FREE_SHARE = 0.1
"""Share of seeds without any fault."""
FAULT_PROBABILITY = 0.45
"""Default probability that a given kind of fault is enabled in a seed with faults. A simulation
with many kinds needs a lower value, or it would make no progress."""


class Process(Server):
    """Simulated process; implements `engine.sansio.Environment` for its own server loop.

    `after_iteration` is called after every loop iteration, so that a caller can look at the
    outcome.
    """

    def __init__(self, cluster: Cluster, name: str, role: str, core: Core) -> None:
        cluster.incarnations += 1
        self.cluster, self.name = cluster, name
        self.link = Link(role, cluster.incarnations, cluster.incarnations)
        self.peer_link = peer(name)
        self.alive = True
        self.paused = False
        self.after_iteration: Callable[[], None] | None = None
        self._inbox: list[Event] = []
        self._wake_scheduled = False
        self._alarm_at: Nanos | None = None
        """Time of the earliest pending alarm, by the process's own clock."""
        self._clock = cluster.clocks.get(name)
        super().__init__(core, self)

    def now(self) -> Nanos:
        clock = self._clock
        return self.cluster.queue.now if clock is None else clock.now()

    def set_clock(self, clock: SimulatedClock) -> None:
        """Switch to a clock with another rate, and move the pending alarm accordingly."""
        self._clock = clock
        if self._alarm_at is not None:
            self._set_alarm(self._alarm_at)

    def poll(self, frames: int, size: int) -> list[Event]:
        events, self._inbox = self._inbox, []
        return events

    def send(self, sends: Iterable[Send]) -> None:
        for link, message in sends:
            self.cluster.send(self, link, message)

    def write(self, writes: Sequence[Write]) -> int:
        raise AssertionError(f"{self.name} has no disk, but writes {writes}")

    def start(self, job: Job) -> None:
        raise AssertionError(f"{self.name} cannot run jobs, but starts {job}")

    def crash_point(self, name: str) -> None:
        cluster = self.cluster
        if cluster.crash_probability and self.alive and cluster.crashes_at(self, name):
            raise Crashed(name)

    def deliver(self, event: Event) -> None:
        """Queue an event and schedule a loop iteration."""
        if self.alive:
            if self.cluster.queue.tracing:
                self.cluster.queue.log(self.name, "receives", event)
            self.cluster.events += 1
            self._inbox.append(event)
            self.wake()

    def wake(self) -> None:
        if self.alive and not self._wake_scheduled and not self.paused:
            self._wake_scheduled = True
            self.cluster.queue.schedule(WAKE_DELAY, self._run_iteration)

    def pause(self, duration: Nanos) -> None:
        """Stop the process (SIGSTOP) and resume it (SIGCONT) after `duration`."""
        if self.alive and not self.paused:
            self.paused = True
            self.cluster.queue.schedule(duration, self._resume)

    def _resume(self) -> None:
        self.paused = False
        self.wake()

    def _run_iteration(self) -> None:
        self._wake_scheduled = False
        if not self.alive or self.paused:
            return
        try:
            wake_at = self.run_once()
        except Crashed:
            self.cluster.kill(self)
            return
        if self.cluster.checked:
            self.core.check()
        if self.after_iteration is not None:
            self.after_iteration()
        if wake_at is not None and (self._alarm_at is None or wake_at < self._alarm_at):
            self._alarm_at = wake_at
            self._set_alarm(wake_at)

    def _set_alarm(self, time: Nanos) -> None:
        queue, clock = self.cluster.queue, self._clock
        wait = max(0, time - queue.now) if clock is None else clock.delay_until(time)
        queue.schedule(wait, self._on_alarm, time)

    def _on_alarm(self, time: Nanos) -> None:
        if self._alarm_at == time:
            self._alarm_at = None
            self.cluster.events += 1
        self.wake()


class _Connection:
    """Connection that `dialer` opened to `listener`."""

    def __init__(self, dialer: Process, listener: Process) -> None:
        self.dialer, self.listener = dialer, listener
        self.open = True


class Cluster:
    """Cluster of simulated processes. The simulation of each service subclasses it.

    `blocked_links` holds (source, destination) names: messages from source to destination are lost,
    and source cannot connect to destination. A cluster that is given a `host` shares the host's
    network, clock and counters.
    """

    def __init__(
        self, seed: int, *, keep: bool, trace: bool, checked: bool, host: Cluster | None = None
    ) -> None:
        self._host = host or self
        self.checked = checked
        self.crash_probability = 0.0
        """Probability that a process crashes at a named crash point, if `may_crash` allows it."""
        self.may_crash: Callable[[Process], bool] = lambda process: False
        self._events = self._incarnations = 0
        if host is None:
            self.queue = EventQueue(seed, trace=trace, keep=keep)
            self.network = Network(self.queue, PipeFaults())
            self.processes: dict[str, Process] = {}
            self.blocked_links: set[tuple[str, str]] = set()
            self.clocks: dict[str, SimulatedClock] = {}
            """Clocks, by process name, that differ from virtual time."""
            self.counters: Counter[str] = Counter()
            """Number of times that each kind of event happened. Tests use it to check that faults
            really occur."""
            self._connections: dict[tuple[int, str], _Connection] = {}
            self._dialing: set[tuple[int, str]] = set()
        else:
            self.queue, self.network, self.processes = host.queue, host.network, host.processes
            self.blocked_links, self.clocks = host.blocked_links, host.clocks
            self.counters = host.counters
            self._connections, self._dialing = host._connections, host._dialing

    @property
    def events(self) -> int:
        """Return the number of events so far: arrivals at a process, and timers that were still
        valid when they fired."""
        return self._host._events

    @events.setter
    def events(self, count: int) -> None:
        self._host._events = count

    @property
    def incarnations(self) -> int:
        """Return the number of processes that were started."""
        return self._host._incarnations

    @incarnations.setter
    def incarnations(self, count: int) -> None:
        self._host._incarnations = count

    # --- processes -------------------------------------------------------------------------------

    def start(self, name: str, role: str, core: Core) -> Process:
        """Start a process; a dead process of that name is replaced."""
        assert name not in self.processes or not self.processes[name].alive, name
        process = self.processes[name] = Process(self, name, role, core)
        self.queue.log(name, "starts", process.link)
        process.wake()
        return process

    def kill(self, process: Process) -> None:
        """Kill the process (SIGKILL): its memory is lost and its connections break."""
        if not process.alive:
            return
        process.alive = False
        self.counters["killed"] += 1
        self.queue.log(process.name, "is killed")
        for connection in list(self._connections.values()):
            if process in (connection.dialer, connection.listener):
                self._break_connection(connection)

    def kill_named(self, name: str) -> None:
        """Kill the process of this name, if it runs."""
        if (process := self.live_process(name)) is not None:
            self.kill(process)

    def live_process(self, name: str) -> Process | None:
        process = self.processes.get(name)
        return process if process is not None and process.alive else None

    def set_clock_rate(self, name: str, numerator: int, denominator: int) -> None:
        """Let the clock of this process advance `numerator` nanoseconds in `denominator` ns of
        virtual time. The rate stays when the process ends."""
        self.queue.log(name, "clock rate", f"{numerator}/{denominator}")
        clock = self.clocks.setdefault(name, SimulatedClock(self.queue))
        clock.set_rate(numerator, denominator)
        process = self.live_process(name)
        if process is not None:
            process.set_clock(clock)

    def crashes_at(self, process: Process, name: str) -> bool:
        if not self.may_crash(process):
            return False
        crashes = self.queue.chance(self.crash_probability)
        count_if(self.counters, f"crashed {name}", crashes)
        return crashes

    # --- connections -----------------------------------------------------------------------------

    def send(self, source: Process, link: Link, message: object) -> None:
        """Send a message to a peer, or back over a link that a peer has dialed.

        A control connection (`engine.sansio.control`) has its own pipes, but is open only while the
        main connection is. The listener knows it by the dialer's number plus `CONTROL_NODES`.
        """
        is_control = link.node > (0 if link.role == PEER else CONTROL_NODES)
        if link.role == PEER:
            connection = self._connections.get((source.link.node, link.principal))
            if connection is None:
                self._dial(source, link.principal)
                return
            destination, reply_link = connection.listener, source.link
            if is_control:
                reply_link = reply_link._replace(node=reply_link.node + CONTROL_NODES)
        else:
            connection = self._connections.get((link.node % CONTROL_NODES, source.name))
            if connection is None or connection.listener is not source:
                return
            destination, reply_link = connection.dialer, source.peer_link
        if self.queue.tracing:
            self.queue.log(source.name, "sends", f"to {destination.name}:", message)
        if (source.name, destination.name) in self.blocked_links:
            self.counters["blocked"] += 1
            return
        # Encode the message, so that a value that the codec does not support fails here too.
        encoded = encode(message)
        deliver = partial(self._deliver, connection, destination, reply_link)
        if self.network.bandwidth.rate:
            self.counters["sent over a slow link"] += 1
        pipe = source.link.node, destination.link.node, is_control
        transmit = partial(self.network.send, pipe, deliver, encoded, faults=self.network.faults)
        route, stream = (source.name, destination.name), (connection, is_control)
        self.network.bandwidth.transmit(route, stream, len(encoded[1]), transmit)

    def _deliver(
        self, connection: _Connection, receiver: Process, reply_link: Link, sent: tuple[int, bytes]
    ) -> None:
        if connection.open:
            receiver.deliver(Received(reply_link, decode(*sent)))

    def _dial(self, source: Process, name: str) -> None:
        key = (source.link.node, name)
        if key not in self._dialing:
            self._dialing.add(key)
            self.queue.schedule_random(MILLISECOND, self._connect, source, name)

    def _connect(self, source: Process, name: str) -> None:
        key = (source.link.node, name)
        self._dialing.discard(key)
        listener = self.live_process(name)
        if not source.alive or key in self._connections:
            return
        if listener is None or {(source.name, name), (name, source.name)} & self.blocked_links:
            self._dialing.add(key)
            self.queue.schedule(RECONNECT_DELAY, self._connect, source, name)
            return
        self._connections[key] = _Connection(source, listener)
        listener.deliver(LinkChanged(source.link, True))
        source.deliver(LinkChanged(listener.peer_link, True))

    def _break_connection(self, connection: _Connection) -> None:
        connection.open = False
        self.network.bandwidth.discard((connection, False), (connection, True))
        key = connection.dialer.link.node, connection.listener.name
        del self._connections[key]
        self._dialing.add(key)  # no reconnect before both sides know of the break
        self.queue.schedule_random(MILLISECOND, self._notify_broken, connection)

    def _notify_broken(self, connection: _Connection) -> None:
        """Notify both processes that their connection has broken, and only then reconnect."""
        connection.listener.deliver(LinkChanged(connection.dialer.link, False))
        connection.dialer.deliver(LinkChanged(connection.listener.peer_link, False))
        self._dialing.discard((connection.dialer.link.node, connection.listener.name))
        self._dial(connection.dialer, connection.listener.name)

    def break_connections(self, first: str, second: str) -> None:
        """Break the connections between two processes; the processes continue."""
        for connection in list(self._connections.values()):
            if {connection.dialer.name, connection.listener.name} == {first, second}:
                self.counters["broken"] += 1
                self._break_connection(connection)

    # --- partitions ------------------------------------------------------------------------------

    def block_links(self, sources: Iterable[str], destinations: Iterable[str]) -> None:
        """Drop all messages from `sources` to `destinations` until `heal` is called."""
        pairs = {
            (source, destination)
            for source in sources
            for destination in destinations
            if source != destination
        }
        self.queue.log("network", "blocks", sorted(pairs))
        self.blocked_links |= pairs

    def heal(self) -> None:
        if self.blocked_links:
            self.queue.log("network", "heals")
        self.blocked_links.clear()


class PlannedCluster(Cluster):
    """Cluster whose shape and faults are drawn from its seed.

    Every seed has its own subset of fault kinds, with its own rates. A test that always enables all
    faults at medium rates keeps testing the same mixture, but a bug may only show in a run with
    nothing but stopped workers, or nothing but a slow disk (Groce et al., "Swarm Testing", ISSTA
    2012). A tenth of the seeds has no faults: their runs must be uneventful.

    With `unsupported_fault`, a fault that the service is not designed to survive, all other faults
    are off and `fixed_shape` replaces the drawn values. A cluster with a `host` copies the host's
    plan.
    """

    fault_probability = FAULT_PROBABILITY

    def __init__(
        self,
        seed: int,
        shape: Mapping[str, Sequence[object]],
        faults: Mapping[str, Sequence[object]],
        fixed_shape: Mapping[str, Any],
        *,
        keep: bool,
        trace: bool,
        checked: bool,
        unsupported_fault: str,
        host: PlannedCluster | None = None,
    ) -> None:
        super().__init__(seed, keep=keep, trace=trace, checked=checked, host=host)
        self.unsupported_fault = unsupported_fault
        self.plan: dict[str, Any] = {}
        if host is not None:
            self.plan = {**host.plan, **fixed_shape}
            return
        self.plan = draw_plan(self.queue.rng, shape, faults, self.fault_probability)
        without_faults = {name: values[0] for name, values in faults.items()}
        if unsupported_fault:
            self.plan.update({**without_faults, **fixed_shape})
        self.queue.log("seed", str(seed), self.plan)
        count_if(self.counters, "no faults", without_faults.items() <= self.plan.items())
        self.network.faults = pipe_faults(self.plan)

    def schedule_faults(self, faults: Mapping[str, Callable[[], None]], *periods: Nanos) -> None:
        """Schedule calls of the functions in `faults`, each as often as was drawn for its name in
        this seed. For each call, one of `periods` is picked, and then a random delay up to that
        length."""
        for name, inject in faults.items():
            for _ in range(self.plan[name]):
                self.queue.schedule_within(self.queue.rng.choice(periods), inject)

    def pause_named(self, name: str) -> None:
        """Pause the process of this name for up to 2 s, if it runs."""
        if (process := self.live_process(name)) is not None:
            self.counters["paused"] += 1
            process.pause(self.queue.rng.randrange(2 * SECOND))

    def partition(self, names: Sequence[str], others: Sequence[str]) -> None:
        """Block the messages between the processes `names` and `others` for up to 2 s, in one
        direction or both."""
        direction = self.queue.rng.randrange(3)
        if direction != 1:
            self.block_links(names, others)
        if direction != 2:
            self.block_links(others, names)
        self.queue.schedule_within(2 * SECOND, self.heal)

    def end_faults(self) -> None:
        """End all faults of the network, and crashes at crash points."""
        self.heal()
        self.network.heal()
        self.crash_probability = 0.0


def draw_plan(
    rng: random.Random,
    shape: Mapping[str, Sequence[object]],
    faults: Mapping[str, Sequence[object]],
    fault_probability: float = FAULT_PROBABILITY,
) -> dict[str, Any]:
    """Return the plan of one seed: a random value for each key of `shape` and of `faults`.

    `shape` lists the possible values of parameters that are not faults (sizes, timings). `faults`
    lists those of every fault kind; the first value means that the fault does not happen.
    """
    drawn = {name: rng.choice(values) for name, values in shape.items()}
    fault_free = rng.random() < FAULT_FREE_SHARE
    for name, values in faults.items():
        is_present = rng.random() < fault_probability
        value = rng.choice(values[1:])
        drawn[name] = value if is_present and not fault_free else values[0]
    return drawn
