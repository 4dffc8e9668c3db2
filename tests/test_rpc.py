"""Client calls: times of requests and retries, and all outcomes."""

from __future__ import annotations

from typing import Any

import hypothesis.strategies as st
import pytest
from hypothesis import given, settings
from support import ci_or_full

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.rpc import Outcome, RetryingCall
from engine.sansio import SECOND, Event, Link, LinkChanged, Nanos, Ready, Received, peer
from engine.sansio_server import Server

A, B = "ipc:///a", "ipc:///b"
RETRY = RetryingCall.retry_interval


class Question(RetryingCall):
    """Sends a request to all `addresses`, and finishes with any answer except "no"."""

    def __init__(
        self,
        timeout: Nanos | None = None,
        connected: set[str] | None = None,
        addresses: tuple[str, ...] = (A,),
        read_only: bool = False,
    ) -> None:
        super().__init__(timeout, set() if connected is None else connected)
        self.addresses, self.read_only = addresses, read_only
        self.requested_at: list[Nanos] = []
        self.link_changes: list[tuple[str, bool]] = []

    def send_request(self, now: Nanos) -> None:
        self.requested_at.append(now)
        for address in self.addresses:
            self.send(address, "?", read_only=self.read_only)

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        if isinstance(message, EngineError):
            self.fail(message)
        elif message != "no":
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, connected_before: bool) -> None:
        self.link_changes.append((link.principal, connected_before))

    def timeout_text(self) -> str:
        return "No answer"


def link_up(address: str = A) -> LinkChanged:
    return LinkChanged(peer(address), True)


def link_down(address: str = A) -> LinkChanged:
    return LinkChanged(peer(address), False)


def received(message: Any, address: str = A) -> Received:
    return Received(peer(address), message)


def run(call: RetryingCall, *steps: tuple[Nanos, list[Event]]) -> RetryingCall:
    for now, events in steps:
        call.step(now, events)
        call.ready()
    return call


# --- requests ------------------------------------------------------------------------------------


def test_request_is_sent_at_once_and_repeated_every_retry_interval() -> None:
    call = Question()
    times = [10, 11, 10 + RETRY - 1, 10 + RETRY, 10 + RETRY + 5, 10 + 2 * RETRY, 10 + 9 * RETRY]
    for now in times:
        call.step(now, [])
        ready = call.ready()
        requested = bool(call.requested_at) and call.requested_at[-1] == now
        assert [send.link for send in ready.sends] == ([peer(A)] if requested else [])
        assert ready.wake_at == call.requested_at[-1] + RETRY
    assert call.requested_at == [10, 10 + RETRY, 10 + 2 * RETRY, 10 + 9 * RETRY]


def test_sent_messages_are_returned_by_ready_once() -> None:
    call = Question(addresses=(A, B))
    call.step(0, [])
    assert [(s.link, s.message) for s in call.ready().sends] == [(peer(A), "?"), (peer(B), "?")]
    assert call.ready().sends == ()


def test_subclass_can_set_time_of_next_retry() -> None:
    class Eager(Question):
        def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
            self.retry_at(now if up else now + 7)

        def send_request(self, now: Nanos) -> None:
            super().send_request(now)
            if len(self.requested_at) == 1:
                self.retry_at(now + 3)

    call = Eager(timeout=SECOND)
    run(call, (0, []))
    assert call.ready().wake_at == 3, "a retry time set by `send_request` has priority"
    run(call, (3, []), (5, [link_up()]), (6, [link_down()]))
    assert call.ready().wake_at == 13
    run(call, (12, []), (13, []))
    assert call.requested_at == [0, 3, 5, 13]


# --- outcomes ------------------------------------------------------------------------------------


def test_first_answer_is_final() -> None:
    call = Question(timeout=SECOND, connected={A})
    run(
        call,
        (0, []),
        (1, [received("no"), received("yes"), received("yes again"), received(RefusedError("x"))]),
    )
    assert call.outcome == Outcome("yes")
    later: list[Event] = [received("other"), received(RefusedError("x")), link_down(), link_up(B)]
    run(call, (2, later), (5 * SECOND, []))
    assert call.outcome == Outcome("yes")
    assert call.requested_at == [0]
    assert call.ready() == Ready(), "nothing to send, nothing to wait for"
    assert call.link_changes == [], "events after the outcome are ignored"
    assert call.connected == {B}, "but the next call needs the connected peers"


