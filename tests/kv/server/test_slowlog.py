"""Slow log of a leader, with the production request handler and a simulated clock."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest
from kv.fixed_level import FIXED_LEVEL

from engine.kernels.checksum import crc32c
from engine.kv import commands
from engine.kv.commands import delete, get, pack_frame, put, request, txn
from engine.kv.messages import LOCAL, READ, WRITE
from engine.kv.server import slowlog
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.server.slowlog import (
    KEY_BYTES,
    SLOWLOG_MAX,
    TIME_RESOLUTION,
    Arrivals,
    InFlight,
    SlowLog,
    format_key,
)
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import Appended, Propose, RequestReadIndex, RequestRefused
from engine.replica.client_messages import SlowRequest, Status
from engine.runtime.histogram import DurationHistogram
from engine.sansio import NEVER, SECOND, Link, ReadState, RequestBatch
from engine.storage.entries import COMMAND, Entry

CLIENT, NAMED_CLIENT = Link("client", 1), Link("client", 2, principal="ann")
MS = SECOND // 1000
SESSION = bytes(8) + b"\1\2\3\4\5\6\7\x08"


class RaftStatus:
    node_id, term, leader, synced_index = 7, 1, 7, 0
    disk_full = False
    role = SimpleNamespace(is_blocked=False)


class FakeEnvironment:
    time = 0

    def now(self) -> int:
        return self.time


class Leader:
    """Replica of a request handler; the test decides when entries are appended, synced and
    committed."""

    has_backlog = False
    log = SimpleNamespace(free_disk_bytes=lambda: 1 << 40)

    group = 1

    def __init__(self) -> None:
        self.raft, self.environment = RaftStatus(), FakeEnvironment()
        self.handler: Any = KvRequestHandler(KvStateMachine(), lambda why: None)
        self.handler.replica, self.handler.levels = self, FIXED_LEVEL
        self.handler.deadlines.check_at, self.handler.deadlines.caught_up_term = NEVER, 1
        self.sent = self.index = 0
        self.bodies: dict[int, bytes] = {}

    def send_encoded(self, kind: int, messages: Sequence[tuple[Link, bytes]]) -> None:
        self.sent += len(messages)

    def status(self, number: int, commands: int, digest: int) -> Status:
        entry: Any = dict.fromkeys(Status._fields, 0)
        entry["counters"] = tuple(self.handler.outcomes.items())
        return Status(**entry | {"figures": ()})

    def step(self, at: int, *queries: tuple[Link, int, bytes], synced_index: int = 0) -> list[Any]:
        """Run one iteration at a time in ms and return the events for the Raft node. Entries are
        appended at once."""
        self.environment.time = at * MS
        self.raft.synced_index = max(self.raft.synced_index, synced_index)
        batch = tuple((link, msgpack.packb((mode, frame))) for link, mode, frame in queries)
        requests = [RequestBatch(batch)] if batch else []
        events = self.handler.translate_events(requests, self.environment.time)
        for event in events:
            if type(event) is Propose:
                self.index += 1
                self.bodies[self.index] = event.commands[0][1]
                self.handler.on_proposal_result(Appended(event.context, self.index, self.raft.term))
        return list(events)

    def apply_last_entry(self, took: int = 0) -> None:
        """Commit the last entry, which takes `took` ms to apply."""
        body = self.bodies[self.index]
        self.environment.time += took * MS
        self.handler.apply(self.index, (Entry(self.raft.term, COMMAND, crc32c(body), body),))

    def finish_step(self) -> None:
        self.handler.take_sends()

    @property
    def slow(self) -> tuple[SlowRequest, ...]:
        found: tuple[SlowRequest, ...] = self.handler.status(1).slow
        return found

    @property
    def slow_count(self) -> int:
        return dict(self.handler.status(1).counters)["slow_requests"]


def write(number: int, *requests: Any, link: Link = CLIENT) -> tuple[Link, int, bytes]:
    packed = [request(SESSION, number, command) for command in requests]
    return link, WRITE, pack_frame(number, *packed)


def read(number: int, *requests: Any, link: Link = CLIENT) -> tuple[Link, int, bytes]:
    return link, READ, pack_frame(number, *requests)


def test_fast_request_is_not_logged() -> None:
    leader = Leader()
    leader.step(1000, write(1, put(b"k", b"v")), read(1, get(b"k")))
    leader.finish_step()
    leader.step(1100, synced_index=1)
    leader.apply_last_entry()
    assert (leader.sent, leader.slow, leader.slow_count) == (1, (), 0)


@pytest.mark.parametrize(
    ("durable", "decided", "applied", "waited"),
    [
        (1180, 1200, 0, slowlog.DISK),
        (1020, 1200, 0, slowlog.MAJORITY),
        (0, 1200, 0, slowlog.MAJORITY),
        (1200, 1200, 0, slowlog.DISK),
        (1020, 1050, 150, slowlog.APPLYING),
    ],
    ids=["disk", "others", "others without us", "disk in the last turn", "applying"],
)
def test_slow_write_reports_what_it_waited_for(
    durable: int, decided: int, applied: int, waited: str
) -> None:
    leader = Leader()
    leader.step(1000, write(3, put(b"key", b"a secret")))
    leader.finish_step()
    if 0 < durable < decided:
        leader.step(durable, synced_index=1)
        leader.finish_step()
    leader.step(decided, synced_index=1 if durable else 0)
    leader.apply_last_entry(applied)
    leader.finish_step()
    leader.environment.time += 5000 * MS
    (entry,) = leader.slow
    assert entry == SlowRequest(
        1, 5000, 200, "put", b"key", False, "client 1", "05060708", waited, "done", 0
    )


def test_write_queued_behind_entry_reports_queue_wait() -> None:
    """The time counts from the arrival of a request, not from its proposal."""
    leader = Leader()
    leader.step(1000, write(1, put(b"a", b"")))
    leader.step(1010, write(2, delete(b"b"), link=NAMED_CLIENT))
    leader.step(1080, write(4, put(b"c", b"")))
    leader.step(1090, synced_index=1)
    leader.apply_last_entry()
    leader.finish_step()
    leader.step(1150)
    leader.finish_step()
    leader.step(1175, synced_index=2)
    leader.apply_last_entry()
    (entry,) = leader.slow
    assert (entry.verb, entry.key) == ("delete", b"b")
    assert (entry.took_ms, entry.waited) == (165, slowlog.QUEUE)
    assert (entry.client, entry.session) == ("ann", "05060708")
    assert (entry.others, leader.slow_count) == (0, 1), "the one that came at 1080 took 95 ms"


def test_slow_requests_of_one_entry_are_logged_once() -> None:
    leader = Leader()
    puts = [put(b"%d" % n, b"v") for n in range(20)]
    leader.step(1000, (CLIENT, WRITE, b"\x92\1\xc0"), write(2, *puts[:17]))
    leader.step(1001)
    leader.finish_step()
    leader.step(1300, synced_index=1)
    leader.apply_last_entry()
    (entry,) = leader.slow
    assert (entry.number, entry.others, entry.key) == (17, 16, b"0"), "malformed frames count"
    assert leader.slow_count == 17


def test_an_entry_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests that do not fit into one entry are split, and each entry is logged."""
    monkeypatch.setattr("engine.kv.server.request_handler.ENTRY_BYTES_MAX", 64)
    leader = Leader()
    leader.step(1000, *[write(n, put(b"key %d" % n, bytes(50))) for n in (1, 2, 3)])
    assert leader.index == 3
    leader.environment.time = 1200 * MS
    for place in (1, 2, 3):
        leader.index = place
        leader.apply_last_entry()
    assert [event.key for event in leader.slow] == [b"key 1", b"key 2", b"key 3"]
    assert [event.number for event in leader.slow] == [1, 2, 3]


