"""Benchmarks over several values of one parameter: fills the values in, and tests whether time and
memory grow faster than linearly."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import hypot
from statistics import median

from engine.bench.compare import NOUNS
from engine.bench.confidence import lower_bound
from engine.bench.results import Case, Metric, Report, format_figure
from engine.record import Record
from engine.web.plots import Plot, Series

EXPONENT = 1.25
"""A cost that grows no faster than `size ** EXPONENT` counts as linear. The margin above 1 allows
for sorting and for cache effects."""
GROWTH_MIN = 1.25
"""Factor by which a figure must grow, from the middle value of the parameter to the last, before it
can be called faster than linear."""
FIGURES = {"seconds": "time", "cpu_seconds": "CPU time", "memory_mb": "memory"}
_NUMBER = re.compile(r"(\d{1,18}(?:\.\d{1,18})?(?:e-?\d{1,2})?)([KMGT]?)", re.IGNORECASE)


class Parameter(Record):
    """A benchmark's parameter. The benchmark is repeated for each of `values`, which replaces
    `{name}` in the command."""

    name: str
    values: tuple[str, ...]

    def fill(self, text: str, value: str) -> str:
        return fill_in(text, {self.name: value})

    def label(self, value: str, rest: str) -> str:
        """Return the name of a row, such as "size=8M, 2 workers"."""
        return f"{self.name}={value}, {rest}" if self.name else rest


NO_PARAMETER = Parameter("", ("",))


def fill_in(text: str, values: Mapping[str, str]) -> str:
    """Replace each `{NAME}` by its value. Other braces stay, and so does the shell's `${NAME}`."""
    return re.sub(r"(?<!\$)\{(\w+)\}", lambda found: values.get(found[1], found[0]), text)


def add_growth(
    report: Report, parameter: Parameter, sizes: Sequence[int], curves: Mapping[str, Sequence[Case]]
) -> Report:
    """Return the report with an answer and plots on how time and memory grow with the parameter.

    Each entry of `curves` has one case for each value of the parameter. If the values are not
    numbers, the input sizes in `sizes` are used as the x axis.
    """
    axis, xs = parameter.name, [_number(value) for value in parameter.values]
    if min(xs) < 0:
        axis, xs = "bytes of input", [float(size) for size in sizes]
    if len(xs) < 2 or len(set(xs)) < len(xs):
        return report
    order = sorted(range(len(xs)), key=xs.__getitem__)
    first, last, xs = parameter.values[order[0]], parameter.values[order[-1]], sorted(xs)
    span = f"From {parameter.name}={first} to {last}"
    if xs[0]:
        span += f" (×{xs[-1] / xs[0]:.3g})"
    findings, entries = [], []
    plots = {key: Plot(f"Growth of {name}", axis, "", []) for key, name in FIGURES.items()}
    for name, cases in curves.items():
        found, factors = [], []
        for key, noun in FIGURES.items():
            metrics = [metric for index in order if (metric := cases[index].metric(key))]
            if key == "seconds" and cases[0].metric("path_seconds"):
                noun = NOUNS["path_seconds"]
                metrics = [one for index in order if (one := cases[index].metric("path_seconds"))]
            factor = metrics[-1].median / (metrics[0].median or 1)
            entry = {"curve": name, "metric": key, "factor": factor, "verdict": "unknown"}
            entries.append(entry)
            if any(metric.too_few for metric in metrics):
                continue
            entry["verdict"] = growth_verdict(xs, metrics, has_fixed_cost=key != "memory_mb")
            noise = factor * hypot(
                *(one.noise / (one.median or 1) for one in (metrics[0], metrics[-1]))
            )
            factors.append(f"{noun} ×{format_figure(factor, noise)}")
            if entry["verdict"] == "superlinear":
                found.append(noun)
            points = [(x, metric.median) for x, metric in zip(xs, metrics, strict=True)]
            plots[key].series.append(Series(name, points))
            plots[key] = plots[key]._replace(y_label=metrics[0].label)
        finding = "None is measurably faster than linear"
        if found:
            finding = f"Faster than linear, apart from a fixed cost: {', '.join(found)}"
        findings.append(f"{span}, {name}: {', '.join(factors)}. {finding}.")
    return report._replace(
        answer=[*findings, *report.answer],
        plots=[*(plot for plot in plots.values() if plot.series), *report.plots],
        details={**(report.details or {}), "growth": entries},
    )


def growth_verdict(xs: Sequence[float], metrics: Sequence[Metric], *, has_fixed_cost: bool) -> str:
    """Classify how a metric grows with `xs`: "superlinear", "linear" (which includes slower
    growth), or "unknown" if the data cannot tell.

    The last figure is compared with an extrapolation from the figure at about half its x. With
    `has_fixed_cost`, a constant such as start-up time is estimated from the first figure and
    subtracted. Memory is tested without that: its peak is often the larger of a constant and a
    linear part, which would then look superlinear.
    """
    halves = [index for index, x in enumerate(xs) if 0 < x <= xs[-1] / 2 and index]
    middle = halves[-1] if halves else min(1, len(xs) - 2)
    # Of two figures, nearly all may be the fixed cost.
    at_most_linear = "unknown" if has_fixed_cost and len(xs) == 2 else "linear"
    if metrics[-1].median < GROWTH_MIN * metrics[middle].median:
        return at_most_linear
    if not xs[middle]:
        return "unknown"
    origin, fixed_costs = 0.0, [0.0] * len(metrics[0].samples)
    if has_fixed_cost and middle:
        origin, fixed_costs = xs[0] ** EXPONENT, metrics[0].samples
    scale = (xs[-1] ** EXPONENT - origin) / (xs[middle] ** EXPONENT - origin)
    rounds = zip(fixed_costs, metrics[middle].samples, metrics[-1].samples, strict=True)
    excess = [last - fixed - scale * abs(half - fixed) for fixed, half, last in rounds]
    if median(excess) <= 0:
        return at_most_linear
    return "superlinear" if len(excess) > 1 and lower_bound(excess) > 0 else "unknown"


def _number(value: str) -> float:
    """Parse a number such as 0.5 or 16M. Return -1 if the text is not a number."""
    if not (found := _NUMBER.fullmatch(value)):
        return -1.0
    return float(found[1]) * (1 << 10 * ("", "K", "M", "G", "T").index(found[2].upper()))
