"""Simulation of a Raft cluster whose nodes, disks, clients and network fail, with invariant checks.

Nodes run the production core, server loop, codec, log and kernels. They are killed, lose power
during writes, are paused, are partitioned in one direction or both, run on slow, full, failing and
corrupted disks and with drifting clocks, join, leave, and return under a new ID with an empty disk.
Messages are late, lost, duplicated and reordered. Faults target leaders, candidates and recent
voters as well as random nodes: purely random targets rarely hit the critical moment.

After `FAULT_PERIOD` all faults end and all nodes restart. The cluster must then commit a new
command within a few elections: safety is checked first, then liveness.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from engine.kernels.checksum import crc32c
from engine.raft.config import LAB_TIMEOUTS, LAN_TIMEOUTS
from engine.raft.leader import Leader
from engine.raft.messages import Appended, Propose, RequestReadIndex, RequestRefused
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.raft.cluster import NodeGroup
from engine.testing.simulations.raft.faults import FaultSchedule
from engine.testing.simulations.raft.mutants import MUTANTS
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner

DUPLICATE_CHUNK_PROBABILITY = 0.3
"""Probability that a snapshot chunk is sent again much later, in seeds with faults. After the fault
period the same share of chunks is lost instead."""
FAULT_PERIOD: Nanos = 3 * SECOND
"""Virtual time at which faults end. It is doubled for seeds with long election timeouts or short
terms."""
SHORT_LEADERSHIP_SHARE = 0.4
"""Share of the seeds with faults in which leaders are soon replaced: most bugs show at a change of
leader."""
IDLE_SEEDS = 4
"""One in this many seeds enables idle heartbeats. Their interval is so short that a group goes idle
during the pauses that faults cause."""
LIVENESS_ELECTIONS = 40
"""Time within which a healed cluster must commit an entry, as a multiple of `election_max`. It
allows for ten elections, plus the backoff from earlier failed campaigns."""

SHAPE: dict[str, Sequence[object]] = {
    "members": (1, 2, 3, 3, 3, 4, 5),
    "spares": (0, 0, 1, 2),
    "clients": (1, 2, 4),
    "reads": (0.2, 0.6),
    "think": (3 * MILLISECOND, 10 * MILLISECOND, 50 * MILLISECOND),
    "timing": (LAN_TIMEOUTS, LAN_TIMEOUTS, LAB_TIMEOUTS),
    "entries_max": (1, 1, 8, 64),
    "snapshot_every": (0, 3, 3, 20, 200),
    "segment_bytes": (4096, 16384),
    "chunk_bytes": (64, 1024),
    "uncommitted_max": (2048,),
    "disk": (MILLISECOND // 5, MILLISECOND // 5, 5 * MILLISECOND),
    "target": ("any", "leader", "leader", "candidate", "voter"),
}
FAULTS: dict[str, Sequence[object]] = {
    "loss": (0.0, 0.02, 0.1, 0.3),
    "duplicate": (0.0, 0.05, 0.3),
    "reorder": (0.0, 0.05, 0.3),
    "delay": (MILLISECOND // 10, MILLISECOND, 10 * MILLISECOND, 50 * MILLISECOND),
    "late": (0.0, 0.02, 0.1),
    "term_length": (0, 20 * MILLISECOND, 100 * MILLISECOND, 300 * MILLISECOND),
    "kill": (0, 2, 8),
    "power": (0, 2, 8),
    "blackout": (0, 1, 3),
    "crash_point": (0.0, 0.002, 0.01),
    "pause": (0, 2, 6),
    "cut": (0, 3, 10),
    "broken": (0, 3),
    "slow": (0, 1, 3),
    "fail_sync": (0, 1, 3),
    "full": (0, 1, 2),
    "damage": (0, 1, 2),
    "change": (0, 3, 10),
    "wipe": (0, 1),
    "transfer": (0, 2, 6),
    "drift": (0, 1),
}


class SimulatedRequest:
    """Client request: a command, or a read."""

    def __init__(self, client: int, body: bytes, min_index: int) -> None:
        self.client, self.body = client, body
        self.min_index = min_index
        """For a read, the last index that had been acknowledged to any client when the read was
        requested. The result must include it."""
        self.appended: tuple[int, int] | None = None


class RaftCluster(NodeGroup):
    """Nodes, faults and clients of one seed."""

    fault_probability = 0.2
    shape: Mapping[str, Sequence[object]] = SHAPE
    faults: Mapping[str, Sequence[object]] = FAULTS
    fault_period: Nanos = FAULT_PERIOD

    def __init__(
        self, seed: int, fixed_shape: Mapping[str, Any] | None = None, **options: Any
    ) -> None:
        """Create the cluster. If `fixed_shape` is given, its values replace those drawn from the
        seed. There are then no faults and no clients: the caller drives the cluster."""
        if fixed_shape is not None:
            options["unsupported_fault"] = "staged"
        super().__init__(seed, self.shape, self.faults, fixed_shape or {}, **options)
        plan, rng = self.plan, self.queue.rng
        plan["end_at_once"] = False
        fault_free = self.counters["no faults"]
        plan["duplicate_chunks"] = 0.0 if fault_free else DUPLICATE_CHUNK_PROBABILITY
        if not fault_free and rng.random() < SHORT_LEADERSHIP_SHARE:
            plan["term_length"] = rng.choice(self.faults["term_length"][1:])
            plan["entries_max"] = rng.choice((1, 1, 1, plan["entries_max"]))
            plan["timing"], plan["think"] = LAN_TIMEOUTS, 10 * MILLISECOND
            plan["end_at_once"] = rng.random() < 0.5
        if fixed_shape is None and seed % IDLE_SEEDS == IDLE_SEEDS - 1:
            plan["idle_heartbeat"] = 3 * plan["timing"].heartbeat // 2
        self.faults_end_at = self.fault_period * (
            2 if plan["timing"] == LAB_TIMEOUTS or plan["term_length"] else 1
        )
        self.queue.log("seed", str(seed), plan)
        self.acknowledged_index = 0
        """Last index whose client was notified that it is committed."""
        self._pending_requests: dict[int, SimulatedRequest] = {}
        self.completed = 0
        self.create_disks()
        self.fault_schedule = FaultSchedule(self)
        for name in self.member_ids:
            self.queue.schedule_within(50 * MILLISECOND, self.start_node, name)
        if fixed_shape is None:
            self.start_clients()
            self.fault_schedule.schedule_faults()
            self.queue.schedule(self.faults_end_at, self._end_faults)

    def on_leader_elected(self, node: SimulatedNode) -> None:
        """In seeds with short terms, schedule the fault that ends a new leader's term: at once,
        after its first commit, or after some time."""
        if not self.plan["term_length"] or self.faults_ended:
            return
        node.leadership_end = self.queue.rng.choice(
            ("election", "commit") if self.plan["end_at_once"] else ("time",)
        )
        if node.leadership_end == "election":
            self.queue.schedule(1, self.fault_schedule.hit_new_leader, node)
        elif node.leadership_end == "time":
            pause = self.queue.exponential_delay(self.plan["term_length"])
            self.queue.schedule(pause, self.fault_schedule.hit_new_leader, node)

    def on_commit(self, node: SimulatedNode) -> None:
        """Schedule a fault for the leader `node`, which has just committed an entry, if it was
        planned to be deposed after its first commit."""
        if node.leadership_end == "commit":
            node.leadership_end = "applied"
            self.queue.schedule(1, self.fault_schedule.hit_new_leader, node)

    # --- clients ---------------------------------------------------------------------------------

    def start_clients(self) -> None:
        for client in range(self.plan["clients"]):
            self.queue.schedule_within(200 * MILLISECOND, self._send_request, client)
        self.queue.schedule(self.faults_end_at, self._keep_reading)

    def _send_request(self, client: int) -> None:
        """Send a request to an apparent leader, or sometimes to any node; its result is checked
        later."""
        rng = self.queue.rng
        if not self.faults_ended:
            self.queue.schedule_random(self.plan["think"], self._send_request, client)
        nodes = self.nodes()
        if not nodes:
            return
        leaders = [node for node in nodes if type(node.raft.role) is Leader]
        if not leaders and rng.random() < 0.8:
            return
        node = rng.choice(leaders if leaders and rng.random() < 0.9 else nodes)
        if rng.random() < self.plan["reads"]:
            self.read_at(node, client)
        else:
            self.propose_to(node, client, b"%d.%d" % (client, self._last_context))

    def _keep_reading(self) -> None:
        """Keep sending reads to the leader after the fault period. They make it send messages to
        its followers, so that requests which wait for its next message can complete."""
        leader = self.leader()
        if leader is not None:
            self.read_at(leader, 0)
        self.queue.schedule(self.plan["timing"].heartbeat // 4, self._keep_reading)

    def propose_to(self, node: SimulatedNode, client: int, body: bytes) -> int:
        context = self.new_context()
        self._pending_requests[context] = SimulatedRequest(client, body, 0)
        node.deliver(Propose(context, ((crc32c(body), body),)))
        return context

    def read_at(self, node: SimulatedNode, client: int) -> int:
        context = self.new_context()
        self._pending_requests[context] = SimulatedRequest(client, b"", self.acknowledged_index)
        node.deliver(RequestReadIndex(context))
        return context

    def on_proposal_result(self, node: SimulatedNode, result: Appended | RequestRefused) -> None:
        request = self._pending_requests.get(result.context)
        self.counters[type(result).__name__] += 1
        if type(result) is Appended and request is not None and request.body:
            node.proposals[result.first] = result.context
            request.appended = (result.first, result.term)

    def on_applied(self, node: SimulatedNode, index: int, term: int) -> None:
        """Complete a request when the node that proposed it applies the entry."""
        context = node.proposals.pop(index, 0)
        request = self._pending_requests.pop(context, None)
        if request is not None and request.appended == (index, term):
            self.acknowledged_index = max(self.acknowledged_index, index)
            self.counters["acknowledged"] += 1
            self.completed += 1

    def on_read_ready(self, node: SimulatedNode, context: int) -> None:
        """Check a read: its result must include all that was acknowledged when it was requested."""
        request = self._pending_requests.pop(context)
        self.counters["read"] += 1
        if node.state.applied < request.min_index:
            raise InvariantViolation(
                f"11: {node} reads at index {node.state.applied}, after {request.min_index} "
                "was acknowledged"
            )

    # --- checks ----------------------------------------------------------------------------------

    def _end_faults(self) -> None:
        """End all faults and restart all dead nodes."""
        self.queue.log("fault", "end of faults")
        self.faults_ended = True
        self.end_faults()
        self.sync_means = {}
        self.fault_schedule.stop_faults()
        for name in self.member_ids:
            self.queue.schedule_random(50 * MILLISECOND, self.start_node, name)

    def run(self) -> None:
        """Run until the fault period is over; then an electable node must become leader and commit
        one more command on all nodes."""
        election = self.plan["timing"].election_max
        self.queue.run_until(self.faults_end_at + election)
        if self.has_quorum():
            self._commit_one_more(self.faults_end_at + LIVENESS_ELECTIONS * election)
            self.counters["liveness checked"] += 1
        for node in self.nodes():
            node.raft.check()

    def has_quorum(self) -> bool:
        """Return whether enough voters of the latest configuration are running with undamaged
        logs."""
        undamaged = [node for node in self.nodes() if node.raft.missing_until is None]
        newest = max(undamaged, key=lambda node: node.raft.log.end, default=None)
        running = {node.member_id for node in undamaged}
        return newest is not None and newest.raft.membership.has_quorum(lambda m: m in running)

    def _commit_one_more(self, deadline: Nanos) -> None:
        """Propose a command, with retries, until all running members have applied it. Raises
        InvariantViolation at the deadline."""
        before = self.completed
        propose_at = self.queue.now
        while not (self.completed > before and self._all_applied()):
            if self.queue.now > deadline:
                raise InvariantViolation(
                    f"no entry is committed by {self.nodes()}, although all of them are running"
                )
            leader = self.leader()
            if leader is not None and self.queue.now >= propose_at and self.completed == before:
                self.propose_to(leader, 0, b"last %d" % self.queue.now)
                propose_at = self.queue.now + 100 * MILLISECOND
            assert self.queue.step()

    def _all_applied(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        members = [n for n in self.nodes() if leader.raft.membership.current.member(n.member_id)]
        return all(n.state.applied >= self.acknowledged_index for n in members)


SIMULATION = SimulationRunner("raft", RaftCluster, MUTANTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
