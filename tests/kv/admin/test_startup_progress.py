"""Startup of `engine kv up` with a simulated clock: when it waits and when it fails."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from engine.errors import ConnectionFailed, RefusedError
from engine.kv.admin import lifecycle
from engine.kv.admin.startup_progress import STUCK_SECONDS, ReplicaProgress, StartupProgress
from engine.kv.admin.supervisor import SupervisedReplica
from engine.kv.cluster_config import ReplicaInfo

REPLICAS = [ReplicaInfo(number, f"/s/{number}", number, "/sockets") for number in (1, 2, 3)]


class StartHarness:
    """Three replicas of a supervisor, whose progress the test provides."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        self.notes: list[str] = []
        self.statuses: dict[int, Any] = {}
        self.work = 0
        self.children = {replica.id: SupervisedReplica() for replica in REPLICAS}
        for number, child in self.children.items():
            child.process = SimpleNamespace(pid=1000 + number)  # type: ignore[assignment]
        monkeypatch.setattr(lifecycle, "monotonic", lambda: self.now)
        monkeypatch.setattr(lifecycle, "log_warning", self.notes.append)
        monkeypatch.setattr(lifecycle, "get_statuses", lambda _: self.statuses)
        monkeypatch.setattr(ReplicaProgress, "of_process", self.of_process)
        supervisor: Any = SimpleNamespace(
            replicas=REPLICAS,
            children=self.children,
            folder="s",
            pid=lambda s: self.children[s.id].pid,
        )
        self.start = lifecycle.ClusterStart(supervisor)

    def of_process(self, replica: int, _: int) -> ReplicaProgress:
        return ReplicaProgress(replica, {"processor": self.work}, f"replica {replica} loads")

    def pass_seconds(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            assert not self.start.has_leader()


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> StartHarness:
    return StartHarness(monkeypatch)


def status(number: int, *, pid: int = 0, role: str = "candidate", **more: Any) -> Any:
    fields = {"pid": pid or 1000 + number, "role": role, "term": 7, "commit": 5, "applied": 5}
    return SimpleNamespace(**{**fields, "counters": (), **more})


def test_startup_waits_while_replicas_load(harness: StartHarness) -> None:
    for _ in range(100):
        harness.work += 1
        harness.pass_seconds(int(STUCK_SECONDS) - 1)
    assert "no leader yet, after 10 s: replica 1 loads; replica 2 loads; replica 3 loads" in (
        harness.notes
    )
    with pytest.raises(ConnectionFailed, match=r"\(replica 1 loads; .*\): see s/\*\.log\."):
        harness.pass_seconds(int(STUCK_SECONDS) + 1)


@pytest.mark.parametrize("what", ["applied", "loaded"])
def test_applied_entries_count_as_progress(harness: StartHarness, what: str) -> None:
    for figure in range(1, 20):
        more: Any = {"applied": 5 + figure}
        if what == "loaded":
            more = {"counters": (("loaded_bytes", figure << 20),)}
        harness.statuses = {1: status(1, **more), 2: status(2)}
        harness.pass_seconds(int(STUCK_SECONDS) - 1)

    def elections() -> None:
        for term in range(8, 100):
            harness.statuses = {1: status(1, **more, term=term), 2: status(2, term=term)}
            harness.pass_seconds(1)

    with pytest.raises(ConnectionFailed, match=r"replica 2 is candidate in term \d+ and applied 5"):
        elections()
    assert harness.statuses[1].term < 8 + STUCK_SECONDS, "elections do not count as progress"


def test_processor_time_counts_only_while_a_replica_does_not_answer(harness: StartHarness) -> None:
    answers = {number: status(number) for number in (1, 2, 3)}

    def spin_in_elections() -> None:
        for _ in range(int(STUCK_SECONDS)):
            harness.statuses, harness.work = answers, harness.work + 1
            harness.pass_seconds(1)
            harness.statuses = {}  # as on a busy machine
            harness.pass_seconds(1)

    with pytest.raises(ConnectionFailed, match="no progress lately"):
        spin_in_elections()


def test_only_its_own_replicas_count(harness: StartHarness) -> None:
    harness.statuses = {1: status(1, pid=77, role="leader")}
    assert not harness.start.has_leader()
    harness.statuses = {1: status(1, role="leader")}
    assert harness.start.has_leader()


def test_startup_fails_without_majority(harness: StartHarness) -> None:
    for number in (1, 2):
        assert not harness.start.has_leader()
        harness.children[number].process = harness.children[number].start_at = None
        harness.children[number].exit_code = 1
    with pytest.raises(ConnectionFailed, match="2 of 3 replicas have ended"):
        harness.start.has_leader()
    harness.children[2].exit_code, harness.children[2].last_error = 6, "It is in quarantine."
    with pytest.raises(RefusedError, match=r"^It is in quarantine\.$"):
        harness.start.has_leader()


def test_restarting_replica_makes_no_progress() -> None:
    progress = StartupProgress(0)
    for second in range(1, int(STUCK_SECONDS) + 1):
        progress.update(second, [ReplicaProgress(1, {"processor": second % 2, "read": 12}, "")])
        assert not progress.is_stuck(second)
    assert progress.is_stuck(STUCK_SECONDS + 1.5)


def test_process_progress_reports_cpu_and_reads() -> None:
    seen = ReplicaProgress.of_process(1, os.getpid())
    assert seen.figures["read"] > 0 or sys.platform != "linux"
    assert f"{seen.figures['processor']} s of processor time" in seen.text
    assert ReplicaProgress.of_process(1, 1 << 30).figures == {"processor": 0, "read": 0}