def test_slow_reads_are_logged() -> None:
    """Check a slow read-index round, a rejected one, and reads that waited for it."""
    leader = Leader()
    (read_round,) = leader.step(1000, read(1, get(b"k"), get(b"l")))
    assert type(read_round) is RequestReadIndex
    leader.step(1050, read(2, commands.key_range(b"r", b"s", 0, 0)))
    leader.step(1150)
    leader.handler.on_read_ready(ReadState(read_round.context, 0))
    (other,) = leader.step(1160)
    leader.step(1260)
    leader.handler.on_proposal_result(RequestRefused(other.context, "it is not the leader", 0))
    first, second = leader.slow
    assert (first.verb, first.key, first.took_ms, first.others) == ("get", b"k", 150, 1)
    assert (first.client, first.session) == ("client 1", "")
    assert (first.waited, first.ended) == (slowlog.MAJORITY, "done")
    assert (second.verb, second.key, second.took_ms) == ("range", b"r", 210)
    assert (second.waited, second.ended) == (slowlog.QUEUE, "not done")
    assert leader.slow_count == 3


def test_slow_write_of_deposed_leader_is_logged_as_unknown() -> None:
    """A leader without a majority steps down; its requests were slow as well."""
    leader = Leader()
    leader.step(1000, (CLIENT, WRITE, b"k"), (CLIENT, WRITE, b"\x90"), write(1, put(b"k", b"v")))
    leader.step(1010, synced_index=1)
    leader.finish_step()
    leader.step(1400)
    leader.raft.leader = 0
    leader.finish_step()
    (entry,) = leader.slow
    assert (entry.ended, entry.waited, entry.took_ms) == ("unknown", slowlog.MAJORITY, 400)
    assert (entry.key, entry.others, leader.slow_count) == (b"k", 0, 1), (
        "the other frames were malformed"
    )


