"""The store's client, step by step: when it uses which server, when it requests the view, its
results."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from scenario_runner import CallDriver

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.labs.primary_backup.client import ClientState, Store
from engine.labs.primary_backup.messages import (
    APPEND,
    FORGOTTEN,
    GET,
    KEY_CHARACTERS_MAX,
    NO_KEY,
    OK,
    PUT,
    TOO_LARGE,
    VALUE_CHARACTERS_MAX,
    WRONG_SERVER,
    Answer,
    Operation,
)
from engine.labs.primary_backup.store_server import Config, StoreServer
from engine.labs.views.messages import NO_SERVER, View
from engine.sansio import SECOND, Link, Received, peer

FIRST = Operation(7, 1, APPEND, "a", "x")
S1 = View(0, 1, "s1", 1, NO_SERVER, 0)
S2 = View(0, 2, "s2", 1, NO_SERVER, 0)


def make_answer(status: str, value: str = "", *, sequence: int = 1, client: int = 7) -> Answer:
    return Answer(client, sequence, status, value)


def client_state(primary: str = "s1") -> ClientState:
    """Return the state of a client that knows this primary."""
    clerk = ClientState(7, "views")
    clerk.primary = primary
    return clerk


def start_call(clerk: ClientState | None = None, timeout: int | None = None) -> CallDriver:
    """Start the first request, and let it be sent once."""
    talk = CallDriver((clerk or client_state()).call(APPEND, "a", "x", timeout))
    talk.run_step()
    return talk


def addresses_of(sent: list[tuple[str, Any]]) -> list[str]:
    """Return the destinations and requests that were sent, without request IDs."""
    return [f"{address} {type(message).__name__}" for address, message in sent]


# --- destinations --------------------------------------------------------------------------------


def test_client_without_primary_requests_view() -> None:
    clerk = ClientState(7, "views")
    talk = CallDriver(clerk.call(APPEND, "a", "x"))
    assert addresses_of(talk.run_step()) == ["views GetView"]
    assert talk.receive("views", S1._replace(primary=NO_SERVER)) == []
    assert addresses_of(talk.run_step(seconds=0.1)) == ["views GetView"]
    assert addresses_of(talk.set_link("views", up=True)) == ["views GetView"]
    assert talk.receive("views", S1) == [("s1", FIRST)]
    talk.receive("s1", make_answer(OK))
    assert talk.answer == ""
    assert clerk.primary == "s1"


def test_client_sends_only_to_answering_primary() -> None:
    clerk = client_state()
    for sequence in range(1, 50):
        talk = CallDriver(clerk.call(APPEND, "a", "x"))
        assert talk.run_step() == [("s1", FIRST._replace(sequence=sequence))]
        assert talk.run_step(seconds=0.09) == []
        talk.receive("s1", make_answer(OK, sequence=sequence))
        assert talk.answer == ""
        assert talk.pass_time(9) == []


def test_client_without_answer_requests_view_again() -> None:
    talk = start_call()
    assert addresses_of(talk.run_step(seconds=0.1)) == ["s1 Operation", "views GetView"]
    assert talk.receive("views", S1) == []
    assert addresses_of(talk.run_step(seconds=0.1)) == ["s1 Operation", "views GetView"]
    talk.receive("s1", make_answer(OK))
    assert talk.answer == ""


def test_client_follows_new_primary() -> None:
    """The retry keeps its sequence number, so that the operation is not executed twice."""
    clerk = client_state()
    talk = start_call(clerk)
    talk.run_step(seconds=0.1)
    assert talk.receive("views", S2) == [("s2", FIRST)]
    assert talk.run_step(seconds=0.1)[0] == ("s2", FIRST)
    talk.receive("s2", make_answer(OK))
    assert talk.answer == ""
    assert CallDriver(clerk.call(GET, "a")).run_step() == [("s2", Operation(7, 2, GET, "a", ""))]


def test_late_view_does_not_lead_back_to_a_deposed_primary() -> None:
    talk = start_call()
    assert talk.receive("views", S2._replace(request_id=2)) == [("s2", FIRST)]
    assert talk.receive("views", S1._replace(request_id=1)) == []


def test_view_without_primary_keeps_known_primary() -> None:
    clerk = client_state()
    talk = start_call(clerk)
    assert talk.receive("views", S1._replace(primary=NO_SERVER)) == []
    assert clerk.primary == "s1"


def test_wrong_server_answer_does_not_end_call() -> None:
    """The view service may not have a new primary yet, so the same server gets a retry later."""
    talk = start_call()
    assert talk.receive("s1", make_answer(WRONG_SERVER)) == []
    assert talk.call.outcome is None
    assert addresses_of(talk.run_step(seconds=0.1)) == ["s1 Operation", "views GetView"]


def test_answer_of_previous_primary_ends_call() -> None:
    talk = start_call()
    talk.receive("views", S2)
    talk.receive("s1", make_answer(OK))
    assert talk.answer == ""


@pytest.mark.parametrize("answer", [make_answer(OK, sequence=2), make_answer(OK, client=8), FIRST])
def test_unrelated_answer_is_ignored(answer: Any) -> None:
    talk = start_call()
    talk.receive("s1", answer)
    assert talk.call.outcome is None


def test_request_is_sent_when_server_connects() -> None:
    talk = start_call()
    assert addresses_of(talk.set_link("s1", up=True))[0] == "s1 Operation"
    assert talk.set_link("s1", up=False) == []


# --- answers -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("verb", "answer", "result"),
    [
        (GET, make_answer(OK, "xx"), "xx"),
        (GET, make_answer(OK, ""), ""),
        (GET, make_answer(NO_KEY), None),
        (PUT, make_answer(OK), ""),
        (APPEND, make_answer(OK), ""),
    ],
)
def test_answer_status_gives_result(verb: str, answer: Answer, result: str | None) -> None:
    talk = CallDriver(client_state().call(verb, "a"))
    talk.run_step()
    talk.receive("s1", answer)
    assert talk.answer == result


@pytest.mark.parametrize(
    ("status", "error", "text"),
    [
        (TOO_LARGE, UsageError, "was not changed"),
        (FORGOTTEN, OutcomeUnknown, "forgotten this client"),
    ],
)
def test_error_status_raises(status: str, error: type[Exception], text: str) -> None:
    talk = start_call()
    talk.receive("s1", make_answer(status))
    assert type(talk.error) is error
    assert text in str(talk.error)


# --- other results -------------------------------------------------------------------------------


def test_timeout_without_primary_reports_it() -> None:
    """Requests to the view service change nothing, so nothing was executed."""
    talk = start_call(ClientState(7, "views"), timeout=SECOND)
    talk.set_link("views", up=True)
    talk.pass_time(1)
    assert type(talk.error) is ConnectionFailed
    assert str(talk.error).startswith("No answer from the view service at views")


def test_timeout_without_connection_means_not_done() -> None:
    talk = start_call(timeout=SECOND)
    talk.set_link("views", up=True)
    talk.pass_time(1)
    assert type(talk.error) is ConnectionFailed
    assert "s1, the last primary that views named" in str(talk.error)


def test_timeout_after_sending_means_outcome_unknown() -> None:
    talk = start_call(timeout=SECOND)
    talk.set_link("s1", up=True)
    talk.pass_time(0.99)
    assert talk.call.outcome is None
    talk.pass_time(0.01)
    assert type(talk.error) is OutcomeUnknown


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("k" * (KEY_CHARACTERS_MAX + 1), "", "512 characters"),
        ("a", "v" * (VALUE_CHARACTERS_MAX + 1), "1,048,576 characters"),
    ],
)
def test_too_large_request_is_not_sent(key: str, value: str, text: str, tmp_path: Path) -> None:
    """A sent request would time out here, because nothing listens. The error uses no sequence
    number."""
    clerk = client_state()
    for verb in (GET, PUT, APPEND):
        with pytest.raises(UsageError, match=text):
            clerk.call(verb, key, value)
    assert CallDriver(clerk.call(APPEND, "a", "x")).run_step() == [("s1", FIRST)]
    with Store(f"ipc://{tmp_path}/v", timeout=None) as store:
        for method in (store.put, store.append):
            with pytest.raises(UsageError, match=text):
                method(key, value)


def test_request_after_unsent_request_is_executed() -> None:
    """The first request was certainly not executed, so the server has no reason to forget the
    client."""
    clerk = client_state()
    lost = start_call(clerk, timeout=SECOND)
    lost.pass_time(1)
    assert type(lost.error) is ConnectionFailed
    server, client = StoreServer(Config("s1", "views", 1), random.Random(1)), Link("client", 1)
    server.step(0, [Received(peer("views"), S1)])
    server.step(1, [Received(peer("views"), S1._replace(request_id=0))])
    talk = CallDriver(clerk.call(APPEND, "a", "x"))
    server.ready()
    server.step(2, [Received(client, request) for _, request in talk.run_step()])
    for link, message in server.ready().sends:
        if link == client:
            talk.receive("s1", message)
    assert talk.answer == ""


def test_unknown_outcome_changes_client_id() -> None:
    """The client's next sequence number would be new to one server and unknown to another.

    A late answer to the old request is ignored.
    """
    clerk = client_state()
    lost = start_call(clerk, timeout=SECOND)
    lost.set_link("s1", up=True)
    lost.pass_time(1)
    assert type(lost.error) is OutcomeUnknown
    talk = CallDriver(clerk.call(GET, "b"))
    [(_, request)] = talk.run_step()
    assert request == Operation(request.client, 1, GET, "b", "")
    assert request.client != FIRST.client
    talk.receive("s1", make_answer(OK, "x"))
    assert talk.call.outcome is None
    talk.receive("s1", make_answer(OK, "y", client=request.client))
    assert talk.answer == "y"
    [(_, second)] = CallDriver(clerk.call(GET, "c")).run_step()
    assert (second.client, second.sequence) == (request.client, 2)


@pytest.mark.parametrize("status", [NO_KEY, TOO_LARGE])
def test_rejected_request_uses_up_its_sequence_number(status: str) -> None:
    """The server has counted the request, so the next one has the next number."""
    clerk = client_state()
    talk = start_call(clerk)
    talk.receive("s1", make_answer(status))
    [(_, second)] = CallDriver(clerk.call(GET, "c")).run_step()
    assert (second.client, second.sequence) == (7, 2)
