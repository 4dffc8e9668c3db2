"""Fast socket functions, compared with pyzmq's own, message by message."""

from __future__ import annotations

import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq
from support import ci_or_full, eventually

from engine.kernels.zmq_frames import FrameSocket, HeartbeatThread, Poller, next_pause
from engine.sansio import NEVER
from engine.wire import envelope
from engine.wire.envelope import PREFIX_BYTES

FOREVER_MS = 3_600_000
"""Timeout of a poll that must end by itself."""


class SocketPair:
    """A connected pair of a ROUTER and a DEALER."""

    def __init__(self, folder: Path) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.router, self.dealer = self.context.socket(zmq.ROUTER), self.context.socket(zmq.DEALER)
        self.router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.router.bind(f"ipc://{folder}/s")
        self.dealer.connect(f"ipc://{folder}/s")
        self.dealer.send(b"hello")
        self.route = self.router.recv_multipart()[0]
        self.here, self.there = (
            FrameSocket(self.router, routed=True),
            FrameSocket(self.dealer, routed=False),
        )

    def receive(self, frames: int, proven: dict[Any, Any] | None = None) -> tuple[list[Any], ...]:
        """Return the messages at the router once there are so many."""
        requests: list[Any] = []
        others: list[Any] = []

        def taken() -> bool:
            more = self.here.receive(100, 1 << 20, proven)
            requests.extend(more[0])
            others.extend(more[1])
            return len(requests) + len(others) + self.here.malformed >= frames

        eventually(taken)
        return requests, others


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[SocketPair]:
    found = SocketPair(tmp_path)
    yield found
    found.context.destroy(linger=0)


def test_receive_without_messages_returns_nothing(pair: SocketPair) -> None:
    assert pair.here.receive(10, 1000) == ([], [])
    assert pair.there.receive(10, 1000) == ([], [])


def test_received_frames_equal_sent_frames(pair: SocketPair) -> None:
    rng = random.Random(1)
    sent = [rng.randbytes(rng.choice((0, 1, 29, 64, 5000, 100_000))) for _ in range(60)]
    for body in sent:
        pair.dealer.send(body)
    assert pair.receive(60) == ([], [(pair.route, body) for body in sent])
    for body in sent:
        assert pair.here.send(pair.route, body[:7], body[7:]) == 0
    assert [pair.dealer.recv() for _ in sent] == sent
    for body in sent:
        assert pair.there.send(None, b"", body) == 0
    assert [pair.router.recv_multipart() for _ in sent] == [[pair.route, body] for body in sent]


def test_receive_respects_its_limits(pair: SocketPair) -> None:
    for number in range(9):
        pair.dealer.send(b"%d" % number)
    eventually(lambda: pair.router.poll(0))
    eventually(lambda: pair.here.receive(1, 100)[1])
    second = eventually(lambda: pair.here.receive(100, 1)[1])
    assert second == [(pair.route, b"1")], "its size was enough"
    _, rest = pair.receive(7)
    assert [body for _, body in rest] == [b"%d" % number for number in range(2, 9)]


def test_messages_of_other_than_one_frame_are_dropped_and_counted(pair: SocketPair) -> None:
    pair.dealer.send(b"before")
    pair.dealer.send_multipart([b"two", b"parts"])
    pair.dealer.send_multipart([b"", b"", b"three"])
    pair.dealer.send(b"after")
    _, others = pair.receive(4)
    assert [body for _, body in others] == [b"before", b"after"]
    assert pair.here.malformed == 2


def _request(link: int, body: bytes) -> bytes:
    return envelope.pack(99, 7, link, body)


def test_requests_are_separated_from_other_frames(pair: SocketPair) -> None:
    prefix = _request(5, b"")[:PREFIX_BYTES]
    proven = {prefix: (pair.route, "five")}
    frames = [
        _request(5, b"abc"),
        _request(5, b""),
        _request(6, b"abc"),  # another link
        _request(5, b"abc") + b"x",  # the announced length is wrong
        _request(5, b"abc")[:-1],
        prefix,
        b"",
        _request(5, bytes(70_000)),
    ]
    for frame in frames:
        pair.dealer.send(frame)
    requests, others = pair.receive(len(frames), proven)
    assert requests == [("five", b"abc"), ("five", b""), ("five", bytes(70_000))]
    assert [body for _, body in others] == frames[2:7]


