"""Charts of a job's status as inline SVG: timeline, partition sizes and input rate.

Horizontal positions are percentages, so a chart fits any width without a script, and its text keeps
its size. The charts show only numbers and fixed labels, never text that comes from a job, so
nothing here needs escaping.
"""

from __future__ import annotations

from collections import defaultdict
from math import ceil, floor, log10
from typing import Any

from engine.mapreduce.units import format_bytes, format_duration, plural

BARS_MAX = 200
SKEW_MIN = 2.0
"""The largest partition is highlighted as skewed if it is at least this many times as large as the
mean."""
LEGEND = {
    "map": "map",
    "map running": "running map",
    "uncommitted": "not yet committed",
    "commit": "writing a run",
    "reduce": "reduce",
    "reduce running": "running reduce",
    "backup": "second copy",
    "discarded": "not needed",
    "failed": "failed or lost",
}
OUTCOMES = {
    "running": "running",
    "uncommitted": "not yet committed",
    "done": "done",
    "failed": "failed",
    "lost": "lost with its worker",
    "discarded": "not needed",
}
_FAILURES = ("failed", "lost")

Status = dict[str, Any]


def _percent(part: float, whole: float) -> str:
    return f"{100 * part / whole:.3f}%" if whole else "0%"


def meter(fraction: float, kind: str) -> str:
    """Return a progress bar as SVG, in the colour for this `kind` of task."""
    bar = f'<rect class="{kind}" width="{_percent(fraction, 1)}" height="100%" rx="4"/>'
    return f'<svg class="meter" aria-hidden="true">{bar}</svg>'


# --- timeline ------------------------------------------------------------------------------------


def legend(spans: list[Status]) -> str:
    """Return the HTML legend of the timeline, with only the colours that its bars (`spans`) use."""
    used = {span["kind"] for span in spans}
    used |= {"failed" if span["outcome"] in _FAILURES else span["outcome"] for span in spans}
    used |= {f"{span['kind']} {span['outcome']}" for span in spans}
    used |= {"backup" for span in spans if span["backup"]}
    items = [
        f'<li><svg aria-hidden="true"><rect class="{name}" width="100%" height="100%" rx="2"/>'
        f"</svg>{text}</li>"
        for name, text in LEGEND.items()
        if name in used
    ]
    return f'<ul class="legend">{"".join(items)}</ul>'


def timeline(status: Status) -> str:
    """Return the HTML timeline of a job: one row per worker, with a bar for each of its tasks,
    above a time axis."""
    seconds = status["seconds"]
    by_node = defaultdict(list)
    for span in status["timeline"]:
        by_node[span["node"]].append(span)
    rows = []
    if status["step_count"] > 1:
        marks = [(step["start"], str(step["step"])) for step in status["steps"]]
        rows.append(f"<span>step</span>{_axis(marks, seconds)}")
    for worker in status["workers"]:
        # In a pipeline, the worker of a later step continues the lane of a dead one.
        errors = [error for error in status["errors"] if error["node"] == worker["node"]]
        deaths = {error["seconds"] for error in errors if error["kind"] == "death"}
        deaths |= {worker["died_at"]} - {None}
        if status["step_count"] > 1 and not worker["alive"]:
            worker = worker | {"pid": None}  # the lane is that of several processes
        rows.append(_lane(worker, by_node[worker["node"]], sorted(deaths), seconds))
    return f'<div class="card lanes">{"".join(rows)}<span></span>{_time_axis(seconds)}</div>'


def _lane(worker: Status, spans: list[Status], deaths: list[float], seconds: float) -> str:
    # Failures are drawn last, so that merged neighbours do not hide them.
    spans = sorted(spans, key=lambda span: (span["outcome"] in _FAILURES, span["backup"]))
    shapes = [_span(span, seconds) for span in spans]
    tasks = [span for span in spans if span["kind"] != "commit"]
    done = sum(span["tasks"] for span in tasks if span["outcome"] == "done")
    failed = sum(span["tasks"] for span in tasks if span["outcome"] in _FAILURES)
    name, style = f"worker {worker['node']}", ""
    note = f"pid {worker['pid']}" if worker["pid"] else ""
    label = f"{name}: {plural(done, 'task')} done, {failed:,} failed or lost"
    for died_at in deaths:
        text = f"died after {format_duration(died_at)}"
        style, label = ' class="dead"', f"{label}; {text}"
        shapes.append(
            f'<rect class="death" x="{_percent(died_at, seconds)}" y="-2" width="3" '
            f'height="26"><title>{text}</title></rect>'
        )
    return (
        f"<span{style}>{name}<small>{note}</small></span>"
        f'<svg class="lane" role="img" aria-label="{label}">{"".join(shapes)}</svg>'
    )


def _span(span: Status, seconds: float) -> str:
    length = span["end"] - span["start"]
    width = _percent(max(length, seconds / 500), seconds)
    place = f'x="{_percent(span["start"], seconds)}" width="{width}"'
    noun = {"map": "split", "commit": "run", "reduce": "partition"}[span["kind"]]
    what = plural(span["tasks"], noun)
    if span["tasks"] == 1 and noun != "run":
        what = f"{noun} {span['task']}"
    what = f"second copy of {what}" if span["backup"] else what
    title = f"<title>{what}: {OUTCOMES[span['outcome']]}, {format_duration(length)}</title>"
    # Outlines separate tasks, but would cover narrow ones.
    outline = " task" if length > seconds / 150 else ""
    style = f"{span['kind']} {span['outcome']}{outline}"
    shape = f'<rect class="{style}" {place} height="22">{title}</rect>'
    if span["backup"]:
        shape += f'<rect class="backup" {place} height="8">{title}</rect>'
    return shape


