"""Random tables: what `map` gets and what the Parquet output holds, compared with pyarrow."""

from __future__ import annotations

import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random

import pytest
from mapreduce.corpora import cut_small
from mapreduce.outputs.test_parquet_output import column_of
from mapreduce.parquet_jobs import output_table, run_rows, save_table
from support import ci_or_full, import_or_skip

arrow = import_or_skip("pyarrow", "parquet")
SEEDS = range(ci_or_full(10, 1000))
TEXTS = ["", "a", "NO", "é€😀", "6", "two\nlines", "\0", "x" * 300]
FLOATS = [0.0, -0.0, 0.5, 6.0, 0.1, 1e300, 1e-30, math.inf, math.nan]
INTEGERS = [0, 6, -1, 2**53 + 1, 2**60, -(2**63), 2**64 + 1, 10**25 + 1]


class Tables:
    """Makes a random table. That of the same seed with the unit "us" has the same values."""

    def __init__(self, seed: int, unit: str) -> None:
        self.rng, self.unit = Random(seed), unit

    def table(self):
        rows = self.rng.choice([1, 2, 30, 200])
        columns = {"n": arrow.array(range(rows))}
        for name in self.rng.sample(["a", "b c", "é", "key", "x.y", "D"], self.rng.randint(1, 5)):
            kind, make = self.nullable(*self.any_type(3))
            columns[name] = arrow.array([make() for _ in range(rows)], kind)
        if self.rng.random() < 0.3:
            columns["category"] = arrow.array(self.rng.choices(TEXTS, k=rows))
            columns["category"] = columns["category"].dictionary_encode()
        return arrow.table(columns)

    def nullable(self, kind, make):
        share = self.rng.choice([0, 0, 0.1, 0.5, 0.95])
        return kind, lambda: None if self.rng.random() < share else make()

    def any_type(self, depth: int):
        """Return a type, and a function that returns a value of it."""
        rng = self.rng
        shape = rng.choice(["scalar", "scalar", "list", "struct", "map"]) if depth else "scalar"
        if shape == "scalar":
            return rng.choice(self.scalar_types())
        if shape == "struct":
            names = rng.sample(["z", "key", "item", "a"], rng.randint(1, 3))
            fields = {name: self.nullable(*self.any_type(depth - 1)) for name in names}
            kind = arrow.struct([(name, kind) for name, (kind, _) in fields.items()])
            return kind, lambda: {name: make() for name, (_, make) in fields.items()}
        item, make = self.nullable(*self.any_type(depth - 1))
        if shape == "list":
            kind = rng.choice([arrow.list_, arrow.large_list])(item)
            return kind, lambda: [make() for _ in range(rng.randrange(4))]
        key, keys = rng.choice(
            [
                (arrow.string(), TEXTS),
                (arrow.int32(), range(-1, 4)),
                (arrow.date32(), [date.min, date(2026, 1, 5), date.max]),
            ]
        )
        return arrow.map_(key, item), lambda: [
            (one, make()) for one in rng.sample(keys, rng.randrange(4))
        ]

    def scalar_types(self):
        rng, unit = self.rng, self.unit

        def between(low, high):
            return lambda: rng.choice([low, high, rng.randint(low, high), rng.randint(0, 9)])

        def fine(low, high):
            return lambda: int(Decimal(between(low, high)()) / 1000) * (1000 if unit == "ns" else 1)

        def decimal(digits, scale):
            make = between(1 - 10**digits, 10**digits - 1)
            return arrow.decimal128(digits, scale), lambda: Decimal(f"{make()}E-{scale}")

        seconds = -62_135_510_400, 253_402_214_399  # the years 1 to 9999
        return [
            (arrow.null(), lambda: None),
            (arrow.bool_(), lambda: rng.random() < 0.5),
            (arrow.int8(), between(-128, 127)),
            (arrow.uint32(), between(0, 2**32 - 1)),
            (arrow.int64(), between(-(2**63), 2**63 - 1)),
            (arrow.uint64(), between(0, 2**64 - 1)),
            (arrow.float32(), rng.random),
            (arrow.float64(), lambda: rng.choice(FLOATS)),
            decimal(9, 2),
            decimal(38, 18),
            (arrow.string(), lambda: rng.choice(TEXTS)),
            (arrow.large_string(), lambda: rng.choice(TEXTS)),
            (arrow.binary(), lambda: rng.randbytes(rng.randrange(5))),
            (arrow.binary(3), lambda: rng.randbytes(3)),
            (arrow.date32(), between(-719_162, 2_932_896)),
            (arrow.time32("ms"), between(0, 86_399_999)),
            (arrow.time64(unit), fine(0, 86_400 * 10**9 - 1)),
            (arrow.duration(unit), fine(0, 2**63 - 1)),
            (arrow.timestamp("ms"), between(*(1000 * one for one in seconds))),
            (arrow.timestamp("us", "UTC"), between(*(10**6 * one for one in seconds))),
            (arrow.timestamp(unit), fine(1 - 2**63, 2**63 - 1)),
            (arrow.timestamp(unit, "Europe/Berlin"), fine(0, 2 * 10**18)),
        ]


