"""`engine chaos --server` without processes: replies, values, and explanations of violations."""

from __future__ import annotations

import pytest

from engine.redis.replies import CommandError, encode_reply
from engine.testing.kill_tests.server_chaos.clients import InvalidReply, parse_reply
from engine.testing.kill_tests.server_chaos.faults import FaultEvent
from engine.testing.kill_tests.server_chaos.violations import explain
from engine.testing.kill_tests.server_chaos.workload import label_of, value_of
from engine.verify.history import Operation
from engine.verify.linearizable import NOT_LINEARIZABLE, check
from engine.verify.models import Register

GET, SET = Operation(1, "read", "k", (), 0), Operation(1, "write", "k", "v1", 0)


@pytest.mark.parametrize(
    ("sent", "reply", "result"),
    [
        (SET, b"+OK\r\n", None),
        (SET, b"$2\r\nOK\r\n", None),
        (GET, b"$-1\r\n", None),
        (GET, encode_reply(value_of("v1"), False), "v1"),
        (GET, b"+%b\r\n" % value_of("v1"), "v1"),
        (GET, b"$0\r\n\r\n", "… of 0 bytes"),
    ],
    ids=range(6),
)
def test_reply_counts_once_it_is_complete(sent: Operation, reply: bytes, result: object) -> None:
    assert not any(parse_reply(sent, reply[:size], 7) for size in range(len(reply)))
    assert parse_reply(sent, reply, 7) == sent._replace(returned=7, result=result)


@pytest.mark.parametrize(
    "reply", [b"+QUEUED\r\n", b"$-1\r\n", b"+OK\n", b"+OK\r\n+OK\r\n", b"$2\r\nOKAY", b"-ERR\r\n"]
)
def test_other_reply_acknowledges_no_write(reply: bytes) -> None:
    with pytest.raises(CommandError if reply.startswith(b"-") else InvalidReply):
        parse_reply(SET, reply, 7)


def test_damage_anywhere_in_a_value_changes_its_label() -> None:
    for label in (f"v{number}" for number in range(12)):
        value = value_of(label)
        assert label_of(value) == label
        for at in range(len(value)):
            assert label not in map(label_of, (value[:at], value[:at] + b"\xff" + value[at + 1 :]))


def write(value: str, called: int, returned: int | None) -> Operation:
    return Operation(1, "write", "k", value, called, returned)


def read(value: str | None, called: int) -> Operation:
    return Operation(2, "read", "k", (), called, called + 1, value)


@pytest.mark.parametrize(
    ("history", "kind", "text", "faults"),
    [
        ([write("a", 1, 2), read(None, 16)], "lost write", '"a" was acknowledged', (1,)),
        ([write("a", 1, 2), write("b", 3, 4), read("a", 21)], "lost write", '"b" was', (1, 3)),
        ([write("a", 1, 2), read("a", 11), read(None, 21)], "lost write", "fault 3", (3,)),
        ([write("a", 1, None), read("a", 3), read(None, 11)], "lost write", "visible", (1,)),
        ([write("a", 11, 12), read(None, 16)], "stale read", "without a crash", ()),
        ([write("a", 1, 2), read("x", 11)], "damaged value", "never written", (1,)),
        ([read("a", 1), write("a", 3, 4)], "wrong order", "no order", ()),
    ],
)
def test_violation_names_the_write_and_the_crashes(
    history: list[Operation], kind: str, text: str, faults: tuple[int, ...]
) -> None:
    events = [(1, "kill", 10), (2, "pause", 15), (3, "kill", 20)]
    (result,) = check(history, Register(), explain=True)
    wrong = explain(result, [FaultEvent(*event, "") for event in events])
    assert (result.verdict, wrong.kind, wrong.faults) == (NOT_LINEARIZABLE, kind, faults)
    assert text in wrong.what
