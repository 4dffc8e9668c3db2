"""Listener and dialers over real sockets: authentication, refusals, and lost connections."""

from __future__ import annotations

import os
import random
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import zmq
from curve_keys import ListenerThread, RawDealer
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, RefusedError
from engine.mapreduce.messages import Join, Scanned, Stop
from engine.sansio import Link, LinkChanged, Received
from engine.wire import codec, envelope, token_auth
from engine.wire.endpoint import Dialer, Listener
from engine.wire.frames import encode_frame
from engine.wire.handshake import HandshakeRefused, Hello, Proof, Welcome
from engine.wire.listener import ASSIGNED_NODE_FIRST
from engine.wire.monitored_socket import MonitoredSocket


class Service(ListenerThread):
    def __init__(self, address: str = "ipc://*", token: str | None = None, **options: Any) -> None:
        super().__init__(token, address, **options)

    def nodes(self) -> list[tuple[int, bool]]:
        return [(e.link.node, e.up) for e in self.events if isinstance(e, LinkChanged)]


Serve = Callable[..., Service]


@pytest.fixture
def serve() -> Iterator[Serve]:
    with ExitStack() as stack:
        yield lambda *address, **options: stack.enter_context(closing(Service(*address, **options)))


def exchange(dialer: Dialer, number: int) -> Any:
    dialer.send(Scanned(number))
    return dialer.receive()


class Raw(RawDealer):
    """A client that sends arbitrary bytes."""

    def exchange(self, frame: bytes) -> tuple[envelope.Envelope, Any]:
        self.socket.send(frame)
        answer = envelope.unpack(self.socket.recv())
        return answer, codec.decode(answer.kind, answer.body)


def test_interrupted_socket_calls_are_retried() -> None:
    """A timer sends a signal every tenth of a millisecond while sockets are created."""
    seen: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda number, _: seen.append(number))
    signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
    try:
        with zmq.Context() as context:
            context.set(zmq.MAX_SOCKETS, 4000)  # a thread frees closed ones, and may lag behind
            for _ in range(1000):
                MonitoredSocket(zmq.DEALER, (), context).close()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert seen


# --- authentication ------------------------------------------------------------------------------


def test_messages_carry_authenticated_link(serve: Serve) -> None:
    service = serve()
    with Dialer(service.address, role="worker", node=3, incarnation=7) as dialer:
        link = dialer.connect(WATCHDOG)
        assert link == Link("worker", 3, 7)
        assert dialer.cluster == service.listener.cluster != 0
        assert exchange(dialer, 5) == Stop("5")
    assert service.events[:2] == [LinkChanged(link, True), Received(link, Scanned(5))]
    eventually(
        lambda: LinkChanged(link, False) in service.events, description="the link to go down"
    )
    assert service.listener.links == []


def test_listener_assigns_unique_node_numbers(serve: Serve) -> None:
    service = serve()
    dialers = [Dialer(service.address, role="worker") for _ in range(3)]
    nodes = [dialer.connect(WATCHDOG).node for dialer in dialers]
    assert nodes == [ASSIGNED_NODE_FIRST + n for n in range(3)]
    assert [exchange(dialer, n) for n, dialer in enumerate(dialers)] == [
        Stop("0"),
        Stop("1"),
        Stop("2"),
    ]
    for dialer in dialers:
        dialer.close()


def test_dialer_waits_for_late_listener(serve: Serve, tmp_path: Path) -> None:
    folder = Path(os.environ["TMPDIR"]) / "later"
    folder.mkdir(0o700)
    address = f"ipc://{folder}/s"
    dialer = Dialer(address, role="worker", node=1)
    with pytest.raises(ConnectionFailed, match="No server at"):
        dialer.connect(0.05)
    dialer.close()
    with Dialer(address, role="worker", node=1) as patient:
        starter = threading.Timer(0.1, lambda: serve(address))
        starter.start()
        assert patient.connect(WATCHDOG).node == 1
        starter.join()
    assert (folder / "s").exists()


def test_tcp_handshake_proves_token_of_both_sides(serve: Serve, token: str) -> None:
    service = serve("tcp://127.0.0.1:*", token=token)
    with Dialer(service.address, role="worker", node=2, token=token) as dialer:
        assert dialer.connect(WATCHDOG) == Link("worker", 2)
        assert exchange(dialer, 1) == Stop("1")


