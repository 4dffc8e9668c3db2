"""Results of the benchmarks of jobs, as Markdown tables and as JSON.

In the tables, `x limit` is the median wall time divided by that of the table's "limit", its
hand-tuned best case. For word count that is the C program of `--limit-source`, or by default
`limit.c`. `MB/s a core` divides by the CPU seconds of all processes, so more threads do not improve
it. *others* marks a row that other processes disturbed in most rounds: use its CPU seconds. *first
run* marks a row that was measured only once, because more runs would have exceeded `--patience`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from harness.rounds import FOREIGN_MAX, Result
from harness.targets import Target, target_lines, target_values

from engine.bench.stopwatch import Measurement

MB = 1e6


class Table(NamedTuple):
    """Results that were measured in the same rounds."""

    kind: str
    """The kind of table, such as "natural" or "sort", which selects its performance targets in
    `targets.RULES`."""
    title: str
    about: str
    rows: tuple[Result, ...]
    figures: Mapping[str, float] = MappingProxyType({})
    """Additional figures, such as "memory" (bytes)."""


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
    """Return the successful row of kind "limit" (a hand-tuned best case) that has the most workers,
    or None."""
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
