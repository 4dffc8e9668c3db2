"""Performance targets of jobs, checked against the results of one run.

A ratio is of the medians of two competitors that took turns in the same rounds, on a warm page
cache. If one of them was not measured, the target reads "not measured" instead of an estimate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from harness.rounds import Result
from harness.targets import Target

from jobs.competitors import TUNED_RUST
from jobs.report import MB, Table, limit_of

FASTER_THAN_AT_15_MB = ("multiprocessing.Pool", "DuckDB")
FRAMEWORKS = ("mrjob", "Dask bag", "Ray Core", "Spark RDD")
EVERYDAY_BOUNDS = {
    "words": {"": 1.0},
    "regex": {"": 1.0},
    "bigrams": {"": 1.3},
    "cities": {", by record": 5.0, ", in batches": 1.5},
    "filter": {"": 1.2},
    "spark": {"": 0.333},
    "TPC-H Q1": {"": 2.5},
}
"""Targets for the everyday jobs: job -> suffix of the name of engine's row -> maximum time relative
to the peer."""


def check_targets(tables: Sequence[Table]) -> tuple[Target, ...]:
    """Return the targets of the tables of jobs."""
    by_kind = {table.kind: table for table in tables}
    goals = [goal for table in tables if table.kind in RULES for goal in RULES[table.kind](table)]
    for kind, table in by_kind.items():
        if large := by_kind.get(f"large {kind}"):
            goals += growth(table, large)
    return tuple(goals)


def find(table: Table, kind: str, name: str = "") -> Result | None:
    """Return the first successful row of this kind whose name contains `name`."""
    return next(
        (row for row in table.rows if row.kind == kind and name in row.name and not row.failed),
        None,
    )


def ratio(row: Result | None, base: Result | None) -> float | None:
    return row.wall / base.wall if row and base else None


def relative_to_limit(table: Table, name: str = "") -> float | None:
    return ratio(find(table, "engine", name), limit_of(table.rows))


def limit_name(table: Table) -> str:
    limit = limit_of(table.rows)
    return f"the {limit.name}" if limit else "the limit"


def milliseconds(row: Result | None) -> float | None:
    return 1000 * row.wall if row else None


def start(table: Table) -> Iterable[Target]:
    yield Target("engine --version", milliseconds(find(table, "engine")), 50, "ms")


def books(table: Table) -> Iterable[Target]:
    """Yield the targets for counting a few books: 60 ms, and three times the start of bare Python,
    which is the same if Python starts in 20 ms."""
    ours, python = find(table, "engine"), find(table, "floor", "python")
    yield Target(f"{table.title}, whole command", milliseconds(ours), 60, "ms")
    yield Target(f"{table.title}, time relative to bare Python", ratio(ours, python), 3, "x")


def small(table: Table) -> Iterable[Target]:
    ours = find(table, "engine")
    yield Target(table.title, milliseconds(ours), 150, "ms")
    for name in FASTER_THAN_AT_15_MB:
        yield Target(
            f"{table.title} beside {name}", ratio(ours, find(table, "peer", name)), 1.0, "x"
        )


def gigabyte(table: Table) -> Iterable[Target]:
    ours, relative = find(table, "engine"), f"{table.title}, time relative to"
    yield Target(f"{relative} {limit_name(table)}", relative_to_limit(table), 1.15, "x")
    yield Target(f"{relative} {TUNED_RUST}", ratio(ours, find(table, "peer", TUNED_RUST)), 1, "x")
    largest = ours.largest / MB if ours else None
    yield Target(f"{table.title}, peak RSS of the largest process", largest, 100, "MB")


def growth(table: Table, large: Table) -> Iterable[Target]:
    """Yield the targets for a larger amount of the same text: neither the time relative to the C
    program nor the memory may grow much."""
    before, after = relative_to_limit(table), relative_to_limit(large)
    change = after / before if before and after else None
    yield Target(f"{large.title}, time relative to {limit_name(large)}", after, 1.15, "x")
    yield Target(f"{large.title}, that ratio relative to {table.title}", change, 1.05, "x")
    few, many = find(table, "engine"), find(large, "engine")
    memory = many.largest / few.largest if few and many else None
    title = f"{large.title}, peak RSS of the largest process relative to {table.title}"
    yield Target(title, memory, 1.1, "x")


def cardinal(table: Table) -> Iterable[Target]:
    title = f"{table.title}, 512 MB a worker, time relative to {limit_name(table)}"
    yield Target(title, relative_to_limit(table, "512 MB"), 1.5, "x")


def python_job(table: Table) -> Iterable[Target]:
    ours = find(table, "engine")
    by_hand = ratio(ours, find(table, "limit"))
    yield Target(f"{table.title} beside the hand-written program", by_hand, 1.1, "x")
    for name in FRAMEWORKS:
        text, peer = f"{table.title} beside {name}", find(table, "peer", name)
        if stopped := [row for row in table.rows if row.name == name and row.first.timed_out]:
            text, peer = f"{text} until it was stopped", stopped[0]
        yield Target(text, ratio(ours, peer), 1, "x")


def everyday(table: Table) -> Iterable[Target]:
    peer = find(table, "peer")
    for name, bound in EVERYDAY_BOUNDS[table.title].items():
        text = f"{table.title}{name} beside {peer.name if peer else 'its peer'}"
        yield Target(text, ratio(find(table, "engine", name), peer), bound, "x")


def batches(table: Table) -> Iterable[Target]:
    peers = (row for row in table.rows if row.kind == "peer" and not row.failed)
    best = min(peers, key=lambda row: row.wall, default=None)
    text = f"{table.title} beside the faster pyarrow script"
    yield Target(text, ratio(find(table, "engine"), best), 1.5, "x")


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
    "repeated": gigabyte,
    "natural": gigabyte,
    "cardinal": cardinal,
    "python job": python_job,
    "everyday": everyday,
    "tables": batches,
    "sort": sort,
}
