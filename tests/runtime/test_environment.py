"""Environment without a disk: clock, listeners and connections to peers."""

from __future__ import annotations

import os
import select
from collections.abc import Callable, Iterator
from time import monotonic_ns
from typing import Any

import pytest
import zmq
from support import eventually

from engine.errors import RefusedError, UsageError
from engine.mapreduce.messages import Scanned, Stop
from engine.runtime import environment as module
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, Event, Job, Link, LinkChanged, Received, Send, Write, peer
from engine.wire.endpoint import Listener

LIMITS = (100, 1 << 20)
LONG = 3_600_000
"""Milliseconds that no test waits: a wait of this length is woken up, or hangs."""


class Endpoints:
    """Environments of one test, polled together until a condition holds."""

    def __init__(self) -> None:
        self.environments: list[SocketEnvironment] = []
        self.events: dict[SocketEnvironment, list[Event]] = {}

    def listen(self, address: str = "ipc://*", **options: Any) -> Listener:
        return Listener(address, **({"roles": ("client", "server")} | options))

    def environment(self, listener: Listener | None = None, **options: Any) -> SocketEnvironment:
        made = SocketEnvironment(*([] if listener is None else [listener]), **options)
        self.environments.append(made)
        self.events[made] = []
        return made

    def server(self, address: str = "ipc://*", **options: Any) -> SocketEnvironment:
        token = options.get("token")
        return self.environment(self.listen(address, **options), role="server", token=token)

    def poll(self) -> None:
        for environment in self.environments:
            self.events[environment] += environment.poll(*LIMITS)

    def poll_until(self, true: Callable[[], Any], what: str = "") -> None:
        eventually(lambda: self.poll() or true(), description=what)

    def received(self, environment: SocketEnvironment) -> list[Any]:
        return [e.message for e in self.events[environment] if isinstance(e, Received)]

    def links(self, environment: SocketEnvironment) -> list[tuple[str, bool]]:
        linked = [e for e in self.events[environment] if isinstance(e, LinkChanged)]
        return [(e.link.principal or e.link.role, e.up) for e in linked]

    def meet(self, environment: SocketEnvironment, address: str) -> None:
        """Send messages to a peer until it is linked."""
        environment.send([Send(peer(address), Scanned(0))])
        self.poll_until(
            lambda: LinkChanged(peer(address), True) in self.events[environment], address
        )

    def close(self, environment: SocketEnvironment) -> None:
        self.environments.remove(environment)
        environment.close()


def address_of(environment: SocketEnvironment) -> str:
    return environment.listeners[0].address


@pytest.fixture
def scene() -> Iterator[Endpoints]:
    made = Endpoints()
    yield made
    for environment in list(made.environments):
        made.close(environment)


# --- peers and clients ---------------------------------------------------------------------------


