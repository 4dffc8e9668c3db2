"""The fault proxy between real sockets: what it delivers, what it drops, and its counters.

A `RawConnection` is a plain socket with hand-written ZMTP, so a test knows which bytes are in
transit. Where ZeroMQ's own behaviour matters, the ends are ZeroMQ sockets, and the destination is a
real process.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Any

import psutil
import pytest
import zmq
from support import WATCHDOG, check_speed, eventually, is_running

from engine.errors import EngineError, UsageError
from engine.mapreduce.messages import Scanned
from engine.sansio import Received
from engine.testing.chaos.proxy.client import Proxy
from engine.testing.chaos.proxy.connection import BUFFERED_BYTES_MAX
from engine.testing.chaos.proxy.links import REPLY, REQUEST, Counts, direction_rng
from engine.testing.chaos.proxy.zmtp import Command, Item, Message, Setup, Splitter
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.message_faults import LABRPC_REORDERING, NO_FAULTS, MessageFaults
from engine.wire import envelope
from engine.wire.endpoint import Dialer, Listener

SEED = 7
KIND, HELLO = 20, 1
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x04\x06\x05READY"
PING = b"\x04\x07\x04PING\0\x0a"
HEADER = envelope.HEADER.size


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with Proxy(SEED) as made:
        yield made


# --- raw connections -----------------------------------------------------------------------------


def encode_messages(*texts: str, kind: int = KIND) -> bytes:
    """Return messages of one frame each."""
    frames = (envelope.pack(kind, 1, 1, text.encode()) for text in texts)
    return b"".join(b"\x02" + len(frame).to_bytes(8, "big") + frame for frame in frames)


class RawConnection:
    """An end of a connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.items: list[Item] = []
        self._splitter = Splitter()
        sock.settimeout(WATCHDOG)

    def send(self, *texts: str, kind: int = KIND) -> None:
        self.sock.sendall(encode_messages(*texts, kind=kind))

    def read(self) -> bool:
        """Wait for data and store it; False at the end."""
        try:
            data = self.sock.recv(1 << 20)
        except ConnectionResetError:
            data = b""
        self.items += self._splitter.feed(data)
        assert not self._splitter.malformed
        return bool(data)

    def set_up(self) -> None:
        """Read until the other end has sent READY."""
        while self._set_up_bytes() < len(GREETING + READY):
            assert self.read()
        self.items = [item for item in self.items if not isinstance(item, Setup)]

    def is_silent(self) -> bool:
        """Return whether nothing has arrived, not even the end."""
        self.sock.settimeout(0)
        try:
            self.read()
        except BlockingIOError:
            return True
        finally:
            self.sock.settimeout(WATCHDOG)
        return False

    def receive_until(self, last: str) -> list[str]:
        """Return all messages up to this one."""
        while last not in (texts := self._texts()):
            assert self.read(), f"ended after {texts}"
        received = texts[: texts.index(last) + 1]
        messages = [item for item in self.items if isinstance(item, Message)]
        self.items = messages[len(received) :]
        return received

    def receive_all(self) -> list[str]:
        """Return all messages up to the end."""
        while self.read():
            pass
        return self._texts()

    def _set_up_bytes(self) -> int:
        return sum(len(item.raw) for item in self.items if isinstance(item, Setup))

    def _texts(self) -> list[str]:
        return [
            item.raw[item.begin + HEADER :].decode()
            for item in self.items
            if isinstance(item, Message)
        ]


