"""Simulation of the sharded store: no seed violates an invariant, and every mutant is found.

The soak uses fresh seeds. Replay a failed one with `engine sim shards --seed N`.
"""

from __future__ import annotations

import pytest
from support import ci_or_full, first_seed, in_soak, seed_count
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_mutant_is_found,
    check_seeds,
)

from engine.testing.simulations.shards.simulation import SIMULATION

FIXED_SEEDS = ci_or_full(ci=(0, 1, 3), full=range(8))
SEEDS = seed_count(ci=10, full=5_000)
MUTANT_SEEDS = range(5000, 5200)
REACHED = {
    "configurations": 15_000,
    "shards frozen": 2_000,
    "shards taken over": 3_000,
    "responses": 200_000,
    "retried": 8_000,
    "watched": 40_000,
    "lease expired": 1_500,
    "killed": 10_000,
    "liveness checked": 900,
    "empty groups": 300,
    "lost controllers": 600,
    "targets down": 400,
}
"""Expected number of events in a thousand seeds: an event that never happens is not tested."""


def test_seeds_violate_no_invariant() -> None:
    assert check_seeds(SIMULATION, range(first_seed(), first_seed() + SEEDS))


def test_fixed_seeds_reach_all_events() -> None:
    """A quarter of the expected number is accepted. Fresh seeds would miss even that by chance."""
    reports = check_seeds(SIMULATION, FIXED_SEEDS)
    check_events(reports, {kind: expected / 4 for kind, expected in REACHED.items()})


@pytest.mark.parametrize("mutant", SIMULATION.mutants)
@in_soak
def test_mutant_is_found(mutant: str) -> None:
    check_mutant_is_found(SIMULATION, mutant, MUTANT_SEEDS)


def test_enough_mutants_are_planted() -> None:
    assert len(SIMULATION.mutants) >= 20


def test_equal_seeds_give_equal_traces() -> None:
    assert not check_equal_traces(SIMULATION, 1, 0).problem
