"""Status polls in which some replicas are silent, slow or disconnected."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from web.sample_statuses import status

from engine.replica.client_messages import GetStatus
from engine.sansio import LinkChanged, Received, peer
from engine.web.status_poller import POLL_TIMEOUT, PollCall, StatusPoller, process_stats

A, B = "ipc:///a", "ipc:///b"


def started_call(up: set[str]) -> PollCall:
    call = PollCall(dict.fromkeys([A, B], GetStatus(7)), up)
    call.step(0, [])
    return call


def status_received(address: str, number: int = 7) -> Received:
    return Received(peer(address), status(1)._replace(number=number))


def sent_to(call: PollCall) -> list[str]:
    return [send.link.principal for send in call.ready().sends]


def answers(call: PollCall) -> Any:
    return None if call.outcome is None else set(call.outcome.answer)


def test_poll_ends_with_last_reply() -> None:
    call = started_call({A, B})
    assert sent_to(call) == [A, B]
    call.step(1, [status_received(A)])
    assert answers(call) is None
    call.step(2, [status_received(B)])
    assert answers(call) == {A, B}


def test_reply_to_earlier_poll_is_ignored() -> None:
    """An earlier reply would be older than this poll."""
    call = started_call({A, B})
    call.step(1, [status_received(A), status_received(B, number=6)])
    assert answers(call) is None


def test_silent_replica_is_dropped_after_timeout() -> None:
    call = started_call({A, B})
    call.step(1, [status_received(A)])
    call.step(POLL_TIMEOUT - 1, [])
    assert answers(call) is None
    call.step(POLL_TIMEOUT, [])
    assert answers(call) == {A}


def test_disconnected_replica_is_not_awaited() -> None:
    call = started_call({A, B})
    call.step(1, [status_received(A)])
    call.step(2, [LinkChanged(peer(B), False)])
    assert answers(call) == {A}


def test_reconnected_replica_is_polled_again() -> None:
    """Requests sent while a replica was disconnected are lost."""
    call = started_call({A})
    sent_to(call)
    call.step(1, [status_received(A), LinkChanged(peer(B), True)])
    assert sent_to(call) == [B]
    call.step(2, [status_received(B)])
    assert answers(call) == {A, B}


def test_folder_without_cluster_is_reported(tmp_path: Path) -> None:
    with StatusPoller() as poller:
        status = poller.poll({"a": str(tmp_path)})["a"]
    assert "has no store" in status.problem
    assert (status.members, status.leader) == ((), 0)


def test_process_stats_of_live_and_dead_process() -> None:
    stats = process_stats(os.getpid())
    assert stats is not None
    assert stats.open_fds > 2
    assert stats.resident_bytes > 1 << 20
    assert stats.cpu_seconds > 0
    child = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(child, 0)
    assert process_stats(child) is None


@pytest.mark.parametrize("reports", [True, False])
def test_process_of_another_host_is_not_looked_up_here(
    reports: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pid of a remote replica may be that of an unrelated process on this machine."""
    figures = {"process_cpu_ms": 1500, "process_resident_bytes": 9, "process_open_fds": 4}
    reply = status(1, pid=os.getpid(), figures=tuple(figures.items()) if reports else ())
    with StatusPoller() as poller:
        monkeypatch.setattr(poller, "ask", lambda requests: dict.fromkeys(requests, reply))
        processes = poller.poll({"": "tcp://db1:7002"})[""].processes
    assert processes == ({1: (os.getpid(), 1.5, 9, 4)} if reports else {})