class RawServer:
    """A listening socket, and all ends of its connections."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.address = f"ipc://{path}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        self._listener.settimeout(WATCHDOG)
        self.ends: list[RawConnection] = []

    def accept(self) -> RawConnection:
        self.ends.append(RawConnection(self._listener.accept()[0]))
        return self.ends[-1]

    def has_no_connection(self) -> bool:
        """Return whether no client has connected."""
        self._listener.settimeout(0)
        try:
            self.accept()
        except BlockingIOError:
            return True
        finally:
            self._listener.settimeout(WATCHDOG)
        return False

    def dial(self, address: str) -> RawConnection:
        sock = socket.socket(socket.AF_UNIX)
        sock.connect(address.removeprefix("ipc://"))
        self.ends.append(RawConnection(sock))
        return self.ends[-1]

    def connect_pair(self, address: str) -> tuple[RawConnection, RawConnection]:
        """Return both ends (near, far) of a new connection through this address, after its
        setup."""
        near = self.dial(address)
        far = self.accept()
        near.sock.sendall(GREETING + READY)
        far.sock.sendall(GREETING + READY)
        near.set_up()
        far.set_up()
        return near, far

    def close(self) -> None:
        for end in self.ends:
            end.sock.close()
        self._listener.close()
        self.path.unlink()


@pytest.fixture
def place(tmp_path: Path) -> Iterator[RawServer]:
    made = RawServer(tmp_path / "s")
    yield made
    made.close()


def await_losses(proxy: Proxy, requests: int, replies: int = 0) -> None:
    """Wait until this many messages were lost."""
    eventually(lambda: proxy.total()[2:9:5] == (requests, replies), description="losses")


# --- no faults -----------------------------------------------------------------------------------


@pytest.fixture
def zeromq() -> Iterator[Callable[..., zmq.Socket[bytes]]]:
    context = zmq.Context()

    def make(kind: int) -> zmq.Socket[bytes]:
        made = context.socket(kind)
        made.setsockopt(zmq.LINGER, 0)
        made.setsockopt(zmq.RCVTIMEO, int(WATCHDOG * 1000))
        return made

    yield make
    context.destroy()


@pytest.mark.parametrize("address", ["ipc://{}/s", "tcp://127.0.0.1:*"], ids=["ipc", "tcp"])
def test_link_without_faults_keeps_order(
    address: str, proxy: Proxy, zeromq: Callable[..., Any], tmp_path: Path
) -> None:
    router, dealer = zeromq(zmq.ROUTER), zeromq(zmq.DEALER)
    router.bind(address.format(tmp_path))
    dealer.connect(proxy.link("a", "b", router.getsockopt_string(zmq.LAST_ENDPOINT)))
    rng = random.Random(1)
    sizes = [*(rng.randrange(300) for _ in range(2000)), 3 << 20, 70_000, 0, 1 << 20]
    sent = [b"%d " % number + rng.randbytes(size) for number, size in enumerate(sizes)]
    came = []
    for first in range(0, len(sent), 500):
        for body in sent[first : first + 500]:
            dealer.send(body)
        for body in sent[first : first + 500]:
            route, frame = router.recv_multipart()
            assert frame == body
            router.send_multipart([route, frame])
        came += [dealer.recv() for _ in sent[first : first + 500]]
    assert came == sent
    size, number = sum(map(len, sent)), len(sent)
    assert proxy.total() == Counts(
        requests=number,
        requests_delivered=number,
        request_bytes=size,
        replies=number,
        replies_delivered=number,
        reply_bytes=size,
    )


def test_links_are_counted_separately_without_headers(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    other, _ = place.connect_pair(proxy.link("c", "b", place.address))
    near.send("hello!", kind=HELLO)
    near.send("four", "eleven more")
    near.sock.sendall(b"\0\x05plain" + PING + b"\x01\x03one" + b"\0\x03two")
    eventually(lambda: proxy.total("a").requests_delivered == 4)
    far.send("12345")
    near.receive_until("12345")
    other.send("x")
    eventually(lambda: proxy.total("c").requests_delivered == 1)
    expected = Counts(
        requests=4,
        requests_delivered=4,
        request_bytes=4 + 11 + 5 + 3,
        replies=1,
        replies_delivered=1,
        reply_bytes=5,
    )
    assert proxy.counts() == {
        ("a", "b"): expected,
        ("c", "b"): Counts(requests=1, requests_delivered=1, request_bytes=1),
    }
    assert proxy.total("a") == proxy.total("a", "b") == expected
    assert proxy.total("*", "b").request_bytes == 24
    assert proxy.total("*", "a") == Counts()


def test_link_keeps_address_when_target_changes(
    proxy: Proxy, place: RawServer, tmp_path: Path
) -> None:
    address = proxy.link("a", "b", place.address)
    near, far = place.connect_pair(address)
    elsewhere = RawServer(tmp_path / "t")
    assert proxy.link("a", "b", elsewhere.address) == address
    moved, arrived = elsewhere.connect_pair(address)
    moved.send("to the new")
    assert arrived.receive_until("to the new")
    near.send("to the old")
    assert far.receive_until("to the old")
    elsewhere.close()


# --- message faults ------------------------------------------------------------------------------

ROUGH = MessageFaults(0.2, 0.3, 0.25, 0.15, (0, 20 * MILLISECOND), (0, 10 * MILLISECOND))


def exchange(
    seed: int, faults: MessageFaults, place: RawServer, number: int
) -> tuple[list[str], list[str]]:
    """Send messages in both directions, and return those that arrive, in order of arrival."""
    with Proxy(seed) as proxy:
        proxy.set_message_faults("a", "*", faults)  # before the link is there
        near, far = place.connect_pair(proxy.link("a", "b", place.address))
        texts = [str(n) for n in range(number)]
        near.send(*texts)
        far.send(*texts)

        def all_came() -> bool:
            c = proxy.total()
            came = c.requests_delivered + c.replies_delivered
            return c.requests == c.replies == number and came + c.lost - c.duplicated == 2 * number

        eventually(all_came)
        for direction, draws in (
            ("request", faults.request_delays),
            ("reply", faults.reply_delays),
        ):
            rng = direction_rng(seed, "a", "b", REQUEST if direction == "request" else REPLY)
            logged = [event.delays for event in proxy.log() if event.kind == direction]
            assert logged == [draws(rng) for _ in texts]
        proxy.set_message_faults("*", "*", NO_FAULTS)
        near.send("end")
        far.send("end")
        return far.receive_until("end")[:-1], near.receive_until("end")[:-1]


def test_loss_and_duplication_follow_the_seed(place: RawServer) -> None:
    faults = ROUGH._replace(request_delay=(0, 0), reply_delay=(0, 0))
    came = exchange(SEED, faults, place, 2000)
    for direction, draws in (
        (REQUEST, faults.request_delays),
        (REPLY, faults.reply_delays),
    ):
        rng = direction_rng(SEED, "a", "b", direction)
        assert came[direction] == [str(n) for n in range(2000) for _ in draws(rng)]
    assert 1700 < len(came[REQUEST]) < 2300, "0.8 of them, a quarter twice"
    assert came == exchange(SEED, faults, place, 2000)
    assert came != exchange(SEED + 1, faults, place, 2000)


def test_each_link_direction_has_its_own_random_numbers() -> None:
    links = [(1, "a", "b", REQUEST), (1, "a", "b", REPLY), (1, "b", "a", REQUEST), (2, "a", "b", 0)]
    assert len({direction_rng(*one).random() for one in [*links, *links]}) == len(links)


def test_delayed_messages_are_reordered(place: RawServer) -> None:
    came = exchange(SEED, ROUGH, place, 300)
    for direction, draws in ((REQUEST, ROUGH.request_delays), (REPLY, ROUGH.reply_delays)):
        rng = direction_rng(SEED, "a", "b", direction)
        expected = [str(n) for n in range(300) for _ in draws(rng)]
        assert came[direction] != expected
        assert sorted(came[direction]) == sorted(expected)


def test_messages_are_delayed_at_least_as_configured(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    faults = MessageFaults(request_delay=(20 * MILLISECOND, 60 * MILLISECOND))
    proxy.set_message_faults("*", "*", faults)
    rng = direction_rng(SEED, "a", "b", REQUEST)
    for text in map(str, range(10)):
        sent = monotonic_ns()
        near.send(text)
        far.receive_until(text)
        took = monotonic_ns() - sent
        (delay,) = faults.request_delays(rng)
        assert took >= delay


def test_long_reordering_delays_replies(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    faults = LABRPC_REORDERING._replace(reply_loss=0)
    proxy.set_message_faults("*", "*", faults)
    texts = [str(n) for n in range(12)]
    far.send(*texts)
    rng = direction_rng(SEED, "a", "b", REPLY)
    draws = {text: faults.reply_delays(rng)[0] for text in texts}
    first = max((text for text in texts if not draws[text]), key=int)
    assert near.receive_until(first) == [text for text in texts if not draws[text]]
    last = max(texts, key=lambda text: draws[text])
    assert near.receive_until(last) == sorted(
        (text for text in texts if draws[text]), key=draws.__getitem__
    )


def test_handshake_is_exempt_from_message_faults(proxy: Proxy) -> None:
    """Hello and Welcome arrive although everything else is lost."""
    with Listener("ipc://*") as listener:
        address = proxy.link("a", "b", listener.address)
        proxy.set_message_faults("*", "*", MessageFaults(request_loss=1, reply_loss=1))
        with Dialer(address, role="worker") as dialer:
            connect(dialer, listener)
            dialer.send(Scanned(1))
            await_losses(proxy, 1)
            assert proxy.total() == Counts(requests=1, requests_lost=1, request_bytes=4)


def connect(dialer: Dialer, listener: Listener) -> None:
    """Connect while the listener is served."""
    joining = threading.Thread(target=dialer.connect, args=(WATCHDOG,))
    joining.start()
    while joining.is_alive():
        for event in listener.poll(100, 1 << 20):
            assert not isinstance(event, Received)
        joining.join(0.001)
    assert dialer.link is not None


# --- partitions ----------------------------------------------------------------------------------


def test_cut_applies_to_chosen_directions(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    proxy.cut("a", "b", "request")
    near.send("lost 1")
    near.sock.sendall(PING)
    far.send("passes 1")
    assert near.receive_until("passes 1") == ["passes 1"]
    await_losses(proxy, 1)
    proxy.heal("a", "b")
    proxy.cut("a", "b", "reply")
    near.send("passes 2")
    far.send("lost 2")
    assert far.receive_until("passes 2") == ["passes 2"]
    await_losses(proxy, 1, 1)
    proxy.cut("a", "*")
    near.send("lost 3")
    far.send("lost 4")
    await_losses(proxy, 2, 2)
    proxy.heal()
    near.send("passes 3")
    near.sock.sendall(PING)
    near.send("passes 4")
    far.send("passes 5")
    assert far.receive_until("passes 3") == ["passes 3"]
    assert far.receive_until("passes 4") == ["passes 4"]
    assert near.receive_until("passes 5") == ["passes 5"]
    c = proxy.total()
    assert (c.requests, c.requests_delivered) == (5, 3)
    assert (c.replies, c.replies_delivered) == (4, 2)


def test_zeromq_pings_are_dropped_only_in_cut(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    near.sock.sendall(PING + encode_messages("x"))
    while not any(isinstance(item, Message) for item in far.items):
        far.read()
    assert far.items.pop(0) == Command(PING, b"PING")
    far.items.clear()
    proxy.cut("*", "b")
    near.sock.sendall(PING + encode_messages("y"))
    await_losses(proxy, 1)
    proxy.heal()
    near.send("z")
    far.read()
    assert [type(item) for item in far.items] == [Message]


def test_messages_sent_during_cut_are_lost(proxy: Proxy, place: RawServer) -> None:
    """Unread data in the proxy's socket is lost too, and so are messages that arrived only in
    part."""
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    for number in range(50):
        proxy.cut("a", "b")
        near.send(f"unread {number}")
        part = encode_messages(f"in part {number}")
        near.sock.sendall(part[: number % len(part) + 1])
        far.send(f"unread {number}")
        proxy.heal()
        near.sock.sendall(part[number % len(part) + 1 :])
        near.send(f"new {number}")
        far.send(f"new {number}")
        assert far.receive_until(f"new {number}") == [f"new {number}"]
        assert near.receive_until(f"new {number}") == [f"new {number}"]


def test_delayed_messages_due_during_cut_are_lost(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    proxy.delay("a", "b", "request", 0.05)
    near.send("due in the cut")
    eventually(lambda: proxy.total().requests == 1)
    proxy.cut("a", "b")
    await_losses(proxy, 1)
    proxy.heal()
    near.send("after")
    assert far.receive_until("after") == ["after"]


def test_new_connections_wait_for_heal(proxy: Proxy, place: RawServer) -> None:
    address = proxy.link("a", "b", place.address)
    proxy.cut("a", "b", "reply")
    near = place.dial(address)
    near.sock.sendall(GREETING[:10])
    impatient = place.dial(address)
    proxy.counts()
    assert place.has_no_connection()
    impatient.sock.close()
    proxy.heal()
    far = place.accept()
    near.sock.sendall(GREETING[10:] + READY)
    far.set_up()
    near.send("x")
    assert far.receive_until("x")
    assert place.has_no_connection(), "one that was given up in the cut"


def test_connection_setup_resumes_after_cut(proxy: Proxy, place: RawServer) -> None:
    near = place.dial(proxy.link("a", "b", place.address))
    far = place.accept()
    near.sock.sendall(GREETING[:10])
    far.read()
    proxy.cut("a", "b")
    near.sock.sendall(GREETING[10:] + READY + PING + encode_messages("x"))
    await_losses(proxy, 1)
    assert far.is_silent()
    proxy.heal()
    near.send("y")
    far.set_up()
    assert far.receive_until("y") == ["y"]


def test_lost_handshake_message_closes_connection(proxy: Proxy) -> None:
    """Neither end would repeat the message, so the dialer gets a new connection for a new
    handshake."""
    with Listener("ipc://*") as listener:
        address = proxy.link("a", "b", listener.address)
        with Dialer(address, role="worker") as dialer:
            connect(dialer, listener)
        proxy.cut("a", "b", "reply")
        proxy.heal("a", "b")
        with Dialer(address, role="worker") as dialer:
            connect_through_a_cut(proxy, dialer, listener)
            dialer.send(Scanned(5))
            eventually(lambda: [e for e in listener.poll(9, 9999) if isinstance(e, Received)])


def connect_through_a_cut(proxy: Proxy, dialer: Dialer, listener: Listener) -> None:
    """Cut the link between Hello and Welcome, and heal it once Welcome is lost."""

    def handshakes() -> list[tuple[str, int]]:
        return [(e.kind, len(e.delays)) for e in proxy.log() if e.kind == "handshake"]

    before = len(handshakes())
    joining = threading.Thread(target=dialer.connect, args=(WATCHDOG,))
    joining.start()
    eventually(lambda: len(handshakes()) > before)
    proxy.cut("a", "b", "reply")

    def welcome_lost() -> bool:
        listener.poll(100, 1 << 20)  # the end of an earlier connection may come before Hello
        return ("handshake", 0) in handshakes()

    eventually(welcome_lost, description="the loss of Welcome")
    proxy.heal()
    while joining.is_alive():
        listener.poll(100, 1 << 20)
        joining.join(0.001)
    assert dialer.link is not None


def test_connection_close_is_delayed_like_data(proxy: Proxy, place: RawServer) -> None:
    address = proxy.link("a", "b", place.address)
    near, far = place.connect_pair(address)
    proxy.delay("a", "b", "request", 0.05)
    near.send("last words")
    near.sock.close()
    assert far.receive_all() == ["last words"]
    proxy.delay("a", "b", "request", 0)
    near, far = place.connect_pair(address)
    proxy.cut("a", "b", "reply")
    far.sock.close()
    eventually(lambda: proxy.log()[-1].kind == "destination ended")
    assert near.is_silent()
    proxy.heal()
    assert near.receive_all() == []


# --- commands ------------------------------------------------------------------------------------


def test_delay_postpones_without_loss(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    proxy.delay("*", "b", "request", 0.15)
    sent = monotonic()
    near.send("0", "1", "2")
    far.send("reply")
    near.receive_until("reply")
    assert far.receive_until("2") == ["0", "1", "2"]
    assert monotonic() - sent >= 0.15
    near.send("held")
    eventually(lambda: proxy.total().requests == 4)
    proxy.delay("*", "b", "request", 0)
    near.send("overtakes")
    assert far.receive_until("held") == ["overtakes", "held"]
    assert proxy.total().lost == 0


def test_refused_connections_are_reset_until_accept(proxy: Proxy, place: RawServer) -> None:
    address = proxy.link("a", "b", place.address)
    near, far = place.connect_pair(address)
    proxy.refuse("a", "*")
    assert near.receive_all() == far.receive_all() == []
    assert place.dial(address).receive_all() == []
    assert place.has_no_connection()
    proxy.accept()
    near, far = place.connect_pair(address)
    near.send("x")
    assert far.receive_until("x")


def test_rules_apply_to_later_links_and_last_rule_wins(proxy: Proxy, place: RawServer) -> None:
    proxy.set_message_faults("*", "*", MessageFaults(request_loss=1))
    proxy.set_message_faults("a", "*", NO_FAULTS)
    proxy.cut("*", "b", "reply")
    proxy.heal("c", "b")
    passes, _ = place.connect_pair(proxy.link("c", "d", place.address))
    passes.send("lost by message faults")
    await_losses(proxy, 1)
    proxy.link("a", "b", place.address)
    proxy.heal("a", "b")
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    near.send("x")
    assert far.receive_until("x")
    proxy.set_message_faults("*", "*", MessageFaults(request_loss=1))
    near.send("lost too")
    await_losses(proxy, 2)
    proxy.cut("*", "b", "reply")
    place.dial(proxy.link("e", "b", place.address))
    proxy.counts()
    assert place.has_no_connection(), "a link made later is cut as well"
    near, _ = place.connect_pair(proxy.link("a", "d", place.address))
    near.send("lost, for calm was ordered before")
    await_losses(proxy, 3)


def test_invalid_commands_are_rejected(proxy: Proxy) -> None:
    with pytest.raises(UsageError, match="no link from a to b"):
        proxy.drop_reply("a", "b")
    with pytest.raises(UsageError, match="Unknown direction 'up'"):
        proxy.cut("a", "b", "up")
    with pytest.raises(UsageError, match="is not a valid name"):
        proxy.link("*", "b", "ipc:///s")
    with pytest.raises(EngineError, match="not on this machine"):
        proxy.link("a", "b", "udp://x")
    assert proxy.counts() == {}


def test_garbage_closes_only_its_connection(proxy: Proxy, place: RawServer) -> None:
    address = proxy.link("a", "b", place.address)
    near, far = place.connect_pair(address)
    bad_client = place.dial(address)
    bad_server = place.accept()
    bad_client.sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
    assert bad_client.receive_all() == bad_server.receive_all() == []
    bad, other = place.connect_pair(address)
    bad.send("good")
    bad.sock.sendall(b"\xf8 reserved flags")
    assert other.receive_all() == ["good"]
    answered, liar = place.connect_pair(address)
    liar.sock.sendall(b"\x02" + b"\xff" * 8)
    assert answered.receive_all() == []
    near.send("x")
    assert far.receive_until("x")
    assert len([e for e in proxy.log() if e.kind.startswith("malformed")]) == 3


def test_buffers_are_bounded(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    near.sock.settimeout(0)
    block = encode_messages("x" * 60_000) * 16
    sent, left, vain = 0, memoryview(b""), 0
    while vain < 20 and sent < 4 * BUFFERED_BYTES_MAX:
        proxy.counts()  # returns after a loop iteration, in which the proxy reads if it still does
        try:
            left = left or memoryview(block)
            size = near.sock.send(left)
            sent, left, vain = sent + size, left[size:], 0
        except BlockingIOError:
            vain += 1
    assert BUFFERED_BYTES_MAX < sent < BUFFERED_BYTES_MAX + (4 << 20)
    assert psutil.Process(proxy.pid).memory_info().rss < 3 * BUFFERED_BYTES_MAX
    near.sock.settimeout(WATCHDOG)
    writer = threading.Thread(
        target=near.sock.sendall, args=(bytes(left) + encode_messages("end"),)
    )
    writer.start()
    assert len(far.receive_until("end")) == 16 * ((sent + len(left)) // len(block)) + 1
    writer.join()


# --- killed destinations -------------------------------------------------------------------------

DESTINATION = """
import os, signal, sys, zmq
from engine.runtime.system import parent_death_signal
parent_death_signal(signal.SIGKILL)
if os.path.exists(sys.argv[1]):
    os.unlink(sys.argv[1])
