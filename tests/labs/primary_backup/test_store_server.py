"""A single store server: random events, limits, and which senders it accepts.

Longer sequences are in `scenarios/`; the simulation tests several servers together.
"""

from __future__ import annotations

import random
from itertools import accumulate
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scenario_runner import Step, run_steps
from support import ci_or_full

from engine.labs import replication_queue
from engine.labs.primary_backup.messages import (
    APPEND,
    GET,
    KEY_CHARACTERS_MAX,
    NO_KEY,
    OK,
    PUT,
    TOO_LARGE,
    VALUE_CHARACTERS_MAX,
    WRONG_SERVER,
    Answer,
    CopyAck,
    CopyChunk,
    Forward,
    ForwardAck,
    Operation,
    SessionRow,
)
from engine.labs.primary_backup.store_server import PINGS_MAX, Config, StoreServer
from engine.labs.views.messages import NO_SERVER, GetView, Ping, View
from engine.sansio import SECOND, Link, LinkChanged, Received, peer
from engine.wire import envelope
from engine.wire.codec import encode

CLIENT, SERVER = Link("client", 1), Link("server", 2, 7)
VIEWS, OTHER = peer("views"), peer("s2")
LIFE = 1
PING = Config("s1", "views", LIFE).ping_interval


class DrivenServer:
    """A server named s1 that handles one event at a time."""

    def __init__(self) -> None:
        self.machine = StoreServer(Config("s1", "views", LIFE), random.Random(1))
        self.now = 0
        self.last_ping = 0
        self.sent: list[Any] = []

    def run_once(self, *events: Any, later: int = 1) -> list[Any]:
        """Return the messages to others than the view service."""
        self.now += later
        self.machine.step(self.now, events)
        self.machine.check()
        sent = []
        for _, message in self.machine.ready().sends:
            if isinstance(message, Ping):
                self.last_ping = message.request_id
            else:
                sent.append(message)
        return sent

    def receive(self, message: Any, link: Link = SERVER) -> list[Any]:
        return self.run_once(Received(link, message))

    def view(self, number: int, primary: str, backup: str = NO_SERVER) -> list[Any]:
        """Send it a view, and let the view service acknowledge its ping."""
        view = View(0, number, primary, LIFE, backup, LIFE)
        sent = self.receive(view, VIEWS)
        return sent + self.receive(view._replace(request_id=self.last_ping), VIEWS)


def primary(backup: str = NO_SERVER) -> DrivenServer:
    """Return a serving primary: of view 1, or of view 2 with a backup that has the copy."""
    player = DrivenServer()
    player.run_once()
    player.view(1, "s1")
    if backup:
        player.view(2, "s1", backup)
        player.receive(CopyAck(2, 0), peer(backup))
    return player


def synced_backup() -> DrivenServer:
    """Return the backup of view 2, which has the copy of an empty table."""
    player = DrivenServer()
    player.run_once()
    player.view(2, "s2", "s1")
    assert player.receive(CopyChunk(2, 0, True, 0, (), ())) == [CopyAck(2, 0)]
    return player


# --- random events -------------------------------------------------------------------------------

