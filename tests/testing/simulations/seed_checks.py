"""Checks that the tests of all simulations share."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from unittest.mock import patch

from support import ci_or_full, run

from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import SeedReport, SimulationRunner


def check_seeds(simulation: SimulationRunner, seeds: Iterable[int]) -> list[SeedReport]:
    """Check that no seed violates an invariant, and return the reports."""
    reports = [simulation.run_seed(seed) for seed in seeds]
    failures = [f"seed {report.seed}: {report.problem}" for report in reports if report.problem]
    assert not failures, f"{len(failures)} of {len(reports)}:\n" + "\n".join(failures[:10])
    return reports


def check_events(reports: Sequence[SeedReport], per_thousand: Mapping[str, float]) -> None:
    """Check that each event has at least this rate: an event that never happens is not tested."""
    counters = sum((Counter(report.counters) for report in reports), Counter[str]())
    too_rare = {
        kind: counters[kind]
        for kind, rate in per_thousand.items()
        if counters[kind] < rate * len(reports) / 1000
    }
    assert not too_rare, f"too rare: {too_rare}"


def frequent_events(expected: Mapping[str, int], seeds: int) -> dict[str, float]:
    """Return half of the expected rates, except of events for which `seeds` are too few. The
    fresh seeds of a soak need a wider margin than fixed ones."""
    enough = ci_or_full(ci=2500, full=5000)
    return {kind: n / 2 for kind, n in expected.items() if n >= 200 or n * seeds >= enough}


def check_no_spinning(
    simulation: SimulationRunner,
    seeds: Iterable[int],
    limit: int,
    has_backlog: Callable[[Process], bool] = lambda process: False,
) -> None:
    """Check that no process runs more than `limit` loop iterations in 10 ms without work: a core
    that requests its next step at once would loop for ever."""
    iterations: Counter[tuple[str, int]] = Counter()
    run_iteration = Process._run_iteration

    def count_iterations(self: Process) -> None:
        if self.alive and not (self.paused or self._inbox or has_backlog(self)):
            iterations[self.name, self.cluster.queue.now // (10 * MILLISECOND)] += 1
        run_iteration(self)

    with patch.object(Process, "_run_iteration", count_iterations):
        for seed in seeds:
            iterations.clear()
            simulation.run_seed(seed)
            (name, period), count = iterations.most_common(1)[0]
            assert count <= limit, f"seed {seed}: {name} runs {count} times at {10 * period} ms"


def check_mutant_is_found(simulation: SimulationRunner, mutant: str, seeds: range) -> None:
    """Check that one of the seeds finds a mutant. Fresh seeds would miss a rare one by chance."""
    problem = next(filter(None, (simulation.run_seed(seed, mutant).problem for seed in seeds)), "")
    assert problem, f"{mutant} is not found in {seeds}"
    is_broken = problem.startswith(("TypeError", "AttributeError", "NameError"))
    assert not is_broken, f"the mutant no longer fits the code that it patches: {problem}"


def check_median_search(simulation: SimulationRunner, limit: int) -> None:
    """Check that `limit` seeds find half of the mutants."""
    hidden = list(simulation.mutants)
    for seed in range(limit):
        hidden = [mutant for mutant in hidden if not simulation.run_seed(seed, mutant).problem]
        if 2 * len(hidden) < len(simulation.mutants):
            return
    raise AssertionError(f"{limit} seeds do not find {hidden}")


def check_mutant_is_removed(simulation: SimulationRunner, mutant: str, seed: int) -> None:
    """Check that the code is as before after a run that found a mutant."""
    patches = list(chain(*simulation.mutants.values()))
    before = [one.owner.__dict__[one.name] for one in patches]
    assert simulation.run_seed(seed, mutant).problem
    assert not simulation.run_seed(seed).problem
    assert before == [one.owner.__dict__[one.name] for one in patches]


def check_equal_traces(simulation: SimulationRunner, seed: int, other_seed: int) -> SeedReport:
    """Check that a process with other string hashes replays a seed alike; return the report."""
    report = simulation.run_seed(seed, trace=True)
    command = [sys.executable, "-m", "engine_cmd.main", "sim", simulation.name, "--seed", str(seed)]
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    result = run(command, env={**os.environ, "PYTHONHASHSEED": hash_seed})
    assert result.code == 0, result.out[-2000:] + result.err
    assert result.out.splitlines()[-1] == report.digest
    assert simulation.run_seed(other_seed, trace=True).digest != report.digest
    return report