def test_frame_from_another_route_is_no_request(pair: SocketPair) -> None:
    proven = {_request(5, b"")[:PREFIX_BYTES]: (b"another route", "five")}
    pair.dealer.send(_request(5, b"abc"))
    assert pair.receive(1, proven) == ([], [(pair.route, _request(5, b"abc"))])


def test_sending_to_unknown_route_returns_an_error(pair: SocketPair) -> None:
    assert pair.here.send(b"unknown", b"", b"x") == zmq.EHOSTUNREACH
    assert pair.here.send(pair.route, b"", b"x") == 0


def test_sending_to_full_queue_returns_eagain(tmp_path: Path) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    dealer = context.socket(zmq.DEALER)  # an unknown route
    frames = FrameSocket(dealer, routed=False)
    assert frames.send(None, b"", b"x") == zmq.EAGAIN
    context.destroy(linger=0)


def test_a_closed_socket_is_refused(pair: SocketPair) -> None:
    pair.router.close()
    with pytest.raises(ValueError, match="closed"):
        pair.here.receive(1, 1)
    with pytest.raises(ValueError, match="closed"):
        pair.here.send(b"", b"", b"")


def test_responses_are_sent_in_one_call(pair: SocketPair) -> None:
    """The result equals single sends in envelopes; unknown links and missing peers are reported."""
    ways = {"here": (pair.route, 77), "gone": (b"unknown", 78)}
    responses = [(link, os.urandom(n * 40)) for n, link in enumerate(("here", "gone", "?", "here"))]
    assert pair.here.send_responses(161, 5, ways, responses) == [(78, zmq.EHOSTUNREACH), (0, 0)]
    found: list[Any] = []
    eventually(lambda: len(found) == 2 or found.extend(pair.there.receive(9, 1 << 20)[1]))
    assert found == [envelope.pack(161, 5, 77, body) for link, body in responses if link == "here"]


def test_client_that_does_not_read_loses_responses(tmp_path: Path) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        router = context.socket(zmq.ROUTER)
        router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        router.setsockopt(zmq.SNDHWM, 1)
        router.bind(f"ipc://{tmp_path}/s")
        dealer = context.socket(zmq.DEALER)
        dealer.setsockopt(zmq.RCVHWM, 1)
        dealer.connect(f"ipc://{tmp_path}/s")
        dealer.send(b"hello")
        here = FrameSocket(router, routed=True)
        ways = {"it": (router.recv_multipart()[0], 3)}
        lost = here.send_responses(1, 1, ways, [("it", bytes(1 << 20))] * 100)
        assert lost
        assert set(lost) == {(3, zmq.EAGAIN)}
    finally:
        context.destroy(linger=0)


# --- polling --------------------------------------------------------------------------------------


class PolledPair:
    """A socket pair and a pipe with a poller."""

    def __init__(self, pair: SocketPair, spin: int) -> None:
        self.pair = pair
        self.read, self.write = os.pipe()
        self.poller = Poller(spin, short_wait_us=3_600_000_000)
        for source in (pair.here, self.read, pair.there):
            self.poller.add(source)

    def ready(self, milliseconds: int = 0) -> set[Any]:
        return {getattr(one, "socket", one) for one in self.poller.poll(milliseconds)}

    def close(self) -> None:
        os.close(self.read)
        os.close(self.write)


@pytest.fixture(params=[0, 300], ids=["sleeps", "spins"])
def polled(pair: SocketPair, request: pytest.FixtureRequest) -> Iterator[PolledPair]:
    found = PolledPair(pair, request.param)
    yield found
    found.close()


