"""The store on real processes under faults, and the tool that checks it.

One run has as many kinds of faults as there is time for. Others run a store with a mutant
(`engine.testing.chaos.mutants`): each must fail within seconds, for the expected reason, and the
same faults must not harm an unmodified store.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support import REPORT_LINES, SOAK_FACTOR, WATCHDOG, ci_or_full, eventually, first_seed, in_soak

from engine.errors import EngineError
from engine.testing.chaos import nemesis as nemesis_module
from engine.testing.chaos import runner, workload
from engine.testing.chaos.fault_plan import (
    FAULT_KINDS,
    Fault,
    fault_kinds_for,
    needs_shards,
    read_plan,
    schedule,
)
from engine.testing.chaos.invariants import Violation, WrongData
from engine.testing.chaos.mutants import MUTANTS
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.replica_group import ReplicaGroup
from engine.testing.chaos.runner import ChaosRun, RunConfig
from engine.verify.history import read_history
from engine.verify.linearizable import LINEARIZABLE, check, overall_verdict
from engine.verify.store_model import StoreModel

pytestmark = pytest.mark.processes

SECONDS = ci_or_full(0.0, min(1800.0, 30 * SOAK_FACTOR))
"""Duration of a soak test. In CI the plan is played to its end, however long that takes."""
FAULT_SECONDS_MAX = ci_or_full(0.6, 3.0)
FAULT_KINDS_MIN = ci_or_full(15, 23)

UNSAFE = {
    "no-fsync": (("power-loss:all", 0.2), WrongData),
    # However long election timeouts have grown, the others elect a leader.
    "stale-reads": (("pause:leader", 3.0), WrongData),
    "no-dedupe": (("resets:clients", 0.4), WrongData),
    # A flipped bit may change any key, value or configuration, or end a replica.
    "skip-crc": (("flip-log:minority", 0.1), Violation),
    "reuse-log": (("full-disk-restart:all", 0.1), Violation),
    "chunk-timer": (("slow-links:peers", 0.1), Violation),
    "request-timer": (("slow-links:clients", 0.1), Violation),
    "partial-moves": (("move:quiet", 1.0), WrongData),
    "no-identity": (("missing-group:other", 0.5), WrongData),  # an empty shard is served
}
"""The mutants, each with the fault that reveals it and the class of the expected violation. Which
check notices it first depends on timing."""
EMPTY_REPLICA = "of term 0, applied 0 of 0"
"""Text that appears in the message of a violation if a replica has lost its whole log."""
PATIENCE = 6
"""Factor of all timeouts of a sharded store, whose clients wait for moves."""
REPLICAS = ci_or_full(3, 5)
FAULTS_MAX = 50
"""Maximum number of faults; most runs need one or two, and end with the first violation."""


def attack(
    folder: Path,
    faults: list[tuple[str, float]],
    seed: int,
    unsafe: str = "",
    *,
    replicas: int = REPLICAS,
    factor: float = 1,
) -> ChaosRun:
    """Run a plan, and return the run."""
    plan = [Fault(kind, seconds, seed + at) for at, (kind, seconds) in enumerate(faults)]
    names = {fault.name for fault in plan}
    config = RunConfig(
        str(folder), 0, seed, replicas, plan, len(names), unsafe, factor, needs_shards(names)
    )
    chaos = ChaosRun(config, print)
    chaos.run()
    return chaos


@pytest.fixture
def light_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """Except in a soak, give clients longer pauses: the faults of shards take long."""
    monkeypatch.setattr(workload, "PAUSE_SECONDS", ci_or_full(4, 1) * workload.PAUSE_SECONDS)


@pytest.fixture
def no_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a soak checks how fast a store recovers. Clients keep their timeouts, which cause
    unknown outcomes."""
    for name in ci_or_full(("RECOVERY_SECONDS", "CONVERGENCE_SECONDS", "STOP_SECONDS"), ()):
        monkeypatch.setattr(runner, name, WATCHDOG)
    monkeypatch.setattr(nemesis_module, "DISK_FULL_SECONDS", WATCHDOG)


