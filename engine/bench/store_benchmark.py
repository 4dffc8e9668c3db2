"""Benchmark of a store: every combination of loads and value sizes, in interleaved rounds."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.bench.store_load import LoadGenerator
from engine.bench.store_search import RateSearch, Trials
from engine.bench.store_workload import MIXES, Load, Turn
from engine.record import Record

if TYPE_CHECKING:
    from engine.testing.kill_tests.temporary_store import TemporaryStore


class StoreCase(Record):
    """One configuration of a store's benchmark, and so one row of its result. `mix` is a key of
    `MIXES`; `clients`, `distribution`, `rate` and `connections` are as in `Load`."""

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
        clients = "1 client" if self.clients == 1 else f"{self.clients:,} clients"
        return f"{self.workload}, {clients}{rate}"


Turns = dict[StoreCase, list[Turn]]


def trials_of(results: Turns, case: StoreCase) -> Trials:
    """Collect the measurements of `case` at every request rate tried so far, by rate. Rate 0 is the
    run without a rate limit."""
    return {one.rate: turns for one, turns in results.items() if one._replace(rate=0) == case}


class StoreRounds:
    """Runs the rounds of a store's benchmark. The finished rounds remain available if it is
    interrupted."""

    def __init__(
        self,
        generator: LoadGenerator,
        measure: Callable[[Load], Turn],
        cases: list[StoreCase],
        progress: Callable[[str], None],
    ) -> None:
        self._generator, self._measure, self._progress = generator, measure, progress
        self.cases = cases
        self.finished: list[dict[StoreCase, Turn]] = []

    def results(self) -> Turns:
        results: Turns = {}
        for turns in self.finished:
            for case, turn in turns.items():
                results.setdefault(case, []).append(turn)
        return results

    def run(self, rounds: int) -> None:
        """Run `rounds` rounds, each of which measures every case once. A passing disturbance then
        affects all cases, and not all rounds of one case."""
        ordered = sorted(self.cases, key=lambda case: case.value_bytes)
        for number in range(1, rounds + 1):
            turns = {case: self._turn(case, f"round {number}/{rounds}") for case in ordered}
            self.finished.append({case: turns[case] for case in self.cases})
            ordered.reverse()

    def search(self, search: RateSearch) -> None:
        """For each configuration of the benchmark in turn, find the highest request rate that stays
        within the p99 limit, by measuring it at the rates that `search` chooses."""
        for case in self.cases:
            while (rate := search.next_rate(trials_of(self.results(), case))) is not None:
                trial = case._replace(rate=rate)
                label = f"round {len(self.finished) % search.rounds + 1}/{search.rounds}"
                self.finished.append({trial: self._turn(trial, label)})

    def _turn(self, case: StoreCase, label: str) -> Turn:
        if (size := case.value_bytes) != self._generator.value_bytes:
            self._progress(f"writing {self._generator.keys:,} keys with values of {size:,} bytes")
            self._generator.fill(size)
        self._progress(f"{label}: {case.name}")
        return self._measure(case.load)


def measure_failover(
    generator: LoadGenerator,
    store: TemporaryStore,
    load: Load,
    seconds: float,
    fault: signal.Signals = signal.SIGKILL,
) -> Turn:
    """Measure a load during which the leader of the store's first Raft group receives the signal
    `fault`. Restart that replica afterwards.

    All requests go through the client library, since its retries are part of the failover time.
    """
    pids, hit = dict(zip(store.replicas(), store.pids(), strict=True)), []

    def signal_leader() -> None:
        hit.append(store.leader())
        os.kill(pids[hit[0]], fault)  # `kill_leader` would hold up the clients until it has ended

    turn = generator.measure(load._replace(connections=0), seconds, signal_leader)
    store.restart(*hit)
    return turn