def test_none_counts_as_answer() -> None:
    call = run(Question(), (0, []), (1, [received(None)]))
    assert call.outcome == Outcome(None, None)


def test_error_ends_call() -> None:
    error = RefusedError("not here")
    call = run(Question(), (0, []), (1, [received(error), received("yes")]))
    assert call.outcome == Outcome(None, error)


def test_answer_at_deadline_is_accepted() -> None:
    call = run(Question(timeout=10, connected={A}), (0, []), (99, [received("late")]))
    assert call.outcome == Outcome("late")


@pytest.mark.parametrize("now", [0, 1, 10**18])
def test_timeout_begins_with_first_step(now: Nanos) -> None:
    call = run(Question(timeout=SECOND), (now, []), (now + SECOND - 1, []))
    assert call.outcome is None
    run(call, (now + SECOND, []))
    assert call.outcome is not None
    assert "No answer (waited 1 s): nothing was done." in str(call.outcome.error)


def test_zero_timeout_ends_in_first_step() -> None:
    call = run(Question(timeout=0, connected={A}), (5, []))
    assert call.outcome is not None
    assert isinstance(call.outcome.error, ConnectionFailed)
    assert call.requested_at == []


def test_call_without_timeout_never_gives_up() -> None:
    call = run(Question(connected={A}), *((n * 10**18, []) for n in range(10)))
    assert call.outcome is None
    assert len(call.requested_at) == 10


TIMEOUTS = [
    # (connected before, addresses, read_only, events of the second step, error)
    (set(), (A,), False, [], ConnectionFailed),
    ({A}, (A,), False, [], OutcomeUnknown),
    ({B}, (A,), False, [], ConnectionFailed),
    ({B}, (A, B), False, [], OutcomeUnknown),
    ({A}, (A,), True, [], ConnectionFailed),
    (set(), (A,), False, [link_up()], OutcomeUnknown),
    ({A}, (A,), False, [link_down()], OutcomeUnknown),
    (set(), (A,), False, [link_up(), link_down()], ConnectionFailed),
    (set(), (A,), False, [link_up(B)], ConnectionFailed),
]


@pytest.mark.parametrize(
    ("connected_before", "addresses", "read_only", "events", "error"), TIMEOUTS
)
def test_timeout_after_delivery_is_outcome_unknown(
    connected_before: set[str],
    addresses: tuple[str, ...],
    read_only: bool,
    events: list[Event],
    error: type,
) -> None:
    call = Question(SECOND, set(connected_before), addresses, read_only)
    run(call, (0, []), (RETRY, events), (SECOND, []))
    assert call.outcome is not None
    assert type(call.outcome.error) is error
    expected = "may have been done" if error is OutcomeUnknown else "nothing was done"
    assert expected in str(call.outcome.error)


def test_connected_peers_are_shared_with_next_call() -> None:
    connected_before: set[str] = set()
    first = Question(connected=connected_before)
    run(first, (0, []), (1, [link_up(), link_up(B), received("yes")]))
    assert connected_before == {A, B}
    second = Question(SECOND, connected_before)
    run(second, (2, []), (3, [link_down()]), (2 + SECOND, []))
    assert second.outcome is not None
    assert isinstance(second.outcome.error, OutcomeUnknown)
    assert connected_before == {B}
    third = Question(SECOND, connected_before)
    run(third, (2 * SECOND, []), (4 * SECOND, []))
    assert third.outcome is not None
    assert isinstance(third.outcome.error, ConnectionFailed)


def test_base_class_methods_are_abstract() -> None:
    call = RetryingCall(None, set())
    with pytest.raises(NotImplementedError):
        call.step(0, [])
    with pytest.raises(NotImplementedError):
        call.on_message(0, peer(A), "")
    with pytest.raises(NotImplementedError):
        call.timeout_text()
    call.on_link_change(0, peer(A), True)
    call.check()