# --- refusals ------------------------------------------------------------------------------------


def test_dialer_rejects_listener_without_token(serve: Serve, token: str, tmp_path: Path) -> None:
    other = str(tmp_path / "other")
    token_auth.make_token(other)
    service = serve("tcp://127.0.0.1:*", token=token)
    with (
        Dialer(service.address, role="worker", token=other) as dialer,
        pytest.raises(ConnectionFailed, match="has a different token"),
    ):
        dialer.connect(WATCHDOG)
    assert service.events == []


def test_listener_rejects_dialer_without_token(serve: Serve, token: str) -> None:
    service = serve("tcp://127.0.0.1:*", token=token)
    with Raw(service.address) as stranger:
        _, challenge = stranger.exchange(encode_frame(Hello("worker", 1, 0, bytes(16)), 0, 0))
        # The listener's own proof, reflected to it, is not valid for a dialer.
        _, refused = stranger.exchange(encode_frame(Proof(challenge.proof), 0, 0))
        assert isinstance(refused, HandshakeRefused)
        assert refused.why == "token"
        # A second guess needs a second hello.
        stranger.socket.send(encode_frame(Proof(bytes(32)), 0, 0))
        stranger.socket.send(encode_frame(Join(1), 0, 0))
        eventually(lambda: service.listener.counts["malformed"] == 2)
    assert service.listener.counts["refused"] == 1
    assert service.events == []


def test_repeated_hello_gets_same_challenge(serve: Serve, token: str) -> None:
    """A slow listener may receive it before the proof that answers the first challenge."""
    service = serve("tcp://127.0.0.1:*", token=token)
    hello = Hello("worker", 1, 0, bytes(16))
    with Raw(service.address) as slow:
        _, first = slow.exchange(encode_frame(hello, 0, 0))
        _, second = slow.exchange(encode_frame(hello, 0, 0))
        assert first == second
        proof = token_auth.proof(token_auth.read_token(token), "dialer", hello.nonce, first.nonce)
        _, welcome = slow.exchange(encode_frame(Proof(proof), 0, 0))
        assert isinstance(welcome, Welcome)
        _, other = slow.exchange(encode_frame(hello._replace(nonce=b"x" * 16), 0, 0))
        assert other.nonce != first.nonce


def test_mismatched_handshakes_are_refused_and_counted(serve: Serve) -> None:
    service = serve(cluster=5)
    hello = encode_frame(Hello("worker", 1, 0, bytes(16)), 0, 0)
    newer = hello[:4] + b"\x63" + hello[5:]
    cases = {
        "cluster": encode_frame(Hello("worker", 1, 0, bytes(16)), 6, 0),
        "version": newer,
        "role": encode_frame(Hello("admin", 1, 0, bytes(16)), 0, 0),
        "link": encode_frame(Join(1), 5, 12345),
    }
    with Raw(service.address) as stranger:
        for why, frame in cases.items():
            _, answer = stranger.exchange(frame)
            assert isinstance(answer, HandshakeRefused)
            assert answer.why == why
        for node, incarnation, nonce in ((-2, 0, 16), (1 << 40, 0, 16), (1, -1, 16), (1, 0, 3)):
            _, answer = stranger.exchange(
                encode_frame(Hello("worker", node, incarnation, bytes(nonce)), 0, 0)
            )
            assert answer.why == "role"
    assert service.listener.counts["refused"] == 8
    assert service.events == []
    with (
        Dialer(service.address, role="worker", cluster=6) as dialer,
        pytest.raises(RefusedError, match="another job"),
    ):
        dialer.connect(WATCHDOG)


