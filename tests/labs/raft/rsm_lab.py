"""Harness of the rsm lab in the simulator: `RaftLab` with the command log's request handler, and
the client library's calls."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from labs.raft.raft_client import Clerk, Submitted
from labs.raft.raft_lab import RaftLab

from engine.raft.node import Raft
from engine.replica.client_messages import Submit
from engine.replica.command_log import CommandLogHandler, decode_commands
from engine.replica.config import ServerLimits
from engine.replica.replica_server import ReplicaServer
from engine.sansio import Event, Link, Received, RequestBatch, Send
from engine.storage.entries import Entry
from engine.storage.snapshots import SnapshotStore
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.wire.codec import decode, encode


class Handler(CommandLogHandler):
    """Request handler that reports applied entries to the checker."""

    def apply_entry(self, index: int, entry: Entry) -> int:
        node = self.replica.environment
        node.cluster.checker.on_applied(node, index, entry)
        return super().apply_entry(index, entry)


class Replica(ReplicaServer):
    """Replica server that reports loaded snapshots to the checker."""

    def _restore(self, work: Any, state: Any) -> None:
        node, before = self.environment, self.applied_index
        super()._restore(work, state)
        if self.applied_index == work.last:
            digest = self.request_handler.state.digest
            node.cluster.checker.on_snapshot_loaded(node, before, work.last, digest)

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        self.environment.send(Send(link, decode(kind, body)) for link, body in messages)


class Node(SimulatedNode):
    """Run of a replica, whose commands arrive in bulk as they do in a process."""

    def make_server(self, raft: Raft, store: SnapshotStore, limits: ServerLimits) -> Replica:
        return Replica(raft, self, self.log, store, Handler(), limits)

    def poll(self, frames: int, size: int) -> list[Event]:
        batch, others = [], []
        for event in super().poll(frames, size):
            if type(event) is Received and type(event.message) is Submit:
                batch.append((event.link, encode(event.message)[1]))
            else:
                others.append(event)
        return [RequestBatch(tuple(batch)), *others] if batch else others

    def send(self, sends: Iterable[Send]) -> None:
        for send in sends:
            if send.link.role == "client":
                self.cluster.send(self, *send)
            else:
                super().send((send,))


class RsmLab(RaftLab):
    """A group of simulated replicas, and a process with their clients."""

    node_class = Node

    def __init__(self, seed: int, servers: int, **how: Any) -> None:
        super().__init__(seed, servers, **how)
        self.clerk = Clerk(self.names)
        self._clients = self.start("clients", "client", self.clerk)

    def restart(self, *servers: int) -> None:
        """Restart servers, which takes long enough for clients to see their connections break."""
        super().restart(*servers)
        self.run_for(0.05)

    def submit(self, body: bytes, *among: int) -> Submitted:
        """Submit a command as a client, to these servers or to all connected ones."""
        self._clients.wake()
        return self.clerk.submit(body, among or self.reachable())

    def log(self, at: int) -> list[bytes]:
        return [command for body in super().log(at) for command in decode_commands(body)]

    def finish(self) -> None:
        super().finish()
        commands = (one for body in self.checker.commands for one in decode_commands(body))
        self.clerk.check_acknowledged(dict(enumerate(commands, 1)).get)