# --- random events -------------------------------------------------------------------------------

EVENTS = st.sampled_from(
    [
        link_up(),
        link_up(B),
        link_down(),
        link_down(B),
        received("no"),
        received("yes"),
        received("other", B),
        received(None),
    ]
)
STEPS = st.lists(st.tuples(st.integers(0, 2 * RETRY), st.lists(EVENTS, max_size=3)), max_size=12)


def predicted(
    timeout: Nanos | None, connected_before: set[str], addresses: tuple[str, ...], steps: list[Any]
) -> tuple[Any, set[str], list[Nanos]]:
    """Return the expected (outcome, connected peers, request times), computed without any state."""
    outcome: Any = None
    connected, requested_at, maybe_executed, started_at = (
        set(connected_before),
        [],
        False,
        steps[0][0] if steps else 0,
    )
    for now, events in steps:
        for event in events:
            if isinstance(event, LinkChanged):
                connected = connected - {event.link.principal} | (
                    {event.link.principal} if event.up else set()
                )
            elif outcome is None and event.message != "no":
                outcome = ("answer", event.message)
        if outcome is None and timeout is not None and now - started_at >= timeout:
            outcome = ("error", OutcomeUnknown if maybe_executed else ConnectionFailed)
        if outcome is None and (not requested_at or now - requested_at[-1] >= RETRY):
            requested_at.append(now)
            maybe_executed = maybe_executed or bool(connected & set(addresses))
    return outcome, connected, requested_at


@given(
    timeout=st.none() | st.integers(0, 6 * RETRY),
    connected_before=st.sets(st.sampled_from([A, B])),
    addresses=st.sampled_from([(A,), (B,), (A, B)]),
    gaps=STEPS,
)
@settings(max_examples=ci_or_full(500, 20_000))
def test_random_events_match_predicted_outcome(
    timeout: Nanos | None, connected_before: set[str], addresses: tuple[str, ...], gaps: list[Any]
) -> None:
    steps, now = [], 3
    for gap, events in gaps:
        steps.append((now, events))
        now += gap
    call = Question(timeout, set(connected_before), addresses)
    for index, (when, events) in enumerate(steps):
        call.step(when, events)
        ready = call.ready()
        outcome, connected, requested_at = predicted(
            timeout, connected_before, addresses, steps[: index + 1]
        )
        found = call.outcome
        if found is None:
            assert outcome is None
            assert ready.wake_at is not None
            assert ready.wake_at > when, "it would spin"
        elif found.error is None:
            assert outcome == ("answer", found.answer)
        else:
            assert outcome == ("error", type(found.error))
        assert (ready.wake_at is None) == (found is not None)
        assert (call.connected, call.requested_at) == (connected, requested_at)


@given(timeout=st.none() | st.integers(1, 9 * RETRY), started_at=st.integers(0, 10**18))
def test_waking_only_at_wake_at_gives_same_result(timeout: Nanos | None, started_at: Nanos) -> None:
    """If the call runs only at `wake_at`, every step sends a request or ends the call."""
    call, now = Question(timeout), started_at
    for turn in range(1, 30):
        call.step(now, [])
        if call.outcome is not None:
            assert timeout is not None
            assert now == started_at + timeout
            break
        assert len(call.requested_at) == turn
        wake_at = call.ready().wake_at
        assert wake_at is not None
        now = wake_at
    else:
        assert timeout is None
    assert call.requested_at == [started_at + n * RETRY for n in range(len(call.requested_at))]


class Still:
    """Environment without input, in which time stands still."""

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def now(self) -> Nanos:
        return 5

    def poll(self, frames: int, size: int) -> list[Event]:
        return []

    def send(self, sends: Any) -> None:
        self.sent += sends

    def crash_point(self, name: str) -> None:
        pass


def test_call_runs_in_generic_server_loop() -> None:
    world = Still()
    call = Question(SECOND)
    assert Server(call, world).run_once() == 5 + RETRY  # type: ignore[arg-type]
    assert [(send.link, send.message) for send in world.sent] == [(peer(A), "?")]
