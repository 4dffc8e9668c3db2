"""Sentences with which a comparison begins: which version is faster, how many times, and how sure
that is."""

from __future__ import annotations

import math

from engine.bench.compare import Change, figure_of
from engine.bench.results import SINGLE_SAMPLE_NOISE, format_figure

RATES = ("mb_per_second", "ops_per_second")
"""Keys of the metrics of speed that are higher for the faster version."""


def cost_ratios(change: Change) -> list[float]:
    """Return the time of the new version divided by that of the old one, followed by the lower and
    the upper bound of that ratio if they are known."""
    ratio, *bounds = (max(0.0, 1 + one) for one in (change.change or 0.0, *(change.bounds or ())))
    return _inverted([ratio, *bounds]) if change.metric in RATES else [ratio, *bounds]


def _inverted(ratios: list[float]) -> list[float]:
    ratio, *bounds = (1 / one if one else math.inf for one in ratios)
    return [ratio, *reversed(bounds)]


def ratio_sentence(change: Change, old_name: str, new_name: str) -> str:
    """Return the sentence that compares two versions by one metric of time, rate or CPU time. It
    names a winner only if the confidence interval does."""
    ratios, slow, fast = cost_ratios(change), new_name, old_name
    if ratios[0] < 1:
        ratios, slow, fast = _inverted(ratios), old_name, new_name
    ratio, *bounds = ratios
    if ratio == math.inf:
        return f"{new_name} and {old_name} have no ratio, since one of their figures is 0."
    noise = ratio - bounds[0] if bounds else SINGLE_SAMPLE_NOISE * ratio
    times, *limits = (format_figure(one, noise) for one in ratios if one < math.inf)
    span = " to ".join(limits) if limits[1:] else f"at least {''.join(limits)}"
    is_cpu = figure_of(change.metric) == "cpu"

    def claim(factor: str) -> str:
        if is_cpu:
            return f"{slow} needs {factor} times the CPU time of {fast}"
        return f"{fast} is {factor} times as fast as {slow}"

    if not bounds:
        return f"In a single round, whose noise is unknown, {claim(times)}."
    if bounds[0] > 1:
        return f"{claim(times)} ({span}, with 95% confidence)."
    tie = "needs measurably less CPU time" if is_cpu else "is measurably faster"
    return f"Neither {tie}: {claim(span)}, with 95% confidence."
