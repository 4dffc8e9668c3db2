"""A gateway whose leader is behind a slow link: what is sent, and which commands fail."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgpack  # type: ignore[import-untyped]
import pytest
from simulated_store import KEYS, SHARDS, SimulatedClient, SimulatedStore
from slow_link import SlowLink

from engine.kv.messages import ClientResponse
from engine.redis.executor import executor
from engine.redis.store.forwarder import TRANSFER_SECONDS_MAX
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT, PROBE_AFTER
from engine.sansio import SECOND, Link, RequestBatch

A, B = f"{{{KEYS[0]}}}a", f"{{{KEYS[0]}}}b"
VALUE = "x" * 1_000_000
MAIN, CONTROL, NEARBY = Link("client", 0), Link("client", 9), Link("client", 1)
ROUND_TRIP = SECOND * 8 // 100
MBIT = 1
"""So slow that `VALUE` takes longer than any timeout of the gateway or the executor."""


class RemoteStore(SimulatedStore):
    """Store whose shards are in the other group. The gateway of `client` reaches it over slow
    links, and that of `nearby` over fast ones."""

    def __init__(self) -> None:
        super().__init__(sharded=True, gateways=2)
        for shard in range(SHARDS):
            self.move(shard)
        self.up, self.down = (
            {link: SlowLink(1 << 20 if link == NEARBY else MBIT, ROUND_TRIP) for link in links}
            for links in [(MAIN, CONTROL, NEARBY)] * 2
        )
        self.gateways[0].store.connections.send_control = self._send_control
        self.nearby = self.connect(1)
        for client in self.client, self.nearby:
            client.run(f"persist {A}", f"get {A}")

    def _send_control(self, server: str, request: tuple[int, bytes]) -> None:
        if server == "two":
            self.up[CONTROL].send(self.now, tuple(request), len(request[1]))

    def run_until(self, condition: Callable[[], object]) -> None:
        deadline = self.now + 100 * SECOND
        while not condition():
            assert self.now < deadline, "it does not end"
            requests = self.step(SECOND // 50)
            self.serve(*[one for one in requests if one.server == "one"])
            for gateway, server, mode, frame in requests:
                if server == "two":
                    self.up[Link("client", gateway)].send(self.now, (mode, frame), len(frame))

    def serve(self, *requests, is_lost=False) -> None:
        own = [(Link("client", one.gateway), msgpack.packb(one[2:])) for one in requests]
        for link, message in self.replica.step([RequestBatch(tuple(own))]):
            self.deliver(link.node, "one", message)
        arrived = [
            (link, msgpack.packb(one))
            for link in self.up
            for one in self.up[link].receive(self.now)
        ]
        for link, message in self.replicas["two"].step([RequestBatch(tuple(arrived))]):
            size = sum(map(len, message.frames)) if type(message) is ClientResponse else 0
            self.down[link].send(self.now, message, size)
        for link, down in self.down.items():
            for message in down.receive(self.now):
                self.deliver(int(link == NEARBY), "two", message)

    def wait(self, seconds: float) -> None:
        end = self.now + seconds * SECOND
        self.run_until(lambda: self.now >= end)

    def copies_sent(self) -> float:
        """Return the bytes that have crossed the slow links as a multiple of `VALUE`, once nothing
        large can be under way any more."""
        self.wait(2)
        links = [one[link] for one in (self.up, self.down) for link in (MAIN, CONTROL)]
        return sum(link.sent_bytes for link in links) / len(VALUE)

    def replies_of(self, client: SimulatedClient) -> bytes:
        replies: list[bytes] = []
        self.run_until(lambda: replies.append(client.take_replies()) or replies[-1])
        return replies[-1]


@pytest.fixture
def store():
    with RemoteStore() as made:
        yield made


@pytest.fixture
def old_leader(monkeypatch):
    """Let the executor ignore the note of probes, as that of the previous release does."""
    monkeypatch.setattr(executor, "OUTSTANDING", b"unknown")


@pytest.mark.parametrize(("write", "reply"), [("set", b"+OK\r\n"), ("rpush", b":1\r\n")])
@pytest.mark.parametrize("is_old", [False, True])
def test_large_command_is_sent_once_and_small_ones_wait_behind_it(
    store, request, write, reply, is_old
):
    if is_old:
        request.getfixturevalue("old_leader")
    store.client.send(f"{write} {A} {VALUE}")
    store.wait(0.1)
    others = [store.connect().send(line) for line in (f"append {B} y", f"llen {B}c")]
    assert [one.run() for one in (store.client, *others)] == [reply, b":1\r\n", b":0\r\n"]
    assert 1 < store.copies_sent() < 1.2


@pytest.mark.parametrize(
    ("write", "read"),
    [("set", f"get {A}"), ("rpush", f"lrange {A} 0 -1"), ("set", f"getdel {A}")],
)
def test_large_reply_is_sent_once(store, write, read):
    store.nearby.run(f"{write} {A} {VALUE}")
    assert store.run(read).endswith(VALUE.encode() + b"\r\n")
    assert 1 < store.copies_sent() < 1.2


@pytest.mark.parametrize("pop", [f"lpop {A}", f"blpop {A} 0", f"blpop {A} 60"])
def test_large_element_is_sent_once_and_not_put_back_meanwhile(store, pop):
    if pop.startswith("b"):
        store.client.send(pop)
        store.wait(4.5)
    store.nearby.run(f"rpush {A} {VALUE}")
    assert store.run(*[] if pop.startswith("b") else [pop]).endswith(VALUE.encode() + b"\r\n")
    store.wait(4)
    assert store.nearby.run(f"llen {A}") == b":0\r\n"
    assert 1 < store.copies_sent() < 1.2


def test_large_element_is_not_fetched_again_for_a_client_that_reads_slowly(store):
    store.nearby.run(f"rpush {A} {VALUE}")
    store.client.send(f"lpop {A}")
    store.wait(15)
    assert store.nearby.run(f"llen {A}") == b":0\r\n"
    assert 1 < store.copies_sent() < 1.2


def test_pop_and_wait_are_kept_while_a_large_command_fills_the_link(store):
    first = store.connect().send(f"blpop {B} 0")
    store.nearby.run(f"rpush {A} job")
    assert store.run(f"lpop {A}") == b"$3\r\njob\r\n"
    store.client.send(f"set {A}c {VALUE}")
    store.wait(0.5)
    store.connect(1).send(f"blpop {B} 0")
    store.wait(5)
    assert store.nearby.run(f"llen {A}", f"rpush {B} job") == b":0\r\n:1\r\n"
    assert first.run().endswith(b"job\r\n")


def test_large_published_message_is_sent_once_and_its_subscriber_stays_counted(store):
    store.run("subscribe c")
    store.wait(3)
    channel = store.nearby.run(f"publish c {VALUE}")
    store.wait(5)
    assert (channel, store.nearby.run("pubsub numsub c")[-4:]) == (b":1\r\n", b":1\r\n")
    assert store.replies_of(store.client).endswith(VALUE.encode() + b"\r\n")
    assert 1 < store.copies_sent() < 1.2


def test_waits_and_feeds_last_at_a_leader_of_the_previous_release(store, old_leader):
    store.run("subscribe c")
    first = store.connect().send(f"blpop {A} 0")
    store.wait(0.5)
    store.connect(1).send(f"blpop {A} 0")
    store.wait(12)
    assert store.nearby.run(f"rpush {A} job", "publish c text") == b":1\r\n:1\r\n"
    assert first.run().endswith(b"job\r\n")
    assert store.replies_of(store.client).endswith(b"text\r\n")


def test_leader_of_the_previous_release_puts_no_element_back_that_is_under_way(store, old_leader):
    store.nearby.run(f"rpush {A} {VALUE}")
    assert store.run(f"lpop {A}").endswith(VALUE.encode() + b"\r\n")
    assert store.nearby.run(f"llen {A}") == b":0\r\n"


@pytest.mark.parametrize("seed", range(5))
def test_commands_take_effect_once_although_messages_are_lost(store, seed):
    rng = random.Random(seed)
    for links in store.up, store.down:
        links[MAIN].is_lost = links[CONTROL].is_lost = lambda _: rng.random() < 0.2
    for count in range(1, 11):
        assert store.run(f"append {A} x") == store.run(f"rpush {B} x") == b":%d\r\n" % count
        assert store.run(f"get {A}").count(b"x") == store.run(f"lrange {B} 0 -1").count(b"x")
    assert store.run(f"blpop {B}c 1") == b"*-1\r\n"


def test_new_leader_of_another_group_is_found_after_two_probes(store):
    """The old leader is silent, and the group's next replica answers the second probe."""
    connections, leaders = store.gateways[0].store.connections, ["silent", "two"]
    connections.connected.add("silent")
    connections.leader_of = lambda group, now: leaders[0]
    connections.follow_redirect = lambda server, leader: bool(leaders.pop(0))
    store.client.send(f"incr {A}")
    store.wait(2 * PROBE_AFTER / SECOND + 0.1)
    assert leaders == ["two"]
    assert store.run() == b":1\r\n"


def test_lost_end_of_a_wait_is_sent_again(store):
    store.client.send(f"blpop {A} 1.5")
    store.wait(1.4)
    store.up[MAIN].is_lost = lambda _: True
    store.wait(0.2)
    store.up[MAIN].is_lost = lambda _: False
    store.wait(3 * PROBE_AFTER / SECOND)
    assert store.client.take_replies() == b"*-1\r\n"


@pytest.mark.parametrize("is_alive", [False, True])
def test_unanswered_command_fails_later_while_its_leader_is_alive(store, is_alive):
    store.up[MAIN].is_lost, store.up[CONTROL].is_lost = lambda _: True, lambda _: not is_alive
    start = store.now
    assert store.run(f"incr {A}") == b""
    extension = (store.now - start - FRAME_TIMEOUT) // SECOND
    assert extension == (TRANSFER_SECONDS_MAX if is_alive else 0)
