"""Benchmark of query 1 of TPC-H over Parquet: a job with `map_batch` beside DuckDB.

Each competitor is a whole command, and computes with exact decimals. Each output is compared with
sums of whole cents.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path

from harness.workload import make_parser

from jobs import competitors, inputs
from jobs.competitors import PEERS, Inputs, Peer
from jobs.everyday import Everyday
from jobs.lineitem import write_lineitem

DUCKDB = Peer("DuckDB", "tpch_duckdb.py", "duckdb")
KEYS = ["l_returnflag", "l_linestatus"]
NUMBERS = ["l_quantity", "l_extendedprice", "l_discount", "l_tax"]


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add = parser.add_argument
    add("--size", default="1G", help="of the Parquet file (default %(default)s)")
    add("--workers", type=int, default=2, help="of each competitor (default %(default)s)")
    parser.set_defaults(only=(), timeout=1800, patience=400)
    return parser.parse_args()


def expected_lines(path: Path) -> list[str]:
    """Return the exact answer of the query. It is computed in integers: NumPy's within a batch, and
    Python's for the totals."""
    import numpy as np
    import pyarrow as pa
    from pyarrow import compute, parquet

    totals = defaultdict[str, list[int]](lambda: [0] * 6)
    for batch in parquet.ParquetFile(path).iter_batches(columns=[*KEYS, *NUMBERS, "l_shipdate"]):
        rows = batch.filter(compute.less_equal(batch["l_shipdate"], date(1998, 9, 2)))
        floats = (rows[name].cast(pa.float64()).to_numpy() for name in NUMBERS)
        quantity, price, discount, tax = (np.rint(100 * one).astype(np.int64) for one in floats)
        net = price * (100 - discount)
        columns = (quantity, price, net, net * (100 + tax), discount, np.ones_like(tax))
        keys = compute.binary_join_element_wise(*rows.select(KEYS).columns, " ").dictionary_encode()
        for number, key in enumerate(keys.dictionary.to_pylist()):
            chosen = keys.indices.to_numpy() == number
            for index, column in enumerate(columns):
                totals[key][index] += int(column[chosen].sum())
    lines = []
    for key, (*whole, count) in sorted(totals.items()):
        sums = [Decimal(n).scaleb(-scale) for n, scale in zip(whole, (2, 2, 4, 6, 2), strict=True)]
        means = [f"{float(sums[index] / count):.6f}" for index in (0, 1, 4)]
        lines.append(" ".join(map(str, (key, *sums[:4], *means, count))) + "\n")
    return lines


class Tpch(Everyday):
    """The benchmark of query 1 of TPC-H, whose result is a single table."""

    def execute(self) -> None:
        path, workers = self.work / "lineitem.parquet", self.options.workers
        write_lineitem(path, inputs.parse_size(self.options.size))
        (expected := self.work / "expected").write_text("".join(expected_lines(path)))
        given = Inputs((path,), expected)
        ours = partial(competitors.job, str(PEERS / "tpch_job.py"), workers, given)
        theirs = partial(self.peer, DUCKDB, [str(workers)], given, "answer")
        self.measure("TPC-H Q1", [("engine", ours), (DUCKDB.name, theirs)], given)


def main() -> int:
    return Tpch.main("tpch", parse())
