"""Client side of a watch: every revision is delivered once, whichever server sends it."""

from __future__ import annotations

import random

import pytest

from engine.errors import RefusedError
from engine.kv.client.core import NO_LEADER_BACKOFF, ClientCore
from engine.kv.client.watches import watch_registry
from engine.kv.client.watches.watch import CREDIT
from engine.kv.client.watches.watch_registry import (
    CHECK_INTERVAL,
    CONTROL_AFTER,
    RETRY_DELAY,
    STARTS_MAX,
)
from engine.kv.messages import (
    WANTS_PROGRESS,
    GetTime,
    GetWatchStatus,
    Time,
    Watch,
    WatchEvents,
    WatchProgress,
    WatchStatus,
    watch_checksum,
)
from engine.kv.state.event_history import Compacted
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND, LinkChanged, Received, Send, control, peer

SERVERS = ("ipc:///a", "ipc:///b")


class WatchHarness:
    """Watch and its client core, with simulated servers."""

    def __init__(self, after: int = 0) -> None:
        self.core = ClientCore(SERVERS, random.Random(1))
        self.now = SECOND
        self.watch = self.core.watch_registry.start(b"k", None, after)
        self.subscriptions: list[tuple[str, Watch]] = []
        self.series: list[int] = []
        """Numbers of the requests for progress reports."""
        self.set_connected(*SERVERS)

    def set_connected(self, *addresses: str, connected: bool = True) -> None:
        self.now += NO_LEADER_BACKOFF
        self.core.step(self.now, [LinkChanged(peer(address), connected) for address in addresses])
        self.poll()

    def poll(self) -> bool:
        has_event = self.core.watch_registry.poll(self.watch)
        sent = [(send.link.principal, send.message) for send in self.core.ready().sends]
        self.subscriptions = [
            (address, message) for address, message in sent if type(message) is Watch
        ]
        requests = [row for row in sent if type(row[1]) is GetWatchStatus]
        self.status_requests = [row for row in requests if not row[1].number & WANTS_PROGRESS]
        self.series += [row[1].number for row in requests if row[1].number & WANTS_PROGRESS]
        return has_event

    def advance(self, time: int) -> None:
        self.now += time
        self.core.step(self.now, [])
        self.poll()

    def send_events(
        self, after: int, *revisions: int, compacted: int = 0, since: int | None = None
    ) -> bool:
        events = tuple((revision, b"k", False, b"v", 1, 1) for revision in revisions)
        number = self.watch.request.number
        since = self.watch.request.after if since is None else since
        message = WatchEvents(0, number, since, after, compacted, events)
        server = self.watch.server or SERVERS[0]
        return self.receive(server, message)

    def report(self, sequence: int, revision: int, *changed: tuple[int, int]) -> None:
        report = WatchProgress(0, self.series[-1], sequence, revision, changed)
        self.receive(self.watch.server, report)

    def receive(self, server: str, message: object) -> bool:
        self.core.step(self.now, [Received(peer(server), message)])
        return self.poll()

    def take_revisions(self) -> list[int]:
        found = []
        while self.poll():
            found.append(self.watch.next_event().revision)
        return found


def test_events_are_delivered_in_order_by_revision() -> None:
    harness = WatchHarness(4)
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, 4, CREDIT))]
    assert harness.send_events(7, 5, 5, 7)
    delivered = []
    for _ in range(3):
        harness.watch.next_event()
        delivered.append(harness.watch.delivered_revision)
    assert delivered == [4, 5, 7], "a revision counts once all its events are delivered"
    assert not harness.poll()
    assert harness.subscriptions == [], "the watch is active already"


def test_empty_message_advances_the_watch() -> None:
    harness = WatchHarness()
    assert not harness.send_events(9)
    harness.set_connected(SERVERS[0], connected=False)
    assert harness.subscriptions == [(SERVERS[1], Watch(1, b"k", None, 9, CREDIT))]


def test_watch_resumes_on_another_server() -> None:
    harness = WatchHarness()
    harness.send_events(2, 1, 2)
    harness.set_connected(SERVERS[0], connected=False)
    assert harness.take_revisions() == [1, 2]
    assert harness.watch.request.after == 2
    harness.send_events(4, 3, 4)
    assert harness.take_revisions() == [3, 4]