def test_poller_returns_readable_sources(polled: PolledPair) -> None:
    """The poller is right after any sequence of sends, partial or complete reads, and polls. The
    expected result is counted, because reading it from ZeroMQ would clear the descriptors."""
    rng = random.Random(3)
    pair, pipe = polled.pair, polled.read
    router, dealer = pair.here.socket, pair.there.socket
    there: Counter[Any] = Counter()
    for _ in range(ci_or_full(3000, 100_000)):
        many = rng.choice((1, 2, 100))
        match rng.randrange(7):
            case 0 if there[router] < 500:
                assert pair.there.send(None, b"a", bytes(rng.randrange(2000))) == 0
                there[router] += 1
            case 1 if there[dealer] < 500:
                assert pair.here.send(pair.route, b"b", bytes(rng.randrange(2000))) == 0
                there[dealer] += 1
            case 2:
                there[router] -= sum(map(len, pair.here.receive(many, 1 << 20)))
            case 3:
                there[dealer] -= sum(map(len, pair.there.receive(many, 1 << 20)))
            case 4:
                there[pipe] += os.write(polled.write, b"!")
            case 5 if there[pipe]:
                there[pipe] -= len(os.read(pipe, many))
        if rng.random() < 0.5:
            right = {source for source, left in there.items() if left}
            assert polled.ready() <= right
            eventually(lambda right=right: polled.ready() == right)


def test_unread_source_is_reported_again(polled: PolledPair) -> None:
    """A descriptor only signals once, so a reader that leaves messages must not block in the next
    poll."""
    for _ in range(3):
        polled.pair.there.send(None, b"", b"frame")
    router = polled.pair.here
    for left in (3, 2, 1):
        for _ in range(3):
            assert polled.ready(FOREVER_MS) == {router.socket}
            assert not router.idle
        requests, others = router.receive(1, 1 << 20)
        assert len(requests) + len(others) == 1, left
    assert polled.ready() == set()
    assert router.idle


def test_message_arriving_during_send_is_reported(polled: PolledPair) -> None:
    """Sending also clears the descriptor."""
    pair = polled.pair
    assert polled.ready() == set()
    pair.there.send(None, b"", b"frame")
    eventually(lambda: pair.here.socket.getsockopt(zmq.FD) in readable(polled.poller))
    for _ in range(200):  # now there is nothing left to read
        pair.here.send(pair.route, b"", b"")
    assert polled.ready(FOREVER_MS) >= {pair.here.socket}


@pytest.mark.parametrize("polled", [300], indirect=True)
@pytest.mark.parametrize(
    ("waits", "spins"), [("+-", 1), ("-", 0), ("-+", 0), ("--", 0), ("!+-", 0)]
)
def test_poller_spins_only_when_busy(polled: PolledPair, waits: str, spins: int) -> None:
    """Waits for available (+) and missing messages, and (!) without permission for busy polling."""
    polled.poller.may_spin = not waits.startswith("!")
    for wait in waits.lstrip("!"):
        if wait == "+":
            os.write(polled.write, b"!")
        ready = polled.ready(20)
        assert ready == ({polled.read} if wait == "+" else set())
        if ready:
            os.read(polled.read, 1)
    assert polled.poller.spin_count == spins


@pytest.mark.parametrize("polled", [1_000_000_000], indirect=True)
@pytest.mark.parametrize("comes", [True, False])
def test_spinning_poller_sees_messages_and_stops_in_time(polled: PolledPair, comes: bool) -> None:
    os.write(polled.write, b"!")
    assert polled.ready(20) == {polled.read}  # the last wait was short
    os.read(polled.read, 1)
    timer = threading.Timer(0.02, lambda: os.write(polled.write, b"!"))
    if comes:
        timer.start()
    assert polled.ready(FOREVER_MS if comes else 20) == ({polled.read} if comes else set())
    timer.cancel()
    assert polled.poller.spin_count == 1


