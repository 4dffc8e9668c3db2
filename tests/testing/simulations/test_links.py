"""Simulation of slow links: large data is sent once, and timers that repeat it are found.

The soak uses fresh seeds. Replay a failed one with `engine sim links --seed N`.
"""

from __future__ import annotations

import pytest
from support import first_seed, seed_count
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_mutant_is_removed,
    check_seeds,
)

from engine.testing.simulations.kv.simulation import SIMULATION as KV
from engine.testing.simulations.links import SIMULATION, TRANSFERS
from engine.testing.simulations.raft.faults import has_slow_links
from engine.testing.simulations.raft.simulation import SIMULATION as RAFT
from engine.testing.simulations.redis.workload import has_redis_traffic
from engine.testing.simulations.shards.simulation import SIMULATION as SHARDS
from engine.testing.simulator.runner import SimulationRunner

SEEDS = seed_count(ci=4 * len(TRANSFERS), full=2000)


def test_seeds_violate_no_invariant() -> None:
    reports = check_seeds(SIMULATION, range(first_seed(), first_seed() + SEEDS))
    check_events(reports, dict.fromkeys(TRANSFERS, 500 / len(TRANSFERS)))


@pytest.mark.parametrize(
    ("mutant", "transfer"),
    [("chunk_timer", "snapshot"), ("request_timer", "put"), ("request_timer", "get")],
)
def test_timer_that_repeats_large_messages_is_found(mutant: str, transfer: str) -> None:
    seeds = range(list(TRANSFERS).index(transfer), 20 * len(TRANSFERS), len(TRANSFERS))
    problems = (SIMULATION.run_seed(seed, mutant).problem for seed in seeds)
    assert next(filter(None, problems), "").startswith(f"InvariantViolation: 1: {transfer}:")


def test_mutants_are_removed_after_a_run() -> None:
    check_mutant_is_removed(SIMULATION, "chunk_timer", 9)


def test_equal_seeds_give_equal_traces() -> None:
    check_equal_traces(SIMULATION, 9, 2)


@pytest.mark.parametrize("simulation", [RAFT, KV, SHARDS], ids=lambda one: one.name)
def test_other_simulations_have_slow_links_among_their_faults(simulation: SimulationRunner) -> None:
    seeds = [seed for seed in range(100) if has_slow_links(seed) and has_redis_traffic(seed)]
    check_events(check_seeds(simulation, seeds), {"sent over a slow link": 1000})
