"""Simulated processes: connections, lost and reordered messages, crashes, pauses and partitions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from engine.kv.messages import ClientRequest
from engine.mapreduce.messages import Scanned, Stop
from engine.sansio import (
    Event,
    Job,
    Link,
    LinkChanged,
    Nanos,
    Ready,
    Received,
    Send,
    Write,
    control,
    peer,
)
from engine.testing.simulator.cluster import (
    RECONNECT_DELAY,
    WAKE_DELAY,
    Cluster,
    PlannedCluster,
    Process,
)
from engine.testing.simulator.event_queue import MILLISECOND, EventQueue
from engine.testing.simulator.network import PipeFaults

SETTLE_MS = 300
"""Milliseconds of virtual time after which everything here has settled."""


class RecordingCore:
    """Core that records its events, and sends the messages that a test puts into `outbox`.

    `reply_to` returns the reply to a received message, or None.
    """

    def __init__(self, reply_to: Callable[[Any], Any] = lambda message: None) -> None:
        self.events: list[Event] = []
        self.step_times: list[Nanos] = []
        self.outbox: list[Send] = []
        self.wake_at: Nanos | None = None
        self.checks = 0
        self._reply_to = reply_to

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        self.step_times.append(now)
        self.events += events
        for event in events:
            if isinstance(event, Received) and (reply := self._reply_to(event.message)):
                self.outbox.append(Send(event.link, reply))

    def ready(self) -> Ready:
        sends, self.outbox = tuple(self.outbox), []
        return Ready(sends=sends, wake_at=self.wake_at)

    def check(self) -> None:
        self.checks += 1

    def messages(self) -> list[Any]:
        return [event.message for event in self.events if isinstance(event, Received)]

    def links(self) -> list[tuple[str, bool]]:
        linked = [event for event in self.events if isinstance(event, LinkChanged)]
        return [(event.link.principal or event.link.role, event.up) for event in linked]


class ClusterHarness:
    """Cluster of recording cores."""

    def __init__(self, seed: int = 1, **options: bool) -> None:
        options = {"keep": False, "trace": False, "checked": True} | options
        self.cluster = Cluster(seed, **options)
        self.cores: dict[str, RecordingCore] = {}

    def start(self, name: str, role: str = "server", **options: Any) -> Process:
        core = self.cores[name] = RecordingCore(**options)
        return self.cluster.start(name, role, core)

    def run(self, milliseconds: float = SETTLE_MS) -> None:
        """Let virtual time pass."""
        queue = self.cluster.queue
        end = queue.now + int(milliseconds * MILLISECOND)
        queue.schedule(end - queue.now, lambda: None)
        while queue.now < end:
            assert queue.step()

    def send(self, name: str, to: str | Link, message: Any) -> None:
        """Send a message in this process's next loop iteration."""
        link = peer(to) if isinstance(to, str) else to
        self.cores[name].outbox.append(Send(link, message))
        self.cluster.processes[name].wake()

    def connect(self, name: str, other: str) -> Link:
        """Let process `name` dial `other`; return the link by which `other` knows it."""
        self.send(name, other, Scanned(0))
        self.run()
        assert (other, True) in self.cores[name].links()
        return self.cluster.processes[name].link

    def received(self, name: str) -> list[Any]:
        return self.cores[name].messages()


@pytest.fixture
def harness() -> ClusterHarness:
    """Create `client` and `server`, not connected yet."""
    cluster = ClusterHarness()
    cluster.start("server")
    cluster.start("client", "client")
    cluster.run(1)
    return cluster


def attempt_numbers(messages: list[Any]) -> list[int]:
    return [message.attempt for message in messages]


# --- links ---------------------------------------------------------------------------------------


def test_first_message_dials_and_is_lost(harness: ClusterHarness) -> None:
    harness.send("client", "server", Scanned(1))
    harness.run()
    assert harness.received("server") == []
    assert harness.cores["client"].events == [LinkChanged(peer("server"), True)]
    link = harness.cluster.processes["client"].link
    assert harness.cores["server"].events == [LinkChanged(link, True)]
    assert link == Link("client", 2, 2)
    harness.send("client", "server", Scanned(2))
    harness.run()
    assert harness.cores["server"].events[1:] == [Received(link, Scanned(2))]


