"""Groups of simulated replicas that share one network."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from engine.kv.sharding import GroupEndpoints
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.membership import encode_configuration, initial_configuration
from engine.sansio import SECOND, Link, Nanos, Received
from engine.shards.group.request_handler import ShardRequestHandler
from engine.shards.messages import RequestSharding
from engine.storage.entries import Entry
from engine.testing.simulations.kv.simulated_replica import (
    DIGEST_INTERVAL,
    KvNode,
    StoreGroup,
    StoreNetwork,
    UptimeClock,
)
from engine.testing.simulations.raft.simulated_node import GROUP
from engine.testing.simulations.shards.invariants import ShardInvariantChecker, fingerprint


class ShardHost(StoreNetwork):
    """Base class of the simulation: the cluster whose network the groups share."""

    invariants: ShardInvariantChecker


class CheckedShardHandler(ShardRequestHandler):
    """Request handler with invariant checks, for one process of a simulated replica."""

    digest_interval = DIGEST_INTERVAL
    part_bytes = 300  # so that a copy has several parts
    log_info = log_error = staticmethod(lambda text: None)

    def __init__(self, node: ShardNode) -> None:
        super().__init__(KvStateMachine(GROUP), node.on_quarantine)
        self._node = node

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        node = self._node
        node.cluster.checker.on_applied(node, index, entry)
        responses = super().apply_entry(index, entry)
        node.cluster.host.invariants.on_applied(
            node.name, node.cluster.label, index, self.state_machine, self.group_state
        )
        node.check_state(index)
        return responses


class ShardNode(KvNode):
    """One simulated process of a replica in a sharded store, from its start until it is killed."""

    cluster: ShardGroup  # type: ignore[assignment]
    handler: CheckedShardHandler  # type: ignore[assignment]
    handler_class = CheckedShardHandler

    def on_snapshot_loaded(self, previous: int, index: int) -> None:
        checker, handler = self.cluster.checker, self.handler
        digest = checker.applied_log[index][2] if index < len(checker.applied_log) else -1
        checker.on_snapshot_loaded(self, previous, index, digest)
        actual = fingerprint(handler.state_machine, handler.group_state)
        invariants = self.cluster.host.invariants
        invariants.check_fingerprint(self.name, self.cluster.label, index, actual)
        self.cluster.counters["loaded"] += 1


class ShardGroup(StoreGroup):
    """Group of replicas with its own faults."""

    node_class = ShardNode
    fault_period: Nanos = 3 * SECOND
    faults: Mapping[str, Sequence[object]] = {"term_length": (0, SECOND // 2, SECOND)}
    """Faults whose rates each group draws for itself. It takes all other rates from the plan of the
    whole simulation."""

    def __init__(self, host: ShardHost, number: int, *, is_impostor: bool = False) -> None:
        """Create the group with this number. With `is_impostor`, it is an empty group that claims
        the number of an existing one."""
        self.host, self.number, self.store_checker = host, number, host.invariants
        self.label = -number if is_impostor else number
        """Number by which the invariant checker tells the group from all others."""
        self.is_stopped = False
        """Set while an operator keeps the replicas down."""
        options: dict[str, Any] = {"keep": False, "trace": False, "checked": host.checked}
        options["unsupported_fault"] = host.unsupported_fault
        super().__init__(host.queue.seed, host=host, **options)
        for name in self.member_ids:
            self.clocks[name] = UptimeClock(self.queue, self.queue.rng.randrange(100 * SECOND))

    @property
    def endpoints(self) -> GroupEndpoints:
        names = tuple(self.member_ids)
        return GroupEndpoints(names, names)

    def create_disks(self) -> None:
        names = [f"{self.label}.{n}" for n in range(1, self.plan["members"] + 1)]
        initial = encode_configuration(initial_configuration(dict(enumerate(names, 1))))
        for name in names:
            self._create_disk(name, initial)

    def start_node(self, name: str) -> None:
        if not self.is_stopped:
            super().start_node(name)

    def set_stopped(self, is_stopped: bool) -> None:
        """Stop all replicas and keep them down, or start them again."""
        self.is_stopped = is_stopped
        for node in self.nodes() if is_stopped else ():
            self.kill(node)
        for name in self.member_ids:
            self.start_node(name)

    def start_clients(self) -> None:
        """Do nothing: the clients belong to the whole sharded store, not to one group."""

    def request_sharding(self, shards: int, controllers: Sequence[str], holds_all: bool) -> bool:
        """Ask the leader to convert its plain store into a group of a sharded store. Return whether
        the conversion is already done."""
        leader = self.shard_leader()
        if leader is not None and leader.handler.group_state is None:
            request = RequestSharding(1, self.number, shards, tuple(controllers), holds_all)
            leader.deliver(Received(Link("admin"), request))
        return leader is not None and leader.handler.group_state is not None

    def shard_leader(self) -> ShardNode | None:
        """Return the replica that leads this group."""
        leader = self.leader()
        assert leader is None or isinstance(leader, ShardNode)
        return leader
