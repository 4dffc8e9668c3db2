"""Server side of watches with a real state machine: which events are sent, and at what cost."""

from __future__ import annotations

from typing import Any

import pytest
from kv.machine_requests import apply

from engine.kv import commands as c
from engine.kv.messages import Watch, WatchEvents
from engine.kv.server import watchers
from engine.kv.server.watchers import Watchers
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link

ME, OTHER = Link("client", 1), Link("client", 2)


class Replica:
    """State machine with its watches."""

    def __init__(self) -> None:
        self.machine = KvStateMachine()
        self.watchers = Watchers(self.machine)
        self.time = 0

    def apply(self, *requests: c.Command) -> None:
        """Apply requests in one entry; each gets its own revision."""
        self.time += 1
        apply(self.machine, *requests, time=self.time)

    def watch(
        self, start: bytes, end: bytes | None = None, *, link: Link = ME, number: int = 1,
        after: int = 0, credit: int = 16,
    ) -> None:  # fmt: skip
        self.watchers.handle_request(link, Watch(number, start, end, after, credit))

    def notifications(self) -> dict[tuple[Link, int], WatchEvents]:
        found = {}
        for link, message in self.watchers.notifications():
            assert (link, message.number) not in found
            found[link, message.number] = message
        return found

    def events(self) -> list[tuple[Any, ...]]:
        """Return the events for the only watch: (revision, key, deleted, value)."""
        return [event[:4] for message in self.notifications().values() for event in message.events]


@pytest.fixture
def replica() -> Replica:
    return Replica()


def test_whole_events(replica: Replica) -> None:
    replica.apply(c.put(b"k", b"1"), c.put(b"k", b"2"), c.delete(b"k"), c.put(b"k", b"3"))
    replica.watch(b"k")
    (message,) = replica.notifications().values()
    assert message == WatchEvents(
        0, 1, 0, 4, 0,
        (
            (1, b"k", False, b"1", 1, 1),
            (2, b"k", False, b"2", 1, 2),
            (3, b"k", True, b"", 0, 0),
            (4, b"k", False, b"3", 4, 1),
        ),
    )  # fmt: skip
    assert replica.notifications() == {}


def test_the_lease_of_a_value_is_no_part_of_it(replica: Replica) -> None:
    replica.apply(c.lease_grant(1000, 5), c.put(b"k", b"v", 5))
    replica.watch(b"k")
    assert replica.events() == [(1, b"k", False, b"v")]


@pytest.mark.parametrize(
    ("start", "end", "keys"),
    [
        (b"b", None, [b"b"]),
        (b"b", b"c", [b"b", b"bb"]),
        (b"b", b"", [b"b", b"bb", b"c"]),
        (b"", b"", [b"a", b"b", b"bb", b"c"]),
        (b"x", None, []),
        (b"c", b"b", []),
    ],
)
def test_ranges(replica: Replica, start: bytes, end: bytes | None, keys: list[bytes]) -> None:
    replica.apply(*[c.put(key, b"v") for key in (b"a", b"b", b"bb", b"c")])
    replica.watch(start, end)
    assert [event[1] for event in replica.events()] == keys


def test_only_events_after_start_revision_are_sent(replica: Replica) -> None:
    replica.watch(b"k", after=2)
    assert replica.notifications() == {}
    replica.apply(*[c.put(b"k", b"%d" % number) for number in range(4)])
    assert [event[0] for event in replica.events()] == [3, 4]


def test_events_of_one_revision_are_sent_together(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchers, "EVENTS_MAX", 2)
    replica.apply(c.txn((), [c.put(b"%d" % number, b"v") for number in range(5)]))
    replica.apply(c.put(b"9", b"v"))
    replica.watch(b"", b"")
    (first,) = replica.notifications().values()
    assert [event[0] for event in first.events] == [1] * 5
    assert first.after == 1
    (second,) = replica.notifications().values()
    assert ([event[0] for event in second.events], second.after) == ([2], 2)


def test_unrelated_events_advance_the_watch(replica: Replica) -> None:
    """No message is sent, but a later compaction of these revisions does not cancel the watch."""
    replica.watch(b"k")
    replica.apply(c.put(b"other", b"v"))
    assert replica.notifications() == {}
    replica.apply(c.compact(1))
    replica.apply(c.put(b"k", b"v"))
    assert replica.events() == [(2, b"k", False, b"v")]


