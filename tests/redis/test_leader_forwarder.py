"""Forwarding of frames while leaders change, and connection limits of the listener."""

from __future__ import annotations

import random
import socket
from types import SimpleNamespace
from typing import Any

import msgpack  # type: ignore[import-untyped]
import pytest
from support import eventually, scaled_timeout

from engine.kernels.resp import RequestBuffer, RespStream
from engine.kv.commands import pack_entry
from engine.kv.messages import READ, WRITE, ClientResponse
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import LeaderMissed
from engine.raft.node import NO_NODE
from engine.redis.net.networking import MAX_CLIENTS_ERROR, Client, RespListener
from engine.redis.replies import CLUSTER_DOWN, UNKNOWN_OUTCOME, encode_store_error
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT, NO_LEADER_BACKOFF, RETRY_AFTER
from engine.redis.store.leader_forwarder import LeaderForwarder
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND

NODE_ID = 1


class ForwarderHarness:
    """A forwarder whose replica is the leader or not, with one client connection."""

    def __init__(self) -> None:
        self.now = SECOND
        self.raft = SimpleNamespace(leader=NODE_ID, term=1, node_id=NODE_ID)
        chance = random.Random(1)
        self.request_buffer = RequestBuffer(
            encode_store_error, chance.randbytes, 100, 1 << 19, 600.0
        )
        self.forwarder = LeaderForwarder(self.request_buffer, dict, None, self._on_frame_done)
        self.posted: list[object] = []
        replica: Any = SimpleNamespace(raft=self.raft, post=self.posted.append)
        self.forwarder.replica = replica
        self.stream = RespStream("me", 1 << 20)

    def request(self, *words: bytes) -> None:
        self.stream.feed(b"*%d\r\n" % len(words))
        self.stream.feed(b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words]))
        self.stream.next_command(self.request_buffer)

    def send_due(self, after: int = 0) -> list[tuple[int, bytes]]:
        """Let time pass and return the frames for this replica's own request handler."""
        self.now += after
        self.forwarder.fail_expired(self.now)
        return [tuple(msgpack.unpackb(body)) for body in self.forwarder.send_due(self.now)]

    def deliver(self, message: Any) -> None:
        self.forwarder.handle_message(message, self.now)

    def _on_frame_done(self, clients: list[Any], calls: Any, left: Any, reply: bytes) -> None:
        for _ in clients:
            self.stream.next_command(self.request_buffer)

    def replies(self) -> bytes:
        out = self.stream.output(1 << 20)
        self.stream.discard_output(len(out))
        return out


def frame_number(frame: bytes) -> int:
    return int(msgpack.unpackb(frame)[0])


def rejection(frame: bytes, *, unknown: bool) -> Rejected:
    return Rejected(NODE_ID, (frame_number(frame),), "why", NO_NODE, unknown)


@pytest.fixture
def harness() -> Any:
    made = ForwarderHarness()
    yield made
    made.forwarder.close()


def test_resent_write_is_identical_and_applied_once(harness: ForwarderHarness) -> None:
    """Leaders change, and frames are lost, rejected, and answered late."""
    machine = KvStateMachine()
    harness.request(b"append", b"k", b"x")
    ((mode, frame),) = harness.send_due()
    assert mode == WRITE
    machine.apply(pack_entry(1, 0, [(0, frame)]))  # the response is lost
    sent = [frame]
    harness.raft.term = 2
    sent += [one for _, one in harness.send_due()]
    harness.deliver(rejection(frame, unknown=True))
    assert harness.send_due() == []
    sent += [one for _, one in harness.send_due(NO_LEADER_BACKOFF)]
    sent += [one for _, one in harness.send_due(RETRY_AFTER)]
    assert sent == [frame] * 4
    assert harness.posted == [LeaderMissed()] * 3
    for resent in sent:
        (answer,) = machine.apply(pack_entry(1, 0, [(0, resent)]))
    harness.deliver(ClientResponse(NODE_ID, (answer,)))
    assert harness.replies() == b":1\r\n"
    assert machine.key_table.value(b"k") == b"x"
    harness.deliver(ClientResponse(NODE_ID, (answer,)))
    assert harness.replies() == b""