router = zmq.Context().socket(zmq.ROUTER)
router.bind("ipc://" + sys.argv[1])
print("listens", flush=True)
while True:
    frames = router.recv_multipart()
    with open(sys.argv[1] + ".done", "ab") as done:
        done.write(frames[1] + b";")
    router.send_multipart(frames)
"""


class EchoServer:
    """A process that writes each message to a file, and then returns it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.address = f"ipc://{path}"
        self.start()

    def start(self) -> None:
        command = [sys.executable, "-c", DESTINATION, str(self.path)]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"listens\n"

    def executed(self) -> bytes:
        return Path(f"{self.path}.done").read_bytes()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


@pytest.fixture
def destination(tmp_path: Path) -> Iterator[EchoServer]:
    made = EchoServer(tmp_path / "s")
    yield made
    made.kill()


class MonitoredDealer:
    """A dealer that reports when its connection is closed."""

    def __init__(self, dealer: zmq.Socket[bytes], address: str) -> None:
        self.dealer = dealer
        dealer.setsockopt(zmq.RECONNECT_IVL, 4)
        dealer.setsockopt(zmq.IMMEDIATE, 1)
        self.monitor = dealer.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        )
        self.monitor.setsockopt(zmq.RCVTIMEO, int(WATCHDOG * 1000))
        dealer.connect(address)
        self.await_event(zmq.EVENT_HANDSHAKE_SUCCEEDED)

    def await_event(self, wanted: int) -> None:
        """Wait for this event of the connection."""
        while int.from_bytes(self.monitor.recv_multipart()[0][:2], sys.byteorder) != wanted:
            pass

    def request(self, text: bytes) -> bytes:
        self.dealer.send(text)
        return self.dealer.recv()


