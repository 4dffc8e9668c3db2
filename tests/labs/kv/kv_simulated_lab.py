"""Harness of the KV labs in the simulator: the production replicas and client, in virtual time.

Only the case injects faults. Half of its crashes are power losses. The invariants of the Raft
simulation are checked after every event, and the fingerprints of the states after every entry.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from labs.kv.kv_lab import Lab
from labs.kv.virtual_time import ProxiedCluster, SimulatedClient, VirtualClock

from engine.raft.config import LAB_TIMEOUTS
from engine.storage.snapshots import SnapshotStore
from engine.testing.simulations.kv.invariants import StoreInvariantChecker
from engine.testing.simulations.kv.simulated_replica import CheckedCluster, KvNode
from engine.testing.simulations.raft.simulated_node import GROUP
from engine.testing.simulator.event_queue import MILLISECOND

WAIT_SECONDS = 120.0
"""Limit of every wait and request, in virtual time."""
SHAPE = {
    "spares": 0,
    "timing": LAB_TIMEOUTS,
    "entries_max": 1024,
    "snapshot_every": 0,
    "segment_bytes": 4096,
    "uncommitted_max": 1 << 20,
    "chunk_bytes": 1 << 16,
    "delay": MILLISECOND,
    "disk": 2 * MILLISECOND,
}


class FingerprintChecker(StoreInvariantChecker):
    """Invariant checker for values that do not identify their write."""

    def _record_changes(self, state_machine: Any) -> None:
        """Do nothing: the lab checks what clients observe."""

    def on_answered(self, body: bytes, answer_frames: list[bytes]) -> None:
        """Do nothing, for the same reason."""


class SimulatedGroup(ProxiedCluster, CheckedCluster):
    """Simulated replicas with the interface of `KvGroup`. None runs before `restart`."""

    node_class = KvNode

    def __init__(self, seed: int, servers: int, snapshot_bytes: int) -> None:
        shape = SHAPE | {"members": servers, "snapshot_bytes": snapshot_bytes}
        super().__init__(seed, shape, keep=False, trace=False, checked=False)
        self.plan |= shape | {"term_length": 0}  # some seeds shorten terms, whatever the shape is
        self.store_checker = FingerprintChecker(self)
        self.names, self.proxy = list(self.member_ids), self

    def __exit__(self, *error: object) -> None:
        """Do nothing: the crash of a replica has raised its error in the test."""

    def start_node(self, name: str) -> None:
        """Do nothing: only the lab starts replicas."""

    def restart(self, name: str) -> None:
        super().start_node(name)

    def running(self) -> list[str]:
        return [node.name for node in self.nodes()]

    def client_address(self, name: str) -> str:
        return name

    def statuses(self) -> dict[str, Any]:
        return {node.name: _status(node) for node in self.nodes()}

    def newest_snapshot(self, name: str) -> bytes:
        disk = self.disks[name]
        found = SnapshotStore(disk, GROUP).find()
        return disk.open(found[0].name).read(0, found[0].size) if found else b""


def _status(node: Any) -> Any:
    """Return the fields of a `Status` that the lab uses."""
    raft, state = node.raft, node.handler.store
    return SimpleNamespace(
        role=type(raft.role).__name__.lower(),
        term=raft.term,
        base=raft.log.base,
        last=raft.log.last,
        applied=node.server.applied_index,
        snapshot=max((one.last for one in raft.snapshots.retained), default=0),
        commands=state.revision,
        digest=state.digest,
        log_bytes=raft.log.size_after(raft.log.base),
        disk_bytes=node.disk.used_bytes(),
    )


class SimulatedKvLab(Lab):
    """A store whose replicas and clients are simulated."""

    is_simulated = True

    def __init__(
        self, seed: int, servers: int, *, unreliable: bool = False, snapshot_bytes: int = 0
    ) -> None:
        group = SimulatedGroup(seed, servers, snapshot_bytes)
        clock = VirtualClock(group.queue)
        super().__init__(group, clock, seed, unreliable=unreliable, wait_seconds=WAIT_SECONDS)

    def kill(self, *servers: int) -> None:
        for at in servers:
            self.group.stop_node(self.group.node(self.names[at]), power=self.rng.random() < 0.5)

    def restart(self, *servers: int) -> None:
        self.kill(*[at for at in servers if self.names[at] in self.group.running()])
        for at in servers:
            self.group.restart(self.names[at])

    def connect(self, name: str, seconds: float) -> SimulatedClient:
        return SimulatedClient(self.group, self.clock, name, self.endpoints(), seconds)