def test_repeated_hello_keeps_link_and_later_incarnation_replaces_it(serve: Serve) -> None:
    service = serve()
    with Raw(service.address) as peer:
        first, welcome = peer.exchange(encode_frame(Hello("worker", 1, 5, b"a" * 16), 0, 0))
        again, _ = peer.exchange(encode_frame(Hello("worker", 1, 5, b"a" * 16), 0, 0))
        assert welcome == Welcome(1, 5)
        assert first.link == again.link != 0
        _, stale = peer.exchange(encode_frame(Hello("worker", 1, 4, b"b" * 16), 0, 0))
        assert stale.why == "stale"
        later, _ = peer.exchange(encode_frame(Hello("worker", 1, 6, b"c" * 16), 0, 0))
        _, refused = peer.exchange(encode_frame(Join(1), 0, first.link))
        assert refused.why == "link"
        _, stop = peer.exchange(encode_frame(Scanned(9), 0, later.link))
        assert stop == Stop("9")
    assert service.nodes()[:3] == [(1, True), (1, False), (1, True)]


def test_malformed_frames_are_counted_and_ignored(serve: Serve) -> None:
    service = serve()
    rng = random.Random(3)
    good = encode_frame(Hello("worker", 1, 0, bytes(16)), 0, 0)
    with Raw(service.address) as noisy, Dialer(service.address, role="worker") as dialer:
        dialer.connect(WATCHDOG)
        for round_number in range(2000):
            damaged = bytearray(good)
            damaged[rng.choice((0, 1, 2, 3, 6, 7, 24, 25, 28))] ^= 1 << rng.randrange(8)
            noisy.socket.send(bytes(damaged) if round_number % 2 else rng.randbytes(30))
        noisy.socket.send_multipart([good, b"and more"])
        eventually(lambda: service.listener.counts["malformed"] >= 2001)
        assert exchange(dialer, 1) == Stop("1")
    assert [e for e in service.events if isinstance(e, Received)] == [
        Received(Link("worker", ASSIGNED_NODE_FIRST), Scanned(1))
    ]


def test_listener_poll_respects_limit() -> None:
    with Listener("ipc://*") as listener, Raw(listener.address) as peer:
        for number in range(10):
            peer.socket.send(encode_frame(Hello("worker", number, 0, bytes([number]) * 16), 0, 0))
        eventually(lambda: listener.pollables()[0].socket.poll(0))
        found: list[int] = []
        eventually(lambda: found.append(len(listener.poll(3, 1 << 20))) or sum(found) == 10)
        assert max(found) <= 3
        assert listener.poll(3, 1 << 20) == []


# --- lost connections ----------------------------------------------------------------------------


def test_undeliverable_message_is_dropped_and_counted(serve: Serve) -> None:
    with Listener("ipc://*") as listener:
        assert not listener.send(Link("worker", 1), Stop(""))
        with Raw(listener.address) as peer:
            peer.socket.send(encode_frame(Hello("worker", 1, 0, bytes(16)), 0, 0))
            eventually(lambda: listener.poll(9, 999))
            assert listener.send(Link("worker", 1), Stop(""))
            for _ in range(100_000):
                if not listener.send(Link("worker", 1), Stop("x" * 500)):
                    break
            assert listener.counts["lost"] == 2, "a peer that does not read is never full"
        eventually(lambda: LinkChanged(Link("worker", 1), False) in listener.poll(9, 999))
        assert not listener.send(Link("worker", 1), Stop(""))


def test_dialer_detects_server_exit(serve: Serve) -> None:
    service = serve()
    with Dialer(service.address, role="worker", reconnect_timeout=0.2) as dialer:
        dialer.connect(WATCHDOG)
        assert dialer.receive(0.01) is None
        service.close()
        with pytest.raises(ConnectionFailed, match="Lost the connection"):
            dialer.receive()
        with pytest.raises(ConnectionFailed, match="Lost the connection"):
            dialer.send(Join(1))


def test_messages_sent_before_server_exit_are_received(serve: Serve) -> None:
    service = serve()
    with Dialer(service.address, role="worker", reconnect_timeout=0.1) as dialer:

        def send_until_it_fails() -> None:
            while True:
                dialer.send(Join(1))

        dialer.connect(WATCHDOG)
        dialer.send(Scanned(1))
        dialer.send(Scanned(2))
        eventually(lambda: sum(isinstance(event, Received) for event in service.events) == 2)
        service.close(linger_ms=10_000)
        with pytest.raises(ConnectionFailed, match="Lost the connection"):
            send_until_it_fails()
        assert [dialer.receive(0), dialer.receive(0)] == [Stop("1"), Stop("2")]