def test_client_reconnects_after_destination_restart(
    proxy: Proxy, destination: EchoServer, zeromq: Callable[..., Any]
) -> None:
    caller = MonitoredDealer(zeromq(zmq.DEALER), proxy.link("a", "b", destination.address))
    assert caller.request(b"x") == b"x"
    began = monotonic()
    destination.kill()
    caller.await_event(zmq.EVENT_DISCONNECTED)
    check_speed(monotonic() - began, 0.1, "noticing it")
    eventually(lambda: sum(event.kind == "refused" for event in proxy.log()) > 2)
    destination.start()
    caller.await_event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    assert caller.request(b"y") == b"y"


def test_refused_tcp_connection_is_closed(proxy: Proxy) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # and does not listen
        address = proxy.link("a", "b", f"tcp://127.0.0.1:{unused.getsockname()[1]}")
        with socket.socket(socket.AF_UNIX) as near:
            near.connect(address.removeprefix("ipc://"))
            assert RawConnection(near).receive_all() == []
    assert [event.kind for event in proxy.log()] == ["connected", "refused"]


def test_dropped_reply_hides_destination_exit(
    proxy: Proxy, destination: EchoServer, zeromq: Callable[..., Any]
) -> None:
    caller = MonitoredDealer(zeromq(zmq.DEALER), proxy.link("a", "b", destination.address))
    proxy.link("other", "b", destination.address)
    assert caller.request(b"before") == b"before"
    proxy.set_message_faults(
        "*", "*", MessageFaults(request_loss=1)
    )  # does not apply to that request
    with pytest.raises(EngineError, match="No reply was dropped"):
        proxy.await_dropped_reply(0)
    proxy.drop_reply("a", "b", hide_exit_seconds=0.2)
    caller.dealer.send(b"executed")
    assert proxy.await_dropped_reply(WATCHDOG) == ("a", "b")
    assert destination.executed() == b"before;executed;"
    proxy.set_message_faults("*", "*", NO_FAULTS)
    caller.dealer.send(b"into the silence")
    await_losses(proxy, 1)
    began = monotonic()
    destination.kill()
    caller.await_event(zmq.EVENT_DISCONNECTED)
    assert monotonic() - began >= 0.2
    assert not caller.dealer.poll(0)
    assert destination.executed() == b"before;executed;"
    c = proxy.total()
    assert (c.replies_dropped, c.requests_delivered, c.replies_delivered) == (1, 2, 1)
    destination.start()
    caller.await_event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    assert caller.request(b"after") == b"after"


