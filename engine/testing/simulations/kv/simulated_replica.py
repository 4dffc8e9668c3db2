"""Simulated replica of the store: the production node, server loop, request handler and state
machine.

It extends the node of `engine.testing.simulations.raft.simulated_node` by client requests, which
arrive in encoded batches as they would from a real listener. The invariant checker is called when
entries are applied and snapshots loaded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from engine.kv.messages import (
    CLIENT_REQUEST,
    ClientRequest,
    ClientRequests,
    GetWatchStatus,
    Watch,
    WatchEvents,
    WatchProgress,
    WatchStatus,
)
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.sessions import SessionTable
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import MESSAGES, AppendEntries, AppendReply, FinishSnapshot
from engine.raft.node import Raft
from engine.raft.read_probes import FIRST_ROUND
from engine.replica.apply_loop import ReadSnapshot
from engine.replica.client_messages import Reconfigure, RequestTransfer
from engine.replica.config import ServerLimits
from engine.replica.replica_server import ReplicaServer
from engine.replica.server import RaftServer
from engine.sansio import Event, Job, Link, Nanos, ReadState, Received, RequestBatch, Send
from engine.storage.entries import Entry
from engine.storage.snapshots import SnapshotStore
from engine.testing.simulations.kv.invariants import StoreInvariantChecker, WriteChecker
from engine.testing.simulations.raft.cluster import MemberList
from engine.testing.simulations.raft.simulated_node import CHECK_INTERVAL, GROUP, SimulatedNode
from engine.testing.simulations.raft.simulation import RaftCluster
from engine.testing.simulations.redis.scripts import install_executor
from engine.testing.simulator.cluster import PlannedCluster, Process
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import EventQueue, SimulatedClock
from engine.testing.simulator.network import PipeFaults
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History
from engine.wire.codec import decode, encode

DIGEST_INTERVAL = 32
"""Number of entries between two digest comparisons: a simulated run is too short for the production
value of 1024."""


class StoreNetwork(PlannedCluster):
    """Base class of the simulations that have clients of a store."""

    def send(self, source: Process, link: Link, message: object) -> None:
        """Send a message with only those network faults that the store's protocol has to tolerate.

        Client requests are never duplicated, because a client that is notified of a failure relies
        on there being no other copy. Watch messages are only delayed or lost, because they use one
        ordered connection.
        """
        faults = self.network.faults
        if type(message) in (ClientRequest, ClientRequests):
            self.network.faults = faults._replace(duplicate=0.0)
        elif type(message) in (Watch, WatchEvents, GetWatchStatus, WatchStatus, WatchProgress):
            self.network.faults = PipeFaults(delay=faults.delay, loss=faults.loss)
        super().send(source, link, message)
        self.network.faults = faults


class StoreGroup(RaftCluster):
    """Base class of a group of replicas, with the admin requests that faults need."""

    store_checker: WriteChecker
    on_undo: Callable[[Sequence[bytes], list[bytes]], None]
    """Callback for each Redis pop that a leader tries to undo. `RedisTraffic` sets it, and
    `SimulatedExecutor` calls it."""

    def set_clock_rate(self, name: str, numerator: int, denominator: int) -> None:
        """Set the clock rate of a computer, and record the fastest one: leases expire by the
        leader's clock."""
        super().set_clock_rate(name, numerator, denominator)
        shown, passed = self.store_checker.fastest_clock_rate
        if numerator * passed > shown * denominator:
            self.store_checker.fastest_clock_rate = numerator, denominator

    def stop_node(self, process: Process, *, power: bool, downtime: Nanos | None = None) -> None:
        was_alive = process.alive
        super().stop_node(process, power=power, downtime=downtime)
        clock = self.clocks.get(process.name)
        if was_alive and power and isinstance(clock, UptimeClock):
            clock.reboot()

    def transfer_leadership(self) -> None:
        leader = self.leader()
        if leader is not None:
            target = self.queue.rng.choice([0, *leader.raft.membership.peers])
            leader.deliver(Received(Link("admin"), RequestTransfer(2, target)))

    def request_members(self, leader: SimulatedNode, members: MemberList) -> None:
        leader.deliver(Received(Link("admin"), Reconfigure(1, members)))


class CheckedCluster(StoreGroup):
    """Base class of the simulated store's cluster. It declares the invariant checker and the
    history to which replicas and clients report."""

    store_checker: StoreInvariantChecker
    history: History


class UptimeClock(SimulatedClock):
    """Monotonic clock of a computer: it starts at a random value, and at 0 after a reboot."""

    def __init__(self, queue: EventQueue, reading: Nanos) -> None:
        super().__init__(queue)
        self._base_reading = reading

    def reboot(self) -> None:
        self._base_reading, self._base_time = 0, self._queue.now


class CountingSessionTable(SessionTable):
    """Duplicate-request table that counts how it classifies requests, such as new or repeated, so
    that a test can check that repeated ones really occur."""

    def __init__(self, counters: Counter[str]) -> None:
        super().__init__()
        self._counters = counters

    def classify(self, session: bytes, sequence: int, time: Nanos, sessions_max: int) -> str:
        verdict = super().classify(session, sequence, time, sessions_max)
        self._counters[f"session {verdict}"] += 1
        return verdict


