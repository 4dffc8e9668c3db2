"""Simulation of the view service (the `viewservice` lab in MIT's 6.824) among servers that fail and
restart.

The servers here hold no data, but track whether they would have it: a primary with the data copies
it to its backup after a while, if both are running and in the view by then. Every change of view is
checked against the pings that were really sent and the servers that really had the data. The
service must also make progress while any server could serve.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from engine.labs.views.messages import NO_SERVER, PING_INTERVAL, Ping, View
from engine.labs.views.view_service import Config, ViewService
from engine.sansio import SECOND, Event, LinkChanged, Nanos, Ready, Received, Send, peer
from engine.testing.simulator.cluster import PlannedCluster, Process
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.mutation import MutantTable
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner

SERVICE_NAME = "views"
FAULT_PERIOD: Nanos = 6 * SECOND
"""Time at which faults end."""
DEADLINE: Nanos = 12 * SECOND
"""Time by which a server that can serve must do so."""
EVENTS_MAX = 20_000
"""Limit of loop iterations in a run; more means a livelock."""

SHAPE: dict[str, Sequence[object]] = {
    "servers": (1, 2, 3, 5),
    "fill": (MILLISECOND, 100 * MILLISECOND, 800 * MILLISECOND),
}
FAULTS: dict[str, Sequence[object]] = {
    "loss": (0.0, 0.02, 0.2),
    "duplicate": (0.0, 0.05, 0.3),
    "reorder": (0.0, 0.05, 0.5),
    "delay": (MILLISECOND // 10, MILLISECOND, 60 * MILLISECOND),
    "kill": (0, 2, 6),
    "leave": (0, 1, 2),
    "pause": (0, 1, 4),
    "cut": (0, 1, 4),
}
FIXED_SHAPE = {"servers": 2}


def primary_of(view: View) -> tuple[str, int]:
    """Return the name and the incarnation of a view's primary."""
    return view.primary, view.primary_incarnation


def backup_of(view: View) -> tuple[str, int]:
    return view.backup, view.backup_incarnation


class SimulatedServer:
    """Server as the view service sees it.

    `complete_view` is the view whose data it has, 0 if none. `acknowledged_view` is the last view
    for which the server knows that the service has its acknowledgement.
    """

    def __init__(self, name: str, incarnation: int) -> None:
        self.name, self.incarnation = self.identity = name, incarnation
        self.view = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
        self.complete_view = self.acting_view = self.acknowledged_view = 0
        self._pinged: dict[int, int] = {}
        self._ping_at: Nanos = 0
        self._sends: list[Send] = []

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, LinkChanged) and event.up:
                self._ping_at = 0
            elif isinstance(event, Received) and isinstance(event.message, View):
                self._on_view(event.message)
        if now >= self._ping_at:
            self._ping_at = now + PING_INTERVAL
            self._pinged[now] = self.acting_view
            self._sends.append(
                Send(peer(SERVICE_NAME), Ping(now, self.name, self.incarnation, self.acting_view))
            )

    def ready(self) -> Ready:
        sends, self._sends = tuple(self._sends), []
        return Ready(sends=sends, wake_at=self._ping_at)

    def check(self) -> None:
        assert self.acting_view <= self.view.number, (self.acting_view, self.view)

    @property
    def is_primary(self) -> bool:
        """Return whether this server acts as the primary."""
        is_assigned = primary_of(self.view) == self.identity
        return is_assigned and self.complete_view == self.acknowledged_view == self.view.number

    def receive_data(self) -> None:
        """Record that this server has all data of the view."""
        self.complete_view = self.acting_view = self.view.number

    def _on_view(self, view: View) -> None:
        if view.number > self.view.number:
            self._adopt_view(view)
        if self._pinged.pop(view.request_id, 0) == view.number == self.view.number:
            self.acknowledged_view = view.number

    def _adopt_view(self, view: View) -> None:
        self.view = view
        self._ping_at = 0
        if primary_of(view) == self.identity and (self.complete_view or view.number == 1):
            self.receive_data()
            return
        self.complete_view = 0
        if backup_of(view) != self.identity:
            self.acting_view = view.number


