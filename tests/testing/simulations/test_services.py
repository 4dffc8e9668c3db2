"""Simulations of locks, views and the backup store: no seed violates an invariant, and every mutant
is found.

Replay a failed seed with `engine sim NAME --seed N`.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

import pytest
from support import ci_or_full, engine, first_seed, in_soak
from testing.simulations.seed_checks import (
    check_equal_traces,
    check_events,
    check_mutant_is_found,
    check_mutant_is_removed,
    check_no_spinning,
    check_seeds,
)

from engine.testing.simulations.locks import SIMULATION as LOCKS
from engine.testing.simulations.primary_backup.simulation import SIMULATION as BACKUP
from engine.testing.simulations.views import SIMULATION as VIEWS
from engine.testing.simulator.runner import SimulationRunner
from engine_cmd import main as program

FAULT_COUNTERS = ("killed", "paused", "blocked", "broken", "lost")
MUTANT_SEEDS = range(800)


class ServiceRun(NamedTuple):
    """Simulation with its number of seeds, and the least number of events in a thousand seeds: a
    fault that never happens is not tested."""

    simulation: SimulationRunner
    seeds: int
    expected: dict[str, int]


SERVICE_RUNS = {
    "locks": ServiceRun(
        LOCKS,
        ci_or_full(ci=120, full=100_000),
        {
            "no faults": 50,
            "killed": 100,
            "crashed drained": 6,
            "crashed stepped": 6,
            "crashed sent": 6,
            "crashed turned": 6,
            "primary frozen": 100,
            "blocked": 100,
            "paused": 400,
            "broken": 300,
        },
    ),
    "views": ServiceRun(
        VIEWS,
        ci_or_full(ci=50, full=30_000),
        {
            "no faults": 50,
            "killed": 800,
            "paused": 400,
            "blocked": 2000,
            "lost": 100,
            "data copied": 500,
            "promoted": 140,
            "backup changed": 600,
            "views": 1300,
        },
    ),
    "backup": ServiceRun(
        BACKUP,
        ci_or_full(ci=31, full=10_000),
        {
            "no faults": 40,
            "killed": 2000,
            "crashed drained": 500,
            "crashed stepped": 500,
            "crashed sent": 500,
            "crashed turned": 500,
            "paused": 600,
            "blocked": 2000,
            "broken": 200,
            "lost": 100,
            "views": 1200,
        },
    ),
}
MUTANTS = [
    (name, mutant)
    for name, service_run in SERVICE_RUNS.items()
    for mutant in service_run.simulation.mutants
]


@pytest.mark.parametrize("name", SERVICE_RUNS)
def test_seeds_violate_no_invariant(name: str) -> None:
    simulation, seeds, reached = SERVICE_RUNS[name]
    reports = check_seeds(simulation, range(seeds))
    calm = [report for report in reports if report.counters.get("no faults")]
    assert not [report for report in calm if any(map(report.counters.get, FAULT_COUNTERS))]
    check_events(reports, reached)
    check_seeds(simulation, ci_or_full(ci=(), full=range(first_seed(), first_seed() + seeds)))


@pytest.mark.parametrize("name", SERVICE_RUNS)
def test_idle_processes_do_not_spin(name: str) -> None:
    simulation, seeds, _ = SERVICE_RUNS[name]
    check_no_spinning(simulation, range(seeds // 10), 20)


# --- mutants -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "mutant"), MUTANTS, ids=[f"{name}-{mutant}" for name, mutant in MUTANTS]
)
@in_soak
def test_mutant_is_found(name: str, mutant: str) -> None:
    simulation = SERVICE_RUNS[name].simulation
    check_mutant_is_found(simulation, mutant, MUTANT_SEEDS)


@cache
def find_mutant(simulation: SimulationRunner) -> tuple[str, int]:
    """Return a mutant, and a seed that finds it."""
    found = (
        (mutant, simulation.seeds_until_found(mutant, range(20))) for mutant in simulation.mutants
    )
    return next((mutant, tried - 1) for mutant, tried in found if tried is not None)


@pytest.mark.parametrize("name", SERVICE_RUNS)
def test_mutants_are_removed_after_a_run(name: str) -> None:
    simulation = SERVICE_RUNS[name].simulation
    check_mutant_is_removed(simulation, *find_mutant(simulation))


# --- unsupported faults --------------------------------------------------------------------------

UNSUPPORTED_FAULTS = {
    ("locks", "partition"): "the history of lock 0 is not linearizable",
    ("locks", "both_die"): "not finished after",
    ("views", "amnesia"): "at the same time",
    ("backup", "amnesia"): "",
    ("backup", "both_die"): "clients wait for ever",
}


def test_every_unsupported_fault_is_tested() -> None:
    tested = {
        (name, kind)
        for name, service_run in SERVICE_RUNS.items()
        for kind in service_run.simulation.unsupported_faults
    }
    assert tested == set(UNSUPPORTED_FAULTS)


@pytest.mark.parametrize(("name", "unsupported_fault"), UNSUPPORTED_FAULTS)
def test_unsupported_fault_violates_an_invariant(name: str, unsupported_fault: str) -> None:
    problems = [
        SERVICE_RUNS[name].simulation.run_seed(seed, unsupported_fault=unsupported_fault).problem
        for seed in range(5)
    ]
    assert any(problems), f"{unsupported_fault} does no harm"
    assert any(UNSUPPORTED_FAULTS[name, unsupported_fault] in problem for problem in problems), (
        problems
    )


def test_store_without_data_never_replies() -> None:
    lost = 0
    for seed in range(ci_or_full(8, 500)):
        report = BACKUP.run_seed(seed, unsupported_fault="both_die")
        assert report.problem in (
            "",
            "InvariantViolation: no server with the data is left, and clients wait for ever",
        )
        assert bool(report.problem) == bool(report.counters.get("lost"))
        lost += report.counters.get("lost", 0)
    assert lost > ci_or_full(4, 250)


# --- replays -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", SERVICE_RUNS)
def test_equal_seeds_give_equal_traces(name: str) -> None:
    simulation = SERVICE_RUNS[name].simulation
    eventful = ("blocked", "paused")
    seed = next(
        s for s in range(500) if all(simulation.run_seed(s).counters.get(kind) for kind in eventful)
    )
    assert not check_equal_traces(simulation, seed, seed + 1).problem


@pytest.mark.parametrize("name", SERVICE_RUNS)
def test_trace_digest_does_not_depend_on_keeping_lines(name: str) -> None:
    simulation = SERVICE_RUNS[name].simulation
    kept, traced, neither = (
        simulation.run_seed(3, keep=True),
        simulation.run_seed(3, trace=True),
        simulation.run_seed(3),
    )
    assert kept.digest == traced.digest != ""
    assert kept.lines
    assert (traced.lines, neither.lines, neither.digest) == ((), (), "")
    assert kept.counters == traced.counters == neither.counters
    assert kept.events == neither.events


def test_command_replays_a_seed() -> None:
    result = engine("sim", "locks", "--seed", "7")
    assert result.code == 0, result.err
    assert result.out.splitlines()[-2:] == ["no problem", LOCKS.run_seed(7, trace=True).digest]
    mutant, seed = find_mutant(LOCKS)
    result = engine("sim", "locks", "--seed", str(seed), "--with-bug", mutant)
    assert result.code == 1
    assert "Violation" in result.out.splitlines()[-2]


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("sim", "locks", "--seeds", "20"), 0, "20 seeds, 0 with a problem"),
        (("sim", "locks", "--seeds", "5", "--beyond", "partition"), 1, "is not linearizable"),
        (("sim", "views", "--seeds", "5", "--beyond", "amnesia"), 1, "at the same time"),
        (("sim", "pb", "--seed", "1", "--beyond", "both_die"), 1, "wait for ever"),
        (("sim", "views", "--help"), 0, "amnesia"),
        (("sim", "--help"), 0, "NAME"),
        (("sim",), 2, "NAME"),
        (("sim", "nothing"), 2, "no `engine sim nothing`"),
        (("sim", "locks", "--with-bug", "none"), 2, "invalid choice"),
        (("sim", "locks", "--beyond", "amnesia"), 2, "invalid choice"),
    ],
)
def test_command_exit_codes(
    arguments: tuple[str, ...], code: int, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        raise SystemExit(program.run(list(arguments)))
    assert ended.value.code == code
    assert expected in "".join(capsys.readouterr())


def test_command_counts_seeds_until_mutants_are_found(capsys: pytest.CaptureFixture[str]) -> None:
    assert LOCKS.main(["--hunt", "--seeds", "1"]) == 1, "one seed does not find every bug"
    rows = capsys.readouterr().out.splitlines()
    assert [row.split()[0] for row in rows[1:]] == list(LOCKS.mutants)
