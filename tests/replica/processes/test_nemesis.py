"""Five real replicas of the command log, with random faults from a seed.

The faults and schedules are those of `engine.testing.chaos.nemesis`. After each fault everything is
healed, and commands and reads must succeed before the next one. At the end all members agree, no
acknowledged command is lost, no read was stale, and the trace checker finds no violation.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
from raft_group import RaftGroup
from raft_partitions import SNAPSHOTS
from support import REPORT_LINES, TIME_FACTOR, ci_or_full, eventually, scaled_timeout

from engine.testing.chaos.fault_plan import Fault, fault_kinds_for, schedule
from engine.testing.chaos.nemesis import Nemesis
from engine.verify.trace_checker import check_traces

pytestmark = pytest.mark.processes

MEMBERS = 5
SECONDS = ci_or_full(6.0, 1800.0)
FAULT_SECONDS_MAX = ci_or_full(0.5, 1.2)
FAULT_KINDS_MIN = 10


@pytest.mark.parametrize("seed", range(ci_or_full(1, 4)))
def test_raft_group_survives_nemesis(
    seed: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    done: list[Fault] = []
    try:
        fault_names = run_nemesis(seed, tmp_path, done)
    except BaseException as error:
        error.add_note(f"seed {seed}; the schedule so far: {[tuple(one) for one in done]}")
        raise
    request.config.stash.setdefault(REPORT_LINES, []).append(fault_names)


def run_nemesis(seed: int, folder: Path, done: list[Fault]) -> str:
    begin = time.monotonic()
    flags: Any = SNAPSHOTS
    more: Any = {"flags": flags, "power": True, "trace": True, "factor": TIME_FACTOR}
    with (
        RaftGroup(
            folder, MEMBERS, seed=seed, spares=1, max_seconds=int(SECONDS) + 600, **more
        ) as group,
        group.observe() as observer,
        group.load(3, pause=ci_or_full(0.01, 0.002), size=200) as load,
        group.reads(load) as reader,
    ):

        def alive() -> None:
            load.await_more(1, seconds=30)
            load.await_more(2, seconds=30)
            seen = reader.responses
            eventually(lambda: reader.responses > seen, description="a read")

        load.await_more(50)
        nemesis = Nemesis(group, alive)
        until = time.monotonic() + SECONDS
        for fault in schedule(seed, fault_kinds_for("raft"), FAULT_SECONDS_MAX):
            if time.monotonic() > until and len(nemesis.injected) >= FAULT_KINDS_MIN:
                break
            done.append(fault)
            nemesis.inject(fault)
        load.await_more(50)
        reader.stop()
        load.stop()
        status = group.check_observed(load, observer, nemesis.members)
    verified = check_traces(
        group.traces[name] for name in group.names if Path(group.traces[name]).exists()
    )
    assert not verified.violations, verified.violations[:5]
    slowest = max(nemesis.recovery_times)
    assert slowest < scaled_timeout(30)
    return (
        f"chaos run of a Raft group: {nemesis.injected.total()} faults of "
        f"{len(nemesis.injected)} kinds, {len(load.acknowledged)} commands acknowledged, "
        f"{len(load.unknown)} unknown, {reader.responses} reads, term {status.term}; back within "
        f"{slowest:.1f} s; {verified.lives} traces checked, in {time.monotonic() - begin:.0f} s"
    )