class CheckedRequestHandler(KvRequestHandler):
    """Request handler with invariant checks, for one process of a simulated replica."""

    digest_interval = DIGEST_INTERVAL
    _replies_needed = 0

    def __init__(self, node: KvNode) -> None:
        super().__init__(KvStateMachine(GROUP), node.on_quarantine)
        self._node = node
        self.state_machine.sessions = CountingSessionTable(node.cluster.counters)

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        cluster = self._node.cluster
        cluster.checker.on_applied(self._node, index, entry)
        responses = super().apply_entry(index, entry)
        if index == len(cluster.store_checker.fingerprints):  # no replica has applied it before
            cluster.store_checker.on_answered(entry.body, responses)
        cluster.store_checker.on_applied(self._node, index, self.state_machine)
        self._node.check_state(index)
        return responses

    def restore(self, state: KvStateMachine) -> None:
        pending = len(self._pending_proposals)
        super().restore(state)
        self._node.cluster.counters["failed by a snapshot"] += pending

    def start_read_round(self) -> int:
        self._node.probe_replies = frozenset()
        self._replies_needed = len(self.replica.raft.membership.voters) // 2
        return super().start_read_round()

    def on_reads_probed(self, read: ReadState, now: Nanos) -> None:
        """Check that a quorum has confirmed this replica's leadership, and then serve the reads
        that waited for that.

        The quorum is checked directly because a missing one rarely causes a stale read: a deposed
        leader seldom asks for such a confirmation.
        """
        node = self._node
        if len(node.probe_replies) < self._replies_needed:
            raise InvariantViolation(f"{node.name} confirms reads without a quorum of replies")
        node.cluster.counters["reads probed"] += 1
        super().on_reads_probed(read, now)

    def _reject_watches(self, link: Link, numbers: Sequence[int]) -> None:
        self._node.cluster.counters["watches cancelled"] += len(numbers)
        super()._reject_watches(link, numbers)

    def reply_rejected(self, requests: Any, reason: str, leader: int, *, unknown: bool) -> None:
        outcome = "reported unknown" if unknown else "reported failed"
        self._node.cluster.counters[outcome] += len(requests)
        super().reply_rejected(requests, reason, leader, unknown=unknown)


class SimulatedReplica(ReplicaServer):
    """Replica server, as in `engine.replica.process.ReplicaProcess` but without a real process."""

    node: KvNode

    def _restore(self, work: ReadSnapshot, state: Any) -> None:
        previous = self.applied_index
        super()._restore(work, state)
        if self.applied_index == work.last:
            self.node.on_snapshot_loaded(previous, work.last)

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        for link, body in messages:
            self.node.cluster.send(self.node, link, decode(kind, body))


class KvNode(SimulatedNode):
    """One simulated process of a store's replica, from its start until it is killed."""

    cluster: CheckedCluster
    handler: CheckedRequestHandler
    handler_class: Callable[[Any], Any] = CheckedRequestHandler
    probe_replies: frozenset[int] = frozenset()
    """Members that have replied when this leader last asked them to confirm its leadership for a
    read."""
    _last_probe = (0, 0)

    def make_server(self, raft: Raft, store: SnapshotStore, limits: ServerLimits) -> RaftServer:
        self.handler = self.handler_class(self)
        install_executor(self.handler, self.cluster)
        server = SimulatedReplica(raft, self, self.log, store, self.handler, limits)
        server.node = self
        return server

    def poll(self, frames: int, size: int) -> list[Event]:
        batch, others = [], []
        for event in super().poll(frames, size):
            if type(event) is Received:
                reply = event.message
                if type(reply) is AppendReply and (reply.term, reply.round) == self._last_probe:
                    self.probe_replies |= {reply.sender}
                kind, body = encode(event.message)
                if kind == CLIENT_REQUEST:
                    batch.append((event.link, body))
                    continue
            others.append(event)
        return [RequestBatch(tuple(batch)), *others] if batch else others

    def send(self, sends: Iterable[Send]) -> None:
        for send in sends:
            if type(send.message) is AppendEntries and send.message.round >= FIRST_ROUND:
                self._last_probe = send.message.term, send.message.round
            if type(getattr(send.message, "message", send.message)) in MESSAGES:
                super().send((send,))
            else:
                self.cluster.send(self, *send)

    def start(self, job: Job) -> None:
        """Start a background job. If the job installs a snapshot, sometimes request a local
        snapshot first, as an operator might, so that the two race."""
        super().start(job)
        is_installing = type(job.work) in (FinishSnapshot, ReadSnapshot)
        if is_installing and self.server.applied_index and self.cluster.queue.chance(0.5):
            count_if(self.cluster.counters, "snapshots overtaken", self.server.taker.take_now())

    def on_snapshot_loaded(self, previous: int, index: int) -> None:
        """Check that a loaded snapshot has the state that other replicas had after the entry
        `index`. It must not be older than `previous`, the last entry that this node had applied."""
        checker = self.cluster.checker
        digest = checker.applied_log[index][2] if index < len(checker.applied_log) else -1
        checker.on_snapshot_loaded(self, previous, index, digest)
        self.cluster.store_checker.on_snapshot_loaded(self, index, self.handler.state_machine)

    def check_state(self, index: int) -> None:
        """Run the state machine's own consistency check after every `CHECK_INTERVAL` entries.
        Different members do so at different entries."""
        if self.cluster.checked and (index + self.member_id) % CHECK_INTERVAL == 0:
            for machine in self.handler.served_machines().values():
                machine.check()

    def on_quarantine(self, reason: str) -> None:
        """Raise InvariantViolation when a replica finds its data corrupt and stops for good, which
        must never happen in the simulation."""
        raise InvariantViolation(f"{self.name} is quarantined: {reason}")
