"""A single lock server: random events, limits, and which senders it accepts.

Longer sequences are in `scenarios/`; the simulation tests a primary with its backup.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scenario_runner import UNTIL_WAKEUP, Step, run_steps
from support import ci_or_full

from engine.labs import replication_queue
from engine.labs.locks.lock_server import ALONE, BACKUP, PRIMARY, RETIRED_ROLE, Config, LockServer
from engine.labs.locks.messages import (
    ACQUIRE,
    DONE,
    FORGOTTEN,
    INVALID,
    NAME_CHARACTERS_MAX,
    RELEASE,
    RETIRED,
    Answer,
    Forward,
    ForwardAck,
    ForwardRefused,
    Operation,
    ServingAlone,
)
from engine.labs.views.messages import GetView
from engine.sansio import SECOND, Event, Link, LinkChanged, LoopStalled, Ready, Received, peer

CLIENT = Link("client", 1)
SERVER = Link("server", 0, 5)
THERE = peer("backup")


def server(role: str, backup: str = "") -> LockServer:
    return LockServer(Config(role, backup), random.Random(1))


def run_once(core: LockServer, *received: tuple[Link, Any], now: int = 0) -> list[tuple[Link, Any]]:
    core.step(now, [Received(link, message) for link, message in received])
    core.check()
    return [tuple(send) for send in core.ready().sends]


# --- random events -------------------------------------------------------------------------------

FIGURES = st.integers(-1, 4) | st.sampled_from([-(1 << 63), 1 << 62, (1 << 64) - 1])
NAMES = st.sampled_from(["a", "b", "\udc80", "", "x" * (NAME_CHARACTERS_MAX + 1)])
OPERATIONS = st.builds(
    Operation, st.integers(1, 3) | FIGURES, FIGURES, st.sampled_from([ACQUIRE, RELEASE, "?"]), NAMES
)
FORWARDS = st.builds(Forward, FIGURES, st.lists(OPERATIONS, max_size=3).map(tuple))
MESSAGES = st.one_of(
    OPERATIONS,
    FORWARDS,
    st.builds(ForwardAck, FIGURES),
    st.builds(Answer, FIGURES, FIGURES, st.just(DONE), st.booleans()),
    st.sampled_from([ServingAlone(), ForwardRefused(), GetView(1)]),
)
LINKS = st.sampled_from(
    [CLIENT, Link("client", 2), SERVER, SERVER._replace(incarnation=6), THERE, peer("elsewhere")]
)
VALID = st.builds(
    Operation,
    st.integers(1, 3),
    st.sampled_from([1, 1, 2, 2, 3]),
    st.sampled_from([ACQUIRE, RELEASE]),
    st.sampled_from("ab"),
)
OFTEN = st.one_of(
    st.builds(Received, st.sampled_from([CLIENT, Link("client", 2)]), VALID),
    st.builds(Received, st.just(THERE), st.builds(ForwardAck, st.integers(0, 4))),
    st.builds(
        Received,
        st.just(SERVER),
        st.builds(Forward, st.integers(1, 3), st.lists(VALID, max_size=3).map(tuple)),
    ),
)
SELDOM = st.builds(Received, LINKS, MESSAGES) | st.builds(LinkChanged, LINKS, st.booleans())
EVENTS = OFTEN | OFTEN | SELDOM
STEPS = st.lists(
    st.tuples(
        st.sampled_from([0, 1, SECOND // 10, 3 * SECOND, UNTIL_WAKEUP]),
        st.lists(EVENTS, max_size=4),
    ),
    max_size=ci_or_full(ci=15, full=40),
)
ROLES = st.sampled_from([(PRIMARY, "backup"), (PRIMARY, ""), (BACKUP, "")])


class RoleRecorder(LockServer):
    """A server that records the roles that it has had."""

    def __init__(self, role: str, backup: str) -> None:
        super().__init__(Config(role, backup), random.Random(1))
        self.roles = [self.role]

    def check(self) -> None:
        super().check()
        if self.role != self.roles[-1]:
            self.roles.append(self.role)


@given(role=ROLES, steps=STEPS)
@settings(max_examples=ci_or_full(ci=200, full=3000))
def test_server_survives_random_events(role: tuple[str, str], steps: list[Step]) -> None:
    core = RoleRecorder(*role)
    expected = run_steps(core, steps)
    assert expected == run_steps(server(*role), steps)
    assert core.roles == sorted(core.roles, key=[*role, ALONE, RETIRED_ROLE].index)
    requests: set[tuple[Link, int, int]] = set()
    for (_, events), ready in zip(steps, expected, strict=True):
        requests |= {
            (e.link, e.message.client, e.message.sequence)
            for e in events
            if isinstance(e, Received) and isinstance(e.message, Operation)
        }
        for link, message in ready.sends:
            if isinstance(message, Answer):
                assert (link, message.client, message.sequence) in requests


# --- comparison with a reference -----------------------------------------------------------------


class ReferenceServer:
    """A simple model of a single server's answers."""

    def __init__(self) -> None:
        self.held: set[str] = set()
        self.answers: dict[tuple[int, int], bool] = {}
        self.last: dict[int, int] = {}

    def request(self, client: int, sequence: int, verb: str, name: str) -> list[Answer]:
        last = self.last.get(client, 0)
        if sequence > last + 1:
            return [Answer(client, sequence, FORGOTTEN, False)]
        if sequence < last or sequence < 1:
            return []
        if sequence == last + 1:
            self.last[client] = sequence
            self.answers[client, sequence] = (name not in self.held) == (verb == ACQUIRE)
            (self.held.add if verb == ACQUIRE else self.held.discard)(name)
        return [Answer(client, sequence, DONE, self.answers[client, sequence])]


