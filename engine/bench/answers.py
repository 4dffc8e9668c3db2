"""Sentences with which a comparison begins: which version is faster, how many times, and how sure
that is."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from engine.bench.compare import NOUNS, Change, Comparison, figure_of
from engine.bench.results import SINGLE_SAMPLE_NOISE, Bars, format_figure

SPEEDS = ("seconds", "mb_per_second", "ops_per_second")


def _cost_ratios(change: Change) -> list[float]:
    """Return the time of the new version divided by that of the old one, followed by the lower and
    the upper bound of that ratio if they are known."""
    ratio, *bounds = (max(0.0, 1 + one) for one in (change.change or 0.0, *(change.bounds or ())))
    return _inverted([ratio, *bounds]) if change.is_rate else [ratio, *bounds]


def _inverted(ratios: list[float]) -> list[float]:
    ratio, *bounds = (1 / one if one else math.inf for one in ratios)
    return [ratio, *reversed(bounds)]


def ratio_sentence(change: Change, old_name: str, new_name: str) -> str:
    """Return the sentence that compares two versions by one metric of time, rate or CPU time. It
    names a winner only if the confidence interval does."""
    ratios, slow, fast = _cost_ratios(change), new_name, old_name
    if ratios[0] < 1:
        ratios, slow, fast = _inverted(ratios), old_name, new_name
    ratio, *bounds = ratios
    if ratio == math.inf:
        return f"{new_name} and {old_name} have no ratio, since one of their figures is 0."
    noise = ratio - bounds[0] if bounds else SINGLE_SAMPLE_NOISE * ratio
    times, *limits = (format_figure(one, noise) for one in ratios if one < math.inf)
    span = (
        " to ".join(limits)
        if limits[1:] and not change.is_vague
        else f"at least {''.join(limits[:1])}"
    )
    is_cpu = figure_of(change.metric) == "cpu"

    def claim(factor: str) -> str:
        if is_cpu:
            return f"{slow} needs {factor} times the CPU time of {fast}"
        return f"{fast} is {factor} times as fast as {slow}"

    if not bounds:
        return f"In a single round, whose noise is unknown, {claim(times)}."
    if change.is_vague and not change.is_significant:
        return f"The rounds vary too much to tell whether {claim(times)}."
    if bounds[0] > 1:
        return f"{claim(times)}; with 95% confidence, {span} times."
    tie = "needs measurably less CPU time" if is_cpu else "is measurably faster"
    return f"Neither {tie}: with 95% confidence, {claim(span)}."


def speed_change(changes: Sequence[Change], *, is_busy: bool) -> Change:
    """Return the change that answers which version of a case is faster.

    That is the critical path, which has little noise. The measured time takes its place if it shows
    a loss that the path does not, or if it contradicts the path although the machine was idle.
    """
    by_metric = {change.metric: change for change in changes}
    measured = by_metric.get("seconds") or by_metric["mb_per_second"]
    if (path := by_metric.get("path_seconds")) is None:
        return measured
    estimated, found = _cost_ratios(path)[1:], _cost_ratios(measured)[1:]
    if not estimated or not found:
        return path
    is_disjoint = found[0] > estimated[1] or found[1] < estimated[0]
    is_only_loss = measured.verdict == "worse" and path.verdict != "worse"
    return measured if is_only_loss or (is_disjoint and not is_busy) else path


def speed_answer(
    first: str, others: Mapping[str, Change], seconds: float
) -> tuple[list[str], Bars]:
    """Return sentences and a chart that compare the speed of each version in `others` with that of
    the version `first`, which takes `seconds`. The fastest is named first."""
    ratios = {name: _cost_ratios(change) for name, change in others.items()}
    order = sorted(others, key=lambda name: ratios[name][0])
    sentences = [ratio_sentence(others[name], first, name) for name in order]
    every = {first: [1.0, 1.0, 1.0], **ratios}
    best, *rest = sorted(every, key=lambda name: every[name][0])
    has_bounds = all(len(one) == 3 for one in every.values())
    if rest[1:] and has_bounds and all(every[best][2] < every[name][1] for name in rest):
        sentences.insert(0, f"{best} is the fastest.")
    is_estimate = any(change.metric == "path_seconds" for change in others.values())
    noun = NOUNS["path_seconds" if is_estimate else "seconds"]
    bars = [(name, [seconds * one for one in ratios[name] if one < math.inf]) for name in ratios]
    return sentences, Bars(noun.capitalize(), [(first, [seconds]), *bars])


def saved_answer(comparison: Comparison, before: str, after: str) -> list[str]:
    """Return the sentence on the speed of two saved results, for the case where B does worst."""
    speeds = [one for one in comparison.changes if one.metric in SPEEDS]
    if not speeds or comparison.doubt:
        return []
    worst = max(speeds, key=lambda change: _cost_ratios(change)[0])
    scope = f"Where B does worst, in the row {worst.case}: " if speeds[1:] else ""
    return [scope + ratio_sentence(worst, f"A ({before})", f"B ({after})")]
