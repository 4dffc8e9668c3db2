"""Five real replicas of the command log, with random faults from a seed.

The faults and schedules are those of `engine.testing.chaos.nemesis`. After each fault everything is
healed, and commands and reads must succeed before the next one. At the end all members agree, no
acknowledged command is lost, no read was stale, and the trace checker finds no violation.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from raft_group import RaftGroup
from raft_partitions import SNAPSHOTS, await_catch_up, checked_traces, under_load
from support import REPORT_LINES, check_speed, ci_or_full, first_seed

from engine.testing.chaos.fault_plan import Fault, fault_kinds_for, schedule
from engine.testing.chaos.nemesis import Nemesis

pytestmark = pytest.mark.processes

MEMBERS = 5
SECONDS = ci_or_full(6.0, 120.0)
FAULT_SECONDS_MAX = ci_or_full(0.5, 1.2)
FAULT_KINDS_MIN = 10


@pytest.mark.parametrize("seed", range(ci_or_full(1, 4)))
def test_raft_group_survives_nemesis(
    seed: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    seed += ci_or_full(0, first_seed())
    done: list[Fault] = []
    try:
        fault_names = run_nemesis(seed, tmp_path, done)
    except BaseException as error:
        error.add_note(f"seed {seed}; the schedule so far: {[tuple(one) for one in done]}")
        raise
    request.config.stash.setdefault(REPORT_LINES, []).append(fault_names)


def run_nemesis(seed: int, folder: Path, done: list[Fault]) -> str:
    begin = time.monotonic()
    group = RaftGroup(folder, MEMBERS, seed=seed, spares=1, flags=SNAPSHOTS, power=True, trace=True)
    pauses = {"pause": ci_or_full(0.01, 0.002), "idle_pause": 0.0}
    with (
        checked_traces(group),
        group,
        under_load(group, 3, observed=True, size=200, **pauses) as load,
    ):

        def alive() -> None:
            load.await_more(3)
            load.await_read()

        load.await_more(40)
        nemesis = Nemesis(group, alive)
        until = time.monotonic() + SECONDS
        for fault in schedule(seed, fault_kinds_for("raft"), FAULT_SECONDS_MAX):
            if time.monotonic() > until and len(nemesis.injected) >= FAULT_KINDS_MIN:
                break
            done.append(fault)
            nemesis.inject(fault)
        load.await_more(50)
        for name in nemesis.members:
            await_catch_up(group, name, load)
    slowest = max(nemesis.recovery_times)
    check_speed(slowest, 30, "the slowest recovery")
    return (
        f"chaos run of a Raft group: {nemesis.injected.total()} faults of "
        f"{len(nemesis.injected)} kinds, {len(load.acknowledged)} commands acknowledged, "
        f"{len(load.unknown)} unknown, {load.reads} reads; back within "
        f"{slowest:.1f} s; in {time.monotonic() - begin:.0f} s"
    )