@given(
    role=st.sampled_from([PRIMARY, BACKUP]),
    requests=st.lists(
        st.tuples(
            st.integers(1, 3),
            st.sampled_from([1, 1, 1, 0, 0, -1, 2]),
            st.sampled_from([ACQUIRE, RELEASE]),
            st.sampled_from("ab"),
        ),
        max_size=40,
    ),
)
@settings(max_examples=ci_or_full(ci=100, full=3000))
def test_single_server_matches_reference(
    role: str, requests: list[tuple[int, int, str, str]]
) -> None:
    """The requests are new, repeated, late, or of a client that the server does not know."""
    core, plain = server(role), ReferenceServer()
    for client, further, verb, name in requests:
        sequence = max(0, plain.last.get(client, 0) + further)
        expected = plain.request(client, sequence, verb, name)
        sent = run_once(core, (CLIENT, Operation(client, sequence, verb, name)))
        assert sent == [(CLIENT, answer) for answer in expected]
    assert core.locked_names == plain.held


# --- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("verb", "name", "status"),
    [
        (ACQUIRE, "é" * NAME_CHARACTERS_MAX, DONE),
        (ACQUIRE, "x" * (NAME_CHARACTERS_MAX + 1), INVALID),
        (RELEASE, "", INVALID),
        ("steal", "a", INVALID),
    ],
)
@pytest.mark.parametrize("role", [PRIMARY, BACKUP])
def test_invalid_operation_changes_nothing(role: str, verb: str, name: str, status: str) -> None:
    core = server(role)
    changed = status == DONE
    sent = run_once(core, (CLIENT, Operation(1, 1, verb, name)))
    assert sent == [(CLIENT, Answer(1, 1, status, changed))]
    assert (core.applied_count, len(core.locked_names)) == (changed, changed)
    if not changed:
        assert core.role == (ALONE if role == PRIMARY else BACKUP)
        sent = run_once(core, (CLIENT, Operation(1, 1, ACQUIRE, "a")))
        assert sent == [(CLIENT, Answer(1, 1, DONE, True))]


def test_large_batch_is_forwarded_in_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication_queue, "BATCH_BYTES", 130)
    core = server(PRIMARY, "backup")
    requests = [Operation(client, 1, ACQUIRE, "a" * client) for client in range(1, 6)]
    sent = run_once(core, *((CLIENT, operation) for operation in requests))
    assert [link for link, _ in sent] == [THERE] * 3
    forwards = [message for _, message in sent]
    assert [forward.first for forward in forwards] == [1, 3, 5]
    assert [o for forward in forwards for o in forward.operations] == requests


# --- accepted senders ----------------------------------------------------------------------------

FORWARD = Forward(1, (Operation(1, 1, ACQUIRE, "a"),))


@pytest.mark.parametrize("message", [FORWARD, ServingAlone()])
def test_forwards_from_clients_are_ignored(message: Any) -> None:
    backup = server(BACKUP)
    assert run_once(backup, (CLIENT, message)) == []
    assert (backup.role, backup.locked_names) == (BACKUP, set())


