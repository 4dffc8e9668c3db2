"""Simulation of MapReduce: no seed violates an invariant, and every mutant is found.

Replay a failed seed with `engine sim mapreduce --seed N`.
"""

from __future__ import annotations

import pytest
from support import ci_or_full, first_seed, in_soak
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_mutant_is_found,
    check_mutant_is_removed,
    check_seeds,
)

from engine.testing.simulations.mapreduce.mutants import MUTANTS
from engine.testing.simulations.mapreduce.simulation import SIMULATION

SEEDS = ci_or_full(ci=100, full=100_000)
MUTANT_SEEDS = range(300)

# Least number of events in a thousand seeds: a fault that never happens is not tested.
REACHED = {
    "no faults": 50,
    "restart": 800,
    "power": 200,
    "lost": 2000,
    "stale": 500,
    "copies": 500,
    "superseded": 250,
    "shared": 1500,
    "chunk lost": 100,
    "decoded again": 5000,
    "InputsNoted": 1000,
    "Kill": 200,
    "RunDropped": 300,
    "OutputDropped": 20,
    "skipped": 50,
    "KeysSkipped": 50,
    "crashed drained": 50,
    "crashed stepped": 50,
    "crashed written": 20,
    "crashed sent": 50,
    "crashed turned": 50,
    "crashed publishing": 8,
}


def test_seeds_violate_no_invariant() -> None:
    check_events(check_seeds(SIMULATION, range(SEEDS)), REACHED)
    check_seeds(SIMULATION, range(first_seed(), first_seed() + SEEDS))


@pytest.mark.parametrize("mutant", MUTANTS)
@in_soak
def test_mutant_is_found(mutant: str) -> None:
    check_mutant_is_found(SIMULATION, mutant, MUTANT_SEEDS)


def test_mutants_are_removed_after_a_run() -> None:
    check_mutant_is_removed(SIMULATION, "early_exit", 3)


@pytest.mark.parametrize("seed", [7, 1202])
def test_equal_seeds_give_equal_traces(seed: int) -> None:
    assert not check_equal_traces(SIMULATION, seed, seed + 1).problem


def test_command_reports_a_violation(capsys: pytest.CaptureFixture[str]) -> None:
    assert SIMULATION.main(["--seed", "1", "--with-bug", "early_exit"]) == 1
    assert "stopped before Published is durable" in capsys.readouterr().out
    assert SIMULATION.main(["--seed", "1", "--seeds", "3"]) == 0
    assert capsys.readouterr().out == "3 seeds, 0 with a problem\n"
