"""Statistical comparison of two benchmark results: which metrics got worse, and which provably did
not.

Each figure is a trimmed mean of the rounds, so that one disturbed round in five has no effect. The
difference of two figures is checked with Yuen's test. If the rounds are paired, the logarithm of
their ratio is checked with that of Tukey and McLaughlin. There are two tests for each metric:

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
from typing import Any

from engine.bench.confidence import margin_of, trimmed_mean
from engine.bench.results import (
    SINGLE_SAMPLE_NOISE,
    Case,
    Metric,
    Report,
    Table,
    format_figure,
    format_percent,
)
from engine.errors import UsageError
from engine.mapreduce.units import plural
from engine.record import Record

ERROR_RATE = 0.05
"""Accepted probability of each kind of wrong verdict: reporting a loss where there is none, and
passing a loss that just exceeds the threshold."""
SEQUENTIAL_ERROR_RATE = 0.01
"""Probability of overlooking a loss that just exceeds the threshold, in a comparison that is tested
again as rounds are added. It applies to each of these tests."""
CROSS_CHECK_ERROR_RATE = 0.002
"""Probability that any of the cross-checks, the noisier metrics that need not pass, reports a loss
where there is none."""
FREE_CORES_RATIO = 1.15
"""If other programs left one of two benchmarks this many times as many free cores as the other,
that may explain the verdict, and the comparison is left undecided."""
SHELL_MATTERS_SECONDS = 0.05
MACHINE_KEYS = ("cpu", "cores", "filesystem")
"""Keys of a machine's description. A comparison warns if its two reports differ in one of them."""
FIGURES = ("cpu", "elapsed", "memory")
"""The kinds of metrics, among which the user can choose those that decide the verdict."""
NOUNS = {
    "cpu_seconds": "CPU time",
    "cpu_seconds_in_turns": "CPU time on all cores",
    "path_seconds": "time on an idle machine",
    "seconds": "elapsed time",
    "largest_mb": "memory of the largest process",
    "memory_mb": "total memory",
}
"""Names of metrics in sentences. Other metrics go by the label of their column."""
VAGUE_FACTOR = 10
TINY = 1e-12


