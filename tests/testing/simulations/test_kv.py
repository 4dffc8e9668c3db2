"""Simulation of the key/value store: no seed violates an invariant, and every mutant is found.

The soak uses fresh seeds. Replay a failed one with `engine sim kv --seed N`.
"""

from __future__ import annotations

import pytest
from support import ci_or_full, first_seed, in_soak, seed_count
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_median_search,
    check_mutant_is_found,
    check_mutant_is_removed,
    check_no_spinning,
    check_seeds,
    frequent_events,
)

from engine.testing.simulations.kv.invariants import StoreInvariantChecker
from engine.testing.simulations.kv.model import ABSENT, KeyModel
from engine.testing.simulations.kv.simulation import SIMULATION, KvCluster
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import Operation

FIXED_SEEDS = (0, 1, 2, 3, 4, 5, 6, 7, 50340)
"""Seeds that reach all frequent events; one of them has no faults."""
SEEDS = seed_count(ci=40, full=10_000)
MUTANT_SEEDS = range(800)
MEDIAN_MAX = 20

REACHED = {
    "no faults": 1,
    "leaders elected": 3000,
    "liveness checked": 950,
    "responses": 100_000,
    "linearizable": 5000,
    "retried": 3000,
    "reads probed": 10_000,
    "reported failed": 50_000,
    "reported unknown": 100,
    "unknown": 1000,
    "failed": 2000,
    "lease expired": 500,
    "expired key hidden": 500,
    "compacted": 700,
    "loaded": 700,
    "installed": 150,
    "InstallSnapshot": 1000,
    "watched": 20_000,
    "watch moved": 150,
    "session repeated": 1000,
    "session late": 10,
    "killed": 2000,
    "power lost": 500,
    "truncated": 200,
    "clients partitioned": 400,
    "leader isolated": 80,
    "split with leader": 700,
    "paused": 200,
    "TimeoutNow": 80,
    "change committed": 60,
    "watches cancelled": 80,
    "wiped": 40,
    "ended by disk error": 40,
    "damage found": 5,
}
"""Expected number of events in a thousand seeds: an event that never happens is not tested."""


def test_seeds_violate_no_invariant() -> None:
    reports = check_seeds(SIMULATION, [*FIXED_SEEDS, *range(first_seed(), first_seed() + SEEDS)])
    calm = [report for report in reports if report.counters.get("no faults")]
    assert {report.counters["leaders elected"] for report in calm} == {1}, calm
    assert not any(report.counters.get("unknown with leader") for report in calm), calm
    check_events(reports, frequent_events(REACHED, len(reports)))


def test_idle_processes_do_not_spin() -> None:
    check_no_spinning(SIMULATION, ci_or_full(ci=(0, 1, 4), full=range(10)), 40)


# --- mutants -------------------------------------------------------------------------------------


@pytest.mark.parametrize("mutant", SIMULATION.mutants)
@in_soak
def test_mutant_is_found(mutant: str) -> None:
    check_mutant_is_found(SIMULATION, mutant, MUTANT_SEEDS)


@in_soak
def test_mutants_are_found_within_few_seeds() -> None:
    assert len(SIMULATION.mutants) == 49
    check_median_search(SIMULATION, MEDIAN_MAX)


@pytest.mark.parametrize(
    "mutant",
    [
        "expired_key_readable_until_deleted",
        "expired_key_compared",
        "key_expires_by_clock_of_leader",
        "due_key_readable_until_next_entry",
    ],
)
def test_mutant_of_the_expiry_is_found(mutant: str) -> None:
    check_mutant_is_found(SIMULATION, mutant, range(5, 200, 7))


def test_mutants_are_removed_after_a_run() -> None:
    check_mutant_is_removed(SIMULATION, "response_before_commit", 0)


# --- replays -------------------------------------------------------------------------------------


def test_equal_seeds_give_equal_traces() -> None:
    counters = check_equal_traces(SIMULATION, 6, 4).counters
    assert all(map(counters.get, ("blocked", "killed", "loaded", "lease expired")))


# --- invariant checker ---------------------------------------------------------------------------


def operation(
    kind: str, argument: object = "", result: object = None, known: bool = True
) -> Operation:
    return Operation(0, kind, "key", argument, 1, 2 if known else None, result)


