"""The six fault tests have one ending, one folder of evidence, and a line that repeats the run."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from support import WATCHDOG, engine, run

from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine.testing.kill_tests.temporary_store import TemporaryStore
from engine_cmd import main as program
from engine_cmd.instruments import chaos_command
from engine_cmd.instruments.reporting import repeat_command

pytestmark = pytest.mark.processes

TESTS = Path(__file__).parents[1]
SCRIPT = Path(sys.executable).with_name("engine")
EVIDENCE = "the run's evidence"
COMMON_KEYS = {"verdict", "reason", "seed", "evidence", "repeat", "error"}
JOB = """
import uuid
from engine.mapreduce import Job

class Tagged(Job):
    def map(self, key, line):
        yield line, uuid.uuid4().hex
"""
FAILURES = {
    "store": (
        "chaos",
        f"--seconds {WATCHDOG:.0f} --only resets:clients --replicas 3 --patience 30 "
        "--unsafe no-dedupe --i-am-testing",
        "history.jsonl",
    ),
    "class": (
        "chaos",
        f"{shlex.quote(f'{TESTS}/replicated/example_classes.py')}:WithClock --patience 30",
        "history.jsonl",
    ),
    "client": ("chaos", """--patience 30 -- sh -c 'test "$0" != "a  b"' 'a  b'""", "replicas.log"),
    "server": (
        "chaos",
        "--server --seconds 86400 --only power-loss --patience 10 -- "
        + shlex.join([sys.executable, f"{TESTS}/testing/programs/resp_server.py", "no-sync"]),
        "history.jsonl",
    ),
    "job": ("mr chaos", "'my job.py' lines.txt --reducers 1 --no-experiments", "undisturbed"),
    "files": ("crash", "--dir data --check 'test -s data/a' -- sh -c 'echo 2 > data/a'", "crash-*"),
}
"""The verbs of each test, arguments with which it fails, and a part of its evidence."""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", FAILURES)
def test_failure_ends_with_verdict_evidence_and_a_line_that_repeats_it(
    name: str, tmp_path: Path
) -> None:
    verbs, arguments, saved = FAILURES[name]
    Path("my job.py").write_text(JOB)
    Path("lines.txt").write_text("one\ntwo\n")
    Path("tmp").mkdir()
    Path("data").mkdir()
    Path("data/a").write_text("1\n")
    environment = {**os.environ, "PATH": os.defpath, "TMPDIR": str(tmp_path / "tmp")}
    words = [*verbs.split(), "--evidence", EVIDENCE, "--seed", "2", *shlex.split(arguments)]
    ran = run([str(SCRIPT), *words], env=environment)
    assert ran.code == 1, ran
    verdict, evidence, repeat = ran.out.splitlines()[-3:]
    assert re.match(r"failed: \w", verdict)
    assert evidence.startswith(f"evidence in {shlex.quote(EVIDENCE)}: ")
    assert list(Path(EVIDENCE).glob(saved))

    line = repeat.removeprefix("repeat it: ").replace(f" {verbs} ", f" {verbs} --json ", 1)
    again = run(["/bin/sh", "-c", line], env=environment)
    report = json.loads(again.out)
    assert report.keys() >= COMMON_KEYS, again
    assert report["seed"] == 2
    if name == "store":  # the same faults need not meet the same requests
        assert report["unsafe"] == "no-dedupe"
    else:
        assert (again.code, report["verdict"]) == (1, "failed"), again
        assert list(Path(report["evidence"]).glob(saved))
        assert f" {verbs} --json " in report["repeat"]


def test_run_that_does_not_fail_leaves_no_folder() -> None:
    report = json.loads(engine("chaos", "--json", "--", "true").out)
    assert (report["verdict"], report["evidence"], os.listdir()) == ("undecided", None, [])


def test_folder_is_removed_after_an_error_only_if_it_is_new() -> None:
    os.mkdir("old")
    for given in ("old", "new", ""):
        with pytest.raises(KeyboardInterrupt), EvidenceFolder(given, "test") as evidence:  # noqa: PT012
            evidence.create()
            raise KeyboardInterrupt
    assert os.listdir() == ["old"]


@pytest.mark.parametrize(
    "given", ["--evidence=a --seed 1", "--evidence a --seed=1", "--evidence a --evidence=b", ""]
)
def test_repeated_command_has_the_seed_and_no_folder(
    given: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", [str(SCRIPT)])
    monkeypatch.setenv("PATH", str(SCRIPT.parent))
    argv = shlex.split(f"{given} --check 'a --evidence b' -- app --evidence a --seed 1")
    line = repeat_command(chaos_command.parser(), argv, seed=7)
    assert line == "engine chaos --check 'a --evidence b' --seed=7 -- app --evidence a --seed 1"


def test_repeated_command_starts_python_if_the_first_one_did() -> None:
    repeat = engine("chaos", "--", "false").out.rpartition("repeat it: ")[2]
    ran = run(["/bin/sh", "-c", repeat], env={**os.environ, "PATH": os.defpath})
    assert (ran.code, ran.out.endswith(repeat)) == (1, True), ran


@pytest.mark.parametrize(
    ("words", "present", "absent"),
    [
        ("--help", ["faults (default: 60)", "7 (default: 5)"], "--calls"),
        ("--help", ["--help -- COMMAND", "CLASS --help", "--server --help"], "--restart"),
        ("CLASS --help", ["faults (default: 20)", "7 (default: 3)"], "--sharded"),
        ("--seed 1 --help app.py:Counter", ["--calls"], "--sharded"),
        ("--help -- COMMAND", ["until the program ends", "7 (default: 3)", "--patience"], "--plan"),
        ("--server --help", ["--server"], "--unsafe"),
    ],
)
def test_each_mode_has_its_own_help(
    words: str, present: list[str], absent: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert program.run(["chaos", *words.split()]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 80
    text = " ".join(" ".join(lines).split())
    assert [part for part in [*present, absent] if part in text] == present


def test_patience_reaches_the_timeouts_of_a_temporary_store() -> None:
    with TemporaryStore(1, patience=3) as store:
        assert store.groups[1].factor == 3


def test_evidence_is_listed_in_the_order_of_its_numbers(tmp_path):
    for number in (10, 19, 7):
        (tmp_path / f"crash-{number}").mkdir()
    report = FaultReport("failed", "a reason", 0, [], str(tmp_path), "", {})
    assert report.lines()[-1].endswith(": crash-7, crash-10, crash-19")