def test_messages_name_the_previous_revision(replica: Replica) -> None:
    """Events that do not match are not counted."""
    replica.watch(b"k")
    replica.apply(c.put(b"k", b"1"))
    (first,) = replica.notifications().values()
    for _ in range(3):
        replica.apply(c.put(b"other", b"x"))
        assert replica.notifications() == {}
    replica.apply(c.put(b"k", b"2"))
    (second,) = replica.notifications().values()
    assert (first.since, first.after, second.since, second.after) == (0, 1, 1, 5)


def test_compaction_cancels_old_watch(replica: Replica) -> None:
    replica.apply(c.put(b"k", b"1"), c.put(b"k", b"2"), c.compact(1))
    replica.watch(b"k")
    assert replica.notifications() == {(ME, 1): WatchEvents(0, 1, 0, 1, 1, ())}
    assert replica.watchers.watch_count == 0
    replica.apply(c.put(b"k", b"3"))
    assert replica.notifications() == {}
    replica.watch(b"k", after=1)
    assert [event[0] for event in replica.events()] == [2, 3]


def test_watch_pauses_without_credit(replica: Replica) -> None:
    replica.watch(b"k", credit=2)
    for number in range(2):
        replica.apply(c.put(b"k", b"v"))
        assert [event[0] for event in replica.events()] == [number + 1]
    replica.apply(c.put(b"k", b"v"))
    assert replica.notifications() == {}, "the credit is used up"
    replica.watch(b"k", after=2, credit=1)
    assert [event[0] for event in replica.events()] == [3]


def test_zero_credit_cancels_watch(replica: Replica) -> None:
    replica.watch(b"k")
    replica.watch(b"k", credit=0)
    assert replica.watchers.watch_count == 0
    replica.apply(c.put(b"k", b"v"))
    assert replica.notifications() == {}
    replica.watch(b"never", number=9, credit=0)


def test_repeated_request_restarts_watch(replica: Replica) -> None:
    replica.apply(c.put(b"k", b"v"))
    replica.watch(b"k")
    replica.watch(b"k")
    assert len(replica.events()) == 1
    replica.watch(b"k")
    assert len(replica.events()) == 1


def test_watches_are_separate_per_client_and_number(replica: Replica) -> None:
    replica.watch(b"k")
    replica.watch(b"l", number=2)
    replica.watch(b"k", link=OTHER)
    replica.apply(c.put(b"k", b"v"), c.put(b"l", b"v"))
    assert replica.notifications().keys() == {(ME, 1), (ME, 2), (OTHER, 1)}
    replica.watchers.on_disconnect(ME)
    assert replica.watchers.watch_count == 1
    replica.apply(c.put(b"k", b"v"), c.put(b"l", b"v"))
    assert replica.notifications().keys() == {(OTHER, 1)}
    replica.watchers.on_disconnect(ME)


def test_a_turn_is_bounded_and_fair(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(8):
        replica.watch(b"k", number=number)
    assert replica.notifications() == {}
    monkeypatch.setattr(watchers, "STEPS_MAX", 2 * watchers.NOTIFY_STEPS)
    replica.apply(c.put(b"k", b"v"))
    iterations = [sorted(number for _, number in replica.notifications()) for _ in range(5)]
    assert iterations == [[0, 1], [2, 3], [4, 5], [6, 7], []]


def test_watches_per_client_are_limited(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "WATCHES_MAX", 2)
    for number in range(3):
        replica.watch(b"k", number=number)
        replica.watch(b"k", number=number, link=OTHER)
    assert replica.watchers.watch_count == 4
    replica.watch(b"k", number=1)
    replica.apply(c.put(b"k", b"v"))
    assert len(replica.notifications()) == 4


def test_a_snapshot_that_was_loaded_has_the_history(replica: Replica) -> None:
    replica.apply(c.put(b"k", b"1"), c.put(b"k", b"2"))
    other = Replica()
    other.machine.restore(iter(list(replica.machine.snapshot_chunks())))
    other.watch(b"k", after=1)
    assert [event[0] for event in other.events()] == [2]


def test_oversized_revision_is_reported_as_compacted(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchers, "REVISION_BYTES_MAX", 200)
    replica.watch(b"a", b"")
    long = [c.put(b"a%d" % n, bytes(60)) for n in range(4)]
    replica.apply(c.txn((), long))
    assert replica.notifications() == {(ME, 1): WatchEvents(0, 1, 0, 1, 1, ())}
    assert replica.watchers.watch_count == 0
