"""Many leases and watches: their work is spread over loop iterations, and watches that do not match
an event cost nothing. The tests count steps and calls, not time."""

from __future__ import annotations

import gc
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kv.machine_requests import apply

from engine.kv import commands as c
from engine.kv.messages import Watch, WatchEvents, watch_checksum
from engine.kv.server import watchers
from engine.kv.server.watch_index import ClientWatches, RecentChanges, Watcher, WatchIndex
from engine.kv.server.watchers import Watchers
from engine.kv.state.event_history import HistoryEvent, matches
from engine.kv.state.leases import MILLISECOND, LeaseTable
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link

WATCH_COUNT = 4000
LINKS = [Link("client", number) for number in range(4)]


class ManyWatches:
    """State machine with many watches; `calls` counts the calls of one iteration by method."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.machine = KvStateMachine()
        self.watchers = Watchers(self.machine)
        self.time = 0
        self.calls: Counter[str] = Counter()
        self.event_counts: Counter[tuple[Link, int]] = Counter()
        self._patch = monkeypatch
        self._count_calls(WatchIndex, "add")
        self._count_calls(WatchIndex, "remove")
        self._count_calls(KvStateMachine, "events")
        self._count_calls(Watchers, "_dispatch_event")
        self._count_calls(Watchers, "_catch_up")

    def _count_calls(self, owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            self.calls[name] += 1
            return original(*arguments)

        self._patch.setattr(owner, name, counted)

    def apply(self, *requests: c.Command) -> None:
        self.time += 1
        encoded = [c.request(b"", 1, command) for command in requests]
        parts = [encoded[at : at + 100] for at in range(0, len(encoded), 100)]
        frames = [(1, c.pack_frame(1, *part)) for part in parts]
        before = self.machine.revision
        self.machine.apply(c.pack_entry(1, self.time, frames))
        assert self.machine.revision == before + len(requests)

    def watch(self, count: int, key: Callable[[int], bytes], after: int = 0) -> None:
        for number in range(count):
            link = LINKS[number % len(LINKS)]
            self.watchers.handle_request(link, Watch(number, key(number), None, after, 16))

    def step(self) -> Counter[str]:
        self.calls.clear()
        for link, message in self.watchers.notifications():
            assert not message.compacted
            self.calls["messages"] += 1
            self.event_counts[link, message.number] += len(message.events)
        return Counter(self.calls)

    def run_steps(self) -> list[Counter[str]]:
        """Run iterations until there is no work left."""
        found = []
        while self.watchers.busy:
            found.append(self.step())
        return found


@pytest.fixture
def many_watches(monkeypatch: pytest.MonkeyPatch) -> ManyWatches:
    return ManyWatches(monkeypatch)


def own_key(number: int) -> bytes:
    return b"k%05d" % number


def max_calls(turns: list[Counter[str]], what: str) -> int:
    return max(iteration[what] for iteration in turns)


def test_starting_many_watches_is_spread_over_iterations(many_watches: ManyWatches) -> None:
    many_watches.apply(c.put(b"x", b""))
    many_watches.watch(WATCH_COUNT, own_key)
    iterations = many_watches.run_steps()
    assert sum(iteration["add"] for iteration in iterations) == WATCH_COUNT
    assert max_calls(iterations, "_catch_up") <= watchers.STEPS_MAX // watchers.START_STEPS


def test_many_resumed_watches_share_one_history_scan(many_watches: ManyWatches) -> None:
    """The watches come from a failed replica, each with another position."""
    for at in range(0, 1000, 100):
        many_watches.apply(*[c.put(b"x%d" % number, b"") for number in range(at, at + 100)])
    for number in range(WATCH_COUNT):
        watch = Watch(number, own_key(number), None, number % 1000, 16)
        many_watches.watchers.handle_request(LINKS[0], watch)
    iterations = many_watches.run_steps()
    assert sum(iteration["add"] for iteration in iterations) == WATCH_COUNT
    assert sum(iteration["events"] for iteration in iterations) <= watchers.MANY_WAITING
    assert not many_watches.event_counts


def test_event_touches_only_matching_watches(many_watches: ManyWatches) -> None:
    many_watches.watch(WATCH_COUNT, own_key)
    many_watches.run_steps()
    for _ in range(10):
        many_watches.apply(c.put(b"x", b""))
        assert many_watches.step() == {"_dispatch_event": 1}
        assert many_watches.step() == {}
    many_watches.apply(c.put(own_key(7), b""))
    assert many_watches.step() == {"_dispatch_event": 1, "messages": 1}


def test_event_for_all_watches_is_spread_over_iterations(many_watches: ManyWatches) -> None:
    many_watches.watch(WATCH_COUNT, lambda _: b"k")
    many_watches.run_steps()
    many_watches.apply(c.put(b"k", b"1"))
    first = many_watches.step()
    assert many_watches.watchers.busy
    many_watches.apply(c.put(b"k", b"2"))
    iterations = [first, *many_watches.run_steps()]
    assert max_calls(iterations, "messages") <= watchers.STEPS_MAX // watchers.NOTIFY_STEPS + 1
    assert set(many_watches.event_counts.values()) == {2}
    assert len(many_watches.event_counts) == WATCH_COUNT


def test_events_of_many_keys_are_spread_over_iterations(many_watches: ManyWatches) -> None:
    many_watches.watch(WATCH_COUNT, own_key)
    many_watches.run_steps()
    many_watches.apply(*[c.put(own_key(number), b"") for number in range(WATCH_COUNT)])
    iterations = many_watches.run_steps()
    assert max_calls(iterations, "messages") <= watchers.STEPS_MAX // watchers.NOTIFY_STEPS + 1
    assert max_calls(iterations, "_dispatch_event") <= watchers.STEPS_MAX // watchers.EVENT_STEPS
    assert set(many_watches.event_counts.values()) == {1}
    assert len(many_watches.event_counts) == WATCH_COUNT


def test_removing_many_watches_is_spread_over_iterations(many_watches: ManyWatches) -> None:
    many_watches.watch(WATCH_COUNT, own_key)
    many_watches.run_steps()
    for link in LINKS:
        many_watches.watchers.on_disconnect(link)
    assert many_watches.watchers.watch_count == 0
    many_watches.apply(*[c.put(own_key(number), b"") for number in range(WATCH_COUNT)])
    iterations = many_watches.run_steps()
    assert sum(iteration["remove"] for iteration in iterations) == WATCH_COUNT
    assert max_calls(iterations, "remove") <= watchers.STEPS_MAX // 8 // watchers.REMOVE_STEPS + 1
    assert not many_watches.event_counts, "all clients are disconnected"


def test_dispatch_stops_while_too_many_events_are_pending(
    many_watches: ManyWatches, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchers, "PENDING_MAX", 10)
    many_watches.watch(100, own_key)
    many_watches.run_steps()
    many_watches.apply(*[c.put(own_key(number), b"") for number in range(100)])
    monkeypatch.setattr(watchers, "STEPS_MAX", 8)
    assert many_watches.step()["_dispatch_event"] == 2
    monkeypatch.setattr(watchers, "STEPS_MAX", 20_000)
    assert max_calls(many_watches.run_steps(), "_dispatch_event") <= 10
    assert set(many_watches.event_counts.values()) == {1}
    assert len(many_watches.event_counts) == 100


# --- against a simple model -----------------------------------------------------------------------

RANGES: list[tuple[bytes, bytes | None]] = [
    (b"a", None), (b"b", None), (b"ba", None), (b"b", b"c"), (b"", b""), (b"a", b"bb"),
    (b"ba", b"bb"), (b"b", b""), (b"bb", b"a"), (b"\xff", b""), (b"a\xff", b"b"),
]  # fmt: skip
KEYS = [b"a", b"b", b"ba", b"bb", b"bab", b"c", b"\xff", b"\xff\xff", b"a\xff", b""]


class ExpectedWatch:
    """Watch as its client sees it: checks that the received events are complete and in order."""

    def __init__(self, start: bytes, end: bytes | None, after: int) -> None:
        self.range = start, end
        self.after = after
        self.credit = 0

    def check_events(self, message: WatchEvents, history: list[HistoryEvent]) -> None:
        assert message.since == self.after
        assert self.credit > 0
        expected = [
            (revision, key)
            for revision, _, key, _ in history
            if self.after < revision <= message.after and matches(key, *self.range)
        ]
        assert [watch[:2] for watch in message.events] == expected
        assert expected
        self.after, self.credit = message.after, self.credit - 1


class RandomWatches:
    """Random watches and writes, with few steps in each iteration."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.machine = KvStateMachine()
        self.watchers = Watchers(self.machine)
        self.watches: dict[tuple[Link, int], ExpectedWatch] = {}
        self.history: list[HistoryEvent] = []
        self.compacted = 0

    def step(self) -> None:
        rng = self.rng
        kind = rng.random()
        if kind < 0.4:
            self._write()
        elif kind < 0.6:
            self._send_request()
        elif kind < 0.63:
            link = rng.choice(LINKS)
            self.watchers.on_disconnect(link)
            self.watches = {at: watch for at, watch in self.watches.items() if at[0] != link}
        elif kind < 0.65:
            revision = rng.randrange(max(0, self.machine.revision - 4), self.machine.revision + 1)
            self._apply(c.compact(revision))
        else:
            self._deliver()
        for link in LINKS:
            watches = [
                (at[1], watch.after, watch.credit)
                for at, watch in self.watches.items()
                if at[0] == link
            ]
            expected_status = len(watches), sum([watch_checksum(*watch) for watch in watches])
            assert self.watchers.get_status(link, 0) == expected_status
        assert self.watchers.watch_count == len(self.watches)

    def _apply(self, *requests: c.Command) -> None:
        before = self.machine.revision
        apply(self.machine, *requests, time=1)
        events = self.machine.history.events
        self.history += [event for event in events if event[0] > before]

    def _write(self) -> None:
        puts = [c.put(self.rng.choice(KEYS), b"v") for _ in range(self.rng.randrange(1, 6))]
        if self.rng.random() < 0.3:
            self._apply(c.txn((), list({watch[1]: watch for watch in puts}.values())))
        else:
            self._apply(*puts, c.delete(self.rng.choice(KEYS)))

    def _send_request(self) -> None:
        rng = self.rng
        at = rng.choice(LINKS), rng.randrange(6)
        watch = self.watches.get(at)
        if watch is not None and rng.random() < 0.3:
            self.watchers.handle_request(at[0], Watch(at[1], *watch.range, watch.after, 0))
            del self.watches[at]
            return
        if watch is None:
            revision = self.machine.revision
            after = rng.choice((revision, max(0, revision - rng.randrange(30)), revision + 2))
            watch = self.watches[at] = ExpectedWatch(*rng.choice(RANGES), after)
        watch.credit = rng.choice((1, 2, 16))
        self.watchers.handle_request(at[0], Watch(at[1], *watch.range, watch.after, watch.credit))

    def _deliver(self) -> None:
        for link, message in self.watchers.notifications():
            watch = self.watches[link, message.number]
            if message.compacted:
                assert watch.after < message.compacted == self.machine.history.compacted
                del self.watches[link, message.number]
                self.compacted += 1
            else:
                watch.check_events(message, self.history)

    def finish(self) -> None:
        """Finish all work, then check that every watch with credit has received all its events."""
        while self.watchers.busy:
            self._deliver()
        for watch in self.watches.values():
            rest = [e for e in self.history if e[0] > watch.after and matches(e[2], *watch.range)]
            assert not rest or watch.credit == 0


