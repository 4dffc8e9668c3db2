"""Gateways and the groups of a plain or sharded store, in memory and on a simulated clock. The test
decides what happens to each frame."""

from __future__ import annotations

import random
import struct
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import msgpack  # type: ignore[import-untyped]
from fake_replica import FakeReplica
from raw_redis_client import encode_command

from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.messages import ClientRequest, ClientRequests
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.sharding import NO_GROUP, GroupEndpoints, initial_sharding, shard_of
from engine.kv.state.state_machine import KvStateMachine
from engine.redis import gateway
from engine.redis.net.networking import Client
from engine.redis.store.group_connections import GroupConnections
from engine.sansio import SECOND, Link, Received, RequestBatch, peer
from engine.shards.group.group_state import GroupState
from engine.shards.group.request_handler import ShardRequestHandler

SHARDS = 4
KEYS = [
    next(f"k{n}" for n in range(100) if shard_of(b"k%d" % n, SHARDS) == shard)
    for shard in range(SHARDS)
]
"""A key of each shard."""
SERVERS = {1: "one", 2: "two"}
"""Endpoint of the only replica of each group. All gateways belong to the first one."""
TICK = SECOND // 200
START = 1 << 58
"""Later than the real clock, by which the wait for the Lua process ends."""


class Request(NamedTuple):
    gateway: int
    server: str
    mode: int
    frame: bytes

    @property
    def number(self) -> int:
        return msgpack.unpackb(self.frame, strict_map_key=False)[0]


class GroupHandler(ShardRequestHandler):
    """Handler of a group whose shards the test moves."""

    apply_entry = KvRequestHandler.apply_entry
    periodic_events = KvRequestHandler.periodic_events

    def __init__(self, group: int) -> None:
        super().__init__(KvStateMachine(), lambda reason: None)
        self.store = self.group_state = state = GroupState(1, group, SHARDS)
        self.is_sharded = True
        state.configuration = initial_sharding(SHARDS, (), {1: GroupEndpoints(("one",), ("one",))})
        state.time = group * 10_000 * SECOND  # the groups were created at different times
        for shard in range(SHARDS if group == 1 else 0):
            state.add_served(shard, state.new_machine(shard), 0)


class Connections(GroupConnections):
    """Connections of a gateway as lists of messages."""

    def __init__(self, replica: Any) -> None:
        self._replica, self.own_endpoint, self._dialers = replica, replica.clients, {}
        self.groups: Any = dict.fromkeys(SERVERS if self.state else ())
        self.connected = set(SERVERS.values())
        self.sent: list[tuple[str, int, bytes]] = []
        self.received: list[Any] = []

    @property
    def state(self) -> GroupState | None:
        return getattr(self._replica.request_handler, "group_state", None)

    def refresh(self, now: int) -> None:
        """Do nothing: the endpoints do not change."""

    def on_sender_known(self, member: int, server: str) -> None:
        """Do nothing: each group has one replica."""

    def follow_redirect(self, server: str, leader: int) -> bool:
        return False

    def send(self, server: str, message: object) -> bool:
        if server in self.connected and isinstance(message, ClientRequest):
            self.sent.append((server, *message))
        elif server in self.connected and isinstance(message, ClientRequests):
            self.sent += [(server, message.mode, frame) for frame in message.frames]
        return server in self.connected

    def send_control(self, server: str, message: object) -> None:
        self.send(server, message)

    def receive(self) -> list[Any]:
        received, self.received = self.received, []
        return received

    def leader_of(self, group: int, now: int) -> str:
        server = self.own_endpoint if group == NO_GROUP and self.state is None else None
        server = server or SERVERS.get(group, "")
        return server if server in self.connected else ""


def _drop(from_gateway: Any, client: Client) -> None:
    client.stream.closed = True
    from_gateway._on_disconnect(client)


class SimulatedClient:
    """A connection to a gateway. A command is a line, or a sequence of words."""

    def __init__(self, store: SimulatedStore, to: gateway.Gateway) -> None:
        self._store, self._gateway, self._client = store, to, Client(Mock(), 1, 0.0)
        self._client.socket.getsockopt.return_value = b"\1".ljust(56, b"\0")  # established

    def send(self, *commands: Any) -> SimulatedClient:
        words = [one.split() if isinstance(one, str) else one for one in commands]
        self._client.stream.feed(b"".join([encode_command(*one) for one in words]))
        with self._store.clock:
            self._gateway.process_input(self._client)
        return self

    def close(self) -> None:
        with self._store.clock:
            _drop(self._gateway, self._client)

    def close_own_end(self, silent_ms: int) -> None:
        """Let the kernel know of the client's FIN, which the gateway has not read."""
        self._client.socket.getsockopt.return_value = struct.pack("B51xI", 8, silent_ms)

    @property
    def is_hung_up(self) -> bool:
        """Return whether the gateway has closed the connection, or does so after its output."""
        return self._client.is_closed or (self._client.discard_input and not self._client.busy)

    @property
    def is_done(self) -> bool:
        client = self._client
        return self.is_hung_up or not (
            client.busy or client.holds or client.stream.unread or client.stream.pending_count
        )

    def take_replies(self) -> bytes:
        """Return the replies that have arrived."""
        stream, replies = self._client.stream, b""
        while stream.unsent and not (stream.closed or self._client.holds):
            replies += (some := bytes(stream.output(1 << 24)))
            stream.discard_output(len(some))
            self._client.sent_bytes += len(some)
            self.send()
        return replies

    def run(self, *commands: Any) -> bytes:
        """Send commands, and return the replies once all are answered."""
        replies = [self.send(*commands).take_replies()]
        self._store.run_until(lambda: replies.append(self.take_replies()) or self.is_done)
        return b"".join(replies)