def test_drop_reply_waits_for_answered_request(proxy: Proxy, place: RawServer) -> None:
    address = proxy.link("a", "b", place.address)
    near, far = place.connect_pair(address)
    proxy.drop_reply("a", "b")
    far.send("unrequested")
    assert near.receive_until("unrequested")
    near.send("not answered")
    assert far.receive_until("not answered")
    far.sock.close()
    assert near.receive_all() == []
    near, far = place.connect_pair(address)
    near.send("answered")
    assert far.receive_until("answered")
    far.send("swallowed")
    assert proxy.await_dropped_reply(WATCHDOG) == ("a", "b")
    near.send("into the silence")
    far.send("into the silence")
    await_losses(proxy, 1, 1)
    proxy.heal("a")
    far.send("delivered")
    assert near.receive_until("delivered") == ["delivered"]
    assert proxy.total().replies_dropped == 1


# --- proxy process -------------------------------------------------------------------------------


def test_close_removes_process_and_folder(place: RawServer) -> None:
    proxy = Proxy()
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    assert os.stat(proxy.directory).st_mode & 0o777 == 0o700
    assert os.path.basename(proxy.directory).startswith("engine-")
    proxy.close()
    assert not psutil.pid_exists(proxy.pid)
    assert not os.path.exists(proxy.directory)
    assert near.receive_all() == far.receive_all() == []
    proxy.close()
    with pytest.raises(EngineError, match="The fault proxy"):
        proxy.counts()


