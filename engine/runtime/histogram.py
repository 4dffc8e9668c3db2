"""Histogram of durations with fixed buckets, so that histograms of several processes can be added.

A replica sends its histograms in its status, as named integers ("figures") such as
`write_duration_to_250us`. Because the names contain the bounds of the buckets, the bounds must
never change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from itertools import accumulate

from engine.sansio import SECOND, Nanos

BOUNDS: tuple[Nanos, ...] = (
    *[step * 10**power for power in range(3, 9) for step in (10, 15, 25, 40, 60)][2:],
    10 * SECOND,
)
"""Inclusive upper bounds of the buckets, from 25 µs; a last bucket has all longer durations."""
WRITE_DURATION, READ_DURATION, FSYNC_DURATION = "write_duration", "read_duration", "fsync_duration"
"""Names of the histograms of a replica."""

_BUCKET_NAMES = (*[f"to_{bound // 1000}us" for bound in BOUNDS], "longer")


class DurationHistogram:
    """Latency histogram: the number of durations in each bucket, and the sum of all."""

    __slots__ = ("counts", "total")

    def __init__(self) -> None:
        self.counts = [0] * len(_BUCKET_NAMES)
        self.total: Nanos = 0

    def observe(self, duration: Nanos, count: int = 1) -> None:
        """Count a duration `count` times."""
        self.counts[bisect_left(BOUNDS, duration)] += count
        self.total += duration * count

    def add(self, other: DurationHistogram, sign: int = 1) -> None:
        """Add the durations of another histogram, or remove them with a `sign` of -1."""
        self.counts = [a + sign * b for a, b in zip(self.counts, other.counts, strict=True)]
        self.total += sign * other.total

    def quantile(self, fraction: float) -> float | None:
        """Return a quantile in seconds, or None without durations. It is interpolated within its
        bucket, as by `histogram_quantile` of Prometheus."""
        below = list(accumulate(self.counts, initial=0))
        if below[-1] <= 0:
            return None
        rank = fraction * below[-1]
        bucket = bisect_left(below, rank) - 1
        if bucket == len(BOUNDS):
            return BOUNDS[-1] / SECOND
        low, high = BOUNDS[bucket - 1] if bucket else 0, BOUNDS[bucket]
        return (low + (high - low) * (rank - below[bucket]) / self.counts[bucket]) / SECOND

    def as_figures(self, name: str) -> dict[str, int]:
        """Return the histogram as named integers for a replica's status: `NAME_sum_us`, and a count
        such as `NAME_to_250us` for each bucket that is not empty."""
        buckets = zip(_BUCKET_NAMES, self.counts, strict=True)
        figures = {f"{name}_{bucket}": count for bucket, count in buckets if count}
        return {f"{name}_sum_us": self.total // 1000, **figures}

    @classmethod
    def from_figures(cls, name: str, figures: Mapping[str, int]) -> DurationHistogram | None:
        """Rebuild the histogram `name` from the named integers that `as_figures` returned. Return
        None if `figures` does not contain it."""
        if f"{name}_sum_us" not in figures:
            return None
        histogram = cls()
        histogram.counts = [figures.get(f"{name}_{bucket}", 0) for bucket in _BUCKET_NAMES]
        histogram.total = figures[f"{name}_sum_us"] * 1000
        return histogram
