"""Comparison of two results: which figures are worse, and which are shown not to be.

Figures are trimmed means, so that one disturbed round in five has no effect. Their difference gets
Yuen's test, or that of Tukey and McLaughlin if the rounds are pairs. Each metric has two tests:

* It is worse if its loss exceeds the noise. The level is divided among all metrics (Bonferroni),
  since any of them can raise a false alarm.
* It passes if the upper confidence bound of its loss is within the threshold. This level is not
  divided, since all metrics must pass.
"""

from __future__ import annotations

import math
from statistics import fmean, variance
from typing import Any

from engine.bench.results import Case, Metric, Report, Table
from engine.errors import UsageError
from engine.record import Record
from engine.web.plots import format_number

ERROR_RATE = 0.05
"""Probability of a false alarm, and that of passing a loss that just exceeds the threshold."""
ROUNDS_PER_OUTLIER = 5
FREE_CORES_RATIO = 1.15
"""Difference in the load of other programs from which it may explain a verdict."""
MACHINE_KEYS = ("cpu", "cores", "filesystem")
"""Parts of a machine's description whose difference deserves a warning."""


class Change(Record):
    """One metric of one case in both results. Differences are relative to `before`."""

    case: str
    metric: str
    label: str
    before: float
    after: float
    change: float | None
    """None if `before` is 0."""
    noise: float | None
    verdict: str
    """`better`, `worse`, `same`, or `unknown` if a loss beyond the threshold is possible."""
    loss_max: float | None = None
    """Largest loss that the noise could hide."""

    def remark(self) -> str:
        if self.verdict != "unknown":
            return "" if self.verdict == "same" else self.verdict
        return "too few rounds" if self.loss_max is None else f"may be {self.loss_max:.1%} worse"


class Comparison(Record):
    changes: list[Change]
    warnings: list[str]
    doubt: str = ""
    """Reason for which the changes decide nothing."""

    def count_of(self, verdict: str) -> int:
        return sum(change.verdict == verdict for change in self.changes)

    @property
    def verdict(self) -> str:
        """`worse`, `undecided` if a metric may be worse, or `ok`."""
        if self.doubt:
            return "undecided"
        if self.count_of("worse"):
            return "worse"
        return "undecided" if self.count_of("unknown") else "ok"

    def table(self) -> Table:
        rows = [["", "", "A", "B", "change", "noise", ""]]
        for one in self.changes:
            means = (format_number(one.before), format_number(one.after))
            change = "" if one.change is None else f"{one.change:+.1%}"
            noise = "" if one.noise is None else f"±{one.noise:.1%}"
            rows.append([one.case, one.label, *means, change, noise, one.remark()])
        return Table("", rows)

    def summary(self) -> str:
        worse, better, same, unknown = map(self.count_of, ("worse", "better", "same", "unknown"))
        counts = f"{worse} worse, {better} better, {same} no worse than the threshold"
        if self.verdict != "undecided":
            return f"{counts}, {unknown} undecided." if unknown else f"{counts}."
        if self.doubt:
            return f"undecided: {counts}, but {self.doubt}."
        losses = [one.loss_max for one in self.changes if one.verdict == "unknown"]
        if None in losses:
            return "undecided: too few rounds show the noise; measure with --rounds 5 or more."
        return (
            f"undecided: {counts}, but the noise could hide a loss of "
            f"{max(filter(None, losses)):.1%}; measure with more --rounds (four times as many "
            "halve the noise) on an idle machine, or raise --threshold."
        )

    def to_json(self) -> dict[str, Any]:
        changes = [change._asdict() for change in self.changes]
        return {
            "verdict": self.verdict,
            "summary": self.summary(),
            "warnings": self.warnings,
            "changes": changes,
        }


def compare_reports(before: Report, after: Report, threshold: float) -> Comparison:
    """Compare two results that were measured one after the other."""
    if before.kind != after.kind:
        raise UsageError(
            f"A is from `bench {before.kind}` and B from `bench {after.kind}`: give two results "
            "of the same benchmark."
        )
    changes = compare_cases(before.cases, after.cases, threshold, paired=False)
    comparison = Comparison(changes, _warnings(before, after))
    return comparison._replace(doubt=_doubt(comparison.verdict, before, after))


def _doubt(verdict: str, before: Report, after: Report) -> str:
    """Return a warning if a change in the load of other programs may explain the verdict, or ""."""
    a, b = (report.machine.get("free_cores") for report in (before, after))
    if not isinstance(a, float) or not isinstance(b, float):
        return ""
    if not {"worse": a > FREE_CORES_RATIO * b, "ok": b > FREE_CORES_RATIO * a}.get(verdict):
        return ""
    return (
        f"other programs left {a:.2f} cores to A and {b:.2f} to B; measure both on an idle "
        "machine, or in alternating rounds with `engine bench mr --against`"
    )


