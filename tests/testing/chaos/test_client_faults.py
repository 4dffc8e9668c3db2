"""Faults of clients with a fake clock: their aim, their ends, and the splitter of RESP."""

from __future__ import annotations

from itertools import count, pairwise

import pytest

from engine.kv import commands
from engine.kv.messages import READ, WRITE, ClientRequest, ClientResponse
from engine.testing.chaos.client_faults import aim
from engine.testing.chaos.client_faults.events import ClientErrors, count_errors
from engine.testing.chaos.client_faults.injector import Injector
from engine.testing.chaos.client_faults.program import Program
from engine.testing.chaos.client_faults.requests import Request
from engine.testing.chaos.proxy.links import REPLY, REQUEST
from engine.testing.chaos.proxy.resp import RespSplitter, leading_words
from engine.testing.chaos.proxy.zmtp import Message
from engine.wire import codec, envelope

PUT = commands.put(b"key", b"")


class Wire:
    """A native connection through an injector."""

    def __init__(self, *kinds: str) -> None:
        self.injector, self._numbers = Injector(1, Program()), count()
        self.injector.draw_faults(kinds, 0)
        self.client = self.injector.connect(1, is_redis=False)

    def passes(self, direction: int, content: object) -> bool:
        kind, body = codec.encode(content)
        raw = envelope.pack(kind, 0, 0, body)
        self.injector.outbox.clear()
        self.injector.on_message(self.client, direction, Message(raw, 0))
        return (self.client, direction, raw) in self.injector.outbox

    def write(self, at: float, sequence: int, command=PUT, answer=(0, 1, 1), session=b"a") -> str:
        """Send a write at a time, and return how far it gets."""
        self.injector.advance(at)
        number = next(self._numbers)
        frame = commands.pack_frame(number, commands.request(session, sequence, command))
        if not self.passes(REQUEST, ClientRequest(WRITE, frame)):
            return "stopped"
        reply = ClientResponse(1, (commands.pack_frame(number, answer),))
        return "answered" if self.passes(REPLY, reply) else "done"

    @property
    def errors(self) -> ClientErrors:
        return count_errors(self.injector.events)


def test_outage_ends_when_the_client_goes_on() -> None:
    wire = Wire(aim.OUTAGE_AFTER)
    assert [wire.write(at, 1) for at in (0, 1, 2)] == ["done", "stopped", "stopped"]
    assert (wire.write(2, 1, session=b"b"), wire.errors) == ("stopped", ClientErrors())
    assert (wire.write(3, 2), wire.errors) == ("answered", ClientErrors(unknown_outcomes=1))


def test_outage_ends_when_the_client_falls_silent() -> None:
    wire = Wire(aim.OUTAGE_AFTER)
    wire.write(0, 1)
    wire.injector.advance(3.3)
    assert wire.injector.window
    wire.injector.advance(5)
    assert (wire.injector.window, wire.errors) == (None, ClientErrors(unknown_outcomes=1))


def test_outage_of_a_read_waits_until_the_client_repeats_it() -> None:
    wire, read = Wire(), ClientRequest(READ, commands.pack_frame(99, commands.get(b"key")))
    wire.injector.arm(aim.OUTAGE_BEFORE, b"")
    assert not wire.passes(REQUEST, read)
    assert wire.write(5, 1) == "answered"  # the client had the answer of an earlier attempt
    assert not any(wire.passes(REQUEST, read) for _ in range(3))
    assert [wire.write(at, 2) for at in (15, 16)] == ["stopped", "answered"]
    assert wire.errors.broken_connections == 1


@pytest.mark.parametrize("seed", range(10))
def test_single_write_that_is_retried_loses_a_reply(seed: int) -> None:
    chooser = aim.Aim(seed)
    chooser.kinds = kinds = [aim.LOST_REPLY, aim.LOST_REQUEST, aim.RESET]
    faults = [*iter(lambda: chooser.choose(Request("INCR", b"total", True), kinds), "")]
    assert faults[-1] == aim.LOST_REPLY


