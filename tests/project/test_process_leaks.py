"""Tests of `conftest.py`: the check for leaked processes and files, and a constant environment."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from support import CommandResult, is_running, run

CLEAN = """
def test_clean(tmp_path):
    (tmp_path / "engine").touch()
    subprocess.run([sys.executable, "-c", "print()"], check=True)
"""
FORKED = """
def test_forked():
    if os.fork() == 0:
        signal.pause()
        os._exit(0)
"""
ORPHANED = """
def test_orphaned():
    code = "import subprocess, sys; subprocess.Popen([sys.executable, '-c', 'input()'], stdin=0)"
    read, write = os.pipe()
    os.set_inheritable(write, True)
    subprocess.run([sys.executable, "-c", code], stdin=read, pass_fds=[write], check=True)
"""
LITTERED = """
def test_littered():
    tempfile.mkdtemp(prefix="engine-")
"""
LARGE = """
def test_{name}(tmp_path):
    (tmp_path / "log").write_text("small")
    (tmp_path / "segment").write_bytes(bytes(5 << 20))
    assert {passes}
"""


def run_planted(folder: Path, *flags: str, **modules: str) -> CommandResult:
    """Run test modules under our `conftest.py`. They get a temporary root of their own: in the
    shared one, pytest would end by deleting earlier runs, which can take minutes."""
    shutil.copy(ROOT / "tests/conftest.py", folder)
    for name, text in modules.items():
        header = "import os, signal, subprocess, sys, tempfile\n"
        (folder / f"test_{name}.py").write_text(header + text)
    (folder / "pytest.ini").write_text(f"[pytest]\npythonpath = '{ROOT}/tests/shared'\n")
    command = [sys.executable, "-m", "pytest", "-q", "--import-mode=importlib", "--basetemp=temp"]
    return run([*command, *flags], cwd=folder, env={**os.environ, "ENGINE_WATCHDOG": "3"})


@pytest.mark.parametrize(
    ("planted", "message"),
    [
        (CLEAN, ""),
        (FORKED, "processes were left behind"),
        (ORPHANED, "processes were left behind"),
        (LITTERED, "temporary files were left behind"),
    ],
    ids=["clean", "forked", "orphaned", "littered"],
)
def test_leftovers_fail_the_run(planted: str, message: str, tmp_path: Path) -> None:
    ran = run_planted(tmp_path, planted=planted)
    assert ran.code == (1 if message else 0), ran.out
    assert message in ran.out
    pids = [int(pid) for pid in re.findall(r"^E +(\d+) \(", ran.out, re.MULTILINE)]
    assert bool(pids) == ("processes" in message)
    assert not any(map(is_running, pids)), "found, but left alive"


@pytest.mark.parametrize("flags", [(), ("-n", "1")], ids=["alone", "xdist"])
def test_large_files_stay_only_after_a_failure(flags: tuple[str, ...], tmp_path: Path) -> None:
    modules = {name: LARGE.format(name=name, passes=name == "good") for name in ("bad", "good")}
    assert "1 failed, 1 passed" in run_planted(tmp_path, *flags, **modules).out
    left = {f"{path.parent.name}/{path.name}" for path in tmp_path.glob("temp/**/test_*0/*")}
    assert left == {"test_bad0/log", "test_bad0/segment", "test_good0/log"}


def test_environment_does_not_change_between_tests(request: pytest.FixtureRequest) -> None:
    """A process that another thread starts during such a change fails with "Bad address"."""
    assert not [name for name, value in os.environ.items() if request.node.nodeid in value]