def compare_cases(
    before: list[Case], after: list[Case], threshold: float, *, paired: bool
) -> list[Change]:
    """Compare the metrics that both sides have; a relative change up to `threshold` is none.
    With `paired`, their rounds have alternated. Raises UsageError if there are no such metrics."""
    old, new = _judged_metrics(before), _judged_metrics(after)
    common = [key for key in old if key in new]
    if not common:
        raise UsageError("A and B have no case in common: measure both with the same flags.")
    level = ERROR_RATE / len(common)
    return [_change(key[0], old[key], new[key], level, threshold, paired) for key in common]


def _judged_metrics(cases: list[Case]) -> dict[tuple[str, str], Metric]:
    return {(case.name, one.key): one for case in cases for one in case.metrics if one.better}


def _change(
    case: str, old: Metric, new: Metric, level: float, threshold: float, paired: bool
) -> Change:
    before, after = fmean(_trimmed(old.samples)), fmean(_trimmed(new.samples))
    difference, groups = after - before, [old.samples, new.samples]
    if paired:
        groups = [[b - a for a, b in zip(*groups, strict=True)]]
        difference = fmean(_trimmed(groups[0]))
    verdict, noise, loss_max = "unknown", None, None
    if min(map(len, groups)) > 1:
        loss, allowed = (
            -difference if new.better == "higher" else difference,
            threshold * abs(before),
        )
        noise, loss_max = _noise(groups, level), loss + _noise(groups, 2 * ERROR_RATE)  # one side
        if abs(loss) > max(noise, allowed):
            verdict = "worse" if loss > 0 else "better"
        elif loss_max <= allowed:
            verdict = "same"
    change, noise, loss_max = (
        value / abs(before) if before and value is not None else None
        for value in (difference, noise, loss_max)
    )
    return Change(case, new.key, new.label, before, after, change, noise, verdict, loss_max)


def _trimmed(samples: list[float]) -> list[float]:
    """Return the sorted samples without the lowest and the highest fifth."""
    cut = len(samples) // ROUNDS_PER_OUTLIER
    return sorted(samples)[cut : len(samples) - cut]


def _noise(groups: list[list[float]], level: float) -> float:
    """Return the error of a trimmed mean, or of the difference of two, that chance exceeds with
    the probability `level`."""
    errors = []
    for samples in groups:
        kept = _trimmed(samples)
        winsorized = [min(max(sample, kept[0]), kept[-1]) for sample in samples]
        squares = variance(winsorized) * (len(samples) - 1)
        errors.append((squares / (len(kept) * (len(kept) - 1)), len(kept) - 1))
    total = sum(error for error, _ in errors)
    if not total:
        return 0.0
    degrees = 1 / sum((error / total) ** 2 / count for error, count in errors)
    return t_critical(level, max(1, min(round(degrees), 1000))) * math.sqrt(total)


def t_critical(level: float, degrees: int) -> float:
    """Return the value that |Student's t| exceeds with the probability `level`.

    With t = √degrees · tan(angle), the density of the angle is proportional to a power of its
    cosine, whose integral has a recurrence.
    """

    def integral(angle: float) -> float:
        sine, cosine = math.sin(angle), math.cos(angle)
        value = angle if degrees % 2 else sine
        for power in range(3 - degrees % 2, degrees, 2):
            value = (cosine ** (power - 1) * sine + (power - 1) * value) / power
        return value

    low, high = 0.0, math.pi / 2
    wanted = (1 - level) * integral(high)
    for _ in range(50):
        middle = (low + high) / 2
        low, high = (middle, high) if integral(middle) < wanted else (low, middle)
    return math.sqrt(degrees) * math.tan(low)


def _warnings(before: Report, after: Report) -> list[str]:
    settings = {**before.settings, **after.settings}
    values = [(key, before.settings.get(key), after.settings.get(key)) for key in settings]
    values += [(key, before.machine.get(key), after.machine.get(key)) for key in MACHINE_KEYS]
    warnings = [f"{key} differs: {a!r} in A, {b!r} in B." for key, a, b in values if a != b]
    for name, report, other in (("A", before, after), ("B", after, before)):
        known = {case.name for case in other.cases}
        if missing := [case.name for case in report.cases if case.name not in known]:
            warnings.append(f"Only {name} has these cases: {'; '.join(missing)}.")
        warnings += [f"{name}: {warning}" for warning in report.warnings]
    return warnings
