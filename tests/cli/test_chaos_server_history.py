"""`engine chaos --server` without processes: replies, values, and explanations of violations."""

from __future__ import annotations

import re
from itertools import pairwise
from types import SimpleNamespace

import pytest

from engine.redis.replies import encode_reply
from engine.testing.kill_tests.server_chaos.clients import InvalidReply, RequestFailed
from engine.testing.kill_tests.server_chaos.cluster_file import Outline
from engine.testing.kill_tests.server_chaos.faults import FaultEvent, fault_round
from engine.testing.kill_tests.server_chaos.load import NoReply
from engine.testing.kill_tests.server_chaos.losses import Loss
from engine.testing.kill_tests.server_chaos.problems import BEFORE_FAULTS, of_silence
from engine.testing.kill_tests.server_chaos.redis_connection import parse_reply
from engine.testing.kill_tests.server_chaos.violations import explain_all, likely_cause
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
    with pytest.raises(RequestFailed if reply.startswith(b"-") else InvalidReply):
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
    (wrong,) = explain_all([result], {"k": history}, [FaultEvent(*one, "") for one in events], 0)
    assert (result.verdict, wrong.kind, wrong.faults) == (NOT_LINEARIZABLE, kind, faults)
    assert text in wrong.what


def through(node: str, operation: Operation) -> Operation:
    return operation._replace(client=f"{node}/1")


def cas(old: str, new: str, called: int, result: bool) -> Operation:
    return Operation("n1/1", "cas", "k", (old, new), called, called + 1, result)


A, B = through("n1", write("a", 1, 2)), through("n1", write("b", 3, 4))
CUT = FaultEvent(1, "partition", 10, "of n3", nodes=("n3",), until=20)


@pytest.mark.parametrize(
    ("history", "kind", "text", "may_be_resent"),
    [
        (
            [A, through("n3", read(None, 15)), through("n2", read("a", 25))],
            "stale read",
            'put k "a" was acknowledged through n1, but during fault 1 (partition of n3) get '
            "through n3 returned nothing",
            False,
        ),
        ([A, through("n2", read(None, 25))], "lost write", "but after fault 1 (partition", False),
        ([A, B, through("n2", read("a", 25))], "lost write", 'put k "b" was', True),
        ([A, cas("a", "b", 3, True), through("n2", read("a", 25))], "lost write", "cas k", True),
        (
            [A, through("n2", read(None, 25)), through("n1", write("c", 30, 31))],
            "lost write or stale read",
            'put k "a"',
            False,
        ),
        ([A, through("n2", read(None, 5))], "stale read", "before any fault, a later", False),
        ([A, cas("a", "b", 12, False), through("n2", read("b", 25))], "wrong order", "cas", True),
    ],
)
def test_violation_of_a_cluster_names_its_nodes_and_faults(
    history: list[Operation], kind: str, text: str, may_be_resent: bool
) -> None:
    (wrong,) = explain_all(check(history, Register(), explain=True), {"k": history}, [CUT], 0)
    assert (wrong.kind, wrong.may_be_resent) == (kind, may_be_resent)
    assert text in wrong.what


def test_story_has_the_write_the_first_faults_and_the_read() -> None:
    second = 10**9
    faults = [CUT._replace(number=n, at=n * second, until=(n + 1) * second) for n in range(1, 10)]
    history = [A, through("n2", read(None, 12 * second))]
    (wrong,) = explain_all(check(history, Register(), explain=True), {"k": history}, faults, 0)
    assert [line.strip() for line in wrong.story] == [
        '0.00 s  client n1/1: put k "a" is acknowledged',
        *(f"{n}.00 s  fault {n}: partition of n3, for 1.00 s" for n in range(1, 6)),
        "6.00 s  faults 6 to 9",
        "12.00 s  client n2/1: get k returns nothing",
    ]


@pytest.mark.parametrize("count", range(2, 8))
def test_round_cuts_off_every_node_and_never_a_majority(count: int) -> None:
    nodes = [f"n{number}" for number in range(count)]
    *singles, rotation = fault_round(1, 1, ["partition"], nodes, 10)
    assert {node for fault in singles for node in fault.victims[0]} == set(nodes)
    sizes = {len(set(group)) for fault in (*singles, rotation) for group in fault.victims}
    assert sizes == {max(1, (count - 1) // 2)}
    assert len(rotation.victims) > 10
    assert all(before != after for before, after in pairwise(rotation.victims))


@pytest.mark.parametrize("count", range(2, 8))
@pytest.mark.parametrize("kind", ["terminate", "kill", "power-loss", "torn-write"])
def test_first_round_crashes_each_node_alone_a_minority_and_all(kind: str, count: int) -> None:
    nodes = [f"n{number}" for number in range(count)]
    groups = [
        fault.victims[0]
        for fault in fault_round(count, 1, ["pause", kind], nodes, 10)
        if fault.kind == kind
    ]
    assert {(node,) for node in nodes} <= set(groups)
    assert set(map(len, groups)) == {1, max(1, (count - 1) // 2), count}


def test_story_shows_when_the_older_value_was_written() -> None:
    history = [A, B, through("n2", read("a", 25))]
    (wrong,) = explain_all(check(history, Register(), explain=True), {"k": history}, [CUT], 0)
    assert [re.findall('"."', line) for line in wrong.story] == [['"a"'], ['"b"'], [], ['"a"']]


@pytest.mark.parametrize(
    ("history", "cause"),
    [
        ([A, through("n2", read(None, 25))], "before a majority has it"),
        ([A, through("n2", read(None, 15)), through("n1", read("a", 25))], "its own copy"),
        ([A, cas("a", "b", 12, False)], "cas is not atomic"),
        (
            [A._replace(returned=None), through("n1", read("a", 5)), through("n2", read(None, 25))],
            "a read returns a value that a majority does not have",
        ),
    ],
)
def test_likely_cause_fits_the_violation(history: list[Operation], cause: str) -> None:
    (wrong,) = explain_all(check(history, Register(), explain=True), {"k": history}, [CUT], 0)
    assert cause in likely_cause(wrong, [CUT], 3)


def test_stale_read_after_a_loss_of_data_names_both_causes() -> None:
    history = [A, through("n2", read(None, 15)), through("n1", read("a", 25))]
    faults = [CUT._replace(kind="power-loss", losses=(Loss("n2/log", "data", True),))]
    (wrong,) = explain_all(check(history, Register(), explain=True), {"k": history}, faults, 0)
    assert re.search("its own copy.*, or .* data of n2/log", likely_cause(wrong, faults, 3))


def silence(kind: str, error: str, others_work: bool = False) -> NoReply:
    return NoReply("n1", kind, RequestFailed(error), "k", others_work=others_work)


@pytest.mark.parametrize(
    ("error", "when", "text"),
    [
        (silence("read", "ConnectionRefusedError"), BEFORE_FAULTS, "listen at node.host"),
        (silence("read", "KazooTimeoutError: Connection time-out"), BEFORE_FAULTS, "--patience"),
        (silence("read", "KeyError"), BEFORE_FAULTS, "None for a missing key"),
        (silence("read", "no such table"), BEFORE_FAULTS, "def setup(nodes)"),
        (silence("write", "no leader"), BEFORE_FAULTS, "must find the leader"),
        (silence("read", "500", others_work=True), "after fault 1", "k, unlike others, could not"),
    ],
)
def test_silent_node_gets_advice(error: NoReply, when: str, text: str) -> None:
    cluster = SimpleNamespace(
        servers={"n1", "n2", "n3"}, is_from_file=True, outline=Outline(), workers=[]
    )
    assert text in str(of_silence(cluster, error, when, 30))
