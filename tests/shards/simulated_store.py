"""Sharded store in the simulator, without faults, for tests of its clients and replicas.

Replicas, controllers and clients run the production code. Time is virtual, so a test can wait for
seconds in a few milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.routing_core import RoutingCore
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.client.watches.watch import Event
from engine.kv.messages import GetTime
from engine.kv.sharding import ShardConfiguration, initial_sharding
from engine.raft.config import LAN_TIMEOUTS
from engine.sansio import SECOND, Link, LinkChanged, Nanos, Ready, Received, Send, peer
from engine.shards.configurations import join_groups
from engine.shards.group.group_state import GroupState
from engine.shards.messages import Addressed, RequestSharding
from engine.testing.simulations.shards.simulated_controller import (
    ControllerLog,
    SimulatedController,
)
from engine.testing.simulations.shards.simulated_group import ShardGroup, ShardHost
from engine.testing.simulations.shards.simulation import FAULTS, SHAPE
from engine.testing.simulator.event_queue import MILLISECOND

CONTROLLER = "controller"
WAIT_MAX: Nanos = 60 * SECOND


class NoInvariants:
    """Takes the place of the simulation's invariant checker, which knows its own clients only."""

    fastest_clock_rate = 1, 1

    def on_applied(self, *arguments: Any) -> None:
        """Accept any change."""

    def check_fingerprint(self, *arguments: Any) -> None:
        """Accept any state."""


