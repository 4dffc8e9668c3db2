"""Runs any program against a temporary store under faults (`engine chaos -- COMMAND`).

The proxy injects faults into the program's requests (`engine.testing.chaos.client_faults`). This
module adds faults of the replicas, one at a time, starting at the program's first request. It also
restarts the program when a fault has killed it.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from math import inf
from random import Random
from threading import Event
from time import monotonic

from engine.errors import EngineError, UsageError
from engine.kv.store_parts import CONTROLLER
from engine.record import Record
from engine.runtime.health import start_thread
from engine.testing.chaos.client_faults.aim import FREQUENCIES, KILL_AFTER, KILL_BEFORE
from engine.testing.chaos.client_faults.events import KILL, ClientEvent
from engine.testing.chaos.fault_plan import NO_FAULT, Fault, check_kind, schedule
from engine.testing.chaos.keeper import KeptProcess
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.process_group import RUNNING, process_state
from engine.testing.kill_tests.temporary_store import TemporaryStore
from engine.waiting import wait_until

KINDS = (
    *("kill", "pause", "lost-disk", "lead"),
    *("isolate", "split", "one-way", "delay", "weather", "resets:peers"),
)
"""Kinds of faults that are injected into the replicas by default."""
CLIENT_KINDS = tuple(FREQUENCIES)
KILL_KINDS = (KILL_BEFORE, KILL_AFTER)
FURTHER_KINDS = (NO_FAULT, "bridge", "ring", "one-link", "snapshot", "move")
FIRST_KIND = "kill:leader"
"""Fault of the replicas that comes first by default, because a short program may end before the
second."""
REQUEST_COUNTERS = ("read_requests", "write_requests", "rejected")
MOVED_SHARDS, MOVE_SECONDS = 3, 60
CALM_SECONDS = 0.1
"""Pause after the store has recovered from a fault, so that clients can reconnect. It counts as a
part of the recovery."""
POLL_SECONDS = 0.03
STOP_SECONDS = 3.0
"""Time that the program has to end by itself after Ctrl-C."""


def program_kinds(only: Sequence[str], *, sharded: bool, restart: bool = False) -> list[str]:
    """Return the kinds of faults to use for a program: those named in `only`, or else the default
    ones. Raises UsageError."""
    kinds = [kind for name in only for kind in _kinds_named(name)]
    has_kills = any(kind in KILL_KINDS for kind in kinds)
    if has_kills and not restart:
        raise UsageError("kill-program ends the program: add --restart to start it again.")
    if not kinds:
        kinds = [*KINDS]
        if sharded:
            kinds.append("move")
        kinds += [one for one in CLIENT_KINDS if one not in KILL_KINDS]
    if restart and not has_kills:
        kinds += KILL_KINDS
    return kinds


def _kinds_named(name: str) -> list[str]:
    allowed = (*KINDS, *FURTHER_KINDS, *CLIENT_KINDS)
    if found := [kind for kind in allowed if name in (kind, kind.partition(":")[0])]:
        return found
    if name.partition(":")[0] not in (*KINDS, *FURTHER_KINDS):
        raise UsageError(f"{name!a} is no fault for a command: use {', '.join(allowed)}.")
    return [check_kind(name, target_required=False)]


def program_faults(seed: int, kinds: Sequence[str], seconds: float) -> Iterator[Fault]:
    """Return endless faults of the replicas, each of which lasts up to `seconds`."""
    kinds = [kind for kind in kinds if kind not in CLIENT_KINDS] or [NO_FAULT]
    first = [next(schedule(seed, [FIRST_KIND], seconds))] if "kill" in kinds else []
    return chain(first, schedule(seed, kinds, seconds))


class InjectedFault(Record):
    """A fault of the replicas that began `at` seconds after the start of the program.

    `replicas` are its targets. `requests` is the number of requests that the group received between
    its start and the recovery.
    """

    at: float
    kind: str
    seconds: float
    group: int
    replicas: tuple[int, ...]
    requests: int = 0


class ProgramRun:
    """One run of a user's program against a store under faults. Call `run` once.

    `on_fault` is called when a fault of the replicas has begun, and `on_recovery` when it is over.
    `on_event` is called for each fault that is injected into the program's requests, and for each
    error that the program meets.
    """

    def __init__(
        self,
        store: TemporaryStore,
        stop_event: Event,
        on_fault: Callable[[InjectedFault], None],
        on_recovery: Callable[[float, InjectedFault], None],
        on_event: Callable[[ClientEvent], None] = lambda _: None,
    ) -> None:
        self._store, self._stop_event = store, stop_event
        self._on_fault, self._on_recovery, self._on_event = on_fault, on_recovery, on_event
        self._proxy = store.groups[1].proxy
        self._groups = {n: group for n, group in store.groups.items() if n != CONTROLLER}
        self._counters: dict[int, int] = {}
        """Request count that each replica process last reported, by process ID."""
        self.requests = dict.fromkeys(self._groups, 0)
        """Number of requests that each group has received. Requests just before a replica was
        killed are not counted."""
        self.faults: list[InjectedFault] = []
        self.events: list[ClientEvent] = []
        """Faults injected into the program's requests, and the errors that it met. Their times are
        in seconds since the program's first start."""
        self.request_count = 0
        """Number of requests that the program has sent, whether or not they arrived."""
        self.exit_code: int | None = None
        """Exit code of the program, negative for a signal; None if it was interrupted."""
        self.seconds = 0.0
        self._started_at = monotonic()
        self._program: KeptProcess
        self._nemesis: Nemesis | None = None
        self._failure: Exception | None = None
        self._deadline = inf

    def aim_at_requests(self, kinds: Sequence[str], seconds_max: float) -> None:
        """Tell the proxy to inject faults into the program's requests from now on. Kinds that are
        faults of replicas are ignored."""
        self._proxy.clients("draw_faults", [*set(kinds) & set(CLIENT_KINDS)], seconds_max)

    def run(
        self, command: Sequence[str], streams: Sequence[int], faults: Iterator[Fault], until: float
    ) -> None:
        """Run a command under faults until it exits or the stop event is set.

        No fault begins later than `until` seconds after the program's first request. Raises
        EngineError if the store does not recover.
        """
        self._started_at = monotonic()
        self._start(command, streams)
        waiter = start_thread("waiter", partial(self._supervise, command, streams, until))
        try:
            while monotonic() < self._deadline and not self._stop_event.is_set():
                request_count, has_fault = self._proxy.clients("status")
                if request_count and not has_fault and self._groups_in_use():
                    self._inject(next(faults))
                else:
                    self._stop_event.wait(POLL_SECONDS)
            waiter.join()
        finally:
            self._stop_event.set()
            waiter.join()
            self._store.keeper.check()  # a program that has died with the keeper is not to blame
        if self._failure:
            raise self._failure
        self._proxy.clients("heal")
        self._read_events()

    def missed_kinds(self, only: Sequence[str]) -> list[str]:
        """Return those of the names of `--only` for which no fault has taken place."""
        kinds = [one.kind for one in self.faults] + [one.fault.split()[0] for one in self.events]
        seen = {NO_FAULT, *kinds, *(kind.partition(":")[0] for kind in kinds)}
        return [name for name in only if name not in seen]

    def check(self, line: str, streams: Sequence[int], stop: Callable[[], object]) -> int | None:
        """Heal the store, run the user's check as a shell command, and return its exit code. Return
        None if `stop()` becomes true first."""
        if self._nemesis:
            self._nemesis.heal()
        self._start(["/bin/sh", "-c", line], streams)
        wait_until(lambda: bool(stop()) or self._program.poll() is not None, None, POLL_SECONDS)
        self._store.keeper.check()
        return self._program.poll()

    def interrupt(self, number: int) -> None:
        """Pass a signal on to the program and its children, and give it time to clean up."""
        self._program.send_signal(number)
        self._program.send_signal(signal.SIGCONT)
        with suppress(subprocess.TimeoutExpired):
            self._program.wait(STOP_SECONDS)

    def _start(self, command: Sequence[str], streams: Sequence[int]) -> None:
        self._program = self._store.keeper.run_program(command, self._store.environment(), streams)
        self._proxy.clients("follow_program", self._program.pid)

    def _supervise(self, command: Sequence[str], streams: Sequence[int], until: float) -> None:
        """Start the program again after each kill by the proxy, until it ends in another way."""
        was_killed = False
        try:
            while self.exit_code is None and not self._stop_event.wait(POLL_SECONDS):
                code = self._program.poll()
                was_killed |= any(event.error == KILL for event in self._read_events())
                if self.request_count:
                    self._deadline = min(self._deadline, monotonic() + until)
                if monotonic() >= self._deadline:
                    self.aim_at_requests((), 0)
                if was_killed and code == -signal.SIGKILL:
                    was_killed = False
                    self._start(command, streams)
                else:
                    self.exit_code = code
        except (EngineError, OSError) as error:
            self._failure = error
        finally:
            self.seconds = monotonic() - self._started_at
            self._stop_event.set()

    def _read_events(self) -> list[ClientEvent]:
        """Add the proxy's new events to `events`, and return them."""
        self.request_count, first = self._proxy.clients("status")[0], len(self.events)
        for event in self._proxy.client_events(first):
            self.events.append(event._replace(at=round(event.at - self._started_at, 3)))
            self._on_event(self.events[-1])
        return self.events[first:]

    def _groups_in_use(self) -> list[int]:
        for number in self._groups:
            self._count_requests(number)
        return [number for number, count in self.requests.items() if count]

    def _count_requests(self, number: int) -> int:
        """Return how many requests the replica group with this `number` has received since the last
        call, and add them to `requests`."""
        group, new = self._groups[number], 0
        for name in group.running():
            pid = group.cluster.node(name).process.pid
            if process_state(pid) == RUNNING and (status := group.status(name)):
                count = sum(value for key, value in status.counters if key in REQUEST_COUNTERS)
                new += max(0, count - self._counters.get(pid, 0))
                self._counters[pid] = count
        self.requests[number] += new
        return new

    def _inject(self, fault: Fault) -> None:
        """Inject a fault into one of the groups that the program uses, and heal it."""
        if fault.name == NO_FAULT:
            self._stop_event.wait(fault.seconds)
            return
        rng, kind = Random(fault.seed), fault.kind
        self._proxy.clients("set_replica_fault", kind)
        number = rng.choice([number for number, count in self.requests.items() if count])
        if fault.name == "move":
            self._move_shards(number, rng)
            fault = fault._replace(kind=FIRST_KIND if fault.target == "leader" else NO_FAULT)
        nemesis = self._nemesis = Nemesis(
            self._groups[number], partial(self._await_leader, number), stop_event=self._stop_event
        )

        def on_injected() -> None:
            at = round(monotonic() - self._started_at, 3)
            self._count_requests(number)  # these came before the fault
            replicas = tuple(sorted(map(int, nemesis.affected)))
            self.faults.append(InjectedFault(at, kind, fault.seconds, number, replicas))
            self._on_fault(self.faults[-1])

        nemesis.inject(fault, on_injected)
        self._stop_event.wait(CALM_SECONDS)
        self._proxy.clients("set_replica_fault", "")
        self.faults[-1] = self.faults[-1]._replace(requests=self._count_requests(number))
        if not self._stop_event.is_set():
            self._on_recovery(monotonic() - self._started_at, self.faults[-1])

    def _await_leader(self, group: int) -> None:
        self._store.leader(group)

    def _move_shards(self, source: int, rng: Random) -> None:
        """Ask the controller to move the shards with the most keys from the group `source` to a
        random other group."""
        from engine.shards.deployments.local_store import LocalDeployment

        deployment = LocalDeployment(self._store.cluster)
        target = rng.choice([number for number in self._groups if number != source])
        held = deployment.group_shards([source])[source]
        shards = sorted(held.shards if held else (), key=lambda one: -one.keys)
        timeout = MOVE_SECONDS * self._groups[source].factor
        with deployment.connect_controller(timeout=timeout) as controller:
            for one in shards[:MOVED_SHARDS]:
                controller.move(one.shard, target)
