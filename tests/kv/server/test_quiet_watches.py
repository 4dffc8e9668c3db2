"""Watches of quiet keys, with the real client and server logic: their position advances with the
store, they outlive the history, and they never skip an event."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kv.machine_requests import apply
from support import ci_or_full

from engine.kv import commands as c
from engine.kv.client.core import ClientCore
from engine.kv.client.watches.watch import WatchState
from engine.kv.client.watches.watch_registry import CHECK_INTERVAL, RETRY_DELAY
from engine.kv.messages import GetWatchStatus, Watch, WatchProgress, WatchStatus
from engine.kv.server import watchers
from engine.kv.server.watchers import Watchers
from engine.kv.state import deletions
from engine.kv.state.deletions import Deletions
from engine.kv.state.event_history import Compacted, HistoryEvent, matches
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link, LinkChanged, Received, peer

SERVER, CLIENT = peer("ipc:///a"), Link("client", 1)
HISTORY = 40
QUIET = [(b"config", None), (b"missing", None), (b"conf", b"cong"), (b"m", b"n")]


class Pair:
    """One client and one replica with a short history. `loss` is the share of lost messages."""

    def __init__(self, seed: int = 1, loss: float = 0.0) -> None:
        self.rng, self.loss, self.now = random.Random(seed), loss, 0
        self.machine = KvStateMachine()
        self.machine.limits = self.machine.limits._replace(history_events=HISTORY)
        self.watchers = Watchers(self.machine)
        self.core = ClientCore([SERVER.principal], self.rng)
        self.inbox: list[Any] = [LinkChanged(SERVER, True)]
        self.outbox: list[Any] = []
        self.events: list[HistoryEvent] = []
        self.sent: Counter[type] = Counter()
        self.apply(c.put(b"config", b"old"))

    def watch(self, start: bytes, end: bytes | None = None) -> WatchState:
        return self.core.watch_registry.start(start, end, self.machine.revision)

    def apply(self, *commands: c.Command) -> None:
        """Apply writes between two iterations of the watchers."""
        for command in commands:
            before = self.machine.revision
            apply(self.machine, command, time=1)
            history = self.machine.history
            self.events += history.events[history.position_after(before) :]

    def write_others(self, count: int) -> None:
        for number in range(count // 2):
            self.apply(c.put(b"other/%d" % number, b""), c.delete(b"other/%d" % number))

    def step_client(self, later: int = RETRY_DELAY) -> None:
        self.now += later
        inbox, self.inbox = self.inbox, []
        self.core.step(self.now, inbox)
        self.outbox += [send.message for send in self.core.ready().sends if self._arrives()]

    def step_server(self) -> None:
        outbox, self.outbox, replies = self.outbox, [], []
        for message in outbox:
            self.sent[type(message)] += 1
            if type(message) is Watch:
                self.watchers.handle_request(CLIENT, message)
            elif type(message) is GetWatchStatus:
                status = self.watchers.get_status(CLIENT, message.number)
                replies.append(WatchStatus(1, message.number, *status))
        if self.watchers.busy:
            replies += [message for _, message in self.watchers.notifications()]
        self.sent.update(map(type, replies))
        self.inbox += [Received(SERVER, message) for message in replies if self._arrives()]

    def settle(self) -> None:
        while True:
            self.step_client()
            self.step_server()
            is_sending = self.core.watch_registry.due_at <= self.now + RETRY_DELAY
            if not (self.inbox or self.watchers.busy or is_sending):
                return

    def reconnect(self, *, restart: bool) -> None:
        """End the connection. With `restart` the replica knows only what its snapshot has."""
        if restart:
            chunks, self.machine = [*self.machine.snapshot_chunks()], KvStateMachine()
            self.machine.restore(iter(chunks))
        self.watchers, self.outbox = Watchers(self.machine), []
        self.inbox += [LinkChanged(SERVER, False), LinkChanged(SERVER, True)]

    def read(self, watch: WatchState) -> list[tuple[int, bytes]]:
        found = []
        while self.core.watch_registry.poll(watch):
            found.append(watch.next_event()[:2])
        return found

    def _arrives(self) -> bool:
        return self.rng.random() >= self.loss


def check_alive(pair: Pair, watch: WatchState) -> None:
    pair.settle()
    pair.apply(c.put(watch.request.start, b"new"))
    pair.settle()
    assert pair.read(watch) == [(pair.machine.revision, watch.request.start)]


@pytest.mark.parametrize("watched", QUIET)
def test_watch_survives_a_restart_although_its_client_was_not_reading(watched: Any) -> None:
    pair = Pair()
    watch = pair.watch(*watched)
    pair.settle()
    for _ in range(50):
        pair.write_others(HISTORY // 8)
        pair.step_server()
    pair.reconnect(restart=True)
    check_alive(pair, watch)


@pytest.mark.parametrize("watched", QUIET)
@pytest.mark.parametrize("connected", [True, False])
def test_watch_survives_a_burst_that_exceeds_the_history(watched: Any, connected: bool) -> None:
    pair = Pair()
    watch = pair.watch(*watched)
    pair.settle()
    if not connected:
        pair.reconnect(restart=False)
    pair.write_others(3 * deletions.RUN_KEYS)
    check_alive(pair, watch)


@pytest.mark.parametrize("watched", QUIET)
def test_change_after_a_compacted_gap_is_delivered(watched: Any) -> None:
    pair = Pair()
    watch = pair.watch(*watched)
    pair.write_others(2 * HISTORY)
    pair.apply(c.put(watched[0], b"new"), c.delete(watched[0]))
    pair.settle()
    assert pair.read(watch) == [(event[0], event[2]) for event in pair.events[-2:]]


@pytest.mark.parametrize("watched", QUIET)
@pytest.mark.parametrize("gap", ["put", "put and delete", "restart", "compact"])
def test_gap_that_may_hide_a_change_ends_the_watch(watched: Any, gap: str) -> None:
    pair = Pair()
    watch = pair.watch(*watched)
    if gap.startswith("put"):
        pair.apply(c.put(watched[0], b"new"), *[c.delete(watched[0])] * gap.endswith("delete"))
    pair.write_others(3 * deletions.RUN_KEYS)
    if gap == "restart":
        pair.reconnect(restart=True)
    elif gap == "compact":
        pair.apply(c.compact(pair.machine.revision))
    pair.settle()
    with pytest.raises(Compacted):
        pair.read(watch)


def test_no_report_covers_a_watch_that_has_missed_events() -> None:
    """The watches of another client take the whole first iteration after the burst."""
    pair = Pair()
    watch = pair.watch(b"config")
    pair.settle()
    for number in range(watchers.STEPS_MAX):
        pair.watchers.handle_request(Link("client", 2), Watch(number, b"idle", None, 1, 16))
    pair.settle()
    pair.apply(c.put(b"config", b"missed"))
    pair.write_others(4 * HISTORY)
    pair.step_server()
    pair.step_client()
    assert watch.position == 1


@pytest.mark.parametrize("writes", [4, 4 * HISTORY])
def test_last_report_has_the_last_revision(writes: int) -> None:
    """Also after a burst that exceeds the history, and with an event that was not yet sent."""
    pair = Pair()
    busy = pair.watch(b"busy")
    watches = [pair.watch(*watched) for watched in 250 * QUIET]
    pair.settle()
    pair.write_others(writes)
    pair.apply(c.put(b"busy", b""))
    pair.inbox += [Received(SERVER, report) for _, report in pair.watchers.last_reports()]
    pair.step_client()
    assert {watch.position for watch in watches} == {pair.machine.revision}
    assert pair.read(busy) == [(pair.machine.revision, b"busy")]


def test_progress_of_ten_thousand_watches_takes_one_short_message() -> None:
    pair = Pair()
    watches = [pair.watch(b"idle/%d" % number) for number in range(10_000)]
    pair.settle()
    pair.step_client(CHECK_INTERVAL)
    pair.settle()
    pair.sent.clear()
    pair.write_others(2)
    pair.step_client(CHECK_INTERVAL)
    pair.step_server()
    assert pair.sent == {GetWatchStatus: 1, WatchStatus: 1, WatchProgress: 1}
    assert pair.inbox[-1].message.changed == ()
    pair.step_client()
    assert {watch.position for watch in watches} == {pair.machine.revision}


def test_client_of_an_earlier_release_gets_no_reports() -> None:
    pair = Pair()
    pair.inbox, pair.outbox = [], [Watch(1, b"config", None, 1, 16), GetWatchStatus(2)]
    for _ in range(10):
        pair.step_server()
        pair.write_others(HISTORY // 2)
    assert [type(event.message) for event in pair.inbox] == [WatchStatus]
    assert not [*pair.watchers.last_reports()]


@pytest.mark.parametrize("seed", range(ci_or_full(15, 300)))
def test_random_watches_skip_no_event(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages are lost, the replica lags and restarts, and some watches are rarely read."""
    monkeypatch.setattr(watchers, "STEPS_MAX", 800)
    monkeypatch.setattr(deletions, "RUN_KEYS", 4)
    monkeypatch.setattr(deletions, "RUN_PREFIXES", 2)
    pair = Pair(seed, loss=0.1)
    rng, keys = pair.rng, [b"a", b"ab", b"b", b"ba", b"c", b"d"]
    ranges = [*[(key, None) for key in keys], (b"a", b"b"), (b"ab", b"c"), (b"c", b"")]
    checked: dict[WatchState, int] = {}
    for _ in range(600):
        action = rng.random()
        if len(checked) < 12:
            checked[pair.watch(*rng.choice(ranges))] = pair.machine.revision
        elif action < 0.2:
            changed = rng.choices(keys, (30, 10, 5, 3, 1, 1), k=rng.randrange(1, 6))
            pair.apply(*[rng.choice((c.put(key, b""), c.delete(key))) for key in changed])
        elif action < 0.25:
            pair.apply(*[c.put(b"0", b"")] * rng.randrange(2 * HISTORY))
        elif action < 0.26:
            pair.reconnect(restart=rng.random() < 0.5)
        elif action < 0.5:
            pair.step_client(rng.choice((RETRY_DELAY, CHECK_INTERVAL // 2)))
        elif action < 0.75:
            pair.step_server()
        else:
            check_events(pair, rng.choice([*checked]), checked)
    assert pair.sent[WatchProgress]


def check_events(pair: Pair, watch: WatchState, checked: dict[WatchState, int]) -> None:
    """Check that a watch has all events from its checked revision to its position."""
    found = []
    while watch.has_events:
        found.append(watch.next_event()[:2])
    assert found == [
        (revision, key)
        for revision, _, key, _ in pair.events
        if checked[watch] < revision <= watch.position and matches(key, *watch.request[1:3])
    ]
    checked[watch] = watch.position
    if watch.error is not None:
        del checked[watch]


KEYS = st.lists(st.sampled_from(b"\0ab\xff"), max_size=3).map(bytes)


@given(st.lists(KEYS, max_size=40), KEYS, st.none() | KEYS, st.integers(0, 40))
def test_summary_of_deletions_omits_none(
    keys: list[bytes], start: bytes, end: bytes | None, after: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (("RUN_KEYS", 4), ("RUN_PREFIXES", 3), ("RUNS_MAX", 5)):
            patch.setattr(deletions, name, value)
        summary = Deletions()
        for revision, key in enumerate(keys, 1):
            summary.add(revision, key, compacted=revision)
    if any(matches(key, start, end) for key in keys[after:]):
        assert summary.may_include(start, end, after, len(keys))
    assert summary.count_after(0) <= 4 + 5 * 3
