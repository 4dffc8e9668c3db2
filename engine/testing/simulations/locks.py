"""Simulation of the lock service (the `lockservice` lab in MIT's 6.824), with its mutants.

Within the fault model (one of the two servers dies, at any point; messages are late, lost,
duplicated and reordered; connections break; processes are paused for less than any timeout) every
history is linearizable, and every client gets its responses. `--beyond` shows the effects of other
faults.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from engine.labs.locks.client import RESPONSE_TIMEOUT, ClientState, OperationCall
from engine.labs.locks.lock_server import ALONE, BACKUP, PRIMARY, Config, LockServer
from engine.labs.locks.messages import ACQUIRE, DONE, RELEASE, Forward, ForwardAck, Operation
from engine.labs.sessions import NEW, SessionTable
from engine.sansio import SECOND, Link, Nanos, Send
from engine.testing.simulator.clients import Client, ClientCluster, ClientOperation
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.mutation import MutantTable
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner
from engine.verify.history import History
from engine.verify.history import Operation as HistoryOperation

DEADLINE: Nanos = 120 * SECOND
"""Time by which every client must have all its responses."""

SHAPE: dict[str, Sequence[object]] = {
    "clients": (1, 2, 4, 8),
    "steps": (2, 5, 12),
    "names": (1, 2, 3),
    "think": (MILLISECOND, 20 * MILLISECOND, SECOND // 2),
}
FAULTS: dict[str, Sequence[object]] = {
    "loss": (0.0, 0.02, 0.2),
    "duplicate": (0.0, 0.05, 0.3),
    "reorder": (0.0, 0.05, 0.5),
    "delay": (MILLISECOND // 10, MILLISECOND, 10 * MILLISECOND),
    "crash": ("", "primary", "backup", "sleep", "sleep"),
    "crash_point": (0.0, 0.01, 0.1),
    "pause": (0, 2),
    "broken": (0, 1, 3),
}
FIXED_SHAPE = {"clients": 2, "steps": 2, "names": 1}


class LockModel:
    """Sequential model of one lock: the state is whether it is held."""

    initial: Hashable = False

    def step(self, state: Hashable, operation: HistoryOperation) -> tuple[bool, Hashable]:
        expected = state == (operation.kind == RELEASE)
        after = operation.kind == ACQUIRE
        return operation.returned is None or operation.result == expected, after


class LockCluster(ClientCluster):
    """A primary, a backup and clients that compete for a few locks."""

    model = LockModel()

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, SHAPE, FAULTS, FIXED_SHAPE, **options)
        rng, plan = self.queue.rng, self.plan
        self.history = History()
        self.crash_probability = plan["crash_point"]
        self.may_crash = self._may_crash
        self.start("backup", "server", LockServer(Config(BACKUP), rng))
        self.start("primary", "server", LockServer(Config(PRIMARY, "backup"), rng))
        self.clients = [self._make_client(number) for number in range(plan["clients"])]
        self._schedule_faults()

    def _make_client(self, number: int) -> Client:
        rng = self.queue.rng
        client_state = ClientState(number + 1, ("primary", "backup"))
        verbs = {ACQUIRE: client_state.acquire, RELEASE: client_state.release}
        kinds = (ACQUIRE, RELEASE) if not self.unsupported_fault else (ACQUIRE,)
        script = [
            ClientOperation(rng.choice(kinds), f"lock {rng.randrange(self.plan['names'])}")
            for _ in range(self.plan["steps"])
        ]
        return Client(self, number, script, lambda call: verbs[call.kind](call.key))

    # --- faults ----------------------------------------------------------------------------------

    def _schedule_faults(self) -> None:
        rng = self.queue.rng
        period = self.plan["steps"] * (self.plan["think"] + 5 * self.plan["delay"])
        schedule = self.queue.schedule
        if self.plan["crash"] == "sleep":
            self.queue.schedule_within(period, self._freeze_primary)
        elif self.plan["crash"]:
            self.queue.schedule_within(2 * period, self._kill_server, self.plan["crash"])
        for _ in range(self.plan["pause"]):
            self.queue.schedule_within(period, self._pause_process)
        for _ in range(self.plan["broken"]):
            names = rng.choice((("primary", "backup"), ("client 0", "primary")))
            self.queue.schedule_within(period, self.break_connections, *names)
        if self.unsupported_fault == "partition":
            # Half of the clients can reach the primary, the other half the backup.
            with_primary = [client.name for client in self.clients[::2]]
            with_backup = ["backup", *(client.name for client in self.clients[1::2])]
            schedule(0, self.block_links, ["primary", *with_primary], with_backup)
            schedule(0, self.block_links, with_backup, ["primary", *with_primary])
        elif self.unsupported_fault == "both_die":
            self.queue.schedule_within(period, self.kill_named, "primary")
            self.queue.schedule_within(period, self.kill_named, "backup")

    def _may_crash(self, process: Process) -> bool:
        """Return whether a process may crash now: it must be the server that this seed kills, and
        both servers must be running."""
        return process.name == self.plan["crash"] and self._both_alive()

    def _both_alive(self) -> bool:
        return all(self.live_process(name) for name in ("primary", "backup"))

    def _kill_server(self, name: str) -> None:
        if self._both_alive():
            self.kill_named(name)

    def _freeze_primary(self) -> None:
        """Pause the primary in the worst state: with a forwarded operation whose acknowledgement is
        lost.

        It resumes at about the time when its clients time out, so they may have given up on it or
        not.
        """
        self.block_links(["backup"], ["primary"])
        self._freeze_while_forwarding()

    def _freeze_while_forwarding(self) -> None:
        primary = self.processes["primary"]
        assert isinstance(primary.core, LockServer)
        if len(primary.core._queue) == 0:
            self.queue.schedule(MILLISECOND, self._freeze_while_forwarding)
            return
        self.counters["primary frozen"] += 1
        rng = self.queue.rng
        primary.pause(
            rng.choice((RESPONSE_TIMEOUT // 2, RESPONSE_TIMEOUT, RESPONSE_TIMEOUT))
            + rng.randrange(SECOND)
        )
        self.queue.schedule(100 * MILLISECOND, self.heal)

    def _pause_process(self) -> None:
        """Pause a random process, for less time than the backup waits before it takes over. A
        longer pause would rightly count as a failure."""
        name = self.queue.rng.choice(sorted(self.processes))
        self.counters["paused"] += 1
        self.processes[name].pause(self.queue.rng.randrange(150 * MILLISECOND))

    # --- checks ----------------------------------------------------------------------------------

    def run(self) -> None:
        if not self.run_clients(DEADLINE):
            raise InvariantViolation(f"not finished after {self.queue.now // MILLISECOND} ms")


# --- mutants -------------------------------------------------------------------------------------


MUTANTS = MutantTable()


@MUTANTS.patch(SessionTable, "classify")
def duplicate_request_executed(*_: object) -> str:
    """Execute repeated requests again."""
    return NEW


@MUTANTS.patch(LockServer, "_handle_request")
def unlock_reexecuted(
    original: Any, self: LockServer, now: Nanos, link: Link, request: Operation
) -> None:
    """Execute a repeated release again, without looking it up in the session table."""
    repeated = self.sessions.classify(request.client, request.sequence) != NEW
    if repeated and request.verb == RELEASE and self.role == ALONE:
        self._reply(link, request, DONE, self._apply(request))
    else:
        original(self, now, link, request)


@MUTANTS.patch(LockServer, "_forward")
def response_before_acknowledgement(original: Any, self: LockServer, now: Nanos) -> None:
    """Respond before the backup has the operation."""
    original(self, now)
    self._apply_acknowledged(len(self._queue))


@MUTANTS.patch(LockServer, "_apply_forwarded")
def applied_out_of_order(_: object, self: LockServer, link: Link, forward: Forward) -> None:
    """Apply forwarded operations in their order of arrival instead of the primary's order.
    Duplicates are still skipped."""
    for operation in forward.operations:
        if self.sessions.classify(operation.client, operation.sequence) == NEW:
            self._apply(operation)
    self._sends.append(Send(link, ForwardAck(forward.first)))


@MUTANTS.patch(OperationCall, "send_request")
def retry_with_new_sequence_number(original: Any, self: OperationCall, now: Nanos) -> None:
    """Give an operation a new sequence number when the client switches to the other server."""
    previous = self.client_state.current_server
    original(self, now)
    if self.client_state.current_server != previous:
        client, sequence = self.client_state.request_ids.next()
        self.operation = self.operation._replace(client=client, sequence=sequence)


@MUTANTS.patch(LockServer, "_on_loop_stalled")
def paused_primary_serves_alone(*_: object) -> None:
    """Let a primary that was paused blame the silence on its backup, and go on serving alone."""


@MUTANTS.patch(LockServer, "_apply_forwarded")
def forward_acknowledged_but_not_applied(
    _: object, self: LockServer, link: Link, forward: Forward
) -> None:
    """Let a backup that has taken over still acknowledge forwarded operations, so that the old
    primary never notices the takeover."""
    last = forward.first + len(forward.operations) - 1
    self._sends.append(Send(link, ForwardAck(last)))


UNSUPPORTED_FAULTS = {
    "partition": "primary and backup cannot reach each other, and both serve",
    "both_die": "no server is left to respond",
}

SIMULATION = SimulationRunner("locks", LockCluster, MUTANTS, UNSUPPORTED_FAULTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
