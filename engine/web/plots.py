"""Line charts as inline SVG.

Positions are percentages, so a chart fits any width without a script, and its text keeps its size.
"""

from __future__ import annotations

import math
from itertools import count

from engine.record import Record
from engine.web.job_page import escape_text

COLOURS = 6
"""Number of different colours for curves, which the style sheet defines as the classes `s0`, `s1`,
and so on."""
DOTS_MAX = 24
"""Maximal number of points for which a curve is drawn with a dot at each point. A longer curve is
only a line."""


class Series(Record):
    """One curve of a plot; an `ideal` one is dashed and grey."""

    name: str
    points: list[tuple[float, float]]
    ideal: bool = False


class Plot(Record):
    """A line chart; its linear axes begin at 0."""

    title: str
    x_label: str
    y_label: str
    series: list[Series]
    marks: tuple[tuple[float, str], ...] = ()
    """Events on the x axis, such as (2.5, "leader killed")."""
    log_y: bool = False
    log_x: bool = False


class Axis(Record):
    """Axis of a chart, which runs from the first of `ticks` to the last. With `log`, it is
    logarithmic."""

    ticks: list[float]
    log: bool

    def percent(self, value: float) -> float:
        low, high = self.ticks[0], self.ticks[-1]
        if self.log:
            return 100 * math.log(max(value, low) / low) / math.log(high / low)
        return 100 * (value - low) / (high - low)


def format_number(value: float) -> str:
    """Format a number with three significant digits. A whole number, or one from 100 on, is written
    in full without decimals."""
    if value == int(value) or abs(value) >= 99.95:
        return f"{value:,.0f}"
    return f"{value:.{min(6, 2 - math.floor(math.log10(abs(value))))}f}"


def axis_for(values: list[float], *, log: bool = False) -> Axis:
    """Return an axis with a few round ticks that includes the values."""
    positive = [value for value in values if value > 0] or [1]
    largest = max(positive)
    if log:
        first = math.floor(math.log10(min(positive)))
        last = max(first + 1, math.ceil(math.log10(largest)))
        factors = (1, 2, 5) if last - first <= 2 else (1,)
        ticks = [factor * 10.0**power for power in range(first, last) for factor in factors]
        return Axis([*ticks, 10.0**last], True)
    unit = 10.0 ** math.floor(math.log10(largest / 4))
    step = next(unit * factor for factor in (1, 2, 5, 10) if largest <= 5 * unit * factor)
    if all(value == int(value) for value in positive):
        step = max(step, 1)
    return Axis([index * step for index in range(math.ceil(largest / step) + 1)], False)


def plot_html(plot: Plot) -> str:
    """Return a figure with the chart and its legend."""
    points = [point for series in plot.series for point in series.points]
    x = axis_for([x for x, _ in (*points, *plot.marks)], log=plot.log_x)
    y = axis_for([y for _, y in points], log=plot.log_y)
    shapes = [*_grid(x, y), *_marks(plot, x)]
    legend, numbers = [], count()
    for series in plot.series:
        number = 0 if series.ideal else next(numbers)
        style = "ideal" if series.ideal else f"s{number % COLOURS} d{number // COLOURS % 3}"
        shapes.append(f'<g class="series {style}">{_curve(plot, series, x, y)}</g>')
        sample = f'<svg class="series {style}"><line x2="100%" y1="50%" y2="50%"/></svg>'
        legend.append(f"<li>{sample}{escape_text(series.name)}</li>")
    title, x_label, y_label = map(escape_text, (plot.title, plot.x_label, plot.y_label))
    return (
        f'<figure class="card"><h2>{title}</h2><p class="small">{y_label}</p>'
        f'<svg class="chart" role="img" aria-label="{title}: {y_label} against {x_label}">'
        f'{"".join(shapes)}</svg><p class="small x">{x_label}</p>'
        f'<ul class="legend">{"".join(legend)}</ul></figure>\n'
    )


def _tick_label(value: float) -> str:
    for size, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{suffix}"
    return f"{value:g}"


def _grid(x: Axis, y: Axis) -> list[str]:
    shapes = []
    for tick in x.ticks:
        left = f"{x.percent(tick):.2f}%"
        shapes.append(f'<line class="grid" x1="{left}" x2="{left}" y2="100%"/>')
        shapes.append(f'<text class="x" x="{left}" y="100%" dy="18">{_tick_label(tick)}</text>')
    for tick in y.ticks:
        top = f"{100 - y.percent(tick):.2f}%"
        shapes.append(f'<line class="grid" x2="100%" y1="{top}" y2="{top}"/>')
        shapes.append(f'<text class="y" y="{top}" dx="-8" dy="4">{_tick_label(tick)}</text>')
    return shapes


def _marks(plot: Plot, x: Axis) -> list[str]:
    """Return the SVG for a plot's events: a vertical line and a label for each. If several events
    have the same text, only the first gets a label."""
    shapes = []
    rows: dict[str, int] = {}
    for value, text in plot.marks:
        percent, label = x.percent(value), escape_text(text)
        left = f"{percent:.2f}%"
        shapes.append(
            f'<line class="mark" x1="{left}" x2="{left}" y2="100%"><title>{label}</title></line>'
        )
        if text not in rows:
            rows[text] = 13 + 15 * len(rows)
            side = 'dx="-4" text-anchor="end"' if percent > 60 else 'dx="4"'
            shapes.append(f'<text class="event" x="{left}" y="{rows[text]}" {side}>{label}</text>')
    return shapes


def _curve(plot: Plot, series: Series, x: Axis, y: Axis) -> str:
    places = [(x.percent(a), 100 - y.percent(b)) for a, b in series.points]
    line = " ".join(f"{left:.2f},{top:.2f}" for left, top in places)
    shapes = [
        f'<svg viewBox="0 0 100 100" preserveAspectRatio="none"><polyline points="{line}"/></svg>'
    ]
    if not series.ideal and len(places) <= DOTS_MAX:
        for (left, top), (a, b) in zip(places, series.points, strict=True):
            tip = f"{plot.x_label}: {format_number(a)}, {plot.y_label}: {format_number(b)}"
            title = f"<title>{escape_text(tip)}</title>"
            shapes.append(f'<circle cx="{left:.2f}%" cy="{top:.2f}%" r="3.5">{title}</circle>')
    return "".join(shapes)