def test_peer_is_dialed_on_first_send(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    address = address_of(server)
    assert client.poll(*LIMITS) == []
    client.send([Send(peer(address), Scanned(1))])  # lost: there is no link yet
    scene.poll_until(lambda: scene.events[client])
    assert scene.events[client] == [LinkChanged(peer(address), True)]
    client.send([Send(peer(address), Scanned(2)), Send(peer(address), Scanned(3))])
    scene.poll_until(lambda: len(scene.received(server)) == 2)
    assert scene.received(server) == [Scanned(2), Scanned(3)]
    link = next(e.link for e in scene.events[server] if isinstance(e, Received))
    assert link.role == "client"
    server.send([Send(link, Stop("a")), Send(link, Stop("b"))])
    scene.poll_until(lambda: len(scene.received(client)) == 2)
    assert scene.events[client][1:] == [
        Received(peer(address), Stop("a")),
        Received(peer(address), Stop("b")),
    ]


def test_two_servers_can_dial_each_other(scene: Endpoints) -> None:
    one, other = scene.server(), scene.server()
    scene.meet(one, address_of(other))
    scene.meet(other, address_of(one))
    one.send([Send(peer(address_of(other)), Scanned(1))])
    other.send([Send(peer(address_of(one)), Scanned(2))])
    scene.poll_until(lambda: scene.received(one) and scene.received(other))
    assert (scene.received(one), scene.received(other)) == ([Scanned(2)], [Scanned(1)])
    # Each identifies the other by its handshake, not by an address.
    assert ("server", True) in scene.links(one)
    assert ("server", True) in scene.links(other)


def test_role_and_incarnation_reach_listener(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment(role="server", incarnation=9)
    scene.meet(client, address_of(server))
    scene.poll_until(lambda: scene.events[server])
    link = scene.events[server][0].link  # type: ignore[union-attr]
    assert (link.role, link.incarnation) == ("server", 9)


def test_message_to_closed_link_is_lost(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    scene.meet(client, address_of(server))
    scene.poll_until(lambda: scene.events[server])
    scene.close(client)
    scene.poll_until(lambda: ("client", False) in scene.links(server))
    server.send([Send(scene.events[server][0].link, Stop(""))])  # type: ignore[union-attr]
    server.send([Send(Link("client", 999), Stop(""))])
    assert server.listeners[0].counts["lost"] == 2


def test_send_to_client_without_listener_fails(scene: Endpoints) -> None:
    with pytest.raises(KeyError, match="client"):
        scene.environment().send([Send(Link("client", 1), Stop(""))])


def test_peer_can_be_reached_via_other_address(scene: Endpoints) -> None:
    """Events name the peer by its own address, not by the one that was connected."""
    server = scene.server()
    client = scene.environment(via={"ipc:///its/name": address_of(server)})
    scene.meet(client, "ipc:///its/name")
    client.send([Send(peer("ipc:///its/name"), Scanned(1))])
    scene.poll_until(lambda: scene.received(server))
    assert scene.links(client) == [("ipc:///its/name", True)]
    assert client.connection_errors == {}


def test_restarted_peer_is_reconnected(
    scene: Endpoints, tmp_path_factory: pytest.TempPathFactory
) -> None:
    address = f"ipc://{tmp_path_factory.mktemp('w')}/s"
    server, client = scene.server(address), scene.environment()
    scene.meet(client, address)
    scene.close(server)
    scene.poll_until(lambda: scene.links(client)[-1] == (address, False))
    again = scene.server(address)
    scene.poll_until(lambda: scene.links(client)[-1] == (address, True), "the link to come back")
    client.send([Send(peer(address), Scanned(7))])
    scene.poll_until(lambda: scene.received(again) == [Scanned(7)])


def test_peers_connect_over_tcp_with_token(scene: Endpoints, token: str) -> None:
    server, client = scene.server("tcp://127.0.0.1:*", token=token), scene.environment(token=token)
    scene.meet(client, address_of(server))
    assert client.connection_errors == {}


# --- refusals ------------------------------------------------------------------------------------


def test_connection_error_is_kept_by_address_until_connected(scene: Endpoints) -> None:
    listener = scene.listen(cluster=5, roles=("worker",))
    address = listener.address
    scene.environment(listener)
    other, client = scene.server(), scene.environment()
    scene.meet(client, address_of(other))
    client.send([Send(peer(address), Scanned(1))])
    scene.poll_until(lambda: client.connection_errors)
    assert list(client.connection_errors) == [address]
    assert isinstance(client.connection_errors[address], RefusedError)
    listener.roles = frozenset(("client",))
    scene.poll_until(lambda: (address, True) in scene.links(client))
    assert client.connection_errors == {}


IMPOSSIBLE = [
    ("", RefusedError),
    ("nonsense", RefusedError),
    ("tcp://192.0.2.1:80", RefusedError),
    ("tcp://127.0.0.1:" + "80", RefusedError),
    ("ipc://", UsageError),
    ("ipc://" + "x" * 200, UsageError),
    ("ipc:///\ud800", RefusedError),
]


def test_invalid_peer_addresses_are_recorded_as_errors(scene: Endpoints) -> None:
    """An invalid address is recorded as a connection error and does not affect other peers."""
    server, client = scene.server(), scene.environment()
    scene.meet(client, address_of(server))
    sends = [Send(peer(address), Stop("?")) for address, _ in IMPOSSIBLE]
    client.send([*sends, Send(peer(address_of(server)), Scanned(1)), *sends])
    scene.poll_until(lambda: scene.received(server) == [Scanned(1)])
    assert {a: type(error) for a, error in client.connection_errors.items()} == dict(IMPOSSIBLE)
    assert [a for a, _ in scene.links(client)] == [address_of(server)]


@pytest.mark.parametrize("address", ["ipc://@", "ipc://\0"])
def test_address_rejected_by_zeromq_is_recorded_as_error(scene: Endpoints, address: str) -> None:
    client = scene.environment()
    client.send([Send(peer(address), Stop("?"))])
    assert isinstance(client.connection_errors[address], UsageError | RefusedError)


def test_unreachable_peer_does_not_affect_others(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    client.send([Send(peer(f"ipc:///nowhere/{n}"), Stop("?")) for n in range(20)])
    scene.meet(client, address_of(server))
    assert client.connection_errors == {}


# --- idle peers ----------------------------------------------------------------------------------


def test_idle_peer_is_disconnected(scene: Endpoints, monkeypatch: pytest.MonkeyPatch) -> None:
    idle, busy, client = scene.server(), scene.server(), scene.environment()
    scene.meet(client, address_of(busy))
    before = len(os.listdir("/dev/fd"))
    scene.meet(client, address_of(idle))
    client.send([Send(peer("nonsense"), Stop("?"))])
    now = monotonic_ns() + module.IDLE_TIMEOUT - SECOND
    monkeypatch.setattr(module, "monotonic_ns", lambda: now)
    client.send([Send(peer(address_of(busy)), Scanned(1))])
    client.wait(client.now())
    assert "nonsense" in client.connection_errors, "not long enough yet"
    now += 2 * SECOND
    client.wait(client.now())
    scene.poll_until(lambda: scene.links(idle) == [("client", True), ("client", False)], "the end")
    assert client.connection_errors == {}
    assert scene.links(client)[-1] == (address_of(idle), False), "its own disconnect is reported"
    assert scene.links(busy) == [("client", True)]
    assert len(client._poller) == 2, "it polls what it has let go"
    scene.poll_until(lambda: len(os.listdir("/dev/fd")) <= before, "its sockets to be closed")
    # The next message connects again, and waiting still works for the other peers.
    scene.events[client].clear()
    scene.meet(client, address_of(idle))
    client.send([Send(peer(address_of(idle)), Scanned(5))])
    scene.poll_until(lambda: Scanned(5) in scene.received(idle))
    client.wait(client.now())


@pytest.mark.parametrize("method", ["wait", "has_events"])
def test_events_are_received_after_long_pause(scene: Endpoints, method: str) -> None:
    """If a server restarted while the client was idle, the client learns that before it sends
    anything: the new server would refuse messages on the old link."""
    server, client = scene.server(), scene.environment()
    address = address_of(server)
    scene.meet(client, address)
    (news,) = [
        one for one in client._peers[peer(address)].pollables() if one.socket.type == zmq.PAIR
    ]

    def nothing_is_new() -> bool:
        client.wait(client.now()) if method == "wait" else client.has_events()
        return client._ready is None

    scene.poll_until(nothing_is_new)  # based on the last poll
    scene.close(server)
    before = news.socket.getsockopt(zmq.FD)
    eventually(lambda: select.select([before], [], [], 0)[0], description="the news to be there")
    scene.events[client].clear()
    scene.events[client] += client.poll(*LIMITS)
    assert scene.links(client) == [(address, False)]


# --- waiting -------------------------------------------------------------------------------------


@pytest.fixture
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the upper bound of a wait, which would hide a missing wake-up."""
    monkeypatch.setattr(module, "WAIT_MS_MAX", LONG)


@pytest.mark.usefixtures("long_waits")
def test_wait_ends_when_message_arrives(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    scene.meet(client, address_of(server))
    scene.poll_until(lambda: scene.events[server])
    link = scene.events[server][0].link  # type: ignore[union-attr]
    for number in range(3):
        client.send([Send(peer(address_of(server)), Scanned(number + 1))])
        while Scanned(number + 1) not in scene.received(server):  # monitors may wake it, too
            server.wait(None)
            scene.events[server] += server.poll(*LIMITS)
        server.send([Send(link, Stop(str(number)))])
        while Stop(str(number)) not in scene.received(client):
            client.wait(None)
            scene.events[client] += client.poll(*LIMITS)
    assert scene.received(client) == [Stop("0"), Stop("1"), Stop("2")]


@pytest.mark.usefixtures("long_waits")
def test_wait_ends_when_client_connects(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    client.send([Send(peer(address_of(server)), Scanned(1))])
    while not scene.events[client]:
        client.wait(None)
        scene.events[client] += client.poll(*LIMITS)
        server.wait(server.now() + SECOND // 100)
        scene.events[server] += server.poll(*LIMITS)
    assert scene.events[client] == [LinkChanged(peer(address_of(server)), True)]


@pytest.mark.usefixtures("long_waits")
def test_wait_ends_at_deadline(scene: Endpoints) -> None:
    environment = scene.server()
    for nanos in (30_000_000, 1_500_000, 1):
        until = environment.now() + nanos
        environment.wait(until)
        assert environment.now() >= until, "too early: it would turn again and again"
    environment.wait(environment.now())
    environment.wait(0)  # a time that is past


@pytest.mark.usefixtures("long_waits")
def test_wait_ends_for_hello_retry(scene: Endpoints) -> None:
    """No input arrives: the connection itself reports when it must repeat the hello."""
    listener = scene.listen()
    scene.environment(listener)
    client = scene.environment()
    client.send([Send(peer(listener.address), Scanned(1))])
    while client._peers[peer(listener.address)].wake_at is None:  # connected, and the hello is sent
        client.wait(client.now() + SECOND // 100)
        client.poll(*LIMITS)
    said_at = client._peers[peer(listener.address)]._hello_sent_at
    while client._peers[peer(listener.address)]._hello_sent_at == said_at:
        client.wait(None)
        client.poll(*LIMITS)
    scene.poll_until(lambda: scene.events[client])


def test_wait_is_limited(scene: Endpoints) -> None:
    """Without a limit a termination signal would go unnoticed."""
    environment = scene.server()
    for until in (None, environment.now() + 3600 * SECOND):
        environment.wait(until)
    assert module.WAIT_MS_MAX <= 500


# --- other ---------------------------------------------------------------------------------------


def test_write_and_jobs_are_rejected(scene: Endpoints) -> None:
    environment = scene.environment()
    with pytest.raises(AssertionError, match="has no log"):
        environment.write([Write("x")])
    with pytest.raises(AssertionError, match="runs no jobs"):
        environment.start(Job(1, "x"))
    environment.crash_point("drained")
    before = environment.now()
    assert before <= monotonic_ns() <= environment.now() + 1


def test_poll_respects_limit(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    scene.meet(client, address_of(server))
    scene.poll_until(lambda: scene.events[server])
    client.send([Send(peer(address_of(server)), Scanned(n)) for n in range(1, 50)])
    taken: list[Event] = []

    def all_taken() -> bool:
        some = server.poll(7, 1 << 20)
        assert len(some) <= 7
        taken.extend(some)
        return len(taken) == 49

    eventually(all_taken)
    assert [e.message for e in taken] == [Scanned(n) for n in range(1, 50)]  # type: ignore[union-attr]


def test_close_releases_all_descriptors() -> None:
    # Descriptors opened by the first use of a context are not counted.
    for count in range(2):
        before = len(os.listdir("/dev/fd"))
        scene = Endpoints()
        servers = [scene.server() for _ in range(3)]
        client = scene.environment()
        for server in servers:
            scene.meet(client, address_of(server))
        client.send([Send(peer("ipc:///nowhere"), Stop("?")), Send(peer("x"), Stop("?"))])
        scene.poll()
        paths = [address_of(server).removeprefix("ipc://") for server in servers]
        for environment in list(scene.environments):
            scene.close(environment)
        assert not any(os.path.exists(os.path.dirname(path)) for path in paths)
        if count:
            eventually(lambda n=before: len(os.listdir("/dev/fd")) <= n, description="descriptors")


def test_pending_messages_are_sent_within_linger_time(scene: Endpoints) -> None:
    server, client = scene.server(), scene.environment()
    scene.meet(client, address_of(server))
    client.send([Send(peer(address_of(server)), Scanned(8))])
    scene.environments.remove(client)
    client.close(linger_ms=10_000)
    scene.poll_until(lambda: scene.received(server) == [Scanned(8)])