def test_slowlog_keeps_newest_entries() -> None:
    leader = Leader()
    for n in range(SLOWLOG_MAX + 3):
        leader.step(1000 * (n + 1), write(n + 10, put(b"%d" % n, b"")))
        leader.step(1000 * (n + 1) + 200, synced_index=n + 1)
        leader.apply_last_entry()
    entry = leader.slow
    assert len(entry) == SLOWLOG_MAX
    assert (entry[0].key, entry[-1].key) == (b"3", b"%d" % (SLOWLOG_MAX + 2))
    assert entry[0].ago_ms == 1000 * (SLOWLOG_MAX - 1)
    assert leader.slow_count == SLOWLOG_MAX + 3


def test_arrival_tracking_cost_is_independent_of_request_count() -> None:
    """A thousand frames of one iteration share an arrival time, and the clock is not read."""
    leader = Leader()
    leader.step(1000, write(1, put(b"k", b"")))
    calls = []
    leader.environment.now = lambda: calls.append(1) or 1001 * MS  # type: ignore[method-assign, func-returns-value]
    ticks = []
    for count in (1, 1000):
        calls.clear()
        frames = [write(n, put(b"k", b"")) for n in range(count)]
        batch = tuple((link, msgpack.packb((mode, frame))) for link, mode, frame in frames)
        leader.handler.translate_events([RequestBatch(batch)], 1001 * MS)
        ticks.append(len(calls))
    assert ticks[0] == ticks[1]
    assert leader.handler.slowlog.writes.counts == [1001]