@pytest.mark.parametrize(("after", "again"), [(2, (1, 2)), (1, (1,)), (3, (2, 3)), (4, (4,))])
def test_repeated_events_are_delivered_once(after: int, again: tuple[int, ...]) -> None:
    """The sender was behind, or its message was delayed."""
    harness = WatchHarness()
    harness.send_events(2, 1, 2)
    harness.send_events(after, *again)
    found = harness.take_revisions()
    assert found == [1, 2, *[revision for revision in again if revision > 2]]
    harness.send_events(2, 1, 2)
    assert harness.take_revisions() == [], "a late message does not move the watch back"


def test_credit_is_renewed_when_used_up() -> None:
    harness = WatchHarness()
    for revision in range(1, CREDIT + 1):
        harness.send_events(revision, revision)
        assert harness.subscriptions == []
        harness.watch.next_event()
    harness.poll()
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, CREDIT, CREDIT))]


def test_compacted_watch_raises_compacted() -> None:
    harness = WatchHarness()
    with pytest.raises(Compacted, match="up to revision 8 ") as compacted:
        harness.send_events(8, compacted=8)
    assert compacted.value.revision == 8


def test_watch_starts_when_a_server_connects() -> None:
    harness = WatchHarness()
    harness.set_connected(*SERVERS, connected=False)
    assert harness.subscriptions == []
    harness.set_connected(SERVERS[1])
    assert harness.subscriptions == [(SERVERS[1], Watch(1, b"k", None, 0, CREDIT))]


def test_cancelled_watch_is_cancelled_on_server() -> None:
    harness = WatchHarness()
    harness.send_events(1, 1)
    harness.core.watch_registry.cancel(harness.watch)
    sent = [send.message for send in harness.core.ready().sends]
    assert sent == [Watch(1, b"k", None, 1, 0)]
    harness.core.watch_registry.cancel(harness.watch)
    assert harness.core.ready()[:] == ClientCore(SERVERS, random.Random(1)).ready()[:]


def test_gap_in_events_restarts_the_watch() -> None:
    harness = WatchHarness(4)
    assert harness.send_events(6, 5, 6)
    assert harness.take_revisions() == [5, 6]
    assert not harness.send_events(9, 9, since=8), "the message with 7 and 8 was lost"
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, 6, CREDIT))]
    assert harness.send_events(9, 7, 8, 9)
    assert harness.take_revisions() == [7, 8, 9]


def test_status_check_finds_lost_events_and_lost_watches() -> None:
    """The lost event may have been the last one, so no later event reveals the gap."""
    harness = WatchHarness(4)
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    assert (server, harness.subscriptions) == (SERVERS[0], [])
    checksum = watch_checksum(harness.watch.request.number, 4, CREDIT)
    harness.receive(server, WatchStatus(1, status_request.number, 1, checksum))
    assert harness.subscriptions == [], "server and client agree"
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    checksum = watch_checksum(harness.watch.request.number, 7, CREDIT - 1)
    harness.receive(server, WatchStatus(1, status_request.number, 1, checksum))
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, 4, CREDIT))], (
        "the event of revision 7 was lost"
    )
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    harness.receive(server, WatchStatus(1, status_request.number, 0, 0))
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, 4, CREDIT))], (
        "the server has lost the watch"
    )


def test_events_before_status_response_are_counted() -> None:
    harness = WatchHarness(4)
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    assert harness.send_events(6, 5, 6)
    checksum = watch_checksum(harness.watch.request.number, 6, CREDIT - 1)
    harness.take_revisions()
    harness.receive(server, WatchStatus(1, status_request.number, 1, checksum))
    assert harness.subscriptions == []


def test_status_is_compared_without_the_watches_that_were_sent_after_its_request() -> None:
    harness = WatchHarness(4)
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    other = harness.core.watch_registry.start(b"l", None, 0)
    harness.poll()
    harness.receive(server, WatchStatus(1, status_request.number, 1, watch_checksum(1, 4, CREDIT)))
    assert harness.subscriptions == []
    harness.advance(CHECK_INTERVAL)
    ((server, status_request),) = harness.status_requests
    harness.core.watch_registry.start(b"m", None, 0)
    harness.poll()
    harness.receive(server, WatchStatus(1, status_request.number, 0, 0))
    assert [one.number for _, one in harness.subscriptions][:2] == [1, other.request.number], (
        "a client that renews watches all the time still finds the lost ones"
    )


