"""`engine crash`: verdicts, findings, samples, replays, and the safety of the folder."""

import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
from support import WATCHDOG, engine, engine_command, eventually, is_running, run
from testing.crash.crash_runs import (
    OLD_OR_NEW,
    RENAME,
    SAFE_RENAME,
    WITHOUT_NAMESPACES,
    causes,
    crash,
    python,
    python_check,
    reason,
    snapshot,
    without_undo,
)

pytestmark = pytest.mark.processes

MODES = pytest.mark.parametrize("code", [None, WITHOUT_NAMESPACES], ids=["mounted", "in-place"])


@MODES
def test_missing_sync_fails_only_in_a_power_loss(code):
    report = crash(RENAME, OLD_OR_NEW, code=code)
    assert causes(report) == ["renamed-before-sync"]
    assert causes(crash(RENAME, OLD_OR_NEW, "--only", "kill", code=code)) == []
    assert causes(crash(SAFE_RENAME, OLD_OR_NEW, code=code)) == []
    assert {*os.listdir()} == {"data", os.path.basename(report["evidence"])}


def test_each_state_is_checked_once_and_a_check_may_destroy_it():
    check = "echo $(cd data; for f in *; do echo $f=$(tr '\\0' 0 < $f); done) >> seen"
    report = crash(RENAME, f"{check}; echo bad > data/f; mkdir -m 0 data/x", undo=False)
    *seen, _ = Path("seen").read_text().splitlines()  # the last run shows what the check looks at
    before = ["f=old", "f=old t=", "f=old t=0000", "f=old t=new"]
    assert sorted(seen) == ["f=", "f=0000", "f=new", *before]
    assert (report["states"], report["operations"], causes(report)) == (7, 3, [])


@pytest.mark.parametrize(
    ("program", "check", "cause"),
    [
        ("for i in 1 2 3; do echo new > data/f; done", OLD_OR_NEW, "overwritten-in-place"),
        (f"for i in 1 2 3; do {RENAME}; done", OLD_OR_NEW, "renamed-before-sync"),
        (f"rm data/f; {SAFE_RENAME}", OLD_OR_NEW, "removed-first"),
        ("rm data/f; echo new > data/f", OLD_OR_NEW, "removed-first"),
        (
            "for f in a b; do echo new > $f; mv $f data/; done",
            "! grep -L . data/* | grep .",
            "renamed-before-sync",
        ),
        (f"echo new; {SAFE_RENAME}", 'grep "$(cat)" data/f', "reported-early"),
        ("test -e data/g || echo new > data/g", None, "incomplete-file"),
        ("echo a >> data/f; echo b >> data/f", None, "repeated-work"),
        ("printf ol >> data/f; echo d >> data/f", "! grep -vx old data/f", "partial-update"),
        ("echo old >> data/f", "! grep -vx old data/f", "torn-write"),
        ("mkdir data/a data/b", "test ! -e data/a -o -e data/b", "not-atomic"),
        (
            "echo new >> data/f; mkdir data/a",
            "test ! -e data/a || grep new data/f",
            "data-not-synced",
        ),
    ],
)
def test_failures_with_one_cause_are_one_finding(program, check, cause):
    assert causes(crash(program, check)) == [cause]


def test_two_causes_are_two_findings():
    report = crash(f"{RENAME}; echo new", f'{OLD_OR_NEW} && grep "$(cat)" data/f')
    assert causes(report) == ["renamed-before-sync", "folder-not-synced"]