def figure_of(key: str) -> str:
    """Return the kind of the metric `key`, out of `FIGURES`. Rates and latencies are "elapsed"."""
    return "cpu" if key.startswith("cpu") else "memory" if key.endswith("_mb") else "elapsed"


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
    """The comparison of one metric of one case between two results. `change`, `noise`, `bounds`
    and `loss_max` are fractions of `before`."""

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
    secondary metric) that shows no further loss, and for a change that `is_ignored`."""
    doubt: str = ""
    """Why the verdict is `unknown`, if the cause is something other than noise; else ""."""
    bounds: tuple[float, float] | None = None
    """Confidence interval of `change`, at a level of 95 % or more; `noise` is half its width."""
    is_rate: bool = False
    """True if a higher figure is better."""
    is_ignored: bool = False
    """True if the user has left this kind of metric out of the verdict."""

    @property
    def subject(self) -> str:
        return f"{NOUNS.get(self.metric, self.label)} (row {self.case})"

    @property
    def precision(self) -> float:
        """The distance from `change` to its nearer bound, for rounding."""
        if self.change is None or self.bounds is None:
            return SINGLE_SAMPLE_NOISE
        return min(abs(self.change - bound) for bound in self.bounds)

    @property
    def is_significant(self) -> bool:
        return self.bounds is not None and self.bounds[0] * self.bounds[1] > 0

    @property
    def is_vague(self) -> bool:
        """Return whether the interval is too wide to print, as it is after only two rounds."""
        return self.bounds is not None and self.bounds[1] > VAGUE_FACTOR * (1 + (self.change or 0))

    def percent(self, share: float, sign: str = "") -> str:
        return format_percent(share, self.precision, sign)

    def loss_bounds(self) -> list[float]:
        """Return the least and the greatest loss within `bounds`."""
        sign = -1 if self.is_rate else 1
        return sorted(sign * bound for bound in self.bounds or (0, 0))

    def cells(self) -> list[str]:
        """Return the figures and the remark for a table."""
        share = self.precision / max(1, 1 + (self.change or 0))
        before = format_figure(self.before, share * self.before)
        after = format_figure(self.after, self.precision * self.before)
        change = "" if self.change is None else self.percent(self.change, "+")
        bounds = " to ".join(self.percent(bound, "+") for bound in self.bounds or ())
        if self.bounds and self.is_vague:
            bounds = f"at least {self.percent(self.bounds[0], '+')}" if self.is_significant else "-"
        return [before, after, change, bounds, self.remark()]

    def remark(self) -> str:
        if self.is_ignored:
            return "not judged"
        return {"same": "", "unknown": "undecided"}.get(self.verdict, self.verdict)


class Comparison(Record):
    changes: list[Change]
    warnings: list[str]
    doubt: str = ""
    """If not empty, why the whole comparison is undecided, whatever its changes show."""

    @property
    def judged(self) -> list[Change]:
        return [change for change in self.changes if change.judged]

    def having(self, verdict: str) -> list[Change]:
        return [change for change in self.judged if change.verdict == verdict]

    def only(self, figure: str) -> Comparison:
        """Return a copy that has only the metrics of one kind, and judges them in any case."""
        own = (one for one in self.changes if figure_of(one.metric) == figure)
        changes = [one._replace(judged=one.judged or one.is_ignored) for one in own]
        return self._replace(changes=changes)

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
        if self.having("worse"):
            return "worse"
        return "undecided" if self.having("unknown") else "ok"

    def table(self, before: str = "A", after: str = "B") -> Table:
        """Return the table of the changes that count, and of those that the user has left out."""
        rows = [["", "", before, after, "change", "95% confidence", ""]]
        shown = (one for one in self.changes if one.judged or one.is_ignored)
        return Table("", rows + [[one.case, one.label, *one.cells()] for one in shown])

    def summary(self) -> str:
        """Return the verdict and its reason, as one sentence."""
        if self.doubt:
            return f"undecided: {self.doubt}."
        if worse := self.having("worse"):
            one = max(worse, key=lambda change: change.loss_bounds()[0])
            amount = "" if one.change is None else f" by {one.percent(abs(one.change))}"
            more = f", and {plural(len(worse) - 1, 'other figure')}" if worse[1:] else ""
            return f"worse: {one.subject}{amount}{more}."
        if not (unknown := self.having("unknown")):
            kinds = sorted({figure_of(one.metric) for one in self.judged})
            is_partial = any(one.is_ignored for one in self.changes)
            scope = f", judging only {' and '.join(kinds)}" if is_partial else ""
            return f"ok: nothing is worse by more than the threshold{scope}."
        if doubted := [one for one in unknown if one.doubt]:
            one = doubted[0]
            return f"undecided: {one.subject}, since {one.doubt}; measure on an idle machine."
        if any(one.loss_max is None or one.is_vague for one in unknown):
            return "undecided: too few rounds show the noise; measure with more --rounds."
        one = max(unknown, key=lambda change: change.loss_bounds()[1])
        return (
            f"undecided: the noise could hide a loss of {one.percent(one.loss_bounds()[1])} in "
            f"{one.subject}; measure with more --rounds on an idle machine, raise --threshold, or "
            "choose other figures with --judge."
        )

    def to_json(self) -> dict[str, Any]:
        changes = [change._asdict() for change in self.changes]
        return {
            "verdict": self.verdict,
            "summary": self.summary(),
            "warnings": self.warnings,
            "changes": changes,
        }


def compare_reports(
    before: Report, after: Report, threshold: float, figures: Collection[str] = FIGURES
) -> Comparison:
    """Compare the reports of two separate runs of a benchmark, metric by metric. Raises UsageError
    if they cannot be compared."""
    if before.kind != after.kind:
        raise UsageError(
            f"A is from `bench {before.kind}` and B from `bench {after.kind}`: give two results "
            "of the same benchmark."
        )
    changes = compare_cases(before.cases, after.cases, threshold, paired=False, figures=figures)
    comparison = Comparison(changes, _warnings(before, after))
    return comparison._replace(doubt=_doubt(comparison.verdict, before, after))


def _doubt(verdict: str, before: Report, after: Report) -> str:
    """Return why the conditions of two benchmarks may explain the verdict, such as the load of
    other programs. Otherwise return ""."""
    if before.kind == "run" and len({_includes_shell(before), _includes_shell(after)}) > 1:
        times = (case.metric("seconds") for case in (*before.cases, *after.cases))
        if any(one and one.median < SHELL_MATTERS_SECONDS for one in times):
            return "only one result includes the shell's start; measure both with one release"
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


def _includes_shell(report: Report) -> bool:
    """Return whether the result of commands is from release 0.4 or 0.5, which timed the shell."""
    return not any(case.metric("min_seconds") for case in report.cases)


def compare_cases(
    before: list[Case],
    after: list[Case],
    threshold: float,
    *,
    paired: bool,
    figures: Collection[str] = FIGURES,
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
    return compare_pairs(pairs, threshold, paired=paired, figures=figures)


def compare_pairs(
    pairs: Sequence[MetricPair],
    threshold: float,
    *,
    paired: bool = True,
    sequential: bool = False,
    figures: Collection[str] = FIGURES,
) -> list[Change]:
    """Test each pair of old and new samples, and return a `Change` for each. Only the metrics of
    the kinds in `figures` count for the verdict; raises UsageError if there are none.

    Pass `sequential` if the caller repeats the test as rounds are added and stops at the first
    verdict. Ruling out a regression then requires a higher confidence level.
    """
    chosen = [pair for pair in pairs if figure_of(pair.new.key) in figures]
    if not chosen:
        raise UsageError(f"Nothing of {', '.join(figures)} was measured: give another --judge.")
    cross_checks = sum(pair.is_cross_check for pair in chosen)
    pass_level = SEQUENTIAL_ERROR_RATE if sequential else ERROR_RATE
    changes = []
    for pair in pairs:
        if pair.is_cross_check:
            levels = CROSS_CHECK_ERROR_RATE / max(1, cross_checks), ERROR_RATE
        else:
            alarm_level = ERROR_RATE / max(1, len(chosen) - cross_checks)
            levels = min(alarm_level, 2 * pass_level), pass_level
        change = _change(pair, *levels, threshold, paired)
        if figure_of(pair.new.key) not in figures:
            change = change._replace(judged=False, is_ignored=change.judged)
        changes.append(change)
    checked = list(zip(pairs, changes, strict=True))
    lost = {
        (one.case, figure_of(one.metric))
        for pair, one in checked
        if one.verdict == "worse" and not pair.is_cross_check
    }
    return [  # a cross-check adds only noise to a loss that is known already
        one._replace(judged=False, is_ignored=False)
        if pair.is_cross_check and (one.case, figure_of(one.metric)) in lost
        else one
        for pair, one in checked
    ]


def _judged_metrics(cases: list[Case]) -> dict[tuple[str, str], Metric]:
    return {(case.name, one.key): one for case in cases for one in case.metrics if one.better}


def _change(
    pair: MetricPair, alarm_level: float, pass_level: float, threshold: float, paired: bool
) -> Change:
    old, new = pair.old, pair.new
    if new.is_bound:  # nothing that is too small to measure has grown measurably
        label = f"{new.label}, at most"
        if old.is_bound or new.median > old.median:
            old = new = new._replace(samples=[new.median] * len(new.samples))
        pair = pair._replace(old=old, new=(new := new._replace(label=label)))
    before, sign = trimmed_mean(old.samples), -1 if new.better == "higher" else 1
    difference, bounds = _difference(pair, paired, alarm_level)
    loss, allowed = sign * difference, threshold * max(abs(before), pair.scale_min)
    verdict, loss_max, judged = "unknown", None, not pair.is_cross_check
    if bounds:
        one_sided = _difference(pair, paired, 2 * pass_level)[1]
        loss_min, loss_max = sorted(sign * bound for bound in one_sided)
        if abs(loss) > allowed and min(bounds) * max(bounds) > 0:
            verdict = "worse" if loss > 0 else "better"
        elif loss_max <= allowed:
            verdict = "same"
        judged = judged or verdict == "worse" or loss_min > allowed
    doubt = ""
    if verdict in ("same", "better") and (doubt := _doubt_of_pass(pair, sign, threshold)):
        verdict = "unknown"
    if verdict in ("same", "unknown") and old.overall is not None and new.overall is not None:
        before, shift = old.overall, new.overall - old.overall - difference
        difference, bounds = difference + shift, [bound + shift for bound in bounds]
    figures = pair.case, new.key, new.label, before, before + difference
    change = Change(*figures, None, None, verdict, None, judged, doubt, is_rate=sign < 0)
    if not (scale := abs(before)):
        return change
    if loss_max is not None:
        low, high = (bound / scale for bound in bounds)
        noise = (high - low) / 2
        change = change._replace(noise=noise, loss_max=loss_max / scale, bounds=(low, high))
    return change._replace(change=difference / scale)


def _difference(pair: MetricPair, paired: bool, level: float) -> tuple[float, list[float]]:
    """Return the new figure minus the old one, and the two bounds of that difference, beyond which
    chance puts it with the probability `level`. A single round gives no bounds."""
    groups = [pair.old.samples, pair.new.samples]
    before, after = (trimmed_mean(samples) for samples in groups)
    sides = (-1, 1) if min(map(len, groups)) > 1 else ()
    if not paired:
        return after - before, [after - before + side * margin_of(groups, level) for side in sides]
    logs = [math.log(max(b, TINY) / max(a, TINY)) for a, b in zip(*groups, strict=True)]
    mean, noise = trimmed_mean(logs), margin_of([logs], level) if sides else 0.0
    ratios = (math.exp(min(mean + side * noise, -math.log(TINY))) for side in (0, *sides))
    difference, *bounds = (max(before, TINY) * (ratio - 1) for ratio in ratios)
    return difference, bounds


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