class SimulatedStore(ShardHost):
    """Groups with the numbers 1, 2 …, of which the first has joined, and their controller.

    A store that is not `sharded` consists of group 1 until `grow` is called.
    """

    def __init__(
        self,
        shard_count: int,
        groups: int = 1,
        *,
        replicas: int = 1,
        sharded: bool = True,
        snapshot_every: int = 0,
    ) -> None:
        shape = {
            "members": replicas,
            "timing": LAN_TIMEOUTS,
            "snapshot_every": snapshot_every,
            "snapshot_bytes": 0,
            "disk": MILLISECOND // 5,
            "entries_max": 64,
            "uncommitted_max": 1 << 20,
        }
        options = {"keep": False, "trace": False, "checked": False}
        super().__init__(1, SHAPE, FAULTS, shape, unsupported_fault="staged", **options)
        self.faults_ended = False
        self.shard_count = shard_count
        self.invariants: Any = NoInvariants()
        self.groups = {number: ShardGroup(self, number) for number in range(1, groups + 1)}
        self.controller = SimulatedController(ControllerLog(self.queue.rng.randbytes))
        self.start(CONTROLLER, "replica", self.controller)
        self.wait_until(lambda: all(group.shard_leader() for group in self.groups.values()))
        if sharded:
            self.publish(initial_sharding(shard_count, (CONTROLLER,)))
            self.change(join_groups, {1: self.groups[1].endpoints})
            self.enable_sharding(holds_all=False)
            self.settle()

    # --- groups -----------------------------------------------------------------------------------

    def grow(self) -> None:
        """Turn the store of group 1, which clients may use, into a sharded one."""
        groups = {1: self.groups[1].endpoints}
        self.publish(initial_sharding(self.shard_count, (CONTROLLER,), groups))
        self.enable_sharding(holds_all=True)

    def enable_sharding(self, *, holds_all: bool) -> None:
        """Make the stores of all groups parts of the sharded store."""
        for number, group in self.groups.items():
            leader = group.shard_leader()
            assert leader is not None
            holds = holds_all and number == 1
            request = RequestSharding(1, number, self.shard_count, (CONTROLLER,), holds)
            leader.deliver(Received(Link("admin"), request))

    def publish(self, configuration: ShardConfiguration) -> None:
        self.controller.log.publish(configuration)

    def change(self, change: Callable[..., ShardConfiguration], *arguments: Any) -> None:
        """Publish the configuration that a function of `engine.shards.configurations` returns."""
        newest = self.controller.known[-1]
        following = change(newest, *arguments)
        if following is not newest:
            self.publish(following)

    def join(self, *groups: int) -> None:
        """Let groups join, and wait until they have their shards."""
        self.change(join_groups, {group: self.groups[group].endpoints for group in groups})
        self.settle()

    def leader_address(self, group: int) -> str:
        """Return the address of a group's leader."""
        self.wait_until(self.groups[group].shard_leader)
        leader = self.groups[group].shard_leader()
        assert leader is not None
        return leader.name

    def group_state(self, group: int) -> GroupState | None:
        """Return the state of a group's leader, or None if there is none."""
        leader = self.groups[group].shard_leader()
        return leader.handler.group_state if leader is not None else None

    def addressed(self, sender: int, receiver: int, request: Any) -> Addressed:
        """Return a request as one group sends it to another, once both are admitted."""

        def identity(group: int) -> str:
            registry = self.controller.store.registry()
            return registry.identity_of(group) if registry else ""

        self.wait_until(lambda: identity(sender) and identity(receiver))
        return Addressed(identity(receiver), sender, identity(sender), request)

    def served_shards(self) -> Mapping[int, int]:
        """Return the group that serves each shard."""
        found: dict[int, int] = {}
        for number in self.groups:
            state = self.group_state(number)
            found |= dict.fromkeys(state.serving if state is not None else (), number)
        return found

    def settle(self) -> None:
        """Wait until each group serves the shards that it owns."""
        owners = dict(enumerate(self.controller.known[-1].owners))
        self.wait_until(lambda: self.served_shards() == owners)

    def idle(self, seconds: float = 1) -> None:
        self.queue.run_until(self.queue.now + int(seconds * SECOND))

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Run until a condition holds."""
        deadline = self.queue.now + WAIT_MAX
        while not condition():
            assert self.queue.now < deadline, "the condition never holds"
            self.queue.run_until(self.queue.now + MILLISECOND)


class StoreClient:
    """Client process with the production client core. Its methods do what `Store` does."""

    def __init__(self, store: SimulatedStore, servers: Sequence[str] = (), seed: int = 1) -> None:
        self.store = store
        self.core = RoutingCore(servers or store.groups[1].endpoints.clients, Random(seed))
        self.process = store.start(f"client {store.incarnations}", "client", self.core)

    def submit(self, plan: PreparedRequest, seconds: float | None = 10.0) -> PendingRequest:
        """Submit a request without waiting for its answer."""
        timeout = None if seconds is None else int(seconds * SECOND)
        pending = self.core.submit(
            plan.mode,
            plan.command,
            timeout,
            self.process.now(),
            deduplicate=plan.deduplicate,
            key=plan.key,
        )
        self.process.wake()
        return pending

    def result(self, plan: PreparedRequest, pending: PendingRequest) -> Any:
        """Wait for the answer to a request; return its result or raise its error."""
        self.store.wait_until(lambda: pending.done)
        if pending.error is not None:
            raise pending.error
        return plan.decode(pending.answer, pending.send_count)

    def run(self, plan: PreparedRequest, seconds: float | None = 10.0) -> Any:
        return self.result(plan, self.submit(plan, seconds))

    def watch(self, start: bytes, end: bytes | None, after: int) -> StoreWatch:
        return StoreWatch(self.core, start, end, after)

    def next_event(self, watch: StoreWatch) -> Event:
        """Wait for the next event of a watch."""

        def poll() -> bool:
            has_event = watch.poll(self.core)
            self.process.wake()
            return has_event

        self.store.wait_until(poll)
        return watch.next_event()


class Probe:
    """Process that sends single messages and records the answers. Its role is "client", "admin", or
    "replica" for a replica of another group."""

    def __init__(self, store: SimulatedStore, role: str = "client") -> None:
        self.store = store
        self.answers: list[Any] = []
        self._sends: list[Send] = []
        self._connected: set[str] = set()
        self._process = store.start(f"{role} {store.incarnations}", role, self)

    def step(self, now: Nanos, events: Sequence[Any]) -> None:
        for event in events:
            if isinstance(event, LinkChanged) and event.up:
                self._connected.add(event.link.principal)
            elif isinstance(event, Received):
                self.answers.append(event.message)

    def ready(self) -> Ready:
        sends, self._sends = self._sends, []
        return Ready(sends=tuple(sends))

    def check(self) -> None:
        """Check invariants, as every `Core` does: here there are none."""

    def send(self, address: str, *messages: Any) -> None:
        """Send messages in one loop iteration, on an existing connection if there is one."""
        if address not in self._connected:
            self._sends.append(Send(peer(address), GetTime(0)))  # only connects: it is lost
            self._process.wake()
            self.store.wait_until(lambda: address in self._connected)
        self._sends += [Send(peer(address), message) for message in messages]
        self._process.wake()

    def ask(self, address: str, *messages: Any, count: int = 1) -> list[Any]:
        """Send messages, and return this number of answers."""
        self.answers.clear()
        self.send(address, *messages)
        self.store.wait_until(lambda: len(self.answers) >= count)
        return self.answers[:]
