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


class ProgressBar:
    """Draws the progress of a job. `update` is cheap when it need not draw."""

    def __init__(self, meter: ProgressMeter, now: float) -> None:
        self._meter = meter
        self._in_place = can_redraw()
        self._next_refresh = now + REFRESH_SECONDS
        self._phase = ""
        """Phase of the last line; "" before the first."""

    def update(self, now: float) -> None:
        """Draw the line when its interval has passed; in a log, also when a phase begins."""
        status = self._meter.scheduler.status()
        if now < self._next_refresh and (self._in_place or status.phase == self._phase):
            return
        if status.phase not in ("map", "reduce", "publish"):
            return
        self._next_refresh = now + (REFRESH_SECONDS if self._in_place else LOG_SECONDS)
        self._phase = status.phase
        parts = line_parts(self._meter.estimate(now), status, self._meter.plan.request.step)
        width = terminal_width(sys.stderr)
        show_line(fit_line(parts, width) if width else "  ".join(parts))

    def close(self) -> None:
        """Erase the line from a terminal."""
        if self._in_place and self._phase:
            show_line("")


def line_parts(estimate: Estimate, status: JobProgress, step: tuple[int, int]) -> list[str]:
    """Return the parts of the line, the most important first.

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
    """Return as many parts as fit. The last column stays free, since some terminals wrap there."""
    count = len(parts)
    while count > 1 and len("  ".join(parts[:count])) >= columns:
        count -= 1
    return "  ".join(parts[:count])[: columns - 1]


def show_line(text: str) -> None:
    """Show any progress line at once; "" erases it from a terminal."""
    try:
        if can_redraw():
            redraw_line(text)
        elif text:
            print_notice(text)
    except OSError:
        pass  # a closed terminal or a full log must not end the job