@pytest.mark.parametrize(
    ("program", "check", "words"),
    [
        ("cat data/f; sync data/f", OLD_OR_NEW, "changed nothing"),
        (f"{RENAME}; exit 3", OLD_OR_NEW, "the program exited with code 3 without any crash"),
        (RENAME, "ls data", "looked at no file"),
        (RENAME, "true", "looked at no file"),
        (RENAME, "test ! -e data/misspelt", "looked at no file"),
        (RENAME, "grep old data/f", "after a run without any crash"),
        (RENAME, "grep new data/f", "as it is before the run"),
        ("echo $$ > data/f", None, "two runs from the same start differ"),
        (
            "echo $(cat data/f)x > data/t; sync data/t; mv data/t data/f",
            None,
            "a second run changes",
        ),
        ("rm -r data; mkdir data", None, "test the folder above it"),
    ],
)
def test_verdict_without_evidence_is_undecided(program, check, words):
    assert words in reason(crash(program, check))


def test_check_that_is_not_repeatable_is_undecided():
    check = "test -s data/f || rmdir odd || ! mkdir odd"
    assert "not repeatable" in reason(crash(RENAME, check, undo=False))


@MODES
def test_second_run_may_leave_temporary_files_and_rename_into_the_folder(code):
    program = """import os, sys, tempfile
for folder in ("data", "."):
    fd, path = tempfile.mkstemp(dir=folder)
    os.rename(path, "data/f")
print(os.getpid(), file=open("data/run.log", "a"))"""
    report = crash(python(program), None, "--ignore", "*.log", code=code)
    assert causes(report) == []
    assert any("a crash can leave files" in note for note in report["notes"])
    assert "are ignored" in reason(crash(RENAME, None, "--ignore", "*", code=code))


@MODES
@pytest.mark.parametrize(
    "program", ["mv in/a data; echo more >> data/a", "mv in data/", "cp in/a data; rm -r in"]
)
def test_input_that_the_program_consumes_is_put_back(program, code):
    Path("in").mkdir()
    Path("in/a").write_text("precious")
    report = crash(f"{program}; touch own; rm own", "ls data", code=code)
    assert (causes(report), "were undone" in report["notes"][0]) == ([], True)
    assert "consumes" in reason(crash(program, code=code))
    assert (sorted(os.listdir()), Path("in/a").read_text()) == (["data", "in"], "precious")


def test_change_of_the_original_that_stays_is_reported():
    os.link("data/f", "link")
    words = "crash", "--dir", "data", "--", "sh", "-c", "echo new | tee link data/g"
    assert "the original of f has changed" in engine(*words, code=without_undo()).out


def test_second_run_reads_the_same_file_on_stdin():
    Path("input").write_text("new\n")
    command = shlex.join(engine_command("crash", "--dir", "data", "--", "tee", "data/g"))
    assert "ok: the next run gave" in run(["sh", "-c", f"{command} < input"]).out


def test_check_may_rename_into_the_folder():
    repair = "import os; os.path.exists('data/t') and os.rename(open('x', 'w').name, 'data/t')"
    assert causes(crash(SAFE_RENAME, python_check(repair))) == []


def test_checks_run_side_by_side():
    Path("started").mkdir()
    meet = "touch started/$$; until test $(ls started | wc -l) -ge 3; do :; done"
    report = crash(
        SAFE_RENAME,
        f"if test -e data/t; then {meet}; fi",
        "--workers",
        3,
        "--timeout",
        WATCHDOG,
        undo=False,
    )
    assert (causes(report), report["workers"]) == ([], 3)


def test_checks_that_disturb_each_other_run_one_at_a_time():
    check = "mkdir port || { touch met; exit 1; }; until test -e met; do :; done; rmdir port"
    report = crash(SAFE_RENAME, f"{check}; {OLD_OR_NEW}", "--workers", 2, undo=False)
    assert (causes(report), report["workers"]) == ([], 1)
    assert "one at a time" in report["notes"][0]


def with_timeouts(slow, whole):
    """Return the code of an `engine` with these timeouts, which shows each check its own."""
    return f"""
from engine.testing.crash import checker, sandbox
from engine_cmd.main import main

def check(self, message, timeout, *rest, original=sandbox.Sandbox.check):
    self._variables["TIMEOUT"] = str(timeout)
    return original(self, message, timeout, *rest)

sandbox.Sandbox.check = check
checker.SLOW_SECONDS, checker.TIMEOUT_SECONDS = {slow:f}, {whole:f}
checker.SLOW_FACTOR = checker.TIMEOUT_FACTOR = 0
main()
"""


