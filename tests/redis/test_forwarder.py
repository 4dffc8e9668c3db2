"""Frames of a gateway while leaders change and shards move, with lost, repeated and late messages.
APPEND and GET are plain commands; RPUSH and LLEN go to the executor."""

from __future__ import annotations

import gc

import msgpack  # type: ignore[import-untyped]
import pytest
from simulated_store import KEYS, SHARDS, TICK, Request, SimulatedStore
from support import ci_or_full

from engine.kv.messages import READ
from engine.kv.sharding import initial_sharding
from engine.raft.messages import LeaderMissed
from engine.raft.node import NO_NODE
from engine.redis.replies import CLUSTER_DOWN, UNKNOWN_OUTCOME
from engine.redis.store.divided_batch import RESPONSE_BYTES_MAX
from engine.redis.store.forwarder import NO_LEADER_BACKOFF
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT, PROBE_AFTER
from engine.redis.store.jobs import Job
from engine.replica.client_messages import Rejected
from engine.sansio import NEVER, SECOND

KEY = KEYS[0]
WRITES = [f"append {KEY} x", f"rpush {KEY} x"]


@pytest.fixture(params=["plain", "sharded"])
def store(request: pytest.FixtureRequest) -> SimulatedStore:
    """Return a store whose gateway knows the time and the format level of the shard of `KEY`."""
    made = SimulatedStore(sharded=request.param == "sharded")
    made.run(f"persist {KEY}")
    return made


def send(store: SimulatedStore, line: str) -> Request:
    store.client.send(line)
    (request,) = store.step(TICK) or store.step(TICK)
    return request


def reject(store: SimulatedStore, request: Request, *, unknown: bool) -> None:
    store.deliver(0, request.server, Rejected(1, (request.number,), "why", NO_NODE, unknown))


def failure_after_timeout(store: SimulatedStore) -> bytes:
    """Return the result of the frame that fails first, after checking that the client loses its
    connection and gets no reply."""
    frame = next(iter(store.gateways[0].store.forwarder._in_flight.values()))
    store.step(FRAME_TIMEOUT)
    store.step()
    assert store.client.is_hung_up
    assert store.client.take_replies() == b""
    return frame.failure_reply


@pytest.mark.parametrize("line", WRITES)
def test_resent_write_is_identical_and_applied_once(store: SimulatedStore, line: str) -> None:
    request = send(store, line)
    store.serve(request, is_lost=True)
    store.replica.raft.term = 2
    assert store.step() == [request]
    reject(store, request, unknown=True)
    assert store.step() == []
    assert store.step(NO_LEADER_BACKOFF) == [request]
    assert request not in store.step(PROBE_AFTER)
    assert store.replica.posted == []
    probes = store.step(PROBE_AFTER)
    assert request not in probes
    assert store.replica.posted == [LeaderMissed()]
    store.serve(*probes)
    assert store.step() == [request]
    for _ in range(3):
        store.serve(request)
        store.step(TICK)
    assert store.client.take_replies() == b":1\r\n"
    assert store.run(line) == b":2\r\n"


@pytest.mark.parametrize("line", WRITES)
def test_unsent_write_fails_as_not_done(store: SimulatedStore, line: str) -> None:
    store.gateways[0].store.connections.connected.clear()
    store.client.send(line)
    assert store.step(SECOND) == store.step(FRAME_TIMEOUT - TICK) == []
    assert store.client.take_replies() == b""
    assert failure_after_timeout(store) == CLUSTER_DOWN


@pytest.mark.parametrize("line", WRITES)
@pytest.mark.parametrize("fate", ["lost", "unknown", "rejected"])
def test_write_without_response_fails_with_the_known_outcome(
    store: SimulatedStore, line: str, fate: str
) -> None:
    request = send(store, line)
    if fate != "lost":
        reject(store, request, unknown=fate == "unknown")
    assert failure_after_timeout(store) == (CLUSTER_DOWN if fate == "rejected" else UNKNOWN_OUTCOME)


@pytest.mark.parametrize("name", ["get", "llen"])
def test_read_without_response_fails_as_not_done(store: SimulatedStore, name: str) -> None:
    send(store, f"{name} {KEY}")
    assert failure_after_timeout(store) == CLUSTER_DOWN


