"""The command line of `engine chaos`: rejected flags, lists, output and files."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, check_speed, engine, eventually, first_seed, in_soak, status_after

from engine.testing.chaos.fault_plan import FAULT_KINDS, Fault, plan_to_json
from engine.testing.chaos.mutants import MUTANTS
from engine.testing.chaos.power_loss.controller import find_library
from engine.testing.chaos.runner import RunConfig
from engine_cmd.instruments import chaos_store

pytestmark = [
    pytest.mark.processes,
    pytest.mark.forked_programs("engine_cmd.instruments.chaos", "engine.testing.chaos.runner"),
]

PLAN = [Fault("kill:leader", 0.2, 1), Fault("quiet", 0.2, 2)]
PATIENT = ("--patience", "30")
"""Makes the shortest deadline of a run, 10 s for a recovery, as long as the watchdog."""


@pytest.fixture
def library() -> None:
    """Skip the test if the fault-injection library, which every run needs, is not installed."""
    find_library()


@pytest.fixture
def plan(tmp_path: Path) -> str:
    path = tmp_path / "plan.json"
    path.write_text(plan_to_json(1, 3, PLAN))
    return str(path)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--evidence", "d", "--seconds", "-1"], 2, "not a number from 1 to 86,400"),
        (["--evidence", "d", "--seed", "-1"], 2, "not a number without sign"),
        (["--evidence", "d", "--seconds", "86401"], 2, "not a number from 1 to 86,400"),
        (["--evidence", "d", "--replicas", "4"], 2, "A run has 3, 5 or 7 replicas, not 4."),
        (["--evidence", "d", "--only", "flood"], 2, "Unknown fault 'flood': use one of quiet,"),
        (["--evidence", "d", "--only", "kill:peers"], 2, "kill needs a target: leader, one,"),
        (["--evidence", "d", "--plan", "none"], 3, "There is no plan none."),
        (["--evidence", "d", "--plan", "x", "--seed", "1"], 2, "cannot be combined with"),
        (["--evidence", "d", "--unsafe", "no-fsync"], 6, "add --i-am-testing"),
        (["--evidence", "d", "--unsafe", "x", "--i-am-testing"], 2, "Unknown unsafe switch 'x'"),
        (["--evidence", "d", "--patience", "0"], 2, "is not a number from 1 to 100"),
    ],
)
def test_invalid_flags_are_rejected(
    arguments: list[str], code: int, message: str, tmp_path: Path
) -> None:
    ran = engine("chaos", *arguments, cwd=tmp_path)
    assert (ran.code, ran.out) == (code, "")
    assert message in ran.err
    assert not list(tmp_path.iterdir()), "nothing was started"


def test_unusable_folders_are_rejected(tmp_path: Path) -> None:
    """A folder must be empty, and on a disk, because memory survives no power loss."""
    (tmp_path / "file").touch()
    ran = engine("chaos", "--evidence", str(tmp_path), "--json")
    assert ran.code == 6
    assert "is not empty: name a new folder" in json.loads(ran.out)["error"]
    ran = engine("chaos", "--evidence", str(tmp_path / "file"))
    assert ran.code == 2
    assert "cannot be created" in ran.err
    memory = Path("/dev/shm")
    if memory.is_dir():
        folder = memory / f"engine-{os.getpid()}"
        ran = engine("chaos", "--evidence", str(folder))
        assert ran.code == 2
        assert "is on a tmpfs, in memory: use a folder on a disk." in ran.err
        assert not folder.exists()


def test_list_prints_faults_and_mutants() -> None:
    ran = engine("chaos", "--list")
    assert ran.code == 0
    assert all(f"\n  {name} " in ran.out for name in (*FAULT_KINDS, *MUTANTS))
    listed = json.loads(engine("chaos", "--list", "--json").out)
    assert [one["kind"] for one in listed["accidents"]] == list(FAULT_KINDS)
    assert [one["switch"] for one in listed["unsafe"]] == list(MUTANTS)


def configure(*flags: str) -> RunConfig:
    return chaos_store.configure(chaos_store.parser().parse_args([*flags]), 60, 5)


def test_store_is_sharded_on_request_and_for_faults_of_shards(tmp_path: Path) -> None:
    def is_sharded(*flags: str) -> bool:
        return configure(*flags).sharded

    path = tmp_path / "plan.json"
    assert not is_sharded()
    assert is_sharded("--only", "kill,move")
    for moves in (True, False):
        path.write_text(plan_to_json(1, 3, [*PLAN, *[Fault("move:quiet", 1, 1)] * moves]))
        assert is_sharded("--plan", str(path)) == moves
    assert is_sharded("--sharded", "--only", "kill")
    path.write_text(plan_to_json(1, 3, PLAN, sharded=True))
    assert is_sharded("--plan", str(path))


def test_all_faults_are_required_unless_only_a_duration_is_given() -> None:
    assert {*configure("--only", "kill:all,ring", "--seconds", "1").required} == {
        "kill:all",
        "ring",
    }
    assert {"kill", "ring"} < {*configure().required}
    assert configure("--seconds", "1").required == ()


def test_sharded_run_has_all_faults() -> None:
    config = configure("--sharded")
    names = {fault.name for fault in islice(config.faults, 4 * len(FAULT_KINDS))}
    assert (config.sharded, names) == (True, FAULT_KINDS.keys())


@pytest.mark.usefixtures("library")
def test_plan_is_replayed(plan: str, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    ran = engine("chaos", "--evidence", str(folder), "--plan", plan, *PATIENT, "--json")
    assert ran.code == 0, ran
    report = json.loads(ran.out)
    assert (report["verdict"], report["violations"], report["error"]) == ("ok", [], None)
    assert report["accidents"] == {"kill": 1, "quiet": 1}
    assert (report["seed"], report["replicas"]) == (1, 3)
    assert report["operations"]["acknowledged"]["append"] > 0
    check_speed(report["recovery_seconds"]["max"], 10, "the recovery")
    assert [line.split()[2] for line in ran.err.splitlines()[1:]] == ["kill:leader", "quiet"]
    assert (folder / "plan.json").read_text() == Path(plan).read_text()
    ran = engine("verify", str(folder / "history.jsonl"), "--model", "store", "--json")
    assert ran.code == 0
    verified = json.loads(ran.out)
    assert verified["verdict"] == "ok"
    assert verified["operations"] == report["judged"]["operations"]


@pytest.mark.usefixtures("library")
def test_mutant_store_reports_violation(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    words = ("--seconds", int(WATCHDOG), "--seed", 2, "--only", "resets:clients", "--replicas", 3)
    ran = engine(
        "chaos", "--evidence", str(folder), *words, "--unsafe", "no-dedupe", "--i-am-testing"
    )
    assert ran.code == 1, ran
    assert "the store broke its guarantees:" in ran.out
    if json.loads((folder / "plan.json").read_text())["accidents"]:
        repeat = f"chaos --unsafe no-dedupe --i-am-testing --plan={folder}/plan.json"
    else:  # a stall made a client repeat a write before the first fault
        repeat = "--only resets:clients --replicas 3 --unsafe no-dedupe --i-am-testing --seed=2"
    assert ran.out.endswith(f" {repeat}\n")


LIMITED = """
from engine.testing.chaos import checker
checker.CONFIGURATIONS_MAX = 1
from engine_cmd.main import main
main()
"""


@pytest.mark.usefixtures("library")
def test_undecided_run_has_its_own_exit_code(plan: str, tmp_path: Path) -> None:
    """A run whose searches reach their limit continues, and reports it at the end."""
    folder = tmp_path / "run"
    ran = engine(
        "chaos", "--evidence", str(folder), "--plan", plan, *PATIENT, "--json", code=LIMITED
    )
    assert ran.code == 5, ran
    report = json.loads(ran.out)
    assert (report["verdict"], report["violations"]) == ("undecided", [])
    assert report["accidents"] == {"kill": 1, "quiet": 1}
    assert report["error"] == report["undecided"][0]
    assert not [one for one in report["undecided"] if " on t" in one], "texts need no search"
    assert report["reason"].startswith("no guarantee was broken")
    *_, advice = chaos_store._details(report, str(folder))
    command = advice.partition(": engine ")[2].split()
    ran = engine(*command)
    assert ran.code == 0, ran
    assert f"on {len(report['undecided'])} keys" in ran.out


def test_mutant_needs_consent_flag() -> None:
    command = [sys.executable, "-m", "engine.testing.chaos.mutants", "no-fsync", "kv", "serve"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert "--i-am-testing" in ran.stderr


@pytest.mark.usefixtures("library")
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=in_soak)])
def test_signal_ends_all_replicas(number: signal.Signals, tmp_path: Path) -> None:
    """In CI, the next test sends SIGTERM."""
    with _running(tmp_path, "--replicas", "3", "--seed", str(first_seed())) as process:
        children = psutil.Process(process.pid).children(recursive=True)
        assert len(children) >= 3
        journals = [j for j in Path("/dev/shm").glob("*.power") if _opened(process.pid, j)]
        process.send_signal(number)
        process.communicate()
        assert process.returncode == status_after(number)
    eventually(
        lambda: not any(child.is_running() for child in children), description="the end of all"
    )
    assert not [journal for journal in journals if journal.exists()]
    assert (tmp_path / "run" / "plan.json").exists()


@pytest.mark.usefixtures("library")
def test_signal_ends_run_without_running_replicas(tmp_path: Path) -> None:
    """The fault is not healed then, and the history is checked without a final read."""
    path = tmp_path / "plan.json"
    path.write_text(plan_to_json(1, 3, [PLAN[1], Fault("kill:majority", 600, 3)]))
    with _running(tmp_path, "--plan", str(path)) as process:
        eventually(lambda: _replicas(process.pid) <= 1, description="the death of a majority")
        # A process that was stopped gives a signal to any thread that does not block it.
        target = process.pid
        for thread in psutil.Process(process.pid).threads():
            with suppress(OSError):  # it has ended
                if "SigBlk:\t" + "0" * 16 in Path(f"/proc/{thread.id}/status").read_text():
                    target = thread.id
        os.kill(target, signal.SIGTERM)
        out, err = process.communicate()
        assert process.returncode == 128 + signal.SIGTERM, (out, err)
    assert "\nundecided: SIGTERM stopped the test" in out
    assert "\nchecked " in out
    assert (tmp_path / "run" / "history.jsonl").stat().st_size


@contextmanager
def _running(tmp_path: Path, *flags: str) -> Iterator[subprocess.Popen[str]]:
    """Start a run, wait for its first fault, and end it after the test."""
    command = [
        sys.executable,
        "-m",
        "engine_cmd.main",
        "chaos",
        "--evidence",
        str(tmp_path / "run"),
    ]
    with subprocess.Popen(
        [*command, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stderr is not None
            lines = [process.stderr.readline() for _ in range(2)]
            assert " s  " in lines[1], lines
            yield process
        finally:
            process.kill()


def _replicas(pid: int) -> int:
    """Return the number of running replicas of this run."""
    count = 0
    for child in psutil.Process(pid).children():
        with suppress(psutil.NoSuchProcess):  # it has exited, or is a zombie
            count += "serve" in child.cmdline()
    return count


def _opened(pid: int, path: Path) -> bool:
    return any(one.path == str(path) for one in psutil.Process(pid).open_files())
