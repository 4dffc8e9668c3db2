"""Signals of the playground reach only its own process group."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from engine.testing.chaos.process_group import RUNNING, process_state, send_signal

pytestmark = pytest.mark.processes


def test_processes_of_other_groups_get_no_signal() -> None:
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as other:
        assert not send_signal(other.pid, signal.SIGKILL)
        assert process_state(other.pid) == RUNNING
    assert other.returncode == 0
