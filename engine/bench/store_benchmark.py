"""Benchmark of a store: every combination of loads and value sizes, in interleaved rounds."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.bench.store_load import LoadGenerator
from engine.bench.store_workload import MIXES, Load, Turn
from engine.record import Record

if TYPE_CHECKING:
    from engine.testing.kill_tests.temporary_store import TemporaryStore


class StoreCase(Record):
    """One row of the result; `mix` is a key of `MIXES`, and the rest is as in `Load`."""

    mix: str
    distribution: str
    value_bytes: int
    clients: int
    rate: int
    connections: int

    @property
    def load(self) -> Load:
        return Load(MIXES[self.mix], self.clients, self.distribution, self.rate, self.connections)

    @property
    def workload(self) -> str:
        return f"{self.mix} {self.distribution} {self.value_bytes:,} B"

    @property
    def name(self) -> str:
        rate = f", {self.rate:,}/s" if self.rate else ""
        return f"{self.workload}, {self.clients:,} client{'s' * (self.clients != 1)}{rate}"


Measure = Callable[[Load], Turn]


def run_rounds(
    generator: LoadGenerator,
    measure: Measure,
    cases: list[StoreCase],
    rounds: int,
    progress: Callable[[str], None],
) -> dict[StoreCase, list[Turn]]:
    """Measure each case once in every round, so that a disturbance does not hit one case alone."""
    turns: dict[StoreCase, list[Turn]] = {case: [] for case in cases}
    ordered, value_bytes = sorted(cases, key=lambda case: case.value_bytes), None
    for number in range(rounds):
        for case in ordered[:: -1 if number % 2 else 1]:
            if case.value_bytes != value_bytes:
                value_bytes = case.value_bytes
                progress(f"writing {generator.keys:,} keys with values of {value_bytes:,} bytes")
                generator.fill(value_bytes)
            progress(f"round {number + 1}/{rounds}: {case.name}")
            turns[case].append(measure(case.load))
    return turns


def measure_failover(
    generator: LoadGenerator,
    store: TemporaryStore,
    load: Load,
    seconds: float,
    fault: signal.Signals = signal.SIGKILL,
) -> Turn:
    """Send a signal to the leader of the first group under load, and restart it afterwards. All
    requests go through the client library, since its retries are a part of the failover."""
    pids, hit = dict(zip(store.replicas(), store.pids(), strict=True)), []

    def signal_leader() -> None:
        hit.append(store.leader())
        os.kill(pids[hit[0]], fault)  # `kill_leader` would hold up the clients until it has ended

    turn = generator.measure(load._replace(connections=0), seconds, signal_leader)
    store.restart(*hit)
    return turn
