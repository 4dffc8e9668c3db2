"""Command line of the simulation runner: stopping early, and JSON output."""

from __future__ import annotations

import json
from typing import Any

import pytest

from engine.testing.simulations.locks import SIMULATION as LOCKS
from engine.testing.simulations.mapreduce.simulation import SIMULATION as MAPREDUCE
from engine.testing.simulations.primary_backup.simulation import SIMULATION as BACKUP
from engine.testing.simulations.views import SIMULATION as VIEWS
from engine.testing.simulator.runner import SimulationRunner

SIMULATIONS = {"mapreduce": MAPREDUCE, "locks": LOCKS, "views": VIEWS, "backup": BACKUP}
Capture = pytest.CaptureFixture[str]


def objects(capsys: Capture) -> list[dict[str, Any]]:
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


@pytest.fixture(params=SIMULATIONS)
def simulation(request: pytest.FixtureRequest) -> SimulationRunner:
    return SIMULATIONS[request.param]


def test_steps_option_stops_the_replay_early(simulation: SimulationRunner, capsys: Capture) -> None:
    report = simulation.run_seed(4, keep=True)
    assert simulation.main(["--seed", "4", "--steps", "40"]) == 0
    *lines, last, digest = capsys.readouterr().out.splitlines()
    assert last == "stopped after 40 events"
    assert tuple(lines) == report.lines[: len(lines)]
    assert 0 < len(lines) < len(report.lines)
    assert digest == simulation.run_seed(4, trace=True, steps=40).digest != report.digest
    assert simulation.main(["--seed", "4", "--steps", str(report.events + 1)]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == ["no problem", report.digest]


def test_replay_prints_json(simulation: SimulationRunner, capsys: Capture) -> None:
    report = simulation.run_seed(4, keep=True)
    assert simulation.main(["--seed", "4", "--json"]) == 0
    assert objects(capsys) == [
        {
            "seed": 4,
            "problem": "",
            "events": report.events,
            "seen": report.counters,
            "digest": report.digest,
            "table": list(report.lines),
        }
    ]


def test_problem_is_reported_before_the_step_limit() -> None:
    mutant = next(iter(LOCKS.mutants))
    seed, report = next(
        (seed, report)
        for seed in range(300)
        for report in [LOCKS.run_seed(seed, mutant)]
        if report.problem
    )
    with_late_limit = LOCKS.run_seed(seed, mutant, steps=report.events + 1)
    assert (with_late_limit.problem, with_late_limit.stopped) == (report.problem, False)
    with_early_limit = LOCKS.run_seed(seed, mutant, steps=1)
    assert (with_early_limit.problem, with_early_limit.stopped) == ("", True)
    assert with_early_limit.events <= 2  # both ends of a connection are notified


def test_seeds_option_prints_json_lines(capsys: Capture) -> None:
    assert LOCKS.main(["--seed", "5", "--seeds", "3", "--json"]) == 0
    rows = objects(capsys)
    assert [row["seed"] for row in rows] == [5, 6, 7]
    assert [row["digest"] for row in rows] == [
        LOCKS.run_seed(seed, trace=True).digest for seed in (5, 6, 7)
    ]
    assert not any("table" in row for row in rows)
    arguments = ["--seed", "0", "--seeds", "5", "--beyond", "partition", "--json"]
    assert LOCKS.main(arguments) == 1
    assert any(row["problem"] for row in objects(capsys))


def test_hunt_prints_json_and_uses_disjoint_seed_ranges(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    ranges: list[range] = []

    def seeds_until_found(mutant: str, seeds: range) -> int | None:
        ranges.append(seeds)
        return 1 if seeds.start < 130 else None

    monkeypatch.setattr(LOCKS, "seeds_until_found", seeds_until_found)
    assert LOCKS.main(["--hunt", "--seed", "100", "--seeds", "10", "--json"]) == 1
    assert objects(capsys) == [
        {"bug": mutant, "median": 11, "worst": 11} for mutant in LOCKS.mutants
    ]
    assert ranges[:9] == [range(100 + 10 * n, 110 + 10 * n) for n in range(9)]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--steps", "5", "--seeds", "2"], "--steps only applies to the replay of one seed"),
        (["--steps", "5", "--hunt"], "--steps only applies to the replay of one seed"),
        (["--steps", "-1"], "--steps must be 0 or more"),
        (["--seeds", "0"], "--seeds must be 1 or more"),
    ],
)
def test_contradictory_options_are_rejected(
    arguments: list[str], expected: str, capsys: Capture
) -> None:
    with pytest.raises(SystemExit) as exit_:
        LOCKS.main(arguments)
    assert exit_.value.code == 2
    assert expected in capsys.readouterr().err