@pytest.mark.parametrize("steps", [16, 400, 20_000])
def test_random_watches_receive_every_event(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "STEPS_MAX", steps)
    monkeypatch.setattr(watchers, "PENDING_MAX", 20)
    monkeypatch.setattr(watchers, "EVENTS_MAX", 3)
    monkeypatch.setattr(watchers, "MANY_WAITING", 2)
    monkeypatch.setattr(watchers, "RECENT_KEYS_MIN", 12)
    monkeypatch.setattr("engine.kv.server.watch_index.RECENT_KEYS_MIN", 4)
    compacted = 0
    for seed in range(40):
        simulation = RandomWatches(random.Random(seed))
        for _ in range(250):
            simulation.step()
        simulation.finish()
        compacted += simulation.compacted
    assert compacted, "some watches must miss compacted events"


@given(
    st.lists(st.tuples(st.binary(max_size=3), st.none() | st.binary(max_size=3)), max_size=12),
    st.lists(st.binary(max_size=4), max_size=12),
)
def test_index_finds_matching_watches(
    ranges: list[tuple[bytes, bytes | None]], keys: list[bytes]
) -> None:
    index, client = WatchIndex(), ClientWatches(LINKS[0])
    watches = [Watcher(client, Watch(n, start, end, 0, 1)) for n, (start, end) in enumerate(ranges)]
    for watcher in watches:
        index.add(watcher)
    for left in range(len(watches) + 1):
        for key in keys:
            found = {watch.number for watch in watchers_of(index, key)}
            here = [watch for watch in watches if watch.number >= left]
            assert found == {watch.number for watch in here if matches(key, watch.start, watch.end)}
        if left < len(watches):
            index.remove(watches[left])
    assert not index
    assert index.prefix_lengths == ()


