"""Nodes of a simulated Raft cluster: their disks, starts, crashes and membership changes."""

from __future__ import annotations

from typing import Any, cast

from engine.raft.candidate import Candidate
from engine.raft.leader import Leader
from engine.raft.membership import JOINING, VOTER, encode_configuration, initial_configuration
from engine.raft.messages import ChangeMembers, TransferLeadership
from engine.sansio import Nanos
from engine.storage.entries import HardState, SnapshotMarker
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog
from engine.testing.simulations.raft.invariants import InvariantChecker
from engine.testing.simulations.raft.simulated_node import GROUP, NodeCluster, SimulatedNode
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.disk import SimulatedDisk
from engine.testing.simulator.event_queue import MILLISECOND, Crashed

MemberList = tuple[tuple[int, str, bool], ...]
"""(ID, address, whether it votes) of each member."""


class NodeGroup(NodeCluster):
    """The nodes of a simulated Raft cluster, by name. A name is also the node's address; the node
    ID behind it changes when the disk is wiped."""

    checker: InvariantChecker
    node_class: type[SimulatedNode] = SimulatedNode
    """Class of the nodes."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.checker = InvariantChecker(self)
        self.faults_ended = False
        self.faults_end_at: Nanos = 0
        self.disks: dict[str, SimulatedDisk] = {}
        self.member_ids: dict[str, int] = {}
        """Node ID at each address."""
        self.sync_means: dict[str, Nanos] = {}
        self.last_voter = ""
        self.next_member_id = 1
        self.crash_probability = self.plan["crash_point"]
        self.may_crash = self._is_fault_target
        self._last_context = 0

    def new_context(self) -> int:
        """Return a new number, by which a request to a node is identified."""
        self._last_context += 1
        return self._last_context

    # --- nodes -----------------------------------------------------------------------------------

    def create_disks(self) -> None:
        """Create the disks of the initial members and of the spare nodes."""
        member_count, spare_count = self.plan["members"], self.plan["spares"]
        names = [f"node {number}" for number in range(1, member_count + spare_count + 1)]
        initial = initial_configuration(dict(enumerate(names[:member_count], 1)))
        for number, name in enumerate(names, 1):
            config = encode_configuration(initial) if number <= member_count else b""
            self._create_disk(name, config)

    def _create_disk(self, name: str, config: bytes) -> None:
        """Create a disk, with the initial configuration on it if the node is an initial member."""
        rng = self.queue.rng
        self.member_ids[name] = self.next_member_id
        self.next_member_id += 1
        disk = self.disks[name] = SimulatedDisk(rng)
        disk.synchronous = True
        log = WriteAheadLog.open(
            disk, WalConfig(segment_bytes=4096, spare_segments=0), lambda: rng.getrandbits(64)
        )
        if config:
            log.append([SnapshotMarker(GROUP, 0, 0, config), HardState(GROUP, 0, 0)])
        log.sync()
        log.close()
        disk.synchronous = False

    def start_node(self, name: str) -> None:
        """Start or restart a node; it may crash during recovery."""
        if self.live_process(name) is not None:
            return
        disk = self.disks[name]
        if self.queue.chance(10 * self.crash_probability):
            disk.crash_at(self.queue.rng.randint(1, 12))
        try:
            node = self.node_class(self, name, self.member_ids[name], disk)
        except (Crashed, OSError) as error:
            self.queue.log(name, "crashes in recovery", type(error).__name__)
            self.counters["crashed in recovery"] += 1
            disk.synchronous = False
            self._crash_disk(name, power=self.queue.chance(0.5))
            self.queue.schedule(20 * MILLISECOND, self.start_node, name)
            return
        finally:
            disk.crash_at(0)  # an armed crash is for this start only
        self.processes[name] = node
        self.queue.log(name, "starts", node)
        self.counters["started"] += 1
        node.after_iteration = lambda: self.checker.check_node(node)
        node.wake()

    def kill(self, process: Process) -> None:
        """Kill the node (SIGKILL); it restarts soon."""
        self.stop_node(process, power=False)

    def stop_node(self, process: Process, *, power: bool, downtime: Nanos | None = None) -> None:
        """End the node's process, and with `power` lose the page cache too. It restarts after a
        delay of `downtime` on average."""
        if not process.alive:
            return
        super().kill(process)
        self._crash_disk(process.name, power=power)
        if downtime is None:
            downtime = self.queue.rng.choice((10, 300)) * MILLISECOND
        self.queue.schedule_random(downtime, self.start_node, process.name)

    def _crash_disk(self, name: str, *, power: bool) -> None:
        if power:
            self.counters["power lost"] += 1
            self.disks[name].lose_power()
        else:
            self.disks[name].process_died()

    def node(self, name: str) -> SimulatedNode | None:
        process = self.live_process(name)
        assert process is None or isinstance(process, SimulatedNode)
        return process

    def nodes(self) -> list[SimulatedNode]:
        """Return all running nodes, in the order of their names."""
        running = filter(None, map(self.live_process, self.member_ids))
        return cast("list[SimulatedNode]", list(running))

    def leader(self) -> SimulatedNode | None:
        """Return the node with the latest term that considers itself leader."""
        leading = [n for n in self.nodes() if type(n.raft.role) is Leader]
        return max(leading, key=lambda node: node.raft.term, default=None)

    def candidate(self) -> SimulatedNode | None:
        candidates = [n for n in self.nodes() if type(n.raft.role) is Candidate]
        return max(candidates, key=lambda node: node.raft.term, default=None)

    def draw_sync_time(self, node: SimulatedNode) -> Nanos:
        return self.queue.exponential_delay(self.sync_means.get(node.name, self.plan["disk"]))

    def _is_fault_target(self, process: Process) -> bool:
        if not isinstance(process, SimulatedNode):
            return False
        target = self.plan["target"]
        if target == "leader":
            return type(process.raft.role) is Leader
        if target == "candidate":
            return type(process.raft.role) is Candidate
        return target == "any" or process.name == self.last_voter

    # --- members ---------------------------------------------------------------------------------

    def replace_disk(self, name: str) -> None:
        """Replace the disk; a new node ID will use the address, and the old one never returns."""
        self._create_disk(name, b"")

    def change_members(self) -> None:
        """Ask the leader for a random membership change, which adds, removes, promotes or demotes
        one or several members."""
        leader, rng = self.leader(), self.queue.rng
        if leader is None:
            return
        members = {
            m.id: (m.address, m.role in (VOTER, JOINING))
            for m in leader.raft.membership.current.members
        }
        names = {member: name for name, member in self.member_ids.items()}
        for member in list(members):
            if member not in names and rng.random() < 0.7:
                del members[member]  # its disk was wiped, and it never returns
        for member in rng.sample(
            sorted(members), min(len(members) - 1, rng.choice((0, 0, 0, 2, 3)))
        ):
            # Several changes at once.
            members[member] = (members[member][0], not members[member][1])
        for _ in range(rng.choice((1, 1, 1, 2, 3))):
            name = rng.choice(list(self.member_ids))
            member = self.member_ids[name]
            if member in members and len(members) > 1 and rng.random() < 0.5:
                del members[member]
            else:
                members[member] = (name, rng.random() < 0.8)
        self.request_members(leader, tuple((m, *members[m]) for m in sorted(members)))

    def request_members(self, leader: SimulatedNode, members: MemberList) -> None:
        """Send the leader a request for exactly these members."""
        leader.deliver(ChangeMembers(self.new_context(), members))

    def transfer_leadership(self) -> None:
        leader = self.leader()
        if leader is not None:
            target = self.queue.rng.choice([0, *leader.raft.membership.peers])
            leader.deliver(TransferLeadership(self.new_context(), target))
