"""Verdicts of runs with too little traffic, or with histories that could not be checked."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

from engine.testing.chaos import checker
from engine.testing.chaos.fault_plan import Fault, schedule
from engine.testing.chaos.generator import KeySet
from engine.testing.chaos.invariants import Undecided, Violation
from engine.testing.chaos.runner import ChaosRun, RunConfig
from engine.testing.chaos.workload import SharedState
from engine.verify.history import Operation


@pytest.fixture
def run(tmp_path: Path) -> ChaosRun:
    """Return a run after its faults, whose clients did nothing."""
    chaos_run = ChaosRun(RunConfig(str(tmp_path / "run"), 0, 1, 5, [], 1), print)
    nemesis: Any = SimpleNamespace(injected=Counter(kill=1), missed=Counter(), partitioned=False)
    nemesis.paused_seconds = 0.0
    chaos_run.injected_faults, chaos_run.fault_seconds = [Fault("kill:all", 5, 1)], 5.0
    chaos_run.nemesis, chaos_run.shared = nemesis, SharedState(1, Event(), nemesis)
    return chaos_run


def test_run_without_operations_is_undecided(run: ChaosRun) -> None:
    assert run.verdict == "ok"
    run.shared.guard(run._check_traffic)
    assert run.verdict == "undecided"
    assert "only 0 operations were acknowledged" in str(run.shared.undecided[0])
    assert not run.shared.stop_event.is_set(), "it goes on"


@pytest.mark.parametrize(
    ("kinds", "verdict"), [([], "undecided"), (["quiet"], "undecided"), (["kill"], "ok")]
)
def test_run_needs_a_fault_to_pass(run: ChaosRun, kinds: list[str], verdict: str) -> None:
    run.config = run.config._replace(fault_kind_count=len(kinds))
    run.shared.acknowledged["put"], run.nemesis.injected = 1000, Counter(kinds)
    run.shared.guard(run._check_traffic)
    assert run.verdict == verdict


def test_fault_that_never_had_an_effect_leaves_the_run_undecided(run: ChaosRun) -> None:
    run.shared.acknowledged["put"], run.nemesis.missed = 1000, Counter(["kill", "full-disk"])
    run.shared.guard(run._check_traffic)
    assert [*map(str, run.shared.undecided)] == ["These faults never had an effect: full-disk."]


def test_run_goes_on_until_each_required_fault_took_place(run: ChaosRun, tmp_path: Path) -> None:
    kinds = ("kill:leader", "kill:all", "pause", "full-disk")
    config = RunConfig(str(tmp_path / "late"), 1e-9, 1, 5, schedule(1, kinds, 1), 3, required=kinds)
    late, nemesis = ChaosRun(config, print), run.nemesis
    nemesis.injected = Counter()

    def inject(fault: Fault) -> None:
        (nemesis.missed if fault.name == "full-disk" else nemesis.injected)[fault.name] += 1

    checks = ("_check_crashes", "_compare_replicas", "_await_watchers", "_report_progress")
    vars(late).update(dict.fromkeys(checks, lambda *_: None), nemesis=nemesis, shared=run.shared)
    vars(nemesis)["inject"] = inject
    late._inject_faults()
    assert (nemesis.injected, nemesis.missed) == ({"kill": 2, "pause": 1}, {"full-disk": 3})
    with pytest.raises(Undecided, match="never had an effect: full-disk"):
        late._check_faults()


def test_violation_overrides_undecided(run: ChaosRun) -> None:
    def violate() -> None:
        raise Violation("two lead")

    run.shared.guard(run._check_traffic)
    run.shared.guard(violate)
    assert run.verdict == "failed"
    assert run.shared.stop_event.is_set()


def test_search_that_reaches_limit_is_undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    """The result is undecided even if the history is wrong."""
    put = Operation(1, "put", "r1", ("a", "<1>"), 1, 2, (1, 1))
    violate = Operation(1, "get", "r1", "a", 3, 4, ("<2>", 1, 1))
    key_set = KeySet("r1", "registers")
    key_set.history.append(put)
    checker.check_key_set(key_set, None)
    key_set.history.append(violate)
    with pytest.raises(Violation, match="2 operations on r1 are not linearizable"):
        checker.check_key_set(key_set, None)
    monkeypatch.setattr(checker, "CONFIGURATIONS_MAX", 0)
    with pytest.raises(Undecided, match="2 operations on r1 are undecided"):
        checker.check_key_set(key_set, None)