def test_restarted_server_refuses_old_link(serve: Serve, tmp_path: Path) -> None:
    folder = Path(os.environ["TMPDIR"]) / "replaced"
    folder.mkdir(0o700, exist_ok=True)
    address = f"ipc://{folder}/s"
    first = serve(address, cluster=1)
    with Dialer(address, role="worker") as dialer:
        dialer.connect(WATCHDOG)
        first.close()
        serve(address, cluster=1)
        with pytest.raises(ConnectionFailed, match="has expired or is unknown to the server"):
            dialer.receive()


def test_closed_watched_pipe_ends_connection(serve: Serve) -> None:
    service = serve()
    read, write = os.pipe()
    with Dialer(service.address, role="worker", watched_fds=(read,)) as dialer:
        dialer.connect(WATCHDOG)
        assert dialer.receive(0.01) is None
        dialer.send(Scanned(6))
        eventually(lambda: service.listener.counts["sent"] == 1)
        os.close(write)
        eventually(lambda: dialer.pollables()[0].socket.poll(0))
        assert dialer.receive() == Stop("6"), "last words come first"
        with pytest.raises(ConnectionFailed, match="has exited"):
            dialer.receive()
    os.close(read)


def test_connect_without_timeout_ends_with_server_process(tmp_path: Path) -> None:
    """The process ends before it has ever listened."""
    address = f"ipc://{tmp_path}/s"
    read, write = os.pipe()
    with (
        Dialer(address, role="worker", watched_fds=(read,)) as dialer,
        pytest.raises(ConnectionFailed, match="No server at"),
    ):
        dialer.connect(0.05)
    closing = threading.Timer(0.2, os.close, (write,))
    closing.start()
    with (
        Dialer(address, role="worker", watched_fds=(read,)) as dialer,
        pytest.raises(ConnectionFailed, match="has exited"),
    ):
        dialer.connect(None)
    closing.join()
    os.close(read)


def test_external_polling_misses_no_message(serve: Serve) -> None:
    service = serve()
    with Dialer(service.address, role="worker", reconnect_timeout=0.1) as dialer:
        dialer.connect(WATCHDOG)
        assert dialer.receive(0) is None
        dialer.send(Scanned(8))
        assert eventually(lambda: dialer.receive(0)) == Stop("8")
        service.close()

        def lost() -> bool:
            try:
                return dialer.receive(0) is not None
            except ConnectionFailed:
                return True

        eventually(lost)


class CuttableProxy:
    """A byte-for-byte proxy in front of a socket, whose connections can be cut."""

    def __init__(self, path: str, target: str) -> None:
        self._target = target
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(path)
        self._server.listen()
        self._open: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._server.accept()
            except OSError:
                return
            far = socket.socket(socket.AF_UNIX)
            far.connect(self._target)
            self._open += [near, far]
            for a, b in ((near, far), (far, near)):
                threading.Thread(target=self._copy, args=(a, b), daemon=True).start()

    @staticmethod
    def _copy(source: socket.socket, to: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                to.sendall(data)
        except OSError:
            pass  # cut

    def cut(self) -> None:
        for end in self._open:
            end.shutdown(socket.SHUT_RDWR)
            end.close()
        self._open = []

    def close(self) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self.cut()


def test_link_survives_reconnect(serve: Serve) -> None:
    service = serve()
    folder = Path(os.environ["TMPDIR"]) / "relay"
    folder.mkdir(0o700)
    wire = CuttableProxy(f"{folder}/s", service.address.removeprefix("ipc://"))
    with Dialer(f"ipc://{folder}/s", role="worker", node=4) as dialer:
        link = dialer.connect(WATCHDOG)
        assert exchange(dialer, 1) == Stop("1")
        wire.cut()
        # It sends no messages, and is still reachable: it resumed its link by itself.

        def has_resumed() -> bool:
            assert dialer.receive(0.3) is None
            return service.nodes()[-1] == (4, True) and service.listener.links == [link]

        eventually(has_resumed)
        service.listener.send(link, Stop("found"))
        assert dialer.receive() == Stop("found")
        assert exchange(dialer, 2) == Stop("2")
    wire.close()
    assert {e.link for e in service.events if isinstance(e, Received)} == {link}