def test_check_that_hangs_fails_and_is_killed():
    hasty = with_timeouts(0.1, 0.2)
    check = "setsid tail -f /dev/null & echo $! >> pids; test -s data/f || wait"
    [finding] = crash("echo new > data/f", check, "--only", "kill", code=hasty, undo=False)[
        "findings"
    ]
    assert finding["result"] == "the check did not end within 0.2 s"
    assert not any(is_running(int(pid)) for pid in Path("pids").read_text().split())
    assert "the program did not end" in reason(
        crash("tail -f data/f", None, "--timeout", 0.2, undo=False)
    )


def test_stale_lock_gets_the_whole_timeout_once():
    program = "mkdir data/lock; for i in 1 2 3 4 5; do echo $i >> data/f; done; rmdir data/lock"
    check = "test ! -e data/lock || { echo $TIMEOUT >> waits; tail -f /dev/null; }"
    report = crash(program, check, code=with_timeouts(0.1, 1), undo=False)
    assert causes(report) == ["left-behind"]
    assert report["notes"] == ["the test ended at the first timeout"]
    assert Path("waits").read_text().split().count("1.0") == 1


def test_slow_check_is_stopped_early_and_repeated_alone():
    check = f'test "$TIMEOUT" = 0.1 && tail -f /dev/null; {OLD_OR_NEW}'
    report = crash(SAFE_RENAME, check, "--only", "kill", code=with_timeouts(0.1, WATCHDOG))
    assert (causes(report), report["states"], report["sampled"]) == ([], 4, False)


def test_check_that_hangs_after_a_failure_ends_the_runs():
    check = f"test $ENGINE_CRASH_EXIT_CODE = 1 && tail -f /dev/null; {OLD_OR_NEW}"
    report = crash(SAFE_RENAME, check, "--failures", "eio", code=with_timeouts(1, 1))
    assert causes(report) == ["damaged-by-error"]
    assert report["summary"].endswith("after 1 of 1 run with a failure at 1 of 3 places")