def watchers_of(index: WatchIndex, key: bytes) -> list[Watcher]:
    ranges = [
        watched_range for watched_range, concerned in index.candidate_ranges(key) if concerned
    ]
    ranges += [index.keys[key]] if key in index.keys else []
    return [watcher for watched_range in ranges for watcher in watched_range.watchers()]


def test_index_examines_only_the_matching_prefix() -> None:
    index, client = WatchIndex(), ClientWatches(LINKS[0])
    for number in range(200):
        start = b"k%c" % number
        index.add(Watcher(client, Watch(number, start, c.prefix_end(start), 0, 1)))
    assert [watched_range.start for watched_range, _ in index.candidate_ranges(b"k%c/4" % 123)] == [
        b"k%c" % 123
    ]


def test_recent_changes_keep_two_generations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("engine.kv.server.watch_index.RECENT_KEYS_MIN", 2)
    recent_changes = RecentChanges(0, [(1, 1, b"a", b""), (2, 1, b"b", b"")])
    recent_changes.rotate(2)
    assert [recent_changes.last_revision(key) for key in (b"a", b"b", b"c")] == [1, 2, 0]
    recent_changes.newer[b"c"] = 3
    recent_changes.newer[b"a"] = 4
    recent_changes.rotate(4)
    assert (
        recent_changes.known_after,
        recent_changes.last_revision(b"a"),
        recent_changes.last_revision(b"b"),
    ) == (2, 4, 0)


