"""Statistical comparison of two benchmark results: which metrics got worse, and which provably did
not.

Each figure is a trimmed mean of the rounds, so that one disturbed round in five has no effect. The
difference of two figures is checked with Yuen's test, or with that of Tukey and McLaughlin if the
rounds are paired. There are two tests for each metric:

* The metric is *worse* if its loss exceeds the noise. The significance level is divided among all
  metrics (Bonferroni), since any of them can raise a false alarm.
* The metric *passes* if the upper confidence bound of its loss is within the threshold. This level
  is not divided, since all metrics must pass.

Duets (both versions at the same time on one core) are tested repeatedly as rounds are added, so
they pass only at a stricter level. When there are duets, the noisier figures from runs in turns are
only *cross-checks*: they need not pass, but they count if they show a loss.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from statistics import fmean, variance
from typing import Any

from engine.bench.results import Case, Metric, Report, Table
from engine.errors import UsageError
from engine.record import Record
from engine.web.plots import format_number

ERROR_RATE = 0.05
"""Accepted probability of each kind of wrong verdict: reporting a loss where there is none, and
passing a loss that just exceeds the threshold."""
SEQUENTIAL_ERROR_RATE = 0.01
"""Probability of overlooking a loss that just exceeds the threshold, in a comparison that is tested
again as rounds are added. It applies to each of these tests."""
CROSS_CHECK_ERROR_RATE = 0.002
"""Probability that any of the cross-checks, the noisier metrics that need not pass, reports a loss
where there is none."""
ROUNDS_PER_OUTLIER = 5
FREE_CORES_RATIO = 1.15
"""If other programs left one of two benchmarks this many times as many free cores as the other,
that may explain the verdict, and the comparison is left undecided."""
MACHINE_KEYS = ("cpu", "cores", "filesystem")
"""Keys of a machine's description. A comparison warns if its two reports differ in one of them."""


class MetricPair(Record):
    """The samples of one metric of one case, in both versions."""

    case: str
    old: Metric
    new: Metric
    is_cross_check: bool = False
    scale_min: float = 0.0
    """Lower bound for the base of the relative threshold: if the old figure is smaller, the
    threshold is a share of this value instead."""
    doubt: str = ""
    """If not empty, a few words on why the metric cannot be declared free of a regression, whatever
    its samples show."""


class Change(Record):
    """The comparison of one metric of one case between two results. `change`, `noise` and
    `loss_max` are fractions of `before`."""

    case: str
    metric: str
    label: str
    before: float
    after: float
    change: float | None
    """Relative change from `before` to `after`, such as 0.1 for +10 %; None if `before` is 0."""
    noise: float | None
    verdict: str
    """One of `better`, `worse`, `same` and `unknown`. It is `unknown` if the measurements cannot
    rule out a loss beyond the threshold."""
    loss_max: float | None = None
    """Upper confidence bound of the loss: how much worse the metric may really be, given the noise.
    None if it cannot be computed."""
    judged: bool = True
    """Whether this change counts for the overall verdict. It is False for a cross-check (a noisy,
    secondary metric) that shows no loss."""
    doubt: str = ""
    """Why the verdict is `unknown`, if the cause is something other than noise; else ""."""

    def remark(self) -> str:
        if self.verdict != "unknown":
            return "" if self.verdict == "same" else self.verdict
        if self.doubt:
            return self.doubt
        return "too few rounds" if self.loss_max is None else f"may be {self.loss_max:.1%} worse"


class Comparison(Record):
    changes: list[Change]
    warnings: list[str]
    doubt: str = ""
    """If not empty, why the whole comparison is undecided, whatever its changes show."""

    @property
    def judged(self) -> list[Change]:
        return [change for change in self.changes if change.judged]

    def count_of(self, verdict: str) -> int:
        return sum(change.verdict == verdict for change in self.judged)

    def only(self, metrics: Collection[str]) -> Comparison:
        """Return a copy of this comparison that has only the metrics with these keys."""
        return self._replace(changes=[one for one in self.changes if one.metric in metrics])

    def by_case(self) -> dict[str, Comparison]:
        cases: dict[str, Comparison] = {}
        for change in self.changes:
            cases.setdefault(change.case, self._replace(changes=[])).changes.append(change)
        return cases

    @property
    def verdict(self) -> str:
        """Return `worse` if any metric got worse, `undecided` if a loss cannot be ruled out or the
        comparison is in doubt, and otherwise `ok`."""
        if self.doubt:
            return "undecided"
        if self.count_of("worse"):
            return "worse"
        return "undecided" if self.count_of("unknown") else "ok"

    def table(self, before: str = "A", after: str = "B") -> Table:
        rows = [["", "", before, after, "change", "noise", ""]]
        for one in self.judged:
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
        if doubts := [one.doubt for one in self.judged if one.doubt]:
            return f"undecided: {counts}, but {doubts[0]}; measure again on an idle machine."
        losses = [one.loss_max for one in self.judged if one.verdict == "unknown"]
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
    """Compare the reports of two separate runs of a benchmark, metric by metric. Raises UsageError
    if they cannot be compared."""
    if before.kind != after.kind:
        raise UsageError(
            f"A is from `bench {before.kind}` and B from `bench {after.kind}`: give two results "
            "of the same benchmark."
        )
    changes = compare_cases(before.cases, after.cases, threshold, paired=False)
    comparison = Comparison(changes, _warnings(before, after))
    return comparison._replace(doubt=_doubt(comparison.verdict, before, after))


