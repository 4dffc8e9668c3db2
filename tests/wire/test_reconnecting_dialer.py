"""Non-blocking client that reconnects by itself, whatever happens at the other end.

Everything here runs in one thread: to wait for a condition, both ends are polled until it holds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic_ns
from typing import Any

import pytest
import zmq
from support import eventually

from engine.errors import ConnectionFailed, RefusedError, UsageError
from engine.mapreduce.messages import Join, Scanned, Stop
from engine.sansio import Event, Link, LinkChanged, Received, peer
from engine.wire import codec, envelope, listener, token_auth
from engine.wire import reconnecting_dialer as outgoing_module
from engine.wire.connection import Connection
from engine.wire.endpoint import ASSIGNED_NODE_FIRST, Listener, ReconnectingDialer
from engine.wire.frames import encode_frame
from engine.wire.handshake import Challenge, HandshakeRefused, Hello, Proof, Resume, Welcome
from engine.wire.reconnecting_dialer import HELLO_RETRY


class Endpoints:
    """Both ends of every connection of a test, and their events."""

    def __init__(self, folder: Path) -> None:
        self.address = f"ipc://{folder}/s"
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.listeners: list[Listener] = []
        self.dialers: list[ReconnectingDialer] = []
        self.listener_events: list[Event] = []
        """Events of listeners."""
        self.dialer_events: list[Event] = []
        """Events of dialers."""

    def listen(self, address: str = "", **options: Any) -> Listener:
        options = {"roles": ("client", "server")} | options
        self.listeners.append(Listener(address or self.address, **options))
        return self.listeners[-1]

    def dial(self, address: str = "", **options: Any) -> ReconnectingDialer:
        options = {"role": "client", "context": self.context} | options
        self.dialers.append(ReconnectingDialer(address or self.address, **options))
        return self.dialers[-1]

    def end(self, it: Listener) -> None:
        self.listeners.remove(it)
        it.close()

    def poll(self) -> None:
        for it in self.listeners:
            self.listener_events += it.poll(100, 1 << 20)
        for dialer in self.dialers:
            self.dialer_events += dialer.poll()

    def poll_until(self, true: Callable[[], Any], what: str = "") -> None:
        eventually(lambda: self.poll() or true(), description=what)

    def wait_for_link(self, dialer: ReconnectingDialer) -> None:
        self.poll_until(lambda: dialer.link is not None, "a link")

    def connect(self, address: str = "", **options: Any) -> ReconnectingDialer:
        dialer = self.dial(address, **options)
        self.wait_for_link(dialer)
        return dialer

    def exchange(self, dialer: ReconnectingDialer, number: int) -> None:
        """Send a request and receive its answer."""
        assert dialer.send(Scanned(number))
        self.poll_until(
            lambda: self.received(self.listener_events, Scanned(number)), f"question {number}"
        )
        link = next(e.link for e in self.listener_events if _is(e, Scanned(number)))
        assert self.listeners[-1].send(link, Stop(str(number)))
        answer = Received(dialer.peer, Stop(str(number)))
        self.poll_until(lambda: answer in self.dialer_events, f"answer {number}")

    @staticmethod
    def received(events: list[Event], message: Any) -> bool:
        return any(_is(event, message) for event in events)

    def close(self) -> None:
        for end in (*self.dialers, *self.listeners):
            end.close()
        self.context.destroy()


def _is(event: Event, message: Any) -> bool:
    return isinstance(event, Received) and event.message == message


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("o")


@pytest.fixture
def scene(folder: Path) -> Iterator[Endpoints]:
    made = Endpoints(folder)
    yield made
    made.close()


def recorded(dialer: ReconnectingDialer) -> list[Any]:
    """Record the messages that a connection sends from now on."""
    sent: list[Any] = []

    def record(value: Any) -> bool:
        sent.append(value)
        return Connection._send_message(dialer, value)

    dialer._send_message = record  # type: ignore[method-assign]
    return sent


def descriptors() -> int:
    return len(os.listdir("/dev/fd"))


class RawListener:
    """A listener that sends the messages that a test wants, when it wants them."""

    def __init__(self, address: str) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(address)
        self.route = b""
        self.received: list[tuple[envelope.Envelope, Any]] = []

    def take(self) -> None:
        while self.socket.poll(0):
            self.route, frame = self.socket.recv_multipart()
            got = envelope.unpack(frame)
            self.received.append((got, codec.decode(got.kind, got.body)))

    def count(self, kind: type) -> int:
        self.take()
        return sum(isinstance(value, kind) for _, value in self.received)

    def send(self, value: Any, cluster: int = 5, link: int = 0) -> None:
        self.socket.send_multipart([self.route, encode_frame(value, cluster, link)])

    def send_bytes(self, *frames: bytes) -> None:
        self.socket.send_multipart([self.route, *frames])


@pytest.fixture
def raw_listener(scene: Endpoints) -> Iterator[RawListener]:
    made = RawListener(scene.address)
    yield made
    made.context.destroy()


def welcomed(scene: Endpoints, raw_listener: RawListener, link: int = 77) -> ReconnectingDialer:
    """Return a dialer that the raw listener has accepted."""
    dialer = scene.dial()
    scene.poll_until(lambda: raw_listener.count(Hello) >= 1)
    raw_listener.send(Welcome(3, 0), link=link)
    scene.wait_for_link(dialer)
    return dialer


# --- links ---------------------------------------------------------------------------------------


def test_dialer_waits_for_late_listener(scene: Endpoints) -> None:
    dialer = scene.dial(name="ipc:///called/so")
    scene.poll()
    assert dialer.link is None
    assert dialer.wake_at is None, "it is the connection that wakes it"
    assert not dialer.send(Scanned(1)), "there is no link, so it is lost"
    scene.listen()
    scene.wait_for_link(dialer)
    assert scene.dialer_events == [LinkChanged(peer("ipc:///called/so"), True)]
    assert dialer.link == Link("client", ASSIGNED_NODE_FIRST)
    scene.poll_until(lambda: scene.listener_events)
    assert scene.listener_events == [LinkChanged(dialer.link, True)]
    scene.exchange(dialer, 2)
    assert not scene.received(scene.listener_events, Scanned(1))


def test_peer_name_defaults_to_address(scene: Endpoints) -> None:
    assert scene.dial().peer == peer(scene.address)
    assert scene.dial(name="ipc:///n").peer == peer("ipc:///n")


def test_role_and_incarnation_reach_listener(scene: Endpoints) -> None:
    scene.listen()
    dialer = scene.connect(role="server", node=4, incarnation=9)
    scene.exchange(dialer, 1)
    assert {event.link for event in scene.listener_events} == {Link("server", 4, 9)}


@pytest.fixture
def no_second_hello(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the repetition of a hello beyond the time of a test."""
    monkeypatch.setattr(outgoing_module, "HELLO_RETRY", monotonic_ns() // 2)


@pytest.mark.usefixtures("no_second_hello")
@pytest.mark.parametrize("cluster", [5, 0], ids=["the same cluster", "a number of its own"])
def test_dialer_reconnects_to_restarted_listener(scene: Endpoints, cluster: int) -> None:
    first = scene.listen(cluster=cluster)
    dialer = scene.connect()
    scene.exchange(dialer, 1)
    for number in range(2, 5):
        scene.end(first)
        scene.poll_until(lambda: dialer.link is None, "the end to be noticed")
        assert not dialer.send(Scanned(99))
        first = scene.listen(cluster=cluster)
        scene.wait_for_link(dialer)
        scene.exchange(dialer, number)
    up = [event.up for event in scene.dialer_events if isinstance(event, LinkChanged)]
    assert up == [True, False] * 3 + [True]
    assert not scene.received(scene.listener_events, Scanned(99)), "what was lost stays lost"
    assert dialer.last_error is None


@pytest.mark.usefixtures("no_second_hello")
def test_unknown_link_triggers_new_hello(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = welcomed(scene, raw_listener, link=77)
    assert dialer.send(Scanned(1))
    scene.poll_until(lambda: raw_listener.count(Scanned) == 1)
    assert raw_listener.received[-1][0].link == 77
    for _ in range(3):  # one for each message in transit
        raw_listener.send(
            HandshakeRefused(
                "link", "The server has expired or is unknown to the server (any more)."
            )
        )
    scene.poll_until(lambda: raw_listener.count(Hello) >= 2, "a second hello")
    scene.poll()
    assert dialer.link is None
    assert dialer.last_error is None, "that is no reason to give up"
    raw_listener.send(Welcome(4, 0), link=78)
    scene.wait_for_link(dialer)
    assert [e.up for e in scene.dialer_events if isinstance(e, LinkChanged)] == [True, False, True]
    assert dialer.link == Link("client", 4)
    assert dialer.send(Scanned(2))
    scene.poll_until(lambda: raw_listener.count(Scanned) == 2)
    assert raw_listener.received[-1][0].link == 78


def test_lost_hello_is_repeated_until_answered(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = scene.dial()
    scene.poll_until(lambda: raw_listener.count(Hello) >= 1)
    hello_sent_at = dialer.wake_at
    assert hello_sent_at is not None
    scene.poll_until(lambda: raw_listener.count(Hello) >= 3, "hello, thrice")
    assert dialer.wake_at is not None
    assert dialer.wake_at - hello_sent_at >= 2 * HELLO_RETRY, "not sooner than announced"
    nonces = {value.nonce for _, value in raw_listener.received}
    assert len(nonces) == 1, "by which a listener knows them for one"
    raw_listener.send(Welcome(3, 0), link=77)
    scene.wait_for_link(dialer)
    assert dialer.wake_at is None
    raw_listener.send(Welcome(9, 0), link=99)  # the answer to the second hello, to be ignored
    raw_listener.send(Stop("x"), link=77)
    scene.poll_until(lambda: Received(dialer.peer, Stop("x")) in scene.dialer_events)
    assert dialer.link == Link("client", 3)


def test_repeated_hello_creates_one_link(scene: Endpoints) -> None:
    """The dialer repeats a hello that has arrived if the response to it was lost."""
    it, dialer = scene.listen(), scene.dial()
    sent: list[Hello] = []

    def send_twice(value: Any) -> bool:
        if isinstance(value, Hello):
            sent.append(value)
            Connection._send_message(dialer, value)
        return Connection._send_message(dialer, value)

    dialer._send_message = send_twice  # type: ignore[method-assign]
    scene.wait_for_link(dialer)
    scene.exchange(dialer, 1)
    assert len(sent) == 1
    assert it.links == [dialer.link]
    assert sum(isinstance(event, LinkChanged) for event in scene.listener_events) == 1
    assert sum(isinstance(event, LinkChanged) for event in scene.dialer_events) == 1


def test_frames_of_old_link_are_ignored(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = welcomed(scene, raw_listener, link=77)
    strays = ((5, 76), (6, 77), (0, 0), (5, 0))
    for cluster, link in strays:
        raw_listener.send(Stop("stray"), cluster=cluster, link=link)
    raw_listener.send(Stop("mine"), link=77)
    scene.poll_until(lambda: scene.received(scene.dialer_events, Stop("mine")))
    raw_listener.send(HandshakeRefused("link", ""))
    scene.poll_until(lambda: raw_listener.count(Hello) >= 2)
    raw_listener.send(Stop("of the old link"), link=77)
    raw_listener.send(Welcome(3, 0), link=78)
    raw_listener.send(Stop("of the old link"), link=77)
    raw_listener.send(Stop("of the new link"), link=78)
    scene.poll_until(lambda: scene.received(scene.dialer_events, Stop("of the new link")))
    taken = [event.message for event in scene.dialer_events if isinstance(event, Received)]
    assert taken == [Stop("mine"), Stop("of the new link")]
    assert dialer.link == Link("client", 3)


def test_handshake_messages_are_not_delivered(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = welcomed(scene, raw_listener, link=77)
    for word in (Welcome(9, 9), Challenge(bytes(16), bytes(32)), Resume(), Proof(b"")):
        raw_listener.send(word, link=77)
    raw_listener.send(Stop("x"), link=77)
    scene.poll_until(lambda: scene.received(scene.dialer_events, Stop("x")))
    assert scene.dialer_events == [
        LinkChanged(dialer.peer, True),
        Received(dialer.peer, Stop("x")),
    ]


def test_dialer_poll_respects_limit(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = welcomed(scene, raw_listener, link=77)
    for number in range(10):
        raw_listener.send(Stop(str(number)), link=77)
    taken: list[Event] = []

    def took() -> bool:
        some = dialer.poll(3)
        assert len(some) <= 3
        taken.extend(some)
        return len(taken) == 10

    eventually(took, description="all ten")
    assert taken == [Received(dialer.peer, Stop(str(n))) for n in range(10)]


# --- refusals ------------------------------------------------------------------------------------


def test_refused_role_is_reported_until_accepted(scene: Endpoints) -> None:
    first = scene.listen(cluster=5, roles=("worker",))
    dialer = scene.dial()
    scene.poll_until(lambda: dialer.last_error is not None, "a refusal")
    assert isinstance(dialer.last_error, RefusedError)
    assert scene.address in str(dialer.last_error)
    assert "Role 'client' with node -1 is not accepted here." in str(dialer.last_error)
    assert dialer.link is None
    assert dialer.wake_at is not None, "it retries: the listener may accept it later"
    assert first.counts["refused"] == 1
    scene.poll_until(lambda: first.counts["refused"] == 2, "the second hello")
    scene.end(first)
    scene.listen(cluster=5)
    scene.wait_for_link(dialer)
    assert dialer.last_error is None
    scene.exchange(dialer, 1)
    assert [e for e in scene.dialer_events if isinstance(e, LinkChanged)] == [
        LinkChanged(dialer.peer, True)
    ]


def test_cluster_mismatch_is_refused_by_both_sides(
    scene: Endpoints, raw_listener: RawListener
) -> None:
    dialer = scene.dial(cluster=6)
    scene.poll_until(lambda: raw_listener.count(Hello) >= 1)
    assert raw_listener.received[0][0].cluster == 6
    raw_listener.send(Welcome(1, 0), cluster=5, link=77)
    scene.poll_until(lambda: dialer.last_error is not None)
    assert "belongs to another job or cluster" in str(dialer.last_error)
    assert dialer.link is None
    raw_listener.send(HandshakeRefused("cluster", "This server belongs to another job."), link=0)
    scene.poll_until(lambda: "refused: This server" in str(dialer.last_error))
    raw_listener.send(Welcome(1, 0), cluster=6, link=78)
    scene.wait_for_link(dialer)
    assert dialer.last_error is None


def test_established_link_can_be_refused(scene: Endpoints, raw_listener: RawListener) -> None:
    dialer = welcomed(scene, raw_listener)
    raw_listener.send(HandshakeRefused("stale", "A later client 3 is here already."))
    scene.poll_until(lambda: dialer.last_error is not None)
    assert "refused: A later client 3 is here already." in str(dialer.last_error)
    assert scene.dialer_events[-1] == LinkChanged(dialer.peer, False)
    assert not dialer.send(Scanned(1))


def test_tcp_handshake_proves_token_of_both_sides(scene: Endpoints, token: str) -> None:
    it = scene.listen("tcp://127.0.0.1:*", token=token)
    dialer = scene.connect(it.address, token=token)
    scene.exchange(dialer, 1)
    assert dialer.last_error is None


def dial_with_other_token(scene: Endpoints, token: str) -> ReconnectingDialer:
    token_auth.make_token(f"{token}.other")
    it = scene.listen("tcp://127.0.0.1:*", token=token)
    return scene.dial(it.address, token=f"{token}.other")


def test_dialer_rejects_listener_without_token(scene: Endpoints, token: str) -> None:
    dialer = dial_with_other_token(scene, token)
    sent = recorded(dialer)
    scene.poll_until(lambda: len(sent) == 3, "three attempts")
    assert {type(value) for value in sent} == {Hello}, (
        "no proof is sent to a listener without the token"
    )
    assert dialer.link is None
    assert scene.listener_events == []


def test_failed_proof_is_reported_and_retried_after_delay(scene: Endpoints, token: str) -> None:
    dialer = dial_with_other_token(scene, token)
    sent = recorded(dialer)
    scene.poll_until(lambda: sent, "the first hello")
    began = monotonic_ns()
    scene.poll_until(lambda: len(sent) == 3, "three attempts")
    assert monotonic_ns() - began >= HELLO_RETRY, "it is busy with being refused"
    assert "has a different token" in str(dialer.last_error)


def test_foreign_protocol_is_reported_and_retried_after_delay(
    scene: Endpoints, raw_listener: RawListener
) -> None:
    """An engine of another version, for example, answers every hello in its own way."""
    dialer = scene.dial()
    hellos = 0

    def answered() -> bool:
        nonlocal hellos
        for _ in range(raw_listener.count(Hello) - hellos):
            raw_listener.send_bytes(b"HTTP/1.1 400 Bad Request")
            hellos += 1
        return hellos == 3

    scene.poll_until(lambda: answered() or hellos == 1)
    began = monotonic_ns()
    scene.poll_until(answered, "three attempts")
    assert monotonic_ns() - began >= HELLO_RETRY, "it is busy with being refused"
    scene.poll_until(lambda: "an invalid message" in str(dialer.last_error), "the reason")


def test_dialer_without_token_gets_refusal(
    scene: Endpoints, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dialer that responds to any challenge still cannot prove that it has the token."""
    dialer = dial_with_other_token(scene, token)
    believe = token_auth.proof_matches
    guesses: list[bytes] = []

    def gullible(given: bytes, expected: bytes) -> bool:
        guesses.append(given)
        return len(guesses) == 1 or believe(given, expected)

    monkeypatch.setattr("engine.wire.connection.token_auth.proof_matches", gullible)
    scene.poll_until(lambda: dialer.last_error is not None, "a refusal")
    assert "refused: The server has a different token." in str(dialer.last_error)
    assert scene.listener_events == []


@pytest.mark.parametrize("trusting", [Welcome(1, 0), Stop("x")])
def test_tcp_messages_before_proof_are_ignored(folder: Path, token: str, trusting: Any) -> None:
    scene = Endpoints(folder)
    raw_listener = RawListener("tcp://127.0.0.1:*")
    try:
        dialer = scene.dial(raw_listener.socket.getsockopt_string(zmq.LAST_ENDPOINT), token=token)
        scene.poll_until(lambda: raw_listener.count(Hello) >= 1)
        raw_listener.send(trusting, link=77)
        scene.poll_until(lambda: raw_listener.count(Hello) >= 2, "the second hello")
        assert dialer.link is None
        assert scene.dialer_events == []
    finally:
        scene.close()
        raw_listener.context.destroy()


@pytest.mark.parametrize(
    ("address", "error"),
    [("tcp://192.0.2.1:1", RefusedError), ("nowhere", RefusedError), ("ipc://", UsageError)],
)
def test_remote_address_without_keys_is_rejected(
    scene: Endpoints, address: str, error: type
) -> None:
    with pytest.raises(error):
        scene.dial(address)


# --- malformed messages --------------------------------------------------------------------------


def test_malformed_frames_from_listener_are_reported(
    scene: Endpoints, raw_listener: RawListener
) -> None:
    """After any invalid message the handshake is repeated, and may succeed."""
    dialer = welcomed(scene, raw_listener)
    rng = random.Random(4)
    good = encode_frame(Stop("x"), 5, 77)
    single: list[list[tuple[bytes, ...]]] = [
        [(b"",)],
        [(good, b"and more")],
        [(good[:-1],)],
        [(good[:4] + b"\x63" + good[5:],)],
        [(good[:28] + b"\xc1" * (len(good) - 28),)],
    ]
    noises = [*single, [(rng.randbytes(rng.randrange(60)),) for _ in range(200)]]
    for number, noise in enumerate(noises, 1):
        for frames in noise:
            raw_listener.send_bytes(*frames)
        scene.poll_until(lambda: dialer.link is None, f"{noise[0]!r} to be noticed")
        hellos = raw_listener.count(Hello)
        scene.poll_until(
            lambda n=hellos: raw_listener.count(Hello) > n, f"a new hello after {noise[0]!r}"
        )
        raw_listener.send(Welcome(3, 0), link=77 + number)
        scene.wait_for_link(dialer)
        assert dialer.last_error is None
    raw_listener.send(Stop("sense"), link=77 + len(noises))
    scene.poll_until(lambda: scene.received(scene.dialer_events, Stop("sense")))
    assert [e for e in scene.dialer_events if isinstance(e, Received)] == [
        Received(dialer.peer, Stop("sense"))
    ]


# --- many connections ----------------------------------------------------------------------------


def test_dialers_can_share_one_context(scene: Endpoints, folder: Path) -> None:
    for number in range(12):
        scene.listen(f"ipc://{folder}/{number}")
    peers = [scene.dial(f"ipc://{folder}/{number}") for number in range(12)]
    twice = [scene.dial(f"ipc://{folder}/{number}") for number in range(12)]
    scene.poll_until(lambda: all(dialer.link for dialer in scene.dialers))
    for number, dialer in enumerate((*peers, *twice)):
        assert dialer.send(Scanned(number))
    scene.poll_until(lambda: sum(isinstance(e, Received) for e in scene.listener_events) == 24)
    # Closing one does not affect the others.
    for dialer in twice:
        scene.dialers.remove(dialer)
        dialer.close()
    scene.poll_until(
        lambda: sum(len(it.links) for it in scene.listeners) == 12, "twelve to be gone"
    )
    for number, it in enumerate(scene.listeners):
        assert it.send(it.links[0], Stop(str(number)))
    sent = [Received(dialer.peer, Stop(str(n))) for n, dialer in enumerate(peers)]
    scene.poll_until(lambda: all(event in scene.dialer_events for event in sent))


@pytest.mark.parametrize("context", ["shared", "own"])
def test_close_releases_all_descriptors(scene: Endpoints, context: str) -> None:
    it = scene.listen()
    warm = scene.connect()
    before = descriptors()
    for _ in range(5):
        dialer = scene.connect(context=scene.context if context == "shared" else None)
        assert descriptors() > before
        scene.dialers.remove(dialer)
        dialer.close()
        dialer.close()
    scene.poll_until(lambda: it.links == [warm.link], "the listener to notice")
    scene.poll_until(lambda: descriptors() <= before, "the sockets to be closed")
    scene.exchange(warm, 1)


def test_pending_messages_are_sent_within_linger_time(scene: Endpoints) -> None:
    scene.listen()
    dialer = scene.connect()
    assert dialer.send(Scanned(5))
    scene.dialers.remove(dialer)
    dialer.close(linger_ms=10_000)
    scene.poll_until(lambda: scene.received(scene.listener_events, Scanned(5)))


# --- expired links -------------------------------------------------------------------------------


class Raw:
    """A client that sends the messages that a test wants."""

    def __init__(self, scene: Endpoints) -> None:
        self.scene, self.socket = scene, scene.context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.connect(scene.address)

    def exchange(self, value: Any, link: int = 0) -> tuple[int, Any]:
        """Return (link of the envelope, the answer)."""
        self.socket.send(encode_frame(value, 0, link))
        self.scene.poll_until(lambda: self.socket.poll(0), f"an answer to {value}")
        answer = envelope.unpack(self.socket.recv())
        return answer.link, codec.decode(answer.kind, answer.body)

    def leave(self) -> None:
        self.socket.close()


def hello(nonce: bytes, node: int = -1, incarnation: int = 0, role: str = "client") -> Hello:
    return Hello(role, node, incarnation, nonce * 16)


def sizes(it: Listener) -> list[int]:
    return [len(it._peers), len(it._number_of_node), len(it._number_of_nonce), len(it._down_since)]


def test_disconnected_link_expires_after_timeout(
    scene: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    it = scene.listen()
    stays = scene.connect(role="server", node=1)
    raw = Raw(scene)
    links = [raw.exchange(hello(bytes([n])))[0] for n in range(20)]
    assert sizes(it) == [21, 21, 21, 0]
    raw.leave()
    scene.poll_until(lambda: it.links == [stays.link], "all but one to be gone")
    assert sizes(it) == [21, 21, 21, 20], "but not forgotten: they may come back"
    monkeypatch.setattr(listener, "LINK_TIMEOUT", 0.0)
    scene.poll_until(lambda: sizes(it) == [1, 1, 1, 0], "twenty to be forgotten")
    changes = [(e.link.node, e.up) for e in scene.listener_events if isinstance(e, LinkChanged)][1:]
    nodes = [ASSIGNED_NODE_FIRST + n for n in range(20)]
    assert changes[:20] == [(n, True) for n in nodes]
    assert sorted(changes[20:]) == [(n, False) for n in nodes], "and no other events"
    assert not it.send(Link("client", nodes[0]), Stop(""))
    scene.exchange(stays, 1)
    # One of them sends a message: it is refused, and repeats the handshake.
    again = Raw(scene)
    _, refused = again.exchange(Join(1), links[3])
    assert isinstance(refused, HandshakeRefused)
    assert refused.why == "link"
    link, welcome = again.exchange(hello(bytes([3])))
    assert link not in (0, *links)
    assert welcome == Welcome(nodes[-1] + 1, 0), "it is a stranger now"
    again.leave()


def test_link_reconnected_in_time_is_kept(
    scene: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [1000.0]
    monkeypatch.setattr(listener, "monotonic", lambda: now[0])
    it = scene.listen()
    raw = Raw(scene)
    link, _ = raw.exchange(hello(b"a", node=1))
    raw.leave()
    scene.poll_until(lambda: not it.links)
    now[0] += listener.LINK_TIMEOUT - 1
    # By a message over another connection…
    raw = Raw(scene)
    raw.socket.send(encode_frame(Resume(), 0, link))
    scene.poll_until(lambda: it.links)
    now[0] += 5
    scene.poll()
    assert sizes(it) == [1, 1, 1, 0]
    raw.leave()
    scene.poll_until(lambda: not it.links)
    now[0] += listener.LINK_TIMEOUT - 1
    # … or by the same hello again.
    raw = Raw(scene)
    again, _ = raw.exchange(hello(b"a", node=1))
    assert again == link
    assert it.links == [Link("client", 1)]
    now[0] += 5
    scene.poll()
    assert sizes(it) == [1, 1, 1, 0]
    raw.leave()
    scene.poll_until(lambda: not it.links)
    now[0] += listener.LINK_TIMEOUT
    scene.poll()
    assert sizes(it) == [0, 0, 0, 0]
    assert [e.up for e in scene.listener_events if isinstance(e, LinkChanged)] == [True, False] * 3


def test_oldest_disconnected_link_expires_first(
    scene: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [1000.0]
    monkeypatch.setattr(listener, "monotonic", lambda: now[0])
    it = scene.listen()
    raws = [Raw(scene) for _ in range(3)]
    for node, raw in enumerate(raws):
        raw.exchange(hello(bytes([node]), node=node))
    for gone in (1, 0, 2):
        raws[gone].leave()
        scene.poll_until(
            lambda g=gone: LinkChanged(Link("client", g), False) in scene.listener_events
        )
        now[0] += 10
    left = []
    for _ in range(4):
        left.append(sorted(p.link.node for p in it._peers.values()))
        now[0] = max(it._down_since.values(), default=0) and min(it._down_since.values())
        now[0] += listener.LINK_TIMEOUT
        scene.poll()
    assert left == [[0, 1, 2], [0, 2], [2], []]


def test_expired_link_with_open_connection_sends_new_hello(
    scene: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listener expired the link by mistake; the client notices with its next message."""
    it = scene.listen()
    dialer = scene.connect()
    (number,) = it._peers
    it._mark_down(number)
    monkeypatch.setattr(listener, "LINK_TIMEOUT", 0.0)
    scene.poll_until(lambda: sizes(it) == [0, 0, 0, 0])
    assert dialer.link is not None
    dialer.send(Scanned(1))
    scene.poll_until(lambda: dialer.link is None, "the refusal")
    scene.wait_for_link(dialer)
    assert dialer.last_error is None
    scene.exchange(dialer, 2)
    assert [e.up for e in scene.dialer_events if isinstance(e, LinkChanged)] == [True, False, True]
    assert not scene.received(scene.listener_events, Scanned(1))


def test_later_incarnation_removes_all_state_of_earlier(scene: Endpoints) -> None:
    it = scene.listen()
    raw = Raw(scene)
    first, _ = raw.exchange(hello(b"a", node=1, incarnation=5))
    _, stale = raw.exchange(hello(b"b", node=1, incarnation=4))
    assert stale.why == "stale"
    other_role, _ = raw.exchange(hello(b"a", node=1, incarnation=1, role="server"))
    later, _ = raw.exchange(hello(b"c", node=1, incarnation=6))
    assert len({first, other_role, later}) == 3
    assert sizes(it) == [2, 2, 2, 0]
    # A late copy of the first hello, of an earlier incarnation.
    _, stale = raw.exchange(hello(b"a", node=1, incarnation=5))
    assert stale.why == "stale"
    assert it.links == [Link("server", 1, 1), Link("client", 1, 6)]
    assert not it.send(Link("client", 1, 5), Stop(""))
    assert it.send(Link("client", 1, 6), Stop(""))
    raw.leave()


def test_hello_lookup_does_not_scan_all_links(scene: Endpoints) -> None:
    """The cost of a hello does not grow with the number of clients."""

    class Counted(dict):  # type: ignore[type-arg]
        walks = 0

        def items(self) -> Any:
            Counted.walks += 1
            return super().items()

        def values(self) -> Any:
            Counted.walks += 1
            return super().values()

        def __iter__(self) -> Any:
            Counted.walks += 1
            return super().__iter__()

    it = scene.listen()
    it._peers = Counted()
    raw = Raw(scene)
    for number in range(12):
        raw.exchange(hello(bytes([number])))
        raw.exchange(hello(bytes([number])))
    assert len(it._peers) == 12
    assert Counted.walks == 0
    raw.leave()


def test_dialer_learns_that_link_expired(scene: Endpoints) -> None:
    """A `Connection` other than `ReconnectingDialer` raises an error that says to connect again."""
    from engine.wire.connection import _refusal_error

    error = _refusal_error(
        HandshakeRefused("link", "The server has expired or is unknown to the server."), "ipc:///s"
    )
    assert isinstance(error, ConnectionFailed)
    assert isinstance(_refusal_error(HandshakeRefused("role", "No."), "ipc:///s"), RefusedError)