class ViewCluster(PlannedCluster):
    """Simulated view service, and servers that ping it."""

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, SHAPE, FAULTS, FIXED_SHAPE, **options)
        self.server_names = [f"server {number + 1}" for number in range(self.plan["servers"])]
        self.last_view = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
        self.pinged: set[tuple[str, int, int]] = set()
        """(server, incarnation, view number) of all pings ever sent to the service."""
        self.departed: set[str] = set()
        self.primaries_by_view: dict[int, set[str]] = {}
        self._start_service()
        for name in self.server_names:
            self.queue.schedule_within(100 * MILLISECOND, self._start_server, name)
        self._schedule_faults()

    def _start_service(self) -> None:
        self.service = ViewService(Config(), self.queue.rng)
        self.start(SERVICE_NAME, "server", self.service).after_iteration = self._check_view_change

    def _start_server(self, name: str) -> None:
        if self.live_process(name) is None and name not in self.departed:
            server = SimulatedServer(name, self.queue.now + 1)
            process = self.start(name, "server", server)
            process.after_iteration = lambda: self._observe_server(server)

    def kill(self, process: Process) -> None:
        """Kill a process; a server restarts later with a new incarnation."""
        super().kill(process)
        if process.name in self.server_names and process.name not in self.departed:
            self.queue.schedule_random(300 * MILLISECOND, self._start_server, process.name)

    # --- servers ---------------------------------------------------------------------------------

    def _observe_server(self, server: SimulatedServer) -> None:
        """Record the view number that a server is about to ping. If the server acts as primary,
        check that its view has no other, and schedule the copy of its data to the backup."""
        self.pinged.add((*server.identity, server.acting_view))
        view = server.view
        if not server.is_primary:
            return
        primaries = self.primaries_by_view.setdefault(view.number, set())
        primaries.add(f"{server.name} incarnation {server.incarnation}")
        if self.unsupported_fault:
            self._check_single_primary()
        if len(primaries) > 1:
            raise InvariantViolation(
                f"primaries of view {view.number}: {' and '.join(sorted(primaries))}"
            )
        if view.backup != NO_SERVER:
            self.queue.schedule(self.plan["fill"], self._copy_to_backup, server)

    def _check_single_primary(self) -> None:
        """Check that at most one running server acts as the primary. This holds only in runs
        without partitions and pauses."""
        servers = [p.core for p in self.processes.values() if p.alive]
        primaries = [s for s in servers if isinstance(s, SimulatedServer) and s.is_primary]
        if len(primaries) > 1:
            description = " and ".join(
                f"{server.name} is primary of view {server.view.number}" for server in primaries
            )
            raise InvariantViolation(f"at the same time {description}")

    def _copy_to_backup(self, primary: SimulatedServer) -> None:
        view = primary.view
        process = self.live_process(view.backup)
        is_current = self.processes[primary.name].core is primary and primary.is_primary
        if process is None or not is_current:
            return
        backup = process.core
        assert isinstance(backup, SimulatedServer)
        same_view = (backup.view.number, backup.identity) == (view.number, backup_of(view))
        if same_view and backup.complete_view != view.number:
            self.queue.log(backup.name, "has all data")
            self.counters["data copied"] += 1
            backup.receive_data()
            process.wake()

    # --- faults ----------------------------------------------------------------------------------

    def _schedule_faults(self) -> None:
        faults = {
            "kill": self._kill_server,
            "leave": self._remove_server,
            "pause": self._pause_process,
            "cut": self._partition_server,
        }
        self.schedule_faults(faults, FAULT_PERIOD, FAULT_PERIOD // 10)
        if self.unsupported_fault == "amnesia":
            self.queue.schedule(500 * MILLISECOND, self._restart_without_state)
        self.queue.schedule(FAULT_PERIOD, self.end_faults)

    def _pick_name(self) -> str:
        return self.queue.rng.choice(
            [
                *self.server_names,
                self.service.primary or self.server_names[0],
                self.service.backup or SERVICE_NAME,
            ]
        )

    def _kill_server(self) -> None:
        name = self._pick_name()
        if name != SERVICE_NAME:
            self.kill_named(name)

    def _remove_server(self) -> None:
        """Remove a server permanently."""
        process = self.live_process(self._pick_name())
        if process is not None and process.name != SERVICE_NAME:
            self.departed.add(process.name)
            self.kill(process)

    def _pause_process(self) -> None:
        self.pause_named(self._pick_name())

    def _partition_server(self) -> None:
        name = self._pick_name()
        if name != SERVICE_NAME:
            self.partition([name], [SERVICE_NAME])

    def _restart_without_state(self) -> None:
        self.kill_named(SERVICE_NAME)
        self.last_view = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
        self._start_service()
        self._start_server("new server")

    # --- checks ----------------------------------------------------------------------------------

    def run(self) -> None:
        while self.queue.now < DEADLINE and self.queue.step():
            if self.events > EVENTS_MAX:
                raise InvariantViolation(f"endless loop at {self.queue.now // MILLISECOND} ms")
        self._check_progress()
        self.counters["views"] += self.service.number

    def _check_view_change(self) -> None:
        """Check that the view service, if it has advanced to a new view, was allowed to do so. For
        example, the old primary must have acknowledged the old view. Call it after each of the
        service's loop iterations."""
        service, old = self.service, self.last_view
        incarnations = service._incarnations
        if service.number == old.number:
            # Only the primary of view 1 may restart within its view, before it has served.
            incarnation = incarnations.get(old.primary, 0)
            if incarnation != old.primary_incarnation and old.number > 1:
                raise InvariantViolation(
                    f"{old.primary} has restarted, but is still primary of view {old.number}"
                )
            self.last_view = old._replace(primary_incarnation=incarnation)
            return
        new = self.last_view = View(
            0,
            service.number,
            service.primary,
            incarnations.get(service.primary, 0),
            service.backup,
            incarnations.get(service.backup, 0),
        )
        self.queue.log(SERVICE_NAME, "new view", new)
        if new.number != old.number + 1:
            raise InvariantViolation(f"from view {old.number} to {new.number}")
        if old.number == 0:
            return
        if (*primary_of(old), old.number) not in self.pinged:
            raise InvariantViolation(
                f"view {old.number} was replaced before its primary acknowledged it"
            )
        if primary_of(new) == primary_of(old):
            self.counters["backup changed"] += 1
        elif primary_of(new) != backup_of(old):
            raise InvariantViolation(
                f"{new.primary} is primary of view {new.number}, but was not in the view before"
            )
        elif (*backup_of(old), old.number) not in self.pinged:
            raise InvariantViolation(
                f"{new.primary} is primary of view {new.number} without its data"
            )
        else:
            self.counters["promoted"] += 1

    def _check_progress(self) -> None:
        """Check that a running server with the data is primary, and has a backup if another server
        runs."""
        view = self.last_view
        running = [name for name in self.server_names if self.live_process(name) is not None]
        holders = []
        for name, incarnation in (primary_of(view), backup_of(view)):
            process = self.live_process(name)
            server = None if process is None else process.core
            if (
                isinstance(server, SimulatedServer)
                and server.incarnation == incarnation
                and server.complete_view == view.number
            ):
                holders.append(name)
        if not holders:
            self.counters["lost"] += 1
        elif view.primary not in holders:
            raise InvariantViolation(
                f"{view.primary} is primary of view {view.number}, but only {holders} have the data"
            )
        elif len(running) > 1 and len(holders) < 2:
            raise InvariantViolation(
                f"{view.primary} has no backup in view {view.number}, although a server runs"
            )


# --- mutants -------------------------------------------------------------------------------------


MUTANTS = MutantTable()


@MUTANTS.patch(ViewService, "_advance")
def advanced_without_acknowledgement(original: Any, self: ViewService, now: Nanos) -> None:
    """Move on to a new view although the primary has not acknowledged the current one."""
    self.acknowledged = True
    original(self, now)


@MUTANTS.patch(ViewService, "_advance")
def incomplete_backup_promoted(original: Any, self: ViewService, now: Nanos) -> None:
    """Promote a backup that has not reported that it has the data."""
    self.ready_backup = True
    original(self, now)


@MUTANTS.patch(ViewService, "_on_ping")
def restart_ignored(original: Any, self: ViewService, now: Nanos, ping: Ping) -> None:
    """Treat a restarted server as the same incarnation."""
    if ping.server in self._incarnations:
        self._incarnations[ping.server] = ping.incarnation
    previous = self._servers.get(ping.server)
    if previous is not None:
        ping = ping._replace(view_number=previous.view_number)
    original(self, now, ping)
    self._crashed.clear()


@MUTANTS.patch(ViewService, "_advance")
def idle_server_promoted(original: Any, self: ViewService, now: Nanos) -> None:
    """Promote an idle server if the whole view is dead."""
    original(self, now)
    is_dead = not self._is_alive(self.primary) and not self._is_alive(self.backup)
    if self.number and self.acknowledged and is_dead and self._pick_spare() != NO_SERVER:
        self._next_view(self._pick_spare(), NO_SERVER)


@MUTANTS.patch(ViewService, "__init__")
def silent_server_kept(
    original: Any, self: ViewService, config: Config, rng: random.Random
) -> None:
    """Never treat a silent server as dead."""
    original(self, config._replace(dead_after=1 << 62), rng)


UNSUPPORTED_FAULTS = {"amnesia": "the service restarts without its state"}

SIMULATION = SimulationRunner("views", ViewCluster, MUTANTS, UNSUPPORTED_FAULTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
