"""Simulated node: the production core, server loop, log and snapshots on a disk that fails.

`SimulatedNode` is the environment of its server. Its disk
(`engine.testing.simulator.disk.SimulatedDisk`) outlives it; everything else is lost with the
process. `CountingStateMachine` is a minimal state machine.
"""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Any, Protocol

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.raft.config import RaftConfig
from engine.raft.messages import (
    Appended,
    AppendReply,
    InstallSnapshot,
    RequestRefused,
    SnapshotReply,
)
from engine.raft.node import Raft
from engine.replica.config import ServerLimits
from engine.replica.server import RaftServer, recover
from engine.sansio import Event, Job, JobFinished, Nanos, ReadState, Received, Send, Synced, Write
from engine.storage.entries import COMMAND, Entry, LogWrite, RecoveredLog
from engine.storage.segments import WalConfig
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog
from engine.testing.simulator.cluster import PlannedCluster, Process
from engine.testing.simulator.disk import PendingSyncs, SimulatedDisk
from engine.testing.simulator.event_queue import Crashed
from engine.testing.simulator.network import LATE_DELAY

GROUP = 1
CHUNK_BYTES = 96
"""Size of a snapshot chunk: small, so that a snapshot has several."""
CHECK_INTERVAL = 16
"""Number of writes, or of applied entries, between two checks that read a whole log or state."""


class NodeChecker(Protocol):
    """Interface of the invariant checker, to which nodes report writes, syncs and messages."""

    def on_recovered(self, node: SimulatedNode, recovered: RecoveredLog) -> None: ...
    def on_write(self, node: SimulatedNode, records: list[LogWrite]) -> None: ...
    def on_synced(self, node: SimulatedNode, ticket: int) -> None: ...
    def on_sent(self, node: SimulatedNode, message: object) -> None: ...
    def on_applied(self, node: SimulatedNode, index: int, entry: Entry) -> None: ...
    def on_snapshot_loaded(
        self, node: SimulatedNode, previous: int, index: int, digest: int
    ) -> None: ...


class NodeCluster(PlannedCluster, ABC):
    """Base class of the cluster, to which nodes report results, elections and commits."""

    checker: NodeChecker
    faults_ended: bool
    last_voter: str
    """Name of the node that voted last."""

    @abstractmethod
    def draw_sync_time(self, node: SimulatedNode) -> Nanos: ...
    @abstractmethod
    def on_applied(self, node: SimulatedNode, index: int, term: int) -> None: ...
    @abstractmethod
    def on_read_ready(self, node: SimulatedNode, context: int) -> None: ...
    @abstractmethod
    def on_proposal_result(
        self, node: SimulatedNode, result: Appended | RequestRefused
    ) -> None: ...
    @abstractmethod
    def on_leader_elected(self, node: SimulatedNode) -> None: ...
    @abstractmethod
    def on_commit(self, node: SimulatedNode) -> None: ...


