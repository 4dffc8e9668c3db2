"""Trimmed means of a benchmark's rounds, and their confidence intervals."""

from __future__ import annotations

import math
from functools import cache
from statistics import fmean, variance

ROUNDS_PER_OUTLIER = 5


def trimmed_mean(samples: list[float]) -> float:
    return fmean(_trimmed(samples))


def lower_bound(samples: list[float]) -> float:
    """Return the lower 95 % confidence bound of the trimmed mean of two or more samples."""
    return trimmed_mean(samples) - margin_of([samples], 0.1)


def _trimmed(samples: list[float]) -> list[float]:
    """Return the sorted samples without the lowest and the highest fifth."""
    cut = len(samples) // ROUNDS_PER_OUTLIER
    return sorted(samples)[cut : len(samples) - cut]


def margin_of(groups: list[list[float]], level: float) -> float:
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


@cache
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
