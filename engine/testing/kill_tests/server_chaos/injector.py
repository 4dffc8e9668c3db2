"""Injects one planned fault under load, and repairs it."""

from __future__ import annotations

import signal
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from time import monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import LoadClients
from engine.testing.kill_tests.server_chaos.faults import (
    ANY_TIME,
    CRASH_KINDS,
    DISK_KINDS,
    IN_RECOVERY,
    KILL,
    PARTITION,
    TERMINATE,
    FaultEvent,
    ServerFault,
)
from engine.testing.kill_tests.server_chaos.key_load import KeyLoad
from engine.testing.kill_tests.server_chaos.load import Load, NoReply
from engine.testing.kill_tests.server_chaos.losses import Loss
from engine.testing.kill_tests.server_chaos.nodes import Nodes

AIM_WRITES_MAX = 300
"""Number of writes for which a crash waits for its targeted file operation. After that, the server
is killed anyway."""


class Injector:
    """Injects faults, adds them to `nodes.faults`, and passes each to `on_fault` when it begins.
    With `keep_names`, a power loss undoes no creation, rename or removal."""

    def __init__(
        self, nodes: Nodes, load: Load, on_fault: Callable[[FaultEvent], None], *, keep_names: bool
    ) -> None:
        self._nodes, self._load, self._on_fault = nodes, load, on_fault
        self._cluster, self._keep_names = nodes.cluster, keep_names
        self.waits_for_majority = len(nodes.names) > 1 and not self._cluster.workers
        """True if a fault lasts until the other nodes have written, and not for a given time."""
        self.outages: list[int] = []
        """Numbers of the faults during which the unaffected nodes acknowledged no write."""
        self.has_failed_over = False

    def inject(self, fault: ServerFault) -> None:
        """Inject a fault, repair it, and let the workload check its promise."""
        victims = fault.victims[0]
        if fault.kind in CRASH_KINDS:
            for skipped in fault.skips:
                self._crash(fault, victims, skipped)
                has_hit = bool(self._nodes.servers[victims[0]].killed_at)
                self._nodes.start(victims)
                self._load.check_after_fault()
                if not has_hit:
                    return
        elif len(fault.victims) == 1:
            self._isolate(fault, victims)
            self._load.check_after_fault()
        elif isinstance(self._load, KeyLoad):
            self._rotate(fault, self._load)

    def _isolate(self, fault: ServerFault, victims: tuple[str, ...]) -> None:
        """Partition or pause some nodes for a while."""
        with self._load.clients() as clients:
            self._load.lead_up_to(clients, fault)
            if fault.kind == PARTITION:
                self._cluster.cut_off(victims)
            else:
                self._nodes.signal(victims, signal.SIGSTOP)
            self._load.send(clients)
            detail = f"for {fault.seconds:g} s" if len(self._nodes.names) == 1 else ""
            self._add(fault.kind, victims, detail, self._load.count_met(clients, victims))
            if self.waits_for_majority:
                self._hold_for_writes(clients, victims, fault)
            else:
                self._load.wait(clients, fault.seconds)
            if fault.kind == PARTITION:
                self._cluster.cut_off(())
            else:
                self._nodes.signal(victims, signal.SIGCONT)
            self._end_fault()
            self._load.write(clients, fault.writes)

    def _rotate(self, fault: ServerFault, load: KeyLoad) -> None:
        """Cut off one minority after another, moving on as soon as the majority has acknowledged a
        write.

        The nodes then have no time to catch up. Afterwards the new keys are read with each minority
        cut off in turn, which reveals nodes that differ.
        """

        def move_to(victims: tuple[str, ...], clients: LoadClients) -> bool:
            self._cluster.cut_off(victims)
            self._add(PARTITION, victims, "", clients.count_open())
            others = self._nodes.others(victims)
            return self._hold(partial(load.take_over, clients, others, fault.seconds))

        with load.clients() as clients:
            load.write(clients, fault.writes)
            has_written = all(move_to(victims, clients) for victims in fault.victims)
        keys = load.workload.keys_to_read_back()
        for victims in dict.fromkeys(fault.victims):
            with load.clients() as clients:
                has_written = has_written and move_to(victims, clients)
            if has_written:
                with suppress(NoReply):  # only a healed cluster must answer
                    load.read(keys, self._nodes.others(victims), load.workload.record)
                self._end_fault()
        self._cluster.cut_off(())
        load.read_back(keys)

    def _crash(self, fault: ServerFault, victims: tuple[str, ...], skipped: int) -> None:
        first, rng = self._nodes.servers[victims[0]], Random(fault.seed + skipped)
        with self._load.clients() as clients:
            self._load.lead_up_to(clients, fault)
            if fault.moment not in (ANY_TIME, IN_RECOVERY):
                first.aim(fault.moment, skipped)
                self._load.write(clients, AIM_WRITES_MAX)
            if fault.kind == TERMINATE:
                self._terminate(clients, victims)
            else:
                self._nodes.kill(victims)
                requests = self._load.count_met(clients, victims)
                clients.receive(0)  # replies that were sent before the kill
                self._add_crash(fault.kind, victims, first.killed_at or "under load", requests, rng)
            if self.waits_for_majority and self._nodes.others(victims):
                self._hold_for_writes(clients, victims, fault)
        if fault.moment == IN_RECOVERY:
            self._nodes.start(victims[1:])
            self._nodes.start(victims[:1], IN_RECOVERY, skipped)
            self._load.await_reply(victims[0])
            self._nodes.kill(victims)
            detail = f"in the recovery, {first.killed_at or 'at its end'}"
            self._add_crash(fault.kind, victims, detail, 0, rng)

    def _terminate(self, clients: LoadClients, victims: tuple[str, ...]) -> None:
        faults, count = self._nodes.faults, len(self._nodes.faults)

        def keep_sending() -> None:
            if len(faults) == count:
                self._add(TERMINATE, victims, "under load", self._load.count_met(clients, victims))
            self._load.send(clients)

        if not self._nodes.terminate(victims, keep_sending) and len(faults) > count:
            faults[-1] = faults[-1]._replace(detail=f"{faults[-1].detail}, ended by SIGKILL")
        self._nodes.are_running()  # the run may have been stopped before the signal
        self._end_fault()

    def _add_crash(
        self, kind: str, victims: tuple[str, ...], detail: str, requests: int, rng: Random
    ) -> None:
        """Record the crash of nodes that were just killed. If it is a power loss or a torn write,
        first discard their unsynced data. Without a full recording, it remains a kill."""
        losses: list[Loss] = []
        has_lost_power = False
        for node in victims if kind in DISK_KINDS else ():
            lost = self._nodes.servers[node].lose_power(kind, rng.getrandbits(32), self._keep_names)
            has_lost_power |= lost is not None
            folder = f"{node}/" if len(self._nodes.names) > 1 else ""
            losses += [loss._replace(path=folder + loss.path) for loss in lost or ()]
        self._add(kind if has_lost_power else KILL, victims, detail, requests, losses)

    def _hold_for_writes(
        self, clients: LoadClients, victims: Collection[str], fault: ServerFault
    ) -> None:
        others = self._nodes.others(victims)
        self._hold(partial(self._load.write_through, clients, others, fault.writes, fault.seconds))

    def _hold(self, write: Callable[[], bool]) -> bool:
        """Keep the current fault active until the unaffected nodes acknowledge writes, and return
        whether they did in time. `write` sends the writes and gives that answer.

        Waiting for writes means that the test needs to know neither the leader nor the election
        timeout.
        """
        sent = self._load.sent
        try:
            has_written = write()
        finally:
            self._end_fault(self._load.sent - sent)
        if has_written:
            self.has_failed_over = True
        else:
            self.outages.append(len(self._nodes.faults))
        return has_written

    def _add(
        self,
        kind: str,
        victims: tuple[str, ...],
        detail: str,
        requests: int,
        losses: Sequence[Loss] = (),
    ) -> None:
        if len(self._nodes.names) > 1:
            names = ", ".join(victims) if self._nodes.others(victims) else "all nodes"
            detail = f"of {names} {detail}".strip()
        now, faults = monotonic_ns(), self._nodes.faults
        nodes = victims if self._cluster.is_from_file else ()
        faults.append(
            FaultEvent(len(faults) + 1, kind, now, detail, tuple(losses), nodes, now, requests)
        )
        self._on_fault(faults[-1])

    def _end_fault(self, more_requests: int = 0) -> None:
        faults = self._nodes.faults
        requests = faults[-1].requests + more_requests
        faults[-1] = faults[-1]._replace(until=monotonic_ns(), requests=requests)