def test_client_without_a_timeout_gets_no_unknown_outcome() -> None:
    wire = Wire(aim.OUTAGE_AFTER, aim.LOST_REPLY, aim.LOST_REQUEST)
    assert [wire.write(at, 1) for at in range(0, 13, 3)][-2:] == ["stopped", "answered"]
    assert {wire.write(13, sequence) for sequence in range(2, 20)} == {"answered"}
    assert wire.errors == ClientErrors()


@pytest.mark.parametrize(("overtaking", "ends_at"), [(0, 3.6), (3, 2.1)])
def test_late_write_lets_only_the_holders_lease_expire(overtaking: int, ends_at: float) -> None:
    wire = Wire(aim.LATE_WRITE)
    for lease, session in ((1, b"a"), (2, b"waiter")):
        wire.write(0, 1, commands.lease_grant(2000), (0, 1, lease, 2000), session)
        wire.write(0, 2, commands.put(b"lock/%d" % lease, b"", lease), session=session)
    assert wire.write(0, 3) == "stopped"
    assert wire.write(1, 1, commands.lease_keep_alive(1), session=b"renewer") == "stopped"
    assert wire.write(1, 3, commands.lease_keep_alive(2), session=b"waiter") == "answered"
    wire.injector.advance(2.1)
    for sequence in range(overtaking):
        assert wire.write(2.1, 4 + sequence, session=b"waiter") == "answered"
    wire.injector.outbox.clear()
    wire.injector.advance(ends_at)
    assert (len(wire.injector.outbox), wire.errors.lost_leases) == (2, 0)
    wire.write(4, 1, commands.lease_revoke(1), (commands.NOT_FOUND, 1), b"other")
    assert wire.errors == ClientErrors(lost_leases=1)


@pytest.mark.parametrize(
    "frame", [b"", b"\xc1", b"\x01", b"\x92\x01\x90", b"\x92\x01\x93\x01\x01\x02"]
)
def test_malformed_request_is_left_to_the_store(frame: bytes) -> None:
    assert Wire(*aim.FREQUENCIES).passes(REQUEST, ClientRequest(WRITE, frame))


def drawn(seed: int, noise: int = 0) -> list[str]:
    chooser, found = aim.Aim(seed), []
    chooser.kinds = kinds = [aim.LOST_REPLY, aim.LOST_REQUEST, aim.RESET, aim.KILL_BEFORE]
    for number in range(1000):
        for _ in range(noise):
            chooser.choose(Request("put", b"heartbeat"), kinds)
        found.append(chooser.choose(Request("put", b"order/%x" % number), kinds))
    return found


def test_each_site_gets_each_fault_early_and_then_rarely() -> None:
    faults = drawn(1)
    assert faults == drawn(1, noise=3) != drawn(2)
    assert len(set(faults[:7]) - {""}) == 4
    assert {pair for pair in pairwise(faults) if all(pair)} <= {(aim.LOST_REQUEST, aim.LOST_REPLY)}
    assert faults.count(aim.KILL_BEFORE) == 2
    assert 0 < sum(map(bool, faults[100:])) < 10


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
def test_resp_is_split_into_messages_however_it_arrives(size: int) -> None:
    messages = [
        b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\n*1\r\n\r\n",
        b"%1\r\n+key\r\n*2\r\n:1\r\n~1\r\n_\r\n",
        *(b"PING\n", b"$-1\r\n", b"*-1\r\n", b"*0\r\n", b"*x\r\n", b"=5\r\ntxt:\n\r\n"),
    ]
    data, splitter = b"".join(messages), RespSplitter()
    parts = [data[at : at + size] for at in range(0, len(data), size)]
    assert [item.raw for part in parts for item in splitter.feed(part)] == messages
    assert leading_words(messages[0]) == [b"SET", b"", b"*1\r\n"]
