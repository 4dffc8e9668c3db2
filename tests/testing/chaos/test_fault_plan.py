"""Fault schedules, targets, and plan files."""

from __future__ import annotations

import json
from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from engine.errors import NotFoundError, UsageError
from engine.testing.chaos.fault_plan import (
    FAULT_KINDS,
    NO_FAULT,
    SECONDS_MIN,
    Fault,
    check_kind,
    fault_kinds_for,
    needs_shards,
    plan_to_json,
    read_plan,
    schedule,
)
from engine.testing.chaos.nemesis import ACTIONS

LONGEST = 0.8
SHARD_FAULTS = ("move", "cancelled-move", "missing-group", "swapped-groups", "lost-controller")


def generate(seed: int, count: int, kinds: list[str]) -> list[Fault]:
    return list(islice(schedule(seed, kinds, LONGEST), count))


def test_equal_seeds_give_equal_schedules() -> None:
    kinds = fault_kinds_for("kv")
    assert generate(7, 200, kinds) == generate(7, 200, kinds)
    assert generate(7, 200, kinds) != generate(8, 200, kinds)


def test_schedule_covers_all_kinds_and_targets() -> None:
    kinds = fault_kinds_for("kv")
    faults = generate(1, 6000, kinds)
    for fault in faults:
        assert check_kind(fault.kind, target_required=True) == fault.kind
        assert SECONDS_MIN <= fault.seconds <= LONGEST
    expected = {f"{name}:{target}" for name in kinds for target in FAULT_KINDS[name].targets}
    expected |= {name for name in kinds if not FAULT_KINDS[name].targets} | {NO_FAULT}
    assert {fault.kind for fault in faults} == expected
    quiet = sum(fault.name == NO_FAULT for fault in faults) / len(faults)
    assert 0.22 < quiet < 0.28
    early = {fault.name for fault in faults[: 2 * len(kinds)]}
    assert early >= set(kinds), "each comes once before one comes for the third time"
    counts = Counter(fault.name for fault in faults if fault.name != NO_FAULT)
    assert max(counts.values()) - min(counts.values()) <= 1


def test_schedule_uses_only_given_kinds() -> None:
    faults = generate(1, 100, ["pause:leader", "kill"])
    assert {a.name for a in faults} == {"pause", "kill", NO_FAULT}
    assert {a.kind for a in faults if a.name == "pause"} == {"pause:leader"}
    assert len({a.kind for a in faults if a.name == "kill"}) == len(FAULT_KINDS["kill"].targets)


def test_every_fault_kind_has_an_action() -> None:
    assert ACTIONS.keys() == FAULT_KINDS.keys()
    assert set(fault_kinds_for("kv", sharded=True)) == FAULT_KINDS.keys() - {NO_FAULT}
    assert set(fault_kinds_for("kv")) == FAULT_KINDS.keys() - {NO_FAULT, *SHARD_FAULTS}
    store_only = {"snapshot", "lost-disk", "slow-links"}
    assert set(fault_kinds_for("raft")) == set(fault_kinds_for("kv")) - store_only


def test_only_faults_of_shards_need_a_sharded_store() -> None:
    assert not needs_shards(fault_kinds_for("kv"))
    assert all(needs_shards(["kill", name]) for name in SHARD_FAULTS)


@pytest.mark.parametrize("text", ["", "earthquake", "kill:nobody", "split:leader", "pause:clients"])
def test_unknown_fault_kind_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        check_kind(text, target_required=False)


def test_fault_in_plan_needs_target() -> None:
    assert check_kind("kill", target_required=False) == "kill"
    with pytest.raises(UsageError, match="needs a target: leader"):
        check_kind("kill", target_required=True)


# --- plans ---------------------------------------------------------------------------------------


def test_plan_round_trips(tmp_path: Path) -> None:
    faults = generate(3, 40, fault_kinds_for("kv"))
    (tmp_path / "plan.json").write_text(plan_to_json(3, 5, faults))
    plan = read_plan(str(tmp_path / "plan.json"))
    assert (plan.seed, plan.replicas, list(plan.faults)) == (3, 5, faults)


ROW: dict[str, Any] = {"kind": "quiet", "seconds": 1, "seed": 2}
PLAN: dict[str, Any] = {"version": 1, "seed": 1, "replicas": 5, "accidents": [ROW]}


@pytest.mark.parametrize(
    ("plan", "message"),
    [
        ([], "not a plan of version 1"),
        ({**PLAN, "version": 2}, "not a plan of version 1"),
        ({**PLAN, "seed": "x"}, "it needs seed"),
        ({**PLAN, "accidents": []}, "it needs seed, replicas and accidents"),
        ({**PLAN, "accidents": [{**ROW, "who": 1}]}, "fault 1: it needs exactly kind"),
        ({**PLAN, "accidents": [ROW, {**ROW, "seconds": -1}]}, "fault 2: seconds must be 0 to 600"),
        ({**PLAN, "accidents": [{**ROW, "seed": True}]}, "seed must be a number"),
        ({**PLAN, "accidents": [{**ROW, "kind": "kill"}]}, "fault 1: 'kill' is invalid"),
    ],
)
def test_invalid_plans_are_rejected(plan: Any, message: str, tmp_path: Path) -> None:
    path = tmp_path / "plan.json"
    path.write_text(json.dumps(plan))
    with pytest.raises(UsageError, match=message):
        read_plan(str(path))


def test_unreadable_plans_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(NotFoundError, match="There is no plan"):
        read_plan(str(tmp_path / "none"))
    with pytest.raises(UsageError, match="cannot be read"):
        read_plan(str(tmp_path))
    (tmp_path / "half").write_text('{"version": 1')
    with pytest.raises(UsageError, match="is not a plan"):
        read_plan(str(tmp_path / "half"))
