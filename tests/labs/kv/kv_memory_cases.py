"""Memory tests of the KV labs (kvsrv of 2024, kvsrv1 of 2025), about the server's process.

They measure its live heap before and after (`heap_probe`). Two features of this store are missing
in the labs' server: it caches the end of its log, so the cache is filled before the first
measurement, and it keeps a history for watches, which is disabled. A hundred thousand clients are
simulated by as many sessions over one connection, which the server cannot distinguish.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from labs.kv import heap_probe
from labs.kv.kv_cases import Make, disable_history
from support import IN_CI, ci_or_full

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.messages import READ, WRITE, ClientRequest, ClientResponse, GetTime, Time
from engine.replica.client_messages import Rejected
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, Received, Send, peer

MEGABYTE = 1 << 20
LARGE = 10 * MEGABYTE
HALF = LARGE // 2
PROGRAM = str(Path(__file__).with_name("kv_mutant_server.py"))
CACHE_BYTES = 16 * MEGABYTE
"""Size of the cached end of the log."""
FRAME = 256
WINDOW = 4
"""Frames in flight."""
CACHE_SLACK_BYTES = ci_or_full(MEGABYTE, 0)
"""Tolerance for the log cache, which evicts whole entries. A soak uses the labs' limits."""


class RequestSender:
    """Sends frames of requests directly to one server, as fast as it responds. A context manager.

    AssertionError for every response other than `OK`.
    """

    def __init__(self, lab: Any) -> None:
        self._lab, self._link = lab, peer(lab.endpoints()[0])
        self._environment = SocketEnvironment()
        self._number = 0
        self.birth = 0
        self.window, self.frame = WINDOW, FRAME

    def __enter__(self) -> RequestSender:
        self._environment.keep_connected([self._link.principal])
        self._lab.until(self._knows_time, "the time of the store")
        return self

    def __exit__(self, *error: object) -> None:
        self._environment.close()

    def session(self, number: int) -> bytes:
        """Return the session of the client with this number."""
        return commands.new_session(self.birth, number.to_bytes(8, "big"))

    def run(self, how: int, requests: Iterable[tuple[Any, ...]]) -> int:
        """Send all requests in frames and return their number. Rejected frames are sent again, so
        the order may change."""
        frames, going, total = _frames(requests, self.frame), {}, 0
        more = True
        deadline = self._lab.now() + self._lab.wait_seconds
        while more or going:
            while more and len(going) < self.window:
                part = next(frames, None)
                if part is None:
                    more = False
                    break
                self._number += 1
                going[self._number] = part
                self._send(ClientRequest(how, commands.pack_frame(self._number, *part)))
            for number, count, good in self._receive():
                if number in going and good:
                    assert count == len(going.pop(number))
                    total += count
                    deadline = self._lab.now() + self._lab.wait_seconds
                elif number in going:
                    self._send(ClientRequest(how, commands.pack_frame(number, *going[number])))
            assert self._lab.now() < deadline, "no answer"
        return total

    def _receive(self) -> Iterator[tuple[int, int, bool]]:
        """Yield (frame number, number of responses, whether it was executed)."""
        self._environment.wait(self._environment.now() + SECOND // 50)
        for event in self._environment.poll(4096, 1 << 26):
            message = event.message if type(event) is Received else None
            if type(message) is Time:
                self.birth = max(1, message.time)
            elif type(message) is Rejected:
                assert not message.unknown, message.reason
                yield from ((number, 0, False) for number in message.numbers)
            for frame in message.frames if type(message) is ClientResponse else ():
                number, answers = commands.unpack_answers(frame)
                codes = {answer[0] for answer in answers}
                assert codes == {commands.OK}, answers[:3]
                yield number, len(answers), True

    def _knows_time(self) -> bool:
        self._send(GetTime(0))
        assert not list(self._receive()), "an answer to nothing"
        return self.birth > 0

    def _send(self, message: Any) -> None:
        self._environment.send([Send(self._link, message)])


def _frames(requests: Iterable[tuple[Any, ...]], limit: int) -> Iterator[list[tuple[Any, ...]]]:
    part: list[tuple[Any, ...]] = []
    for one in requests:
        part.append(one)
        if len(part) == limit:
            yield part
            part = []
    if part:
        yield part


def connect_sender(lab: Any) -> RequestSender:
    """Configure the only server for large values without an event history, and connect to it."""
    lab.leader()
    disable_history(lab)
    lab.configure(value_bytes=11 * MEGABYTE, request_bytes=12 * MEGABYTE)
    return RequestSender(lab)


def fill_log_cache(sender: RequestSender) -> None:
    """Fill the cached end of the log, and everything else that is allocated only once."""
    text = b"." * MEGABYTE
    for _ in range(2 * CACHE_BYTES // MEGABYTE):
        sender.run(WRITE, [(b"", 1, *commands.put(b"fill", text))])


class Heap:
    """The live heap of a lab's only server."""

    def __init__(self, lab: Any, socket_path: str) -> None:
        self._lab, self._socket_path = lab, socket_path

    def size(self) -> int:
        return heap_probe.heap_bytes(self._socket_path)

    def check_growth(self, before: int, limit: int, what: str) -> None:
        """Check that the heap gets to at most `limit` bytes over `before`. That may take a moment:
        retries of slow requests may still be in flight."""
        limit += CACHE_SLACK_BYTES
        deadline = self._lab.now() + self._lab.wait_seconds
        while (growth := self.size() - before) > limit and self._lab.now() < deadline:
            self._lab.run_for(0.1)
        assert growth <= limit, f"{growth:,} bytes more for {what}; the limit is {limit:,}"
        self._lab.measurements.append(f"{what}: {growth:,} bytes more, of {limit:,}")


@contextmanager
def measured_server(make: Make, **how: Any) -> Iterator[tuple[Any, RequestSender, Heap]]:
    """Start one server with a heap probe. Yields its lab, a connection and its heap."""
    if not heap_probe.SUPPORTED:
        stop = pytest.fail if IN_CI else pytest.skip
        stop("measuring the heap needs glibc 2.33 or later and a Python with the GIL")
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/heap"
        lab = make(1, program=PROGRAM, flags=("--heap-socket", path), **how)
        with connect_sender(lab) as sender:
            yield lab, sender, Heap(lab, path)


def mem_get(make: Make) -> None:
    """Reading a large value leaves nothing in memory."""
    with measured_server(make, unreliable=True) as (lab, sender, heap):
        fill_log_cache(sender)
        before = heap.size()
        first, second = lab.clerk(), lab.clerk()
        first.store.put("k", b"x" * LARGE)
        for clerk in (first, second):
            found = clerk.store.get("k")
            assert found is not None
            assert len(found.value) == LARGE
        second.store.put("k", b"0")
        heap.check_growth(before, LARGE, "two reads of 10 MiB")


def many_large_answers(make: Make, reads: int = 40) -> None:
    """A client requests a megabyte in each of many frames at once, beyond the lab. The responses of
    one loop iteration exceed the message limit. Also no value grows longer than a response can
    carry."""
    lab = make(1)
    with connect_sender(lab) as sender:
        sender.run(WRITE, [(b"", 1, *commands.put(b"k", b"x" * MEGABYTE))])
        sender.window, sender.frame = reads, 1
        assert sender.run(READ, [commands.get(b"k")] * reads) == reads
        store = lab.clerk().store
        store.append("long", b"x" * LARGE)
        with pytest.raises(RefusedError, match="the value is too long"):
            store.append("long", b"x" * LARGE)
        found = store.get("long")
        assert found is not None
        assert len(found.value) == LARGE


def mem_put(make: Make) -> None:
    """A replaced large value is freed."""
    with measured_server(make) as (lab, sender, heap):
        fill_log_cache(sender)
        before = heap.size()
        lab.clerk().store.put("k", b"x" * LARGE)
        lab.clerk().store.put("k", b"")
        heap.check_growth(before, LARGE, "a value of 10 MiB that was replaced")


def mem_append(make: Make) -> None:
    """Two large appends take little more than their result. The lab's have 10 MiB; their result
    would exceed the limit for responses and be refused."""
    with measured_server(make) as (lab, sender, heap):
        fill_log_cache(sender)
        before = heap.size()
        for _ in range(2):
            lab.clerk().store.append("k", b"x" * HALF)
        heap.check_growth(before, 3 * HALF, "two appends of 5 MiB")


def mem_put_many(make: Make, clients: int = 100_000) -> None:
    """A client that has put once takes 200 bytes."""
    with measured_server(make) as (lab, sender, heap):
        fill_log_cache(sender)
        sender.window = 1  # entries of equal size keep the cached end of the log constant
        text = b"." * 1000
        sender.run(WRITE, ((b"", 1, *commands.put(b"k", text)) for _ in range(clients)))
        before = heap.size()
        puts = ((sender.session(n), 1, *commands.put(b"k", text)) for n in range(clients))
        assert sender.run(WRITE, puts) == clients
        with lab.clerk().store as store:
            assert store.info().sessions >= clients
        heap.check_growth(before, 200 * clients, f"{clients:,} clients that put")


def mem_get_many(make: Make, clients: int = 100_000) -> None:
    """A client that only reads takes no session: ten bytes."""
    with measured_server(make) as (lab, sender, heap):
        lab.clerk().store.put("k", b"." * 10)
        fill_log_cache(sender)
        gets = [commands.get(b"k")] * clients
        sender.run(READ, gets)
        before = heap.size()
        assert sender.run(READ, gets) == clients
        heap.check_growth(before, 10 * clients, f"{clients:,} clients that get")


def mem_appends(make: Make, appends: int = 1000, size: int = 1000) -> None:
    """A value that grew to a megabyte takes less than three."""
    with measured_server(make) as (_, sender, heap):
        fill_log_cache(sender)
        before = heap.size()
        text, session = b"." * size, sender.session(1)
        requests = ((session, n, *commands.append(b"k", text)) for n in range(1, appends + 1))
        assert sender.run(WRITE, requests) == appends
        heap.check_growth(before, 3_000_000, f"{appends} appends")


def mem_versions_many(make: Make, clients: int = 100_000) -> None:
    """A versioned put needs no session: ten bytes for each client (the limit of 2026; that of 2025
    is 200)."""
    with measured_server(make) as (_, sender, heap):
        fill_log_cache(sender)
        sender.window = 1  # each version requires the previous one
        text = b"." * 1000
        warm = CACHE_BYTES // len(text) + 2000  # only these frames are in the cache

        def puts(first: int, last: int) -> Iterator[tuple[Any, ...]]:
            return ((b"", 1, *commands.put_version(b"k", text, n)) for n in range(first, last))

        sender.run(WRITE, puts(0, warm))
        before = heap.size()
        assert sender.run(WRITE, puts(warm, warm + clients)) == clients
        heap.check_growth(before, 10 * clients, f"{clients:,} clients that put versions")