def _doubt(verdict: str, before: Report, after: Report) -> str:
    """Return a warning if other programs left so many more cores to one of the two benchmarks that
    this may explain the verdict "worse" or "ok". Otherwise return ""."""
    a, b = (report.machine.get("free_cores") for report in (before, after))
    if not isinstance(a, float) or not isinstance(b, float):
        return ""
    may_explain_loss = verdict == "worse" and a > FREE_CORES_RATIO * b
    may_hide_loss = verdict == "ok" and b > FREE_CORES_RATIO * a
    if not (may_explain_loss or may_hide_loss):
        return ""
    return (
        f"other programs left {a:.2f} cores to A and {b:.2f} to B; measure both on an idle "
        "machine, or together, with `engine bench mr --against` or `engine bench run`"
    )


def compare_cases(
    before: list[Case], after: list[Case], threshold: float, *, paired: bool
) -> list[Change]:
    """Compare every metric that both lists of cases have. A relative change up to `threshold`
    counts as no change.

    Pass `paired` if the two versions were measured in alternating rounds. Raises UsageError if the
    lists have no metric in common.
    """
    old, new = _judged_metrics(before), _judged_metrics(after)
    common = [key for key in old if key in new]
    if not common:
        raise UsageError("A and B have no case in common: measure both with the same flags.")
    pairs = [
        MetricPair(key[0], old[key], new[key], is_cross_check=old[key].too_few or new[key].too_few)
        for key in common
    ]
    return compare_pairs(pairs, threshold, paired=paired)


def compare_pairs(
    pairs: Sequence[MetricPair], threshold: float, *, paired: bool = True, sequential: bool = False
) -> list[Change]:
    """Test each pair of old and new samples, and return a `Change` for each.

    Pass `sequential` if the caller repeats the test as rounds are added and stops at the first
    verdict. Ruling out a regression then requires a higher confidence level.
    """
    cross_checks = sum(pair.is_cross_check for pair in pairs)
    pass_level = SEQUENTIAL_ERROR_RATE if sequential else ERROR_RATE
    changes = []
    for pair in pairs:
        if pair.is_cross_check:
            levels = CROSS_CHECK_ERROR_RATE / cross_checks, ERROR_RATE
        else:
            levels = ERROR_RATE / (len(pairs) - cross_checks), pass_level
        changes.append(_change(pair, *levels, threshold, paired))
    return changes


def lower_bound(samples: list[float]) -> float:
    """Return the lower confidence bound of the trimmed mean of two or more samples."""
    return fmean(_trimmed(samples)) - _noise([samples], 2 * ERROR_RATE)


def _judged_metrics(cases: list[Case]) -> dict[tuple[str, str], Metric]:
    return {(case.name, one.key): one for case in cases for one in case.metrics if one.better}


def _change(
    pair: MetricPair, alarm_level: float, pass_level: float, threshold: float, paired: bool
) -> Change:
    old, new = pair.old, pair.new
    before, after = fmean(_trimmed(old.samples)), fmean(_trimmed(new.samples))
    difference, groups = after - before, [old.samples, new.samples]
    if paired:
        # A slow round has a larger difference too, so each is scaled to the usual round.
        groups = [[(b - a) * (before / a if a else 1) for a, b in zip(*groups, strict=True)]]
        difference = fmean(_trimmed(groups[0]))
    sign = -1 if new.better == "higher" else 1
    loss, allowed = sign * difference, threshold * max(abs(before), pair.scale_min)
    verdict, noise, loss_max, judged = "unknown", None, None, not pair.is_cross_check
    if min(map(len, groups)) > 1:
        noise, margin = _noise(groups, alarm_level), _noise(groups, 2 * pass_level)  # one side
        loss_max = loss + margin
        if abs(loss) > max(noise, allowed):
            verdict = "worse" if loss > 0 else "better"
        elif loss_max <= allowed:
            verdict = "same"
        judged = judged or verdict == "worse" or loss - margin > allowed
    doubt = ""
    if verdict in ("same", "better") and (doubt := _doubt_of_pass(pair, sign, threshold)):
        verdict = "unknown"
    if verdict in ("same", "unknown") and old.overall is not None and new.overall is not None:
        before, after, difference = old.overall, new.overall, new.overall - old.overall
    change, noise, loss_max = (
        value / abs(before) if before and value is not None else None
        for value in (difference, noise, loss_max)
    )
    figures = before, after, change, noise
    return Change(pair.case, new.key, new.label, *figures, verdict, loss_max, judged, doubt)


def _doubt_of_pass(pair: MetricPair, sign: int, threshold: float) -> str:
    """Return a reason why a regression cannot be ruled out although the metric's trimmed mean is
    within the threshold, or "" if there is none.

    The trimmed mean ignores a round in which the server stalled. So a latency percentile over the
    requests of all rounds must be within the threshold too. If it is, the result is `pair.doubt`.
    """
    if pair.new.overall is not None:
        # Earlier releases saved only the rounds, whose highest percentile bounds that of all.
        before = max(pair.old.samples) if pair.old.overall is None else pair.old.overall
        if sign * (pair.new.overall - before) > threshold * abs(before):
            return "all rounds together are worse"
    return pair.doubt


def _trimmed(samples: list[float]) -> list[float]:
    """Return the sorted samples without the lowest and the highest fifth."""
    cut = len(samples) // ROUNDS_PER_OUTLIER
    return sorted(samples)[cut : len(samples) - cut]


def _noise(groups: list[list[float]], level: float) -> float:
    """Return the half-width of the confidence interval for the trimmed mean of one group of
    samples, or for the difference between two groups. Chance exceeds it with the probability
    `level`."""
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
        if any(metric.too_few for metric in _judged_metrics(report.cases).values()):
            warnings.append(
                f"{name} has too few requests for some percentiles, which count only if they are "
                "clearly worse: raise --seconds."
            )
        warnings += [f"{name}: {warning}" for warning in report.warnings]
    return warnings
