"""Requests of a gateway to shards that move between two groups, with lost, repeated and late
messages."""

from __future__ import annotations

import msgpack  # type: ignore[import-untyped]
import pytest
from sharded_gateway import KEYS, SHARDS, Request, ShardedHarness
from support import ci_or_full

from engine.kernels.resp import RespStream
from engine.kv.messages import READ
from engine.kv.sharding import initial_sharding
from engine.raft.node import NO_NODE
from engine.redis.replies import CLUSTER_DOWN, UNKNOWN_OUTCOME
from engine.redis.store.divided_batch import RESPONSE_BYTES_MAX
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND


def test_replies_are_in_the_order_of_the_commands() -> None:
    harness = ShardedHarness()
    harness.move(1)
    harness.move(3)
    assert harness.run(*[f"set {key} {key}" for key in KEYS]) == b"+OK\r\n" * SHARDS
    expected = b"".join([b"$2\r\n%b\r\n" % key.encode() for key in KEYS])
    assert harness.run(*[f"get {key}" for key in KEYS]) == expected
    assert harness.run(*[f"append {key} x" for key in KEYS], f"strlen {KEYS[1]}") == b":3\r\n" * 5
    assert harness.run("get missing", f"del {KEYS[0]}", f"exists {KEYS[0]}") == (
        b"$-1\r\n:1\r\n:0\r\n"
    )


def test_long_replies_are_requested_again() -> None:
    harness = ShardedHarness()
    value = "x" * 600_000
    harness.run(*[f"set {key} {value}" for key in KEYS])
    assert len(value) * SHARDS * 6 > RESPONSE_BYTES_MAX
    reply = b"$600000\r\n%b\r\n" % value.encode()
    assert harness.run(*[f"get {key}" for key in KEYS * 6]) == reply * SHARDS * 6


@pytest.mark.parametrize("seed", range(ci_or_full(30, 2000)))
def test_writes_take_effect_once_while_shards_move(seed: int) -> None:
    """Responses are lost or late, requests arrive twice, and servers reject some."""
    harness = ShardedHarness(seed)
    rng, total, waiting = harness.rng, 40, list[Request]()
    for number in range(total):
        harness.request(f"append {rng.choice(KEYS)} {number:02}")
    while harness.stream.unread or harness.stream.pending_count:
        waiting += harness.step(rng.randrange(SECOND // 10))
        if rng.random() < 0.3:
            harness.move(rng.randrange(SHARDS))
        if not waiting:
            continue
        request = waiting.pop(rng.randrange(len(waiting)))
        fate = rng.choice(["answered", "answered", "lost", "repeated", "rejected"])
        if fate == "rejected":
            number = msgpack.unpackb(request[2])[0]
            harness.deliver(request[0], Rejected(1, (number,), "why", NO_NODE, False))
            continue
        if fate == "repeated":
            waiting.append(request)
        response = harness.respond(request)
        if fate != "lost":
            harness.deliver(request[0], response)
    replies = harness.replies().split(b"\r\n")[:-1]
    assert len(replies) == total
    assert all(reply[:1] == b":" for reply in replies), replies
    text = b"".join([harness.run(f"get {key}").split(b"\r\n")[1] for key in KEYS]).decode()
    values = [text[at : at + 2] for at in range(0, len(text), 2)]
    assert sorted(value for value in values if value) == [f"{n:02}" for n in range(total)]


def test_requests_without_a_response_fail_with_the_known_outcome() -> None:
    harness = ShardedHarness()
    harness.run(f"set {KEYS[0]} v")  # so that the shard's replicated time is known
    for line, reply in {
        f"set {KEYS[0]} w": UNKNOWN_OUTCOME,
        f"get {KEYS[0]}": CLUSTER_DOWN,
    }.items():
        harness.request(line)
        assert len(harness.step()) == 1  # the response is lost
        harness.step(FRAME_TIMEOUT)
        harness.step()
        assert harness.replies() == reply
    harness.move(0)
    harness.connections.connected.discard("two")
    harness.request(f"set {KEYS[0]} w")
    for request in harness.step():
        harness.deliver(request[0], harness.respond(request))
    assert harness.step() == []  # the new owner is not connected
    harness.step(FRAME_TIMEOUT)
    harness.step()
    assert harness.replies() == CLUSTER_DOWN


def test_commands_wait_until_their_shard_has_an_owner() -> None:
    harness = ShardedHarness()
    state = harness.groups[1]
    configuration, served = state.configuration, state.serving.pop(0)
    state.configuration = initial_sharding(SHARDS)
    harness.request(f"set {KEYS[0]} v")
    assert harness.step() == harness.step(SECOND) == []
    state.configuration, state.serving[0] = configuration, served
    assert harness.run(f"get {KEYS[0]}") == b"+OK\r\n$1\r\nv\r\n"


def test_commands_of_a_stuck_shard_do_not_delay_others() -> None:
    """One client waits for a shard that does not respond; another one is served."""
    harness = ShardedHarness()
    harness.request(f"get {KEYS[0]}")
    assert [mode for _, mode, _ in harness.step()] == [READ]
    other = RespStream("other", 1 << 20)
    other.feed(b"*2\r\n$3\r\nget\r\n$2\r\n%b\r\n" % KEYS[1].encode())
    harness.stream, stuck = other, harness.stream
    for request in harness.step():
        harness.deliver(request[0], harness.respond(request))
    harness.step()
    assert harness.replies() == b"$-1\r\n"
    assert stuck.unsent == 0
