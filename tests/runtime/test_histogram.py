"""Histogram of durations, compared with the durations themselves."""

import random

import pytest

from engine.runtime.histogram import BOUNDS, DurationHistogram
from engine.sansio import SECOND


def histogram_of(*durations):
    histogram = DurationHistogram()
    for duration in durations:
        histogram.observe(duration)
    return histogram


@pytest.mark.parametrize("fraction", [0.5, 0.99])
def test_quantile_is_in_the_bucket_of_the_exact_one(fraction):
    rng = random.Random(1)
    for scale in (10**5, 10**6, 10**8):
        durations = sorted(int(rng.expovariate(1 / scale)) for _ in range(1000))
        exact = durations[int(1000 * fraction) - 1]
        low, high = max(b for b in BOUNDS if b < exact), min(b for b in BOUNDS if b >= exact)
        assert low < histogram_of(*durations).quantile(fraction) * SECOND <= high


def test_quantile_at_the_edges():
    assert histogram_of().quantile(0.5) is None
    assert histogram_of(0).quantile(0.5) == 12.5e-6
    assert histogram_of(1_000_000).quantile(0.5) == 0.0008, "a bound belongs to the lower bucket"
    assert histogram_of(99 * SECOND).quantile(0.5) == 10


def test_figures_keep_their_names_and_all_buckets():
    histogram = histogram_of(1000, 1_200_000, 1_300_000, 11 * SECOND)
    figures = histogram.as_figures("x")
    assert figures == {"x_sum_us": 11_002_501, "x_to_25us": 1, "x_to_1500us": 2, "x_longer": 1}
    copy = DurationHistogram.from_figures("x", figures)
    assert (copy.counts, copy.total) == (histogram.counts, histogram.total)
    assert DurationHistogram.from_figures("y", figures) is None