@pytest.fixture
def crowd() -> Iterator[None]:
    """Another process needs the only processor that this process may use."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})
    try:
        script = "print(flush=True)\nwhile True: pass"
        with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as other:
            assert other.stdout is not None
            other.stdout.readline()
            yield
            other.kill()
    finally:
        os.sched_setaffinity(0, before)


@pytest.mark.skipif(sys.platform != "linux", reason="processes are bound to a processor")
@pytest.mark.parametrize("polled", [1_000_000], indirect=True)
def test_poller_pauses_spinning_on_a_busy_machine(polled: PolledPair, crowd: None) -> None:
    def spins(milliseconds: int) -> int:
        """Wait for an available message and then in vain, which uses busy polling if the first wait
        was short."""
        os.write(polled.write, b"!")
        assert polled.ready(20) == {polled.read}
        os.read(polled.read, 1)
        assert polled.ready(milliseconds) == set()
        return polled.poller.spin_count

    def left() -> bool:
        """Return whether no wait uses busy polling, within a tenth of a second after one that
        did."""
        began, before = time.monotonic(), polled.poller.spin_count
        if spins(20) == before:
            return False
        many = [spins(1) for _ in range(5)]
        if time.monotonic() - began > 0.1:
            return False
        assert many == [before + 1] * 5
        return True

    eventually(left)


def readable(poller: Poller) -> set[int]:
    return set(select.select(poller.descriptors(), [], [], 0)[0])


def test_pause_doubles_under_contention_up_to_its_limit() -> None:
    """The longest pause, in nanoseconds, does not fit a C int."""
    pauses = [100_000_000]
    for _ in range(7):
        pauses.append(next_pause(pauses[-1], contended=True))
    assert [pause // 1_000_000 for pause in pauses] == [100, 200, 400, 800, 1600, 3200, 3200, 3200]


def test_pause_shrinks_slowly_without_contention() -> None:
    assert next_pause(3_200_000_000, contended=False) == 3_000_000_000
    assert next_pause(100_000_000, contended=False) == 100_000_000


def test_poller_waits_for_its_timeout(polled: PolledPair) -> None:
    begin = time.monotonic()
    assert polled.ready(60) == set()
    assert time.monotonic() - begin >= 0.058


def test_arriving_message_wakes_the_poller(polled: PolledPair) -> None:
    for wake, source in (
        (lambda: os.write(polled.write, b"!"), polled.read),
        (lambda: polled.pair.here.send(polled.pair.route, b"", b""), polled.pair.there.socket),
    ):
        timer = threading.Timer(0.02, wake)
        timer.start()
        assert polled.ready(FOREVER_MS) == {source}
        timer.join()
        if source == polled.read:
            os.read(polled.read, 1)


def test_excluded_source_is_not_polled(polled: PolledPair) -> None:
    pair, read = polled.pair, polled.read
    os.write(polled.write, b"!")
    pair.here.send(pair.route, b"", b"frame")
    pair.there.send(None, b"", b"frame")
    everything = {pair.here.socket, pair.there.socket, read}
    eventually(lambda: polled.ready() == everything)
    for without in ([pair.here], [read], [pair.there, read], [read, pair.here, pair.there]):
        left = everything - {getattr(one, "socket", one) for one in without}
        assert {getattr(o, "socket", o) for o in polled.poller.poll(20, without)} == left
        assert polled.ready() == everything
    with pytest.raises(ValueError, match="not in list"):
        polled.poller.poll(0, [polled.write])
    assert polled.ready() == everything
    pair.there.receive(9, 1 << 20)
    os.read(read, 1)
    pair.here.receive(9, 1 << 20)
    assert polled.poller.poll(0, [pair.here]) == []
    pair.there.send(None, b"", b"frame")
    begin = time.monotonic()
    assert polled.poller.poll(30, [pair.here]) == []
    assert time.monotonic() - begin >= 0.028
    assert polled.ready(FOREVER_MS) == {pair.here.socket}


def test_polled_source_without_messages_is_idle(polled: PolledPair) -> None:
    """A socket is idle until it is used or a poll finds a message; code that relies on this must
    reset it."""
    router = polled.pair.here
    for _ in range(2):  # it was used before the first poll, and not before the second
        assert polled.ready() == set()
        assert router.idle
        router.idle = False
    polled.pair.there.send(None, b"", b"frame")
    assert polled.ready(FOREVER_MS) == {router.socket}
    assert not router.idle


def test_signal_interrupts_the_poller(polled: PolledPair) -> None:
    signals: list[int] = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    has_returned, main = threading.Event(), threading.get_ident()

    def interrupt() -> None:
        while not has_returned.wait(0.02):  # a signal may arrive before the poll has begun
            signal.pthread_kill(main, signal.SIGUSR1)

    sender = threading.Thread(target=interrupt)
    sender.start()
    try:
        assert polled.ready(FOREVER_MS) == set()
    finally:
        has_returned.set()
        sender.join()
        signal.signal(signal.SIGUSR1, before)
    assert signals


def test_removed_source_is_not_polled(polled: PolledPair) -> None:
    poller, pair = polled.poller, polled.pair
    assert len(poller) == len(poller.descriptors()) == 3
    os.write(polled.write, b"!")
    pair.here.send(pair.route, b"", b"")
    eventually(lambda: polled.ready() == {polled.read, pair.there.socket})
    poller.remove(pair.here)
    assert polled.ready() == {polled.read, pair.there.socket}
    poller.remove(polled.read)
    assert polled.ready() == {pair.there.socket}
    with pytest.raises(ValueError, match="not in list"):
        poller.remove(polled.read)
    poller.remove(pair.there)
    assert (polled.ready(), len(poller)) == (set(), 0)


def test_polling_a_closed_socket_raises(polled: PolledPair) -> None:
    polled.pair.dealer.close(0)
    with pytest.raises(ValueError, match="closed"):
        polled.poller.poll(0)
    with pytest.raises(ValueError, match="closed"):
        Poller().add(polled.pair.there)


def test_identified_frames_carry_user_and_descriptor(pair: SocketPair) -> None:
    """Without CURVE keys only the descriptor is known, and no user."""
    named = FrameSocket(pair.router, routed=True, identify_peers=True)
    pair.dealer.send(b"one")
    found = eventually(lambda: named.receive(10, 1000)[1])
    ((route, frame, user, way),) = found
    assert (route, frame, user) == (pair.route, b"one", b"")
    with socket.socket(fileno=os.dup(int(way))) as connection:
        connection.getpeername()  # fails for the listening socket


# --- heartbeats -----------------------------------------------------------------------------------

INTERVAL = 1_000_000


def test_heartbeats_leave_between_other_frames_while_the_loop_computes(pair: SocketPair) -> None:
    thread, frames, sent = HeartbeatThread(INTERVAL, NEVER), Counter[bytes](), 0
    thread.set_frame(pair.there, b"earlier")
    thread.set_frame(pair.there, b"alive")
    thread.begin_work()
    while frames[b"alive"] < 20:
        sent += not pair.there.send(None, b"other", b"")
        pair.there.receive(1, 1)
        frames.update(frame for _, frame in pair.here.receive(100, 1 << 20)[1])
    beats = thread.end_work()
    thread.close()
    while pair.there.send(None, b"end", b""):
        frames.update(frame for _, frame in pair.here.receive(100, 1 << 20)[1])
    while not frames[b"end"]:
        frames.update(frame for _, frame in pair.receive(1)[1])
    assert frames.pop(b"alive") <= beats  # a full queue refuses a heartbeat, as any other frame
    assert frames == {b"other": sent, b"end": 1}


def test_heartbeats_of_an_iteration_end_at_its_limit_of_cpu_time(pair: SocketPair) -> None:
    thread = HeartbeatThread(INTERVAL, 1)
    thread.set_frame(pair.there, b"alive")
    for _ in range(2):
        thread.begin_work()
        while not pair.here.receive(1, 1)[1]:
            pass
        sum(range(2_000_000))
        assert thread.end_work() == 1
    thread.close()


def test_blocked_loop_sends_no_heartbeats(pair: SocketPair) -> None:
    """A second thread sends its heartbeats to measure out the time for which this one blocks."""

    def compute() -> None:
        clock = HeartbeatThread(INTERVAL, NEVER)
        clock.set_frame(pair.there, b"tick")
        clock.begin_work()
        ticks = 0
        while ticks < 100:
            ticks += len(pair.here.receive(100, 1 << 20)[1])
        clock.close()

    thread, other = HeartbeatThread(INTERVAL, NEVER), threading.Thread(target=compute)
    other.start()
    thread.begin_work()
    other.join()
    assert thread.end_work() < 50
    thread.close()