FIGURES = st.integers(-1, 4) | st.sampled_from([-(1 << 63), 1 << 62])
KEYS = st.sampled_from(["a", "b", "", "\udc80", "k" * (KEY_CHARACTERS_MAX + 1)])
OPERATIONS = st.builds(
    Operation,
    st.integers(1, 3) | FIGURES,
    st.integers(1, 3) | FIGURES,
    st.sampled_from([GET, PUT, APPEND, "?"]),
    KEYS,
    st.sampled_from(["", "x", "yy"]),
)
SERVERS = st.sampled_from(["s1", "s1", "s2", NO_SERVER])
VIEW = st.builds(
    View, st.integers(0, 3), st.integers(-1, 6), SERVERS, st.just(1), SERVERS, st.integers(0, 1)
)
NUMBERS = st.integers(0, 6)
SESSIONS = st.builds(SessionRow, FIGURES, FIGURES, st.sampled_from([OK, "?"]), st.text(max_size=2))
PARTS = st.builds(
    CopyChunk,
    NUMBERS,
    st.sampled_from([0, 0, 0, 1, 2, -1]),
    st.booleans(),
    FIGURES,
    st.lists(st.tuples(KEYS, st.just("v")), max_size=2).map(tuple),
    st.lists(SESSIONS, max_size=2).map(tuple),
)
FORWARDS = st.builds(Forward, NUMBERS, FIGURES, st.lists(OPERATIONS, max_size=3).map(tuple))
OFTEN = st.one_of(
    st.builds(Received, st.just(CLIENT), OPERATIONS),
    st.builds(Received, st.just(VIEWS), VIEW),
    st.builds(Received, st.just(SERVER), PARTS | FORWARDS),
    st.builds(
        Received,
        st.just(OTHER),
        st.builds(ForwardAck, NUMBERS, FIGURES) | st.builds(CopyAck, NUMBERS, st.integers(0, 2)),
    ),
)
LINKS = st.sampled_from([CLIENT, SERVER, VIEWS, OTHER])
SELDOM = st.builds(LinkChanged, LINKS, st.booleans()) | st.builds(
    Received,
    LINKS,
    st.one_of(
        VIEW, OPERATIONS, PARTS, st.builds(ForwardAck, FIGURES, FIGURES), st.just(GetView(1))
    ),
)
STEPS = st.lists(
    st.tuples(
        st.sampled_from([1, SECOND // 20, PING, SECOND]),
        st.lists(OFTEN | OFTEN | SELDOM, max_size=4),
    ),
    max_size=ci_or_full(ci=20, full=40),
)


def with_request_ids(steps: list[Step], now: int) -> list[Step]:
    """Give each view the ID of a ping that was sent some steps earlier; most steps send one."""
    times = list(accumulate((later for later, _ in steps), initial=now))[1:]

    def dated(step: int, event: Any) -> Any:
        if not isinstance(event, Received) or not isinstance(event.message, View):
            return event
        requests = times[max(0, step - event.message.request_id)]
        return event._replace(message=event.message._replace(request_id=requests))

    return [(step[0], [dated(n, event) for event in step[1]]) for n, step in enumerate(steps)]


BEGINNINGS = {
    "new": DrivenServer,
    "primary": primary,
    "with a backup": lambda: primary("s2"),
    "backup": synced_backup,
}


@given(beginning=st.sampled_from(list(BEGINNINGS)), steps=STEPS)
@settings(max_examples=ci_or_full(ci=300, full=3000))
def test_server_survives_random_events(beginning: str, steps: list[Step]) -> None:
    player, other = BEGINNINGS[beginning](), BEGINNINGS[beginning]()
    steps = with_request_ids(steps, player.now)
    expected = run_steps(player.machine, steps, player.now)
    assert expected == run_steps(other.machine, steps, player.now)
    requests: set[tuple[Link, int, int]] = set()
    acted = 0
    for (_, events), ready in zip(steps, expected, strict=True):
        requests |= {
            (event.link, event.message.client, event.message.sequence)
            for event in events
            if isinstance(event, Received) and isinstance(event.message, Operation)
        }
        assert ready.wake_at is not None
        for link, message in ready.sends:
            if isinstance(message, Ping):
                assert message.view_number >= acted
                acted = message.view_number
            elif isinstance(message, Answer):
                assert (link, message.client, message.sequence) in requests


# --- limits --------------------------------------------------------------------------------------

FULL = "v" * VALUE_CHARACTERS_MAX


@pytest.mark.parametrize(
    ("operation", "status"),
    [
        (Operation(1, 1, PUT, "k" * KEY_CHARACTERS_MAX, "v"), OK),
        (Operation(1, 1, PUT, "k" * (KEY_CHARACTERS_MAX + 1), "v"), TOO_LARGE),
        (Operation(1, 1, GET, "k" * (KEY_CHARACTERS_MAX + 1), ""), TOO_LARGE),
        (Operation(1, 1, PUT, "a", FULL), OK),
        (Operation(1, 1, PUT, "a", FULL + "v"), TOO_LARGE),
        (Operation(1, 1, APPEND, "a", FULL + "v"), TOO_LARGE),
        (Operation(1, 1, GET, "a", ""), NO_KEY),
        (Operation(1, 1, "?", "a", "b"), NO_KEY),
    ],
)
def test_invalid_operation_changes_nothing(operation: Operation, status: str) -> None:
    player = primary()
    assert player.receive(operation, CLIENT) == [Answer(1, 1, status, "")]
    values = player.machine.key_table.values
    assert values == ({operation.key: operation.value} if status == OK else {})


def test_append_over_limit_keeps_value() -> None:
    player = primary()
    player.receive(Operation(1, 1, PUT, "a", FULL[1:]), CLIENT)
    assert player.receive(Operation(1, 2, APPEND, "a", "xy"), CLIENT) == [
        Answer(1, 2, TOO_LARGE, "")
    ]
    assert player.receive(Operation(1, 3, GET, "a", ""), CLIENT) == [Answer(1, 3, OK, FULL[1:])]
    assert player.receive(Operation(1, 4, APPEND, "a", "x"), CLIENT) == [Answer(1, 4, OK, "")]
    assert player.machine.key_table.values == {"a": FULL[1:] + "x"}


def test_large_batch_is_forwarded_in_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication_queue, "BATCH_BYTES", 130)
    player = primary("s2")
    requests = [Operation(client, 1, PUT, "a", "v" * client) for client in range(1, 6)]
    forwards = player.run_once(*(Received(CLIENT, operation) for operation in requests))
    assert [forward.first for forward in forwards] == [1, 3, 5]
    assert [o for forward in forwards for o in forward.operations] == requests


def test_largest_forward_fits_into_frame() -> None:
    """The first value is just small enough to be followed by the largest one in the same
    message."""
    player = primary("s2")
    nearly = "😀" * (replication_queue.BATCH_BYTES - 66)
    requests = [
        Operation(1, 1, PUT, "a", nearly),
        Operation(2, 1, PUT, "b", "😀" * VALUE_CHARACTERS_MAX),
    ]
    [forward] = player.run_once(*(Received(CLIENT, operation) for operation in requests))
    assert len(forward.operations) == 2
    assert len(encode(forward)[1]) <= envelope.BODY_MAX


def test_answers_to_old_pings_are_ignored() -> None:
    """The server remembers only the last `PINGS_MAX` pings."""
    player = DrivenServer()
    player.run_once()
    player.receive(View(0, 1, "s1", LIFE, NO_SERVER, 0), VIEWS)
    acted = player.last_ping
    for _ in range(PINGS_MAX):
        player.run_once(later=PING)
    operation = Operation(1, 1, PUT, "a", "1")
    assert player.receive(operation, CLIENT) == []
    assert player.receive(View(acted, 1, "s1", LIFE, NO_SERVER, 0), VIEWS) == []
    assert player.receive(View(player.last_ping, 1, "s1", LIFE, NO_SERVER, 0), VIEWS) != []


# --- accepted senders ----------------------------------------------------------------------------

APPEND_X = Operation(1, 1, APPEND, "a", "x")
VIEW_2 = View(0, 2, "s2", LIFE, "s1", LIFE)


@pytest.mark.parametrize("link", [CLIENT, SERVER, OTHER])
def test_views_are_accepted_only_from_view_service(link: Link) -> None:
    player = primary()
    assert player.receive(VIEW_2, link) == []
    assert player.machine.view.number == 1
    player.receive(VIEW_2, VIEWS)
    assert player.machine.view.number == 2


def test_old_view_is_ignored() -> None:
    player = primary("s2")
    player.receive(View(0, 1, "s2", LIFE, "s1", LIFE), VIEWS)
    assert player.machine.view.number == 2
    assert player.machine.primary


@pytest.mark.parametrize("link", [CLIENT, OTHER, VIEWS])
@pytest.mark.parametrize("message", [CopyChunk(2, 0, True, 0, (), ()), Forward(2, 1, (APPEND_X,))])
def test_copy_is_accepted_only_from_servers(message: Any, link: Link) -> None:
    player = synced_backup()
    assert player.receive(message, link) == []
    assert player.receive(message) != []


@pytest.mark.parametrize("view", [1, 3])
@pytest.mark.parametrize("kind", [Forward, CopyChunk])
def test_messages_of_another_view_are_ignored(kind: type, view: int) -> None:
    player = synced_backup()
    message = CopyChunk(view, 0, True, 9, (("a", "b"),), ())
    sent = player.receive(message if kind is CopyChunk else Forward(view, 1, (APPEND_X,)))
    assert sent == []
    assert player.machine.key_table.values == {}
    # It requests a later view at once.
    assert (player.last_ping == player.now) == (view > 2)


def test_forward_before_copy_is_ignored() -> None:
    player = DrivenServer()
    player.run_once()
    player.view(2, "s2", "s1")
    assert player.receive(Forward(2, 1, (APPEND_X,))) == []
    assert player.receive(CopyChunk(2, 0, False, 0, (), ())) == [CopyAck(2, 0)]
    assert player.receive(Forward(2, 1, (APPEND_X,))) == []
    assert player.receive(CopyChunk(2, 1, True, 0, (), ())) == [CopyAck(2, 1)]
    assert player.receive(Forward(2, 1, (APPEND_X,))) == [ForwardAck(2, 1)]


def test_copy_chunk_out_of_order_is_ignored() -> None:
    player = DrivenServer()
    player.run_once()
    player.view(2, "s2", "s1")
    first = CopyChunk(2, 0, False, 5, (("a", "1"),), ())
    last = CopyChunk(2, 1, True, 5, (("b", "2"),), ())
    assert player.receive(last) == []
    assert player.machine.complete_view == 0
    assert player.receive(first) == [CopyAck(2, 0)]
    assert player.receive(last) == [CopyAck(2, 1)]
    assert player.machine.key_table.values == {"a": "1", "b": "2"}
    # Duplicates of the chunks are acknowledged, but not imported again.
    player.receive(Forward(2, 6, (Operation(1, 1, PUT, "a", "9"),)))
    assert player.receive(first) == [CopyAck(2, 0)]
    assert player.receive(last) == [CopyAck(2, 1)]
    assert player.machine.key_table.values == {"a": "9", "b": "2"}
    assert player.machine.key_table.applied_count == 6


@pytest.mark.parametrize("link", [CLIENT, SERVER, VIEWS, peer("s3")])
@pytest.mark.parametrize("message", [ForwardAck(2, 1), CopyAck(2, 0)])
def test_acknowledgement_is_accepted_only_from_backup(message: Any, link: Link) -> None:
    if isinstance(message, ForwardAck):
        player = primary("s2")
        assert player.receive(APPEND_X, CLIENT) == [Forward(2, 1, (APPEND_X,))]
    else:
        player = primary()
        assert player.view(2, "s1", "s2") == [CopyChunk(2, 0, True, 0, (), ())]
        assert player.receive(APPEND_X, CLIENT) == []
    assert player.receive(message, link) == []
    assert player.receive(message, OTHER) != []


@pytest.mark.parametrize("message", [ForwardAck(1, 1), ForwardAck(3, 1)])
def test_acknowledgement_of_another_view_is_ignored(message: ForwardAck) -> None:
    player = primary("s2")
    player.receive(APPEND_X, CLIENT)
    assert player.receive(message, OTHER) == []
    assert player.receive(ForwardAck(2, 1), OTHER) == [Answer(1, 1, OK, "")]


def test_acknowledgement_during_copy_is_ignored() -> None:
    """An acknowledgement before the first forward of a view must be for something else."""
    player = primary()
    player.view(2, "s1", "s2")
    player.receive(APPEND_X, CLIENT)
    assert player.receive(ForwardAck(2, 1), OTHER) == []


@pytest.mark.parametrize("player", [DrivenServer, synced_backup])
def test_non_primary_rejects_clients(player: Any) -> None:
    assert Answer(1, 1, WRONG_SERVER, "") in player().receive(APPEND_X, CLIENT)


# --- wakeups -------------------------------------------------------------------------------------


def test_server_pings_every_interval() -> None:
    player = DrivenServer()
    for _ in range(5):
        player.run_once(later=PING - 1)
        assert player.last_ping == player.now or player.run_once() == []
        wake_at = player.machine.ready().wake_at
        assert wake_at == player.last_ping + PING


def test_server_pings_when_view_service_connects() -> None:
    player = DrivenServer()
    player.run_once()
    player.run_once(LinkChanged(OTHER, True))
    assert player.last_ping < player.now
    player.run_once(LinkChanged(VIEWS, False))
    assert player.last_ping < player.now
    player.run_once(LinkChanged(VIEWS, True))
    assert player.last_ping == player.now


def test_unacknowledged_forward_is_resent() -> None:
    player = primary("s2")
    player.run_once(later=PING)
    player.receive(APPEND_X, CLIENT)
    retry = player.machine.config.retry_interval
    assert player.machine.ready().wake_at == player.now + retry
    assert player.run_once(later=retry - 1) == []
    assert player.run_once() == [Forward(2, 1, (APPEND_X,))]


def test_waiting_for_view_service_does_not_busy_loop() -> None:
    """The server must not serve before its ping is answered, and until then it only pings."""
    player = primary()
    copy = View(0, 2, "s1", LIFE, "s2", LIFE)
    assert player.receive(copy, VIEWS) == []
    assert player.machine.ready().wake_at == player.last_ping + PING
    player = primary("s2")
    player.receive(APPEND_X, CLIENT)
    player.run_once(later=PING // 4)
    assert player.receive(View(0, 3, "s1", LIFE, NO_SERVER, 0), VIEWS) == []
    player.run_once(later=PING - 1)
    assert player.machine.ready().wake_at == player.last_ping + PING
