"""Clients of `crowds.py`, each in a process of its own: probe, lease holders, watchers.

They receive commands as lines of JSON on stdin, and answer each with a line. Times are seconds of
CLOCK_MONOTONIC, which all processes of a computer share. Frames are packed here instead of by the
client library, so that many clients take little CPU time from the servers on the same cores; the
probe uses the client library.
"""

from __future__ import annotations

import gc
import json
import os
import random
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from queue import Empty, SimpleQueue
from threading import Thread
from time import monotonic, sleep
from typing import Any

import zmq

from engine.kernels.zmq_frames import Poller
from engine.kv.client import operations
from engine.kv.client.core import ClientCore
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.commands import (
    OK,
    lease_grant,
    lease_keep_alive,
    lease_revoke,
    pack_frame,
    prefix_end,
    put,
    request,
    unpack_answers,
)
from engine.kv.messages import (
    WRITE,
    ClientRequest,
    ClientResponse,
    GetWatchStatus,
    Watch,
    WatchEvents,
    WatchStatus,
)
from engine.runtime.blocking_client import CallRunner
from engine.sansio import LinkChanged, Received
from engine.wire.reconnecting_dialer import ReconnectingDialer

FRAME = 50
"""Number of requests that the client sends together in one frame."""
WINDOW = 4
"""Maximum number of frames in flight."""
STATUS_INTERVAL = 1.0
CREDIT = 16
VALUE = bytes(64)


class Connection:
    """A connection to one replica, without the client library."""

    def __init__(self, address: str, context: zmq.Context[Any], poller: Poller) -> None:
        self.socket = ReconnectingDialer(address, role="client", context=context)
        self.poller = poller
        for source in self.socket.pollables():
            poller.add(source)
        self.connected = False

    def poll_messages(self) -> list[Any]:
        found = []
        for event in self.socket.poll():
            if isinstance(event, LinkChanged):
                self.connected = event.up
            elif isinstance(event, Received):
                found.append(event.message)
        return found

    def send(self, message: Any) -> None:
        """Send a message, and wait while the send queue is full."""
        while not self.socket.send(message):
            assert self.connected, "the leader is gone"
            sleep(0.0005)


class ClientGroup:
    """Common part of the clients: connections, and the command loop of `main`."""

    def __init__(self, address: str, lines: int = 1) -> None:
        self.poller, context = Poller(), zmq.Context()
        self.connections = [Connection(address, context, self.poller) for _ in range(lines)]
        while not all(line.connected for line in self.connections):
            self.poller.poll(10)
            for line in self.connections:
                line.poll_messages()

    def run(self, orders: SimpleQueue[Any]) -> None:
        while True:
            try:
                order = orders.get_nowait()
            except Empty:
                self.idle()
                continue
            if order is None:
                return
            print_json(getattr(self, order.pop("do"))(**order))

    def idle(self) -> None:
        self.poller.poll(5)
        for line in self.connections:
            line.poll_messages()

    def run_requests(
        self, requests: Iterator[tuple[Any, ...]], pace: float
    ) -> list[tuple[Any, ...]]:
        """Send all requests at this rate per second (0: as fast as they are answered). Returns the
        responses in order, which must all be OK."""
        line, begin, sent = self.connections[0], monotonic(), 0
        answers: dict[int, list[tuple[Any, ...]]] = {}
        number, waiting, more = 0, 0, True
        while more or waiting:
            while more and waiting < WINDOW and (not pace or sent <= (monotonic() - begin) * pace):
                part = [one for _, one in zip(range(FRAME), requests, strict=False)]
                more = bool(part)
                if part:
                    number, waiting, sent = number + 1, waiting + 1, sent + len(part)
                    requests_of_frame = [request(b"", 1, one) for one in part]
                    line.send(ClientRequest(WRITE, pack_frame(number, *requests_of_frame)))
            self.poller.poll(1)
            for message in line.poll_messages():
                assert type(message) is ClientResponse, message
                for frame in message.frames:
                    which, answers[which] = unpack_answers(frame)
                    waiting -= 1
        found = [one for which in sorted(answers) for one in answers[which]]
        failed = [one for one in found if one[0] != OK]
        assert not failed, f"{len(failed)} requests failed, perhaps as a lease ended: {failed[0]}"
        return found


