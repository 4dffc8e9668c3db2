"""Writer of metrics in the text format of Prometheus (exposition format 0.0.4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import accumulate

from engine.runtime.histogram import BOUNDS, DurationHistogram
from engine.sansio import SECOND

Labels = Mapping[str, object]
Series = tuple[Labels, float | str]
"""One time series of a metric: its labels and its current value. A value given as a string is
written without formatting."""

_BUCKET_LABELS = (*[f"{bound / SECOND:g}" for bound in BOUNDS], "+Inf")


class MetricsText:
    """Builder of a page of Prometheus metrics whose names begin with `prefix`.

    The series of each metric are grouped under its HELP and TYPE lines. A metric without series is
    left out, unless `lists_empty` is true.
    """

    def __init__(self, prefix: str, *, lists_empty: bool = False) -> None:
        self.labels: Labels = {}
        """Labels to attach to every series that is added from here on."""
        self._prefix, self._lists_empty = prefix, lists_empty
        self._metrics: dict[str, list[str]] = {}

    def add(self, name: str, description: str, rows: Iterable[Series]) -> None:
        """Add series to a gauge, or to a counter if the name ends with `_total`."""
        lines = [self._line(name, labels, value) for labels, value in rows]
        self._extend(name, "counter" if name.endswith("_total") else "gauge", description, lines)

    def add_histograms(
        self, name: str, description: str, rows: Iterable[tuple[Labels, Mapping[str, int]]]
    ) -> None:
        """Add the histogram metric `NAME_seconds`, with one histogram per row. A row is a pair of
        labels and a replica's status figures, a dict with counts such as `NAME_to_250us`. Rows
        whose figures lack this histogram are skipped."""
        metric, lines = f"{name}_seconds", []
        for labels, figures in rows:
            if histogram := DurationHistogram.from_figures(name, figures):
                for bound, count in zip(_BUCKET_LABELS, accumulate(histogram.counts), strict=True):
                    lines.append(self._line(f"{metric}_bucket", {**labels, "le": bound}, count))
                lines.append(self._line(f"{metric}_sum", labels, f"{histogram.total / SECOND:.6f}"))
                lines.append(self._line(f"{metric}_count", labels, sum(histogram.counts)))
        self._extend(metric, "histogram", description, lines)

    def render(self) -> str:
        """Return all metrics in the text format of Prometheus."""
        return "\n".join([line for lines in self._metrics.values() for line in lines]) + "\n"

    def _line(self, name: str, labels: Labels, value: float | str) -> str:
        pairs = [f'{label}="{_escape(text)}"' for label, text in {**self.labels, **labels}.items()]
        if not isinstance(value, str):
            value = str(int(value)) if value == int(value) else f"{value:.3f}"
        return f"{self._prefix}{name}{{{','.join(pairs)}}} {value}"

    def _extend(self, name: str, kind: str, description: str, lines: list[str]) -> None:
        if lines or self._lists_empty:
            metric = self._prefix + name
            head = [f"# HELP {metric} {description}", f"# TYPE {metric} {kind}"]
            self._metrics.setdefault(name, head).extend(lines)


def _escape(value: object) -> str:
    return str(value).replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
