"""Listeners and clients with CURVE keys: accepted, refused and revoked connections."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import zmq
from curve_keys import LOOPBACK, KeyFolders, ListenerThread, RawDealer, curve_options, poll_until
from support import WATCHDOG, ci_or_full, eventually

from engine.errors import ConnectionFailed, EngineError, RefusedError, UsageError
from engine.mapreduce.messages import Scanned, Stop
from engine.raft.messages import TimeoutNow
from engine.wire import codec, curve_server, envelope, handshake, keyring
from engine.wire.curve_server import CurveServer
from engine.wire.endpoint import Dialer, Listener, ReconnectingDialer
from engine.wire.frames import encode_frame
from engine.wire.handshake import HandshakeRefused, Hello, Resume

Serve = Callable[..., ListenerThread]
SILENCE_SECONDS = 0.3
"""Wait for a handshake that must not succeed."""


def all_keyrings(folder: Path) -> KeyFolders:
    """Create the keys of server n1, and of n2, a client, a worker and an operator, which know each
    other."""
    found = KeyFolders(folder)
    found.create("n1", "n2", "client", "worker", "admin", "stranger", "revoked")
    found.allow(
        "n1", n1="replica", n2="replica", client="client", worker="worker", admin="admin",
        revoked="revoked",
    )  # fmt: skip
    for name in ("n2", "client", "admin", "stranger", "revoked"):
        found.allow(name, n1="replica")
    found.allow("worker", n1="coordinator")
    return found


@pytest.fixture
def people(tmp_path: Path) -> KeyFolders:
    return all_keyrings(tmp_path)


def served(people: KeyFolders) -> Iterator[Serve]:
    """Return a function that starts n1 any number of times."""
    services: list[ListenerThread] = []

    def start(**options: Any) -> ListenerThread:
        services.append(ListenerThread(people.path("n1"), **options))
        return services[-1]

    try:
        yield start
    finally:
        for service in services:
            service.close()


@pytest.fixture
def serve(people: KeyFolders) -> Iterator[Serve]:
    yield from served(people)


def exchange(dialer: Dialer, number: int) -> Any:
    dialer.send(Scanned(number))
    return dialer.receive(WATCHDOG)


def assert_working(
    people: KeyFolders, service: ListenerThread, role: str = "client", name: str = "client"
) -> None:
    """Check that the server answers allowed clients."""
    with Dialer(service.address, role=role, token=people.path(name)) as dialer:
        dialer.connect(WATCHDOG)
        assert exchange(dialer, 5) == Stop("5")


# --- accepted and refused keys -------------------------------------------------------------------


def test_allowed_peer_is_identified_by_key_name(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client", "replica"))
    with Dialer(service.address, role="client", token=people.path("client")) as dialer:
        dialer.connect(WATCHDOG)
        assert exchange(dialer, 7) == Stop("7")
        assert service.links() == [("client", "client", True)]
    assert_working(people, service, "client", "admin")
    assert ("client", "admin", True) in service.links()
    assert_working(people, service, "replica", "n2")
    assert service.counts["refused"] == service.counts["malformed"] == 0


STRANGERS = {
    "without a key": (lambda p: {}, "unproven"),
    "with a password": (
        lambda p: {"PLAIN_USERNAME": b"n2", "PLAIN_PASSWORD": b"n2"},
        "unproven",
    ),
    "with another server's key": (
        lambda p: curve_options(p.ring("n2"), p.public["stranger"]),
        "unproven",
    ),
    "with an unknown key": (
        lambda p: curve_options(p.ring("stranger"), p.public["n1"]),
        "stranger",
    ),
    "with a revoked key": (lambda p: curve_options(p.ring("revoked"), p.public["n1"]), "revoked"),
    "with a client's key": (lambda p: curve_options(p.ring("client"), p.public["n1"]), "elsewhere"),
    "with a worker's key": (lambda p: curve_options(p.ring("worker"), p.public["n1"]), "elsewhere"),
    "with an operator's key": (
        lambda p: curve_options(p.ring("admin"), p.public["n1"]),
        "elsewhere",
    ),
}


@pytest.mark.parametrize("who", STRANGERS)
def test_unknown_keys_are_rejected_and_counted(people: KeyFolders, serve: Serve, who: str) -> None:
    """Their messages are not decoded."""
    options, reason = STRANGERS[who]
    service = serve(roles=("replica",))
    with RawDealer(service.address, **options(people)) as raw:
        for frame in (encode_frame(Hello("replica", -1, 0, bytes(16)), 0, 0), b"nonsense"):
            with suppress(zmq.Again):  # the connection may be closed already
                raw.socket.send(frame, zmq.NOBLOCK)
        assert raw.is_accepted() is False
        eventually(lambda: service.counts.get(f"refused_{reason}"))
    assert_working(people, service, "replica", "n2")
    assert service.counts["malformed"] == 0
    assert service.counts["received"] == 1
    assert service.links()[0] == ("replica", "n2", True)


@pytest.mark.parametrize("who", ["stranger", "revoked", "client"])
def test_rejected_client_gets_error(people: KeyFolders, serve: Serve, who: str) -> None:
    service = serve(roles=("replica",))
    with (
        Dialer(service.address, role="replica", token=people.path(who)) as dialer,
        pytest.raises(RefusedError, match=f"does not allow our key {who} as replica"),
    ):
        dialer.connect(WATCHDOG)


def test_role_is_taken_from_key_not_from_hello(people: KeyFolders, serve: Serve) -> None:
    """A worker's key cannot write to the store, at a listener that accepts workers."""
    service = serve(roles=("client", "worker", "admin"))
    for claimed in ("client", "admin"):
        # A client can send any role; the listener checks it.
        people.allow("worker", n1="replica")
        with (
            Dialer(service.address, role=claimed, token=people.path("worker")) as dialer,
            pytest.raises(RefusedError, match=f"key worker is not allowed to connect as {claimed}"),
        ):
            dialer.connect(WATCHDOG)
    assert service.counts["refused_claim"] == 2
    assert service.links() == []
    assert_working(people, service)


