"""Simulation of a Raft cluster: no seed violates an invariant, and every mutant is found.

Most seeds are derived from the commit, so that each commit tests new ones; some are fixed. Replay a
failed seed with `engine sim raft --seed N`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from functools import cache, partial
from hashlib import blake2b
from pathlib import Path

import pytest
from support import REPORT_LINES, ci_or_full, run
from testing.simulations.known_seeds import RAFT, known_seed_finds

from engine.raft.config import RaftConfig
from engine.replica.process import REPLICATION_DELAY
from engine.testing.simulations.raft import simulated_node
from engine.testing.simulations.raft.faults import FaultSchedule
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulations.raft.simulation import SIMULATION
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND

ROOT = Path(__file__).parents[3]
FIXED_SEEDS = (*ci_or_full(ci=range(15), full=range(50)), 2_952_245_944)
FRESH_SEEDS = ci_or_full(ci=8, full=20_000)
HUNTS = ci_or_full(ci=1, full=9)
CAUGHT_WITHIN = 600
"""Maximum number of seeds to find a mutant."""
MEDIAN_MAX = 50
SEED_STRIDE = 1_000_000
"""Distance between the first seeds of two searches."""
SHORT_SEEDS, SHORT_EVENTFUL_SEED = (32, 21, 41, 27), 4
"""Seeds of short runs with many kinds of faults, which searches for such runs try first."""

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


@cache
def first_seed() -> int:
    """Return a number that depends on the commit, or without git on the sources of Raft."""
    revision = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    source = revision.stdout.encode()
    if revision.returncode:
        files = sorted((ROOT / "engine").glob("raft/*.py"))
        source = b"".join(path.read_bytes() for path in files)
    return 1000 + int.from_bytes(blake2b(source, digest_size=4).digest(), "big")


def test_seeds_violate_no_invariant() -> None:
    counters: Counter[str] = Counter()
    failures = []
    seeds = [*FIXED_SEEDS, *range(first_seed(), first_seed() + FRESH_SEEDS)]
    for seed in seeds:
        report = SIMULATION.run_seed(seed)
        counters.update(report.counters)
        if report.problem:
            failures.append(f"seed {seed}: {report.problem}")
        elif report.counters.get("no faults") and report.counters["leaders elected"] != 1:
            failures.append(
                f"seed {seed}: has no faults, but elects {report.counters['leaders elected']} times"
            )
    assert not failures, f"{len(failures)} of {len(seeds)}:\n" + "\n".join(failures[:10])
    # Accept half of the expected number, and skip rare events: a few seeds are no sample.
    expected_counts = {kind: expected * len(seeds) / 1000 for kind, expected in REACHED.items()}
    too_rare = {
        kind: counters[kind]
        for kind, expected in expected_counts.items()
        if expected >= 5 and counters[kind] < expected / 2
    }
    assert not too_rare, f"too rare: {too_rare}"


@pytest.fixture
def deferred_replication(monkeypatch: pytest.MonkeyPatch) -> None:
    """Defer entries and rounds of reads for followers that are not needed for a quorum, as real
    clusters do."""
    monkeypatch.setattr(
        simulated_node, "RaftConfig", partial(RaftConfig, replication_delay=REPLICATION_DELAY)
    )


@pytest.mark.usefixtures("deferred_replication")
def test_seeds_with_deferred_replication_violate_no_invariant() -> None:
    first = first_seed() + SEED_STRIDE // 2
    reports = {seed: SIMULATION.run_seed(seed) for seed in range(first, first + FRESH_SEEDS // 2)}
    failures = {seed: report.problem for seed, report in reports.items() if report.problem}
    assert not failures


@pytest.mark.parametrize("kind", ["plain", "deferred"])
def test_idle_nodes_do_not_spin(
    kind: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """A core that requests its next step at once without having work would loop for ever."""
    if kind == "deferred":
        request.getfixturevalue("deferred_replication")
    iterations: Counter[tuple[str, int]] = Counter()
    run_iteration = Process._run_iteration

    def count_iterations(self: Process) -> None:
        has_work = self._inbox or (type(self) is SimulatedNode and self.server.has_backlog)
        if not has_work and self.alive and not self.paused:
            iterations[self.name, self.cluster.queue.now // (10 * MILLISECOND)] += 1
        run_iteration(self)

    monkeypatch.setattr(Process, "_run_iteration", count_iterations)
    busy = []
    for seed in range(ci_or_full(3, 20)):
        iterations.clear()
        SIMULATION.run_seed(seed)
        (name, period), count = iterations.most_common(1)[0]
        if count > 20:
            busy.append(f"seed {seed}: {name} runs {count} times in 10 ms at {10 * period} ms")
    assert not busy, f"{len(busy)} seeds:\n" + "\n".join(busy[:10])


# --- mutants -------------------------------------------------------------------------------------

TRIED: dict[str, list[int | None]] = {}
"""Number of seeds tried, in searches with fresh seeds."""
CAUGHT: set[str] = set()


@pytest.mark.parametrize("mutant", SIMULATION.mutants)
def test_mutant_is_found(mutant: str) -> None:
    if known_seed_finds(SIMULATION, mutant, RAFT):
        CAUGHT.add(mutant)
        return
    first = ci_or_full(ci=0, full=first_seed() + SEED_STRIDE)
    starts = range(first, first + HUNTS * SEED_STRIDE, SEED_STRIDE)
    tried = [
        SIMULATION.seeds_until_found(mutant, range(start, start + CAUGHT_WITHIN))
        for start in starts
    ]
    TRIED[mutant] = tried
    assert None not in tried, (
        f"{mutant} is not found in {CAUGHT_WITHIN} seeds from {first}: {tried}"
    )
    CAUGHT.add(mutant)


def test_mutants_are_found_within_few_seeds(request: pytest.FixtureRequest) -> None:
    """Every mutant is found, and half of them within fifty seeds."""
    assert len(SIMULATION.mutants) == 32
    found = sorted(count for tried in TRIED.values() for count in tried if count is not None)
    if found:
        median = found[len(found) // 2]
        request.config.stash.setdefault(REPORT_LINES, []).append(
            f"consensus: {len(CAUGHT)} planted bugs caught, {len(TRIED)} of them by fresh seeds: "
            f"{median} (median), {found[-1]} at most"
        )
        assert median <= MEDIAN_MAX or len(TRIED) < len(SIMULATION.mutants) // 2, (
            "a sixth is no sample"
        )


def test_mutants_are_removed_after_a_run() -> None:
    def patched() -> list[object]:
        return [
            p.owner.__dict__[p.name] for patches in SIMULATION.mutants.values() for p in patches
        ]

    before = patched()
    assert SIMULATION.seeds_until_found("vote_not_persisted", range(20)) is not None
    assert all(now is previous for now, previous in zip(patched(), before, strict=True))


# --- replays -------------------------------------------------------------------------------------


def test_equal_seeds_give_equal_traces() -> None:
    """Compare two processes with different string hashes; the digest is the last line."""
    eventful = ("blocked", "killed", "power lost")
    seeds = range(SHORT_EVENTFUL_SEED, 500)
    seed = next(s for s in seeds if all(map(SIMULATION.run_seed(s).counters.get, eventful)))
    digests = set()
    for hash_seed in ("1", "2"):
        command = [sys.executable, "-m", "engine_cmd.main", "sim", "raft", "--seed", str(seed)]
        result = run(command, env={**os.environ, "PYTHONHASHSEED": hash_seed})
        assert result.code == 0, result.out[-2000:] + result.err
        digests.add(result.out.splitlines()[-1])
    assert digests == {SIMULATION.replay(seed).splitlines()[-1]}
    assert digests != {SIMULATION.replay(seed + 1).splitlines()[-1]}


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
