"""Latency percentiles over time, from the increase of the replicas' histograms between samples.

The histograms of all replicas and groups are added first, since percentiles cannot be averaged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

from engine.runtime.histogram import (
    FSYNC_DURATION,
    READ_DURATION,
    WRITE_DURATION,
    DurationHistogram,
)
from engine.web.dashboard_data import HISTORY_SECONDS, StatusChange

KINDS = {"writes": WRITE_DURATION, "reads": READ_DURATION, "fsync": FSYNC_DURATION}
PERCENTILES = {"p50": 0.5, "p99": 0.99}
RECENT_SAMPLES = 10
"""Number of recent samples from which the percentiles shown next to a latency chart are
computed."""


class LatencyHistory:
    """History of the percentiles of one latency histogram, `name`, with one point for each interval
    between two polls of the replicas."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._points: deque[tuple[float, dict[str, float | None]]] = deque()
        self._recent: deque[DurationHistogram] = deque(maxlen=RECENT_SAMPLES)

    def add_interval(self, time: float, changes: Iterable[StatusChange]) -> None:
        """Add a point for the polling interval that ends at `time`, computed from how much each
        replica's histogram has grown during it."""
        increase = DurationHistogram()
        for earlier, status in changes:
            if (after := DurationHistogram.from_figures(self._name, dict(status.figures))) is None:
                continue
            if earlier is not None:
                before = DurationHistogram.from_figures(self._name, dict(earlier.figures))
                if before:
                    after.add(before, -1)
            if min(after.counts) >= 0:  # or else the replica has restarted unnoticed
                increase.add(after)
        self._recent.append(increase)
        self._points.append((time, _percentiles(increase)))
        while self._points[0][0] < time - HISTORY_SECONDS:
            self._points.popleft()

    def as_json(self, time: float) -> dict[str, Any]:
        """Return the history as a dict for JSON. Percentiles are in seconds, or None for an
        interval in which nothing was measured. `before` has the age of each point in seconds at
        `time`."""
        recent = DurationHistogram()
        for histogram in self._recent:
            recent.add(histogram)
        return {
            "before": [round(time - at, 1) for at, _ in self._points],
            **{name: [point[name] for _, point in self._points] for name in PERCENTILES},
            "recent": _percentiles(recent),
        }


def _percentiles(histogram: DurationHistogram) -> dict[str, float | None]:
    found = {name: histogram.quantile(fraction) for name, fraction in PERCENTILES.items()}
    return {name: None if seconds is None else round(seconds, 6) for name, seconds in found.items()}
