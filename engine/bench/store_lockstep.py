"""Rounds of a comparison of two servers in lockstep.

The CPU time of an operation depends on the momentary speed of the machine, and on how many requests
the server handles together. So both servers get the same batch of requests, and the next one
only when both have answered.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from statistics import median
from time import monotonic

from engine.bench.compare import Comparison, MetricPair, compare_pairs
from engine.bench.results import Metric
from engine.bench.schedule import GIVE_UP_ROUNDS, GIVE_UP_SECONDS, LOOKS
from engine.bench.stopwatch import duet_core, rotated
from engine.bench.store_benchmark import StoreCase
from engine.bench.store_cpu import TOO_SHORT, cpu_metric
from engine.bench.store_load import LoadGenerator, warm_up_seconds
from engine.bench.store_sides import FreshStores, Side
from engine.errors import RefusedError
from engine.record import Record
from engine.runtime.system import CAN_PIN, allowed_cores, pin_thread

BATCHES_PER_SECOND = 40
"""Least number of batches for each planned second. The noise depends on their number, so a
measurement takes longer on a busy machine."""
ATTEMPTS = 3
"""Number of measurements in a row with an unknown CPU time, after which a comparison is refused."""


class Cost(Record):
    """Measurement of one server in one round."""

    cpu_us_per_op: float
    batch_ms: float
    """Median time from sending a batch to its last answer, if the servers take turns."""


class Lockstep:
    """Compares side B of `sides` with side A. `figures` are the kinds of metrics that decide, and
    `seconds` is the time of each case in each round. The finished rounds remain available if it is
    interrupted."""

    def __init__(
        self,
        sides: Sequence[Side],
        cases: list[StoreCase],
        seconds: float,
        threshold: float,
        figures: Collection[str],
    ) -> None:
        self.sides, self.cases, self._threshold, self._figures = sides, cases, threshold, figures
        self._seconds, self._is_sequential = seconds, False
        self.finished: list[dict[StoreCase, list[Cost]]] = []
        are_temporary = all(isinstance(side, FreshStores) for side in sides)
        self.is_at_once = "elapsed" not in figures
        """True if both servers work on a batch at the same time, and so delay each other."""
        self.is_pinned = CAN_PIN and are_temporary and self.is_at_once
        """True if all replicas share one core, and so see the same speed of the machine."""

    def run(self, total: int | None, progress: Callable[[str], None]) -> None:
        """Run `total` rounds. With None, add rounds until there is a verdict or a limit is reached.
        Raises EngineError."""
        self._is_sequential, begin = total is None, monotonic()
        while (count := len(self.finished)) != total:
            if total is None and count in LOOKS:
                last = GIVE_UP_ROUNDS if monotonic() - begin > GIVE_UP_SECONDS else LOOKS[-1]
                if count >= last or self.comparison().verdict != "undecided":
                    return
            progress(f"round {count + 1}/{total}" if total else f"round {count + 1}")
            self._play(count)

    def metrics(self, case: StoreCase, side: int) -> list[Metric]:
        cpu, elapsed = zip(*(costs[case][side] for costs in self.finished), strict=True)
        metrics = [cpu_metric([*cpu])]
        if "elapsed" in self._figures:
            metrics.append(Metric("batch_ms", "ms/batch", [*elapsed], "lower"))
        return metrics

    def comparison(self) -> Comparison:
        pairs = [
            MetricPair(case.name, old, new)
            for case in self.cases
            for old, new in zip(self.metrics(case, 0), self.metrics(case, 1), strict=True)
        ]
        changes = compare_pairs(
            pairs, self._threshold, sequential=self._is_sequential, figures=self._figures
        )
        return Comparison(changes, [])

    def _play(self, turn: int) -> None:
        sides, core = rotated(self.sides, turn), duet_core(turn) if self.is_pinned else None
        for side in sides:
            side.start()
        with ExitStack() as stack:
            generators = [stack.enter_context(side.serving(core)) for side in sides]
            costs = {}
            for case in sorted(self.cases, key=lambda case: case.value_bytes):
                for generator in generators:
                    if generator.value_bytes != case.value_bytes:
                        generator.fill(case.value_bytes)
                with nullcontext() if core is None else _running_on(core):
                    costs[case] = rotated(self._measure(generators, case), -turn)
            self.finished.append(costs)

    def _measure(self, generators: list[LoadGenerator], case: StoreCase) -> list[Cost]:
        seed, seconds, failures = random.getrandbits(64), self._seconds, 0
        with ExitStack() as stack:
            batches = [stack.enter_context(closing(g.batches(case.load, seed))) for g in generators]
            self._send(batches, warm_up_seconds(seconds))
            while True:
                clocks = [generator.start_cpu_clock() for generator in generators]
                times = self._send(batches, seconds)
                costs = []
                for generator, clock, elapsed in zip(generators, clocks, times, strict=True):
                    if (cpu := clock()) is None:
                        unknown = generator
                    else:
                        operations = len(elapsed) * case.clients
                        costs.append(Cost(1e6 * cpu / operations, 1000 * median(elapsed)))
                if len(costs) == len(generators):
                    return costs
                if unknown.meter and unknown.meter.problem == TOO_SHORT:
                    seconds *= 2
                elif (failures := failures + 1) == ATTEMPTS:
                    raise unknown_cpu_time(unknown)

    def _send(self, batches: Sequence[Iterator[None]], seconds: float) -> list[list[float]]:
        """Send equally many batches to both servers for `seconds`, and return the seconds of each
        batch, by server. Their order is random, so that neither server has an advantage."""
        times: list[list[float]] = [[], []]
        end = monotonic() + seconds
        while len(times[0]) < BATCHES_PER_SECOND * seconds or monotonic() < end:
            first, second = random.sample((0, 1), 2)
            steps = (first, second) * 2 if self.is_at_once else (first, first, second, second)
            for side in first, second:
                times[side].append(0.0)
            for side in steps:
                begin = monotonic()
                next(batches[side])
                times[side][-1] += monotonic() - begin
        return times


@contextmanager
def _running_on(core: int) -> Iterator[None]:
    """Restrict this thread to the servers' core. Requests from another core make their CPU time
    several times as noisy."""
    allowed = allowed_cores()
    pin_thread(0, {core})
    try:
        yield
    finally:
        pin_thread(0, allowed)


def unknown_cpu_time(generator: LoadGenerator) -> RefusedError:
    assert generator.meter is not None
    return RefusedError(
        f"{generator.target.name} cannot be compared, since its CPU time is unknown: "
        f"{generator.meter.problem}."
    )