def test_server_replies_over_the_link_of_the_request() -> None:
    harness = ClusterHarness()
    harness.start("server", reply_to=lambda message: Stop(str(message.attempt)))
    harness.start("a", "client")
    harness.start("b", "client")
    for name in ("a", "b"):
        harness.connect(name, "server")
    for number in range(1, 4):
        harness.send("a", "server", Scanned(number))
        harness.send("b", "server", Scanned(10 * number))
    harness.run()
    assert harness.received("a") == [Stop("1"), Stop("2"), Stop("3")]
    assert harness.received("b") == [Stop("10"), Stop("20"), Stop("30")]
    assert {e.link for e in harness.cores["a"].events} == {peer("server")}  # type: ignore[union-attr]


def test_two_processes_can_dial_each_other() -> None:
    """Both connections exist then, and each process has two links to the other."""
    harness = ClusterHarness()
    one, other = harness.start("one"), harness.start("other")
    harness.connect("one", "other")
    harness.connect("other", "one")
    harness.send("one", "other", Scanned(1))
    harness.send("other", "one", Scanned(2))
    harness.send("one", other.link, Scanned(3))
    harness.run()
    assert harness.cores["other"].events[-2:] == [
        Received(one.link, Scanned(1)),
        Received(peer("one"), Scanned(3)),
    ]
    assert harness.received("one") == [Scanned(2)]


def test_link_of_another_process_delivers_nothing(harness: ClusterHarness) -> None:
    link = harness.connect("client", "server")
    harness.start("thief")
    harness.send("thief", link, Stop("x"))
    harness.send("server", Link("client", 99, 99), Stop("x"))
    harness.run()
    assert harness.received("client") == []


def test_dialer_connects_once_the_listener_starts(harness: ClusterHarness) -> None:
    harness.send("client", "later", Scanned(1))
    harness.run()
    assert harness.cores["client"].events == []
    harness.start("later")
    harness.run()
    assert harness.cores["client"].links() == [("later", True)]
    assert harness.received("later") == []


