"""Results as Markdown tables, as JSON and as a plot.

In the tables, `x limit` is the median wall time divided by that of the table's limit: the given
`wc_limit` if there was one, otherwise the C program that uses the kernel's headers. `MB/s a core`
divides by the CPU seconds of all processes, so more threads do not improve it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from harness import FOREIGN_MAX, Result

from engine.bench.stopwatch import Measurement

MB = 1e6
TEXTS = ("books", "small", "natural")
"""Kinds of tables that only differ in size."""
COLOURS = {"engine": "#c44e52", "limit": "#4c72b0", "floor": "#8c8c8c", "peer": "#ccb974"}


class Table(NamedTuple):
    """Results that were measured in the same rounds."""

    kind: str
    """Kind that selects targets and plots: "natural", "cardinal", "cold" …"""
    title: str
    about: str
    rows: tuple[Result, ...]
    figures: Mapping[str, float] = MappingProxyType({})
    """Additional figures, such as "noticed" (milliseconds)."""


class Target(NamedTuple):
    """A figure with its target. `value` is None if a part of it was not measured."""

    text: str
    value: float | None
    bound: float
    unit: str
    at_least: bool = False
    """The bound is a minimum, not a maximum."""

    @property
    def met(self) -> bool | None:
        if self.value is None:
            return None
        return self.value >= self.bound if self.at_least else self.value <= self.bound


class Results(NamedTuple):
    """Results of one run of the benchmark."""

    machine: dict[str, Any]
    tables: tuple[Table, ...]
    goals: tuple[Target, ...]
    missing: dict[str, str]


def wrong_answers(table: Table) -> list[str]:
    """Return one sentence for each wrong output of engine."""
    return [
        f"{row.name} on {table.title}: {row.answer}"
        for row in table.rows
        if row.kind == "engine" and row.answer not in ("equal", "n/a")
    ]


def finish(results: Results, path: Path) -> None:
    """Print the targets and the missing competitors, and write all measurements to `path`."""
    print(target_lines(results.goals), missing_lines(results.missing), sep="\n\n")
    path.write_text(as_json(results))


# --- Markdown ------------------------------------------------------------------------------------


def missing_lines(missing: Mapping[str, str]) -> str:
    lines = [f"- {name}: {why}" for name, why in sorted(missing.items())] or ["- none"]
    return "\n".join(["### Not measured", "", *lines])


def machine_lines(machine: dict[str, Any]) -> str:
    software = ", ".join(f"{name} {version}" for name, version in machine["versions"].items())
    memory = machine["memory_bytes"] / 2**30
    return (
        f"{machine['when']}, {machine['cpu']}, {machine['cores']} cores, {memory:.0f} GiB, "
        f"{machine['system']}, {machine['filesystem']}, load {machine['load'][0]:.1f}  \n"
        f"{machine['python']}, kernel for {', '.join(machine['isa']) or '(not built)'}, "
        f"commit {machine['commit'] or '(none)'}  \n{software}"
    )


def table_lines(table: Table) -> str:
    limit = limit_of(table.rows)
    base = limit.wall if limit else None
    head = (
        "| | wall s (min..max, n) | MB/s | MB/s a core | CPU s | tree MB | largest MB |"
        " x limit | answer |"
    )
    lines = [f"### {table.title}", "", table.about, "", head, "|---" * 9 + "|"]
    ordered = sorted(table.rows, key=lambda row: row.failed * 1e9 + row.wall)
    return "\n".join([*lines, *(result_line(row, base) for row in ordered)])


def limit_of(rows: Iterable[Result]) -> Result | None:
    """Return the limit with most workers."""
    limits = [row for row in rows if row.kind == "limit" and not row.failed]
    return max(limits, key=lambda row: row.workers, default=None)


def result_line(row: Result, base: float | None) -> str:
    walls = [turn.wall for turn in row.counted]
    first = "" if row.turns else ", first run"
    foreign = f" (others: {row.foreign:.1f} cores)" if (row.foreign or 0) > FOREIGN_MAX else ""
    ratio = f"{row.wall / base:.2f}" if base and not row.failed else "-"
    answer = row.answer if row.answer in ("equal", "n/a") else f"**{row.answer}**"
    note = f" ({row.note})" if row.note else ""
    return (
        f"| {row.name.replace('|', chr(92) + '|')}{note} | {row.wall:.3f}"
        f" ({min(walls):.3f}..{max(walls):.3f}, {len(walls)}{first}){foreign}"
        f" | {speed(row.bytes, row.wall)} | {speed(row.bytes, row.cpu)} | {row.cpu:.2f}"
        f" | {row.tree / MB:.0f} | {row.largest / MB:.0f} | {ratio} | {answer} |"
    )


def speed(size: int, seconds: float) -> str:
    return f"{size / MB / seconds:.1f}" if size and seconds else "-"


def target_lines(goals: Sequence[Target]) -> str:
    marks = {True: "met", False: "**missed**", None: "not measured"}
    lines = ["### Targets", "", "| figure | measured | target | result |", "|---|---|---|---|"]
    for goal in goals:
        value = "-" if goal.value is None else f"{goal.value:.4g} {goal.unit}"
        bound = f"at {'least' if goal.at_least else 'most'} {goal.bound:g} {goal.unit}"
        text = goal.text.replace("|", "\\|")
        lines.append(f"| {text} | {value} | {bound} | {marks[goal.met]} |")
    return "\n".join(lines)


# --- JSON ----------------------------------------------------------------------------------------


def as_json(results: Results) -> str:
    return json.dumps(
        {
            "machine": results.machine,
            "tables": [
                {
                    "kind": table.kind,
                    "title": table.title,
                    "about": table.about,
                    "figures": dict(table.figures),
                    "limit": limit.name if (limit := limit_of(table.rows)) else None,
                    "rows": [result_values(row) for row in table.rows],
                }
                for table in results.tables
            ],
            "goals": target_values(results.goals),
            "missing": results.missing,
        },
        indent=1,
    )


def target_values(goals: Iterable[Target]) -> list[dict[str, Any]]:
    return [{**goal._asdict(), "met": goal.met} for goal in goals]


def read_targets(values: Iterable[Mapping[str, Any]]) -> list[Target]:
    """Return the targets that `target_values` made."""
    return [Target(*(value[name] for name in Target._fields)) for value in values]


def result_values(row: Result) -> dict[str, Any]:
    """Return all measurements, and the medians that the tables show."""
    return {
        "name": row.name,
        "kind": row.kind,
        "workers": row.workers,
        "bytes": row.bytes,
        "wall": row.wall,
        "cpu": row.cpu,
        "tree_bytes": row.tree,
        "largest_bytes": row.largest,
        "answer": row.answer,
        "note": row.note,
        "first": measurement_values(row.first),
        "turns": [measurement_values(turn) for turn in row.turns],
    }


def measurement_values(turn: Measurement) -> dict[str, Any]:
    return dict(turn._asdict())


# --- plot ----------------------------------------------------------------------------------------


def plot(results: Results, path: Path) -> str:
    """Plot one panel for each table, and one for speed and size. Returns "" or why there is no
    plot."""
    try:
        import matplotlib  # type: ignore[import-not-found, unused-ignore]
    except ImportError:
        return "matplotlib is not installed (extra `bench`): no plot"
    matplotlib.use("Agg")
    from matplotlib import pyplot

    tables = [table for table in results.tables if any(row.bytes for row in table.rows)]
    columns = 2
    lines = (len(tables) + 2) // columns
    figure, axes = pyplot.subplots(
        lines, columns, figsize=(14, 4.2 * lines), squeeze=False, layout="constrained"
    )
    panels = list(axes.flat)
    for panel, table in zip(panels, tables, strict=False):
        bar_panel(panel, table)
    size_panel(panels[len(tables)], tables)
    for panel in panels[len(tables) + 1 :]:
        panel.set_axis_off()
    machine = results.machine
    figure.suptitle(f"{machine['cpu']}, {machine['cores']} cores, {machine['when'][:10]}")
    figure.savefig(path, dpi=110)
    pyplot.close(figure)
    return ""


def bar_panel(panel: Any, table: Table) -> None:
    """Plot the median wall time of each row, with its range."""
    rows = sorted((row for row in table.rows if not row.failed), key=lambda row: -row.wall)
    walls = [row.wall for row in rows]
    below = [row.wall - min(turn.wall for turn in row.counted) for row in rows]
    above = [max(turn.wall for turn in row.counted) - row.wall for row in rows]
    names = [row.name if row.answer in ("equal", "n/a") else f"{row.name} *" for row in rows]
    panel.barh(
        names,
        walls,
        xerr=[below, above],
        color=[COLOURS[row.kind] for row in rows],
        error_kw={"elinewidth": 0.8},
    )
    if walls and max(walls) > 5 * min(walls):  # otherwise bars from zero show more
        panel.set_xscale("log")
    panel.tick_params(axis="y", labelsize=7)
    panel.set_xlabel("seconds, whole process (* another answer)")
    panel.set_title(table.title)


def size_panel(panel: Any, tables: Sequence[Table]) -> None:
    """Plot MB/s over the input size, with a line for each competitor that ran on more than one."""
    series: dict[str, list[tuple[int, float]]] = {}
    kinds: dict[str, str] = {}
    for table in tables:
        if table.kind not in TEXTS:
            continue
        for row in table.rows:
            if not row.failed and row.bytes:
                series.setdefault(row.name, []).append((row.bytes, row.bytes / MB / row.wall))
                kinds[row.name] = row.kind
    for name, points in series.items():
        sizes, speeds = zip(*sorted(points), strict=True)
        panel.loglog(sizes, speeds, "o-", color=COLOURS[kinds[name]], linewidth=1)
        panel.annotate(name, (sizes[-1], speeds[-1]), fontsize=6)
    panel.set_xlabel("bytes of input")
    panel.set_ylabel("MB/s")
    panel.set_title("speed and size, text")
