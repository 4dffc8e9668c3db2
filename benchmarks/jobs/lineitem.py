"""A seeded table like `lineitem` of TPC-H: the same columns, types and ranges of values.

It is not the output of the official generator, so the published answers do not apply to it.
"""

from __future__ import annotations

import datetime
import itertools
from pathlib import Path
from typing import Any

GROUP_ROWS = 122_880
"""Number of rows in a Parquet row group, the same as DuckDB writes."""
_WORDS = (
    "furiously carefully quickly slyly blithely final ironic even bold regular special pending "
    "express unusual silent deposits requests accounts packages foxes ideas theodolites pinto "
    "beans sleep wake are cajole haggle nag use boost above after along the"
)
_INSTRUCTIONS = ["DELIVER IN PERSON", "COLLECT COD", "NONE", "TAKE BACK RETURN"]
_MODES = ["REG AIR", "AIR", "RAIL", "SHIP", "TRUCK", "MAIL", "FOB"]


def _day(text: str) -> int:
    return (datetime.date.fromisoformat(text) - datetime.date(1970, 1, 1)).days


def row_group(index: int, rows: int = GROUP_ROWS) -> Any:
    """Return one row group as a `pyarrow.Table`, which depends only on the arguments."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.compute as pc

    generator = np.random.default_rng(index)

    def between(low: int, high: int) -> Any:
        return generator.integers(low, high + 1, rows)

    def one_of(texts: list[str]) -> Any:
        return pa.array(texts).take(between(0, len(texts) - 1))

    def decimals(cents: Any) -> Any:
        halves = np.column_stack([cents, np.zeros_like(cents)])
        return pa.Array.from_buffers(pa.decimal128(15, 2), rows, [None, pa.py_buffer(halves)])

    def dates(days: Any) -> Any:
        return pa.array(days.astype(np.int32), pa.date32())

    numbers = np.arange(index * rows, (index + 1) * rows)
    part, quantity = between(1, 200_000), between(1, 50)
    price = 90_000 + part // 10 % 20_001 + 100 * (part % 1000)
    ordered, today = between(_day("1992-01-01"), _day("1998-08-02")), _day("1995-06-17")
    shipped = ordered + between(1, 121)
    received = shipped + between(1, 30)
    words = [one_of(_WORDS.split()) for _ in range(4)]
    return pa.table(
        {
            "l_orderkey": numbers // 4 + 1,
            "l_partkey": part,
            "l_suppkey": between(1, 10_000),
            "l_linenumber": (numbers % 4 + 1).astype(np.int32),
            "l_quantity": decimals(quantity * 100),
            "l_extendedprice": decimals(quantity * price),
            "l_discount": decimals(between(0, 10)),
            "l_tax": decimals(between(0, 8)),
            "l_returnflag": pc.if_else(received <= today, one_of(["R", "A"]), "N"),
            "l_linestatus": pc.if_else(shipped > today, "O", "F"),
            "l_shipdate": dates(shipped),
            "l_commitdate": dates(ordered + between(30, 90)),
            "l_receiptdate": dates(received),
            "l_shipinstruct": one_of(_INSTRUCTIONS),
            "l_shipmode": one_of(_MODES),
            "l_comment": pc.binary_join_element_wise(*words, " "),
        }
    )


def group_rows(size: int) -> int:
    """Return the rows of each row group in a file of this size."""
    return max(1, min(GROUP_ROWS, size // 400))


def write_lineitem(path: Path, size: int) -> int:
    """Write a `.csv` or `.parquet` file of at least `size` bytes. Return the number of rows."""
    import pyarrow as pa
    from pyarrow import csv, parquet

    rows = group_rows(size)
    schema = row_group(0, 1).schema
    with pa.OSFile(str(path), "wb") as file:
        if path.suffix == ".csv":
            options = csv.WriteOptions(quoting_style="none")
            writer = csv.CSVWriter(file, schema, write_options=options)
        else:
            writer = parquet.ParquetWriter(file, schema)
        with writer:
            for index in itertools.count():
                writer.write_table(row_group(index, rows))
                if file.tell() >= size:
                    break
    return (index + 1) * rows
