"""Performance targets, checked against the tables of one run.

All figures are medians of interleaved rounds on a warm page cache. Ratios are to a row of the same
table; if that row was not measured, the target reads "not measured" instead of an estimate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from harness import Result
from report import MB, Table, Target

FASTER_THAN_AT_15_MB = ("multiprocessing.Pool", "Polars", "DuckDB", "tr | mawk")
FRAMEWORKS = ("mrjob", "Dask bag", "Ray Core", "Spark RDD")


def check_targets(tables: Sequence[Table]) -> tuple[Target, ...]:
    return tuple(
        goal for table in tables if table.kind in RULES for goal in RULES[table.kind](table)
    )


def find(table: Table, kind: str, name: str = "") -> Result | None:
    """Return the first successful row of this kind whose name contains `name`."""
    return next(
        (row for row in table.rows if row.kind == kind and name in row.name and not row.failed),
        None,
    )


def given_limit(table: Table) -> Result | None:
    """Return `wc_limit`, the reference of the targets. The kernel's own limit never replaces it."""
    rows = (row for row in table.rows if row.kind == "limit" and "kernel" not in row.name)
    return next(rows, None)


def ratio(row: Result | None, base: Result | None) -> float | None:
    return row.wall / base.wall if row and base else None


def seconds(row: Result | None) -> float | None:
    return row.wall if row else None


def start(table: Table) -> Iterable[Target]:
    ours = seconds(find(table, "engine"))
    yield Target("engine --version", None if ours is None else 1000 * ours, 50, "ms")


def books(table: Table) -> Iterable[Target]:
    yield Target(table.title, seconds(find(table, "engine")), 0.12, "s")


def small(table: Table) -> Iterable[Target]:
    ours = find(table, "engine")
    yield Target(table.title, seconds(ours), 0.15, "s")
    for name in FASTER_THAN_AT_15_MB:
        yield Target(
            f"{table.title} beside {name}", ratio(ours, find(table, "peer", name)), 1.0, "x"
        )


def natural(table: Table) -> Iterable[Target]:
    ours = find(table, "engine")
    yield Target(f"{table.title} beside wc_limit", ratio(ours, given_limit(table)), 1.3, "x")
    largest = ours.largest / MB if ours else None
    yield Target(f"{table.title}, peak RSS of the largest process", largest, 100, "MB")


def cardinal(table: Table) -> Iterable[Target]:
    value = ratio(find(table, "engine", "512 MB"), given_limit(table))
    yield Target(f"{table.title}, 512 MB a worker, beside wc_limit", value, 1.5, "x")


def killed(bound: float) -> Callable[[Table], Iterable[Target]]:
    def goals(table: Table) -> Iterable[Target]:
        value = ratio(find(table, "engine", "killed"), find(table, "engine", "clean"))
        yield Target(f"{table.title}, beside a clean run", value, bound, "x")
        yield Target(f"{table.title}, noticed", table.figures.get("noticed"), 20, "ms")

    return goals


def python_job(table: Table) -> Iterable[Target]:
    ours = find(table, "engine")
    by_hand = ratio(ours, find(table, "limit"))
    yield Target(f"{table.title} beside the hand-written program", by_hand, 1.1, "x")
    for name in FRAMEWORKS:
        text, peer = f"{table.title} beside {name}", find(table, "peer", name)
        if stopped := [row for row in table.rows if row.name == name and row.first.timed_out]:
            text, peer = f"{text} until it was stopped", stopped[0]
        yield Target(text, ratio(ours, peer), 1, "x")


def sort(table: Table) -> Iterable[Target]:
    gnu = find(table, "peer", "GNU sort")
    for row in table.rows:
        if row.kind == "engine" and not row.failed:
            yield Target(row.name, row.bytes / MB / row.wall, 150, "MB/s", at_least=True)
            yield Target(f"{row.name} beside GNU sort", ratio(row, gnu), 1, "x")
            bound = round(table.figures["memory"] / MB)
            yield Target(f"{row.name}, peak RSS of all processes", row.tree / MB, bound, "MB")


RULES: dict[str, Callable[[Table], Iterable[Target]]] = {
    "start": start,
    "books": books,
    "small": small,
    "natural": natural,
    "cardinal": cardinal,
    "killed natural": killed(1.1),
    "killed cardinal": killed(1.4),
    "python job": python_job,
    "sort": sort,
}
