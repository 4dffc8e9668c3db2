"""The lock service's client, step by step: when it uses which server, and its results."""

from __future__ import annotations

import random
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from scenario_runner import CallDriver

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.labs.locks.client import (
    CONNECT_TIMEOUT,
    RECONNECT_TIMEOUT,
    RESPONSE_TIMEOUT,
    ClientState,
    Locks,
)
from engine.labs.locks.lock_server import PRIMARY, Config, LockServer
from engine.labs.locks.messages import (
    ACQUIRE,
    DONE,
    FORGOTTEN,
    INVALID,
    NAME_CHARACTERS_MAX,
    RELEASE,
    RETIRED,
    Answer,
    Operation,
)
from engine.sansio import SECOND, Link, Received

FIRST = Operation(7, 1, ACQUIRE, "a")
DOWN_FOR_GOOD = RECONNECT_TIMEOUT / SECOND
NOT_THERE = CONNECT_TIMEOUT / SECOND
SILENT_FOR_GOOD = RESPONSE_TIMEOUT / SECOND
JUST_BEFORE = 0.999


def client_state(*servers: str) -> ClientState:
    return ClientState(7, servers or ("primary", "backup"))


def make_answer(
    status: str, *, changed: bool = False, sequence: int = 1, client: int = 7
) -> Answer:
    return Answer(client, sequence, status, changed)


def start_call(it: ClientState | None = None, timeout: int | None = None) -> CallDriver:
    """Start the first request, and let it be sent once."""
    talk = CallDriver((it or client_state()).acquire("a", timeout=timeout))
    talk.run_step()
    return talk


def addresses_of(sent: list[tuple[str, Any]]) -> list[str]:
    return sorted({address for address, _ in sent})


# --- one server ----------------------------------------------------------------------------------


@pytest.mark.parametrize("changed", [True, False])
def test_request_is_sent_to_primary(changed: bool) -> None:
    it = client_state()
    talk = CallDriver(it.acquire("a"))
    assert talk.run_step() == [("primary", FIRST)]
    assert talk.receive("primary", make_answer(DONE, changed=changed)) == []
    assert talk.answer is changed
    assert talk.pass_time(100) == []
    second = CallDriver(it.release("b"))
    assert second.run_step() == [("primary", Operation(7, 2, RELEASE, "b"))]


def test_request_is_repeated_until_answered() -> None:
    talk = CallDriver(client_state().acquire("a"))
    assert talk.run_step() == [("primary", FIRST)]
    assert talk.run_step(seconds=0.09) == []
    assert talk.run_step(seconds=0.01) == [("primary", FIRST)]
    assert talk.set_link("primary", up=True) == [("primary", FIRST)]


@pytest.mark.parametrize(
    ("address", "answer"),
    [
        ("primary", make_answer(DONE, sequence=2)),
        ("primary", make_answer(DONE, sequence=0)),
        ("primary", make_answer(DONE, client=8)),
        ("somewhere else", make_answer(DONE)),
        ("primary", FIRST),
    ],
)
def test_unrelated_answer_is_ignored(address: str, answer: Any) -> None:
    talk = start_call()
    talk.receive(address, answer)
    assert talk.call.outcome is None


# --- failover ------------------------------------------------------------------------------------


def test_client_fails_over_after_disconnect() -> None:
    it = client_state()
    talk = start_call(it)
    talk.set_link("primary", up=True)
    assert talk.set_link("primary", up=False) == []
    assert talk.pass_time(JUST_BEFORE * DOWN_FOR_GOOD) == []
    sent = talk.pass_time(DOWN_FOR_GOOD)
    assert addresses_of(sent) == ["backup"]
    assert sent[0] == ("backup", FIRST)
    talk.receive("backup", make_answer(DONE, changed=True))
    assert talk.answer is True
    # The client keeps using the backup.
    assert addresses_of(CallDriver(it.acquire("b")).run_step()) == ["backup"]


