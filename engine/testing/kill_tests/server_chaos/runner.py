"""One run: load, a fault, a restart, reads of the written keys, and a check, again and again.

Steps end after numbers of replies, so a slow machine checks as much for each fault as a fast one.
A run has at least one round of faults, and ends at the first failure.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from threading import Event
from time import monotonic, monotonic_ns

from engine.errors import UsageError
from engine.record import Record
from engine.testing.kill_tests.server_chaos.clients import InvalidReply, LoadClients
from engine.testing.kill_tests.server_chaos.faults import (
    ANY_TIME,
    DISK_KINDS,
    IN_RECOVERY,
    PAUSE,
    FaultEvent,
    ServerFault,
    fault_round,
)
from engine.testing.kill_tests.server_chaos.processes import listeners
from engine.testing.kill_tests.server_chaos.server import NoVerdict, UserServer
from engine.testing.kill_tests.server_chaos.violations import WrongKey, explain
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE, ServerWorkload
from engine.verify.history import Operation
from engine.verify.linearizable import NOT_LINEARIZABLE, UNDECIDED, KeyResult, Limits, check
from engine.verify.models import Register

CLIENTS = 6
"""A server with the usual backlog of 5 accepts that many connections at once."""
AIM_WRITES_MAX = 300
"""Number of writes after which a kill no longer waits for its file operation."""


class ServerSettings(Record):
    """Settings of a run. `timeout` limits each wait for the next reply."""

    seed: int
    kinds: Sequence[str]
    seconds: float
    pause_seconds: float
    timeout: float


class ServerExited(Exception):
    """The server has ended by itself."""


class RunEnded(Exception):
    """The run was stopped, or has found a violation."""


class ServerRun:
    """A run against a server that is not started yet: call `run` once."""

    def __init__(
        self,
        server: UserServer,
        settings: ServerSettings,
        stop_event: Event,
        on_fault: Callable[[FaultEvent], None],
    ) -> None:
        self._server, self._stop_event, self._on_fault = server, stop_event, on_fault
        self.settings = settings
        # The server may have kept the keys of an earlier run outside of its folder.
        self.workload = ServerWorkload(settings.seed, f"{os.urandom(3).hex()}:")
        self.faults: list[FaultEvent] = []
        self.verdict, self.reason = "ok", ""
        self.results: list[KeyResult] = []
        """The checker's results for the keys that are not linearizable."""
        self.violations: list[WrongKey] = []
        self.log_end: list[str] = []
        self._has_answered = False
        """True if the server has answered since its last start."""

    def run(self) -> None:
        """Set the verdict. Raises UsageError if the server does not work even without faults."""
        try:
            self._inject_all()
        except (ServerExited, InvalidReply, NoVerdict) as error:
            self.log_end = self._server.log_end()
            self.verdict = "undecided" if isinstance(error, NoVerdict) else "failed"
            self.reason = str(error)
            if self.verdict == "failed":
                self.reason = f"the server {error}"
                if not self.workload.counts[WRITE]:
                    refusal = UsageError(f"The server {error}: it must serve GET and SET.")
                    refusal.add_note("\n".join(self.log_end))
                    raise refusal from None
            with suppress(RunEnded, NoVerdict):
                self._check()
        except RunEnded:
            pass
        self._server.send_signal(signal.SIGKILL)

    def _inject_all(self) -> None:
        settings = self.settings
        self._start()
        self._read_back(self.workload.keys_to_read_back())
        deadline, number = monotonic() + settings.seconds, 0
        while not number or monotonic() < deadline:
            number += 1
            for fault in fault_round(settings.seed, number, settings.kinds, settings.pause_seconds):
                if number == 1 or monotonic() < deadline:
                    self._inject(fault)
        self._read_back(list(self.workload.history))
        with self._clients() as clients:  # the last fault must not have left it read-only
            self._load(clients, CLIENTS)
        self._check()
        if DISK_KINDS.intersection(settings.kinds):
            self._check_data_is_in_folder()

    def _inject(self, fault: ServerFault) -> None:
        if fault.kind == PAUSE:
            self._pause(fault)
            self._read_back(self.workload.keys_to_read_back())
            return
        for skipped in fault.skips:
            self._crash(fault, skipped)
            has_hit = bool(self._server.killed_at)
            self._start()
            self._read_back(self.workload.keys_to_read_back())
            if not has_hit:
                return

    def _pause(self, fault: ServerFault) -> None:
        with self._clients() as clients:
            self._load(clients, fault.writes)
            self._server.send_signal(signal.SIGSTOP)
            clients.receive(0)
            clients.send(self.workload.request)
            self._add_fault(PAUSE, f"for {fault.seconds:g} s")
            self._stop_event.wait(fault.seconds)
            self._server.send_signal(signal.SIGCONT)
            self._load(clients, fault.writes)

    def _crash(self, fault: ServerFault, skipped: int) -> None:
        server, rng = self._server, Random(fault.seed + skipped)

        def after_kill(detail: str) -> None:
            kind = fault.kind
            changed = server.lose_power(kind, rng.getrandbits(32)) if kind in DISK_KINDS else ()
            self._add_fault(kind, detail, changed)

        with self._clients() as clients:
            self._load(clients, fault.writes)
            if fault.moment not in (ANY_TIME, IN_RECOVERY):
                server.aim(fault.moment, skipped)
                self._load(clients, AIM_WRITES_MAX)
            server.kill()
            clients.receive(0)  # replies that were sent before the kill
        after_kill(server.killed_at or "under load")
        if fault.moment == IN_RECOVERY:
            self._start(IN_RECOVERY, skipped)
            self._read(["ready"], lambda _: None)
            server.kill()
            after_kill(f"in the recovery, {server.killed_at or 'at its end'}")

    def _add_fault(self, kind: str, detail: str, changed: tuple[str, ...] = ()) -> None:
        self.faults.append(FaultEvent(len(self.faults) + 1, kind, monotonic_ns(), detail, changed))
        self._on_fault(self.faults[-1])

    def _start(self, moment: str = "", skipped: int = 0) -> None:
        self._has_answered = False
        self._server.start(self._when(), moment, skipped)

    def _when(self) -> str:
        return f"after {self.faults[-1]}" if self.faults else "before any fault"

    # --- requests --------------------------------------------------------------------------------

    def _clients(self) -> LoadClients:
        return LoadClients(CLIENTS, self._server.address, self.workload.record)

    def _load(self, clients: LoadClients, writes: int) -> None:
        """Send random requests until that many writes are acknowledged; some stay open."""
        counts = self.workload.counts
        goal = counts[WRITE] + writes
        self._exchange(clients, self.workload.request, lambda: goal - counts[WRITE], "SET")
        clients.send(self.workload.request)

    def _read(self, keys: list[str], record: Callable[[Operation], None]) -> None:
        """Read each key. One client does it, since a server may serve one connection at a time."""

        def request(client: int, now: int) -> Operation:
            return Operation(client, READ, keys[-1], (), now)

        def on_end(operation: Operation) -> None:
            if operation.completed:
                self._has_answered = True
                keys.pop()
                record(operation)

        with LoadClients(1, self._server.address, on_end) as clients:
            self._exchange(clients, request, lambda: len(keys), "GET")

    def _exchange(
        self,
        clients: LoadClients,
        source: Callable[[int, int], Operation],
        missing: Callable[[], int],
        command: str,
    ) -> None:
        """Run clients until no reply to a command is missing, or an aimed kill has hit."""
        before, deadline = 0, 0.0
        while (count := missing()) > 0:
            if self._stop_event.is_set():
                raise RunEnded
            if self._server.has_ended():
                if self._server.killed_at:
                    return
                raise self._exit_error()
            if count != before:
                before, deadline = count, monotonic() + self.settings.timeout
            elif monotonic() > deadline:
                raise self._timeout_error(command, clients.last_error)
            clients.send(source)
            clients.receive()

    def _exit_error(self) -> Exception:
        port, code = self._server.port, self._server.exit_code or 0
        if listeners(port):
            return NoVerdict(f"a process that engine did not start listens at port {port}")
        end = f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"
        if self.faults and not self._has_answered:
            return ServerExited(f"did not start again {self._when()}: it {end}")
        return ServerExited(f"{end} {self._when()}")

    def _timeout_error(self, command: str, last_error: str) -> NoVerdict:
        problem, advice = f"completed no {command}", "if it is only slow, raise --patience"
        if not self._server.address():
            problem = f"did not listen at 127.0.0.1:{self._server.port}"
            if listeners(self._server.port):
                advice = "the port is bound at another host, or by a process engine did not start"
            elif not self.faults:
                advice = "pass it {port}, or let it read $ENGINE_SERVER_PORT"
        elif last_error:
            advice = f"the last error was {last_error!r}"
        seconds = self.settings.timeout
        return NoVerdict(f"the server {problem} for {seconds:g} s {self._when()}: {advice}")

    # --- checks ----------------------------------------------------------------------------------

    def _read_back(self, keys: list[str]) -> None:
        self._read(keys, self.workload.record)
        self._check()

    def _check(self) -> None:
        """Check the keys that were used since the last check; no request may be open."""
        results = check(self.workload.take_unchecked(), Register(), Limits(), explain=True)
        self.results = [one for one in results if one.verdict == NOT_LINEARIZABLE]
        if self.results:
            violations = (explain(result, self.faults) for result in self.results)
            self.violations = sorted(violations, key=lambda one: len(one.faults) != 1)
            first = self.violations[0]
            self.verdict, self.reason = "failed", f"{first.kind}: {first.what}"
            raise RunEnded
        for result in results:
            if result.verdict == UNDECIDED:
                raise NoVerdict(f"{result.key} has too many writes of unknown outcome to check it")

    def _check_data_is_in_folder(self) -> None:
        """Raise NoVerdict if keys survive the loss of the folder: no power loss reached them."""
        self._server.kill()
        self._server.lose_disk()
        self._server.start("with an empty folder, in which it must find no key")
        reads: list[Operation] = []
        with suppress(ServerExited):  # it misses its files
            self._read(self.workload.keys_to_read_back(), reads.append)
        if any(read.result is not None for read in reads):
            raise NoVerdict(
                "the server keeps its data outside of the folder that loses power: pass it {dir}, "
                "or let it read $ENGINE_SERVER_DIR"
            )
