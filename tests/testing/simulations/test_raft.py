"""Simulation of a Raft cluster: no seed violates an invariant, and every mutant is found.

The soak uses fresh seeds. Replay a failed one with `engine sim raft --seed N`.
"""

from __future__ import annotations

from functools import partial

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

from engine.raft.config import RaftConfig
from engine.replica.process import REPLICATION_DELAY
from engine.testing.simulations.raft import simulated_node
from engine.testing.simulations.raft.faults import FaultSchedule
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulations.raft.simulation import SIMULATION

FIXED_SEEDS = (1, 3, 5, 8, 13, 21, 27, 41, 321, 2_952_245_944)
"""Seeds whose runs reach all frequent events; one of them has no faults."""
SEEDS = seed_count(ci=30, full=20_000)
MUTANT_SEEDS = range(600)
MEDIAN_MAX = 50
SHORT_SEEDS, SHORT_EVENTFUL_SEED = (32, 21, 41, 27), 4
"""Seeds of short runs with many kinds of faults, for tests that need such runs."""

REACHED = {
    "no faults": 25,
    "leaders elected": 2000,
    "campaigns": 2000,
    "truncated": 200,
    "committed indirectly": 100,
    "acknowledged": 50_000,
    "read": 20_000,
    "liveness checked": 900,
    "killed": 3000,
    "power lost": 1000,
    "crashed drained": 100,
    "crashed stepped": 100,
    "crashed written": 5,
    "crashed sent": 100,
    "crashed turned": 100,
    "crashed in recovery": 50,
    "ended by disk error": 50,
    "torn": 2,
    "damage found": 8,
    "lost": 5,
    "repaired": 2,
    "installed": 200,
    "InstallSnapshot": 1000,
    "change appended": 100,
    "change committed": 100,
    "joint": 10,
    "TimeoutNow": 50,
    "paused": 300,
    "blocked": 3000,
    "wiped": 20,
    "new leader hit": 1000,
}
"""Expected number of events in a thousand seeds: an event that never happens is not tested."""


def test_seeds_violate_no_invariant() -> None:
    reports = check_seeds(SIMULATION, [*FIXED_SEEDS, *range(first_seed(), first_seed() + SEEDS)])
    calm = [report for report in reports if report.counters.get("no faults")]
    assert {report.counters["leaders elected"] for report in calm} == {1}, calm
    check_events(reports, frequent_events(REACHED, len(reports)))


@pytest.fixture
def deferred_replication(monkeypatch: pytest.MonkeyPatch) -> None:
    """Defer entries and rounds of reads for followers that are not needed for a quorum, as real
    clusters do. Each message of a small backlog is deferred, and here it may hold just one entry,
    so the limit of "small" shrinks too."""
    monkeypatch.setattr("engine.raft.deferred_replication.LARGE_BYTES", 4096)
    monkeypatch.setattr(
        simulated_node, "RaftConfig", partial(RaftConfig, replication_delay=REPLICATION_DELAY)
    )


@pytest.mark.usefixtures("deferred_replication")
def test_seeds_with_deferred_replication_violate_no_invariant() -> None:
    first = first_seed() + SEEDS
    long_backlog = 604_328_311
    check_seeds(SIMULATION, (*SHORT_SEEDS, long_backlog, *range(first, first + SEEDS // 2)))


@pytest.mark.parametrize("kind", ["plain", "deferred"])
def test_idle_nodes_do_not_spin(kind: str, request: pytest.FixtureRequest) -> None:
    if kind == "deferred":
        request.getfixturevalue("deferred_replication")
    check_no_spinning(
        SIMULATION,
        ci_or_full(ci=(3, 5, 27), full=range(20)),
        20,
        lambda process: type(process) is SimulatedNode and process.server.has_backlog,
    )


# --- mutants -------------------------------------------------------------------------------------


@pytest.mark.parametrize("mutant", SIMULATION.mutants)
@in_soak
def test_mutant_is_found(mutant: str) -> None:
    check_mutant_is_found(SIMULATION, mutant, MUTANT_SEEDS)


@in_soak
def test_mutants_are_found_within_few_seeds() -> None:
    assert len(SIMULATION.mutants) == 32
    check_median_search(SIMULATION, MEDIAN_MAX)


def test_mutants_are_removed_after_a_run() -> None:
    check_mutant_is_removed(SIMULATION, "vote_not_persisted", 0)


# --- replays -------------------------------------------------------------------------------------


def test_equal_seeds_give_equal_traces() -> None:
    counters = check_equal_traces(SIMULATION, SHORT_EVENTFUL_SEED, SHORT_SEEDS[0]).counters
    assert all(map(counters.get, ("blocked", "killed", "power lost")))


def test_every_kind_of_fault_is_injected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A simulation that injects no faults would find no violations either."""
    injected: list[str] = []
    inject = FaultSchedule._inject

    def record_and_inject(self: FaultSchedule, kind: str, inject_fault: object) -> None:
        injected.append(kind)
        inject(self, kind, inject_fault)

    monkeypatch.setattr(FaultSchedule, "_inject", record_and_inject)
    expected = {"kill", "power", "blackout", "pause", "cut", "broken", "slow", "fail_sync", "full"}
    expected |= {"damage", "change", "wipe", "transfer"}
    for seed in (*SHORT_SEEDS, *range(60)):
        SIMULATION.run_seed(seed)
        if expected <= set(injected):
            break
    assert expected == set(injected)