def test_unsent_write_fails_as_not_done(harness: ForwarderHarness) -> None:
    harness.raft.leader = NO_NODE
    harness.request(b"set", b"k", b"v")
    assert harness.send_due() == []
    assert harness.send_due(FRAME_TIMEOUT - 1) == []
    assert harness.replies() == b""
    assert harness.send_due(1) == []
    assert harness.replies() == CLUSTER_DOWN


def test_sent_write_without_response_has_unknown_outcome(harness: ForwarderHarness) -> None:
    harness.request(b"set", b"k", b"v")
    assert len(harness.send_due()) == 1
    harness.raft.leader = NO_NODE
    harness.send_due(FRAME_TIMEOUT)
    assert harness.replies() == UNKNOWN_OUTCOME


def test_rejected_write_fails_as_not_done(harness: ForwarderHarness) -> None:
    harness.request(b"set", b"k", b"v")
    ((_, frame),) = harness.send_due()
    harness.deliver(rejection(frame, unknown=False))
    harness.raft.leader = NO_NODE
    harness.send_due(FRAME_TIMEOUT)
    assert harness.replies() == CLUSTER_DOWN


def test_read_without_response_fails_as_not_done(harness: ForwarderHarness) -> None:
    harness.request(b"get", b"k")
    ((mode, _),) = harness.send_due()
    assert mode == READ
    harness.raft.leader = NO_NODE
    harness.send_due(FRAME_TIMEOUT)
    assert harness.replies() == CLUSTER_DOWN


def test_next_write_frame_has_all_pending_writes(harness: ForwarderHarness) -> None:
    machine = KvStateMachine()
    harness.request(b"set", b"k", b"1")
    ((_, first),) = harness.send_due()
    other = RespStream("other", 99)
    for _ in range(3):
        other.feed(b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$1\r\n2\r\n")
    other.next_command(harness.request_buffer)
    assert harness.send_due(1) == []
    (answer,) = machine.apply(pack_entry(1, 0, [(0, first)]))
    harness.deliver(ClientResponse(NODE_ID, (answer,)))
    frames = harness.send_due() or harness.send_due(SECOND // 100)
    assert [len(msgpack.unpackb(frame)) - 1 for _, frame in frames] == [3]


def test_forwarder_is_idle_until_the_next_retry(harness: ForwarderHarness) -> None:
    assert harness.forwarder.next_wakeup is None
    harness.request(b"set", b"k", b"v")
    assert not harness.forwarder.is_idle(harness.now)
    ((_, frame),) = harness.send_due()
    assert harness.forwarder.is_idle(harness.now)
    assert harness.forwarder.next_wakeup == harness.now + RETRY_AFTER
    harness.deliver(rejection(frame, unknown=True))
    assert harness.forwarder.is_idle(harness.now)
    assert harness.forwarder.next_wakeup == harness.now + NO_LEADER_BACKOFF


# --- listener -------------------------------------------------------------------------------------


def test_listener_refuses_connections_above_the_limit() -> None:
    connected: list[Client] = []
    disconnected: list[Client] = []
    listener = RespListener(
        ("127.0.0.1", 0), connected.append, lambda _: None, disconnected.append, clients_max=2
    )
    sockets = [socket.create_connection(listener.address) for _ in range(3)]
    try:
        for client_socket in sockets:
            client_socket.settimeout(scaled_timeout(10))
        eventually(lambda: listener.read_ready(0.0) or listener.counts["refused"] == 1)
        assert len(connected) == 2
        assert sockets[2].recv(100) == MAX_CLIENTS_ERROR
        assert sockets[2].recv(100) == b""
        sockets[0].close()
        eventually(lambda: (listener.read_ready(0.0), listener.flush(), disconnected)[-1])
        assert len(listener.clients) == 1
    finally:
        for client_socket in sockets:
            client_socket.close()
        listener.close()