class LeaseHolders(ClientGroup):
    """Client with many leases, each with one key."""

    ids: list[int]

    def grant(self, count: int, ttl: float, pace: float) -> dict[str, Any]:
        """Grant leases. Each takes two requests, one of which writes its key."""
        grant_request = lease_grant(round(ttl * 1000))
        begin = alive = monotonic()
        self.ids = []
        for first in range(0, count, 500):
            if monotonic() > alive + ttl / 3:  # renew early leases before all are granted
                alive = monotonic()
                self.alive(0, len(self.ids), 0, pace)
            some = range(first, min(first + 500, count))
            granted = self.run_requests((grant_request for _ in some), pace)
            ids = [one[2] for one in granted]
            keys = [b"leased-%08d" % number for number in some]
            puts = (put(key, VALUE, lease) for key, lease in zip(keys, ids, strict=True))
            self.run_requests(puts, pace)
            self.ids += ids
        return {"a_second": count / (monotonic() - begin)}

    def alive(self, first: int, last: int, seconds: float, pace: float) -> dict[str, Any]:
        """Renew the leases from index `first` up to `last` repeatedly for `seconds`, or once if
        that is 0."""
        begin = monotonic()

        def requests_of_frame() -> Iterator[tuple[Any, ...]]:
            while True:
                for number in self.ids[first:last]:
                    if seconds and monotonic() - begin > seconds:
                        return
                    yield lease_keep_alive(number)
                if not seconds:
                    return

        answers = self.run_requests(requests_of_frame(), pace)
        return {"a_second": len(answers) / (monotonic() - begin)}

    def revoke(self, first: int, last: int, pace: float) -> dict[str, Any]:
        begin = monotonic()
        answers = self.run_requests((lease_revoke(number) for number in self.ids[first:last]), pace)
        return {"a_second": len(answers) / (monotonic() - begin)}

    def write(self, count: int, prefix: str, pace: float) -> dict[str, Any]:
        """Write plain keys once each, without a lease."""
        begin = monotonic()
        puts = (put(b"%s%08d" % (prefix.encode(), n), VALUE) for n in range(count))
        self.run_requests(puts, pace)
        return {"a_second": count / (monotonic() - begin), "began": begin}


class Watchers(ClientGroup):
    """Client with many watches over several connections."""

    def __init__(self, address: str, lines: int) -> None:
        super().__init__(address, lines)
        self.event_count = 0
        self.last = self._status_sent_at = 0.0
        self.watches: list[tuple[int, Watch]] = []

    def watch(self, count: int, hot: int, prefixes: int, after: int, pace: float) -> dict[str, Any]:
        """Register `count` watches: the last `hot` of them on a single key, `prefixes` before them
        on prefixes, and each of the others on a key of its own."""
        single = count - hot - prefixes
        for number in range(count):
            start, end = b"watched-%08d" % number, None
            if number >= single + prefixes:
                start = b"hot-00000000"
            elif number >= single:
                start = b"watched-%06d" % (number - single)
                end = prefix_end(start)
            watch = Watch(number + 1, start, end, after, CREDIT)
            self.watches.append((number % len(self.connections), watch))
        self._send_watches(self.watches, pace)
        return {}

    def _send_watches(self, watches: list[tuple[int, Watch]], pace: float) -> None:
        begin = monotonic()
        for at, (line, watch) in enumerate(watches):
            while pace and at > (monotonic() - begin) * pace:
                self.receive_events(1)
            self.connections[line].send(watch)
            if at % 1000 == 0:
                self.receive_events(0)

    def reset(self) -> dict[str, Any]:
        self.event_count = 0
        return {}

    def count(self, want: int, seconds: float) -> dict[str, Any]:
        """Wait until `want` events have arrived, or `seconds` have passed. Return their number and
        the time of the last."""
        deadline = monotonic() + seconds
        while self.event_count < want and monotonic() < deadline:
            self.receive_events(5)
        return {"events": self.event_count, "last": self.last}

    def cancel(self, count: int, pace: float) -> dict[str, Any]:
        ended = [(line, watch._replace(credit=0)) for line, watch in self.watches[:count]]
        self._send_watches(ended, pace)
        return {}

    def receive_events(self, milliseconds: int) -> None:
        self.poller.poll(milliseconds)
        for line in self.connections:
            for message in line.poll_messages():
                if type(message) is WatchEvents:
                    assert not message.compacted, message
                    self.event_count += len(message.events)
                    self.last = monotonic()
                else:
                    assert type(message) is WatchStatus, message
        if monotonic() > self._status_sent_at + STATUS_INTERVAL:
            self._status_sent_at = monotonic()
            # The client library does this for all watches of a connection.
            for line in self.connections:
                line.send(GetWatchStatus(1))

    def idle(self) -> None:
        self.receive_events(5)


