"""The pytest plugin, in runs of pytest as a user has them, and the examples of its manual."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import blocks_of
from support import CommandResult, engine, run

pytestmark = pytest.mark.processes

EXAMPLES = [
    text for kind, text in blocks_of(ROOT / "docs/instruments/kill-tests.md") if kind == "python"
]
FAILING = """
import pytest
from engine.testing import TemporaryStore

@pytest.fixture(scope="module")
def own():
    with TemporaryStore(1) as store:
        yield store

@pytest.fixture
def broken(engine_store):
    raise KeyError

def test_fails(engine_store):
    assert not engine_store.kill()

def test_own(own):
    assert not own

@pytest.mark.engine_store(1)
def test_setup(broken):
    pass

def test_passes(own):
    pass
"""


def run_pytest(folder: Path, tests: str, *flags: str, **variables: str) -> CommandResult:
    """Run a file of tests with only this plugin; tests/project/test_packaging.py checks its entry
    point."""
    (folder / "test_user.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-p", "engine_cmd.pytest_plugin", "-W", "error"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    return run([*command, "--strict-markers", *flags], cwd=folder, env=environment)


def test_documented_tests_pass_in_parallel(tmp_path: Path) -> None:
    ran = run_pytest(tmp_path, EXAMPLES[0], "-p", "xdist.plugin", "-n", "2")
    assert ran.code == 0, ran.out + ran.err
    assert "2 passed" in ran.out


def test_documented_program_works(tmp_path: Path) -> None:
    assert run([sys.executable, "-W", "error", "-c", EXAMPLES[1]], cwd=tmp_path) == (0, "", "")


def test_documented_bug_is_found(tmp_path: Path) -> None:
    program = EXAMPLES[2]
    (tmp_path / "count.py").write_text(program)
    command = "--only", "lost-reply", "--", sys.executable, "count.py"
    ran = engine("chaos", *command, cwd=tmp_path)
    assert ran.code == 1, ran
    assert re.search(r"\d+ appends have left \d+ marks", ran.err)


def test_failure_shows_the_logs_and_a_seed_that_repeats_it(tmp_path: Path) -> None:
    ran = run_pytest(tmp_path, FAILING, "-rP")
    assert "2 failed, 1 passed, 1 error" in ran.out, ran.out + ran.err
    _, setup, fails, own = re.split(r"repeat its choices with ENGINE_SEED=", ran.out)
    assert all("became leader" in report for report in (setup, fails, own))
    assert "replica 3:" in fails
    assert "replica 2:" not in setup
    seed, killed = fails.split()[0], re.findall(r"Z (kill \d)\n", fails)
    again = run_pytest(
        tmp_path, FAILING, "-k", "fails", "-p", "xdist.plugin", "-n", "1", ENGINE_SEED=seed
    )
    assert f"ENGINE_SEED={seed} " in again.out
    assert [re.findall(r"Z (kill \d)\n", again.out)[0]] == killed


def test_plugin_imports_nothing_until_its_fixture_is_used(tmp_path: Path) -> None:
    tests = """
import sys

def test_fails():
    assert False

def test_modules():
    loaded = {name for name in sys.modules if name.startswith(("engine", "zmq", "psutil"))}
    assert loaded == {"engine_cmd", "engine_cmd.pytest_plugin"}
"""
    ran = run_pytest(tmp_path, tests)
    assert "1 failed, 1 passed" in ran.out, ran.out
    assert "ENGINE_SEED" not in ran.out
