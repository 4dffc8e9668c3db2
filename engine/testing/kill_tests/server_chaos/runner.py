"""The loop of a test: it sends load, injects a fault, repairs it, reads the keys and checks them.

A run has at least one round of faults, and ends at the first failure.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from threading import Event
from time import monotonic, monotonic_ns

from engine.errors import UsageError
from engine.record import Record
from engine.testing.kill_tests.server_chaos import problems
from engine.testing.kill_tests.server_chaos.clients import InvalidReply, LoadClients
from engine.testing.kill_tests.server_chaos.cluster import Cluster
from engine.testing.kill_tests.server_chaos.faults import (
    ANY_TIME,
    CRASH_KINDS,
    DISK_KINDS,
    IN_RECOVERY,
    PARTITION,
    FaultEvent,
    ServerFault,
    fault_round,
)
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.load import Load, NodeExited, NoReply, RunEnded
from engine.testing.kill_tests.server_chaos.violations import WrongKey, explain_all
from engine.testing.kill_tests.server_chaos.workload import WRITE, ServerWorkload
from engine.verify.history import Operation
from engine.verify.linearizable import NOT_LINEARIZABLE, UNDECIDED, KeyResult, Limits, check
from engine.verify.models import Register

AIM_WRITES_MAX = 300
"""Number of writes for which a crash waits for its targeted file operation. After that, the server
is killed anyway."""
FIRST_WRITES = LAST_WRITES = 6
PROBES_PER_TIMEOUT = 15


class ServerSettings(Record):
    """Settings of a run. `timeout` limits each wait for the next reply."""

    seed: int
    kinds: Sequence[str]
    seconds: float
    fault_seconds: float
    timeout: float


class ServerRun:
    """One kill test of a server or cluster. `run` starts the nodes and sets `verdict`; call it
    once."""

    def __init__(
        self,
        cluster: Cluster,
        settings: ServerSettings,
        stop_event: Event,
        on_fault: Callable[[FaultEvent], None],
    ) -> None:
        self._cluster, self._servers, self._on_fault = cluster, cluster.servers, on_fault
        self._nodes, self._stop_event = list(cluster.servers), stop_event
        self.settings, self.started_at = settings, monotonic_ns()
        # The nodes may have kept the keys of an earlier run outside of their folders.
        prefix = os.urandom(3).hex() + ("-" if cluster.is_from_file else ":")
        self.workload = ServerWorkload(settings.seed, prefix, has_cas=cluster.has_cas)
        self._load = Load(cluster, self.workload, settings.timeout, stop_event)
        self.faults: list[FaultEvent] = []
        self.outages: list[int] = []
        """Numbers of the faults during which the unaffected nodes acknowledged no write."""
        self._has_failed_over = False
        self.left_out = ""
        """Reason why partitions were requested but could not be tested; otherwise empty."""
        self.verdict, self.reason = "ok", ""
        self.results: list[KeyResult] = []
        """The checker's results for the keys that are not linearizable."""
        self.violations: list[WrongKey] = []
        self.log_end: list[str] = []
        self.has_stalled = False
        """True if requests have stopped succeeding after a fault, which may well be a bug."""

    def run(self) -> None:
        """Run the test, and set `verdict` and `reason`. Raises UsageError if the nodes do not work
        even without faults."""
        try:
            self._inject_all()
        except (NodeExited, NoReply, InvalidReply, NoVerdict) as error:
            self._end_by(error)
        except RunEnded:
            pass
        self._signal(self._nodes, signal.SIGKILL)
        for server in self._servers.values():  # so that their files no longer change
            with suppress(NoVerdict):
                server.kill()
        if self.results:
            self._explain()

    def _end_by(self, error: Exception) -> None:
        if node := self._nodes[0] if len(self._nodes) == 1 else getattr(error, "node", ""):
            self.log_end = self._servers[node].log.last_lines()
        when = self._when()
        if isinstance(error, NodeExited):
            is_restart = bool(self.faults) and error.node in self._load.starting
            error = problems.of_exit(self._cluster, error.node, when, is_restart=is_restart)
        elif isinstance(error, NoReply):
            self.has_stalled = bool(self.faults)
            error = problems.of_silence(self._cluster, error, when, self.settings.timeout)
        elif isinstance(error, InvalidReply):
            error = InvalidReply(f"the server {error}")
        self.verdict = "undecided" if isinstance(error, NoVerdict) else "failed"
        self.reason = str(error)
        if self.verdict == "failed" and not self.workload.counts[WRITE]:
            raise problems.refusal(self._cluster, self.reason, self.log_end)
        with suppress(NoVerdict):
            self._find_violations()

    def _inject_all(self) -> None:
        settings, kinds = self.settings, list(self.settings.kinds)
        if PARTITION in kinds and not self._cluster.network:
            kinds.remove(PARTITION)
            self.left_out = self._cluster.network_problem
        if kinds:
            self._set_up()
            deadline, number = monotonic() + settings.seconds, 0
            while not number or monotonic() < deadline:
                number += 1
                faults = fault_round(
                    settings.seed, number, kinds, self._nodes, settings.fault_seconds
                )
                for fault in faults:
                    if number == 1 or monotonic() < deadline:
                        self._inject(fault)
            self._read_back(list(self.workload.history))
            with self._load.clients() as clients:  # the last fault must not have left it read-only
                self._load.write(clients, LAST_WRITES)
            self._check()
        self._require_effect()

    def _set_up(self) -> None:
        self._start(self._nodes)
        self._load.read(self.workload.keys_to_read_back(), self._nodes, self._record_first_read)
        if self._cluster.is_from_file:
            with self._load.clients() as clients:
                self._load.write(clients, FIRST_WRITES)
            self._require_a_value()
            # Many systems do not sync the files that they create at their first start. In real use
            # these reach the disk long before any fault, so treat them as synced.
            for server in self._servers.values():
                server.sync_all()
        self._check()

    def _require_a_value(self) -> None:
        """Read back keys that were just written, and raise UsageError if no node returns any value.
        That points to a mistake in the user's client."""
        keys, reads = self.workload.keys_to_read_back(), list[Operation]()
        for node in self._nodes:
            self._load.read(keys, [node], reads.append)
            if any(read.result is not None for read in reads):
                return
        raise UsageError(
            "The client's get returned None for all keys that were just written: let get return "
            "the value, and put write it."
        )

    def _record_first_read(self, read: Operation) -> None:
        if read.result is not None and self._cluster.is_from_file:
            raise UsageError(
                f"The client's get returned a value ({read.result!r}) for a key that was never "
                "written: return None, and not a text, for a missing key."
            )
        self.workload.record(read)

    # --- faults ----------------------------------------------------------------------------------

    def _inject(self, fault: ServerFault) -> None:
        if fault.kind in CRASH_KINDS:
            victims = fault.victims[0]
            for skipped in fault.skips:
                self._crash(fault, victims, skipped)
                has_hit = bool(self._servers[victims[0]].killed_at)
                self._start(victims)
                self._read_back(self.workload.keys_to_read_back())
                if not has_hit:
                    return
        elif len(fault.victims) > 1:
            self._rotate(fault)
        else:
            self._isolate(fault, fault.victims[0])
            self._read_back(self.workload.keys_to_read_back())

    def _isolate(self, fault: ServerFault, victims: tuple[str, ...]) -> None:
        """Partition or pause some nodes for a while."""
        with self._load.clients() as clients:
            self._load.write(clients, fault.writes)
            if fault.kind == PARTITION:
                self._cluster.cut_off(victims)
            else:
                self._signal(victims, signal.SIGSTOP)
            self._load.send(clients)
            if len(self._nodes) == 1:
                self._add_fault(
                    fault.kind, victims, f"for {fault.seconds:g} s", clients.count_open()
                )
                self._stop_event.wait(fault.seconds)
            else:
                self._add_fault(fault.kind, victims, "", clients.count_open())
                self._hold_for_writes(clients, victims, fault.writes)
            if fault.kind == PARTITION:
                self._cluster.cut_off(())
            else:
                self._signal(victims, signal.SIGCONT)
            self._end_fault()
            self._load.write(clients, fault.writes)

    def _rotate(self, fault: ServerFault) -> None:
        """Cut off one minority after another, moving on as soon as the majority has acknowledged a
        write.

        The nodes then have no time to catch up. Afterwards the new keys are read with each minority
        cut off in turn, which reveals nodes that differ.
        """
        with self._load.clients() as clients:
            self._load.write(clients, fault.writes)
            has_written = all(self._move_partition(one, clients) for one in fault.victims)
        keys = self.workload.keys_to_read_back()
        for victims in dict.fromkeys(fault.victims):
            with self._load.clients() as clients:
                has_written = has_written and self._move_partition(victims, clients)
            if has_written:
                self._load.read(keys, self._others(victims), self.workload.record)
                self._end_fault()
        self._cluster.cut_off(())
        self._read_back(keys)

    def _move_partition(self, victims: tuple[str, ...], clients: LoadClients) -> bool:
        self._cluster.cut_off(victims)
        self._add_fault(PARTITION, victims, "", clients.count_open())
        return self._hold(partial(self._load.take_over, clients, self._others(victims)))

    def _crash(self, fault: ServerFault, victims: tuple[str, ...], skipped: int) -> None:
        first, rng = self._servers[victims[0]], Random(fault.seed + skipped)
        with self._load.clients() as clients:
            self._load.write(clients, fault.writes)
            if fault.moment not in (ANY_TIME, IN_RECOVERY):
                first.aim(fault.moment, skipped)
                self._load.write(clients, AIM_WRITES_MAX)
            requests = clients.count_open()
            self._kill(victims)
            clients.receive(0)  # replies that were sent before the kill
            self._add_crash(fault.kind, victims, first.killed_at or "under load", requests, rng)
            if self._others(victims):
                self._hold_for_writes(clients, victims, fault.writes)
        if fault.moment == IN_RECOVERY:
            self._start(victims[1:])
            self._start(victims[:1], IN_RECOVERY, skipped)
            self._load.read(["ready"], victims[:1], lambda _: None)
            self._kill(victims)
            detail = f"in the recovery, {first.killed_at or 'at its end'}"
            self._add_crash(fault.kind, victims, detail, 0, rng)

    def _add_crash(
        self, kind: str, victims: tuple[str, ...], detail: str, requests: int, rng: Random
    ) -> None:
        """Record the crash of nodes that were just killed. If it is a power loss or a torn write,
        first discard their unsynced data."""
        changed: list[str] = []
        if kind in DISK_KINDS:
            for node in victims:
                names = self._servers[node].lose_power(kind, rng.getrandbits(32))
                changed += [f"{node}/{name}" for name in names] if len(self._nodes) > 1 else names
        self._add_fault(kind, victims, detail, requests, tuple(changed))

    def _hold_for_writes(self, clients: LoadClients, victims: Collection[str], count: int) -> None:
        self._hold(partial(self._load.write_through, clients, self._others(victims), count))

    def _hold(self, write_within: Callable[[float], bool]) -> bool:
        """Keep the current fault active until the unaffected nodes acknowledge writes, and return
        whether they did in time. `write_within(seconds)` sends the writes and gives that answer.

        Waiting for writes means that the test needs to know neither the leader nor the election
        timeout.
        """
        sent = self._load.sent
        try:
            has_written = write_within(self.settings.fault_seconds)
        finally:
            self._end_fault(self._load.sent - sent)
        if has_written:
            self._has_failed_over = True
        else:
            self.outages.append(self.faults[-1].number)
        return has_written

    def _add_fault(
        self,
        kind: str,
        victims: tuple[str, ...],
        detail: str,
        requests: int,
        changed: tuple[str, ...] = (),
    ) -> None:
        if len(self._nodes) > 1:
            names = ", ".join(victims) if self._others(victims) else "all nodes"
            detail = f"of {names} {detail}".strip()
        now, number = monotonic_ns(), len(self.faults) + 1
        nodes = victims if self._cluster.is_from_file else ()
        self.faults.append(FaultEvent(number, kind, now, detail, changed, nodes, now, requests))
        self._on_fault(self.faults[-1])

    def _end_fault(self, more_requests: int = 0) -> None:
        last = self.faults[-1]
        self.faults[-1] = last._replace(
            until=monotonic_ns(), requests=last.requests + more_requests
        )

    def _start(self, nodes: Collection[str], moment: str = "", skipped: int = 0) -> None:
        self._load.starting.update(nodes)
        for node in nodes:
            self._servers[node].start(self._when(), moment, skipped)

    def _kill(self, nodes: Sequence[str]) -> None:
        self._signal(nodes[1:], signal.SIGSTOP)  # so that they all end at the same moment
        for node in nodes:
            self._servers[node].kill()

    def _signal(self, nodes: Collection[str], number: int) -> None:
        for node in nodes:
            self._servers[node].send_signal(number)

    def _others(self, victims: Collection[str]) -> list[str]:
        return [node for node in self._nodes if node not in victims]

    def _when(self) -> str:
        return f"after {self.faults[-1]}" if self.faults else problems.BEFORE_FAULTS

    # --- checks ----------------------------------------------------------------------------------

    def _read_back(self, keys: list[str]) -> None:
        self._load.read(keys, self._nodes, self.workload.record)
        self._check()

    def _check(self) -> None:
        """Check the keys that were used since the last check for linearizability, and raise
        RunEnded at a violation. Call it only while no request is pending."""
        self._find_violations()
        if not self.results:
            return
        # Read the keys through every node, to tell a lost write from a stale read.
        if len(self._nodes) > 1:
            keys = [result.key for result in self.results]
            with suppress(NodeExited, NoReply, NoVerdict):
                for node in self._nodes:
                    self._load.read(keys, [node], self.workload.record)
        raise RunEnded

    def _find_violations(self) -> None:
        results = check(self.workload.take_unchecked(), Register(), Limits(), explain=True)
        self.results = [one for one in results if one.verdict == NOT_LINEARIZABLE]
        for result in results:
            if result.verdict == UNDECIDED and not self.results:
                raise NoVerdict(f"{result.key} has too many writes of unknown outcome to check it")

    def _explain(self) -> None:
        history = self.workload.history
        self.violations = explain_all(self.results, history, self.faults, self.started_at)
        first = self.violations[0]
        self.verdict, self.reason = "failed", f"{first.kind}: {first.what}"

    def _require_effect(self) -> None:
        """Raise NoVerdict if the run could not have revealed a bug, for example because no fault
        hit a request."""
        network, faults = self._cluster.network, self.faults
        if network and PARTITION in self.settings.kinds and not network.forwarded_packets:
            self.left_out = "no packet passed between the nodes: let them talk through node.host"
            faults = [fault for fault in faults if fault.kind != PARTITION]
        if not any(fault.requests for fault in faults):
            raise NoVerdict("no fault has met a request")
        if problem := self._cluster.cas_problem():
            raise NoVerdict(f"no cas has returned, so correct or remove it: {problem}")
        if len(self._nodes) > 2 and not self._has_failed_over:
            raise problems.of_outages(self.settings.fault_seconds)
        self._kill(self._nodes)
        seconds = self.settings.timeout / PROBES_PER_TIMEOUT
        if self._cluster.is_from_file and self._load.can_write("unreachable", seconds):
            raise NoVerdict(
                "no fault has met a request, since put succeeds while all nodes are down: let it "
                "wait for a node's reply, and raise an exception without one"
            )
        if DISK_KINDS.intersection(self.settings.kinds):
            self._require_data_in_folders()

    def _require_data_in_folders(self) -> None:
        """Restart the nodes with emptied folders, and raise NoVerdict if they still return values.
        Their data is then stored elsewhere, where the power losses did not reach it."""
        for server in self._servers.values():
            server.lose_disk()
            server.start("with an empty folder, in which it must find no key")
        reads: list[Operation] = []
        with suppress(NodeExited):  # a node may refuse to start without its files
            self._load.read(self.workload.keys_to_read_back(), self._nodes, reads.append)
        if any(read.result is not None for read in reads):
            raise problems.of_data_elsewhere(self._cluster)
