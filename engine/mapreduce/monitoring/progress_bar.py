"""Progress line on stderr: redrawn in place on a terminal, appended now and then to a log."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from engine.mapreduce.units import format_bytes, format_duration, plural
from engine.terminal import can_redraw, print_notice, redraw_line, terminal_width

if TYPE_CHECKING:
    from engine.mapreduce.monitoring.progress_meter import Estimate, ProgressMeter
    from engine.mapreduce.scheduling.scheduler import JobProgress

REFRESH_SECONDS = 0.2
LOG_SECONDS = 10.0
"""Interval between the lines of one phase, if stderr is not a terminal."""


class _Line:
    """Base class of the progress lines, which decides when a line is due and draws it."""

    def __init__(self, now: float) -> None:
        self._in_place = can_redraw()
        self._next_refresh = now + REFRESH_SECONDS
        self._phase = ""
        """Phase of the last line; "" before the first."""

    def _is_due(self, phase: str, now: float) -> bool:
        """Return whether to draw the line now: if the refresh interval has passed, or, in a log
        file, if a new phase has begun."""
        return now >= self._next_refresh or not (self._in_place or phase == self._phase)

    def _draw(self, phase: str, parts: list[str], now: float) -> None:
        self._next_refresh = now + (REFRESH_SECONDS if self._in_place else LOG_SECONDS)
        self._phase = phase
        width = terminal_width(sys.stderr)
        show_line(fit_line(parts, width) if width else "  ".join(parts))

    def close(self) -> None:
        """Erase the line from a terminal."""
        if self._in_place and self._phase:
            show_line("")


class ProgressBar(_Line):
    """Draws the progress of a job."""

    def __init__(self, meter: ProgressMeter, now: float) -> None:
        super().__init__(now)
        self._meter = meter

    def update(self, now: float) -> None:
        """Draw the line if it is due; otherwise this is cheap."""
        status = self._meter.scheduler.status()
        if self._is_due(status.phase, now) and status.phase in ("map", "reduce", "publish"):
            parts = line_parts(self._meter.estimate(now), status, self._meter.plan.request.step)
            self._draw(status.phase, parts, now)


class FractionBar(_Line):
    """Draws the progress of one phase outside a job, such as `sort 62 %  12 s left`."""

    def __init__(self, phase: str, now: float) -> None:
        super().__init__(now)
        self._name, self._started_at = phase, now

    def update(self, fraction: float, now: float) -> None:
        """Draw the line if it is due. The fraction is an estimate, and may exceed 1."""
        if not self._is_due(self._name, now):
            return
        parts = [f"{self._name} {min(99, int(100 * fraction))} %"]
        if 0.01 <= fraction < 1:
            seconds_left = (now - self._started_at) * (1 - fraction) / fraction
            parts.append(f"{format_duration(max(0.1, seconds_left))} left")
        self._draw(self._name, parts, now)


def line_parts(estimate: Estimate, status: JobProgress, step: tuple[int, int]) -> list[str]:
    """Return the texts that make up the progress line, the most important first.

    For example `step 1/2 map 62 %`, `12 s left`, `811 MB/s`, `1 death`, ….
    """
    head = f"step {step[0]}/{step[1]} {status.phase}" if step[1] > 1 else status.phase
    if status.phase == "publish":
        return [head]
    parts = [f"{head} {int(100 * estimate.fraction)} %"]
    if estimate.seconds_left is not None:
        parts.append(f"{format_duration(max(0.1, estimate.seconds_left))} left")
    if status.phase == "map" and estimate.bytes_per_second:
        parts.append(f"{format_bytes(estimate.bytes_per_second)}/s")
    if status.deaths:
        parts.append(plural(status.deaths, "death"))
    if status.phase == "map":
        parts.append(f"{status.tasks_done}/{status.tasks} splits committed")
    else:
        parts.append(f"{status.partitions_done}/{status.partitions} partitions")
    return [*parts, plural(status.workers, "worker")]


def fit_line(parts: list[str], columns: int) -> str:
    """Join as many of the parts as fit into a line of `columns` characters. The last column stays
    free, since some terminals wrap there."""
    count = len(parts)
    while count > 1 and len("  ".join(parts[:count])) >= columns:
        count -= 1
    return "  ".join(parts[:count])[: columns - 1]


def show_line(text: str) -> None:
    """Show a progress line on stderr now: in place on a terminal, or else as a new line. An empty
    text erases the line from a terminal."""
    try:
        if can_redraw():
            redraw_line(text)
        elif text:
            print_notice(text)
    except OSError:
        pass  # a closed terminal or a full log must not end the job
