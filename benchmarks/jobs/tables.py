"""Benchmark of jobs that process tables in batches, against pyarrow scripts.

`convert` turns CSV into Parquet. `filter` reads Parquet and writes half of the rows as Parquet.

The input is like `lineitem` of TPC-H. Each competitor is a whole command, and the schema, the
values and the order of each output are compared with those of the generator. Only engine syncs its
output.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from harness.rounds import Competitor
from harness.workload import add_names, make_parser

from jobs import competitors, inputs, lineitem, report
from jobs.competitors import PEERS, Inputs
from jobs.table_workload import TableWorkload

SIZES = {"convert": "400M", "filter": "400M"}
WAYS = {"pyarrow, one table": "whole", "pyarrow, a file per thread": "threads"}


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--jobs", SIZES)
    add = parser.add_argument
    add("--size", help=f"of the input, such as 100M (default {SIZES})")
    add("--workers", type=int, default=2, help="of each competitor (default %(default)s)")
    add("--patience", type=float, default=400, help="seconds for the rounds of a competitor")
    add("--quick", action="store_true", help="small inputs and one run each, to test the programs")
    parser.set_defaults(only=(), timeout=1800)
    options = parser.parse_args()
    if not find_spec("pyarrow") or not find_spec("numpy"):
        parser.error("it needs pyarrow and numpy; install them")
    if options.quick:
        options.size, options.rounds = options.size or "300K", 0
    return options


def expected_tables(job: str, size: int, rows: int) -> Iterator[Any]:
    from pyarrow.compute import less

    for index in range(rows // lineitem.group_rows(size)):
        table = lineitem.row_group(index, lineitem.group_rows(size))
        is_early = less(table["l_shipdate"], table["l_commitdate"])
        yield table.filter(is_early) if job == "filter" else table


def compare(job: str, size: int, rows: int, folder: Path) -> str:
    """Compare the Parquet output in `folder` with the rows that `job` should produce. Return
    "equal", or a description of the difference."""
    from pyarrow import parquet

    paths = sorted(folder.glob("answer/*.parquet"), key=lambda path: (len(path.name), path))
    batches = (batch for path in paths for batch in parquet.ParquetFile(path).iter_batches())
    others = (batch for table in expected_tables(job, size, rows) for batch in table.to_batches())
    found, wanted, row = next(batches, None), next(others), 0
    while found and wanted:
        length = min(len(found), len(wanted))
        if found[:length] != wanted[:length]:
            return f"differs in the rows {row} to {row + length}"
        found, wanted = found[length:] or next(batches, None), wanted[length:] or next(others, None)
        row += length
    return "differs in its number of rows" if found or wanted else "equal"


class Tables(TableWorkload):
    """Benchmark of jobs on CSV and Parquet files. It prints a table of timings for each job."""

    def execute(self) -> None:
        for job in self.options.jobs:
            self.measure(job, inputs.parse_size(self.options.size or SIZES[job]))

    def measure(self, job: str, size: int) -> None:
        path = self.work / f"lineitem.{'csv' if job == 'convert' else 'parquet'}"
        check = partial(compare, job, size, lineitem.write_lineitem(path, size))
        given, workers = Inputs((path,), path), self.options.workers

        def peer(name: str) -> Competitor:
            words = [self.build.python, str(PEERS / "tables_pyarrow.py"), WAYS[name], str(workers)]
            return Competitor(
                name, "peer", workers, lambda folder: [*words, f"{folder}/answer", str(path)], check
            )

        ours = competitors.job(f"{PEERS / 'tables_jobs.py'}:{job.title()}", workers, given)
        offers = [("engine", partial(ours._replace, name="engine", check=check))]
        offers += [(name, partial(peer, name)) for name in WAYS]
        about = f"{path.stat().st_size / 1e6:,.0f} MB; {workers} workers."
        self.add_table(report.Table("tables", job, about, self.compete(offers, given)))


def main() -> int:
    return Tables.main("tables", parse())