def test_member_cannot_spoof_sender(people: KeyFolders, serve: Serve) -> None:
    people.allow("n1", n2="replica member=2")
    service = serve(roles=("replica",))
    with Dialer(service.address, role="replica", token=people.path("n2")) as dialer:
        dialer.connect(WATCHDOG)
        dialer.send(TimeoutNow(7, 2, 1))
        eventually(service.messages)
        dialer.send(TimeoutNow(8, 3, 1))
        with pytest.raises(RefusedError, match="belongs to another member"):
            dialer.receive(WATCHDOG)
    assert service.counts["refused_sender"] == 1
    assert service.messages() == [TimeoutNow(7, 2, 1)]
    assert_working(people, service, "replica", "n2")


def test_link_is_bound_to_its_key(people: KeyFolders, serve: Serve) -> None:
    """Other keys can use neither its number nor its hello."""
    people.create("other")
    people.allow("n1", other="client")
    service = serve()
    with Dialer(service.address, role="worker", node=3, token=people.path("worker")) as dialer:
        people.allow("n1", other="worker")
        dialer.connect(WATCHDOG)
        number, hello = dialer._link_number, dialer._hello
        with RawDealer(
            service.address, **curve_options(people.ring("other"), people.public["n1"])
        ) as raw:
            for frame, why in (
                (encode_frame(Scanned(9), dialer.cluster, number), "key"),
                (encode_frame(Resume(), dialer.cluster, number), "key"),
                (encode_frame(hello, 0, 0), "key"),
                (encode_frame(Hello("worker", 3, 99, bytes(16)), 0, 0), "stale"),
            ):
                raw.socket.send(frame)
                answer = envelope.unpack(raw.socket.recv())
                refusal = codec.decode(answer.kind, answer.body)
                assert isinstance(refusal, HandshakeRefused)
                assert refusal.why == why
        assert exchange(dialer, 1) == Stop("1")
    assert service.messages() == [Scanned(1)]
    assert service.counts["refused_key"] == 3


# --- changes at run time -------------------------------------------------------------------------