class SimulatedStore:
    """A store at a format level, with one connection as `client`."""

    def __init__(
        self, seed: int = 0, *, sharded: bool = False, level: int = CURRENT_LEVEL, gateways: int = 1
    ) -> None:
        self.rng, self.now = random.Random(seed), START
        self.clock = _Clock(lambda: self.now)
        plain = {1: KvRequestHandler(KvStateMachine(), lambda reason: None)}
        handlers = {group: GroupHandler(group) for group in SERVERS} if sharded else plain
        self.replicas = {
            SERVERS[group]: FakeReplica(handler, lambda: self.now, level, SERVERS[group])
            for group, handler in handlers.items()
        }
        self.replica, self.groups = self.replicas["one"], {g: h.store for g, h in handlers.items()}
        self.gateways = [self._start_gateway() for _ in range(gateways)]
        self.client = self.connect()
        self.run = self.client.run

    def _start_gateway(self) -> Any:
        listener = SimpleNamespace(address=("127.0.0.1", 1), connection_count=0, clients={})
        listener.counts, listener.clients_max = {"connections": 0, "refused": 0}, 1
        for name in ("on_timer", "read_ready", "flush", "mark_writable", "count_buffers"):
            setattr(listener, name, lambda *_: None)
        listener.drop = lambda client, graceful=False: _drop(made, client)
        made = gateway.Gateway(listener.address, dict, listener_factory=lambda *_, **__: listener)
        with patch.object(gateway, "MemberConnections", lambda replica, *_: Connections(replica)):
            made.attach(self.replica)
        return made

    def connect(self, index: int = 0) -> SimulatedClient:
        return SimulatedClient(self, self.gateways[index])

    @property
    def machines(self) -> list[KvStateMachine]:
        handlers = [replica.request_handler for replica in self.replicas.values()]
        return [machine for one in handlers for machine in one.served_machines().values()]

    def set_limits(self, **limits: int) -> None:
        for machine in self.machines:
            machine.limits = machine.limits._replace(**limits)

    def move(self, shard: int) -> None:
        """Move a shard to the other group."""
        source, target = (1, 2) if shard in self.groups[1].serving else (2, 1)
        served = self.groups[source].serving.pop(shard)
        self.groups[source]._deadlines.pop(shard, None)
        offset = served.machine.time - self.groups[target].time
        self.groups[target].add_served(shard, served.machine, offset)
        self.groups[source].owner_history[shard] = (target,)

    # --- frames -----------------------------------------------------------------------------------

    def step(self, after: int = 0) -> list[Request]:
        """Let time pass, and return the frames that the gateways send."""
        self.now += after
        requests = []
        with self.clock:
            for index, one in enumerate(self.gateways):
                for event in one.poll(0, 0):
                    local = [msgpack.unpackb(body) for _, body in event.requests]
                    requests += [Request(index, "one", *fields) for fields in local]
                sent, one.store.connections.sent = one.store.connections.sent, []
                requests += [Request(index, *fields) for fields in sent]
        return requests

    def serve(self, *requests: Request, is_lost: bool = False) -> None:
        """Run an iteration of each replica, and deliver its responses unless they get lost."""
        for server, replica in self.replicas.items():
            batch = [
                (Link("client", one.gateway), msgpack.packb((one.mode, one.frame)))
                for one in requests
                if one.server == server
            ]
            for link, message in replica.step([RequestBatch(tuple(batch))]):
                if not is_lost:
                    self.deliver(link.node, server, message)

    def deliver(self, index: int, server: str, message: object) -> None:
        if server == "one":
            with self.clock:
                self.gateways[index].send(gateway.LINK, message)
        else:
            self.gateways[index].store.connections.received.append(Received(peer(server), message))

    def run_until(self, condition: Callable[[], object]) -> None:
        """Answer all frames until the condition holds."""
        for _ in range(20_000):
            if condition():
                return
            self.serve(*self.step(TICK))
        raise AssertionError("it does not end")

    def __enter__(self) -> SimulatedStore:
        return self

    def __exit__(self, *error: object) -> None:
        for replica in self.replicas.values():
            replica.close()


class _Clock:
    """Replaces the clock of gateways within a block."""

    def __init__(self, now: Callable[[], int]) -> None:
        self.monotonic_ns, self._replaced = now, list[Any]()

    def __enter__(self) -> None:
        self._replaced.append(gateway.time)
        gateway.time = self

    def __exit__(self, *error: object) -> None:
        gateway.time = self._replaced.pop()
