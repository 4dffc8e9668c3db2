"""Plots of a store's benchmark."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import accumulate, zip_longest
from operator import itemgetter

from engine.bench.store_benchmark import Turns
from engine.bench.store_workload import (
    KINDS,
    TIMELINE_SLOTS,
    Turn,
    all_latencies,
    latencies_of,
    throughput,
)
from engine.web.plots import Plot, Series

Point = tuple[float, float]

ONE_IN = [step * 10**power for power in range(8) for step in (2, 3, 5, 10)]
"""The x values of the plot of the latency distribution. At x, one operation in x is slower, so 100
is the p99."""


def plots(results: Turns) -> list[Plot]:
    """Return the plots of latency and throughput for a store's benchmark, without those that have
    too few operations to show a curve."""
    # Cases without writes come last, so that the others keep their colours in the plot of writes.
    results = dict(sorted(results.items(), key=lambda item: item[0].load.mix.reads == 1))
    every = [
        _latency_plot(results, "p50", 0.5),
        _latency_plot(results, "p99", 0.99),
        *_timelines(results),
        *(_distribution(results, kind) for kind in KINDS),
    ]
    return [plot for plot in every if plot.series]


def _latency_plot(results: Turns, name: str, share: float) -> Plot:
    """Return the plot of a latency percentile against throughput. Each workload is a curve, with a
    point for each number of clients or each request rate."""
    curves: dict[str, list[Point]] = {}
    for case in sorted(results, key=lambda case: (case.clients, case.rate)):
        points = curves.setdefault(case._replace(rate=0).name if case.rate else case.workload, [])
        if (latency := all_latencies(results[case]).reliable_ms(share)) is not None:
            points.append((throughput(results[case]), latency))
    series = [Series(curve, points) for curve, points in curves.items() if points]
    title = f"Latency ({name}) against throughput"
    return Plot(title, "operations a second", f"{name} ms", series, log_y=True)


def _distribution(results: Turns, kind: str) -> Plot:
    series = []
    for case, turns in results.items():
        latencies = latencies_of(turns, kind)
        points: list[Point] = [(n, ms) for n in ONE_IN if (ms := latencies.reliable_ms(1 - 1 / n))]
        if points:
            series.append(Series(case.name, points))
    x_label = "one in so many takes longer (100 is the p99)"
    return Plot(f"Latency distribution of {kind}", x_label, "ms", series, log_y=True, log_x=True)


def _timelines(results: Turns) -> list[Plot]:
    """Return two plots over time, of throughput and of the longest latency. Each case is one curve,
    with its rounds placed end to end."""
    rounds = zip_longest(*results.values())
    starts = [0.0, *accumulate(max(turn.seconds for turn in turns if turn) for turns in rounds)]
    rates, longest = [], []
    marks: tuple[tuple[float, str], ...] = ()
    for case, turns in results.items():
        timed = [*zip(starts, turns, strict=False)]
        rates.append(Series(case.name, _curve(timed, _rates, min)))
        longest.append(Series(case.name, _curve(timed, _longest, max)))
        marks += tuple((at + turn.fault_at, "leader killed") for at, turn in timed if turn.fault_at)
    x_label = "seconds, round after round"
    return [
        Plot("Timeline of throughput", x_label, "operations a second", rates, marks),
        Plot("Timeline of the longest latency", x_label, "ms", longest, marks, log_y=True),
    ]


def _curve(
    timed: list[tuple[float, Turn]],
    values: Callable[[Turn], Iterator[tuple[int, float]]],
    worst: Callable[..., Point],
) -> list[Point]:
    """Join the timelines of several measurements into one curve; `timed` pairs each with its start
    time.

    If there are too many points, each group of neighbours is replaced by its `worst` point, because
    a mean would hide a stall.
    """
    points = [
        (start + (slot + 0.5) * turn.slot_seconds, value)
        for start, turn in timed
        for slot, value in values(turn)
    ]
    step = math.ceil(len(points) / TIMELINE_SLOTS) or 1
    return [worst(points[at : at + step], key=itemgetter(1)) for at in range(0, len(points), step)]


def _rates(turn: Turn) -> Iterator[tuple[int, float]]:
    # After the planned time the clients only wait for their last answers, which is no drop.
    slots = turn.timeline[: max(1, int(turn.planned_seconds / turn.slot_seconds))]
    return enumerate(count / turn.slot_seconds for count, _ in slots)


def _longest(turn: Turn) -> Iterator[tuple[int, float]]:
    return ((slot, latency) for slot, (count, latency) in enumerate(turn.timeline) if count)
