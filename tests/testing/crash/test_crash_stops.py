"""A crash test that a time limit or a signal ends early, and its progress."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from support import WATCHDOG, engine, engine_command, eventually
from testing.crash.crash_runs import (
    OLD_OR_NEW,
    SAFE_RENAME,
    WITHOUT_NAMESPACES,
    causes,
    crash,
    reason,
    snapshot,
    without_undo,
)

pytestmark = pytest.mark.processes

LOOP = "for i in $(seq 40); do echo $i >> data/log; sync data/log; done"
COUNTED = f"echo >> checks; {OLD_OR_NEW} && cat data/*"
CLOCK_OF_CHECKS = """
import os, types
from engine.testing.crash import checker, runner
from engine_cmd.main import main

def monotonic():  # each check takes 1,000 s
    return 1000 * os.path.getsize("checks") if os.path.exists("checks") else 0

checker.time = runner.time = types.SimpleNamespace(monotonic=monotonic)
main()
"""
WAIT = "{ touch ready; tail -f /dev/null; }"


def limited(program, checks, *flags):
    flags = "--seconds", 1000 * checks, "--workers=1", *flags
    return crash(program, COUNTED, *flags, code=CLOCK_OF_CHECKS, undo=False)


def test_time_limit_gives_a_sample_with_its_size():
    report = limited(LOOP, 15)
    assert (causes(report), report["sampled"], report["states"] <= 16) == ([], True, True)
    assert (
        f"{report['states']} of {report['planned_states']} states were checked" in report["notes"]
    )


def test_time_limit_that_allows_few_states_is_undecided():
    assert reason(limited(LOOP, 6)).endswith("states could be checked: raise --seconds")


def test_short_prefix_reaches_a_late_power_loss():
    program = f"{LOOP}; echo new > data/t; mv data/t data/f; sync data/f; {LOOP}"
    assert causes(limited(program, 30)) == ["renamed-before-sync"]


def test_states_that_exceed_the_memory_are_built_again():
    small = "from engine.testing.crash import crash_states; from engine_cmd.main import main\n"
    small += "crash_states.HELD_ITEMS_MAX = 10; main()"
    seen = []
    for code in (None, small):
        crash(SAFE_RENAME, "cat data/* | cksum >> seen", "--workers=1", code=code, undo=False)
        seen.append(Path("seen").read_text())
        os.remove("seen")
    assert seen[0] == seen[1]


def stopped(number, program, check, *flags, code=None):
    """Signal a test as `timeout` does once the file `ready` exists. Return its code and report."""
    flags = "--json", "--workers=1", "--timeout", str(WATCHDOG), "--check", check, *flags
    command = engine_command(
        "crash", "--dir", "data", *flags, "--", "sh", "-ec", program, code=without_undo(code)
    )
    before = snapshot()
    with subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0) as test:
        eventually(Path("ready").exists)
        os.kill(test.pid, number)
        os.killpg(test.pid, number)
        report = json.loads(test.stdout.read())
    assert snapshot() == before
    return test.returncode, report


@pytest.mark.parametrize("code", [None, WITHOUT_NAMESPACES], ids=["mounted", "in-place"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_reports_the_findings_with_their_evidence(number, code):
    check = f"{OLD_OR_NEW} || {{ echo >> failed; exit 1; }}; test $(wc -l < failed) -lt 2 || {WAIT}"
    Path("failed").touch()
    exit_code, report = stopped(number, f"echo new > data/f; {LOOP}", check, code=code)
    assert (exit_code, len(causes(report))) == (1, 1)
    assert "new" not in Path(report["findings"][0]["kept"], "f").read_text()
    assert "a signal stopped the test" in report["notes"][-1]


@pytest.mark.parametrize(
    ("program", "check", "words"),
    [
        (WAIT, OLD_OR_NEW, "before any state was checked"),
        (SAFE_RENAME, f"test ! -e data/t || {WAIT}", "after 2 of 5 states, without a finding"),
        (SAFE_RENAME, f"test ! -e data/t || {{ ! mkdir once || exit 1; {WAIT}; }}", "without a"),
        (f"{{ echo new || {WAIT}; }} > data/t", "ls data", "after 4 of 4 states"),
    ],
    ids=["recording", "checks", "repetition", "failures"],
)
def test_signal_without_a_finding_is_undecided(program, check, words):
    exit_code, report = stopped(signal.SIGTERM, program, check, "--failures=eio")
    assert (exit_code, words in reason(report)) == (128 + signal.SIGTERM, True), report


def test_signal_keeps_the_finding_of_an_earlier_failure():
    program = f"echo a > data/t || {{ rm data/f; exit 1; }}; {{ echo b || {WAIT}; }} > data/u"
    exit_code, report = stopped(signal.SIGTERM, program, f"ls data; {OLD_OR_NEW}", "--failures=eio")
    assert (exit_code, causes(report)) == (1, ["damaged-by-error"])


def test_time_limit_ends_the_runs_with_a_failure():
    report = limited(LOOP, 40, "--failures=eio")
    assert (causes(report), 0 < report["runs"] < 40) == ([], True)


def test_ctrl_c_in_the_fixture_still_interrupts_pytest(engine_crash):
    check = f"test ! -e data/t || {{ kill -INT {os.getpid()}; tail -f /dev/null; }}"
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt, match="undecided: a signal stopped the test after"):
            engine_crash("data", SAFE_RENAME, check, workers=1)
    finally:
        signal.signal(signal.SIGINT, handler)


def with_interval(seconds):
    return f"""from engine.testing.crash import progress; from engine_cmd.main import main
progress.LOG_SECONDS = {seconds}; main()"""


def test_log_shows_progress_while_a_check_runs():
    check = "test ! -e data/t || until grep 's: 2 of 5 states checked, 0 failed' log; do :; done"
    words = "crash", "--dir", "data", "--check", check, "--timeout", str(WATCHDOG), "--"
    command = engine_command(*words, "sh", "-c", SAFE_RENAME, code=with_interval(0.05))
    with open("log", "w") as log:
        assert subprocess.run(command, stderr=log, check=False).returncode == 0


def test_log_has_no_line_before_the_first_interval():
    words = "crash", "--dir", "data", "--", "sh", "-c", SAFE_RENAME
    assert engine(*words, code=with_interval(WATCHDOG)).err == ""