def test_revoked_key_is_disconnected_at_once(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client", "replica"))
    with (
        Dialer(service.address, role="client", token=people.path("client")) as dialer,
        Dialer(service.address, role="replica", token=people.path("n2")) as other,
    ):
        dialer.connect(WATCHDOG)
        other.connect(WATCHDOG)
        assert exchange(dialer, 1) == Stop("1")
        people.allow("n1", client="revoked")
        eventually(lambda: ("client", "client", False) in service.links())
        assert service.counts["dismissed"] == 1
        with pytest.raises(RefusedError, match="does not allow our key client"):
            dialer.receive(WATCHDOG)
        assert exchange(other, 2) == Stop("2")
    assert [m for m in service.messages() if m == Scanned(1)] == [Scanned(1)]
    with RawDealer(
        service.address, **curve_options(people.ring("client"), people.public["n1"])
    ) as raw:
        assert raw.is_accepted() is False


def test_revoked_key_without_a_link_is_disconnected(people: KeyFolders, serve: Serve) -> None:
    """Revocation also closes connections that have sent no hello, or whose hello was refused."""
    service = serve(roles=("client", "replica"))
    options = curve_options(people.ring("client"), people.public["n1"])
    with (
        RawDealer(service.address, **options) as silent,
        RawDealer(service.address, **options) as refused,
        Dialer(service.address, role="replica", token=people.path("n2")) as other,
    ):
        link = other.connect(WATCHDOG)
        assert silent.is_accepted()
        assert refused.is_accepted()
        refused.socket.send(encode_frame(Hello("replica", 1, 0, bytes(16)), 0, 0))
        refused.socket.recv()
        people.allow("n1", client="revoked")
        # Each was disconnected, and has tried again.
        assert (silent.is_accepted(), refused.is_accepted()) == (False, False)
        assert exchange(other, 1) == Stop("1")
        assert other.link == link
    assert len([up for _, _, up in service.links() if up]) == 1


def test_changed_role_ends_links_of_old_role(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client", "worker"))
    with Dialer(service.address, role="client", token=people.path("client")) as dialer:
        dialer.connect(WATCHDOG)
        people.allow("n1", client="worker")
        eventually(lambda: ("client", "client", False) in service.links())
        with pytest.raises(EngineError, match="has expired or is unknown to the server"):
            dialer.receive(WATCHDOG)
    with (
        Dialer(service.address, role="client", token=people.path("client")) as dialer,
        pytest.raises(RefusedError, match="not allowed to connect as client"),
    ):
        dialer.connect(WATCHDOG)


def test_messages_of_revoked_connection_are_dropped(people: KeyFolders, serve: Serve) -> None:
    """They are dropped even if the connection could not be closed."""
    service = serve()
    guard = service.listener._curve
    assert guard is not None
    guard.close_connection = lambda way: None  # type: ignore[method-assign]
    with Dialer(service.address, role="worker", token=people.path("worker")) as dialer:
        dialer.connect(WATCHDOG)
        people.allow("n1", worker="revoked")
        eventually(lambda: ("worker", "worker", False) in service.links())
        dialer.send(Scanned(1))
        with pytest.raises(EngineError, match="has expired or is unknown to the server"):
            dialer.receive(WATCHDOG)
    assert service.messages() == []


def test_client_connects_after_key_is_allowed(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    with closing(
        ReconnectingDialer(service.address, role="client", token=people.path("stranger"))
    ) as outgoing:
        poll_until(outgoing, lambda: outgoing.last_error)
        assert "does not allow our key stranger" in str(outgoing.last_error)
        people.allow("n1", stranger="client")
        poll_until(outgoing, lambda: outgoing.link)
        assert outgoing.last_error is None


@pytest.mark.parametrize("how", ["nonsense\n", None])
def test_malformed_allowed_file_rejects_new_connections(
    people: KeyFolders, serve: Serve, how: str | None
) -> None:
    service = serve(roles=("client",))
    path = Path(people.path("n1")) / "allowed"
    with Dialer(service.address, role="client", token=people.path("client")) as dialer:
        dialer.connect(WATCHDOG)
        good = path.read_text()
        if how is None:
            path.unlink()
        else:
            people.write("n1", how)
        with RawDealer(
            service.address, **curve_options(people.ring("client"), people.public["n1"])
        ) as raw:
            assert raw.is_accepted() is False
        assert service.counts["refused_list"] == 1
        assert exchange(dialer, 1) == Stop("1")
        people.write("n1", good)
        assert_working(people, service)


# --- authentication handler ----------------------------------------------------------------------


def test_connections_wait_while_authentication_is_not_polled(people: KeyFolders) -> None:
    """The event loop itself authenticates: there is no separate thread that could have died."""
    way = curve_options(people.ring("n2"), people.public["n1"])
    door = Listener(LOOPBACK, token=people.path("n1"), roles=("replica",))
    with door, RawDealer(door.address, **way) as raw:
        assert raw.is_accepted(SILENCE_SECONDS) is None

        def admitted() -> bool | None:
            door.poll(10, 1000)
            return raw.is_accepted(0.01)

        assert eventually(admitted)


def test_closed_authentication_handler_rejects_all_connections(people: KeyFolders) -> None:
    with Listener(LOOPBACK, token=people.path("n1"), roles=("replica",)) as door:
        guard = door._curve
        assert guard is not None
        guard.zap.unbind(curve_server.HANDLER)  # `close` frees the address only later
        guard.zap.close()
        with RawDealer(
            door.address, **curve_options(people.ring("n2"), people.public["n1"])
        ) as raw:
            assert not raw.is_accepted(SILENCE_SECONDS)
        with pytest.raises(zmq.ZMQError):
            door.poll(10, 1000)


def _no_handler(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "handle_auth_requests", lambda self: None)


def _nowhere(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(curve_server, "HANDLER", "inproc://elsewhere")


def _not_enforced(patch: pytest.MonkeyPatch) -> None:
    """The default of libzmq: it accepts clients if it cannot reach the handler."""
    _nowhere(patch)
    patch.setattr(zmq, "ZAP_ENFORCE_DOMAIN", zmq.IMMEDIATE)


def _lets_all_in(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "_check_request", lambda self, frames: (frames[6].hex(), ""))


@pytest.mark.parametrize(
    ("breakage", "finding"),
    [
        (_no_handler, "our own key is refused"),
        (_nowhere, "our own key is refused"),
        (_not_enforced, "an unknown key is accepted"),
        (_lets_all_in, "an unknown key is accepted"),
    ],
)
def test_failed_self_test_prevents_listening(
    people: KeyFolders, monkeypatch: pytest.MonkeyPatch, breakage: Callable[..., None], finding: str
) -> None:
    breakage(monkeypatch)
    expires = finding == "our own key is refused"
    monkeypatch.setattr(curve_server, "TEST_SECONDS", 0.1 if expires else WATCHDOG)
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        port = found.getsockname()[1]
    with pytest.raises(RefusedError, match=finding):
        Listener(f"tcp://127.0.0.1:{port}", token=people.path("n1"))
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", port)) != 0


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_self_test_creates_no_folder_that_a_signal_could_leave(
    people: KeyFolders, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "mkdir", lambda path, *_: pytest.fail(f"{path} was created"))
    Listener(LOOPBACK, token=people.path("n1")).close()


def test_missing_curve_support_is_reported(
    people: KeyFolders, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq, "has", lambda what: False)
    with pytest.raises(RefusedError, match="built without CURVE"):
        Listener(LOOPBACK, token=people.path("n1"))
    with pytest.raises(RefusedError, match="built without CURVE"):
        Dialer("tcp://127.0.0.1:9", role="worker", token=people.path("worker"))
    monkeypatch.undo()
    monkeypatch.setattr(zmq, "zmq_version_info", lambda: (4, 3, 4))
    with pytest.raises(RefusedError, match="known vulnerabilities"):
        Listener(LOOPBACK, token=people.path("n1"))


def test_server_key_must_be_in_own_allowed_file(people: KeyFolders) -> None:
    people.allow("n1", n1="client")
    with pytest.raises(RefusedError, match="does not list our own key n1"):
        Listener(LOOPBACK, token=people.path("n1"))


# --- server keys ---------------------------------------------------------------------------------


def test_impostor_server_receives_no_hello(people: KeyFolders) -> None:
    """The impostor has a key, but not one that the client allows."""
    people.allow("stranger", stranger="replica", client="client")
    people.allow("client", n1="replica", n2="replica")
    with closing(ListenerThread(people.path("stranger"), roles=("client",))) as service:
        with (
            Dialer(service.address, role="client", token=people.path("client")) as dialer,
            pytest.raises(ConnectionFailed, match="has no key that"),
        ):
            dialer.connect(WATCHDOG)
        assert service.events == []
        assert service.counts["received"] == 0


def test_server_without_keys_receives_no_hello(people: KeyFolders, token: str) -> None:
    with closing(ListenerThread(token, roles=("client",))) as service:
        with (
            Dialer(service.address, role="client", token=people.path("client")) as dialer,
            pytest.raises(ConnectionFailed, match=r"does not authenticate with|has no key that"),
        ):
            dialer.connect(WATCHDOG)
        assert service.counts["received"] == 0


def test_client_finds_server_key_among_several(people: KeyFolders, serve: Serve) -> None:
    people.create("n3", "n4")
    people.write("client", "")
    people.lists["client"] = {}
    people.allow("client", n4="replica", n3="replica", n2="replica", n1="replica")
    assert_working(people, serve(roles=("client",)))


def test_server_key_is_accepted_only_at_its_address(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    port = service.address.rpartition(":")[2]
    for place, there in ((f"127.0.0.1:{port}", True), ("127.0.0.1", True), ("10.0.0.1", False)):
        people.allow("client", n1=f"replica at={place}")
        if there:
            assert_working(people, service)
            continue
        with pytest.raises(RefusedError, match="has no key for a server at"):
            Dialer(service.address, role="client", token=people.path("client"))


def test_server_key_behind_a_proxy_is_listed_for_the_server_or_the_proxy(
    people: KeyFolders, serve: Serve
) -> None:
    service, name = serve(roles=("client",)), "tcp://127.0.0.2:1"
    options = {"name": name, "role": "client", "token": people.path("client")}
    for place in ("127.0.0.2:1", "127.0.0.2", "127.0.0.1"):
        people.allow("client", n1=f"replica at={place}")
        with Dialer(service.address, **options) as dialer:
            dialer.connect(WATCHDOG)
    people.allow("client", n1="replica at=127.0.0.2:2")
    with pytest.raises(RefusedError, match=f"has no key for a server at {name}"):
        Dialer(service.address, **options)


def test_client_disconnects_from_revoked_server(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    with closing(
        ReconnectingDialer(service.address, role="client", token=people.path("client"))
    ) as outgoing:
        poll_until(outgoing, lambda: outgoing.link)
        people.allow("client", n1="revoked")
        poll_until(outgoing, lambda: outgoing.link is None)
        assert not outgoing.send(Scanned(1))
        poll_until(outgoing, lambda: outgoing.last_error)
        poll_until(outgoing, lambda: ("client", "client", False) in service.links())


def test_worker_disconnects_from_revoked_server(people: KeyFolders) -> None:
    """This includes a worker that only waits for its next message."""
    people.allow("n1", n1="coordinator")
    with (
        closing(ListenerThread(people.path("n1"))) as service,
        Dialer(service.address, role="worker", token=people.path("worker")) as dialer,
    ):
        dialer.connect(WATCHDOG)
        people.allow("worker", n1="revoked")
        with pytest.raises(ConnectionFailed, match="has no key that"):
            dialer.receive(WATCHDOG)


def test_client_reconnects_to_restarted_server(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    with closing(
        ReconnectingDialer(service.address, role="client", token=people.path("client"))
    ) as outgoing:
        poll_until(outgoing, lambda: outgoing.link)
        service.close()
        poll_until(outgoing, lambda: outgoing.link is None)
        again = serve(roles=("client",), address=service.address)
        poll_until(outgoing, lambda: outgoing.link)
        outgoing.send(Scanned(4))
        poll_until(outgoing, again.messages)
        assert again.messages() == [Scanned(4)]


# --- misbehaving clients -------------------------------------------------------------------------


def test_connections_without_handshake_are_closed(
    people: KeyFolders, monkeypatch: pytest.MonkeyPatch, serve: Serve
) -> None:
    """They hold one descriptor each until the handshake times out, and do not block other
    clients."""
    monkeypatch.setattr(handshake, "HANDSHAKE_MS", 1000)
    service = serve(roles=("client",))
    host, _, port = service.address.removeprefix("tcp://").rpartition(":")
    sockets = [socket.create_connection((host, int(port))) for _ in range(ci_or_full(200, 1000))]
    try:
        for number, one in enumerate(sockets):
            one.send((b"", b"\xff", b"\xff" + bytes(8), b"GET / HTTP/1.1\r\n")[number % 4])
        assert_working(people, service)
        for one in sockets:
            one.settimeout(WATCHDOG)
            try:
                while one.recv(4096):
                    pass
            except ConnectionResetError:
                continue  # also a valid end
    finally:
        for one in sockets:
            one.close()
    eventually(lambda: service.counts["refused_unproven"] >= len(sockets))
    assert_working(people, service)
    assert service.counts["malformed"] == 0


def test_connections_over_limit_are_rejected(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    guard = service.listener._curve
    assert guard is not None
    guard._connections_max = 8
    host, _, port = service.address.removeprefix("tcp://").rpartition(":")
    sockets = [socket.create_connection((host, int(port))) for _ in range(20)]
    eventually(lambda: service.counts.get("refused_crowd", 0) >= 12)
    for one in sockets:
        one.close()
    assert_working(people, service)


def test_allowed_client_gets_connection_limit_error(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    guard = service.listener._curve
    assert guard is not None
    guard._connections_max = 8
    with contextlib.ExitStack() as stack:
        for node in range(8):
            way = {"role": "client", "node": node, "token": people.path("client")}
            dialer = stack.enter_context(Dialer(service.address, **way))
            if node < 7:
                dialer.connect(WATCHDOG)
            if node == 6:
                assert service.listener.connection_use == (7, 7)
        with pytest.raises(RefusedError, match="has reached its connection limit"):
            dialer.connect(WATCHDOG)
        assert service.counts["refused_full"] == 1


def test_oversized_message_closes_connection(people: KeyFolders, serve: Serve) -> None:
    service = serve(roles=("client",))
    way = curve_options(people.ring("client"), people.public["n1"])
    with RawDealer(service.address, **way) as raw:
        assert raw.is_accepted()
        raw.socket.send(bytes(envelope.FRAME_MAX + 1))
        assert raw.is_accepted(), "it was not disconnected, and so did not dial again"
    assert_working(people, service)
    assert service.counts["malformed"] == 0


def test_remote_address_requires_keys(people: KeyFolders, tmp_path: Path, token: str) -> None:
    for proof in (None, token, str(tmp_path / "nothing")):
        with pytest.raises(RefusedError, match="not on this machine's loopback"):
            Listener("tcp://0.0.0.0:*", token=proof)
        with pytest.raises(RefusedError, match="not on this machine's loopback"):
            Dialer("tcp://10.0.0.1:80", role="worker", token=proof)
    for host in ("10.0.1", "a b", "*", "::1", "[10.0.0.1]", ""):
        with pytest.raises(UsageError, match=r"name a host|brackets"):
            Listener(f"tcp://{host}:*", token=people.path("n1"))
    for host in ("0.0.0.0", "[::]", "a b", "", "::1", "-" * 254):
        with pytest.raises(UsageError, match=r"wildcard address|does not name a host|brackets"):
            Dialer(f"tcp://{host}:9", role="client", token=people.path("client"))
    for host in ("n1.example", "10.0.0.1", "[fe80::1]"):
        Dialer(f"tcp://{host}:9", role="client", token=people.path("client")).close()


def test_secret_keys_are_not_in_repr(people: KeyFolders) -> None:
    ring = people.ring("n1")
    _, secret = ring.key_pair
    guard = CurveServer(people.path("n1"), frozenset(), {})
    for one in (ring, guard, vars(guard), keyring.Keyring):
        assert secret.hex() not in repr(one)
