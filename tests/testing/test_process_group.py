"""Process group of the playground: however its owner ends, no process and no file stays."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from harness import programs
from support import eventually, is_running

from engine.testing.chaos.process_group import RUNNING, process_state, send_signal

pytestmark = pytest.mark.processes

PROGRAM = """
import json, os, signal, subprocess, sys, tempfile
from engine.testing.chaos.process_group import run_in_process_group

def function(folder, stop):
    for number in (signal.SIGCONT, signal.SIGSTOP):
        # As under nohup, so that the kernel's SIGHUP to an orphaned group does not end them.
        ignore = lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN)
        subprocess.Popen(["sleep", "600"], preexec_fn=ignore).send_signal(number)
    tempfile.mkdtemp()
    print(json.dumps({"folder": folder, "child": os.getpid()}), flush=True)
    stop.wait(None)
    return 7

sys.exit(run_in_process_group(function, "child"))
"""


@pytest.mark.parametrize(
    ("target", "number", "code"),
    [
        ("owner", signal.SIGINT, 7),
        ("owner", signal.SIGTERM, 7),
        ("owner", signal.SIGHUP, 7),
        ("owner", signal.SIGKILL, -signal.SIGKILL),
        ("child", signal.SIGKILL, 1),
    ],
)
def test_nothing_stays(target: str, number: int, code: int, tmp_path: Path) -> None:
    with programs(tmp_path) as start:
        program = start(code=PROGRAM)
        eventually(lambda: program.stdout().endswith("\n"))
        started, family = program.json(), program.family()
        assert len(family) == 3
        assert os.listdir(started["folder"])
        eventually(lambda: psutil.STATUS_STOPPED in [process.status() for process in family])
        os.kill(program.pid if target == "owner" else started["child"], number)
        assert program.wait() == code
        eventually(lambda: not any(map(is_running, family)))
        assert not os.path.exists(started["folder"])


def test_processes_of_other_groups_get_no_signal() -> None:
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as other:
        assert not send_signal(other.pid, signal.SIGKILL)
        assert process_state(other.pid) == RUNNING
    assert other.returncode == 0
