"""Supervisor of replicas: the end of one that was removed, and the state of one that exits."""

from __future__ import annotations

import signal
import subprocess

import pytest
from support import WATCHDOG

from engine.kv.admin import supervisor


class DeafChildren(supervisor.ChildSupervisor):
    """Runs processes that ignore SIGTERM, as a paused replica does."""

    def _spawn(self, number: int, child: supervisor.SupervisedReplica) -> subprocess.Popen[bytes]:
        command = ["sh", "-c", "trap '' TERM; echo; read line"]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def test_removed_replica_that_does_not_stop_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removed replica that ran on would take connections at its successor's Redis port."""
    monkeypatch.setattr(supervisor, "SHUTDOWN_SECONDS", 0)
    children = DeafChildren([1])
    children.check()
    with children.children[1].process as process:
        process.stdout.readline()
        children._keep_children(())
        children.check()
        assert process.wait(WATCHDOG) == -signal.SIGKILL


def test_process_is_failing_only_while_its_starts_fail() -> None:
    child, states = supervisor.SupervisedReplica(), []
    for started_at, ended_at in ((0, 100), (100, 101), (101, 102), (102, 103), (103, 200)):
        child.started_at = started_at
        child.record_end("ended with code 1", ended_at)
        child.schedule_restart(ended_at)
        states.append(child.as_record(ended_at).state)
    assert states == ["restarting", "restarting", "restarting", "failing", "restarting"]
