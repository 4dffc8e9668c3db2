"""Histograms of latencies. Unlike percentiles, those of several rounds can be added up."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate

from engine.sansio import SECOND, Nanos

MILLISECOND = SECOND // 1000
SLOWER_MIN = 5
"""A percentile is reported only if at least this many operations are expected to be slower than it.
With five, the chance that a run sees none of them is below 1 %."""


def operations_needed(share: float) -> int:
    """Return how many operations must be measured before the percentile `share`, such as 0.99, is
    reported."""
    return round(SLOWER_MIN / (1 - share))


class Latencies:
    """Histogram of latencies. It is stored in compact arrays, since a long run keeps thousands of
    histograms."""

    def __init__(self, histogram: Mapping[Nanos, int]) -> None:
        self._bounds = array("q", sorted(histogram))
        self._counts = array("q", (histogram[bound] for bound in self._bounds))
        self.count = sum(self._counts)

    @classmethod
    def total(cls, parts: Iterable[Latencies]) -> Latencies:
        histogram: Counter[Nanos] = Counter()
        for part in parts:
            for bound, count in zip(part._bounds, part._counts, strict=True):
                histogram[bound] += count
        return cls(histogram)

    @property
    def max_ms(self) -> float:
        return self._bounds[-1] / MILLISECOND if self.count else 0.0

    def percentile_ms(self, share: float) -> float:
        """Return the latency in ms that this share of the operations did not exceed, or 0 if the
        histogram is empty."""
        bucket = bisect_left([*accumulate(self._counts)], math.ceil(share * self.count))
        return self._bounds[bucket] / MILLISECOND if self.count else 0.0

    def reliable_ms(self, share: float) -> float | None:
        """Return a percentile, or None if there are too few operations for it."""
        return self.percentile_ms(share) if self.count >= operations_needed(share) else None