def test_reconnected_primary_gets_request_at_once() -> None:
    talk = start_call()
    talk.set_link("primary", up=True)
    talk.set_link("primary", up=False)
    talk.pass_time(JUST_BEFORE * DOWN_FOR_GOOD)
    assert talk.set_link("primary", up=True) == [("primary", FIRST)]
    assert addresses_of(talk.pass_time(JUST_BEFORE * SILENT_FOR_GOOD)) == ["primary"]


def test_client_fails_over_from_silent_primary() -> None:
    talk = start_call()
    talk.set_link("primary", up=True)
    assert addresses_of(talk.pass_time(JUST_BEFORE * SILENT_FOR_GOOD)) == ["primary"]
    sent = talk.pass_time(0.2)
    assert addresses_of(sent) == ["backup"]
    assert sent[0] == ("backup", FIRST)


@pytest.mark.parametrize("connected", [(), ("backup",)], ids=["new", "disconnected before"])
def test_client_fails_over_from_unreachable_primary(connected: tuple[str, ...]) -> None:
    it = client_state()
    it.connected.update(connected)
    talk = CallDriver(it.acquire("a"))
    assert addresses_of(talk.pass_time(JUST_BEFORE * NOT_THERE)) == ["primary"]
    assert talk.pass_time(0.2)[-1] == ("backup", FIRST)


def test_client_alternates_between_unreachable_servers() -> None:
    talk = CallDriver(client_state().acquire("a"))
    sent = talk.pass_time(4.5 * NOT_THERE)
    addresses = [address for address, _ in groupby(sent, lambda one: one[0])]
    assert addresses[:4] == ["primary", "backup", "primary", "backup"]
    assert {message for _, message in sent} == {FIRST}


def call_to_backup() -> CallDriver:
    """Return a call that has failed over to the backup because the primary never connected."""
    talk = CallDriver(client_state().acquire("a"))
    assert talk.pass_time(NOT_THERE + 0.2)[-1] == ("backup", FIRST)
    return talk


def test_client_returns_to_primary_if_backup_is_silent() -> None:
    talk = call_to_backup()
    assert talk.set_link("backup", up=True) == [("backup", FIRST)]
    assert addresses_of(talk.pass_time(JUST_BEFORE * SILENT_FOR_GOOD)) == ["backup"]
    assert addresses_of(talk.pass_time(0.2)) == ["primary"]
    talk.receive("primary", make_answer(DONE))
    assert talk.answer is False


def test_late_answer_of_previous_server_ends_call() -> None:
    talk = call_to_backup()
    talk.receive("primary", make_answer(DONE, changed=True))
    assert talk.answer is True


def test_single_server_gets_all_retries() -> None:
    talk = CallDriver(client_state("only").acquire("a"))
    assert addresses_of(talk.pass_time(3 * SILENT_FOR_GOOD)) == ["only"]
    assert talk.call.outcome is None


# --- retired servers -----------------------------------------------------------------------------


def test_retired_primary_redirects_to_backup() -> None:
    it = client_state()
    talk = start_call(it)
    assert talk.receive("primary", make_answer(RETIRED)) == [("backup", FIRST)]
    # A duplicate answer changes nothing.
    assert talk.receive("primary", make_answer(RETIRED)) == []
    assert addresses_of(talk.pass_time(3 * SILENT_FOR_GOOD)) == ["backup"]
    talk.receive("backup", make_answer(DONE, changed=True))
    assert talk.answer is True
    assert addresses_of(CallDriver(it.acquire("b")).pass_time(3 * SILENT_FOR_GOOD)) == ["backup"]


def test_retired_backup_redirects_to_primary() -> None:
    talk = start_call()
    assert talk.pass_time(NOT_THERE + 0.05)[-1] == ("backup", FIRST)
    assert talk.receive("backup", make_answer(RETIRED)) == [("primary", FIRST)]
    assert addresses_of(talk.pass_time(3 * SILENT_FOR_GOOD)) == ["primary"]


def test_two_retired_servers_fail_the_call() -> None:
    talk = start_call()
    talk.receive("primary", make_answer(RETIRED))
    assert talk.receive("backup", make_answer(RETIRED)) == []
    assert isinstance(talk.error, OutcomeUnknown)
    assert "restart both" in str(talk.error)


