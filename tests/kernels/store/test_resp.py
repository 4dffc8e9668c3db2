"""RESP connections, compared with a simple parser of whole streams and with a dict."""

from __future__ import annotations

import random
from typing import Any

import msgpack  # type: ignore[import-untyped]
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from resp_reference import BULK_MAX, LINE_MAX, make_buffer, read, reference_parse
from support import ci_or_full

from engine.kernels.resp import ProtocolError, RespStream, response_number
from engine.kv.commands import configure, pack_entry, pack_frame, request
from engine.kv.messages import READ, WRITE
from engine.kv.state.state_machine import KvStateMachine


def command_bytes(*args: bytes) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join([b"$%d\r\n%b\r\n" % (len(a), a) for a in args])


arguments = st.binary(max_size=12) | st.just(b"x" * BULK_MAX)
commands_of = st.lists(arguments, max_size=5).map(lambda args: command_bytes(*args))
lines_of = st.binary(max_size=20).map(lambda line: line.replace(b"*", b"") + b"\r\n")
streams = st.lists(commands_of | lines_of, max_size=6).map(b"".join)


@st.composite
def damaged(draw: st.DrawFn) -> bytes:
    """Return a stream with changed, additional and missing bytes."""
    data = bytearray(draw(streams))
    for _ in range(draw(st.integers(0, 3))):
        at = draw(st.integers(0, len(data)))
        with_what = draw(st.sampled_from([b"", *map(bytes, zip(b"\r\n*$-09\0"))]))
        data[at : at + draw(st.integers(0, 2))] = with_what
    return bytes(data)


@settings(max_examples=ci_or_full(60, 5000))
@given(damaged())
def test_commands_are_the_same_wherever_a_stream_is_split(data: bytes) -> None:
    expected = reference_parse(data)
    assert read([data]) == expected
    assert read([data[at : at + 1] for at in range(len(data))]) == expected
    for at in range(1, len(data)):
        assert read([data[:at], data[at:]]) == expected


@pytest.mark.parametrize(
    "data",
    [
        b"*1\r\n$4\r\nPING\r\n",
        b"*0\r\n*-1\r\nPING\r\n",
        b"*1048577\r\n",
        b"*99999999999999999999\r\n",
        b"*01\r\n",
        b"*-0\r\n",
        b"*1\r\n+OK\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$301\r\n",
        b"*" + b"1" * (LINE_MAX + 2),
        b"*1\r\n$" + b"1" * (LINE_MAX + 2),
        b"x" * (LINE_MAX + 1),
        b"\n\n\r\nget a\nget b\r\n",
    ],
    ids=repr,
)
def test_parser_limits(data: bytes) -> None:
    pieces = [data[at : at + 1000] for at in range(0, len(data), 1000)]
    assert read(pieces) == reference_parse(data)


def test_parser_allocates_only_for_received_bytes() -> None:
    stream = RespStream(None, 1 << 40)
    stream.feed(b"*65536\r\n$1099511627776\r\n")
    assert stream.next_command(make_buffer()) is None
    assert stream.memory_bytes < 100_000
    stream = RespStream(None, 1 << 20)
    stream.feed(b"*1\r\n$1000000\r\n" + b"x" * 1_000_000 + b"\r\n")
    assert stream.next_command(make_buffer()) == [b"x" * 1_000_000]
    assert stream.memory_bytes < 100_000


# --- frames --------------------------------------------------------------------------------------


def test_plain_commands_become_request_frames() -> None:
    stream, into = RespStream("me", 1 << 20), make_buffer()
    into.session_created_at = 7
    for name in (b"set", b"SetNX", b"append"):
        stream.feed(command_bytes(name, b"k", b"v" * 300))
    stream.feed(
        command_bytes(b"del", b"k") + command_bytes(b"UNLINK", b"") + command_bytes(b"get", b"k")
    )
    assert stream.next_command(into) is None
    assert (stream.pending_count, into.pending(WRITE), into.pending(READ)) == (5, 5, 0)
    (batch,) = into.take(WRITE)
    number, *requests = msgpack.unpackb(batch.frame(), use_list=False)
    assert number == batch.number == response_number(batch.frame())
    long = b"v" * 300
    assert [one[2:] for one in requests] == [
        (2, b"k", long, 0), (7, b"k", 0, long, 0), (3, b"k", long), (4, b"k"), (4, b""),
    ]  # fmt: skip
    sessions = [one[0] for one in requests]
    assert len(set(sessions)) == 5
    assert all(name[:8] == (7).to_bytes(8, "big") and len(name) == 16 for name in sessions)
    assert batch.frame() == batch.frame()
    over, calls, left = batch.on_response(
        pack_frame(number, (0, 1, 1), (1, 1, 1, 1), (0, 2, 2, 600), (0, 3, 1), (0, 3, 0))
    )
    assert (over, calls, left) == (["me"], [], [])
    assert stream.output(100) == b"+OK\r\n:0\r\n:600\r\n:1\r\n:0\r\n"
    assert stream.next_command(into) is None
    (batch,) = into.take(READ)
    assert msgpack.unpackb(batch.frame(), use_list=False)[1:] == ((32, b"k"),)
    stream.feed(command_bytes(b"set", b"k", b"w"))
    assert stream.next_command(into) is None
    assert into.pending(WRITE) == 0, "a write goes before the read in front of it"


