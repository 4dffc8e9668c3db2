"""A Redis client at a gateway of a sharded store with two groups, in memory. Both groups have
production state machines; the connections are lists of messages."""

from __future__ import annotations

import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import shard_of_frame
from engine.kernels.resp import RespStream
from engine.kv.commands import pack_entry
from engine.kv.messages import READ, ClientRequest, ClientResponse, WrongShard
from engine.kv.sharding import GroupEndpoints, initial_sharding, shard_of
from engine.redis.commands.command_table import find_command
from engine.redis.store.request_buffers import new_request_buffer
from engine.redis.store.sharded_store import ShardedStore
from engine.replica.client import LeaderCache
from engine.sansio import SECOND, Received, peer
from engine.shards.group.group_state import REFUSED, GroupState

SHARDS = 4
SERVERS = {1: "one", 2: "two"}
OWN_GROUP = 1
Request = tuple[str, int, bytes]
"""Server, mode and frame."""


def no_lua(*job: object) -> None:
    raise AssertionError("these tests run no Lua scripts")


class Connections:
    """Connections of the gateway in group 1 to itself and to the other group."""

    def __init__(self) -> None:
        self.groups = {group: LeaderCache([server]) for group, server in SERVERS.items()}
        self.connected = set(SERVERS.values())
        self.next_wakeup = None
        self.sent: list[Request] = []
        self.received: list[Received] = []

    def update(self, _: object) -> None:
        """Ignore the endpoints of a configuration: they do not change."""

    def send(self, server: str, message: Any) -> bool:
        if server in self.connected and isinstance(message, ClientRequest):
            self.sent.append((server, *message))
        return server in self.connected

    def receive(self) -> list[Received]:
        received, self.received = self.received, []
        return received

    def leader_of(self, group: int, _: int) -> str:
        server = SERVERS.get(group, "")
        return server if server in self.connected else ""

    def follow_redirect(self, *_: object) -> bool:
        return False

    def on_sender_known(self, *_: object) -> None:
        """Ignore the sender: each group has one replica."""


class ShardedHarness:
    """A client of a gateway whose store is divided among two groups."""

    def __init__(self, seed: int = 0) -> None:
        self.rng, self.now = random.Random(seed), SECOND
        self.groups = {group: GroupState(1, group, SHARDS) for group in SERVERS}
        endpoints = {group: GroupEndpoints((name,), (name,)) for group, name in SERVERS.items()}
        for group, state in self.groups.items():
            state.configuration = initial_sharding(SHARDS, (), {1: endpoints[1]})
            state.time = group * 10_000 * SECOND  # the groups were created at different times
        for shard in range(SHARDS):
            self.groups[1].add_served(shard, self.groups[1].new_machine(shard), 0)
        replica: Any = SimpleNamespace(
            clients=SERVERS[OWN_GROUP],
            raft=SimpleNamespace(node_id=1, leader=1),
            request_handler=SimpleNamespace(group_state=self.groups[OWN_GROUP]),
            environment=SimpleNamespace(now=lambda: self.now),
        )
        self.buffer = new_request_buffer()
        self.store = ShardedStore(
            replica, self.buffer, None, self._on_batch_done, no_lua, "127.0.0.1:1", redirects=False
        )
        self.connections: Any = Connections()
        self.store._connections = self.store._forwarder._connections = self.connections
        self.stream = RespStream("me", 1 << 20)

    def _on_batch_done(self, clients: Any, calls: Any, truncated: Any, reply: bytes) -> None:
        for owner, response in calls:
            if response is None:
                owner.on_error(reply)
            else:
                owner.on_response(response)
        for _, batch in truncated:
            self.store.add_batch(batch)

    def request(self, line: str) -> None:
        """Send a plain command as a client."""
        words = line.encode().split()
        self.stream.feed(b"*%d\r\n" % len(words))
        self.stream.feed(b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words]))

    def move(self, shard: int) -> None:
        """Move a shard to the other group."""
        source, target = (1, 2) if shard in self.groups[1].serving else (2, 1)
        served = self.groups[source].serving.pop(shard)
        offset = served.machine.time - self.groups[target].time
        self.groups[target].add_served(shard, served.machine, offset)
        self.groups[source].owner_history[shard] = (target,)

    def step(self, after: int = 0) -> list[Request]:
        """Let time pass, and return the frames that the gateway sends."""
        self.now += after
        self.store.receive(self.now)
        self.stream.next_command(self.buffer)
        self.store.on_input_handled()
        local = [msgpack.unpackb(body) for body in self.store.send_due(self.now)]
        sent, self.connections.sent = self.connections.sent, []
        return [*sent, *[(SERVERS[OWN_GROUP], mode, frame) for mode, frame in local]]

    def respond(self, request: Request) -> Any:
        """Let a server carry out a frame, and return its response."""
        server, mode, frame = request
        state = self.groups[1 if server == "one" else 2]
        state.time += self.rng.randrange(1000)
        if mode == READ:
            answer = state.read(frame)
        else:
            (answer,) = state.apply(pack_entry(1, state.time, [(0, frame)]))
        if answer == REFUSED:
            holder = state.likely_holder(shard_of_frame(frame))
            return WrongShard(1, (msgpack.unpackb(frame)[0],), holder, 0)
        return ClientResponse(1, (answer,))

    def deliver(self, server: str, message: Any) -> None:
        if server == SERVERS[OWN_GROUP]:
            self.store.handle_message(message, self.now)
        else:
            self.connections.received.append(Received(peer(server), message))

    def run(self, *lines: str) -> bytes:
        """Send commands, and return the replies once there are all."""
        for line in lines:
            self.request(line)
        for _ in range(100):
            for request in self.step(SECOND // 100):
                self.deliver(request[0], self.respond(request))
            if not self.stream.unread and not self.stream.pending_count:
                return self.replies()
        raise AssertionError("it does not end")

    def run_command(self, *words: bytes) -> Any:
        """Run a command that is not plain, and return the value of its reply."""
        replies: list[Any] = []
        self.store.run_command(find_command(words), words, replies.append)
        self.run_until(replies)
        return replies[0]

    def run_until(self, condition: Sequence[Any]) -> None:
        """Answer all requests until `condition` is not empty."""
        for _ in range(1000):
            for request in self.step(SECOND // 100):
                self.deliver(request[0], self.respond(request))
            if condition:
                return
        raise AssertionError("it does not end")

    def replies(self) -> bytes:
        replies = self.stream.output(1 << 24)
        self.stream.discard_output(len(replies))
        return replies


def key_of(shard: int) -> str:
    return next(f"k{n}" for n in range(100) if shard_of(b"k%d" % n, SHARDS) == shard)


KEYS = [key_of(shard) for shard in range(SHARDS)]