def until_kinds(faults: Iterable[Fault], kinds_min: int) -> Iterator[Fault]:
    """Yield faults until there were `kinds_min` different kinds."""
    seen: set[str] = set()
    for fault in faults:
        yield fault
        seen.add(fault.name)
        if len(seen) == kinds_min:
            return


@pytest.mark.usefixtures("no_deadlines")
@pytest.mark.parametrize("seed", range(ci_or_full(1, 4)))
def test_store_passes_chaos_run(seed: int, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    faults: Iterable[Fault] = schedule(seed, fault_kinds_for("kv"), FAULT_SECONDS_MAX)
    if not SECONDS:
        faults = until_kinds(faults, FAULT_KINDS_MIN)
    config = RunConfig(str(tmp_path / "run"), SECONDS, seed, 5, faults, FAULT_KINDS_MIN)
    chaos = ChaosRun(config, print)
    passed = chaos.run()
    report = chaos.report()
    assert passed, report["violations"] + report["undecided"]
    assert len(report["accidents"]) >= FAULT_KINDS_MIN, report["accidents"]
    assert report["unsynced_bytes_lost"] or "power-loss" not in report["accidents"]
    assert json.loads(json.dumps(report)) == report
    plan = read_plan(str(tmp_path / "run" / "plan.json"))
    assert list(plan.faults) == chaos.injected_faults
    assert not list((tmp_path / "run" / "replicas").glob(".power-*")), (
        "a power loss journal is left"
    )
    verified = check_history_file(tmp_path / "run")
    assert overall_verdict(verified) == LINEARIZABLE
    assert sum(len(one.operations) for one in verified) == report["judged"]["operations"]
    done = report["operations"]
    request.config.stash.setdefault(REPORT_LINES, []).append(
        f"chaos run of the store: {sum(report['accidents'].values())} faults of "
        f"{len(report['accidents'])} kinds, {sum(done['acknowledged'].values())} operations "
        f"acknowledged, {done['unknown']} unknown, {report['reads_while_cut']} reads in "
        f"partitions, {report['watched']} watch events; recovery within "
        f"{report['recovery_seconds']['max']} s, in {report['seconds']:.0f} s"
    )


def check_history_file(folder: Path) -> list[Any]:
    """Check the history file as `engine verify` does."""
    with open(folder / "history.jsonl", encoding="utf-8") as history:
        return check(read_history(history, "history", StoreModel().problem), StoreModel())


@pytest.mark.usefixtures("light_load", "no_deadlines")
@pytest.mark.parametrize("seed", range(ci_or_full(1, 20)))
def test_sharded_store_survives_moves_and_lost_disks(seed: int, tmp_path: Path) -> None:
    faults = [("move:leader", 0.5), ("lost-disk:minority", 0.2), ("move:quiet", 0.3)]
    chaos = attack(tmp_path / "run", faults, seed, replicas=3, factor=PATIENCE)
    report = chaos.report()
    assert report["verdict"] == "ok", report["violations"] + report["undecided"]
    assert report["accidents"] == {"lost-disk": 1, "move": 2}
    assert overall_verdict(check_history_file(tmp_path / "run")) == LINEARIZABLE


@pytest.mark.usefixtures("light_load", "no_deadlines")
@pytest.mark.parametrize("seed", range(ci_or_full(1, 5)))
def test_sharded_store_survives_wrong_folders_and_a_lost_controller(
    seed: int, tmp_path: Path
) -> None:
    kinds = ci_or_full(
        [
            "swapped-groups:leader",
            "lost-controller:move",
            "missing-group:other",
            "cancelled-move:other",
        ],
        [
            f"{name}:{target}"
            for name, kind in FAULT_KINDS.items()
            for target in kind.targets * kind.sharded
        ],
    )
    faults = [(kind, 0.3) for kind in kinds]
    chaos = attack(tmp_path / "run", faults, seed, replicas=3, factor=PATIENCE)
    report = chaos.report()
    assert report["verdict"] == "ok", report["violations"] + report["undecided"]
    assert sum(report["accidents"].values()) == len(kinds)
    assert read_plan(str(tmp_path / "run" / "plan.json")).sharded


@pytest.mark.usefixtures("no_deadlines")
@pytest.mark.parametrize(
    "sharded", [pytest.param(False, marks=in_soak), True], ids=["plain", "sharded"]
)
def test_full_and_slow_disks_take_effect(sharded: bool, tmp_path: Path) -> None:
    """In CI, `test_store_passes_chaos_run` gives a plain store these faults."""
    kinds = ["full-disk:majority", "slow-sync:all", "full-disk-restart:all"]
    faults = [(kind, 0.1) for kind in kinds + ["move:quiet"] * sharded]
    report = attack(tmp_path / "run", faults, 1, replicas=3, factor=1 + sharded).report()
    assert report["verdict"] == "ok", report["violations"] + report["undecided"]
    disks = report["disks"]
    assert (report["without_effect"], disks["starts_on_full_disk"]) == ({}, 3)
    assert disks["full_replicas"] >= 4
    assert disks["slow_syncs"] >= disks["slow_replicas"] == 3
    assert disks["refused_writes"] >= 2


@pytest.mark.parametrize("sharded", [False, True], ids=["plain", "sharded"])
@in_soak
def test_ten_minutes_of_full_and_slow_disks(sharded: bool, tmp_path: Path) -> None:
    kinds = ["full-disk", "full-disk-logs", "full-disk-restart", "slow-sync", "power-loss"]
    kinds += ["move"] * sharded
    seed = first_seed()
    faults = schedule(seed, kinds, FAULT_SECONDS_MAX)
    config = RunConfig(str(tmp_path / "run"), 600, seed, 5, faults, len(kinds), sharded=sharded)
    chaos = ChaosRun(config, print)
    passed, report = chaos.run(), chaos.report()
    assert passed, report["violations"] + report["undecided"]
    assert all(report["disks"].values()), report["disks"]


@pytest.mark.usefixtures("no_deadlines")
def test_loss_of_entries_at_a_start_on_a_full_disk_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the mutant erases whole logs, the replicas forget each other and elect no leader. Only the
    deadline for recovery reveals that, so this test must not wait for the watchdog."""
    monkeypatch.setattr(runner, "RECOVERY_SECONDS", 30.0)
    faults = [UNSAFE["reuse-log"][0]] * FAULTS_MAX
    chaos = attack(tmp_path / "run", faults, 1, "reuse-log", replicas=3)
    assert chaos.verdict == "failed"
    found = chaos.shared.violations
    has_lost_logs = any(EMPTY_REPLICA in str(one) for one in found)
    assert has_lost_logs or any(isinstance(one, WrongData) for one in found), found


@pytest.mark.usefixtures("no_deadlines")
@pytest.mark.parametrize(
    "sharded", [False, pytest.param(True, marks=in_soak)], ids=["plain", "sharded"]
)
def test_large_data_crosses_slow_links_once(sharded: bool, tmp_path: Path) -> None:
    faults = [("slow-links:clients", 0.2), ("slow-links:peers", 0.2)]
    faults += [("move:quiet", 0.1)] if sharded else []
    report = attack(tmp_path / "run", faults, 1, replicas=3, factor=PATIENCE).report()
    assert report["verdict"] == "ok", report["violations"] + report["undecided"]
    assert report["accidents"]["slow-links"] == 2


@pytest.mark.usefixtures("no_deadlines")
@pytest.mark.parametrize(
    ("switch", "subject"), [("chunk-timer", "a snapshot"), ("request-timer", "a (put|get)")]
)
def test_timer_that_repeats_large_messages_is_found(
    switch: str, subject: str, tmp_path: Path
) -> None:
    faults = [UNSAFE[switch][0]] * FAULTS_MAX
    chaos = attack(tmp_path / "run", faults, 1, switch, replicas=3, factor=PATIENCE)
    assert chaos.verdict == "failed", "nothing was noticed"
    assert re.search(f"bytes were sent for {subject}", chaos.report()["violations"][0])


@pytest.mark.parametrize("target", ["all", "one"])
@in_soak
def test_store_without_identities_fails_with_swapped_folders(target: str, tmp_path: Path) -> None:
    """The old owner of a shard serves it again, beside the new one."""
    faults = [(f"swapped-groups:{target}", 1.0)] * FAULTS_MAX
    chaos = attack(tmp_path / "run", faults, 1, "no-identity", replicas=3)
    assert chaos.verdict == "failed", "nothing was noticed"
    found = chaos.shared.violations
    stuck = any("have not moved as configured" in str(one) for one in found)  # no client met both
    assert stuck or any(isinstance(one, WrongData) for one in found), found


@pytest.mark.parametrize("seed", range(ci_or_full(1, 5)))
@pytest.mark.parametrize("switch", UNSAFE)
@in_soak
def test_mutant_store_fails(switch: str, seed: int, tmp_path: Path) -> None:
    """Each mutant is detected."""
    fault, expected = UNSAFE[switch]
    chaos = attack(tmp_path / "run", [fault] * FAULTS_MAX, seed, switch)
    report = chaos.report()
    assert report["verdict"] == "failed", "nothing was noticed"
    # A power loss may erase whole logs. The run then fails for lack of a leader, not a wrong value.
    has_lost_logs = switch == "no-fsync" and EMPTY_REPLICA in report["violations"][0]
    is_expected = any(isinstance(one, expected) for one in chaos.shared.violations)
    assert is_expected or has_lost_logs, report["violations"]
    assert (tmp_path / "run" / "plan.json").exists()
    is_linearizable = overall_verdict(check_history_file(tmp_path / "run")) == LINEARIZABLE
    if any("not linearizable" in one for one in report["violations"]):
        assert not is_linearizable
    else:  # a text with a lost or repeated token is reported as that, without a search
        assert is_linearizable or any(re.match(r"t\d+: <", one) for one in report["violations"])


@pytest.mark.usefixtures("no_deadlines")
@pytest.mark.parametrize("switch", ["no-fsync", "skip-crc"])
@in_soak
def test_mutant_passes_without_its_fault(switch: str, tmp_path: Path) -> None:
    """Without its fault a mutant is not detected, so the test above detects nothing else."""
    report = attack(tmp_path / "run", [("kill:all", 0.1)], 1, switch).report()
    assert report["verdict"] == "ok", report["violations"]


@pytest.mark.usefixtures("no_deadlines")
def test_unmutated_store_survives_same_faults(tmp_path: Path) -> None:
    """The store without a mutant passes. The tests of sharded stores have their faults."""
    assert UNSAFE.keys() == MUTANTS.keys()
    faults = [fault for fault, _ in UNSAFE.values()]
    assert [kind for kind, _ in faults] == [one.fault for one in MUTANTS.values()]
    faults = [fault for fault in faults if not needs_shards([fault[0].partition(":")[0]])]
    # In CI, `test_store_passes_chaos_run` has a pause and a restart on full disks.
    left_out = ci_or_full(("pause", "full-disk-restart"), ())
    faults = [fault for fault in faults if not fault[0].startswith(left_out)]
    report = attack(tmp_path / "run", faults, 1).report()
    assert report["verdict"] == "ok", report["violations"]


def test_unstartable_replica_is_replaced(tmp_path: Path) -> None:
    """A replica with damaged files refuses to start with a clear error, and is replaced.

    All other replicas must start.
    """

    def alive() -> None:
        eventually(lambda: group.current_leader(nemesis.members), description="a leader")

    with ReplicaGroup(tmp_path, 3, spares=1, power=True) as group:
        assert not group.start_all(group.founders)
        nemesis = Nemesis(group, alive)
        (name,) = nemesis._kill_for_corruption("one")
        (group.data_dir(name) / "member").write_bytes(b"{")
        nemesis.heal()
        assert nemesis.members.count("n3") == 1
        assert name not in nemesis.members
        assert "is damaged, so the member's ID is unknown" in nemesis.notes[0]
        status = group.status(group.current_leader(nemesis.members))
        assert status is not None
        wanted = {group.ids[member] for member in nemesis.members}
        assert {seat.id for seat in status.seats} == wanted
        group.kill("n3")
        (group.data_dir("n3") / "member").write_bytes(b"{")
        with pytest.raises(EngineError, match="is damaged, so the member's ID is unknown"):
            nemesis.heal()