def test_dead_proxy_gives_clear_error(place: RawServer) -> None:
    with Proxy() as proxy:
        proxy.link("a", "b", place.address)
        os.kill(proxy.pid, signal.SIGKILL)
        with pytest.raises(EngineError, match=r"The fault proxy .* \(exit code -9\)\."):
            eventually(proxy.counts)
        with pytest.raises(EngineError, match="The fault proxy"):
            proxy.await_dropped_reply(WATCHDOG)
    assert not os.path.exists(proxy.directory)


HARNESS = """
import json, os, sys
from engine.testing.chaos.proxy.client import Proxy
proxy = Proxy()
proxy.link("a", "b", "ipc:///nowhere")
copy = os.fork() if sys.argv[1] == "copied" else 1
if copy:
    print(json.dumps([os.getpid(), proxy.pid, proxy.directory]), flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.mark.parametrize("channel", ["alone", "copied"])
def test_proxy_ends_with_killed_harness(channel: str) -> None:
    """The proxy ends even if another process holds a copy of the control channel, which then stays
    open."""
    command = [sys.executable, "-c", HARNESS, channel]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as harness:
        assert harness.stdout is not None
        pid, proxy, directory = json.loads(harness.stdout.readline())
        assert os.path.exists(directory)
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: not is_running(proxy))
        eventually(lambda: not os.path.exists(directory))


def test_commands_work_from_several_threads(proxy: Proxy, place: RawServer) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    proxy.drop_reply("a", "b")
    found: list[Any] = []
    waiting = threading.Thread(target=lambda: found.append(proxy.await_dropped_reply(WATCHDOG)))
    waiting.start()
    near.send("x")
    far.receive_until("x")
    for _ in range(100):
        proxy.counts()
    far.send("y")
    while waiting.is_alive():
        proxy.counts()
        waiting.join(0.001)
    assert found == [("a", "b")]


# --- limited bandwidth ---------------------------------------------------------------------------


def test_limited_link_keeps_order_and_takes_the_time_of_its_bytes(
    proxy: Proxy, place: RawServer
) -> None:
    near, far = place.connect_pair(proxy.link("a", "b", place.address))
    proxy.limit("*", "*", 1_000_000)
    for sender, receiver in ((near, far), (far, near)):
        texts, began = ["first", "x" * 200_000, "last"], monotonic()
        sender.send(*texts)
        assert receiver.receive_until("last") == texts
        assert monotonic() - began >= 0.2


def test_connections_share_a_limited_link_until_the_limit_ends(
    proxy: Proxy, place: RawServer
) -> None:
    address, large = proxy.link("a", "b", place.address), "x" * (15 << 20)
    (near, far), (near_control, far_control) = (place.connect_pair(address) for _ in range(2))
    proxy.limit("a", "b", 10_000)
    near.send(large)
    eventually(lambda: proxy.total().requests == 1)
    near_control.send("small")
    assert far_control.receive_until("small") == ["small"]
    assert far.read(), "a part of the large message has arrived"
    assert not far.items
    near.sock.close()
    proxy.limit("a", "b", 0)
    assert far.receive_all() == [large]
    with pytest.raises(UsageError, match="at least 10000 bytes"):
        proxy.limit("a", "b", -1)