def test_sessions_are_reused_until_they_expire() -> None:
    stream, into = RespStream(None, 1 << 20), make_buffer()

    def session() -> tuple[bytes, int]:
        stream.feed(command_bytes(b"set", b"k", b"v"))
        stream.next_command(into)
        (batch,) = into.take(WRITE)
        number, (name, sequence, *_) = msgpack.unpackb(batch.frame(), use_list=False)
        batch.on_response(pack_frame(number, (0, 1, 1)))
        return name, sequence

    name, first = session()
    assert session() == (name, first + 1)
    into.now += 601.0
    other = session()
    assert other[0] != name


@pytest.mark.parametrize("answer", [b"", b"\x90", b"\x92\x01\x93\x00\x01\xc1", b"\x92\x01\x91\x00"])
def test_malformed_response_is_refused(answer: bytes) -> None:
    stream, into = RespStream(None, 1 << 20), make_buffer()
    stream.feed(command_bytes(b"set", b"k", b"v") * 2)
    stream.next_command(into)
    (batch,) = into.take(WRITE)
    with pytest.raises(ValueError, match="no answers"):
        batch.on_response(answer)
    assert stream.unsent == 0


def test_failed_frame_fails_all_its_requests() -> None:
    one, two, into = RespStream("one", 99), RespStream("two", 99), make_buffer()
    for stream in (one, two):
        stream.feed(command_bytes(b"get", b"k") * 2)
        stream.next_command(into)
    into.submit(READ, "call", [msgpack.packb((32, b"k"))])
    (batch,) = into.take(READ)
    over, calls, _ = batch.fail(b"-NO\r\n")
    assert (over, calls) == (["one", "two"], [("call", None)])
    assert one.output(99) == two.output(99) == b"-NO\r\n-NO\r\n"


# --- with the store ------------------------------------------------------------------------------


class DictComparison:
    """Connections with a simulated store, and the replies that a dict predicts for each."""

    def __init__(self, rng: random.Random, most: int, value_max: int) -> None:
        self.rng, self.value_max = rng, value_max
        self.machine = KvStateMachine()
        self.buffer = make_buffer(most, 4000)
        self.streams = [RespStream(n, 1 << 20) for n in range(4)]
        for stream in self.streams[:2]:
            stream.resp3 = True
        self.dicts: list[dict[bytes, bytes]] = [{} for _ in self.streams]
        self.expected = [b""] * len(self.streams)
        self.got = [b""] * len(self.streams)
        self.batches: list[Any] = []

    def send_command(self, n: int) -> None:
        """Send commands. Each connection has its own keys, so its replies are independent of
        others."""
        key = b"%d:%d" % (n, self.rng.randrange(3))
        value = self.rng.randbytes(self.rng.randrange(self.value_max))
        mine = self.dicts[n]
        old = mine.get(key)
        name = self.rng.choice([b"GET", b"SET", b"DEL", b"EXISTS", b"STRLEN", b"SETNX", b"APPEND"])
        args = [name, key, value] if name in (b"SET", b"SETNX", b"APPEND") else [name, key]
        nil = b"_\r\n" if self.streams[n].resp3 else b"$-1\r\n"
        bulk = nil if old is None else b"$%d\r\n%b\r\n" % (len(old), old)
        reply = {
            b"GET": bulk,
            b"SET": b"+OK\r\n",
            b"DEL": b":%d\r\n" % (old is not None),
            b"EXISTS": b":%d\r\n" % (old is not None),
            b"STRLEN": b":%d\r\n" % len(old or b""),
            b"SETNX": b":%d\r\n" % (old is None),
            b"APPEND": b":%d\r\n" % len((old or b"") + value),
        }[name]
        if name == b"SET" or (name == b"SETNX" and old is None):
            mine[key] = value
        elif name == b"APPEND":
            mine[key] = (old or b"") + value
        elif name == b"DEL":
            mine.pop(key, None)
        self.expected[n] += reply
        self.streams[n].feed(command_bytes(*args))
        self.streams[n].next_command(self.buffer)

    def answer_frame(self) -> None:
        """Answer any of the pending frames; writes may be repeated."""
        for how in (WRITE, READ):
            if self.rng.random() < 0.5:
                self.batches += [one for one in self.buffer.take(how) if len(one)]
        if not self.batches:
            return
        batch = self.batches.pop(self.rng.randrange(len(self.batches)))
        frame = batch.frame()
        if batch.mode == WRITE:
            entry = pack_entry(1, 0, [(0, frame)] * self.rng.choice((1, 1, 2)))
            (answer, *again) = self.machine.apply(entry)
            assert all(one == answer for one in again)
        else:
            answer = self.machine.read(frame)
        over, _, left = batch.on_response(answer)
        self.batches += [one for _, one in left]
        for n in over:
            self.streams[n].next_command(self.buffer)
        for n, stream in enumerate(self.streams):
            out = stream.output(1 << 20)
            stream.discard_output(len(out))
            self.got[n] += out


