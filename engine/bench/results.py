"""Result of a benchmark, from which its table, JSON, page and comparison are all made."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any, Literal

from engine.errors import UsageError
from engine.record import Record
from engine.web.plots import Plot, format_number

FORMAT = "engine bench 1"
NO_FIGURE = "-"
SINGLE_SAMPLE_NOISE = 0.1
"""Relative noise that is assumed when a figure of a single round is rounded."""


def format_figure(value: float, noise: float) -> str:
    """Format a figure without the digits that its absolute `noise` makes meaningless. It keeps from
    one to three significant digits."""
    if not value or not noise:
        return format_number(value)
    first = math.floor(math.log10(abs(value)))
    return _rounded(value, min(first, max(first - 2, _last_place(noise))))


def format_seconds(seconds: float, noise: float) -> str:
    scale, unit = (1, "s") if seconds >= 1 else (1000, "ms")
    return f"{format_figure(scale * seconds, scale * noise)} {unit}"


def format_percent(share: float, noise: float, sign: str = "") -> str:
    """Format a fraction as a percentage, without the digits that `noise`, also a fraction, makes
    meaningless. With the `sign` "+", a positive one has its sign too."""
    return _rounded(100 * share, max(-1, _last_place(100 * noise or 0.1)), sign) + "%"


def _last_place(noise: float) -> int:
    """Return the power of ten of the last meaningful digit: that of the first digit of `noise`, or
    of its second if the first is 1."""
    return math.floor(math.log10(noise / 2))


def _rounded(value: float, place: int, sign: str = "") -> str:
    return f"{round(value, -place):{sign}z,.{max(0, -place)}f}"


class Metric(Record):
    """One quantity, with a sample for each round."""

    key: str
    """Name in JSON, such as `mb_per_second`."""
    label: str
    """Heading of its column, with the unit, such as `MB/s` or `p99 ms`."""
    samples: list[float]
    better: Literal["higher", "lower", ""] = ""
    """Whether a higher or a lower value is an improvement. With "", `bench compare` ignores the
    metric, because it is derived from another one or is too noisy to judge."""
    overall: float | None = None
    """The metric computed over all rounds together, such as a percentile of all requests. It is set
    only where the median of the rounds would be misleading."""
    too_few: bool = False
    """True if the figure is based on too few requests to be reliable. Tables then leave it out, and
    only the JSON has it."""
    is_bound: bool = False
    """True if the figure is only an upper bound, since the quantity is too small to measure."""
    is_shown: bool = True
    """False if only the JSON has the metric."""
    rounding: float | None = None
    """Relative noise by which the figure is rounded instead of its own."""

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    @property
    def value(self) -> float:
        """The figure to report: `overall`, or else the median."""
        return self.median if self.overall is None else self.overall

    @property
    def spread(self) -> float | None:
        """Half the width of the median's 95 % confidence interval, relative to the median; None if
        that is undefined. For up to eight samples, this interval is their whole range."""
        count, ordered = len(self.samples), sorted(self.samples)
        if count < 2 or not self.median:
            return None
        cut = max(0, int((count - 1) / 2 - 0.98 * math.sqrt(count)))
        return (ordered[-1 - cut] - ordered[cut]) / 2 / abs(self.median)

    @property
    def noise(self) -> float:
        """The absolute uncertainty of the figure, for rounding it."""
        if self.rounding is not None:
            return self.rounding * abs(self.value)
        return abs(self.median) * (SINGLE_SAMPLE_NOISE if self.spread is None else self.spread)

    def figure(self) -> str:
        """Return `value` with the digits that its noise allows."""
        return format_figure(self.value, self.noise)

    def text(self) -> str:
        """Return the metric as a table cell: the median and the spread, such as `412 ±3%`. If
        `overall` is set, return only that; if `too_few` is set, return a dash."""
        if self.too_few:
            return NO_FIGURE
        if self.is_bound:
            return f"<{math.ceil(self.value):,}"
        if self.overall is not None or self.spread is None:
            return self.figure()
        return f"{self.figure()} ±{float(f'{self.spread:.2g}'):.0%}"


class Case(Record):
    """One row of the table. `bench compare` matches cases by their names, which are unique."""

    name: str
    metrics: list[Metric]
    note: str = ""
    """A few words at the end of the row, such as what limited this case."""
    details: dict[str, Any] | None = None
    """Extra fields of this case that appear only in the JSON output."""

    def metric(self, key: str) -> Metric | None:
        return next((metric for metric in self.metrics if metric.key == key), None)


class Report(Record):
    """Everything that one run of a benchmark has found."""

    kind: str
    """The `engine bench` command that made the report: `mr`, `count`, `run` or `kv`."""
    title: str
    settings: dict[str, Any]
    """Plain values that define the work, such as the job and the size of its input. `bench compare`
    warns if they differ, so they contain no temporary path."""
    machine: dict[str, Any]
    """The hardware and software on which the benchmark ran, from `machine.describe_machine`."""
    cases: list[Case]
    findings: list[str]
    """Conclusions as sentences, the most important first."""
    warnings: list[str]
    """Reasons to doubt the figures, as sentences."""
    plots: list[Plot]
    tables: tuple[Table, ...] = ()
    """Further tables, such as a profile."""
    details: dict[str, Any] | None = None
    """Extra top-level fields that appear only in the JSON output."""
    answer: Sequence[str] = ()
    """The sentences that come before everything else: the main result, and then the verdict."""
    bars: Bars | None = None
    """The plot that shows the answer."""


class Bars(Record):
    """A bar chart of the times of several versions. Each bar has a name, and its seconds followed
    by their lower and upper bound if they are known."""

    title: str
    seconds: Sequence[tuple[str, Sequence[float]]]


class Table(Record):
    """A table of text cells. Its first row has the headings."""

    title: str
    rows: list[list[str]]


def tables_of(report: Report) -> list[Table]:
    """Return all tables of a report: its cases, with consecutive cases that have the same metrics
    in one table, followed by `report.tables`."""
    tables: list[Table] = []
    for case in report.cases:
        metrics = [metric for metric in case.metrics if metric.is_shown]
        headings = ["", *(metric.label for metric in metrics), ""]
        if not tables or tables[-1].rows[0] != headings:
            tables.append(Table("", [headings]))
        tables[-1].rows.append([case.name, *(metric.text() for metric in metrics), case.note])
    return [*tables, *report.tables]


def numeric_columns(table: Table) -> list[bool]:
    """Return for each column of a table whether it contains numbers. The first column, which names
    the rows, never counts as numeric."""
    columns = list(zip(*table.rows, strict=True))[1:]
    starts = [{cell.lstrip("+-±<")[:1] for cell in column[1:]} - {""} for column in columns]
    return [False, *(all(map(str.isdigit, column)) for column in starts)]


def to_json(report: Report) -> dict[str, Any]:
    """Return the object that `--json` prints."""
    return {
        "format": FORMAT,
        "kind": report.kind,
        "title": report.title,
        "settings": report.settings,
        "machine": report.machine,
        "cases": [_case_json(case) for case in report.cases],
        "findings": [*report.answer, *report.findings],
        "warnings": report.warnings,
        "plots": [
            {**plot._asdict(), "series": [series._asdict() for series in plot.series]}
            for plot in report.plots
        ],
        **(report.details or {}),
    }


def _case_json(case: Case) -> dict[str, Any]:
    metrics = {
        metric.key: {
            "label": metric.label,
            # Scripts read the figure of the table under this key.
            "median": metric.value,
            "overall": metric.overall,
            "too_few": metric.too_few,
            "is_bound": metric.is_bound,
            "spread": metric.spread,
            "samples": metric.samples,
            "better": metric.better,
        }
        for metric in case.metrics
    }
    return {"name": case.name, "metrics": metrics, "note": case.note, **(case.details or {})}


def from_json(value: Any, name: str) -> Report:
    """Rebuild a report from the output of `--json`, without its findings, plots, tables and
    details.

    Raises UsageError if `value` is not such output. `name` is the file's name, for the message.
    """
    advice = "save the output of `engine bench … --json`"
    if isinstance(value, dict) and value.get("error"):
        raise UsageError(f"{name} is from a benchmark that failed: run it again.")
    try:
        if value["format"] != FORMAT:
            raise UsageError(
                f"{name} has the format {value['format']!r}, not {FORMAT!r}: {advice}."
            )
        cases = [_parse_case(case) for case in value["cases"]]
        settings, machine = {**value["settings"]}, {**value["machine"]}
        warnings = [str(text) for text in value["warnings"]]
        return Report(
            str(value["kind"]), str(value["title"]), settings, machine, cases, [], warnings, []
        )
    except AttributeError, KeyError, OverflowError, TypeError, ValueError:
        raise UsageError(f"{name} is not the result of a benchmark: {advice}.") from None


def _parse_case(case: dict[str, Any]) -> Case:
    metrics = []
    for key, metric in case["metrics"].items():
        samples = [float(sample) for sample in metric["samples"]]
        overall = None if metric.get("overall") is None else float(metric["overall"])
        if not samples or not all(abs(number) < 1e100 for number in [*samples, overall or 0]):
            raise ValueError(key)
        if metric["better"] not in ("higher", "lower", ""):
            raise ValueError(key)
        label, marks = str(metric["label"]), map(bool, map(metric.get, ("too_few", "is_bound")))
        metrics.append(Metric(key, label, samples, metric["better"], overall, *marks))
    return Case(str(case["name"]), metrics)
