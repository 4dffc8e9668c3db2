"""The view service alone: random events, the two rules, limits, and which senders it accepts.

Longer sequences are in `scenarios/`; the simulation tests it with servers that act on its views.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scenario_runner import UNTIL_WAKEUP, Step, run_steps
from support import ci_or_full

from engine.labs.locks.messages import ServingAlone
from engine.labs.views import view_service as views
from engine.labs.views.messages import NO_SERVER, PING_INTERVAL, GetView, Ping, View
from engine.labs.views.view_service import NAME_CHARACTERS_MAX, Config, ViewService
from engine.sansio import Event, Link, LinkChanged, LoopStalled, Received, peer

DEAD = Config().dead_after
CLIENT, SERVER = Link("client", 1), Link("server", 2)


def service() -> ViewService:
    return ViewService(Config(), random.Random(1))


class ViewClient:
    """Sends requests with growing IDs to a service."""

    def __init__(self, core: ViewService) -> None:
        self.machine = core
        self.last_request = 0

    def request(self, message: Any, link: Link = SERVER, now: int = 0) -> View:
        self.machine.step(now, [Received(link, message)])
        self.machine.check()
        [(receiver, view)] = self.machine.ready().sends
        assert receiver == link
        assert view.request_id == message.request_id
        return view

    def ping(self, name: str, number: int = 0, incarnation: int = 1, now: int = 0) -> View:
        self.last_request += 1
        return self.request(Ping(self.last_request, name, incarnation, number), now=now)


# --- random events -------------------------------------------------------------------------------

FIGURES = st.integers(0, 4) | st.sampled_from([-1, -(1 << 63), (1 << 64) - 1])
NAMES = st.sampled_from(["s1", "s2", "s3"]) | st.sampled_from(["", "\udc80", "x" * 513])
PINGS = st.builds(Ping, st.integers(0, 40) | FIGURES, NAMES, st.integers(1, 2) | FIGURES, FIGURES)
MESSAGES = st.one_of(
    PINGS,
    PINGS,
    st.builds(GetView, FIGURES),
    st.sampled_from([View(0, 9, "s1", 1, "s2", 1), ServingAlone()]),
)
LINKS = st.sampled_from([SERVER, SERVER, CLIENT, peer("s1")])
EVENTS = st.builds(Received, LINKS, MESSAGES) | st.builds(LinkChanged, LINKS, st.booleans())
STEPS = st.lists(
    st.tuples(
        st.sampled_from([0, 1, PING_INTERVAL, DEAD, UNTIL_WAKEUP]), st.lists(EVENTS, max_size=4)
    ),
    max_size=ci_or_full(ci=15, full=40),
)


@given(steps=STEPS)
@settings(max_examples=ci_or_full(ci=200, full=3000))
def test_service_answers_random_events(steps: list[Step]) -> None:
    expected = run_steps(service(), steps)
    assert expected == run_steps(service(), steps)
    for (_, events), ready in zip(steps, expected, strict=True):
        requests = [
            (event.link, event.message.request_id)
            for event in events
            if isinstance(event, Received) and isinstance(event.message, Ping | GetView)
        ]
        assert [(link, view.request_id) for link, view in ready.sends] == requests


ROUNDS = st.lists(
    st.tuples(
        st.sampled_from([1, PING_INTERVAL, PING_INTERVAL, 2 * PING_INTERVAL, DEAD]),
        st.sampled_from(["s1", "s2", "s3", "s4"]),
        st.sampled_from(["all", "all", "all", "nothing", "less", "restart"]),
    ),
    max_size=ci_or_full(ci=60, full=300),
)


@given(rounds=ROUNDS)
@settings(max_examples=ci_or_full(ci=150, full=3000))
def test_views_follow_acknowledgement_and_readiness(rounds: list[tuple[int, str, str]]) -> None:
    """The servers know the latest view, or an older one, or have restarted."""
    core = service()
    client, now = ViewClient(core), 0
    incarnations: dict[str, int] = {}
    known: dict[str, int] = {}
    sent_pings: set[tuple[str, int, int]] = set()
    previous = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
    for later, name, how in rounds:
        now += later
        if how == "restart":
            incarnations[name], known[name] = incarnations.get(name, 1) + 1, 0
        number = {"all": known.get(name, 0), "less": max(0, known.get(name, 0) - 1)}.get(how, 0)
        incarnation = incarnations.setdefault(name, 1)
        sent_pings.add((name, incarnation, number))
        view = client.ping(name, number, incarnation, now)
        known[name] = view.number
        assert view.number in (previous.number, previous.number + 1)
        if view.number == previous.number:
            assert view[2::2] == previous[2::2]
        elif previous.number:
            acknowledged = (previous.primary, previous.primary_incarnation, previous.number)
            ready = (previous.backup, previous.backup_incarnation, previous.number)
            assert acknowledged in sent_pings
            assert view.primary == previous.primary or ready in sent_pings
            assert view.primary in (previous.primary, previous.backup)
            assert view.backup != view.primary
        previous = view


# --- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["", "x" * (NAME_CHARACTERS_MAX + 1)])
def test_server_with_invalid_name_is_not_counted(name: str) -> None:
    client = ViewClient(service())
    assert client.ping(name).number == 0
    assert client.ping("é" * NAME_CHARACTERS_MAX).primary == "é" * NAME_CHARACTERS_MAX


def test_server_limit_is_enforced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "SERVERS_MAX", 2)
    core = service()
    client = ViewClient(core)
    client.ping("s1")
    client.ping("s1", 1)
    assert client.ping("s2").backup == "s2"
    assert client.ping("s3").number == 2
    client.ping("s1", 2, now=DEAD - 1)
    # While the silent second server is remembered, the third exceeds the limit.
    assert client.ping("s3", now=DEAD - 1).backup == "s2"
    assert client.ping("s1", 2, now=DEAD).backup == NO_SERVER
    client.ping("s1", 3, now=DEAD)
    assert client.ping("s3", now=DEAD).backup == "s3"


# --- accepted senders ----------------------------------------------------------------------------


@pytest.mark.parametrize("link", [CLIENT, peer("s1")])
def test_pings_from_clients_are_not_counted(link: Link) -> None:
    core = service()
    client = ViewClient(core)
    assert client.request(Ping(1, "s1", 1, 0), link=link) == View(1, 0, NO_SERVER, 0, NO_SERVER, 0)
    assert client.request(Ping(1, "s1", 1, 0)) == View(1, 1, "s1", 1, NO_SERVER, 0)


def test_view_names_server_incarnations() -> None:
    client = ViewClient(service())
    client.ping("s1", incarnation=7)
    client.ping("s1", 1, incarnation=7)
    assert client.ping("s2", incarnation=9)[1:] == (2, "s1", 7, "s2", 9)


# --- timeouts ------------------------------------------------------------------------------------


def primary_and_backup() -> tuple[ViewService, ViewClient]:
    """Return a service in view 2, which only the backup `s2` has acknowledged."""
    client = ViewClient(service())
    for name, number in (("s1", 0), ("s1", 1), ("s2", 0), ("s2", 2)):
        client.ping(name, number)
    return client.machine, client


def test_server_is_dead_after_five_missed_pings() -> None:
    core, client = primary_and_backup()
    client.ping("s1", 2)
    assert core.ready_backup
    assert client.ping("s2", 2, now=DEAD - 1).primary == "s1"
    assert client.ping("s2", 2, now=DEAD).primary == "s2"


def test_service_wakes_when_server_times_out() -> None:
    core = service()
    core.step(0, [])
    assert core.ready().wake_at is None
    events: list[Event] = [Received(SERVER, Ping(1, "s1", 1, 0))]
    core.step(10, events)
    assert core.ready().wake_at == 10 + DEAD
    core.step(20, [Received(SERVER, Ping(1, "s2", 1, 0))])
    assert core.ready().wake_at == 10 + DEAD
    core.step(30, [Received(SERVER, Ping(2, "s1", 1, 0))])
    assert core.ready().wake_at == 20 + DEAD
    core.step(30 + DEAD, [])
    assert core.ready().wake_at is None


@pytest.mark.parametrize(("late", "dead"), [(DEAD // 2, True), (DEAD // 2 + 1, False)])
def test_missed_pings_are_excused_after_stall(late: int, dead: bool) -> None:
    """Small delays of the loop do not count as a stall."""
    core, client = primary_and_backup()
    client.ping("s1", 2)
    now = DEAD + late
    core.step(now, [LoopStalled(late), Received(SERVER, Ping(9, "s1", 1, 2))])
    core.ready()
    assert (core.backup == NO_SERVER) == dead
    core.step(now + DEAD - 1, [])
    assert (core.backup == NO_SERVER) == dead
    core.step(now + DEAD - 1, [Received(SERVER, Ping(10, "s1", 1, 2))])
    core.step(now + DEAD, [Received(SERVER, Ping(11, "s1", 1, 2))])
    assert core.backup == NO_SERVER


def test_late_backup_succeeds_a_primary_that_died_meanwhile() -> None:
    """A view without it, made before the primary counts as dead, would never be acknowledged."""
    core, client = primary_and_backup()
    client.ping("s1", 2, now=PING_INTERVAL)
    core.step(DEAD, [])
    view = client.ping("s2", 2, now=DEAD + PING_INTERVAL)
    assert (view.number, view.primary, view.backup) == (3, "s2", NO_SERVER)
