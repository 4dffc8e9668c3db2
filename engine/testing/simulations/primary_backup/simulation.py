"""Simulation of the primary/backup store: its servers, clients and the view service.

Servers crash and restart without data, are paused, and are partitioned from each other, from the
clients and from the view service; messages are late, lost, duplicated and reordered. Every history
must be linearizable. In the end every client gets its responses, if any member of the view that has
the data is still running.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from engine.labs.primary_backup.client import ClientState
from engine.labs.primary_backup.messages import APPEND, GET, PUT
from engine.labs.primary_backup.store_server import Config, StoreServer
from engine.labs.views import view_service as views
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.primary_backup.mutants import MUTANTS
from engine.testing.simulator.clients import Client, ClientCluster, ClientOperation
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner
from engine.verify.history import History, Operation

FAULT_PERIOD: Nanos = 4 * SECOND
"""Time at which faults end."""
DEADLINE: Nanos = 20 * SECOND
"""Time by which every client must have all its responses."""
VIEW_SERVICE = "views"

SHAPE: dict[str, Sequence[object]] = {
    "servers": (2, 3, 3, 4),
    "clients": (1, 2, 3),
    "steps": (5, 15, 30),
    "keys": (1, 2),
    "think": (5 * MILLISECOND, 50 * MILLISECOND, 200 * MILLISECOND),
}
FAULTS: dict[str, Sequence[object]] = {
    "loss": (0.0, 0.02, 0.2, 0.5),
    "duplicate": (0.0, 0.05, 0.3),
    "reorder": (0.0, 0.05, 0.3),
    "delay": (MILLISECOND // 10, MILLISECOND, 20 * MILLISECOND),
    "kill": (0, 1, 3),
    "crash_point": (0.0, 0.005, 0.02),
    "pause": (0, 2, 6),
    "cut": (0, 2, 6),
    "broken": (0, 3),
}
FIXED_SHAPE = {"servers": 2, "clients": 1, "steps": 30, "think": 50 * MILLISECOND}


class ValueModel:
    """Sequential model of one key: the state is its value, None before the first write."""

    initial: Hashable = None

    def step(self, state: Hashable, operation: Operation) -> tuple[bool, Hashable]:
        if operation.kind == GET:
            return operation.returned is None or operation.result == state, state
        if operation.kind == PUT:
            return True, operation.argument
        return True, f"{state or ''}{operation.argument}"


class StoreCluster(ClientCluster):
    """A view service, servers that fail and restart, and clients that write unique values."""

    model = ValueModel()

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, SHAPE, FAULTS, FIXED_SHAPE, **options)
        rng, plan = self.queue.rng, self.plan
        self.crash_probability = plan["crash_point"]
        self.may_crash = lambda process: process.name in self.server_names
        self.history = History()
        self.server_names = [f"server {number}" for number in range(1, plan["servers"] + 1)]
        self.view_service = views.ViewService(views.Config(), rng)
        self.start(VIEW_SERVICE, "server", self.view_service)
        for name in self.server_names:
            self.queue.schedule_within(100 * MILLISECOND, self._start_server, name)
        self.clients = [self._make_client(number) for number in range(plan["clients"])]
        self._schedule_faults()

    def _start_server(self, name: str) -> None:
        """Start a server without data."""
        if self.live_process(name) is None:
            incarnation = self.queue.now + 1
            config = Config(name, VIEW_SERVICE, incarnation)
            self.start(name, "server", StoreServer(config, self.queue.rng))

    def _make_client(self, number: int) -> Client:
        rng = self.queue.rng
        client_state = ClientState(number + 1, VIEW_SERVICE)
        script = []
        for count in range(self.plan["steps"]):
            key, text = f"key {rng.randrange(self.plan['keys'])}", f"<{number}.{count}>"
            kind = rng.choice((GET, PUT, APPEND, APPEND))
            script.append(ClientOperation(kind, key, "" if kind == GET else text))
        return Client(self, number, script, lambda operation: client_state.call(*operation))

    # --- faults ----------------------------------------------------------------------------------

    def _schedule_faults(self) -> None:
        schedule, early = self.queue.schedule, FAULT_PERIOD // 10
        # Faults in the first views, before any server has data, find the most bugs, above all
        # crashes.
        self.schedule_faults({"kill": self._kill_server}, FAULT_PERIOD, early, early)
        faults = {
            "pause": self._pause_process,
            "cut": self._partition_server,
            "broken": self._break_random_connection,
        }
        self.schedule_faults(faults, FAULT_PERIOD, early, FAULT_PERIOD)
        if self.unsupported_fault == "both_die":
            schedule(700 * MILLISECOND, self._kill_all_servers)
        elif self.unsupported_fault == "amnesia":
            schedule(700 * MILLISECOND, self._restart_view_service)
        schedule(FAULT_PERIOD, self._end_faults)

    def kill(self, process: Process) -> None:
        """Kill a process; a server restarts later without data."""
        super().kill(process)
        if process.name in self.server_names:
            self.queue.schedule_random(300 * MILLISECOND, self._start_server, process.name)

    def _kill_server(self) -> None:
        # Faults of the current primary and backup find the most bugs.
        members = [self.view_service.primary, self.view_service.backup]
        name = self.queue.rng.choice([*self.server_names, *members])
        self.kill_named(name)

    def _kill_all_servers(self) -> None:
        for name in self.server_names:
            self.kill_named(name)

    def _restart_view_service(self) -> None:
        """Restart the view service without its state. Also start a new server, which can ping it
        before the old ones do, and kill the old primary soon afterwards."""
        primary = self.live_process(self.view_service.primary)
        if primary is not None:
            self.queue.schedule(200 * MILLISECOND, self.kill, primary)
        self.kill_named(VIEW_SERVICE)
        self.view_service = views.ViewService(views.Config(), self.queue.rng)
        self.start(VIEW_SERVICE, "server", self.view_service)
        self._start_server("new server")

    def _pause_process(self) -> None:
        names = [*self.server_names, self.view_service.primary, VIEW_SERVICE]
        self.pause_named(self.queue.rng.choice(names))

    def _partition_server(self) -> None:
        """Partition a process from some or all others, in one direction or both, for a while."""
        rng = self.queue.rng
        names = self.server_names
        isolated = rng.choice([*names, self.view_service.primary or names[0]])
        servers = [name for name in names if name != isolated]
        groups = (sorted(self.processes), [VIEW_SERVICE], servers, [VIEW_SERVICE, *servers])
        self.partition([isolated], rng.choice(groups))

    def _break_random_connection(self) -> None:
        first, second = self.queue.rng.sample(sorted(self.processes), 2)
        self.break_connections(first, second)

    def _end_faults(self) -> None:
        self.queue.log("fault", "end of faults")
        self.end_faults()

    # --- checks ----------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until every client is done, or never can be; then check their histories."""
        deadline = FAULT_PERIOD if self.unsupported_fault else DEADLINE
        if not self.run_clients(deadline):
            assert self.queue.now > deadline, "servers ping for ever"
            if self._servers_with_data():
                raise InvariantViolation(
                    f"not finished after {DEADLINE // SECOND} s, although a server has the data"
                )
            self.counters["lost"] += 1
            if self.unsupported_fault:
                raise InvariantViolation(
                    "no server with the data is left, and clients wait for ever"
                )
        self.counters["views"] += self.view_service.number

    def _servers_with_data(self) -> list[str]:
        """Return the members of the view that have its data."""
        members = []
        for name in (self.view_service.primary, self.view_service.backup):
            process = self.live_process(name)
            if process is not None:
                assert isinstance(process.core, StoreServer)
                if process.core.complete_view == self.view_service.number:
                    members.append(name)
        return members


UNSUPPORTED_FAULTS = {
    "both_die": "all servers die at once, and clients never get a response",
    "amnesia": "the view service restarts without its state, and makes a new server primary",
}

SIMULATION = SimulationRunner("pb", StoreCluster, MUTANTS, UNSUPPORTED_FAULTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
