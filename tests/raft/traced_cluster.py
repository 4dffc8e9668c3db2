"""Simulated groups whose members write event traces.

A killed member loses the part of its trace that was not yet written, as a process does. The clock
of the traces is the simulated time, made unique. With a planted bug the simulation's own checker is
silent, and a failed assertion ends the member's process: only the traces can reveal the bug.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from engine.replica.event_trace import Trace, attach_trace
from engine.sansio import Nanos
from engine.testing.simulations.raft import simulation
from engine.testing.simulations.raft.invariants import InvariantChecker
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulator.event_queue import MILLISECOND, Crashed
from engine.testing.simulator.mutation import Patch, apply_patches
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.trace_checker import TraceReport, check_traces

QUIET_PERIOD = 1000 * MILLISECOND
"""Time at which faults end: earlier than in the simulation, for more faults in less time."""
CHECKER_ERRORS = (AssertionError, LookupError, TypeError, StopIteration)
"""Exceptions of the simulation's checker: violations, or records that no longer fit."""


def _silenced(name: str) -> Callable[..., None]:
    original = getattr(InvariantChecker, name)

    def checked(self: InvariantChecker, *arguments: Any) -> None:
        try:
            original(self, *arguments)
        except CHECKER_ERRORS:
            self.cluster.counters["check skipped"] += 1

    return checked


class SilentChecker(InvariantChecker):
    """Invariant checker that ignores all violations."""


for _name in (
    "on_write",
    "on_synced",
    "on_recovered",
    "on_sent",
    "check_node",
    "on_applied",
    "on_snapshot_loaded",
):
    setattr(SilentChecker, _name, _silenced(_name))


class TracedCluster(simulation.RaftCluster):
    """Simulation that writes a trace for each member to `folder`.

    With `traces_only` nothing but the traces reports violations.
    """

    def __init__(self, folder: Path, seed: int, *, alone: bool = False) -> None:
        self.folder, self.traces_only = folder, alone
        self.traces: dict[str, Trace] = {}
        self._last: Nanos = 0
        super().__init__(seed, keep=False, trace=False, checked=not alone, unsupported_fault="")
        if alone:
            self.checker = SilentChecker(self)

    def clock(self) -> Nanos:
        self._last = max(self._last + 1, self.queue.now)
        return self._last

    def start_node(self, name: str) -> None:
        before = self.processes.get(name)
        super().start_node(name)
        node = self.node(name)
        if node is not None and node is not before:
            self._attach_trace(node)

    def _attach_trace(self, node: SimulatedNode) -> None:
        trace = Trace(str(self.folder / f"{node.member_id}.jsonl"), self.clock)
        self.traces[node.name] = trace
        attach_trace(node.server, trace)
        if applied_index := node.server.applied_index:  # from the snapshot that was restored before
            trace.note("load", last=applied_index, term=node.server.core.log.term(applied_index))
        run_once = node.server.run_once

        def run_or_crash() -> Nanos | None:
            try:
                return run_once()
            except AssertionError as error:
                if not self.traces_only:
                    raise
                raise Crashed(str(error)) from None

        node.server.run_once = run_or_crash  # type: ignore[method-assign]

    def stop_node(self, process: Any, *, power: bool, downtime: Nanos | None = None) -> None:
        if process.alive:
            self.traces[process.name].drop()
        super().stop_node(process, power=power, downtime=downtime)

    def on_read_ready(self, node: SimulatedNode, context: int) -> None:
        try:
            super().on_read_ready(node, context)
        except InvariantViolation:
            if not self.traces_only:
                raise


def run(folder: Path, seed: int, bug: Sequence[Patch] = ()) -> tuple[TracedCluster, TraceReport]:
    """Run one seed, and return the cluster with the report on its traces."""
    folder.mkdir(parents=True, exist_ok=True)
    with patch.object(simulation, "FAULT_PERIOD", QUIET_PERIOD), apply_patches(tuple(bug)):
        cluster = TracedCluster(folder, seed, alone=bool(bug))
        try:
            cluster.run()
        except Exception as error:
            # A bug may end the run early; the traces up to then are checked.
            if not bug:
                raise AssertionError(f"seed {seed}: {error}") from error
        finally:
            for trace in cluster.traces.values():
                trace.drop()
    return cluster, check_traces(files(folder))


def files(folder: Path) -> list[str]:
    return sorted(str(path) for path in folder.glob("*.jsonl"))


def rows(path: str) -> list[dict[str, Any]]:
    """Return the complete lines of a trace."""
    parsed = []
    for line in Path(path).read_bytes().splitlines():
        try:
            parsed.append(json.loads(line))
        except ValueError:
            continue
    return parsed