def test_arrival_times_are_bounded() -> None:
    arrivals = Arrivals()
    for n in range(10_000):
        arrivals.add(n + 1, n * TIME_RESOLUTION // 100)
    assert len(arrivals.times) == 100
    assert arrivals.counts[-1] == 10_000


def test_unmatched_completions_are_tolerated() -> None:
    """Completions without a batch, and more completions than arrivals."""
    slow_log = SlowLog()
    slow_log.now = 5 * SECOND
    calls = [(CLIENT, pack_frame(1, request(b"", 1, put(b"k", b"v"))))] * 3
    slow_log.on_writes_ended(calls, [b"x"] * 3, 9, 6 * SECOND)
    slow_log.on_writes_ended(calls, None, 9, 7 * SECOND)
    slow_log.on_reads_ended(calls, None, 7 * SECOND)
    in_flight = InFlight(Arrivals(), 3)
    assert (in_flight.arrived_at(0), in_flight.count_before(SECOND)) == (3, 0)


@pytest.mark.parametrize(
    ("frame", "verb", "key"),
    [
        (pack_frame(1, request(b"", 1, put(b"k", b"v"))), "put", b"k"),
        (pack_frame(1, request(b"", 1, commands.cas_value(b"k", b"a", b"b"))), "cas", b"k"),
        (pack_frame(1, request(b"", 1, txn((), (delete(b"d"),)))), "txn", b"d"),
        (
            pack_frame(1, request(b"", 1, txn((commands.compare(b"c", 1, 0, 0),), ()))),
            "txn",
            b"c",
        ),
        (pack_frame(1, request(b"", 1, txn((), ()))), "txn", b""),
        (pack_frame(1, request(b"", 1, commands.lease_grant(5, 0))), "lease grant", b""),
        (pack_frame(1, request(b"", 1, (commands.END_SESSION,))), "end session", b""),
        (pack_frame(1, (commands.INFO,)), "info", b""),
        (pack_frame(1, get(b"")), "get", b""),
        (pack_frame(1), "?", b""),
        (pack_frame(1, ()), "?", b""),
        (pack_frame(1, (b"",)), "?", b""),
        (pack_frame(1, (b"s", b"k")), "?", b"k"),
        (pack_frame(1, (b"", 1)), "?", b""),
        (pack_frame(1, (b"", 1, 2)), "put", b""),
        (pack_frame(1, ((), 1)), "?", b""),
        (pack_frame(1, (2.0, b"x")), "?", b"x"),
        (pack_frame(1, {}), "?", b""),
        (b"", "?", b""),
        (b"\xc1", "?", b""),
        (b"\x81\1\1", "?", b""),
        (b"\x81\1\x92\1\1", "?", b""),
        (b"\x91" * 5000, "?", b""),
    ],
)
def test_first_request_of_frame_is_described(frame: bytes, verb: str, key: bytes) -> None:
    """Any frame gets a description, and values are never part of it."""
    session, _, *description = slowlog.first_request(frame)
    assert (description, session) == ([verb, key], b"")


@pytest.mark.parametrize(
    ("key", "cut", "text"),
    [
        (b"plain", False, "plain"),
        ("é\N{SNOWMAN} ".encode(), False, "é\N{SNOWMAN} "),
        (b"<b>&amp;", False, "<b>&amp;"),
        (b"a\0b\n\x1b[31m", False, r"a\x00b\n\x1b[31m"),
        (b"\xff\xfe", False, r"\xff\xfe"),
        ("\u202eabc\u2028".encode(), False, r"\u202eabc\u2028"),
        (b"back\\slash \\x00", False, r"back\\slash \\x00"),
        ("é".encode()[:1], False, r"\xc3"),
        ("aé".encode()[:2], True, "a…"),
        (b"\xff" * 64, True, r"\xff" * 64 + "…"),
        (b"", False, ""),
    ],
)
def test_keys_as_text(key: bytes, cut: bool, text: str) -> None:
    found = format_key(key, cut)
    assert found == text
    assert found.isprintable()


def test_control_character_differs_from_the_byte_of_its_number() -> None:
    assert format_key("\x80".encode() + b"\x80", False) == "\\u0080\\x80"


def test_client_name_prefers_proven_name() -> None:
    assert [slowlog.client_name(event) for event in (CLIENT, NAMED_CLIENT, Link("redis"))] == [
        "client 1",
        "ann",
        "redis",
    ]


def test_retried_request_is_logged_once() -> None:
    """Clients retry slow requests; the retry waits for the entry that contains the request
    already."""
    leader = Leader()
    leader.step(1000, write(1, put(b"k", b"v")))
    leader.step(1100, write(1, put(b"k", b"v")))
    leader.step(1101, write(2, put(b"l", b"v")))
    leader.step(1250, synced_index=1)
    leader.apply_last_entry()
    leader.step(1251)
    leader.step(1300, synced_index=2)
    leader.apply_last_entry()
    leader.step(1310, write(2, put(b"l", b"v")))
    leader.step(1450, synced_index=3)
    leader.apply_last_entry()
    assert [(event.key, event.took_ms, event.others) for event in leader.slow] == [
        (b"k", 250, 0), (b"l", 199, 1),
    ]  # fmt: skip
    assert leader.slow_count == 4


def test_a_long_key_is_cut() -> None:
    leader = Leader()
    leader.step(1000, write(1, put(b"k" * 500, b"v")))
    leader.step(1200, synced_index=1)
    leader.apply_last_entry()
    (entry,) = leader.slow
    assert (entry.key, entry.cut) == (b"k" * KEY_BYTES, True)


# --- latency histograms ---------------------------------------------------------------------------


def latencies(leader: Leader, name: str) -> dict[str, int]:
    figures = dict(leader.handler.status(1).figures)
    prefix = f"{name}_duration_"
    return {key.removeprefix(prefix): n for key, n in figures.items() if key.startswith(prefix)}


@pytest.mark.parametrize("sizes", [(1, 1, 1), (20, 1, 3)], ids=["single", "pipelined"])
def test_each_write_counts_from_its_own_arrival(sizes: tuple[int, ...]) -> None:
    leader = Leader()
    leader.step(1000, write(1, put(b"a", b""), put(b"b", b"")))
    for number, (at, size) in enumerate(zip((1001, 1020, 1029), sizes, strict=True), 2):
        leader.step(at, write(number, *[put(b"k", b"")] * size))
    leader.apply_last_entry(1)
    assert latencies(leader, "write") == {"sum_us": 60_000, "to_40000us": 2}
    leader.step(1040)
    leader.apply_last_entry()
    assert latencies(leader, "write") == {
        "sum_us": 60_000 + 39_000 * sizes[0] + 20_000 * sizes[1] + 11_000 * sizes[2],
        "to_15000us": sizes[2], "to_25000us": sizes[1], "to_40000us": 2 + sizes[0],
    }  # fmt: skip
    assert leader.handler.outcomes["write_requests"] == 2 + sum(sizes)


def test_parts_of_a_batch_count_when_each_is_answered() -> None:
    in_flight, histogram = InFlight(Arrivals(), 30 * MS), DurationHistogram()
    in_flight.arrivals.add(2, 10 * MS)
    in_flight.arrivals.add(4, 20 * MS)
    for size, now in ((1, 100), (2, 200), (2, 300)):  # the last frame has no arrival time
        in_flight.count_latencies(histogram, [b"\x92\1\1"] * size, size, now * MS)
        in_flight.done_count += size
    assert (sum(histogram.counts), histogram.total) == (5, (90 + 190 + 180 + 280 + 270) * MS)


def test_only_answered_linearizable_requests_count() -> None:
    leader = Leader()
    local = (CLIENT, LOCAL, pack_frame(3, get(b"k")))
    events = leader.step(1000, write(1, put(b"k", b"")), read(2, get(b"k"), get(b"l")), local)
    leader.step(1005)
    leader.handler.on_read_ready(ReadState(events[-1].context, 0))
    leader.handler.fail_pending()
    (refused,) = leader.step(2000, read(4, get(b"k")))
    leader.handler.on_proposal_result(RequestRefused(refused.context, "not the leader", 0))
    assert latencies(leader, "read") == {"sum_us": 10_000, "to_6000us": 2}
    assert latencies(leader, "write") == {"sum_us": 0}