def test_status_check_covers_all_watches_of_a_server() -> None:
    harness = WatchHarness(4)
    for number in range(100):
        harness.core.watch_registry.start(b"%d" % number, None, 0)
    harness.poll()
    assert len(harness.subscriptions) == 100
    harness.advance(CHECK_INTERVAL)
    assert (len(harness.subscriptions), len(harness.status_requests)) == (0, 1)


def test_unanswered_status_check_moves_the_watch() -> None:
    harness = WatchHarness(4)
    harness.advance(CHECK_INTERVAL)
    assert [server for server, _ in harness.status_requests] == [SERVERS[0]]
    harness.advance(CHECK_INTERVAL)
    assert (SERVERS[1], Watch(1, b"k", None, 4, CREDIT)) in harness.subscriptions


def test_core_wakes_up_for_the_status_check() -> None:
    harness = WatchHarness(4)
    wake_at = harness.core.ready().wake_at
    assert wake_at is not None
    assert wake_at <= harness.now + CHECK_INTERVAL


def test_watch_follows_the_preferred_server() -> None:
    harness = WatchHarness(4)
    harness.core.leader_cache.switch_to(0)
    harness.advance(CHECK_INTERVAL)
    assert harness.subscriptions == [
        (SERVERS[0], Watch(1, b"k", None, 4, 0)),
        (SERVERS[1], Watch(1, b"k", None, 4, CREDIT)),
    ]


def test_watches_of_one_client_are_independent() -> None:
    harness = WatchHarness()
    other = harness.core.watch_registry.start(b"l", None, 0)
    assert harness.send_events(1, 1)
    assert not harness.core.watch_registry.poll(other)


def test_server_without_leader_is_left_after_backoff() -> None:
    """After a delay the watch resumes on another server from the same position."""
    harness = WatchHarness(4)
    sent = Rejected(1, (harness.watch.request.number,), "alone", 0, False)
    harness.core.step(harness.now, [Received(peer(SERVERS[0]), sent)])
    harness.poll()
    assert harness.subscriptions == []
    wake_at = harness.core.ready().wake_at
    assert wake_at == harness.now + NO_LEADER_BACKOFF
    harness.advance(NO_LEADER_BACKOFF)
    assert harness.subscriptions == [(SERVERS[1], Watch(1, b"k", None, 4, CREDIT))]
    harness.advance(CHECK_INTERVAL)
    assert [server for server, _ in harness.status_requests] == [SERVERS[1]]


def test_rejection_by_another_server_is_ignored() -> None:
    harness = WatchHarness(4)
    sent = Rejected(2, (harness.watch.request.number,), "alone", 0, False)
    harness.core.step(harness.now, [Received(peer(SERVERS[1]), sent)])
    harness.advance(CHECK_INTERVAL)
    assert harness.subscriptions == []
    assert [server for server, _ in harness.status_requests] == [SERVERS[0]]


def test_unread_watch_moves_with_its_remaining_credit() -> None:
    """So a watch that is not read stays alive, and its buffer stays bounded."""
    harness = WatchHarness()
    harness.send_events(1, 1)
    harness.set_connected(SERVERS[0], connected=False)
    assert harness.subscriptions == [(SERVERS[1], Watch(1, b"k", None, 1, CREDIT - 1))]
    for revision in range(2, CREDIT + 1):
        harness.send_events(revision, revision)
    harness.set_connected(SERVERS[0])
    harness.set_connected(SERVERS[1], connected=False)
    assert harness.subscriptions == []
    assert harness.take_revisions() == list(range(1, CREDIT + 1))
    assert harness.subscriptions == [(SERVERS[0], Watch(1, b"k", None, CREDIT, CREDIT))]


def test_events_before_compaction_are_delivered_before_the_error() -> None:
    harness = WatchHarness()
    harness.send_events(1, 1)
    assert harness.send_events(8, compacted=8)
    assert harness.watch.next_event().revision == 1
    for _ in range(2):
        with pytest.raises(Compacted):
            harness.poll()


