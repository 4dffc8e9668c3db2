"""The view service's client, step by step."""

from __future__ import annotations

from typing import Any

import pytest
from scenario_runner import CallDriver

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.labs.views.client import ViewCall
from engine.labs.views.messages import NO_SERVER, GetView, Ping, View
from engine.sansio import SECOND

VIEW = View(5, 2, "s1", 1, "s2", 1)
GET, PING = GetView(5), Ping(5, "s1", 1, 2)


def start_call(question: GetView | Ping, timeout: int | None = None) -> CallDriver:
    return CallDriver(ViewCall("views", question, timeout, set()))


@pytest.mark.parametrize("question", [GET, PING])
def test_request_is_repeated_until_answered(question: GetView | Ping) -> None:
    talk = start_call(question)
    expected = [("views", question)]
    assert talk.run_step() == expected
    assert talk.run_step(seconds=0.09) == []
    assert talk.run_step(seconds=0.01) == expected
    assert talk.set_link("views", up=True) == expected
    assert talk.set_link("views", up=False) == []
    assert talk.receive("views", VIEW) == []
    assert talk.answer == VIEW
    assert talk.pass_time(9) == []


def test_empty_view_is_an_answer() -> None:
    talk = start_call(GET)
    nothing = View(5, 0, NO_SERVER, 0, NO_SERVER, 0)
    talk.receive("views", nothing)
    assert talk.answer == nothing


@pytest.mark.parametrize(
    "answer", [VIEW._replace(request_id=4), VIEW._replace(request_id=6), GET, PING]
)
def test_answer_to_another_request_is_ignored(answer: Any) -> None:
    talk = start_call(GET)
    talk.receive("views", answer)
    assert talk.call.outcome is None


@pytest.mark.parametrize(
    ("question", "linked", "error"),
    [
        (GET, False, ConnectionFailed),
        (PING, False, ConnectionFailed),
        (GET, True, ConnectionFailed),
        (PING, True, OutcomeUnknown),
    ],
)
def test_timeout_outcome_depends_on_request(
    question: GetView | Ping, linked: bool, error: type[Exception]
) -> None:
    """A ping may have been received, so its outcome is unknown; requesting a view changes
    nothing."""
    talk = start_call(question, timeout=SECOND)
    talk.run_step()
    if linked:
        talk.set_link("views", up=True)
    talk.pass_time(0.99)
    assert talk.call.outcome is None
    talk.pass_time(0.01)
    assert type(talk.error) is error
    assert "No answer from the view service at views (waited 1 s)" in str(talk.error)
