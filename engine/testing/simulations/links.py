"""Simulation of large transfers over slow links, with the sizes of a real store.

Each seed draws a bandwidth, a latency and a size of values, and runs one of `TRANSFERS` while
another client sends small requests. Nothing fails, so a repeated message is wasted. The invariants:

1. The bytes sent stay within a small multiple of those that must cross a link.
2. There is no election.
3. Every request succeeds, and the transfer ends soon after the links could have carried it.

The other simulations of the store have slow links among their faults, with small messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.sharding import ShardConfiguration, initial_sharding
from engine.raft.config import RaftConfig
from engine.redis.replies import EncodedReply
from engine.sansio import SECOND, Nanos
from engine.shards.configurations import assign_shard, join_groups
from engine.shards.group.request_handler import ShardRequestHandler
from engine.testing.retry_timers import MUTANTS
from engine.testing.simulations.kv.invariants import check_linearizability
from engine.testing.simulations.redis.simulated_gateway import SimulatedGateway
from engine.testing.simulations.shards import simulation as shards
from engine.testing.simulations.shards.invariants import ShardInvariantChecker
from engine.testing.simulations.shards.simulated_controller import (
    ControllerLog,
    SimulatedController,
)
from engine.testing.simulations.shards.simulated_group import (
    CheckedShardHandler,
    ShardGroup,
    ShardNode,
)
from engine.testing.simulations.shards.workload import (
    ClientHost,
    ShardClient,
    ShardRequest,
    ShardWatcher,
)
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner
from engine.verify.history import History

COPIES_MAX = 1.2
"""Limit of the bytes sent, as a multiple of the payload."""
SMALL_BYTES_PER_SECOND = 60_000
"""Allowance for the heartbeats and small requests of all processes together."""
SLOWDOWN_MAX = 2
EXTRA_TIME: Nanos = 3 * SECOND
"""A transfer may take `SLOWDOWN_MAX` times as long as its payload on one link, and `EXTRA_TIME` for
round trips."""
POLL_INTERVAL: Nanos = 20 * MILLISECOND
CONTROLLER = "controller"
_REAL = RaftConfig(1)

SHAPE: Mapping[str, Sequence[object]] = {
    **shards.SHAPE,
    "rate": (500_000, 1_250_000, 12_500_000),
    "one_way": (0, 10 * MILLISECOND, 40 * MILLISECOND),
    "large_bytes": (100_000, 300_000, 1_000_000),
    "values": (2, 3),
    "sharded": (False, False, True),
    "members": (3,),
    "spares": (0,),
    "entries_max": (_REAL.entries_max,),
    "chunk_bytes": (_REAL.chunk_bytes,),
    "uncommitted_max": (_REAL.uncommitted_max,),
    "segment_bytes": (1 << 20,),
    "snapshot_every": (0,),
    "snapshot_bytes": (0,),
    "disk": (MILLISECOND // 5, 2 * MILLISECOND),
}


class _Handler(CheckedShardHandler):
    part_bytes = ShardRequestHandler.part_bytes


class _Node(ShardNode):
    handler_class = _Handler


class _Group(ShardGroup):
    node_class = _Node
    fault_period = 3600 * SECOND  # its end would lift the limit


class LinkCluster(ClientHost):
    """Groups and clients of one seed."""

    faults_ended = True  # so clients send no random requests

    def __init__(self, seed: int, **options: Any) -> None:
        options["unsupported_fault"] = "staged"  # switches all faults off
        super().__init__(seed, SHAPE, shards.FAULTS, {}, **options)
        self.transfer = list(TRANSFERS)[seed % len(TRANSFERS)]
        self.is_sharded = self.plan["sharded"] or self.transfer == "move"
        self.history, self.log = History(), ControllerLog(self.queue.rng.randbytes)
        self.invariants = ShardInvariantChecker(self, 1, self.log.configurations)
        self.groups = [_Group(self, number) for number in ((1, 2) if self.is_sharded else (1,))]
        self.group = self.groups[0]
        self.controller = SimulatedController(self.log)
        self.servers = list(self.group.member_ids)
        self.client, self._small_client = (ShardClient(self, n, self.servers) for n in range(2))
        self.keys = [b"large %d" % number for number in range(self.plan["values"])]
        self.size = len(self.keys) * self.plan["large_bytes"]
        self._deadline = 10 * SECOND

    def run(self) -> None:
        self.queue.log("seed", "transfer", self.transfer)
        self._wait_until("the groups have leaders", lambda: all(map(_is_ready, self.groups)))
        if self.is_sharded:
            self._shard()
        self._request(operations.get(b"key 0"))
        self._send_small_request()
        TRANSFERS[self.transfer](self)
        self.counters[self.transfer] += 1
        self._small_client.abandon_pending()
        check_linearizability(self.history, self.counters)

    def _shard(self) -> None:
        self.start(CONTROLLER, "replica", self.controller)
        self._publish(initial_sharding(1, [CONTROLLER], None))
        for group in self.groups:
            self._publish(join_groups(self.log.configurations[-1], {group.number: group.endpoints}))
            request = partial(group.request_sharding, 1, [CONTROLLER], holds_all=False)
            self._wait_until("the group is sharded", request)
        self._wait_until("the shard is served", lambda: self.invariants.shards[0].group == 1)

    def _publish(self, configuration: ShardConfiguration) -> None:
        self.log.publish(configuration)
        self.controller.catch_up()

    # --- checks ----------------------------------------------------------------------------------

    def _wait_until(self, description: str, condition: Callable[[], object]) -> None:
        while not condition():
            if self.queue.now > self._deadline:
                raise InvariantViolation(f"3: {description}: not by {self._deadline} ns")
            self.queue.run_until(self.queue.now + POLL_INTERVAL)

    @contextmanager
    def _slow_links(self, payload: int) -> Iterator[None]:
        """Limit all links, and check the invariants for a block that must send `payload` bytes."""
        network, began_at = self.network, self.queue.now
        network.bandwidth.limit(self.plan["rate"])
        network.faults = network.faults._replace(latency=self.plan["one_way"])
        elections = self.counters["leaders elected"]
        link_time = payload * SECOND // self.plan["rate"]
        self._deadline = began_at + SLOWDOWN_MAX * link_time + EXTRA_TIME
        try:
            yield
            self.queue.run_until(self.queue.now + SECOND // 2)  # late copies count too
        finally:  # wasted bytes explain a missed deadline
            sent = network.bandwidth.sent_bytes.total()
            small_bytes = SMALL_BYTES_PER_SECOND * (self.queue.now - began_at) // SECOND
            self.queue.log("network", "has sent", sent, "for a payload of", payload)
            if sent > COPIES_MAX * payload + small_bytes:
                raise InvariantViolation(f"1: {self.transfer}: {sent} bytes sent for {payload}")
        if self.counters["leaders elected"] > elections:
            raise InvariantViolation(f"2: {self.transfer}: a leader was elected")
        if self.counters["unknown"] or self.counters["failed"]:
            raise InvariantViolation(f"3: {self.transfer}: a request has failed")

    # --- requests --------------------------------------------------------------------------------

    def _send_small_request(self) -> None:
        client = self._small_client
        if client.pending is None:
            client.submit(client.make_request(self.queue.rng.choice(("get", "put")), b"key 0"))
        self.queue.schedule_random(100 * MILLISECOND, self._send_small_request)

    def _request(self, request: PreparedRequest) -> None:
        self.client.submit(ShardRequest("large", request))
        self._wait_until("a request has its response", lambda: self.client.pending is None)

    def _large_puts(self) -> list[PreparedRequest]:
        padding = bytes(self.plan["large_bytes"])
        return [operations.put(key, padding + b"<%b>" % key) for key in self.keys]

    def _fill(self) -> None:
        """Write the large values, and wait until all running replicas have them."""
        for request in self._large_puts():
            self._request(request)
        self._await_replicas(self.group)

    def _await_replicas(self, group: ShardGroup) -> None:
        index = max(node.server.applied_index for node in group.nodes())
        self._wait_until(
            "all replicas have caught up",
            lambda: all(node.server.applied_index >= index for node in group.nodes()),
        )

    def _leader(self) -> ShardNode:
        self._wait_until("there is a leader", self.group.leader)
        return cast("ShardNode", self.group.leader())

    def _follower(self) -> ShardNode:
        followers = [node for node in self.group.nodes() if node is not self._leader()]
        return cast("ShardNode", self.queue.rng.choice(followers))

    # --- transfers -------------------------------------------------------------------------------

    def put(self) -> None:
        """Each value goes to the leader, and from there to two followers."""
        with self._slow_links(3 * self.size):
            self._fill()

    def forwarded_put(self) -> None:
        """The client reaches the leader only through a follower."""
        names = self.client.name, self._leader().name
        self.block_links(names, names)
        self._request(operations.get(b"key 0"))
        with self._slow_links(4 * self.size):
            self._fill()

    def get(self) -> None:
        self._fill()
        with self._slow_links(self.size):
            for key in self.keys:
                self._request(operations.get(key))

    def watch(self) -> None:
        self._fill()
        with self._slow_links(self.size):
            watcher = ShardWatcher(self, 0, self.servers)
            count = len(self.invariants.shards[0].events)
            self._wait_until("the events have arrived", lambda: watcher.positions[0] >= count)

    def catch_up(self) -> None:
        """A restarted follower gets the entries that it has missed."""
        lagging = self._fill_without_follower()
        with self._slow_links(self.size):
            self._restart(lagging)

    def snapshot(self) -> None:
        lagging, leader = self._fill_without_follower(), self._leader()
        snapshots = leader.raft.snapshots
        for count in range(1, _REAL.snapshots_kept + 1):
            self._request(operations.put(b"small", b"<small %d>" % count))
            leader.server.taker.take_now()
            self._wait_until("a snapshot is taken", lambda n=count: len(snapshots.retained) == n)  # type: ignore[misc]
        with self._slow_links(snapshots.retained[0].size):
            self._restart(lagging)

    def _fill_without_follower(self) -> str:
        lagging, self.group.is_stopped = self._follower(), True
        self.group.kill(lagging)
        self._fill()
        return lagging.name

    def _restart(self, name: str) -> None:
        self.group.is_stopped = False
        self.group.start_node(name)
        self._await_replicas(self.group)

    def move(self) -> None:
        """The shard goes to the other group's leader, and from there to two followers."""
        self._fill()
        state = self._leader().handler.group_state
        assert state is not None
        size = sum(map(len, state.serving[0].machine.snapshot_chunks()))  # with its event history
        with self._slow_links(3 * size):
            self._publish(assign_shard(self.log.configurations[-1], 0, 2))
            self._wait_until("the shard has moved", lambda: self.invariants.shards[0].group == 2)
            self._await_replicas(self.groups[1])

    def redis(self) -> None:
        """The Redis gateway of a follower sets each value, and gets it."""
        gateway = SimulatedGateway("gateway", self.group, self._follower(), lambda _: None)
        self._redis_request(gateway, operations.get(b"key 0"))
        with self._slow_links(4 * self.size):
            for request in (*self._large_puts(), *map(operations.get, self.keys)):
                self._redis_request(gateway, request)

    def _redis_request(self, gateway: SimulatedGateway, request: PreparedRequest) -> None:
        results: list[Any] = []
        store = gateway.store
        part = store.part(store.locate(0, self.keys[:1])[0])
        gateway.call(lambda: part.call(request.mode, [request.command], results.append))
        self._wait_until("a Redis command has its reply", lambda: results)
        if isinstance(results[0], EncodedReply):
            raise InvariantViolation(f"3: a Redis command has failed: {results[0]!r}")


def _is_ready(group: ShardGroup) -> bool:
    leader = group.shard_leader()
    return leader is not None and leader.handler.store.format_level >= CURRENT_LEVEL


TRANSFERS: dict[str, Callable[[LinkCluster], None]] = {
    "put": LinkCluster.put,
    "snapshot": LinkCluster.snapshot,
    "get": LinkCluster.get,
    "watch": LinkCluster.watch,
    "catch-up": LinkCluster.catch_up,
    "forwarded put": LinkCluster.forwarded_put,
    "move": LinkCluster.move,
    "redis": LinkCluster.redis,
}
SIMULATION = SimulationRunner("links", LinkCluster, MUTANTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