def writer_options(rng: Random) -> dict:
    return {
        "row_group_size": rng.choice([7, 64, None]),
        "compression": rng.choice(["none", "snappy", "gzip", "zstd", "lz4", "brotli"]),
        "use_dictionary": rng.random() < 0.5,
        "data_page_version": rng.choice(["1.0", "2.0"]),
        "data_page_size": rng.choice([2000, None]),  # with less, pyarrow writes invalid pages
        "write_batch_size": rng.choice([5, None]),
        "store_schema": rng.random() < 0.5,
        "use_compliant_nested_type": rng.random() < 0.5,
        "use_deprecated_int96_timestamps": rng.random() < 0.3,
        "write_page_checksum": rng.random() < 0.5,
    }


def comparable(value):
    """Return a value with its types, NaN as text, and maps as lists of pairs like pyarrow's."""
    if type(value).__name__ == "ParquetMap" or isinstance(value, list | tuple):
        return [comparable(item) for item in value]
    if isinstance(value, dict):
        return {"fields": [(name, comparable(item)) for name, item in value.items()]}
    if isinstance(value, datetime) and value.tzinfo:
        return type(value), value.astimezone(UTC)
    if type(value) in (int, Decimal):  # an output has decimals for integers beyond 63 bits
        return value
    return type(value), repr(value)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_table_reaches_map_and_the_output_as_pyarrow_reads_it(seed, monkeypatch):
    rng = Random(seed)
    options, parquet = writer_options(rng), import_or_skip("pyarrow.parquet", "parquet")
    for unit in ("ns", "us"):
        save_table(f"{unit}.parquet", Tables(seed, unit).table(), **options)
    table = parquet.ParquetFile("us.parquet", coerce_int96_timestamp_unit="us").read()
    # Without the schema of Arrow, a duration is an integer in its own unit.
    path = "ns.parquet" if options["store_schema"] else "us.parquet"
    others = [name for name in table.column_names[1:] if rng.random() < 0.7]
    named = rng.choice([[], [*reversed(others), "n"]])
    expected, schemas = comparable(table.select(named or table.column_names).to_pylist()), set()
    cut_small(monkeypatch, rng)
    for reducers in (1, rng.randint(2, 7)):
        rows = run_rows(path, form="parquet", reducers=reducers, parquet_columns=named)
        assert comparable(rows) == expected
        assert comparable(output_table().to_pylist()) == expected
        schemas.add(output_table().schema)
    assert len(schemas) == 1


def mixed_value(rng: Random, shapes: list[str], pool: list):
    """Return a value that is nested in these shapes, or rarely in fewer."""
    if not shapes or rng.random() < 0.03:
        return rng.choice(pool)
    keys = rng.sample("abc" if shapes[0] == "struct" else range(3), rng.randrange(4))
    items = {key: mixed_value(rng, shapes[1:], pool) for key in keys}
    return list(items.values()) if shapes[0] == "list" else items


@pytest.mark.parametrize("seed", SEEDS)
def test_random_mixed_column_loses_no_digit_and_does_not_depend_on_the_reducers(seed):
    rng = Random(seed)
    noon = datetime(2026, 1, 5, 12)
    others = [None, True, "n/a", b"x", noon, noon.replace(tzinfo=UTC), time(1), timedelta(1)]
    decimals = [Decimal("1.50"), Decimal("0.123456789012345678"), Decimal("1E-30")]
    pool = rng.sample(INTEGERS + FLOATS + decimals, 3) + rng.sample(others, rng.randrange(2))
    shapes = rng.choices(["list", "struct", "map"], k=rng.choice([0, 0, 1, 2]))
    values = [mixed_value(rng, shapes, pool) for _ in range(6)]
    whole = column_of(values, parquet_structs=True)
    for reducers in (2, 5):
        column = column_of(values, rng.choices(range(reducers), k=6), parquet_structs=True)
        assert (column.type, repr(column.to_pylist())) == (whole.type, repr(whole.to_pylist()))
    for value, found in zip(values, whole.to_pylist(), strict=True):
        if type(value) in (int, float, Decimal) and value == value:
            assert found == value or Decimal(str(found)) == Decimal(str(value))