class CountingStateMachine:
    """State machine that holds the number of commands and a checksum over all of them in order."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self.applied = self.count = self.digest = 0

    def apply(self, first: int, entries: tuple[Entry, ...]) -> None:
        for index, entry in enumerate(entries, first):
            if entry.kind == COMMAND:
                self.count += 1
                self.digest = crc32c(entry.body, self.digest)
            self.applied = index
            self._node.cluster.checker.on_applied(self._node, index, entry)
            self._node.cluster.on_applied(self._node, index, entry.term)

    def snapshot_chunks(self) -> Iterator[bytes]:
        state = b"%d %d %d " % (self.applied, self.count, self.digest)
        state += b"." * min(4 * self.count, 400)
        return iter([state[at : at + CHUNK_BYTES] for at in range(0, len(state), CHUNK_BYTES)])

    def read_snapshot(self, chunks: Iterator[bytes]) -> list[int]:
        return [int(word) for word in b"".join(chunks).split(b" ")[:3]]

    def restore(self, state: list[int]) -> None:
        previous = self.applied
        self.applied, self.count, self.digest = state
        checker = self._node.cluster.checker
        checker.on_snapshot_loaded(self._node, previous, self.applied, self.digest)

    def on_read_ready(self, read: ReadState) -> None:
        self._node.cluster.on_read_ready(self._node, read.context)

    def on_proposal_result(self, result: Appended | RequestRefused) -> None:
        self._node.cluster.on_proposal_result(self._node, result)


class SimulatedNode(Process):
    """One simulated process of a Raft node, from its start until it is killed. The constructor
    raises OSError, DamagedData or `Crashed` where a real process would exit."""

    cluster: NodeCluster
    replied_term = 0
    """Highest term in any reply that this node has received. It must not act as leader of an
    earlier term after that."""
    leadership_end = ""
    """Event at which the simulation will depose this leader: "election", "commit" or "time". It is
    empty unless the seed has short terms."""
    last_written_index = 0
    """Last index that was written to its log."""

    def __init__(
        self, cluster: NodeCluster, name: str, member_id: int, disk: SimulatedDisk
    ) -> None:
        self.cluster, self.member_id, self.disk, self.name = cluster, member_id, disk, name
        plan = cluster.plan
        rng = cluster.queue.rng
        log_config = WalConfig(
            segment_bytes=plan["segment_bytes"], spare_segments=1, cache_bytes=4096
        )
        disk.synchronous = True
        self.log = WriteAheadLog.open(disk, log_config, lambda: rng.getrandbits(64))
        store = SnapshotStore(disk, GROUP)
        recovered, snapshots, _ = recover(GROUP, self.log, store)
        disk.synchronous = False
        cluster.checker.on_recovered(self, recovered)
        config = RaftConfig(
            member_id,
            GROUP,
            timeouts=plan["timing"],
            idle_heartbeat=plan.get("idle_heartbeat", 0),
            entries_max=plan["entries_max"],
            chunk_bytes=plan["chunk_bytes"],
            uncommitted_max=plan["uncommitted_max"],
            learner_max_lag=4,
        )
        raft = Raft(config, recovered, snapshots, Random(rng.getrandbits(64)))
        limits = ServerLimits(
            plan["snapshot_every"],
            plan.get("snapshot_bytes", 0),
            reserve=1024,
            apply_bytes=plan["chunk_bytes"],  # so few entries that applying takes several steps
        )
        self.raft = raft
        self.server = self.make_server(raft, store, limits)
        self.server.restore_newest_snapshot()
        self.proposals: dict[int, int] = {}
        """For each log index that this node has appended as leader, the ID of the client
        request."""
        self.checked_commit = 0
        self.configuration = raft.membership.current
        """Configuration after the last loop iteration, for the invariant checker."""
        self._log_ticket = 0
        self._appended = (0, 0)
        self._syncing = False
        super().__init__(cluster, name, "replica", raft)

    def make_server(self, raft: Raft, store: SnapshotStore, limits: ServerLimits) -> RaftServer:
        """Create the node's `RaftServer` and its state machine."""
        self.state = CountingStateMachine(self)
        return RaftServer(raft, self, self.log, store, self.state, limits)

    def deliver(self, event: Event | Any) -> None:
        super().deliver(event)
        message = event.message if type(event) is Received else None
        if isinstance(message, AppendReply | SnapshotReply) and message.to == self.member_id:
            self.replied_term = max(self.replied_term, message.term)

    def run_once(self) -> Nanos | None:
        """Run one loop iteration; a disk error ends the process."""
        try:
            return self.server.run_once()
        except DamagedData as error:
            raise self._log_exit(f"damage: {error}") from None
        except OSError as error:
            raise self._log_exit(f"disk: {error}") from None

    def _log_exit(self, reason: str) -> Crashed:
        self.cluster.queue.log(self.name, "ends", reason)
        self.cluster.counters["ended by disk error"] += 1
        return Crashed(reason)

    # --- log -------------------------------------------------------------------------------------

    def send(self, sends: Iterable[Send]) -> None:
        for send in sends:
            self.cluster.checker.on_sent(self, send.message)
            if type(send.message) is not InstallSnapshot or self._delivers_chunk(send):
                self.cluster.send(self, send.link, send.message)

    def _delivers_chunk(self, send: Send) -> bool:
        """Inject the faults for a snapshot chunk, and return False if the chunk is to be dropped.

        While the other faults last, no chunk is dropped here, but some are sent a second time much
        later. Afterwards some are dropped, to test that the leader resends them even if it sends
        other messages meanwhile.
        """
        queue, faults_ended = self.cluster.queue, self.cluster.faults_ended
        selected = queue.chance(self.cluster.plan["duplicate_chunks"])
        if selected and not faults_ended:
            queue.schedule_random(LATE_DELAY, self.cluster.send, self, *send)
        return not (selected and faults_ended)

    def write(self, writes: Sequence[Write]) -> int:
        records = [write.record for write in writes if isinstance(write.record, LogWrite)]
        assert len(records) == len(writes), writes
        self.cluster.checker.on_write(self, records)
        position = self.log.append(records)
        self._log_ticket += 1
        if self.cluster.checked and self._log_ticket % CHECK_INTERVAL == 1:  # also after recovery
            self.log.check()
            self.raft.log.check()
        self._appended = (self._log_ticket, position)
        if not self._syncing:
            self._start_sync()
        return self._log_ticket

    def _start_sync(self) -> None:
        """Sync all writes so far; later writes are part of the next sync."""
        self._syncing = True
        self.log.sync()
        syncs = self.disk.take_syncs()
        delay = self.cluster.draw_sync_time(self)
        self.cluster.queue.schedule(delay, self._finish_sync, self._appended, syncs)

    def _finish_sync(self, appended: tuple[int, int], syncs: PendingSyncs) -> None:
        if not self.alive:
            return
        ticket, position = appended
        self.disk.finish_syncs(syncs)
        self.cluster.checker.on_synced(self, ticket)
        try:
            self.log.mark_synced(position, write_watermark=False)
            self._syncing = False
            if self._appended[0] > ticket:
                self._start_sync()
        except OSError as error:
            self._log_exit(f"disk: {error}")
            self.cluster.kill(self)
            return
        self.deliver(Synced(ticket))

    # --- jobs ------------------------------------------------------------------------------------

    def start(self, job: Job) -> None:
        self.cluster.queue.schedule(self.cluster.draw_sync_time(self), self._run_job, job)

    def _run_job(self, job: Job) -> None:
        if not self.alive:
            return
        result, error = None, ""
        self.disk.synchronous = True
        try:
            work: Any = job.work
            result = self.server.work(work)
        except DamagedData as damage:
            self.cluster.counters["damaged snapshot refused"] += 1
            error = str(damage)
        except OSError as problem:
            if problem.errno != errno.ENOSPC:
                self._log_exit(f"disk: {problem}")
                self.cluster.kill(self)
                return
            error = str(problem)
        except Crashed:
            self.cluster.kill(self)
            return
        finally:
            self.disk.synchronous = False
        self.deliver(JobFinished(job.number, result, error))

    def __repr__(self) -> str:
        return f"{self.name} {self.raft!r}"