def test_retired_single_server_fails_the_call() -> None:
    talk = start_call(client_state("only"))
    talk.receive("only", make_answer(RETIRED))
    assert isinstance(talk.error, OutcomeUnknown)


# --- other results -------------------------------------------------------------------------------


def test_forgotten_client_has_unknown_outcome() -> None:
    talk = start_call()
    talk.receive("primary", make_answer(FORGOTTEN))
    assert isinstance(talk.error, OutcomeUnknown)
    assert "primary has forgotten this client" in str(talk.error)


def test_name_rejected_by_server_is_usage_error() -> None:
    talk = start_call()
    talk.receive("primary", make_answer(INVALID))
    assert isinstance(talk.error, UsageError)


def test_timeout_without_connection_means_not_done() -> None:
    talk = CallDriver(client_state().acquire("a", timeout=SECOND))
    assert talk.pass_time(0.9)
    assert talk.pass_time(0.2) == []
    assert isinstance(talk.error, ConnectionFailed)
    assert "primary or backup (waited 1 s): nothing was done" in str(talk.error)


def test_timeout_after_sending_means_outcome_unknown() -> None:
    talk = start_call(timeout=SECOND)
    talk.set_link("primary", up=True)
    talk.pass_time(1)
    assert isinstance(talk.error, OutcomeUnknown)


@pytest.mark.parametrize("name", ["", "x" * (NAME_CHARACTERS_MAX + 1)])
def test_invalid_name_costs_no_sequence_number(name: str, tmp_path: Path) -> None:
    """A sent request would wait forever here, because nothing listens."""
    it = client_state()
    with pytest.raises(UsageError, match="512 characters"):
        it.acquire(name)
    assert CallDriver(it.acquire("a")).run_step() == [("primary", FIRST)]
    with Locks([f"ipc://{tmp_path}/s"], timeout=None) as locks:
        for verb in (locks.acquire, locks.release):
            with pytest.raises(UsageError, match="512 characters"):
                verb(name)


@pytest.mark.parametrize("count", [0, 3])
def test_server_count_is_checked(count: int) -> None:
    with pytest.raises(UsageError, match="primary and optionally a backup"):
        Locks(["ipc:///nowhere"] * count)


def test_request_after_unsent_request_is_executed() -> None:
    """The first request was certainly not executed, so the server has no reason to forget the
    client."""
    it = client_state("only")
    lost = CallDriver(it.acquire("a", timeout=SECOND))
    lost.pass_time(1)
    assert isinstance(lost.error, ConnectionFailed)
    server, client = LockServer(Config(PRIMARY), random.Random(1)), Link("client", 1)
    talk = CallDriver(it.acquire("a"))
    for _, request in talk.run_step():
        server.step(0, [Received(client, request)])
    for send in server.ready().sends:
        talk.receive("only", send.message)
    assert talk.answer is True


def test_unknown_outcome_changes_client_id() -> None:
    """The client's next sequence number would be new to one server and unknown to another.

    A late answer to the old request is ignored.
    """
    it = client_state("only")
    lost = start_call(it, timeout=SECOND)
    lost.set_link("only", up=True)
    lost.pass_time(1)
    assert isinstance(lost.error, OutcomeUnknown)
    talk = CallDriver(it.acquire("b"))
    [(_, request)] = talk.run_step()
    assert request == Operation(request.client, 1, ACQUIRE, "b")
    assert request.client != FIRST.client
    talk.receive("only", make_answer(DONE, changed=True))
    assert talk.call.outcome is None
    talk.receive("only", make_answer(DONE, changed=True, client=request.client))
    assert talk.answer is True
    [(_, second)] = CallDriver(it.acquire("c")).run_step()
    assert (second.client, second.sequence) == (request.client, 2)


@pytest.mark.parametrize("name", ["", "a" * 513, "\ud800"], ids=["none", "too long", "no text"])
def test_invalid_name_is_not_sent(name: str) -> None:
    it = client_state()
    with pytest.raises(UsageError):
        it.acquire(name)
    assert it.request_ids.next() == (7, 1)
