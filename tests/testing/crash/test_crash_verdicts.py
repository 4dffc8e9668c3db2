"""The evidence that a verdict needs, and the loss that a finding names."""

import pytest
from support import engine
from testing.crash.crash_runs import OLD_OR_NEW, RENAME, causes, crash, reason

pytestmark = pytest.mark.processes

BLIND = """
from engine.testing.crash.sandbox import Sandbox
from engine_cmd.main import main

record = Sandbox.record
Sandbox.record = lambda *arguments: record(*arguments)._replace(has_unseen_syncs=True)
main()
"""
UNSYNCED_NAME = "echo new > data/t; sync data/t; mv data/t data/f; echo new"
HAS_PRINTED = f'{OLD_OR_NEW} && grep "$(cat)" data/f'


def test_unseen_syncs_leave_power_losses_undecided_and_kills_judged():
    assert "use --only kill" in reason(crash(RENAME, OLD_OR_NEW, code=BLIND))
    assert causes(crash(RENAME, OLD_OR_NEW, "--only=kill", code=BLIND)) == []
    assert causes(crash("echo new > data/f", OLD_OR_NEW, code=BLIND)) == ["overwritten-in-place"]


def test_unseen_syncs_are_announced_before_the_first_check():
    flags = "--dir", "data", "--check", "false"
    ran = engine("crash", *flags, "--", "sh", "-c", RENAME, code=BLIND)
    assert "whose syncs are not seen, so power losses are not tested" in ran.err


def test_kind_that_has_nothing_to_lose_counts_as_tested():
    report = crash("mkdir data/a", "ls data", "--only=torn-write")
    assert (causes(report), "torn-write loses nothing" in report["notes"][-1]) == ([], True)


def test_sample_without_a_requested_kind_is_undecided():
    program = "for i in $(seq 30); do mkdir data/$i; done; echo new >> data/f; sync data/f"
    summary = reason(crash(program, "ls data", "--max-states=10"))
    assert summary == "the sample has no torn-write: raise --max-states"


def test_listed_failure_must_take_place_but_a_default_one_needs_an_occasion():
    program, check = "mkdir data/a", "ls data"
    assert causes(crash(program, check, "--failures")) == []
    assert "no call for eio: choose" in reason(crash(program, check, "--failures=eio,sigint"))
    assert "raise --max-runs" in reason(crash(program, check, "--failures", "--max-runs=2"))


@pytest.mark.parametrize(
    ("program", "lost", "words"),
    [
        ("echo new > data/f", [], "any file system"),
        (f"{RENAME}; sync data", ["data"], "ext4 by default avoids it"),
        (UNSYNCED_NAME, ["name"], "until their next commit"),
    ],
)
def test_finding_names_its_loss(program, lost, words):
    [finding] = crash(program, HAS_PRINTED)["findings"]
    assert (finding["lost"], words in finding["file_systems"]) == (lost, True)
    text = engine("crash", "--dir", "data", "--check", HAS_PRINTED, "--", "sh", "-c", program).out
    assert ("--keep-names" in text, words in text) == (lost == ["name"], True)


def test_keep_names_passes_a_lost_name_and_still_finds_lost_data(engine_crash):
    report = crash(UNSYNCED_NAME, HAS_PRINTED, "--keep-names")
    assert (causes(report), "(--keep-names)" in report["summary"]) == ([], True)
    report = crash(f"{RENAME}; echo new", HAS_PRINTED, "--keep-names")
    assert causes(report) == ["renamed-before-sync"]
    assert engine_crash("data", UNSYNCED_NAME, HAS_PRINTED, keep_names=True, seconds=3600).states


def test_finding_of_a_failure_counts_no_states_and_has_a_fitting_cure():
    program = "echo new > data/t || { rm data/f; false; }"
    report = crash(program, f"ls data; {OLD_OR_NEW}", "--failures=eio")
    assert report["summary"] == "1 finding, after 1 of 1 run with a failure at 1 of 1 place"
    assert (causes(report), "finally" in str(report)) == (["damaged-by-error"], False)