def test_next_write_frame_has_all_pending_writes() -> None:
    store = SimulatedStore()
    store.run("get k")  # the first command probes the store
    first = send(store, "set k 1")
    store.connect().send("set k 2", "set k 2")
    store.connect().send("set k 2")
    assert store.step(TICK) == []
    store.serve(first)
    (second,) = store.step() or store.step(SECOND // 100)
    assert len(msgpack.unpackb(second.frame)) == 1 + 3


def test_forwarder_is_idle_until_the_next_retry() -> None:
    store = SimulatedStore()
    forwarder = store.gateways[0].store.forwarder
    assert forwarder.next_wakeup(store.now) == NEVER
    store.client.send("set k v")
    assert forwarder.next_wakeup(store.now) <= store.now
    (request,) = store.step()
    assert forwarder.next_wakeup(store.now) == store.now + PROBE_AFTER
    reject(store, request, unknown=True)
    assert forwarder.next_wakeup(store.now) == store.now + NO_LEADER_BACKOFF


@pytest.mark.parametrize("command", ["get", "mget", "getex"])
def test_long_replies_are_requested_again(store: SimulatedStore, command: str) -> None:
    value = "x" * 600_000
    store.run(*[f"set {key} {value}" for key in KEYS])
    assert len(value) * SHARDS * 4 > RESPONSE_BYTES_MAX
    reply = b"*1\r\n" * (command == "mget") + b"$600000\r\n%b\r\n" % value.encode()
    assert store.run(*[f"{command} {key}" for key in KEYS * 4]) == reply * SHARDS * 4


# --- shards ---------------------------------------------------------------------------------------


def test_replies_are_in_the_order_of_the_commands() -> None:
    store = SimulatedStore(sharded=True)
    store.move(1)
    store.move(3)
    assert store.run(*[f"set {key} {key}" for key in KEYS]) == b"+OK\r\n" * SHARDS
    expected = b"".join([b"$2\r\n%b\r\n" % key.encode() for key in KEYS])
    for name in ("get", "getex"):
        assert store.run(*[f"{name} {key}" for key in KEYS]) == expected
    assert store.run(*[f"append {key} x" for key in KEYS], f"strlen {KEYS[1]}") == b":3\r\n" * 5
    assert store.run("get missing", f"del {KEY}", f"exists {KEY}") == b"$-1\r\n:1\r\n:0\r\n"


@pytest.mark.parametrize(("write", "read"), [("append", "get {}"), ("rpush", "lrange {} 0 -1")])
@pytest.mark.parametrize("seed", range(ci_or_full(20, 2000)))
def test_writes_take_effect_once_while_shards_move(seed: int, write: str, read: str) -> None:
    """Responses are lost or late, requests arrive twice, and servers reject some."""
    store = SimulatedStore(seed, sharded=True)
    rng, total, waiting = store.rng, 40, list[Request]()
    store.client.send(*[f"{write} {rng.choice(KEYS)} <{number}>" for number in range(total)])
    while not store.client.is_done:
        waiting += store.step(rng.randrange(SECOND // 10) // (1 + len(waiting)))
        if rng.random() < 0.3:
            store.move(rng.randrange(SHARDS))
        if not waiting:
            store.serve()
            continue
        request = waiting.pop(rng.randrange(len(waiting)))
        fate = rng.choice(["answered", "answered", "lost", "repeated", "rejected"])
        if fate == "rejected":
            reject(store, request, unknown=False)
            continue
        if fate == "repeated":
            waiting.append(request)
        store.serve(request, is_lost=fate == "lost")
    replies = store.client.take_replies().splitlines()
    assert [reply[:1] for reply in replies] == [b":"] * total, replies
    stored = store.run(*map(read.format, KEYS))
    assert [stored.count(b"<%d>" % number) for number in range(total)] == [1] * total


@pytest.mark.parametrize("line", WRITES)
def test_write_that_only_a_former_owner_got_fails_as_not_done(line: str) -> None:
    store = SimulatedStore(sharded=True)
    store.run(f"persist {KEY}")
    store.move(0)
    store.gateways[0].store.connections.connected.discard("two")
    store.serve(send(store, line))
    assert store.step() == []
    assert failure_after_timeout(store) == CLUSTER_DOWN


def test_commands_wait_until_their_shard_has_an_owner() -> None:
    store = SimulatedStore(sharded=True)
    state = store.groups[1]
    configuration, served = state.configuration, state.serving.pop(0)
    state.configuration = initial_sharding(SHARDS)
    store.client.send(f"set {KEY} v")
    assert store.step() == store.step(SECOND) == []
    state.configuration, state.serving[0] = configuration, served
    assert store.run(f"get {KEY}") == b"+OK\r\n$1\r\nv\r\n"


def test_commands_of_a_stuck_shard_do_not_delay_others() -> None:
    store = SimulatedStore(sharded=True)
    assert send(store, f"get {KEY}").mode == READ  # it gets lost
    assert store.connect().run(f"get {KEYS[1]}", f"incr {KEYS[1]}") == b"$-1\r\n:1\r\n"
    assert store.client.take_replies() == b""


@pytest.mark.parametrize("sharded", [False, True])
def test_first_write_after_hours_without_any_succeeds(sharded):
    store = SimulatedStore(sharded=sharded)
    for command, reply in ("set k v", b"+OK\r\n"), ("set k w", b"+OK\r\n"), ("incr n", b":1\r\n"):
        assert store.run(command) == reply
        for _ in range(30):
            store.serve(*store.step(300 * SECOND))


def test_answered_transaction_is_freed_without_the_garbage_collector():
    """A replica examines old objects rarely."""

    def count_jobs():
        return sum(type(one) is Job for one in gc.get_objects())

    with SimulatedStore() as store:
        gc.disable()
        try:
            before = count_jobs()
            assert store.run("multi", "incr n", "exec").endswith(b":1\r\n")
            assert count_jobs() <= before
        finally:
            gc.enable()
