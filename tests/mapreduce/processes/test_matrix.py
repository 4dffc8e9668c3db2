"""Twelve faults in each of the phases map, shuffle and reduce, on real processes; then bad records,
a coordinator that is killed at every transition, and random schedules of faults.

A job must end with the outputs and counters of a sequential computation, one accepted attempt per
task and no other file, or else with an error that names the cause. See `fault_bench`.
"""

import itertools
import os
import signal
import time
from contextlib import suppress

import psutil
import pytest
from harness import until
from mapreduce.processes.fault_bench import (
    FILES,
    MARKED_FILE,
    MARKED_LINE,
    MARKED_WORD,
    PARTITIONS,
    fault_bench,
)
from support import ci_or_full

from engine.mapreduce import messages

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs]
every_phase = pytest.mark.parametrize("phase", ["map", "shuffle", "reduce"])
TIMEOUT = ("--record-timeout", 1)


@pytest.fixture
def bench(tmp_path):
    with fault_bench(tmp_path) as found:
        yield found


def place_of_record(phase):
    """Return the words with which an error names the marked record or key."""
    return [MARKED_FILE] if phase == "map" else [repr(MARKED_WORD)]


# --- the matrix ----------------------------------------------------------------------------------


@every_phase
def test_worker_is_killed(bench, phase):
    run = bench.run("wait", phase, FAULT_NO_COPIES=1)
    bench.victim(run).kill()
    assert bench.check_success(run)["deaths"] == 1


@every_phase
def test_all_workers_are_killed(bench, phase):
    run = bench.run("wait", phase, FAULT_NO_COPIES=1)
    victim = bench.victim(run)
    workers = until(lambda: len(found := run.workers()) == 2 and found, description="two workers")
    for worker in sorted(workers, key=lambda worker: worker == victim):  # it holds the job up
        worker.kill()
    assert bench.check_success(run)["deaths"] >= 1


def pause_until_outputs_are_complete(bench, run):
    """Let a paused worker continue after copies have done its tasks, and wait for its report."""
    victim = bench.victim(run)
    victim.suspend()
    bench.wait_for("publishing")
    bench.open_gate(bench.worker_gate)
    victim.resume()
    deleted = bench.folder / "deleted"
    until(
        lambda: deleted.exists() and f"-{victim.pid}\n" in deleted.read_text(),
        description="the file of the paused worker to be deleted",
    )
    assert not any(map(os.path.exists, deleted.read_text().splitlines()))
    bench.open_gate(bench.publish_gate)


@every_phase
def test_paused_worker_continues_too_late(bench, phase):
    bench.close_gate(bench.publish_gate)
    run = bench.run("wait", phase)
    pause_until_outputs_are_complete(bench, run)
    assert bench.check_success(run)["deaths"] == 0
    assert bench.result()["superseded"] >= 1


@every_phase
def test_worker_is_stopped_nine_tenths_of_the_time(bench, phase):
    """Its heartbeat goes on and its task never ends, so the job must not wait for it."""
    run = bench.run("spin", phase)
    victim = bench.victim(run)
    with suppress(psutil.NoSuchProcess):
        while run.running:
            for action, seconds in ((victim.suspend, 0.09), (victim.resume, 0.01)):
                action()
                time.sleep(seconds)  # the duty cycle
    assert bench.check_success(run)["deaths"] == 0
    assert bench.result()["copies"] >= 1


@every_phase
def test_exception_is_reported_with_its_record(bench, phase):
    method = "partition" if phase == "shuffle" else phase
    words = ["faulty.py, line", f"in {method}", "ValueError: this is poison"]
    bench.check_failure(bench.run("poison", phase), *words, *place_of_record(phase))


@every_phase
def test_hang_is_reported_with_its_record(bench, phase):
    words = {"map": [f"record {MARKED_LINE} of", MARKED_FILE], "shuffle": ["partition took"]}
    run = bench.run("hang", phase, *TIMEOUT)
    bench.check_failure(run, "--record-timeout", *words.get(phase, place_of_record(phase)))


@every_phase
def test_coordinator_is_killed(bench, phase):
    run = bench.run("wait", phase, FAULT_NO_COPIES=1, FAULT_SMALL_RUNS=1)
    bench.victim(run)
    until(bench.accepted_tasks, description="an accepted task")
    bench.kill_coordinator(run)
    finished = bench.accepted_tasks()
    bench.check_success(bench.run("", "", "--resume"))
    assert not finished.keys() & bench.executed_tasks()


@every_phase
def test_coordinator_is_paused_for_longer_than_the_lease(bench, phase):
    lease = 0.8
    run = bench.run("wait", phase, FAULT_LEASE=lease)
    until((bench.folder / "victim").is_symlink, description="a worker at the gate")
    run.process.send_signal(signal.SIGSTOP)
    bench.open_gate(bench.worker_gate)
    time.sleep(1.25 * lease)  # the fault itself
    run.process.send_signal(signal.SIGCONT)
    bench.check_success(run)