@pytest.mark.parametrize("message", [ForwardAck(1), ForwardRefused()])
@pytest.mark.parametrize("link", [CLIENT, SERVER, peer("elsewhere")])
def test_acknowledgement_is_accepted_only_from_backup(message: Any, link: Link) -> None:
    primary = server(PRIMARY, "backup")
    run_once(primary, (CLIENT, Operation(1, 1, ACQUIRE, "a")))
    assert run_once(primary, (link, message)) == []
    assert (primary.role, primary.applied_count) == (PRIMARY, 0)
    assert run_once(primary, (THERE, message)) != []


@pytest.mark.parametrize("message", [FORWARD, ServingAlone(), ForwardAck(1), ForwardRefused()])
def test_primary_ignores_messages_of_a_primary(message: Any) -> None:
    primary = server(PRIMARY, "backup")
    assert run_once(primary, (SERVER, message)) == []
    assert (primary.role, primary.locked_names) == (PRIMARY, set())


def test_answer_goes_to_latest_connection() -> None:
    primary, elsewhere = server(PRIMARY, "backup"), Link("client", 9)
    operation = Operation(1, 1, ACQUIRE, "a")
    run_once(primary, (CLIENT, operation), (elsewhere, operation))
    assert run_once(primary, (THERE, ForwardAck(1))) == [(elsewhere, Answer(1, 1, DONE, True))]


def test_retired_server_rejects_every_request() -> None:
    backup = server(BACKUP)
    run_once(backup, (SERVER, FORWARD))
    run_once(backup, (SERVER, ServingAlone()))
    for sequence in (1, 2, 9):
        sent = run_once(backup, (CLIENT, Operation(1, sequence, ACQUIRE, "a")))
        assert sent == [(CLIENT, Answer(1, sequence, RETIRED, False))]


# --- wakeups -------------------------------------------------------------------------------------


def next_wakeup(core: LockServer, events: Sequence[Event] = (), now: int = 0) -> int | None:
    core.step(now, events)
    ready: Ready = core.ready()
    return ready.wake_at


def test_idle_server_has_no_wakeup() -> None:
    for core in (server(PRIMARY), server(PRIMARY, "backup"), server(BACKUP)):
        assert next_wakeup(core) is None
        assert next_wakeup(core, [LinkChanged(THERE, True)]) is None
    assert next_wakeup(server(BACKUP), [Received(SERVER, FORWARD)]) is None


def test_primary_wakes_for_retry_failover_and_notice() -> None:
    core = server(PRIMARY, "backup")
    what = core.config
    request_events = [Received(CLIENT, Operation(1, 1, ACQUIRE, "a"))]
    assert next_wakeup(core, request_events, now=0) == what.retry_interval
    last = what.failover_timeout - 1
    assert next_wakeup(core, now=last) == what.failover_timeout
    assert core.role == PRIMARY
    assert next_wakeup(core, now=what.failover_timeout) == 2 * what.failover_timeout
    assert core.role == ALONE
    assert next_wakeup(core, [Received(THERE, ForwardRefused())], now=what.failover_timeout) is None
    assert core.role == RETIRED_ROLE


def test_acknowledgement_resets_failover_timeout() -> None:
    core = server(PRIMARY, "backup")
    what = core.config
    run_once(core, (CLIENT, Operation(1, 1, ACQUIRE, "a")), (CLIENT, Operation(2, 1, ACQUIRE, "b")))
    run_once(core, (THERE, ForwardAck(1)), now=what.failover_timeout - 1)
    run_once(core, now=2 * what.failover_timeout - 2)
    assert core.role == PRIMARY
    run_once(core, now=2 * what.failover_timeout - 1)
    assert core.role == ALONE


@pytest.mark.parametrize(("late", "role"), [(0, ALONE), (1, PRIMARY)])
def test_stalled_primary_retries_before_serving_alone(late: int, role: str) -> None:
    core = server(PRIMARY, "backup")
    what = core.config
    run_once(core, (CLIENT, Operation(1, 1, ACQUIRE, "a")))
    now = 9 * SECOND
    core.step(now, [LoopStalled(what.disconnect_grace + late)])
    assert core.role == role
    sent = [message for _, message in core.ready().sends]
    assert (FORWARD in sent) == (role == PRIMARY)
    core.step(now + what.failover_timeout - 1, [])
    assert core.role == role
    core.step(now + what.failover_timeout, [])
    assert core.role == ALONE
