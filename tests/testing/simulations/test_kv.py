"""Simulation of the key/value store: no seed violates an invariant, and every mutant is found.

Most seeds are derived from the commit, so that each commit tests new ones; some are fixed. Replay a
failed seed with `engine sim kv --seed N`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from functools import cache
from hashlib import blake2b
from pathlib import Path

import pytest
from support import REPORT_LINES, ci_or_full, run
from testing.simulations.known_seeds import KV, known_seed_finds

from engine.testing.simulations.kv.invariants import StoreInvariantChecker
from engine.testing.simulations.kv.model import ABSENT, KeyModel
from engine.testing.simulations.kv.simulation import SIMULATION, KvCluster
from engine.testing.simulator.cluster import Process
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import Operation

ROOT = Path(__file__).parents[3]
FIXED_SEEDS = (*range(5), 7, 50340)
"""Fixed seeds; one of them has no faults."""
FRESH_SEEDS = ci_or_full(ci=8, full=10_000)
HUNTS = ci_or_full(ci=1, full=9)
CAUGHT_WITHIN = 800
"""Maximum number of seeds to find a mutant."""
MEDIAN_MAX = 20
SEED_STRIDE = 1_000_000
"""Distance between the first seeds of two searches."""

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


@cache
def first_seed() -> int:
    """Return a number that depends on the commit, or without git on the store's sources."""
    revision = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    source = revision.stdout.encode()
    if revision.returncode:
        source = b"".join(path.read_bytes() for path in sorted((ROOT / "engine").glob("kv/*.py")))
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
        no_faults = report.counters.get("no faults") and not report.problem
        if no_faults and (
            report.counters["leaders elected"] != 1 or report.counters.get("unknown with leader")
        ):
            failures.append(f"seed {seed}: has no faults, but {report.counters}")
    assert not failures, f"{len(failures)} of {len(seeds)}:\n" + "\n".join(failures[:10])
    # Accept half of the expected number, and skip rare events: a few seeds are no sample.
    expected_counts = {kind: expected * len(seeds) / 1000 for kind, expected in REACHED.items()}
    too_rare = {
        kind: counters[kind]
        for kind, expected in expected_counts.items()
        if expected >= 5 and counters[kind] < expected / 2
    }
    assert not too_rare, f"too rare: {too_rare}"


def test_idle_processes_do_not_spin(monkeypatch: pytest.MonkeyPatch) -> None:
    """A core that requests its next step at once without having work would loop for ever."""
    iterations: Counter[tuple[str, int]] = Counter()
    run_iteration = Process._run_iteration

    def count_iterations(self: Process) -> None:
        if not self._inbox and self.alive and not self.paused:
            iterations[self.name, self.cluster.queue.now // (10 * MILLISECOND)] += 1
        run_iteration(self)

    monkeypatch.setattr(Process, "_run_iteration", count_iterations)
    busy = []
    for seed in range(ci_or_full(5, 10)):
        iterations.clear()
        SIMULATION.run_seed(seed)
        (name, period), count = iterations.most_common(1)[0]
        if count > 40:
            busy.append(f"seed {seed}: {name} runs {count} times in 10 ms at {10 * period} ms")
    assert not busy, f"{len(busy)} seeds:\n" + "\n".join(busy)


# --- mutants -------------------------------------------------------------------------------------

TRIED: dict[str, list[int | None]] = {}
"""Number of seeds tried, in searches with fresh seeds."""
CAUGHT: set[str] = set()


@pytest.mark.parametrize("mutant", SIMULATION.mutants)
def test_mutant_is_found(mutant: str) -> None:
    if known_seed_finds(SIMULATION, mutant, KV):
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
    """Every mutant is found, and half of them within twenty seeds."""
    assert len(SIMULATION.mutants) == 31
    found = sorted(count for tried in TRIED.values() for count in tried if count is not None)
    if found:
        median = found[len(found) // 2]
        request.config.stash.setdefault(REPORT_LINES, []).append(
            f"store: {len(CAUGHT)} planted bugs caught, {len(TRIED)} of them by fresh seeds: "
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
    assert SIMULATION.seeds_until_found("response_before_commit", range(20)) is not None
    assert all(now is previous for now, previous in zip(patched(), before, strict=True))


# --- replays -------------------------------------------------------------------------------------


def test_equal_seeds_give_equal_traces() -> None:
    """Compare two processes with different string hashes; the digest is the last line."""
    eventful = ("blocked", "killed", "loaded", "lease expired")
    seed = next(
        s
        for s in range(6, 500)
        if all(SIMULATION.run_seed(s).counters.get(kind) for kind in eventful)
    )
    digests = set()
    for hash_seed in ("1", "2"):
        command = [sys.executable, "-m", "engine_cmd.main", "sim", "kv", "--seed", str(seed)]
        result = run(command, env={**os.environ, "PYTHONHASHSEED": hash_seed})
        assert result.code == 0, result.out[-2000:] + result.err
        digests.add(result.out.splitlines()[-1])
    assert digests == {SIMULATION.replay(seed).splitlines()[-1]}
    assert digests != {SIMULATION.replay(seed + 1).splitlines()[-1]}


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