@pytest.mark.parametrize(
    ("state", "applied", "is_valid", "after"),
    [
        (ABSENT, operation("get"), True, ABSENT),
        (ABSENT, operation("get", result=(b"a", 1, 1)), False, None),
        ((b"a", 1, 1), operation("get", result=(b"a", 1, 1)), True, (b"a", 1, 1)),
        ((b"a", 1, 1), operation("get", result=(b"a", 2, 1)), False, None),
        ((b"a", 1, 1), operation("get", result=(b"a", 1, 2)), False, None),
        ((b"a", None, 3), operation("get", result=(b"a", 2, 3)), True, (b"a", 2, 3)),
        ((b"a", None, 3), operation("get", known=False), True, (b"a", None, 3)),
        (ABSENT, operation("put", b"a", 3), True, (b"a", 3, 1)),
        (ABSENT, operation("put", b"a", known=False), True, (b"a", None, 1)),
        ((b"a", 1, 2), operation("append", b"b", 2), True, (b"ab", 2, 3)),
        (ABSENT, operation("append", b"b", 2), True, (b"b", 2, 1)),
        ((b"a", 1, 1), operation("delete", result=True), True, ABSENT),
        ((b"a", 1, 1), operation("delete", result=False), False, None),
        ((b"a", 1, 1), operation("cas", (b"a", b"b"), 2), True, (b"b", 2, 2)),
        ((b"a", 1, 1), operation("cas", (b"a", b"b")), False, None),
        ((b"a", 1, 1), operation("cas", (None, b"b")), True, (b"a", 1, 1)),
        ((b"a", 1, 1), operation("cas", (b"a", b"b"), known=False), True, (b"b", None, 2)),
        ((b"a", 1, 1), operation("cas_revision", (1, b"b"), 2), True, (b"b", 2, 2)),
        ((b"a", 1, 1), operation("cas_revision", (2, b"b"), 3), False, None),
        ((b"a", None, 1), operation("cas_revision", (2, b"b"), 3), True, (b"b", 3, 2)),
        ((b"a", None, 1), operation("cas_revision", (2, b"b")), True, (b"a", None, 1)),
        (ABSENT, operation("cas_revision", (0, b"b"), 3), True, (b"b", 3, 1)),
        ((b"a", 5, 2), operation("version", (2, b"b"), 6), True, (b"b", 6, 3)),
        ((b"a", 5, 2), operation("version", (1, b"b"), 6), False, None),
        ((b"a", 5, 2), operation("version", (2, b"b")), False, None),
        ((b"a", 5, 2), operation("version", (1, b"b")), True, (b"a", 5, 2)),
        ((b"a", 5, 2), operation("version", (2, b"b"), known=False), True, (b"b", None, 3)),
        (ABSENT, operation("version", (0, b"b"), 1), True, (b"b", 1, 1)),
    ],
)
def test_key_model_step(state: object, applied: Operation, is_valid: bool, after: object) -> None:
    accepted, new_state = KeyModel().step(state, applied)
    assert accepted is is_valid
    if is_valid:
        assert new_state == after


def test_invariant_checker_reports_each_violation() -> None:
    """Check the response of an unknown revision, an old revision, and a write that is applied
    twice."""
    checker: StoreInvariantChecker = KvCluster(
        0, keep=False, trace=False, checked=True, unsupported_fault=""
    ).store_checker
    with pytest.raises(InvariantViolation, match="2:"):
        checker.check_revision("client", (0, 1), 0, local=False)
    with pytest.raises(InvariantViolation, match="2:"):
        checker.check_revision("client", (0, 0), 1, local=False)
    checker.check_revision("client", (0, 0), 1, local=True)
    with pytest.raises(InvariantViolation, match="3:"):
        checker.check_get("client", b"key", (0, 0, b"a", 1, 1, 1, 0))
    with pytest.raises(InvariantViolation, match="4:"):
        checker.check_succeeded("client", b"<0.1>", 1)
    checker._on_token_written(b"<0.1>", 1)
    with pytest.raises(InvariantViolation, match="4:"):
        checker._on_token_written(b"<0.1>", 2)
    with pytest.raises(InvariantViolation, match="5:"):
        checker.check_failed("client", b"<0.1>")
    checker.check_failed("client", b"<0.2>")
    with pytest.raises(InvariantViolation, match="5:"):
        checker._on_token_written(b"<0.2>", 2)