class Probe:
    """Client that writes all the time, with a fixed number of outstanding requests."""

    def __init__(self, endpoints: Sequence[str], lanes: int) -> None:
        self.core = ClientCore(endpoints, random.Random(os.urandom(8)))
        self.caller = CallRunner(timeout=10.0)
        self.lanes: list[tuple[PendingRequest, float]] = []
        self.acks: deque[tuple[float, float]] = deque()
        """(time, latency) of each acknowledged write."""
        for lane in range(lanes):
            self.lanes.append(self.start_write(lane))

    def start_write(self, lane: int) -> tuple[PendingRequest, float]:
        plan = operations.put(b"probe-%d" % lane, VALUE)
        now, timeout = self.caller.now(), self.caller.timeout_ns
        return self.core.submit(
            plan.mode, plan.command, timeout, now, deduplicate=plan.deduplicate
        ), monotonic()

    def run(self, orders: SimpleQueue[Any]) -> None:
        lanes = self.lanes
        while True:
            self.caller.run_until(self.core, lambda: any(one.done for one, _ in lanes), 0.05)
            now = monotonic()
            for lane, (ticket, requests_of_frame) in enumerate(lanes):
                if ticket.done:
                    assert ticket.error is None, ticket.error
                    self.acks.append((now, now - requests_of_frame))
                    lanes[lane] = self.start_write(lane)
            if not orders.empty():
                order = orders.get()
                if order is None:
                    return
                print_json(self.report(**order))

    def report(self, begin: float, end: float) -> dict[str, Any]:
        """Return statistics of the writes that were acknowledged in this interval."""
        while self.acks and self.acks[0][0] < begin - 5:
            self.acks.popleft()
        within = [one for one in self.acks if begin <= one[0] <= end]
        took = sorted(one[1] for one in within)
        times = [begin, *(one[0] for one in within), end]
        gap = max(later - one for one, later in pairwise(times))
        if not took:
            return {"writes": 0, "gap_ms": gap * 1e3}
        return {
            "writes": len(took),
            "a_second": len(took) / (end - begin),
            "p50_ms": took[len(took) // 2] * 1e3,
            "p99_ms": took[min(len(took) - 1, len(took) * 99 // 100)] * 1e3,
            "max_ms": took[-1] * 1e3,
            "gap_ms": gap * 1e3,
        }


def print_json(what: Any) -> None:
    print(json.dumps(what), flush=True)


def main() -> None:
    kind, number, *addresses = sys.argv[1:]
    made: dict[str, Callable[[], Any]] = {
        "probe": lambda: Probe(addresses, int(number)),
        "leases": lambda: LeaseHolders(addresses[0]),
        "watches": lambda: Watchers(addresses[0], int(number)),
    }
    one = made[kind]()
    gc.freeze()
    gc.disable()  # its pauses would be attributed to the server
    orders: SimpleQueue[Any] = SimpleQueue()

    def read() -> None:
        for line in sys.stdin:
            orders.put(json.loads(line))
        orders.put(None)

    Thread(target=read, daemon=True).start()
    print_json({})
    one.run(orders)


if __name__ == "__main__":
    main()