@every_phase
def test_disk_is_full(bench, phase):
    """There is no space for the journal (map), a run (shuffle) or an output (reduce)."""
    place = {"map": "journal", "shuffle": "--scratch", "reduce": "--out"}[phase]
    bench.check_failure(bench.run("fill_disk", phase), "no space left", place)


@every_phase
@pytest.mark.parametrize("fault", ["flip", "remove"])
def test_damaged_or_missing_file_is_recomputed(bench, fault, phase):
    bench.check_success(bench.run(fault, phase))
    dropped = messages.OutputDropped if phase == "reduce" else messages.RunDropped
    assert any(isinstance(record, dropped) for record in bench.journal())


@every_phase
def test_reports_are_duplicated(bench, phase):
    report = bench.check_success(bench.run("duplicate", phase))
    assert report["attempts"]["committed"] == FILES + PARTITIONS
    assert phase == "map" or report["attempts"]["stale"] > 0


# --- further faults ------------------------------------------------------------------------------


@pytest.mark.skipif(not os.path.exists("/proc/self/schedstat"), reason="needs scheduler statistics")
@pytest.mark.parametrize("phase", ci_or_full(ci=["map"], full=["map", "shuffle", "reduce"]))
def test_core_of_a_worker_is_taken(bench, phase):
    assert bench.check_success(bench.run("lose_core", phase))["deaths"] == 0
    assert bench.result()["copies"] >= 1


def test_job_with_different_outputs_of_two_attempts_succeeds(bench):
    bench.close_gate(bench.publish_gate)
    run = bench.run("wait", "reduce", job="Unstable")
    pause_until_outputs_are_complete(bench, run)
    assert "warnings" not in run.succeed().json()


BAD_RECORDS = ci_or_full(
    ci=[("poison", "reduce"), ("crash", "map"), ("loop", "reduce"), ("allocate", "map")],
    full=list(itertools.product(["poison", "crash", "loop", "allocate"], ["map", "reduce"])),
)


@pytest.mark.parametrize(("fault", "phase"), BAD_RECORDS)
def test_bad_record_is_skipped_and_not_counted(bench, fault, phase):
    run = bench.run(fault, phase, "--skip-bad", 1, *(TIMEOUT if fault == "loop" else ()))
    bench.check_success(run, skipped=phase)


def test_huge_allocation_is_reported_with_its_record(bench):
    run = bench.run("allocate", "map")
    bench.check_failure(run, "MemoryError", MARKED_FILE, f"line {MARKED_LINE + 1}:")


# --- killed coordinators -------------------------------------------------------------------------

TRANSITIONS = [
    *(f"records {count}" for count in range(1, 2 * (FILES + PARTITIONS) + 1)),
    "JobResumed",
    "Publishing",
    "publish verified 1",
    "publish synced 1",
    *(f"publish renamed {count}" for count in range(1, PARTITIONS + 1)),
    "publish placed 1",
    "publish complete 1",
    "Published",
]


def kill_at(bench, transitions):
    """Kill one coordinator at each transition; each resumes the job of the one before."""
    finished = {}
    for transition in [*transitions, ""]:
        flags = ["--resume"] if bench.runs else []
        run = bench.run("die", "", *flags, FAULT_ARGUMENT=transition, FAULT_SMALL_RUNS=1)
        if transition:
            assert run.wait() == -signal.SIGKILL, f"{transition}: {run.stdout()}{run.stderr()}"
        else:
            bench.check_success(run)
        repeated = bench.executed_tasks().intersection(finished)
        assert not repeated, f"finished tasks were done again before {transition or 'the end'}"
        finished = bench.accepted_tasks()


def test_coordinator_is_killed_at_one_transition_after_another(bench):
    kill_at(bench, TRANSITIONS)


@pytest.mark.parametrize(
    "transition", ci_or_full(ci=["Published"], full=sorted(set(TRANSITIONS) - {"JobResumed"}))
)
def test_coordinator_is_killed_once(bench, transition):
    kill_at(bench, [transition])


# --- random schedules ----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(ci_or_full(ci=4, full=200)))
def test_random_faults(bench, seed, monkeypatch):
    workers = (1, 2, 4, 8)[seed % 4]
    for number in itertools.count():
        monkeypatch.setenv("PYTHONHASHSEED", str(seed + number))
        flags = ["--resume"] if number else []
        run = bench.run("random", "", *flags, workers=workers, FAULT_ARGUMENT=f"{seed} {number}")
        if run.wait() != -signal.SIGKILL:
            break
    bench.check_success(run)