def test_many_watches_are_sent_in_parts() -> None:
    harness = WatchHarness()
    for number in range(STARTS_MAX + 5):
        harness.core.watch_registry.start(b"%d" % number, None, 0)
    harness.poll()
    assert len(harness.subscriptions) == STARTS_MAX
    harness.advance(RETRY_DELAY)
    assert len(harness.subscriptions) == 5


def test_watch_beyond_the_limit_of_a_server_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_registry, "WATCHES_MAX", 1)
    registry = (harness := WatchHarness()).core.watch_registry
    with pytest.raises(RefusedError, match="which is the limit"):
        registry.start(b"l", None, 0)
    assert harness.send_events(1, 1)


# --- outages --------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["closed", "silent", "leaderless"])
def test_outage_lasts_until_a_server_holds_the_watch(fault: str) -> None:
    registry = (harness := WatchHarness()).core.watch_registry
    assert registry.outage_since is None
    if fault == "closed":
        harness.set_connected(*SERVERS, connected=False)
    elif fault == "silent":
        harness.advance(CHECK_INTERVAL)
        assert registry.outage_since is None
        harness.advance(CHECK_INTERVAL)
    else:
        harness.receive(SERVERS[0], Rejected(1, (1,), "alone", 0, False))
    began = harness.now
    harness.set_connected(*SERVERS)
    harness.receive(harness.watch.server, WatchStatus(1, harness.series[-1], 0, 0))
    assert registry.outage_since == began
    harness.receive(harness.watch.server, WatchStatus(1, harness.series[-1], 1, 0))
    assert registry.outage_since is None


# --- progress -------------------------------------------------------------------------------------


def test_watch_resumes_at_the_reported_revision() -> None:
    harness = WatchHarness(4)
    harness.report(0, 10, (1, 4))
    harness.report(1, 20)
    assert harness.watch.delivered_revision == 20
    harness.set_connected(SERVERS[0], connected=False)
    assert harness.subscriptions == [(SERVERS[1], Watch(1, b"k", None, 20, CREDIT))]


def test_report_does_not_skip_unread_events() -> None:
    harness = WatchHarness(4)
    harness.send_events(6, 6)
    harness.report(0, 20, (1, 6))
    assert harness.watch.delivered_revision == 4
    assert (harness.take_revisions(), harness.watch.delivered_revision) == ([6], 20)


@pytest.mark.parametrize("since", [15, -1], ids=["event was lost", "watch is behind"])
def test_report_does_not_advance_a_watch_that_it_does_not_cover(since: int) -> None:
    harness = WatchHarness(4)
    harness.report(0, 10, (1, 4))
    harness.report(1, 20, (1, since))
    harness.report(2, 30)
    assert harness.watch.position == 10


def test_lost_report_starts_a_new_series() -> None:
    harness = WatchHarness(4)
    harness.report(0, 10, (1, 4))
    harness.report(2, 30)
    harness.receive(SERVERS[0], WatchProgress(0, harness.series[0], 1, 20, ()))
    assert (harness.watch.position, len(harness.series)) == (10, 2)
    harness.report(0, 40, (1, 4))
    assert harness.watch.position == 40


def test_report_of_a_forgotten_watch_cancels_it_again() -> None:
    harness = WatchHarness(4)
    harness.report(0, 10, (1, 4), (7, 4), (8, -1))
    assert [(watch.number, watch.credit) for _, watch in harness.subscriptions] == [(7, 0)]


def test_watch_stays_at_a_server_that_answers_only_over_the_control_connection() -> None:
    """Its other messages wait behind a large event."""
    harness = WatchHarness()
    harness.advance(CONTROL_AFTER)
    for _ in range(5):
        harness.advance(CHECK_INTERVAL - CONTROL_AFTER)
        assert harness.subscriptions == []
        harness.now += CONTROL_AFTER
        harness.core.step(harness.now, [])
        assert harness.core.ready().sends == (Send(control(SERVERS[0]), GetTime(0)),)
        harness.receive(SERVERS[0], Time(1, 0, 0))