@pytest.mark.parametrize("seed", range(ci_or_full(12, 400)))
def test_replies_are_those_of_a_dict_in_the_order_of_commands(seed: int) -> None:
    rng = random.Random(seed)
    comparison = DictComparison(rng, rng.choice((1, 2, 7, 1000)), rng.choice((1, 30, 2000)))
    for _ in range(rng.choice((30, 300))):
        for _ in range(rng.choice((0, 1, 6))):
            comparison.send_command(rng.randrange(4))
        comparison.answer_frame()
    for _ in range(5000):
        comparison.answer_frame()
    assert comparison.got == comparison.expected
    assert not any(stream.pending_count for stream in comparison.streams)


def test_truncated_responses_are_requested_again_in_order() -> None:
    machine, into = KvStateMachine(), make_buffer()
    machine.apply(pack_entry(1, 0, [(0, pack_frame(1, request(b"", 1, configure([None] * 10))))]))
    values = [bytes([65 + n]) * (400_000 if n % 3 else 10) for n in range(9)]
    writes = [request(b"", 1, (2, b"k%d" % n, value, 0)) for n, value in enumerate(values)]
    for write in writes:
        machine.apply(pack_entry(1, 0, [(0, pack_frame(1, write))]))
    stream = RespStream("me", 99)
    stream.feed(b"".join([command_bytes(b"GET", b"k%d" % n) for n in range(9)]))
    stream.next_command(into)
    other = RespStream("other", 99)
    other.feed(command_bytes(b"GET", b"k0") + command_bytes(b"GET", b"nope"))
    other.next_command(into)
    (batch,) = into.take(READ)
    over, _, left = batch.on_response(machine.read(batch.frame()))
    assert (over, [owner for owner, _ in left]) == (["other"], ["me"])
    for _ in range(10):
        over, _, left = left[0][1].on_response(machine.read(left[0][1].frame()))
        if not left:
            break
        assert not over, "responses continue after the first round"
    assert over == ["me"]
    expected = b"".join([b"$%d\r\n%b\r\n" % (len(value), value) for value in values])
    assert stream.output(1 << 24) == expected


# --- restricted clients ---------------------------------------------------------------------------


@settings(max_examples=ci_or_full(60, 1000))
@given(st.integers(1, 14), st.sampled_from([0, 1, 16383, 16384, 16385, 20_000]), st.data())
def test_unauthenticated_clients_have_small_limits_and_no_fast_path(
    count: int, size: int, data: st.DataObject
) -> None:
    """The stream is split anywhere. The error only depends on the announced lengths."""
    command = [data.draw(st.sampled_from([b"get", b"SET", b"auth"])), *[b"x" * size] * (count - 1)]
    encoded = command_bytes(*command)
    why = "bulk" if size > 16384 and count > 1 else ""
    why = "multibulk" if count > 10 else why
    cut = data.draw(st.integers(0, len(encoded)))
    stream, into = RespStream(None, 1 << 20), make_buffer()
    stream.restrict(unauthenticated=True, read_only=False)
    found: list[object] = []
    try:
        for piece in (encoded[:cut], encoded[cut:]):
            stream.feed(piece)
            found += [one for one in [stream.next_command(into)] if one is not None]
    except ProtocolError as error:
        assert str(error) == f"unauthenticated {why} length"  # noqa: PT017
        assert why
    else:
        assert (why, found) == ("", [command])
    assert into.pending(READ) == into.pending(WRITE) == 0


@settings(max_examples=ci_or_full(60, 1000))
@given(st.sampled_from(["guest", "reads_only", "slow", ""]), st.data())
def test_read_only_clients_have_no_write_fast_path(how: str, data: st.DataObject) -> None:
    commands = {
        b"get": 1, b"exists": 1, b"strlen": 1, b"ping": 1,
        b"set": 2, b"setnx": 2, b"append": 2, b"del": 1, b"unlink": 1,
    }  # fmt: skip
    name = data.draw(st.sampled_from(sorted(commands)))
    cased = data.draw(st.sampled_from([name, name.upper(), name.title()]))
    command = [cased, *[b"k"] * commands[name]]
    stream, into = RespStream(None, 1000), make_buffer()
    stream.no_fast_path = how == "slow"
    stream.restrict(unauthenticated=how == "guest", read_only=how == "reads_only")
    stream.feed(command_bytes(*command))
    taken = stream.next_command(into)
    reads = name in (b"get", b"exists", b"strlen")
    plain = name != b"ping" and (not how or (how == "reads_only" and reads))
    assert (taken is None) == plain
    assert taken in (None, command)
    assert (into.pending(READ), into.pending(WRITE)) == (plain and reads, plain and not reads)