def test_messages_arrive_in_order_after_link_up(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    for number in range(1, 100):
        harness.send("client", "server", Scanned(number))
    harness.run()
    assert attempt_numbers(harness.received("server")) == list(range(1, 100))
    assert isinstance(harness.cores["server"].events[0], LinkChanged)


def test_messages_are_encoded_in_transit(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    message = Stop("text")
    harness.send("client", "server", message)
    harness.run()
    (arrived,) = harness.received("server")
    assert arrived == message
    assert arrived is not message
    harness.send("client", "server", {"no": "message"})
    with pytest.raises(TypeError):
        harness.run()


def test_sending_an_invalid_field_raises_type_error(harness: ClusterHarness) -> None:
    """The codec rejects the field, as it would on a real connection."""
    harness.connect("client", "server")
    harness.send("client", "server", Scanned("not a number"))  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        harness.run()


# --- broken connections --------------------------------------------------------------------------


def test_broken_connection_notifies_both_sides_and_reconnects(harness: ClusterHarness) -> None:
    link = harness.connect("client", "server")
    harness.cluster.break_connections("server", "client")
    assert harness.cluster.counters["broken"] == 1
    harness.run()
    assert harness.cores["client"].links() == [("server", up) for up in (True, False, True)]
    assert harness.cores["server"].events == [LinkChanged(link, up) for up in (True, False, True)]
    harness.send("client", "server", Scanned(5))
    harness.run()
    assert harness.received("server") == [Scanned(5)]


def test_broken_connection_loses_messages_in_flight(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    harness.cluster.network.faults = PipeFaults(delay=50 * MILLISECOND)
    harness.send("client", "server", Scanned(1))
    harness.run(0.1)
    harness.cluster.break_connections("client", "server")
    harness.run(2000)
    assert harness.received("server") == []
    harness.send("client", "server", Scanned(2))
    harness.run(2000)
    assert harness.received("server") == [Scanned(2)]


def test_break_connections_leaves_other_pairs_connected() -> None:
    harness = ClusterHarness()
    for name in ("a", "b", "c"):
        harness.start(name)
    for name, other in (("a", "b"), ("b", "a"), ("a", "c"), ("c", "b")):
        harness.connect(name, other)
    harness.cluster.break_connections("a", "b")
    assert harness.cluster.counters["broken"] == 2, "there are two, one each way"
    harness.run()
    assert harness.cores["c"].links().count(("b", True)) == 1
    assert ("c", False) not in harness.cores["a"].links()
    assert harness.cores["a"].links().count(("b", False)) == 1
    harness.cluster.break_connections("b", "unknown")
    assert harness.cluster.counters["broken"] == 2


def test_link_down_arrives_before_the_next_link_up() -> None:
    """Link up and link down alternate at both ends, whatever breaks and however late messages
    are."""
    wrong = []
    for seed in range(30):
        harness = ClusterHarness(seed)
        harness.start("server")
        harness.start("client", "client")
        harness.cluster.network.faults = PipeFaults(0.0, 0.3, 0.3, 5 * MILLISECOND)
        rng = harness.cluster.queue.rng
        for number in range(40):
            harness.send("client", "server", Scanned(number))
            if rng.random() < 0.4:
                harness.cluster.break_connections("client", "server")
            harness.run(rng.choice((0.1, 1, 5, 30)))
        harness.run()
        for name in ("client", "server"):
            ups = [up for _, up in harness.cores[name].links()]
            assert len(ups) > 4
            if ups != [number % 2 == 0 for number in range(len(ups))]:
                wrong.append((seed, name, ups))
    assert not wrong, f"{len(wrong)} of 60, for one {wrong[0]}"


# --- killed processes ----------------------------------------------------------------------------


def test_killed_process_can_be_replaced_under_its_name(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    first = harness.cluster.processes["server"]
    harness.cluster.kill(first)
    assert harness.cluster.live_process("server") is None
    harness.run()
    old = harness.cores["server"]
    assert harness.cores["client"].links() == [("server", True), ("server", False)]
    harness.send("client", "server", Scanned(1))
    harness.run()
    second = harness.start("server")
    assert harness.cluster.live_process("server") is second
    assert second.link.incarnation > first.link.incarnation
    assert second.link.node != first.link.node
    harness.run()
    assert harness.cores["client"].links()[2:] == [("server", True)], "it is dialed again"
    harness.send("client", "server", Scanned(2))
    harness.run()
    assert harness.received("server") == [Scanned(2)]
    assert old.messages() == [], "a dead process receives nothing"
    assert harness.cluster.counters["killed"] == 1


def test_killed_dialer_takes_its_link_down(harness: ClusterHarness) -> None:
    link = harness.connect("client", "server")
    harness.cluster.kill(harness.cluster.processes["client"])
    harness.run()
    assert harness.cores["server"].events == [LinkChanged(link, True), LinkChanged(link, False)]
    harness.start("client", "client")
    harness.run()
    assert len(harness.cores["server"].events) == 2, "the new one has not dialed"
    harness.send("server", link, Stop("for the dead"))
    harness.run()
    assert harness.received("client") == [], "it is not the one that was"


def test_killed_process_loses_its_unsent_messages(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    harness.send("client", "server", Scanned(1))
    harness.run(2 * WAKE_DELAY / MILLISECOND)
    harness.cluster.kill(harness.cluster.processes["client"])
    harness.run()
    assert harness.received("server") == []


def test_kill_twice_is_ignored_and_live_process_is_not_replaced(harness: ClusterHarness) -> None:
    process = harness.cluster.processes["server"]
    with pytest.raises(AssertionError):
        harness.start("server")
    harness.cluster.kill(process)
    harness.cluster.kill(process)
    assert harness.cluster.counters["killed"] == 1
    turns = len(harness.cores["server"].step_times)
    process.wake()
    process.deliver(LinkChanged(peer("x"), True))
    process.pause(1)
    harness.run()
    assert len(harness.cores["server"].step_times) == turns
    assert not process.paused
    assert harness.cluster.live_process("unknown") is None


def test_alarm_of_killed_process_wakes_no_successor() -> None:
    harness = ClusterHarness()
    harness.start("server")
    old = harness.cores["server"]
    old.wake_at = 50 * MILLISECOND
    harness.run(1)
    harness.cluster.kill(harness.cluster.processes["server"])
    harness.start("server")
    harness.run()
    assert len(old.step_times) == 1
    assert len(harness.cores["server"].step_times) == 1


# --- crash points --------------------------------------------------------------------------------

CRASH_POINTS = ("drained", "stepped", "written", "sent", "turned")


def test_crash_point_kills_only_processes_that_may_crash() -> None:
    harness = ClusterHarness()
    harness.start("mortal")
    harness.start("immortal")
    harness.cluster.crash_probability = 1.0
    harness.cluster.may_crash = lambda process: process.name == "mortal"
    harness.run()
    assert harness.cluster.live_process("mortal") is None
    assert harness.cluster.live_process("immortal") is not None
    assert dict(harness.cluster.counters) == {"crashed drained": 1, "killed": 1}
    assert harness.cores["mortal"].step_times == [], "it died before it took anything in"


def test_zero_crash_probability_draws_no_random_number(harness: ClusterHarness) -> None:
    harness.cluster.may_crash = lambda process: True
    previous = harness.cluster.queue.rng.getstate()
    harness.cluster.processes["server"].wake()
    harness.run()
    assert harness.cluster.live_process("server") is not None
    assert harness.cluster.queue.rng.getstate() == previous


def test_processes_do_not_crash_by_default() -> None:
    harness = ClusterHarness()
    harness.start("server")
    harness.cluster.crash_probability = 1.0
    harness.run()
    assert harness.cluster.live_process("server") is not None


@pytest.mark.parametrize("point", [p for p in CRASH_POINTS if p != "written"])
def test_crash_keeps_the_effects_before_its_crash_point(
    harness: ClusterHarness, point: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.connect("client", "server")
    client = harness.cluster.processes["client"]
    crashes: list[str] = []

    def crashes_at(process: Process, name: str) -> bool:
        if process is client and name == point:
            crashes.append(name)
            return True
        return False

    sent: list[Any] = []
    send = Cluster.send

    def record_and_send(self: Cluster, source: Process, link: Link, message: Any) -> None:
        sent.append(message)
        send(self, source, link, message)

    harness.cluster.crash_probability = 1.0
    monkeypatch.setattr(harness.cluster, "crashes_at", crashes_at)
    monkeypatch.setattr(Cluster, "send", record_and_send)
    turns = len(harness.cores["client"].step_times)
    harness.send("client", "server", Scanned(1))
    harness.run()
    assert crashes == [point]
    assert not client.alive
    stepped = len(harness.cores["client"].step_times) - turns
    assert stepped == (point != "drained")
    assert sent == ([Scanned(1)] if point in ("sent", "turned") else [])
    assert harness.cores["server"].links()[-1] == ("client", False)


# --- pauses --------------------------------------------------------------------------------------


def test_paused_process_receives_queued_messages_on_resume(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    server = harness.cluster.processes["server"]
    server.pause(100 * MILLISECOND)
    server.pause(999 * MILLISECOND)  # ignored: it is already paused
    turns = len(harness.cores["server"].step_times)
    for number in range(1, 4):
        harness.send("client", "server", Scanned(number))
        harness.run(10)
    assert server.paused
    assert harness.received("server") == []
    assert len(harness.cores["server"].step_times) == turns
    assert harness.cores["client"].links() == [("server", True)], "it is only slow"
    harness.run(100)
    assert not server.paused
    assert attempt_numbers(harness.received("server")) == [1, 2, 3]
    assert len(harness.cores["server"].step_times) == turns + 1, "in one turn"


def test_pause_ends_when_the_process_is_killed(harness: ClusterHarness) -> None:
    server = harness.cluster.processes["server"]
    server.pause(100 * MILLISECOND)
    harness.cluster.kill(server)
    harness.run()
    turns = len(harness.cores["server"].step_times)
    harness.start("server")
    harness.run()
    assert turns == 1
    assert len(harness.cores["server"].step_times) == 1


def test_scheduled_iteration_waits_for_the_end_of_a_pause(harness: ClusterHarness) -> None:
    turns = len(harness.cores["client"].step_times)
    harness.send("client", "server", Scanned(1))
    harness.cluster.processes["client"].pause(50 * MILLISECOND)
    began = harness.cluster.queue.now
    harness.run()
    times = harness.cores["client"].step_times[turns:]
    assert times[0] >= began + 50 * MILLISECOND
    assert harness.cores["client"].links() == [("server", True)]


# --- partitions ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("blocked", "request_arrives", "reply_arrives"),
    [
        ((["client"], ["server"]), False, False),
        ((["server"], ["client"]), True, False),
        ((["client"], ["other"]), True, True),
        ((["client", "server"], ["client", "server"]), False, False),
    ],
)
def test_blocked_link_has_a_direction(
    blocked: Any, request_arrives: bool, reply_arrives: bool
) -> None:
    harness = ClusterHarness()
    harness.start("server", reply_to=lambda message: Stop(str(message.attempt)))
    harness.start("client", "client")
    harness.connect("client", "server")
    harness.cluster.block_links(*blocked)
    harness.send("client", "server", Scanned(1))
    harness.run()
    assert harness.received("server") == ([Scanned(1)] if request_arrives else [])
    assert harness.received("client") == ([Stop("1")] if reply_arrives else [])
    lost = (not request_arrives) + (request_arrives and not reply_arrives)
    assert harness.cluster.counters["blocked"] == lost
    assert harness.cores["client"].links() == [("server", True)], "a blocked link is not reported"
    harness.cluster.heal()
    assert harness.cluster.blocked_links == set()
    harness.send("client", "server", Scanned(2))
    harness.run()
    assert harness.received("client")[-1] == Stop("2")
    assert harness.received("server")[-1] == Scanned(2)
    assert len(harness.received("server")) == 1 + request_arrives, (
        "dropped messages are lost, not delayed"
    )


@pytest.mark.parametrize("pair", [("client", "server"), ("server", "client")])
def test_blocked_link_prevents_connecting_in_both_directions(
    harness: ClusterHarness, pair: tuple[str, str]
) -> None:
    """Both directions are needed to connect."""
    harness.cluster.block_links([pair[0]], [pair[1]])
    harness.send("client", "server", Scanned(1))
    harness.run()
    assert harness.cores["client"].events == []
    harness.cluster.heal()
    harness.run(3 * RECONNECT_DELAY / MILLISECOND)
    assert harness.cores["client"].links() == [("server", True)]


def test_block_links_accumulate_and_exclude_a_process_to_itself(harness: ClusterHarness) -> None:
    cluster = harness.cluster
    cluster.block_links(["a", "b"], ["b", "c"])
    cluster.block_links(["c"], ["a"])
    assert cluster.blocked_links == {("a", "b"), ("a", "c"), ("b", "c"), ("c", "a")}
    cluster.heal()
    cluster.heal()
    assert cluster.blocked_links == set()


def test_connection_broken_while_blocked_returns_after_heal(harness: ClusterHarness) -> None:
    harness.connect("client", "server")
    harness.cluster.block_links(["server"], ["client"])
    harness.cluster.break_connections("client", "server")
    harness.run()
    assert harness.cores["client"].links() == [("server", True), ("server", False)]
    harness.cluster.heal()
    harness.run()
    assert harness.cores["client"].links()[2:] == [("server", True)]


# --- steps ---------------------------------------------------------------------------------------


def test_core_is_stepped_at_its_wake_time() -> None:
    harness = ClusterHarness()
    harness.start("server")
    core = harness.cores["server"]
    core.wake_at = 30 * MILLISECOND
    harness.run(29)
    assert len(core.step_times) == 1
    core.wake_at = 20 * MILLISECOND  # already in the past: due at once
    harness.run(1.015)
    assert core.step_times[1] == 30 * MILLISECOND + WAKE_DELAY
    core.wake_at = None
    harness.run()
    turns = len(core.step_times)
    harness.run()
    assert len(core.step_times) == turns, "it wanted nothing more"


def test_earlier_wake_time_wins() -> None:
    harness = ClusterHarness()
    harness.start("server")
    core = harness.cores["server"]
    core.wake_at = 100 * MILLISECOND
    harness.run(10)
    core.wake_at = 40 * MILLISECOND
    harness.cluster.processes["server"].wake()
    harness.run(10)
    core.wake_at = None
    harness.run(200)
    times_ms = [turn // MILLISECOND for turn in core.step_times]
    assert times_ms[2] == 40


def test_each_iteration_checks_invariants_and_calls_the_hook() -> None:
    for checked in (True, False):
        harness = ClusterHarness(checked=checked)
        process = harness.start("server")
        steps_seen: list[int] = []
        process.after_iteration = lambda messages=steps_seen, harness_=harness: messages.append(
            len(harness_.cores["server"].step_times)
        )
        for _ in range(3):
            process.wake()
            process.wake()  # one loop iteration handles both
            harness.run()
        assert steps_seen == [1, 2, 3]
        assert harness.cores["server"].checks == (3 if checked else 0)
        assert harness.cluster.events == 0  # no arrival, and no alarm went off


def test_events_count_arrivals_and_expired_alarms(harness: ClusterHarness) -> None:
    server = harness.cluster.processes["server"]
    server.deliver(LinkChanged(server.link, True))
    harness.run()
    assert harness.cluster.events == 1
    server._alarm_at = harness.cluster.queue.now
    server._on_alarm(harness.cluster.queue.now)
    server._on_alarm(harness.cluster.queue.now)  # ignored: the alarm was reset
    assert harness.cluster.events == 2


def test_process_without_disk_rejects_writes_and_jobs(harness: ClusterHarness) -> None:
    server = harness.cluster.processes["server"]
    with pytest.raises(AssertionError, match="no disk"):
        server.write([Write("x")])
    with pytest.raises(AssertionError, match="cannot run jobs"):
        server.start(Job(1, "x"))
    assert server.now() == harness.cluster.queue.now


def test_trace_lists_starts_messages_partitions_and_deaths() -> None:
    harness = ClusterHarness(keep=True)
    harness.start("server")
    harness.start("client", "client")
    harness.connect("client", "server")
    harness.send("client", "server", Scanned(7))
    harness.cluster.block_links(["a"], ["b"])
    harness.cluster.heal()
    harness.run()
    harness.cluster.kill(harness.cluster.processes["server"])
    trace = "\n".join(" ".join(line.split()[1:]) for line in harness.cluster.queue.lines)
    for text in (
        "server starts Link(role='server'",
        "client sends to server: Scanned(attempt=7",
        "server receives Received(",
        "network blocks [('a', 'b')]",
        "network heals",
        "server is killed",
    ):
        assert text in trace, trace


# --- planned clusters ----------------------------------------------------------------------------

SHAPE = {"size": (1, 2, 3)}
FAULTS: dict[str, Sequence[Any]] = {
    "loss": (0.0, 0.5),
    "duplicate": (0.0, 0.5),
    "reorder": (0.0, 0.5),
    "delay": (MILLISECOND, 9 * MILLISECOND),
    "quake": (0, 1),
}


def make_planned_cluster(seed: int, unsupported_fault: str = "") -> PlannedCluster:
    fixed_shape = {"size": 9}
    options = {"keep": False, "trace": False, "checked": True}
    return PlannedCluster(
        seed, SHAPE, FAULTS, fixed_shape, unsupported_fault=unsupported_fault, **options
    )


def test_plan_depends_only_on_the_seed() -> None:
    plans = [make_planned_cluster(seed).plan for seed in range(50)]
    assert plans == [make_planned_cluster(seed).plan for seed in range(50)]
    assert {plan["size"] for plan in plans} == {1, 2, 3}
    assert {plan["quake"] for plan in plans} == {0, 1}
    for seed in range(50):
        cluster = make_planned_cluster(seed)
        expected = {n: cluster.plan[n] for n in PipeFaults._fields if n in cluster.plan}
        assert cluster.network.faults == PipeFaults(**expected)
        no_faults = all(cluster.plan[name] == values[0] for name, values in FAULTS.items())
        assert cluster.counters["no faults"] == no_faults


def test_unsupported_fault_removes_all_other_faults() -> None:
    for seed in range(20):
        cluster = make_planned_cluster(seed, "flood")
        assert cluster.plan == {"size": 9, **{name: values[0] for name, values in FAULTS.items()}}
        assert cluster.unsupported_fault == "flood"


def test_running_a_cluster_advances_virtual_time(harness: ClusterHarness) -> None:
    assert isinstance(harness.cluster.queue, EventQueue)
    previous = harness.cluster.queue.now
    harness.run(7)
    assert harness.cluster.queue.now == previous + 7 * MILLISECOND


def test_control_messages_and_their_replies_overtake_a_large_message() -> None:
    harness = ClusterHarness()
    harness.start("a")
    harness.start("b", reply_to=lambda message: message)
    harness.connect("a", "b")
    harness.cores["a"].events.clear()
    harness.cluster.network.bandwidth.limit(100_000)
    large = ClientRequest(0, bytes(10_000))
    harness.send("a", "b", large)
    harness.send("a", control("b"), Scanned(7))
    harness.run()
    assert harness.cores["a"].events == [Received(peer("b"), one) for one in (Scanned(7), large)]