def _time_axis(seconds: float) -> str:
    """Return an SVG time axis for a duration of `seconds`, with up to eight labels at round
    times."""
    rough = max(seconds, 0.008) / 8
    power = 10.0 ** floor(log10(rough))
    steps = [power, 2 * power, 5 * power, 10 * power]
    if rough > 10:
        steps = [15, 30, 60, 120, 300, 600, 900, 1800, 3600 * ceil(rough / 3600)]
    step = next(one for one in steps if one >= rough)
    times = [index * step for index in range(8) if index * step < 0.9 * seconds]
    marks = [(time, _time_label(time, step)) for time in times]
    return _axis(marks, seconds, thin_out=len(marks) > 4)


def _time_label(time: float, step: float) -> str:
    if step >= 3600:
        return f"{time / 3600:g} h"
    if step >= 60:
        return f"{time / 60:g} min"
    return f"{time:g} s"


def _axis(marks: list[tuple[float, str]], seconds: float, thin_out: bool = False) -> str:
    """Return an SVG axis with a label at each (time, text) of `marks`. With `thin_out`, every
    second label is hidden on a narrow page."""
    shapes = []
    for index, (time, label) in enumerate(marks):
        x = _percent(time, seconds)
        style = ' class="minor"' if thin_out and index % 2 else ""
        shapes.append(f'<line x1="{x}" x2="{x}" y1="2" y2="16"/>')
        shapes.append(f'<text{style} x="{x}" dx="4" y="14">{label}</text>')
    return f'<svg class="axis" aria-hidden="true">{"".join(shapes)}</svg>'


# --- partitions and rate -------------------------------------------------------------------------


def partitions(sizes: list[int]) -> str:
    """Return an HTML bar chart of the partitions' sizes. If there are more than `BARS_MAX`
    partitions, each bar shows the largest of several neighbouring ones."""
    largest, mean = max(sizes), sum(sizes) / len(sizes)
    group = ceil(len(sizes) / BARS_MAX)
    count = ceil(len(sizes) / group)
    skewed = largest >= SKEW_MIN * mean
    bars = []
    for index in range(count):
        members = range(index * group, min(len(sizes), (index + 1) * group))
        partition = max(members, key=sizes.__getitem__)
        size = sizes[partition]
        height = max(size, largest / 100) if size else 0
        bars.append(
            f'<rect class="{"largest" if skewed and size == largest else "reduce"}" '
            f'x="{_percent(index + 0.1, count)}" width="{_percent(0.8, count)}" '
            f'y="{_percent(largest - height, largest)}" height="{_percent(height, largest)}">'
            f"<title>partition {partition}: {format_bytes(size)}</title></rect>"
        )
    level = _percent(largest - mean, largest)
    bars.append(f'<line class="mean" x1="0" x2="100%" y1="{level}" y2="{level}"/>')
    ratio = f"{largest / mean:.1f} × the mean"
    text = (
        f"The largest is partition {sizes.index(largest)} with {format_bytes(largest)}, "
        f"{f'<b>{ratio}</b>' if skewed else ratio} of {format_bytes(mean)} (dashed)."
    )
    if group > 1:
        text += f" Each bar shows the largest of {group} partitions."
    return (
        f'<div class="card"><p class="small">{format_bytes(largest)}</p>'
        f'<svg class="plot" role="img" aria-label="Bytes per partition">{"".join(bars)}</svg>'
        f'<p class="small ends"><span>partition 0</span><span>{len(sizes) - 1}</span></p></div>'
        f'<p class="note">{text}</p>'
    )


def rate(rates: list[list[float]], seconds: float) -> str:
    """Return an HTML chart of the input rate over time. `rates` are pairs of (time, MB per second),
    each for the interval that ends at that time."""
    rates = _averages(rates, max(seconds / 100, min(1.0, seconds / 10)))
    peak = max(value for _, value in rates) or 1.0
    points, start = [], 0.0
    for end, value in rates:
        y = 100 - 98 * value / peak
        points += [f"{100 * time / seconds:.2f},{y:.1f}" for time in (start, end)]
        start = end
    curve, top = " ".join(points), f"{format_bytes(peak * 1e6)}/s"
    return (
        f'<div class="card"><p class="small">{top}</p><svg class="plot" role="img" '
        f'aria-label="At most {top}" viewBox="0 0 100 100" preserveAspectRatio="none">'
        f'<polygon class="area" points="0,100 {curve} {100 * start / seconds:.2f},100"/>'
        f'<polyline class="curve" points="{curve}"/></svg>{_time_axis(seconds)}</div>'
    )


def _averages(rates: list[list[float]], interval: float) -> list[list[float]]:
    """Average the input rates over intervals of at least `interval` seconds. The raw rates are
    spiky, since workers read a whole split at a time."""
    averages, amount, start, before = [], 0.0, 0.0, 0.0
    for end, value in rates:
        amount, before = amount + value * (end - before), end
        if end > start and (end - start >= interval or end == rates[-1][0]):
            averages.append([end, amount / (end - start)])
            amount, start = 0.0, end
    return averages
