"""Runs any program against a temporary store under faults (`engine chaos -- COMMAND`).

The first fault follows the program's first request, so a slow start wastes none. After each fault
the store recovers. A fault has *hit* if the program has sent requests to the faulty group between
its beginning and the recovery; the run itself sends none.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from random import Random
from threading import Event
from time import monotonic

from engine.errors import UsageError
from engine.kv.store_parts import CONTROLLER
from engine.record import Record
from engine.runtime.health import start_thread
from engine.testing.chaos.fault_plan import NO_FAULT, Fault, check_kind, schedule
from engine.testing.chaos.keeper import KeptProcess
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.process_group import RUNNING, process_state
from engine.testing.kill_tests.temporary_store import TemporaryStore

KINDS = (
    *("kill", "pause", "lost-disk", "lead"),
    *("isolate", "split", "one-way", "delay", "weather", "resets:peers"),
)
"""Faults of a run by default."""
FURTHER_KINDS = (NO_FAULT, "bridge", "ring", "one-link", "snapshot", "move")
FIRST_KIND = "kill:leader"
"""The first fault by default: a short program may see no other."""
REQUEST_COUNTERS = ("read_requests", "write_requests", "rejected")
MOVED_SHARDS = 3
CALM_SECONDS = 0.1
"""Time without a fault after each recovery, in which clients reconnect; it counts as a part of
the recovery."""
POLL_SECONDS = 0.01
STOP_SECONDS = 3.0
"""Time that the program has to end by itself after Ctrl-C."""


def program_kinds(only: Sequence[str], *, sharded: bool) -> list[str]:
    """Return the kinds of faults for a program: these, or the default ones. Raises UsageError."""
    kinds = ["resets:peers" if kind == "resets" else kind for kind in only]
    allowed = (*KINDS, *FURTHER_KINDS)
    for kind in kinds:
        if kind not in allowed and kind.partition(":")[0] not in allowed:
            raise UsageError(f"{kind!a} is no fault for a command: use {', '.join(allowed)}.")
        check_kind(kind, target_required=False)
    return kinds or [*KINDS, *["move"] * sharded]


def program_faults(seed: int, kinds: Sequence[str], seconds: float) -> Iterator[Fault]:
    """Return endless faults of these kinds, each of which lasts up to `seconds`."""
    first = [next(schedule(seed, [FIRST_KIND], seconds))] if "kill" in kinds else []
    return chain(first, schedule(seed, kinds, seconds))


class InjectedFault(Record):
    """A fault `at` seconds after the start of the program, the replicas that it was aimed at, and
    the number of the program's requests until the recovery."""

    at: float
    kind: str
    seconds: float
    group: int
    replicas: tuple[int, ...]
    requests: int = 0


class ProgramRun:
    """One run of a program: call `run` once. `on_fault` is called when a fault has begun, and
    `on_recovery` when it is over."""

    def __init__(
        self,
        store: TemporaryStore,
        stop_event: Event,
        on_fault: Callable[[InjectedFault], None],
        on_recovery: Callable[[float, InjectedFault], None],
    ) -> None:
        self._store, self._stop_event = store, stop_event
        self._on_fault, self._on_recovery = on_fault, on_recovery
        self._groups = {n: group for n, group in store.groups.items() if n != CONTROLLER}
        self._counters: dict[int, int] = {}
        """Last number of requests of each process, by its ID."""
        self.requests = dict.fromkeys(self._groups, 0)
        """Number of requests to each group; those just before a kill are missing."""
        self.faults: list[InjectedFault] = []
        self.exit_code: int | None = None
        """Exit code of the program, negative for a signal; None if it was interrupted."""
        self.seconds = 0.0
        self._started_at = monotonic()
        self._program: KeptProcess

    def run(
        self, command: Sequence[str], streams: Sequence[int], faults: Iterator[Fault], until: float
    ) -> None:
        """Run a command until it exits or the stop event is set. No fault begins later than `until`
        seconds after the first. Raises EngineError if the store does not recover."""
        self._started_at = monotonic()
        self._program = self._store.keeper.run_program(command, self._store.environment(), streams)
        waiter = start_thread("waiter", self._await_exit)
        try:
            while not any(self.requests.values()):
                has_ended = self._stop_event.wait(POLL_SECONDS)
                self._count_all_requests()
                if has_ended:
                    return
            deadline = monotonic() + until
            while monotonic() < deadline and not self._stop_event.is_set():
                self._inject(next(faults))
            waiter.join()
        finally:
            self._stop_event.set()
            waiter.join()
            self._store.keeper.check()  # a program that has died with the keeper is not to blame

    def interrupt(self, number: int) -> None:
        """Pass a signal on to the program and its children, and give it time to clean up."""
        self._program.send_signal(number)
        self._program.send_signal(signal.SIGCONT)
        with suppress(subprocess.TimeoutExpired):
            self._program.wait(STOP_SECONDS)

    def _await_exit(self) -> None:
        while self.exit_code is None and not self._stop_event.wait(POLL_SECONDS):
            self.exit_code = self._program.poll()
        self.seconds = monotonic() - self._started_at
        self._stop_event.set()

    def _count_all_requests(self) -> None:
        for number in self._groups:
            self._count_requests(number)

    def _count_requests(self, number: int) -> int:
        """Return the number of requests that a group has received since the last call."""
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
        self._count_all_requests()
        number = rng.choice([number for number, count in self.requests.items() if count])
        if fault.name == "move":
            self._move_shards(number, rng)
            fault = fault._replace(kind=FIRST_KIND if fault.target == "leader" else NO_FAULT)
        nemesis = Nemesis(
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
        self.faults[-1] = self.faults[-1]._replace(requests=self._count_requests(number))
        if not self._stop_event.is_set():
            self._on_recovery(monotonic() - self._started_at, self.faults[-1])

    def _await_leader(self, group: int) -> None:
        self._store.leader(group)

    def _move_shards(self, source: int, rng: Random) -> None:
        """Order that the fullest shards of a group move to another one."""
        from engine.shards.deployments.local_store import LocalDeployment

        deployment = LocalDeployment(self._store.cluster)
        target = rng.choice([number for number in self._groups if number != source])
        held = deployment.group_shards([source])[source]
        shards = sorted(held.shards if held else (), key=lambda one: -one.keys)
        with deployment.connect_controller(timeout=60) as controller:
            for one in shards[:MOVED_SHARDS]:
                controller.move(one.shard, target)