# --- leases ---------------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.sampled_from("gkra"), st.integers(0, 7), st.integers(1, 60))))
def test_leases_expire_in_deadline_order(plan: list[tuple[str, int, int]]) -> None:
    leases, time = LeaseTable(), 0
    for kind, number, ttl in plan:
        lease = leases.get_active(number, time)
        if kind == "g" and number not in leases.by_id:
            leases.grant(number, ttl, time)
        elif kind == "k" and lease:
            leases.keep_alive(lease, time)
        elif kind == "r" and lease:
            leases.revoke(lease)
        elif kind == "a":
            time += ttl * MILLISECOND
        ending = sorted((watch.deadline, watch.id) for watch in leases.by_id.values())
        first = leases.next_to_expire()
        assert first == (leases.by_id[ending[0][1]] if ending else None)
        if first is not None and first.deadline <= time:
            leases.drop_if_empty(first.id)


def test_leases_add_no_objects_for_the_garbage_collector() -> None:
    leases, before = LeaseTable(), len(gc.get_objects())
    for number in range(1, 10_001):
        leases.grant(number, 86_400_000, number * 100 * MILLISECOND)
        leases.attach(number, b"%d" % number)
    assert len(gc.get_objects()) - before < 1000


def test_lease_holds_one_or_several_keys() -> None:
    leases = LeaseTable()
    leases.grant(1, 1000, 0)
    for keys in ([b"a"], [b"a", b"b"], [b"a", b"b", b"c"]):
        for key in keys + keys:
            leases.attach(1, key)
        assert (leases.key_count(1), leases.next_keys(1, 9)) == (len(keys), keys)
        for key in keys:
            leases.detach(1, key)
        assert (leases.key_count(1), leases.next_keys(1, 9)) == (0, [])
    leases.attach(1, b"a")
    with pytest.raises(KeyError):
        leases.detach(1, b"b")


def test_lease_expiry_per_entry_is_bounded() -> None:
    machine = KvStateMachine()
    apply(machine, *[c.lease_grant(1000)] * 1000)
    left = []
    while machine.leases.by_id:
        machine.apply(c.pack_entry(1, 1000 * MILLISECOND, []))
        left.append(len(machine.leases.by_id))
    assert left == [750, 500, 250, 0]