def test_failure_leaves_evidence_and_a_line_that_repeats_it(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")  # no fork: the line shows how engine was started
    report = crash(RENAME, OLD_OR_NEW)
    assert Path(report["findings"][0]["kept"]).resolve().parent == Path(report["evidence"])
    again = json.loads(run(["sh", "-c", report["repeat"]]).out)
    assert again["reason"] == report["summary"]


def test_sample_follows_its_seed_and_has_the_rare_operation():
    loop = "for i in $(seq 500); do echo $i >> data/log; done"
    samples = []
    for seed in (1, 1, 2):
        check = f"cat data/* | cksum >> seen; {OLD_OR_NEW}"
        flags = "--max-states", 20, "--seed", seed, "--only", "kill"
        report = crash(f"{loop}; echo new > data/f; {loop}", check, *flags, undo=False)
        assert (causes(report), report["states"]) == (["overwritten-in-place"], 20)
        assert report["sampled"]
        assert f"a sample, with the seed {seed}" in report["notes"][0]
        samples.append(sorted(Path("seen").read_text().splitlines()))
        os.remove("seen")
    assert samples[0] == samples[1] != samples[2]


def test_replay_leaves_the_state_and_overwrites_nothing():
    program = f"{RENAME}; echo saved"
    [finding] = crash(program, OLD_OR_NEW, "--evidence", "kept")["findings"]
    number = finding["states"][0]
    reports = [crash(program, OLD_OR_NEW, "--replay", number) for _ in range(2)]
    assert [report["verdict"] for report in reports] == ["failed"] * 2
    folders = [one["kept"] for one in (finding, *reports)]
    assert folders == [f"kept/crash-{number}", f"crash-{number}", f"crash-{number}-2"]
    for folder in folders:
        assert {path.name: path.read_text() for path in Path(folder).iterdir()} == {"f": ""}
        assert Path(f"{folder}.stdout").read_text() == "saved\n"


@MODES
def test_folder_may_be_the_working_directory_or_named_in_full(code, data):
    before, program = snapshot(), f"echo new > t; mv t {data}/f"
    ran = engine(
        "crash",
        "--dir",
        ".",
        "--check",
        "test -s f",
        "--",
        "sh",
        "-c",
        program,
        cwd=data,
        code=code,
        env={**os.environ, "TMPDIR": str(data.parent)},
    )
    assert (ran.code, ran.out.splitlines()[0]) == (1, "f was renamed before its data was synced")
    assert snapshot() == before


@MODES
@pytest.mark.parametrize("phase", ["program", "check"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signal_leaves_the_folder_and_nothing_else(number, phase, code, tmp_path):
    Path("input").touch()
    hang = "rm data/f; setsid tail -f /dev/null & touch ready; wait"
    program, check = (f"mv input data; {hang}", "true") if phase == "program" else (RENAME, hang)
    command = engine_command(
        "crash", "--dir", "data", "--check", check, "--", "sh", "-c", program, code=code
    )
    Path("tmp").mkdir()
    before, variables = snapshot(), {**os.environ, "TMPDIR": str(tmp_path / "tmp")}
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, process_group=0) as test:
        eventually(Path("ready").exists)
        family = psutil.Process(test.pid).children(recursive=True)
        os.killpg(test.pid, number)
        assert b"Traceback" not in test.stderr.read()
    assert test.returncode == (128 + number if number == signal.SIGTERM else -number)
    eventually(lambda: not any(map(is_running, family)))
    assert snapshot() == before
    assert (sorted(os.listdir()), os.listdir("tmp")) == (["data", "input", "tmp"], [])


def test_folder_that_a_killed_keeper_has_left_aside_is_named():
    os.rename("data", ".data.engine-crash")
    ran = engine("crash", "--dir", "data", "--", "true")
    assert ran.code == 6
    assert f"moved your folder to {os.getcwd()}/.data.engine-crash" in ran.err


def test_names_and_output_cannot_control_the_terminal():
    os.rename("data/f", "data/\x1b[2J")
    check = "echo data/*; test -s data/*"
    ran = engine(
        "crash", "--dir", "data", "--check", check, "--", "sh", "-c", "echo data/* | tee data/*"
    )
    assert "\\x1b[2J was overwritten in place" in ran.out
    assert "\x1b" not in ran.out + ran.err


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("-- true", "required: --dir"),
        ("--dir data", "No command follows"),
        ("--dir data python app.py", "put -- in front"),
        ("--dir data -- app.py", "give its interpreter"),
        ("--dir none -- true", "no folder 'none'"),
        ("--dir data/f -- true", "name the folder"),
        ("--dir data --check '' -- true", "--check is empty"),
        ("--dir data --only fire -- true", "choose from kill,"),
        ("--dir data --failures fire -- true", "choose from enospc,"),
        ("--dir data --max-runs 2 -- true", "runs of --failures"),
        ("--dir data --failures eio --replay 9 -- sh -c 'echo >> data/f'", "from 1 to 4"),
        ("--dir data --max-states 2 -- true", "10 or more"),
        ("--dir data --dir . -- true", "Only one --dir"),
        ("--dir data --ignore x --check true -- true", "only without a check"),
        ("--dir data --html data/f -- true", "would replace an input"),
        ("--dir data --evidence data/x -- true", "outside of it"),
        ("--dir data --replay 9 -- touch data/x", "from 1 to 2"),
    ],
)
def test_wrong_argument_gets_one_sentence(line, words):
    ran = engine("crash", *shlex.split(line))
    assert (ran.code in (2, 3), ran.out, ran.err.count("\n")) == (True, "", 1)
    assert words in ran.err
